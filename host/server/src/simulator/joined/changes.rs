//! The changes in the [`Database`]: a list of the changed streams' names, which is lost and restored with the rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use proglog_engine::{
    catalog::{Change, Changes, EndParts, Since},
    home::{CONFIG_FILE, SUMMARY_FILE},
};

use super::{
    database::{Bug, Database, Row},
    home::MemoryHome,
};
use crate::metadata::checkpoint;

/// For each stream, the values whose changes PostgreSQL records.
pub(super) type Fingerprints = BTreeMap<String, [u64; 8]>;

impl Database {
    pub(super) fn fingerprints(&self) -> Fingerprints {
        let fingerprint = |row: &Row| {
            let version = |name| row.files.get(name).map_or(0, |it| it.version);
            let hides_appends = self.bug == Some(Bug::HidesAppends);
            [
                row.id,
                row.lowest.0,
                if hides_appends { 0 } else { row.next().0 },
                row.edition.rewrite.0,
                row.has_ended.into(),
                version(CONFIG_FILE),
                version(checkpoint::FILE),
                version(SUMMARY_FILE),
            ]
        };
        let streams = self.rows.iter().filter(|it| it.1.keys.is_some());
        (streams.map(|(name, row)| (name.clone(), fingerprint(row)))).collect()
    }

    /// Records the streams that have changed since `before`.
    pub(super) fn note_changes(&mut self, before: &Fingerprints) {
        let after = self.fingerprints();
        for name in BTreeSet::from_iter(before.keys().chain(after.keys())) {
            if before.get(name) != after.get(name) {
                let root = self.rows.get_mut("").unwrap();
                Arc::make_mut(&mut root.changes).push((name.clone(), self.era));
            }
        }
    }

    pub(super) fn changes(&self) -> &[(String, u64)] {
        &self.rows[""].changes
    }

    /// Returns the number and the era of the last of `count` changes. That identifies them all.
    pub(super) fn witness(&self, count: usize) -> Option<String> {
        let era = self.changes().get(..count)?.last().map_or(0, |it| it.1);
        Some(format!("{count}_{era}"))
    }
}

impl MemoryHome {
    /// Works in passes, as PostgreSQL's catalog does. A cursor has a witness, the number of changes that were named (none
    /// in a reset), and for an unfinished pass the number of changes at its beginning, and its last name. It ends with `-`
    /// in the second pass of a reset.
    pub(super) fn page_of_changes(
        &self,
        database: &Database,
        names: &[Range<Vec<u8>>],
        since: Since<'_>,
        count: usize,
    ) -> Changes {
        let (all, now) = (database.changes(), database.changes().len());
        let progress = match since {
            Since::Now => Some((Some(now), None, "")),
            Since::Beginning => None,
            Since::Cursor(text) => parse(database, text.trim_end_matches('-')),
        };
        let (seen, began, after) = progress.unwrap_or_default();
        let mut changed: BTreeSet<_> = match seen {
            Some(seen) => all.iter().skip(seen).map(|it| it.0.clone()).collect(),
            None => database.fingerprints().into_keys().collect(),
        };
        changed.retain(|name| {
            **name > *after
                && names
                    .iter()
                    .any(|it| it.contains(&name.as_bytes().to_vec()))
        });
        let (witness, began_now) = (database.witness(now).unwrap(), began.unwrap_or(now));
        let is_last = changed.len() <= count;
        let cursor = match changed.iter().nth(count - 1).filter(|_| !is_last) {
            Some(last) => {
                let seen = seen.map(|it| it.to_string()).unwrap_or_default();
                format!("{witness}.{seen}.{began_now}.{last}")
            }
            None => format!("{witness}.{began_now}.."),
        };
        let was_second =
            progress.is_some() && matches!(since, Since::Cursor(it) if it.ends_with('-'));
        let is_second = if is_last {
            seen.is_none() && began.is_some()
        } else {
            was_second
        };
        let change = |name: String| match self.entries(database).find(|it| it.name == name) {
            Some(entry) => Change::Stored(entry, Box::new(end_parts(&database.rows[&name]))),
            None => Change::Removed(name, None),
        };
        Changes {
            streams: changed.into_iter().take(count).map(change).collect(),
            cursor: cursor + if is_second { "-" } else { "" },
            is_reset: progress.is_none(),
            is_up_to_date: is_last && began.is_none(),
            ends_reset: was_second && is_last && began.is_some(),
        }
    }
}

fn parse<'a>(
    database: &Database,
    cursor: &'a str,
) -> Option<(Option<usize>, Option<usize>, &'a str)> {
    let [witness, seen, began, after] = Vec::from_iter(cursor.split('.'))[..] else {
        return None;
    };
    let stored = database.witness(witness.split('_').next()?.parse().ok()?);
    let is_usable = stored.as_deref() == Some(witness) || database.bug == Some(Bug::KeepsCursor);
    is_usable.then(|| (seen.parse().ok(), began.parse().ok(), after))
}

fn end_parts(row: &Row) -> EndParts {
    EndParts {
        lowest: row.lowest,
        next: row.next(),
        edition: row.edition,
        last: row.frames.last().map(|it| it.0.clone()),
        checkpoint: row.file(checkpoint::FILE).map(Vec::from),
        summary: row.file(SUMMARY_FILE).map(Vec::from),
    }
}
