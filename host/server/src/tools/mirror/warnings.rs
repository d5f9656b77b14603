//! Reports why a copy that has all the original's records may still not be up to date.

use super::{Mirror, Pair, removals::LeftOver};

pub(super) const MISSED_DELETIONS: &str = "may have keys that the original has deleted, because records were removed before \
    they were copied; later runs will not repeat this warning; for an exact copy, mirror to a new name or directory";
pub(super) const UNREDACTED: &str = "keeps records that the original has removed by redaction";
pub(super) const INCOMPLETE: &str = "lacks records that the original has, and they are not copied again; for a complete \
    copy, mirror to a new name or directory";
pub(super) const UNRELATED: &str = "was not new, and had no record or stream in common with the original; check that it \
    is the right destination";
pub(super) const UNDELETED: &str = "is not deleted, although an earlier mirror has marked the original as deleted; check the \
    direction of this mirror, and delete the stream if it is not needed";
const LEFT_OVER: &str = "has streams that the original has lost, or has removed without a record of it; erasures and \
    redactions do not reach them, so delete them if they are not needed";

impl Mirror {
    /// Returns the reasons why the copy may differ from the original: deleted keys, streams that redactions no longer
    /// reach, another log's records, or records that were removed from the copy. None of them stops the mirror.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let of_logs = self
            .all_pairs()
            .flat_map(|pair| pair.warnings.iter().map(|it| (&pair.to, *it)));
        let all = of_logs.chain(self.has_left_over().then_some((&self.to, LEFT_OVER)));
        all.map(|(copy, warning)| format!("{copy} {warning}"))
            .collect()
    }

    /// Returns whether a [warning](Mirror::warnings) is about deleted streams, deleted keys or redacted records that the copy may keep.
    #[must_use]
    pub fn may_keep_removed_data(&self) -> bool {
        let mut warnings = self.all_pairs().flat_map(|it| &it.warnings);
        warnings.any(|it| [MISSED_DELETIONS, UNREDACTED, UNDELETED].contains(it))
            || self.has_left_over()
    }

    fn has_left_over(&self) -> bool {
        self.only_in_copy.values().any(LeftOver::is_abandoned)
    }

    fn all_pairs(&self) -> impl Iterator<Item = &Pair> {
        let kept = self.only_in_copy.values().filter_map(|it| it.kept.as_ref());
        self.pairs.values().chain(kept)
    }

    /// Warns if the destination has records or streams, but nothing shows that it is a copy of the original.
    pub(super) fn warn_if_unrelated(&mut self) {
        if !self.has_caught_up
            && !self.is_related
            && let Some(own) = self.pairs.get_mut(&None)
            && (!own.is_related || !self.only_in_copy.is_empty())
        {
            own.warnings.insert(UNRELATED);
        }
    }
}
