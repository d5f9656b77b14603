//! Runs the program `proglog`, as its users do.

use std::{
    env,
    ffi::OsStr,
    path::PathBuf,
    process::{Command, Output},
    sync::OnceLock,
};

use fastrand::Rng;

/// The names of the engines on the command line.
pub const ENGINES: [&str; 2] = ["wasm", "native"];

/// Returns a command that runs the program. If necessary, the program is first built from this workspace. To use
/// another program, set PROGLOG_BIN to its path.
#[must_use]
pub fn proglog() -> Command {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    let program =
        PROGRAM.get_or_init(|| env::var_os("PROGLOG_BIN").map_or_else(build, PathBuf::from));
    proglog_harness::piped(program)
}

/// Runs the program with these arguments until it ends.
///
/// # Panics
///
/// Panics if the program fails.
pub fn run(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Output {
    let mut command = proglog();
    let output = command.args(arguments).output().expect("the program runs");
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{command:?} gives {}: {told}",
        output.status
    );
    output
}

/// Returns a random value for `--durability` with which acknowledged records survive a kill.
pub fn durability_beyond_a_kill(rng: &mut Rng) -> &'static str {
    if rng.bool() { "synced" } else { "written" }
}

/// Builds the program with the profile and in the target directory of this test, and returns its path. Cargo does not
/// build it by itself, because the program is in another package.
fn build() -> PathBuf {
    let directory = proglog_harness::profile_directory();
    let target = directory.parent().expect("target/PROFILE");
    let profile = match directory.file_name().and_then(OsStr::to_str) {
        Some("debug") | None => "dev",
        Some(profile) => profile,
    };
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["build", "--quiet", "--bin", "proglog", "--profile", profile]);
    if cfg!(feature = "external-tests") {
        cargo.args(["--workspace", "--features=external-tests"]);
    }
    // Stay in the build of `make one`.
    if env::var_os("PROGLOG_MODULES").is_some_and(|it| it == "quick") {
        cargo.args(["--config", ".cargo/check.toml"]);
    }
    // Build an example too, so that cargo picks the same features as for the tests and recompiles no dependency.
    cargo
        .args(["--example", "npm", "--target-dir"])
        .arg(target)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    // Unset the variables that Cargo set for this test, so that they do not affect the build of another package.
    let is_of_this_test =
        |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in env::vars_os().filter(|(name, _)| is_of_this_test(&name.to_string_lossy())) {
        cargo.env_remove(name);
    }
    let output = cargo
        .output()
        .unwrap_or_else(|error| panic!("{cargo:?}: {error}"));
    assert!(
        output.status.success(),
        "{cargo:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    directory.join(format!("proglog{}", env::consts::EXE_SUFFIX))
}
