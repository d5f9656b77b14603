//! The public API of both libraries is the one that `{core,host}/public-api.txt` lists, so that no change to it goes
//! unnoticed.
//!
//! `make public-api` writes the lists.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// If this variable is set, the tests write the lists instead of comparing them.
const UPDATE: &str = "PROGLOG_UPDATE_PUBLIC_API";

#[test]
fn core_is_as_listed() {
    is_as_listed("core", "proglog");
}

#[test]
fn host_is_as_listed() {
    is_as_listed("host", "proglog-host");
}

fn is_as_listed(directory: &str, package: &str) {
    let list = Path::new(ROOT).join(directory).join("public-api.txt");
    let found = public_api(package);
    if env::var_os(UPDATE).is_some() {
        fs::write(&list, found).unwrap();
        return;
    }
    let listed = fs::read_to_string(&list).unwrap();
    let gone = lines_missing(&listed, &found, '-');
    let new = lines_missing(&found, &listed, '+');
    assert!(
        gone.is_empty() && new.is_empty(),
        "the public API of {package} differs from {}:\n{gone}{new}\
         If the change is intended, run `make public-api`, and describe it for users in CHANGELOG.md. If a line is \
         missing, some programs may no longer compile. That needs a new minor version while the version is 0.x.",
        list.display()
    );
}

/// Returns the public items of a package, sorted and one on each line, without those that every type has.
fn public_api(package: &str) -> String {
    let json = documentation()
        .join(package.replace('-', "_"))
        .with_extension("json");
    let api = public_api::Builder::from_rustdoc_json(json)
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
            // The build script of ring watches these, so it would be compiled again, with all that depends on it.
            let is_of_this_test =
                |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
            for (name, _) in
                env::vars_os().filter(|(name, _)| is_of_this_test(&name.to_string_lossy()))
            {
                cargo.env_remove(name);
            }
            cargo
        };
        // Use the same packages and features as `make doc`, so that no dependency is compiled again.
        let built = cargo()
            .args(["doc", "--quiet", "--workspace", "--lib", "--no-deps"])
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
