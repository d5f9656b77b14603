//! Remembers a failure after which a file must not be changed or synced again.

use crate::{Error, Result, error::BoxedError};

/// The cause of the first such failure of a standalone store or segment.
#[derive(Default)]
pub(crate) struct Poison(Option<String>);

impl Poison {
    pub(crate) fn check(&self) -> Result<()> {
        match self.0.clone() {
            Some(cause) => Err(Error::Poisoned { cause }),
            None => Ok(()),
        }
    }

    /// Returns `result`. If it is an error, every later [`Poison::check`] fails.
    pub(crate) fn if_failed<T>(&mut self, result: Result<T, BoxedError>) -> Result<T> {
        Ok(result.inspect_err(|e| self.0 = Some(e.to_string()))?)
    }
}
