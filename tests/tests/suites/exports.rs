//! The wasm module for WASI hosts and the one for browsers export the same functions: those that the manual lists.

use std::collections::{BTreeMap, BTreeSet};

use proglog_modules::{browser_wasm, guest_wasm};
use proglog_wasm::abi::Status;
use wasmparser::{CompositeInnerType, ExternalKind, Parser, Payload, TypeRef};

const PAGE: &str = include_str!("../../../docs/embed/module.md");

/// Returns the text in backticks below a heading of the manual's page, up to the next heading.
fn code_below(heading: &str) -> impl Iterator<Item = &'static str> {
    let (_, section) = PAGE.split_once(&format!("# {heading}\n")).expect(heading);
    let section = section.split("\n#").next().unwrap();
    section.split('`').skip(1).step_by(2)
}

/// Turns `read(handle: i32, offset: i64) -> i64` into `read(i32, i64) -> i64`.
fn without_parameter_names(function: &str) -> Option<String> {
    let (name, rest) = function.split_once('(')?;
    let (parameters, result) = rest.split_once(") -> ")?;
    let types = parameters
        .split(", ")
        .filter_map(|it| it.split(": ").nth(1));
    Some(format!(
        "{name}({}) -> {result}",
        Vec::from_iter(types).join(", ")
    ))
}

#[test]
fn both_modules_export_the_same_functions() {
    let (wasi, browser) = (Module::parse(guest_wasm()), Module::parse(browser_wasm()));
    assert_eq!(wasi.exports, browser.exports);

    let functions = code_below("Exports").filter_map(without_parameter_names);
    let mut expected = functions.collect::<BTreeSet<_>>();
    expected.insert("memory".to_owned());
    let exports = wasi
        .exports
        .iter()
        .map(|(name, signature)| format!("{name}{signature}"));
    assert_eq!(exports.collect::<BTreeSet<_>>(), expected);
}

#[test]
fn the_manual_lists_the_imports_and_the_statuses() {
    let listed = code_below("Imports").filter(|it| *it != "wasi_snapshot_preview1");
    let listed = BTreeSet::from_iter(listed.map(str::to_owned));
    assert_eq!(Module::parse(guest_wasm()).imports, listed);
    let statuses = (1..).map_while(|number| Status::from_result(-number));
    let statuses = statuses.flat_map(|it| [it.code().to_string(), it.name().to_owned()]);
    assert_eq!(
        Vec::from_iter(code_below("Statuses")),
        Vec::from_iter(statuses)
    );
}

#[test]
fn each_module_asks_only_for_its_own_surroundings() {
    let (wasi, browser) = (Module::parse(guest_wasm()), Module::parse(browser_wasm()));
    assert_eq!(
        wasi.imported_from,
        BTreeSet::from(["wasi_snapshot_preview1".to_owned()])
    );
    assert_eq!(
        browser.imported_from,
        BTreeSet::from(["./proglog_bg.js".to_owned()])
    );
}

/// The exports of a module, and where its imports come from.
struct Module {
    /// The signatures of the exports by name, without those of wasm-bindgen. Empty for exports that are not functions.
    exports: BTreeMap<String, String>,
    imports: BTreeSet<String>,
    imported_from: BTreeSet<String>,
}

impl Module {
    fn parse(wasm: &[u8]) -> Self {
        let mut types = Vec::new();
        let mut functions = Vec::new();
        let (mut imports, mut imported_from) = (BTreeSet::new(), BTreeSet::new());
        let mut exports = BTreeMap::new();
        for payload in Parser::new(0).parse_all(wasm) {
            match payload.expect("a sound module") {
                Payload::TypeSection(section) => {
                    for group in section {
                        types.extend(group.expect("a type").into_types().map(signature));
                    }
                }
                Payload::ImportSection(section) => {
                    for import in section.into_imports() {
                        let import = import.expect("an import");
                        imports.insert(import.name.to_owned());
                        imported_from.insert(import.module.to_owned());
                        if let TypeRef::Func(of_type) = import.ty {
                            functions.push(of_type);
                        }
                    }
                }
                Payload::FunctionSection(section) => {
                    functions.extend(
                        section
                            .into_iter()
                            .map(|of_type| of_type.expect("a function")),
                    );
                }
                Payload::ExportSection(section) => {
                    for export in section {
                        let export = export.expect("an export");
                        let signature = match export.kind {
                            ExternalKind::Func => {
                                types[functions[export.index as usize] as usize].clone()
                            }
                            _ => String::new(),
                        };
                        exports.insert(export.name.to_owned(), signature);
                    }
                }
                _ => {}
            }
        }
        // These are wasm-bindgen's own exports, and the methods of its classes `Log` and `Directory`.
        let is_of_classes = |name: &str| {
            ["__", "log_", "directory_"]
                .iter()
                .any(|of| name.starts_with(of))
        };
        exports.retain(|name, _| !is_of_classes(name));
        Self {
            exports,
            imports,
            imported_from,
        }
    }
}

fn signature(of_type: wasmparser::SubType) -> String {
    let CompositeInnerType::Func(function) = of_type.composite_type.inner else {
        return String::new();
    };
    let list = |types: &[wasmparser::ValType]| {
        types
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", ")
    };
    format!(
        "({}) -> {}",
        list(function.params()),
        list(function.results())
    )
}
