//! Precompiles the WASI module to machine code with wasmtime. The library embeds the result, so nothing is compiled at
//! run time.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

include!("src/guest/wasm_config.rs");

/// Set this environment variable to compile only for the build machine's processor. The wasm engine may then fail to
/// start on older processors.
const THIS_PROCESSOR: &str = "PROGLOG_THIS_PROCESSOR";

fn main() -> Result<()> {
    let host = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").context("run this with cargo")?);
    let out = PathBuf::from(env::var_os("OUT_DIR").context("run this with cargo")?);
    let module = env::var_os("DEP_PROGLOG_MODULES_WASI").context("run this with cargo")?;
    let guests = host.join("tests/guests");
    let own = ["build.rs", "src/guest/wasm_config.rs"].map(|name| host.join(name));
    // Watch only paths that exist: Cargo treats a missing file as changed, and would rerun this script on every build.
    let watched = [own[0].as_path(), &own[1], &guests, Path::new(&module)];
    for path in watched.into_iter().filter(|path| path.exists()) {
        println!("cargo::rerun-if-changed={}", path.display());
    }

    let wasi = fs::read(&module)?;
    // Compile one file per x86-64 feature level. Checksums are several times faster with x86-64-v3 (CPUs from about the
    // last ten years), and ten times slower without x86-64-v2 (about the last twenty). Debug builds only run on the
    // build machine, so they need just one file.
    println!("cargo::rerun-if-env-changed={THIS_PROCESSOR}");
    let is_for_here = env::var_os(THIS_PROCESSOR).is_some() || env::var("PROFILE")? == "debug";
    let levels: [Option<&[&str]>; 3] = match env::var("CARGO_CFG_TARGET_ARCH")?.as_str() {
        // The module is empty when built with `PROGLOG_MODULES=none`.
        _ if wasi.is_empty() => [None; 3],
        "x86_64" if is_for_here => [Some(level_here()), None, None],
        "x86_64" => [Some(&[]), Some(&X86_64_V2), Some(&X86_64_V3)],
        _ => [Some(&[]), None, None],
    };
    for (name, level) in ["proglog", "proglog-v2", "proglog-v3"].iter().zip(levels) {
        let compiled = level.map(|features| precompile(&wasi, features, Bounds::Reserved));
        let compiled = compiled.transpose()?.unwrap_or_default();
        fs::write(out.join(name).with_extension("cwasm"), compiled)?;
    }
    let checked =
        (levels[1].or(levels[0])).map(|features| precompile(&wasi, features, Bounds::Checked));
    fs::write(
        out.join("proglog-checked.cwasm"),
        checked.transpose()?.unwrap_or_default(),
    )?;
    #[cfg(feature = "test-guests")]
    test_guests(&guests, &out, !wasi.is_empty())?;
    Ok(())
}

/// Returns the CPU features of the highest x86-64 level that the build machine supports.
fn level_here() -> &'static [&'static str] {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::is_x86_feature_detected as has;
        if has!("avx2") && has!("bmi1") && has!("bmi2") && has!("fma") && has!("lzcnt") {
            return &X86_64_V3;
        }
        if has!("sse4.2") && has!("popcnt") {
            return &X86_64_V2;
        }
    }
    &[]
}

/// The x86-64-v2 and x86-64-v3 CPU features that the compiler can use. The levels are defined at
/// <https://gitlab.com/x86-psABIs/x86-64-ABI>.
const X86_64_V2: [&str; 5] = [
    "has_sse3",
    "has_ssse3",
    "has_sse41",
    "has_sse42",
    "has_popcnt",
];
const X86_64_V3: [&str; 11] = [
    "has_sse3",
    "has_ssse3",
    "has_sse41",
    "has_sse42",
    "has_popcnt",
    "has_avx",
    "has_avx2",
    "has_bmi1",
    "has_bmi2",
    "has_fma",
    "has_lzcnt",
];

/// Compiles a module to machine code. The code runs on any CPU of the target architecture that supports `features`.
#[allow(unsafe_code, reason = "wasmtime cannot know what a flag does")]
fn precompile(wasm: &[u8], features: &[&str], bounds: Bounds) -> Result<Vec<u8>> {
    let mut config = wasm_config(bounds);
    // Name the target explicitly, so that the compiler does not use the build machine's CPU features.
    config.target(&env::var("TARGET")?)?;
    if env::var_os("PROGLOG_MODULES").is_some_and(|modules| modules == "quick") {
        config.cranelift_opt_level(wasmtime::OptLevel::None);
    }
    for feature in features {
        // SAFETY: the flag only tells the compiler that an instruction is available. The compiled module lists these
        // flags, and wasmtime does not load it on a processor that lacks one of them.
        unsafe { config.cranelift_flag_enable(feature) };
    }
    wasmtime::Engine::new(&config).context("the module cannot be compiled for this target; for x86-64 or ARM64, add `--features cross`")?
        .precompile_module(wasm)
        .context("could not compile the guest")
}

/// Compiles the misbehaving guests that the library's tests use. Without `compiles`, writes empty files: Clippy also
/// checks other processors, for which wasmtime has no compiler here.
#[cfg(feature = "test-guests")]
fn test_guests(sources: &Path, out: &Path, compiles: bool) -> Result<()> {
    for source in fs::read_dir(sources).into_iter().flatten() {
        let source = source?.path();
        let wasm = wat::parse_file(&source)?;
        let name = source.file_stem().context("a test guest has no name")?;
        let compiled = compiles
            .then(|| precompile(&wasm, &[], Bounds::Reserved))
            .transpose()?;
        fs::write(
            out.join(name).with_extension("cwasm"),
            compiled.unwrap_or_default(),
        )?;
    }
    Ok(())
}
