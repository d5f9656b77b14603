//! Runs every script in `vectors/` on every implementation of the log.

use proglog_tests::{script, trials::Case, vector::Vector};

pub(crate) fn cases() -> Vec<Case> {
    let cases = Vector::all()
        .into_iter()
        .map(|(name, vector)| Case::new(name, move |subject| script::run(&vector, subject)));
    cases.collect()
}
