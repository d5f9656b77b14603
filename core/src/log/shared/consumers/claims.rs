//! Keeps a consumer's name from being used twice at a time.

use std::sync::{Arc, Weak};

use crate::{
    Error, Result,
    sync::{Mutex, lock},
};

/// The names that are in use.
#[derive(Debug, Default)]
pub struct Claims(Mutex<Vec<Weak<str>>>);

impl Claims {
    /// Reserves a name until the result is dropped.
    ///
    /// # Errors
    ///
    /// [`Error::ConsumerInUse`].
    pub fn claim(&self, name: &str) -> Result<Arc<str>> {
        let mut names = lock(&self.0);
        names.retain(|it| it.strong_count() > 0);
        if names
            .iter()
            .filter_map(Weak::upgrade)
            .any(|it| *it == *name)
        {
            let name = name.to_owned();
            return Err(Error::ConsumerInUse { name });
        }
        let claimed = Arc::from(name);
        names.push(Arc::downgrade(&claimed));
        Ok(claimed)
    }
}
