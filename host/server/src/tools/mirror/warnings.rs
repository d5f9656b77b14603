//! Reports why a copy that has all the original's records may still not be up to date.

use super::{Mirror, Pair};

pub(super) const MISSED_DELETIONS: &str = "may have keys that the original has deleted, because records were removed before \
    they were copied; later runs will not repeat this warning; for an exact copy, mirror to a new name or directory";
pub(super) const UNREDACTED: &str = "keeps records that the original has removed by redaction";
pub(super) const INCOMPLETE: &str = "lacks records that the original has, and they are not copied again; for a complete \
    copy, mirror to a new name or directory";
pub(super) const UNRELATED: &str = "was not new, and had no record or stream in common with the original; check that it \
    is the right destination";
const LEFT_OVER: &str = "has streams that the original lacks, and redactions do not reach them; delete them if they are \
    not needed";

impl Mirror {
    /// Returns the reasons why the copy may differ from the original: deleted keys, streams that redactions no longer
    /// reach, another log's records, or records that were removed from the copy. None of them stops the mirror.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let has_left_over = self.only_in_copy.as_ref().is_some_and(|it| !it.is_empty());
        let of_logs = self
            .pairs
            .values()
            .flat_map(|pair| pair.warnings.iter().map(|it| (&pair.to, *it)));
        let all = of_logs.chain(has_left_over.then_some((&self.to, LEFT_OVER)));
        all.map(|(copy, warning)| format!("{copy} {warning}"))
            .collect()
    }

    /// Returns whether a [warning](Mirror::warnings) is about deleted keys or redacted records that the copy may keep.
    #[doc(hidden)]
    #[must_use]
    pub fn may_keep_removed_data(&self) -> bool {
        let mut warnings = self.pairs.values().flat_map(|it| &it.warnings);
        let has_left_over_fork = self
            .only_in_copy
            .iter()
            .flatten()
            .any(|(_, is_fork)| *is_fork);
        warnings.any(|it| [MISSED_DELETIONS, UNREDACTED].contains(it))
            || has_left_over_fork && self.pairs.values().any(|it| it.has_redactions)
    }

    /// Notes what only the destination has. Call this before copying, which gives both sides something in common.
    pub(super) fn survey_destination(&mut self) {
        let exists = self.pairs.values().any(|it| it.target.is_some());
        // An unreadable stream in the copy must not stop the others. Callers of `left_over` get the error.
        let names = exists
            .then(|| self.left_over_streams().ok())
            .flatten()
            .unwrap_or_default();
        let is_shared = |it: &Pair| it.is_related && !it.is_new();
        if !self.has_caught_up
            && !self.pairs.values().any(is_shared)
            && let Some(own) = self.pairs.get_mut(&None)
            && (!own.is_related || !names.is_empty())
        {
            own.warnings.insert(UNRELATED);
        }
        self.only_in_copy = Some(names);
    }
}
