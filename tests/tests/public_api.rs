//! Compares the library's public API with `core/public-api.txt`, so that no change goes unnoticed. Also
//! compares the log in the sandbox with the native one.
//!
//! `make public-api` writes the list. It omits hidden items.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// If this variable is set, the test writes the list instead of comparing it.
const UPDATE: &str = "PROGLOG_UPDATE_PUBLIC_API";

#[test]
fn core_is_as_listed() {
    let (list, found) = (
        Path::new(ROOT).join("core/public-api.txt"),
        public_api("proglog"),
    );
    if env::var_os(UPDATE).is_some() {
        fs::write(&list, found).unwrap();
        return;
    }
    let listed = fs::read_to_string(&list).unwrap();
    let gone = lines_missing(&listed, &found, '-');
    let new = lines_missing(&found, &listed, '+');
    assert!(
        gone.is_empty() && new.is_empty(),
        "the public API differs from core/public-api.txt:\n{gone}{new}\
         If the change is intended, run `make public-api`, and describe it for users in CHANGELOG.md. If a line is \
         missing, some programs may no longer compile. That needs a new minor version while the version is 0.x."
    );
}

/// The methods and traits of `proglog::Log` that the log in the sandbox lacks.
const ONLY_NATIVE: [&str; 10] = [
    // These take a backend of the host.
    "open_files",
    "open_on",
    "open_read_only_on",
    "plan_repair_on",
    "repair_on",
    // Shipping.
    "Destination",
    "deliver",
    "ship_to",
    "ship_with",
    "undelivered",
];
const ONLY_SANDBOXED: [&str; 2] = ["open_read_only_with_limits", "open_with_limits"];

#[test]
fn the_sandboxed_log_has_the_same_signatures() {
    let (native, sandboxed) = (log_api("proglog"), log_api("proglog_sandbox"));
    assert!(native.len() > 70, "{native:#?}");
    let only = |of: &BTreeSet<(String, String)>, other| {
        let lines = Vec::from_iter(of.difference(other).cloned());
        println!("{lines:#?}");
        BTreeSet::from_iter(lines.into_iter().map(|(name, _)| name))
    };
    let named = |names: &[&str]| BTreeSet::from_iter(names.iter().map(|&it| it.to_owned()));
    assert_eq!(only(&native, &sandboxed), named(&ONLY_NATIVE));
    assert_eq!(only(&sandboxed, &native), named(&ONLY_SANDBOXED));
}

/// Returns the methods and traits of a crate's `Log`, `Scan` and subscriptions, each as its name and its declaration.
/// Declarations lose their module paths, and the backend as a type parameter.
fn log_api(name: &str) -> BTreeSet<(String, String)> {
    const TYPES: [&str; 4] = ["Log", "Scan", "Subscription", "SubscriptionStream"];
    // These traits are derived or implemented elsewhere for one of the logs. The tests of `either_import` use them.
    const IGNORED: [&str; 7] = [
        "core::clone",
        "::clone(",
        "::drop",
        "core::marker",
        "core::panic",
        "proglog_engine",
        "ErrorKind",
    ];
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    let first_name = |text: &str| text.split(|c| !is_name(c)).next().unwrap().to_owned();
    let mut api = BTreeSet::new();
    for line in public_api(name).lines() {
        if IGNORED.iter().any(|it| line.contains(it)) {
            continue;
        }
        // Keep a path's segment only if it is the last one, or names a type.
        let mut line: String = (line.split_inclusive("::"))
            .map(|part| match part.strip_suffix("::") {
                Some(path)
                    if path
                        .rsplit(|c| !is_name(c))
                        .next()
                        .unwrap()
                        .starts_with(char::is_lowercase) =>
                {
                    path.trim_end_matches(is_name)
                }
                _ => part,
            })
            .collect();
        for backend in ["<B: Backend>", "<FsBackend>", "<B>", ", B"] {
            line = line.replace(backend, "");
        }
        line = line.replace("Scan<'a>", "Scan<'_>");
        let (owner, item) = match (line.strip_prefix("pub fn "), line.split_once(" for ")) {
            (Some(method), _) => method.split_once("::").unwrap_or_default(),
            (_, Some((implemented, owner))) => (owner, implemented.rsplit(' ').next().unwrap()),
            _ => continue,
        };
        if TYPES.contains(&&*first_name(owner)) {
            api.insert((first_name(item), line.clone()));
        }
    }
    api
}

/// Returns a crate's public items, sorted, one per line. Omits blanket and derived implementations.
fn public_api(name: &str) -> String {
    let json = documentation().join(name).with_extension("json");
    let api = public_api::Builder::from_rustdoc_json(json)
        .include_function_parameter_names(true)
        .sorted(true)
        .omit_blanket_impls(true)
        .omit_auto_trait_impls(false)
        .omit_auto_derived_impls(true)
        .build()
        .unwrap();
    api.items().map(|item| format!("{item}\n")).collect()
}

/// Writes the documentation of all packages as JSON, once, and returns its directory.
fn documentation() -> &'static Path {
    static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();
    DIRECTORY.get_or_init(|| {
        let cargo = || {
            let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
            cargo.current_dir(ROOT);
            // Unset these variables: ring's build script watches them, so ring and its dependents would be rebuilt.
            let is_of_this_test =
                |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
            for (name, _) in
                env::vars_os().filter(|(name, _)| is_of_this_test(&name.to_string_lossy()))
            {
                cargo.env_remove(name);
            }
            cargo
        };
        // Use the same packages and settings as `make doc`, so that no dependency is compiled again.
        let built = cargo()
            .args(["doc", "--quiet", "--workspace", "--lib", "--no-deps"])
            .args(["--features", "external-tests"])
            .args(["--config", ".cargo/dev.toml"])
            .env("RUSTDOC", Path::new(ROOT).join(".ci/rustdoc-json"))
            .env(
                "RUSTDOCFLAGS",
                "-Zunstable-options --output-format=json --cap-lints=allow",
            )
            .status()
            .unwrap();
        assert!(built.success(), "cargo doc: {built}");
        let metadata = cargo()
            .args(["metadata", "--format-version", "1", "--no-deps"])
            .output()
            .unwrap();
        let metadata: serde_json::Value = serde_json::from_slice(&metadata.stdout).unwrap();
        Path::new(metadata["target_directory"].as_str().unwrap()).join("doc")
    })
}

/// Returns the lines of `of` that `other` does not have, each after `sign`.
fn lines_missing(of: &str, other: &str, sign: char) -> String {
    let other: std::collections::HashSet<_> = other.lines().collect();
    of.lines()
        .filter(|line| !other.contains(line))
        .map(|line| format!("{sign} {line}\n"))
        .collect()
}
