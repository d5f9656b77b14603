//! The seeds of all random tests. They are the same in each run, so that a new failure comes from a change in the code.
//! The environment variable `PROGLOG_SEED` chooses others.
//!
//! The functions panic if a variable is not a number.

use std::{env, mem, num::NonZero, ops::Range, str::FromStr};

use fastrand::Rng;

/// Returns the first seed: `PROGLOG_SEED`, or 0.
#[must_use]
pub fn first() -> u64 {
    number("PROGLOG_SEED").unwrap_or(0)
}

/// Returns `count` seeds, from the [first] on.
#[must_use]
pub fn take(count: u64) -> Range<u64> {
    first()..first() + count
}

/// Returns a generator with the [first] seed.
#[must_use]
pub fn rng() -> Rng {
    Rng::with_seed(first())
}

/// Runs a round for each of `rounds` seeds, or for as many as `PROGLOG_{name}_ROUNDS` says. A failure prints its seed.
pub fn for_each(name: &str, rounds: u64, round: impl Fn(&mut Rng)) {
    for seed in take(variable(name, "ROUNDS").unwrap_or(rounds)) {
        let failed = Replay { name, seed };
        round(&mut Rng::with_seed(seed));
        mem::forget(failed);
    }
}

/// Returns `n` if an exhaustive search should try only every `n`th case: `PROGLOG_SEARCH_STRIDE`, or 1.
#[must_use]
pub fn stride() -> usize {
    variable("SEARCH", "STRIDE").map_or(1, NonZero::get)
}

/// Returns the number in the environment variable `PROGLOG_{name}_{what}`, if it is set.
#[must_use]
pub fn variable<T: FromStr>(name: &str, what: &str) -> Option<T> {
    number(&format!("PROGLOG_{name}_{what}"))
}

fn number<T: FromStr>(variable: &str) -> Option<T> {
    let text = env::var(variable).ok()?;
    let refuse = |_| panic!("{variable} is {text:?}, which is not a number");
    Some(text.parse().unwrap_or_else(refuse))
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
        eprintln!("run it again with PROGLOG_SEED={seed} PROGLOG_{name}_ROUNDS=1");
    }
}
