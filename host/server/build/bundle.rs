//! Joins a JavaScript module and its imports into one file, so that the build needs no Node.js.
//!
//! Each module becomes a function that runs once and returns its exports. Only statements that begin a line with
//! `import` or `export` are rewritten, and `import.meta.url`. Unknown forms of them, and cycles, fail the build.
//! A module may not use `await` at its top level, and only the entry may call `import()`.

use std::{collections::BTreeMap, fs, path::Path};

/// All paths are relative to `www/`.
pub(crate) struct Bundle<'a> {
    www: &'a Path,
    entry: &'a str,
    /// The exported names of each module, or `None` while its imports are added.
    exports: BTreeMap<String, Option<Vec<String>>>,
    /// The names of `export let`. They are declared outside the functions, so that importers see assignments.
    variables: Vec<String>,
    pub(crate) text: String,
}

impl<'a> Bundle<'a> {
    /// Bundles `entry`. Imports the modules that `base` has from there, so that both share their state.
    pub(crate) fn new(www: &'a Path, entry: &'a str, base: Option<&Self>) -> Result<Self, String> {
        let mut bundle = Self {
            www,
            entry,
            exports: BTreeMap::new(),
            variables: Vec::new(),
            text: String::new(),
        };
        if let Some(base) = base {
            bundle.exports.clone_from(&base.exports);
            let modules: Vec<_> = base.exports.keys().map(|it| identifier(it)).collect();
            let (modules, url) = (modules.join(", "), bundle.url(base.entry));
            bundle.text = format!("import {{ {modules} }} from {url:?};\n");
        }
        let names = bundle.add(entry)?.join(", ");
        bundle.text += &format!("export const {{ {names} }} = {};\n", identifier(entry));
        Ok(bundle)
    }

    /// Adds a module after its imports, unless the bundle has it. Returns its exported names.
    fn add(&mut self, path: &str) -> Result<Vec<String>, String> {
        if let Some(names) = self.exports.get(path) {
            return (names.clone()).ok_or_else(|| format!("{path} is in a cycle of imports"));
        }
        self.exports.insert(path.into(), None);
        let source =
            fs::read_to_string(self.www.join(path)).map_err(|it| format!("{path}: {it}"))?;
        let (mut body, mut names) = (String::new(), Vec::new());
        for (number, line) in (1..).zip(source.lines()) {
            let rewritten = match line.split_once(' ') {
                Some(("import", rest)) => self.import(path, rest),
                Some(("export", rest)) => self.export(rest, &mut names).map(String::from),
                _ => Ok(line.into()),
            };
            body += &rewritten.map_err(|it| format!("www/{path}:{number}: {it}"))?;
            body.push('\n');
        }
        let url = format!("(new URL({:?}, import.meta.url).href)", self.url(path));
        let body = body.replace("import.meta.url", &url);
        let (module, list) = (identifier(path), names.join(", "));
        self.text +=
            &format!("export const {module} = (() => {{\n{body}return {{ {list} }};\n}})();\n");
        self.exports.insert(path.into(), Some(names.clone()));
        Ok(names)
    }

    /// Adds an imported module, and returns the statement that replaces its import.
    fn import(&mut self, importer: &str, statement: &str) -> Result<String, String> {
        let (clause, relative) = (statement.strip_suffix("\";"))
            .and_then(|it| it.split_once(" from \""))
            .ok_or("write `import … from \"…\";` on one line")?;
        let path = resolve(importer, relative);
        // Another crate generates these files, so the browser must fetch them.
        if path.starts_with("dist/") {
            let import = format!("import {clause} from {:?};\n", self.url(&path));
            if !self.text.contains(&import) {
                self.text += &import;
            }
            return Ok(String::new());
        }
        let (exported, module) = (self.add(&path)?, identifier(&path));
        if let Some(name) = clause.strip_prefix("* as ") {
            return Ok(format!("const {name} = {module};"));
        }
        let mut bindings = Vec::new();
        for binding in names_in(clause) {
            if exported.iter().any(|it| it == first_name(&binding)) {
                bindings.push(binding.replace(" as ", ": "));
            } else if !self.variables.contains(&binding) {
                return Err(format!("cannot import `{binding}` from {path}"));
            }
        }
        Ok(format!("const {{ {} }} = {module};", bindings.join(", ")))
    }

    /// Adds an export's names to `names`, and returns the statement that replaces it.
    fn export<'s>(
        &mut self,
        statement: &'s str,
        names: &mut Vec<String>,
    ) -> Result<&'s str, String> {
        match statement.trim_start_matches("async ").split_once(' ') {
            Some(("const", rest)) if rest.starts_with('[') => names.extend(names_in(rest)),
            Some(("const" | "class" | "function" | "function*", rest))
                if !rest.starts_with('{') =>
            {
                names.push(first_name(rest).into());
            }
            Some(("let", rest)) => {
                self.variables.push(first_name(rest).into());
                self.text += &format!("let {};\n", first_name(rest));
                return Ok(rest);
            }
            Some(("{", rest)) if rest.ends_with("};") && !rest.contains(" as ") => {
                names.extend(names_in(rest));
                return Ok("");
            }
            _ => return Err("cannot bundle this export; export a named declaration".into()),
        }
        Ok(statement)
    }

    /// Returns a file's URL relative to the bundle, because a proxy may add a path prefix.
    fn url(&self, path: &str) -> String {
        "../".repeat(self.entry.matches('/').count()) + path
    }
}

/// Returns the name of the constant that holds a module's exports.
fn identifier(path: &str) -> String {
    format!("${}", path.replace(['/', '.', '-'], "$"))
}

fn resolve(importer: &str, relative: &str) -> String {
    // The page imports the npm package by its name, as an app does.
    if relative == "proglog" {
        return "src/index.js".into();
    }
    let mut segments: Vec<_> = importer.split('/').collect();
    segments.pop();
    for segment in relative.split('/') {
        match segment {
            "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    segments.join("/")
}

/// Returns the items of a leading `{ a, b }` or `[a, b]`.
fn names_in(text: &str) -> impl Iterator<Item = String> {
    let list = text.split(['}', ']']).next().unwrap_or_default();
    list.split(',')
        .map(|it| it.trim_matches(['{', '[', ' ']).into())
}

fn first_name(text: &str) -> &str {
    text.split([' ', '(', ';']).next().unwrap_or_default()
}
