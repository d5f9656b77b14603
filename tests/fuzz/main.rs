//! The fuzz targets. `make fuzz` runs them under libFuzzer; as a test, they run on their seeds.
//!
//! A target is a module with two functions: `seeds` makes inputs with the project's own code, and `check` panics if an
//! input breaks a property. [`TARGETS`] lists them. The seeds are written only to the directory in `PROGLOG_SEEDS`.

#![cfg_attr(fuzzing, no_main)]
#![cfg_attr(not(any(test, fuzzing)), allow(dead_code))]

mod abi;
mod compressed;
mod frames;
mod import;
mod input;
mod journal;
mod memory;
mod metadata;
#[cfg(fuzzing)]
mod nats;
mod opfs;
mod requests;
mod server;
mod tokens;

/// Compiles the command line into this binary, so that the fuzzer sees its coverage.
#[cfg(fuzzing)]
#[path = "../../host/src"]
#[allow(dead_code)]
mod program {
    pub(crate) mod cli;
}
#[cfg(fuzzing)]
use program::cli;

/// No input may take more memory than this, whatever lengths it claims.
const MEMORY_BYTES_MAX: usize = 256 << 20;

struct Target {
    name: &'static str,
    seeds: fn() -> Vec<Vec<u8>>,
    check: fn(&[u8]),
}

macro_rules! targets {
    ($($(#[$condition:meta])* $name:ident),*) => {
        const TARGETS: &[Target] = &[$($(#[$condition])* Target {
            name: stringify!($name),
            seeds: $name::seeds,
            check: $name::check,
        }),*];
    };
}

targets!(
    frames,
    compressed,
    journal,
    metadata,
    opfs,
    abi,
    import,
    requests,
    tokens,
    #[cfg(fuzzing)]
    nats
);

impl Target {
    fn run(&self, input: &[u8]) {
        let bytes = memory::peak_of(|| (self.check)(input));
        assert!(
            bytes <= MEMORY_BYTES_MAX,
            "{} took {bytes} bytes",
            self.name
        );
    }
}

#[cfg(fuzzing)]
static CHOSEN: std::sync::LazyLock<&Target> = std::sync::LazyLock::new(|| {
    let Ok(name) = std::env::var("PROGLOG_FUZZ") else {
        TARGETS.iter().for_each(|it| println!("{}", it.name));
        std::process::exit(0);
    };
    let target = TARGETS.iter().find(|it| it.name == name);
    target.expect("PROGLOG_FUZZ names a target")
});

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(
    init: {
        let make_seeds = CHOSEN.seeds;
        if let Some(directory) = std::env::var_os("PROGLOG_SEEDS").map(std::path::PathBuf::from) {
            std::fs::create_dir_all(&directory).unwrap();
            for (number, seed) in make_seeds().iter().enumerate() {
                std::fs::write(directory.join(number.to_string()), seed).unwrap();
            }
        }
    },
    |input| CHOSEN.run(input)
);

#[cfg(not(fuzzing))]
fn main() {
    eprintln!("run the fuzz targets with `make fuzz`");
}

#[test]
fn every_seed_has_the_properties() {
    for target in TARGETS {
        for (number, seed) in (target.seeds)().iter().enumerate() {
            println!("{}, seed {number}", target.name);
            target.run(seed);
        }
    }
}
