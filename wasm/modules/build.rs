//! Compiles the crate `proglog-wasm` twice: for wasm32-wasip1, and for wasm32-unknown-unknown with JavaScript generated
//! by wasm-bindgen, for browsers.
//!
//! Set `PROGLOG_MODULES` to speed up a debug build. A module that is left out is written as an empty file.
//!
//! | value | for WASI hosts | for browsers | used by |
//! |-|-|-|-|
//! | not set | as released | as released | all other builds |
//! | `quick` | hardly optimised | left out | the tests of `make check` |
//! | `none` | left out | left out | `make dev`, Clippy, rustdoc |

use std::{
    env,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context, Result, bail, ensure};
use wasm_bindgen_cli_support::Bindgen;

const WASI: &str = "wasm32-wasip1";
const BROWSER: &str = "wasm32-unknown-unknown";

const MODULES: &str = "PROGLOG_MODULES";

/// A stub for the JavaScript loader, used when the browser's module is not built.
const NO_BROWSER_JS: &str = r#"export class Directory {}
export default async function init() {
  throw new Error("this server was built without the browser's module, as by `make dev`; use `make run`");
}
"#;

/// Exports have this prefix in the source, so that names such as `read` do not collide with the C library.
const EXPORT_PREFIX: &str = "proglog_";

fn main() -> ExitCode {
    match build() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Report the error as one readable line: a missing wasm target is often a newcomer's first error.
            println!("cargo::error={error:#}");
            ExitCode::FAILURE
        }
    }
}

fn build() -> Result<()> {
    let own = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").context("run this with cargo")?);
    let out = PathBuf::from(env::var_os("OUT_DIR").context("run this with cargo")?);
    let workspace = own
        .ancestors()
        .nth(2)
        .context("the crate wasm/modules/ is not in its workspace")?;
    let builds = directory_of_all_builds(&out).join("guest");
    let (wasi, browser) = (out.join("proglog.wasm"), out.join("pkg"));
    println!("cargo::metadata=WASI={}", wasi.display());
    println!("cargo::rerun-if-env-changed={MODULES}");
    let modules = env::var(MODULES).unwrap_or_default();
    ensure!(
        modules.is_empty() || env::var("PROFILE")? == "debug",
        "a release needs both wasm modules; unset {MODULES}"
    );
    let compile = |target, profile| {
        require_targets()?;
        compile_for(target, profile, workspace, &builds)
    };
    match modules.as_str() {
        "" => {
            watch(workspace);
            fs::write(wasi, wasi_module(&compile(WASI, "guest")?)?)?;
            browser_package(&compile(BROWSER, "guest")?, &browser)
        }
        "quick" => {
            watch(workspace);
            fs::write(wasi, wasi_module(&compile(WASI, "guest-quick")?)?)?;
            no_browser_package(&browser)
        }
        "none" => {
            fs::write(wasi, [])?;
            no_browser_package(&browser)
        }
        other => bail!("{MODULES} is {other:?}; set it to \"quick\" or \"none\", or unset it"),
    }
}

fn watch(workspace: &Path) {
    let files = [
        "Cargo.toml",
        "Cargo.lock",
        "rust-toolchain.toml",
        "core/Cargo.toml",
        "core/src",
    ]
    .into_iter()
    .chain(["core/FORMAT.md", "wasm/Cargo.toml", "wasm/src"])
    .chain(["wasm/abi/Cargo.toml", "wasm/abi/src"])
    .map(|name| workspace.join(name));
    // Skip missing files: Cargo treats them as changed, and would rerun this script on every build.
    for path in files.filter(|path| path.exists()) {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}

/// Fails if a target's standard library is not installed. The error names the command that installs it.
fn require_targets() -> Result<()> {
    let rustc = env::var_os("RUSTC").context("run this with cargo")?;
    let mut missing = Vec::new();
    for target in [WASI, BROWSER] {
        let printed = Command::new(&rustc)
            .args(["--print", "target-libdir", "--target", target])
            .output()
            .with_context(|| format!("could not run {}", rustc.display()))?;
        let directory = PathBuf::from(String::from_utf8_lossy(&printed.stdout).trim());
        let is_std = |name: &OsStr| name.to_string_lossy().starts_with("libstd-");
        let found = fs::read_dir(directory)
            .is_ok_and(|files| files.flatten().any(|file| is_std(&file.file_name())));
        if !found {
            missing.push(target);
        }
    }
    ensure!(
        missing.is_empty(),
        "the log is also compiled to WebAssembly, but the Rust target for that is not installed; run: \
         rustup target add {}",
        missing.join(" ")
    );
    Ok(())
}

/// Returns cargo's target directory. The wasm modules are built there, so that debug and release builds share them.
fn directory_of_all_builds(out: &Path) -> &Path {
    // Cargo runs this build with `out` at `{target directory}/{profile}/build/{package}/{hash}/out`.
    let mut ancestors = out.ancestors().skip(3);
    let all = match ancestors.next() {
        Some(build) if build.ends_with("build") => ancestors.nth(1).unwrap_or(out),
        _ => out,
    };
    // With `--target`, there is one more level.
    let is_of_target = env::var("TARGET").is_ok_and(|target| all.ends_with(target));
    all.parent().filter(|_| is_of_target).unwrap_or(all)
}

/// Compiles `proglog-wasm` for `target`, and returns the path of the module.
fn compile_for(
    target: &str,
    profile: &str,
    workspace: &Path,
    target_directory: &Path,
) -> Result<PathBuf> {
    let mut cargo = Command::new(env::var_os("CARGO").context("run this with cargo")?);
    // Set the crate type here: with `cdylib` in Cargo.toml, builds with different features would share one output file.
    cargo
        .current_dir(workspace)
        .args(["rustc", "--package", "proglog-wasm", "--lib"])
        .args(["--features", "shared-macros"])
        .args(["--crate-type", "cdylib", "--profile", profile])
        .args(["--target", target, "--target-dir"])
        .arg(target_directory);
    if target == BROWSER {
        // Optimize for size, which saves a quarter of the download, but optimize the checksum crate for speed.
        cargo.args(["--config", "profile.guest.opt-level=\"z\""]);
        cargo.args(["--config", "profile.guest.package.xxhash-rust.opt-level=3"]);
    }
    if workspace.join("Cargo.lock").exists() {
        cargo.arg("--locked");
    }
    // Remove inherited cargo settings and compiler flags, so that the module is reproducible on any machine.
    for (name, _) in env::vars_os() {
        if is_outer(&name.to_string_lossy()) {
            cargo.env_remove(name);
        }
    }
    // Use the same compiler as this build.
    cargo.envs(env::var_os("RUSTC").map(|rustc| ("RUSTC", rustc)));
    // Share the outer cargo's jobserver.
    if let Some(jobs) = env::var_os("CARGO_MAKEFLAGS") {
        cargo.env("MAKEFLAGS", jobs);
    }
    let mut flags = vec!["-Ctarget-feature=+simd128".to_owned()];
    // Panic messages contain paths, so replace the parts that depend on the machine.
    for (path, name) in [
        (Some(workspace.to_owned()), "proglog"),
        (cargo_home(), "cargo"),
    ] {
        flags.extend(path.map(|path| format!("--remap-path-prefix={}={name}", path.display())));
    }
    cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    let built = cargo.output().context("could not run cargo")?;
    if !built.status.success() {
        eprintln!("{}", String::from_utf8_lossy(&built.stderr));
        bail!("the guest could not be compiled; see the compiler's errors above");
    }
    Ok(target_directory
        .join(target)
        .join(profile)
        .join("proglog_wasm.wasm"))
}

/// Returns whether the environment variable `name` must be hidden from the nested cargo build.
fn is_outer(name: &str) -> bool {
    const KEPT: [&str; 8] = [
        "CARGO_HOME",
        "CARGO_HTTP_",
        "CARGO_NET_",
        "CARGO_REGISTRIES_",
        "CARGO_REGISTRY_",
        "CARGO_SOURCE_",
        "CARGO_TERM_",
        "RUSTC_WRAPPER",
    ];
    let named = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    let outer = [
        "CARGO",
        "RUSTC",
        "RUSTDOC",
        "RUSTFLAGS",
        "DEP_",
        "CLIPPY_",
        "MAKEFLAGS",
    ];
    named(&outer) && !named(&KEPT)
}

fn cargo_home() -> Option<PathBuf> {
    env::var_os("CARGO_HOME")
        .map(PathBuf::from)
        .or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".cargo")))
}

fn wasi_module(path: &Path) -> Result<Vec<u8>> {
    let mut module = walrus::Module::from_file(path)
        .with_context(|| format!("could not read {}", path.display()))?;
    rename_exports(&mut module);
    remove_clock(&mut module)?;
    remove_initializer(&mut module)?;
    Ok(module.emit_wasm())
}

/// Replaces the `clock_time_get` import, which hosts do not provide, with a trap. Only dead code calls it, such as the
/// C library's wait for a lock that another thread holds.
fn remove_clock(module: &mut walrus::Module) -> Result<()> {
    if let Ok(clock) = module
        .imports
        .get_func("wasi_snapshot_preview1", "clock_time_get")
    {
        module.replace_imported_func(clock, |(body, _)| {
            body.unreachable();
        })?;
    }
    Ok(())
}

/// Removes the export `_initialize`, which hosts do not call. Fails if the module needs it.
fn remove_initializer(module: &mut walrus::Module) -> Result<()> {
    let constructors = module.funcs.by_name("__wasm_call_ctors");
    let constructors = constructors.map(|it| module.funcs.get(it).kind.unwrap_local());
    ensure!(
        constructors.is_none_or(|it| it.size() == 0),
        "the module has static constructors, which no host would run"
    );
    module.exports.remove("_initialize")
}

fn rename_exports(module: &mut walrus::Module) {
    // Remove exports that the linker adds for the bounds of its memory, because no caller needs them.
    let internal: Vec<_> = module
        .exports
        .iter()
        .filter(|export| matches!(export.name.as_str(), "__data_end" | "__heap_base"))
        .map(|export| export.id())
        .collect();
    for id in internal {
        module.exports.delete(id);
    }
    for export in module.exports.iter_mut() {
        if let Some(name) = export.name.strip_prefix(EXPORT_PREFIX) {
            export.name = name.to_owned();
        }
    }
}

fn browser_package(path: &Path, out: &Path) -> Result<()> {
    let mut output = Bindgen::new()
        .input_path(path)
        .out_name("proglog")
        .web(true)?
        .remove_name_section(true)
        .remove_producers_section(true)
        .generate_output()
        .context("wasm-bindgen failed")?;
    rename_exports(output.wasm_mut());
    fs::create_dir_all(out)?;
    output
        .emit(out)
        .context("could not write the browser's module")
}

fn no_browser_package(out: &Path) -> Result<()> {
    fs::create_dir_all(out)?;
    fs::write(out.join("proglog.js"), NO_BROWSER_JS)?;
    fs::write(out.join("proglog_bg.wasm"), [])?;
    Ok(())
}
