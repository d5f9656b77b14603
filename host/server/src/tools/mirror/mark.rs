//! Marks a mirror's copy as unfinished while it cannot take the place of the original.

use proglog::embed::CopyOwner;

use crate::{Home, Result};

/// The content of the marker file.
const WRITER: &str = "mirror\n";

pub(super) struct UnfinishedMark {
    copy: Home,
    is_set: bool,
    _admission: Option<CopyOwner>,
}

impl UnfinishedMark {
    /// Reads the marker file. Fails if it exists and was not written by a mirror.
    pub(super) fn read(copy: &Home) -> Result<Self> {
        copy.check_format()?;
        let mark = copy.mark()?;
        if mark.as_ref().is_some_and(|it| it != WRITER.as_bytes()) {
            copy.check_finished()?;
        }
        Ok(Self::known(copy, mark.is_some()))
    }

    /// Creates an `UnfinishedMark` from a cached `is_set`, without reading the marker file.
    pub(super) fn known(copy: &Home, is_set: bool) -> Self {
        Self {
            copy: copy.clone(),
            is_set,
            _admission: is_set.then(|| copy.admit()).flatten(),
        }
    }

    pub(super) fn is_set(&self) -> bool {
        self.is_set
    }

    pub(super) fn set(&mut self) -> Result<()> {
        if !self.is_set {
            self.copy.set_mark(WRITER)?;
            *self = Self::known(&self.copy, true);
        }
        Ok(())
    }

    pub(super) fn remove(&mut self) -> Result<()> {
        if self.is_set {
            self.copy.remove_mark()?;
            *self = Self::known(&self.copy, false);
        }
        Ok(())
    }
}
