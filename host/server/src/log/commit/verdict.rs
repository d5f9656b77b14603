//! A backend's verdict on a request. It takes effect in the commit, which alone knows whether the request is a retry.

use std::sync::Arc;

use crate::{ServerError, log::Cursor};

#[derive(Clone, Default)]
pub(crate) struct Verdict {
    /// How many leading records were not sent to the backend, because the log already has them.
    pub(crate) known: usize,
    /// If `objection` is set, how many records after the `known` ones may still be appended.
    pub(crate) accepted: usize,
    /// The error for the first batch that was not accepted: a refusal, or the reason why it was not checked.
    pub(crate) objection: Option<ServerError>,
    /// The verdict holds only while the stream ends here.
    pub(crate) end: Option<Cursor>,
    /// The key of the request's user.
    pub(crate) user: Arc<str>,
}

impl Verdict {
    /// Returns the objection if `records` exceeds the number of accepted records that remain.
    pub(crate) fn objection_to(&self, records: usize) -> Option<&ServerError> {
        self.objection.as_ref().filter(|_| records > self.accepted)
    }

    pub(super) fn note_appended(&mut self, records: usize) {
        (self.accepted, self.end) = (self.accepted.saturating_sub(records), None);
    }
}
