//! Tests the direction of the crate's imports.

use std::{
    collections::HashMap,
    fs,
    path::{Path, PathBuf},
};

/// The top-level modules, lowest first. Each may import only from those before it.
const LAYERS: &str = "offset gap error memory file_names report steps sync format storage options index store segment log lib";

#[test]
fn imports_point_down() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let files = sources(&root);
    let mut layers: HashMap<_, _> = LAYERS.split(' ').zip(0..).collect();
    let modules = layers.clone();
    let layer_of = |path: &Path| {
        let top = path.strip_prefix(&root).unwrap().iter().next().unwrap();
        let module = top.to_str().unwrap().trim_end_matches(".rs");
        *modules.get(module).expect("add the new module to LAYERS")
    };
    // A name that the root re-exports belongs to the layer that defines it.
    for (path, code) in &files {
        for line in code
            .lines()
            .filter_map(|it| it.trim_start().strip_prefix("pub "))
        {
            if let Some(("struct" | "enum" | "trait" | "type" | "mod", rest)) = line.split_once(' ')
            {
                layers.entry(first_word(rest)).or_insert(layer_of(path));
            }
        }
    }
    for (path, code) in &files {
        let depth = path.strip_prefix(&root).unwrap().iter().count();
        let code = code.replace(&"super::".repeat(depth), "crate::");
        for name in code.split("crate::").skip(1).flat_map(first_names) {
            let is_below = layers.get(name).is_some_and(|it| *it <= layer_of(path));
            assert!(is_below, "{} imports {name}", path.display());
        }
    }
}

/// Returns the path and code of each file below `path`, without comments and unit tests.
fn sources(path: &Path) -> Vec<(PathBuf, String)> {
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .flat_map(|it| sources(&it.unwrap().path()))
            .collect();
    }
    if path.ends_with("tests.rs") || path.extension().is_none_or(|it| it != "rs") {
        return Vec::new();
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|it| *it != "mod tests {");
    let code: Vec<_> = lines.filter_map(|it| it.split("//").next()).collect();
    vec![(path.to_owned(), code.join("\n"))]
}

/// Returns the first name of each path in the import that `code` begins with: `a` and `d` for `{a::{b, c}, d}`.
fn first_names(code: &str) -> Vec<&str> {
    let (mut names, mut depth) = (vec![first_word(code)], 0);
    for (at, character) in code.char_indices() {
        depth += i32::from(character == '{') - i32::from(character == '}');
        match (depth, character) {
            (0, _) => break,
            (1, '{' | ',') => names.push(first_word(&code[at + 1..])),
            _ => {}
        }
    }
    names.retain(|it| !it.is_empty());
    names
}

fn first_word(code: &str) -> &str {
    let is_separator = |it: char| !it.is_alphanumeric() && it != '_';
    code.trim_start().split(is_separator).next().unwrap()
}
