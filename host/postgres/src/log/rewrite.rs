//! Cuts, redacts and compacts a log. Each step is one transaction that locks the log's row and begins a new edition.

use std::{
    cell::Cell,
    iter,
    ops::Range,
    time::{Duration, Instant},
};

use proglog::{
    GapCause, Offset, Record,
    maintain::{Compacted, Compaction},
};
use proglog_engine::{
    Engine, Error, ErrorKind, Result,
    blocks::records,
    catalog::Keys,
    home::{CONFIG_FILE, HomeBackend, JoinedHome, SUMMARY_FILE},
    joined::{Edition, Precondition, Rewritable, lost_race},
    numbers::{FilesVersion, LogId},
    random,
    scan::READ_BYTES,
};

use super::{
    PostgresLog,
    block_rows::{self, Removed},
};
use crate::{lookup::Head, transaction::Transaction};

impl PostgresLog {
    /// Removes the records from `end` on. A large cut runs as a series of smaller cuts, backward from the log's end.
    pub(super) fn cut(&self, end: Offset) -> Result<()> {
        let mut known = self.head_to_change()?;
        while known.next > end {
            known = self.rewrite(&known, |transaction, head| {
                let Head { lowest, next, .. } = *head;
                if end < lowest {
                    let offset = Offset(end.0.saturating_sub(1));
                    return Err(proglog::Error::OffsetOutOfRange {
                        offset,
                        lowest,
                        next,
                    }
                    .into());
                }
                head.cuts = random().max(1);
                block_rows::cut_toward(transaction, head, end).map(|()| true)
            })?;
        }
        Ok(())
    }

    /// Removes all records, and begins again at the initial offset.
    pub(super) fn clear(&self) -> Result<()> {
        self.remove_before(self.head_to_change()?.next)?;
        let first = self.options.initial_offset;
        let cleared = self.rewrite(&self.head(), |_, head| {
            if head.lowest < head.next {
                return Err(lost_race());
            }
            (head.lowest, head.next, head.latest_ms) = (first, first, 0);
            head.cuts = random().max(1);
            Ok(true)
        });
        cleared.map(drop)
    }

    /// Fails if offsets may be reused (after a cut or in a new epoch), and no server has yet recorded a new life
    /// (generation of offsets) in the stream's configuration.
    pub(super) fn check_life(&self, head: &Head) -> Result<()> {
        let binding = self
            .home
            .read(CONFIG_FILE)?
            .and_then(|it| Keys::of(&it).binding);
        if binding.is_some() && binding != head.edition().binding(LogId(self.id)) {
            let message = format!(
                "{} was cut, or its database was restarted or restored; run the command again, or read the stream through a server first",
                self.home
            );
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(())
    }

    /// Returns the head on which a removal is based: the known head on a joined server, otherwise a freshly read one.
    pub(super) fn head_to_change(&self) -> Result<Head> {
        self.check_writable()?;
        match self.is_joined {
            true => Ok(self.head()),
            false => self.fetch_head(),
        }
    }

    /// Locks the log's row. Fails as a lost race if the log was cut or the epoch has changed since `known` was read.
    pub(super) fn lock_head(
        &self,
        transaction: &mut Transaction<'_>,
        known: &Head,
    ) -> Result<Head> {
        const SQL: &str = "SELECT * FROM proglog.lock($1)";
        let row = transaction.query(SQL, &[&self.id])?.pop();
        let head = Head::of(
            &row.ok_or_else(|| self.home.missing())?,
            transaction.epoch(),
        )?;
        self.see(head, &[]);
        Some(head)
            .filter(|it| it.has_offsets_of(known))
            .ok_or_else(lost_race)
    }

    /// Runs `change` with the log's row locked. If `change` returns `true`, stores a new edition. Returns the head.
    fn rewrite(
        &self,
        known: &Head,
        mut change: impl FnMut(&mut Transaction<'_>, &mut Head) -> Result<bool>,
    ) -> Result<Head> {
        const SQL: &str = "
            UPDATE proglog.logs SET lowest = $2, next = $3, bytes = $4, latest_ms = $5, cuts = $6, rewrites = $7,
                version = version + 1, reloads = reloads + 1, files_version = files_version + 1,
                changed_xid = proglog.note_change(id)
            WHERE id = $1 RETURNING *, proglog.is_heard($8)";
        let slot = self.home.database.notices.slot();
        let (head, is_heard) = self.home.database.transaction(|it| {
            let mut head = self.lock_head(it, known)?;
            if !change(it, &mut head)? {
                return Ok((head, false));
            }
            let Head {
                id,
                lowest,
                next,
                bytes,
                latest_ms,
                cuts,
                ..
            } = &head;
            let row = it
                .query(
                    SQL,
                    &[
                        id,
                        lowest,
                        next,
                        bytes,
                        latest_ms,
                        cuts,
                        &random().max(1),
                        &slot,
                    ],
                )?
                .pop();
            let row = row.ok_or_else(|| self.home.missing())?;
            Ok((Head::of(&row, it.epoch())?, row.get("is_heard")?))
        })?;
        self.see(head, &[]);
        self.home.announce(is_heard, true);
        Ok(head)
    }

    /// Replaces records within `offsets` by gaps. `cause` returns `None` for a record that stays.
    fn remove(
        &self,
        known: &Head,
        offsets: Range<Offset>,
        cause: impl Fn(Offset) -> Option<GapCause>,
        precondition: Precondition<'_>,
    ) -> Result<Removed> {
        const SQL: &str = "SELECT version FROM proglog.files WHERE log = $1 AND name = $2";
        let (began, mut removed) = (Instant::now(), None);
        while removed.is_none() && began.elapsed() < self.home.database.pool.options.timeout {
            let summary = self.home.changed_after(SUMMARY_FILE, FilesVersion(0))?;
            precondition()?;
            self.rewrite(known, |transaction, head| {
                let row = transaction.query(SQL, &[&head.id, &SUMMARY_FILE])?.pop();
                let is_unchanged = row
                    .map(|it| it.get("version").map(FilesVersion))
                    .transpose()?
                    == summary;
                let remove = || block_rows::remove(transaction, head.id, offsets.clone(), &cause);
                removed = is_unchanged.then(remove).transpose()?;
                let Removed {
                    records,
                    bytes_before,
                    bytes_after,
                    ..
                } = removed.unwrap_or_default();
                head.bytes = (head.bytes + bytes_after).saturating_sub(bytes_before);
                Ok(records > 0)
            })?;
        }
        removed.ok_or_else(lost_race)
    }

    /// Returns the undamaged records below `end`, about a megabyte at a time. Sets `is_damaged` if it skips a block.
    fn portions(
        &self,
        end: Offset,
        is_damaged: &Cell<bool>,
    ) -> impl Iterator<Item = Result<Vec<Record>>> {
        let mut from = Offset(0);
        iter::from_fn(move || {
            from = from.max(self.head().lowest);
            let mut found = Vec::new();
            match (from < end).then(|| self.blocks(from, READ_BYTES))? {
                Ok(blocks) => {
                    for block in blocks {
                        let frames = block
                            .parse()
                            .inspect_err(|_| is_damaged.set(true))
                            .unwrap_or_default();
                        found.extend(
                            records(&frames).filter(|it| (from..end).contains(&it.offset())),
                        );
                        from = block.next;
                    }
                }
                // Retention has removed the records at `from`. Continue at the new lowest offset.
                Err(error)
                    if error.kind() == ErrorKind::OffsetOutOfRange && from < self.head().lowest => {
                }
                // A concurrent cut has removed the remaining records.
                Err(error) if error.kind() == ErrorKind::OffsetOutOfRange => {
                    return Some(Err(lost_race()));
                }
                Err(error) => return Some(Err(error)),
            }
            Some(Ok(found))
        })
    }
}

impl Rewritable for PostgresLog {
    fn edition(&self) -> Edition {
        self.head().edition()
    }

    /// Always returns `true` (copies remain): dead rows, the write-ahead log and backups keep the value for some time.
    fn redact_if(&self, offset: Offset, precondition: Precondition<'_>) -> Result<bool> {
        let known = self.head_to_change()?;
        // Allow redacting a damaged record: this engine has no repair that could discard it.
        if let Err(error) = self.read(offset)
            && error.kind() != ErrorKind::Corrupt
        {
            return Err(error);
        }
        let cause = |_| Some(GapCause::Redacted);
        match self
            .remove(&known, offset..offset.next(), cause, precondition)?
            .records
        {
            // The record was removed meanwhile.
            0 => Err(self.read(offset).err().unwrap_or_else(lost_race)),
            _ => Ok(true),
        }
    }

    fn compact_if(
        &self,
        compaction: &Compaction,
        end: Offset,
        precondition: Precondition<'_>,
    ) -> Result<Compacted> {
        let (known, is_damaged) = (self.head_to_change()?, Cell::new(false));
        let (end, mut compaction) = (end.min(known.next), compaction.clone());
        compaction.now_ms = compaction.now_ms.or_else(|| self.options.clock.now_ms());
        let scan = || self.portions(end, &is_damaged);
        let mut is_outdated = compaction.find_outdated(&scan)?;
        if is_damaged.get() {
            // Keep all tombstones, because a damaged block may have a key that one of them deletes.
            is_outdated = compaction
                .tombstones_kept(Duration::MAX)
                .find_outdated(&scan)?;
        }
        let mut compacted = Compacted::default();
        for portion in scan() {
            let mut outdated = portion?
                .into_iter()
                .map(|it| it.offset())
                .filter(|it| is_outdated(*it));
            let Some(first) = outdated.next() else {
                continue;
            };
            let offsets = first..outdated.next_back().unwrap_or(first).next();
            let cause = |offset| is_outdated(offset).then_some(GapCause::Compacted);
            let removed = self.remove(&known, offsets, cause, precondition)?;
            compacted.records_removed += removed.records;
            compacted.bytes_removed += removed.record_bytes;
            compacted.store_bytes_before += removed.bytes_before;
            compacted.store_bytes_after += removed.bytes_after;
        }
        Ok(compacted.in_one_segment(known.lowest, known.bytes, is_damaged.get()))
    }

    fn remove_file_if(&self, file: &str, FilesVersion(version): FilesVersion) -> Result<()> {
        self.home.replace(file, None, Some(version))
    }
}
