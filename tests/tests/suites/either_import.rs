//! Runs the same code with `proglog::Log` and with the log in the sandbox. Only the import differs.
#![expect(
    clippy::duplicate_mod,
    reason = "each file is compiled once for each import"
)]

use proglog_tests::seeds;

#[path = "either_import"]
mod native {
    use proglog as api;

    mod behaviour;
    mod consumers;
    mod readers;
    pub(super) mod transcript;
}

#[path = "either_import"]
mod sandboxed {
    use proglog_sandbox::sandboxed as api;

    mod behaviour;
    mod consumers;
    mod readers;
    pub(super) mod transcript;
}

type Transcript = fn(&mut fastrand::Rng) -> Vec<String>;

fn assert_same(native: Transcript, sandboxed: Transcript) {
    seeds::for_each("IMPORTS", 12, |rng| {
        let (expected, found) = (native(&mut rng.clone()), sandboxed(rng));
        for (step, (expected, found)) in expected.iter().zip(&found).enumerate() {
            println!("{step}: {expected}");
            assert_eq!(found, expected);
        }
        assert_eq!(found.len(), expected.len());
    });
}

#[test]
fn random_calls_have_the_same_results_and_errors() {
    assert_same(
        native::transcript::of_random_calls,
        sandboxed::transcript::of_random_calls,
    );
}

#[test]
fn retention_keeps_the_same_segments() {
    assert_same(
        native::transcript::of_retention,
        sandboxed::transcript::of_retention,
    );
}

/// The module has its own code for the checksum, whose steps depend on the length.
#[test]
fn the_checksums_of_all_lengths_agree() -> proglog::Result<()> {
    use proglog_sandbox::sandboxed::{Durability, Log, Options};

    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(&directory, Options::new().durability(Durability::Buffered))?;
    let mut value = Vec::new();
    seeds::extend(&mut value, 5000, &mut fastrand::Rng::with_seed(1));
    for bytes in 0..=value.len() {
        log.append(&value[..bytes])?;
        log.append(&vec![0xff; bytes])?;
    }
    log.close()?;
    let report = proglog::Log::open(&directory, Options::new())?.verify()?;
    assert_eq!(report.damage().next(), None);
    Ok(())
}
