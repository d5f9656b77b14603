//! Runs the rounds of a random test. Each round has a seed, and a failure prints it.

use std::{env, mem, str::FromStr};

use fastrand::Rng;

/// Runs `rounds` rounds. By default they have the same seeds each time, so that a new failure comes from a change in
/// the code. `PROGLOG_{name}_SEED` sets the first seed, and `PROGLOG_{name}_ROUNDS` the number of rounds. Use them to
/// try new seeds in a long run.
///
/// # Panics
///
/// Panics if a round panics, or if a variable is not a number.
pub fn for_each(name: &str, rounds: u64, round: impl Fn(&mut Rng)) {
    let first = variable(name, "SEED").unwrap_or(0);
    for seed in first..first + variable(name, "ROUNDS").unwrap_or(rounds) {
        let failed = Replay { name, seed };
        round(&mut Rng::with_seed(seed));
        mem::forget(failed);
    }
}

/// Returns the number in the environment variable `PROGLOG_{name}_{what}`, if it is set.
///
/// # Panics
///
/// Panics if the value of the variable is not a number.
#[must_use]
pub fn variable<T: FromStr>(name: &str, what: &str) -> Option<T> {
    let name = format!("PROGLOG_{name}_{what}");
    let text = env::var(&name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is {text:?}, which is not a number")),
    )
}

/// Returns the seed in the variable `PROGLOG_{name}_SEED`, or by default a new one each time. This is for tests that
/// depend on timing, which no seed can repeat exactly.
///
/// # Panics
///
/// Panics if the value of the variable is not a number.
#[must_use]
pub fn first_or_new(name: &str) -> u64 {
    variable(name, "SEED").unwrap_or_else(|| fastrand::u64(..1 << 40))
}

/// Adds random bytes to a value. This is much faster than drawing each byte.
pub fn extend(value: &mut Vec<u8>, bytes: usize, rng: &mut Rng) {
    let start = value.len();
    value.resize(start + bytes, 0);
    rng.fill(&mut value[start..]);
}

/// Prints how to repeat a round, if the round panics.
struct Replay<'a> {
    name: &'a str,
    seed: u64,
}

impl Drop for Replay<'_> {
    fn drop(&mut self) {
        let Self { name, seed } = self;
        eprintln!("run it again with PROGLOG_{name}_SEED={seed} PROGLOG_{name}_ROUNDS=1");
    }
}
