//! Removes one record from a stream, and from the streams that share it through a fork.

pub(super) mod intent;

use std::{
    collections::HashSet,
    fs, iter,
    path::PathBuf,
    sync::{Arc, MutexGuard, PoisonError},
};

use proglog::{Offset, Record};
use proglog_engine::joined::lost_race;
use tokio::time::Instant;

use self::intent::{
    is_erased, is_unreadable, of_another_stream, replace_intent, store_intent, warn_of_copy,
};
use super::{
    Stream, Streams, joined::redact as joined, metadata::summary, registry::claims::Claim,
    sole::catalog::Stage,
};
use crate::{
    Copies, Engine, Error, ErrorKind, Home, Outcome, Result, ServerError,
    blocking::WAIT_MAX,
    home::until_won,
    lock,
    served::Change,
    sound::{check_segment, is_damaged, read_if_present, read_sound},
};

impl Streams {
    /// Erases one record from a stream, from the forks that inherited the record, and from related deleted streams. Withdraws
    /// their summaries that may contain it. The stream's source and the source's other forks keep their copies. The result names only streams that `visible`
    /// accepts.
    pub(crate) async fn redact(
        self: Arc<Self>,
        stream: Arc<Stream>,
        offset: Offset,
        visible: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Outcome<Copies> {
        if self.is_joined() && !self.home().backend.can_rewrite() {
            let message = "NATS cannot remove a single record; to withdraw a summary, send DELETE /v1/summary/NAME";
            return Err(Error::new(ErrorKind::Unsupported, message).into());
        }
        let (log, visible) = (stream.log(), Arc::new(visible));
        let (mut names, began) = (vec![stream.config.name.clone()], Instant::now());
        while began.elapsed() < WAIT_MAX {
            let mut claim = self.claims.claim(&names).await?;
            let (this, stream, visible) = (self.clone(), stream.clone(), visible.clone());
            let redact = move |_: &_| {
                if this.is_joined() {
                    return this.redact_joined(&stream, offset, &*visible).map(Ok);
                }
                // Wait for the whole comparison: a restore may have put a fork in the place of another stream.
                this.load_catalog(Stage::Compared)?;
                let _none_returns = this
                    .redacting
                    .read()
                    .unwrap_or_else(PoisonError::into_inner);
                let family = match this
                    .claim_family(&stream, &mut claim)
                    .map_err(of_another_stream)?
                {
                    Ok(family) => family,
                    Err(names) => return Ok(Err(names)),
                };
                let _apart = (!this.is_named(&stream))
                    .then(|| this.hold_apart(&stream))
                    .transpose()?;
                // Finish any other pending redaction first: a stream can store only one.
                if (stream.file.get().redacting.as_ref()).is_some_and(|it| it.offset != offset) {
                    this.finish_in_family(&family).map_err(of_another_stream)?;
                }
                this.redact_in_family(&family, offset, &*visible).map(Ok)
            };
            match log.call(redact).await? {
                Ok(copies) => return Ok(copies),
                Err(all) => names = all,
            }
        }
        Err(ServerError::Busy)
    }

    /// Extends `claim` to the stream's *family* (its relatives through forks), so that none is forked or removed, and
    /// returns the family. If one is already claimed, returns the names to wait for.
    fn claim_family(
        &self,
        stream: &Arc<Stream>,
        claim: &mut Claim,
    ) -> Outcome<Result<Vec<Arc<Stream>>, Vec<String>>> {
        let mut family = self.family(stream)?;
        while !family.iter().all(|it| claim.has(&it.config.name)) {
            let names = Vec::from_iter(family.iter().map(|it| it.config.name.clone()));
            if !claim.try_extend(&names) {
                return Ok(Err(names));
            }
            // Search again for streams created meanwhile. Among those, only forks can have the record.
            family = self.family(stream)?;
            family.retain(|it| it.config.fork.is_some() || claim.has(&it.config.name));
        }
        Ok(Ok(family))
    }

    /// Redacts a record of `family[0]`.
    pub(super) fn redact_in_family(
        &self,
        family: &[Arc<Stream>],
        offset: Offset,
        visible: impl Fn(&str) -> bool,
    ) -> Outcome<Copies> {
        let stream = &family[0];
        // Sync first: a failed log may still show a buffered record that it will lose when it is reopened.
        if !stream.is_erased() {
            stream.log().flush()?;
        }
        let record = record_at(stream, offset)?;
        if record.is_none() && !may_have_value(stream, offset)? {
            return Err(self.missing(family, offset, visible));
        }
        // Empty the journal first, so that no crash can leave the record there. The checkpoint cannot carry the record
        // forward, because `record_at` has stored the stream's tail.
        if let Some(journal) = &self.settings.journal {
            journal.checkpoint()?;
        }
        // Any unreadable stream may be a fork that still has a copy.
        let mut are_left = !lock(&self.damaged).is_empty();
        let (mut dependents, mut holders) = (Vec::new(), Vec::new());
        // A resumed redaction may have no client to tell about a fork that it skips. It fails, and keeps its intent.
        let is_resumed = stream.file.get().redacting.is_some();
        let must_reach = |it| self.is_joined() || is_resumed && self.is_dependent(it, stream);
        for member in &family[1..] {
            match self.copy_in(member, stream, offset, record.as_ref()) {
                Ok(None) => {}
                Ok(Some(copy)) if self.is_dependent(member, stream) => {
                    dependents.push((member, copy))
                }
                Ok(Some(None)) if matches!(may_have_value(member, offset), Ok(false)) => {}
                Err(error) if must_reach(member) && !is_unreadable(&error) => {
                    return Err(of_another_stream(error));
                }
                Ok(Some(_)) | Err(_) => holders.push(member),
            }
        }
        // A joined server always stores the intent, because another server may create a fork at any time.
        if self.is_joined() || !dependents.is_empty() {
            if record.is_some() && self.home().disk.is_some() {
                (stream.log()).inspect(|engine, _| Ok(check_segment(engine, offset)?))?;
            }
            store_intent(stream, offset)?;
        }
        let mut copies = Copies::default();
        for (member, copy) in dependents {
            match redact_in(member, offset, copy.as_ref(), &mut copies) {
                Err(error) if error.log_kind() == Some(ErrorKind::Corrupt) => holders.push(member),
                Err(error) if !visible(&member.config.name) => {
                    return Err(of_another_stream(error));
                }
                redacted => drop(redacted?),
            }
        }
        // A joined server always reports that copies may remain, because its storage keeps old values for a while.
        are_left |= self.is_joined()
            || !self.delete_removed_relatives(family, offset, record.as_ref())
            || !holders.is_empty();
        are_left |= family.iter().any(|it| has_set_aside(it, record.as_ref()));
        // Redact this stream last. While a fork still shares its store file, that file would be reported as a copy.
        are_left |= redact_in(stream, offset, record.as_ref(), &mut copies)?;
        if stream.file.get().redacting.is_some() && !self.is_joined() {
            // Ignore errors: a leftover intent is harmless, because its record is gone.
            let _ = replace_intent(stream, None, None);
        }
        for holder in holders
            .iter()
            .filter(|it| is_resumed && self.is_dependent(it, stream))
        {
            warn_of_copy(&holder.config.name, offset);
        }
        let names = holders.iter().map(|it| it.config.name.clone());
        copies.streams = names.filter(|it| visible(it)).collect();
        copies.streams.sort();
        copies.are_left = are_left;
        Ok(copies)
    }

    /// Returns whether a redaction in `stream` extends to `member`. It does for descendants and deleted relatives.
    fn is_dependent(&self, member: &Arc<Stream>, stream: &Arc<Stream>) -> bool {
        member.is_deleted() || self.lineage(member).any(|it| Arc::ptr_eq(&it, stream))
    }

    /// Deletes the kept files of those removed relatives of `family` that may have the record. Returns `true` if all
    /// are gone.
    fn delete_removed_relatives(
        &self,
        family: &[Arc<Stream>],
        offset: Offset,
        record: Option<&Record>,
    ) -> bool {
        let links = family.iter().map(|it| (it.config.id, &it.config.fork));
        let ids = links.flat_map(|(id, fork)| iter::once(id).chain(fork.as_ref().map(|it| it.id)));
        (self.removed_files).sort_leftovers(&self.claims, self.wall_ms(), || true);
        self.store_trace();
        let own = family[0].file.home().backend.path();
        let selects = |it: &Home| {
            it.backend.path() != own && lacks_record(self.home(), it, offset, record) != Some(true)
        };
        self.removed_files.delete_related(ids.collect(), selects)
    }

    /// Returns `member`'s copy of `stream`'s record: `None` if they do not share it, `Some(None)` if the copy is gone.
    /// `record` is `None` if the original is damaged, or survives only in the summary.
    fn copy_in(
        &self,
        member: &Arc<Stream>,
        stream: &Arc<Stream>,
        offset: Offset,
        record: Option<&Record>,
    ) -> Outcome<Option<Option<Record>>> {
        let other = record_at(member, offset)?;
        let is_copy = match record.zip(other.as_ref()) {
            Some((record, other)) => self.is_copy((stream, record), (member, other)),
            None => self.life_of(stream, offset) == self.life_of(member, offset),
        };
        Ok(is_copy.then_some(other))
    }

    /// Returns the life in which a message was first appended. It is the same for all copies of the message.
    fn life_of(&self, stream: &Arc<Stream>, offset: Offset) -> u64 {
        let line = self.lineage(stream);
        let parts = line.filter(|it| it.config.sub_offsets().contains(&offset));
        let lives = parts.filter_map(|it| it.config.fork.as_ref()?.sub_offset_lives);
        let life = stream.file.get().lives.cursor(offset.next()).life;
        lives.fold(
            life,
            |life, (own, source)| if life == own { source } else { life },
        )
    }

    /// Returns whether two streams have the same message at an offset. The messages may differ after a truncation.
    fn is_copy(&self, a: (&Arc<Stream>, &Record), b: (&Arc<Stream>, &Record)) -> bool {
        // A fork with a sub-offset has appended the inherited part as new records, so compare values, not frames.
        let is_part_of = |(stream, part): (&Arc<Stream>, &Record), whole: &Record| {
            let offset = part.offset();
            // Find the stream that appended the record: the first one that did not inherit this offset.
            let mut line = self.lineage(stream);
            let origin = line.find(|it| it.config.sub_offsets().start <= offset);
            origin.is_some_and(|it| it.config.sub_offsets().contains(&offset))
                && stream.file.get().own_start.is_none_or(|cut| offset < cut)
                && !part.value().is_empty()
                && whole.value().starts_with(part.value())
        };
        a.1.frame() == b.1.frame() || is_part_of(a, b.1) || is_part_of(b, a.1)
    }

    /// Returns a stream, its source, its source's source, and so on.
    pub(super) fn lineage(&self, stream: &Arc<Stream>) -> impl Iterator<Item = Arc<Stream>> {
        iter::successors(Some(Arc::clone(stream)), |it| self.source_of(it))
    }

    /// Returns a stream, followed by all streams that may share records with it through forks.
    fn family(&self, stream: &Arc<Stream>) -> Outcome<Vec<Arc<Stream>>> {
        let (own, mut family) = (
            self.own_catalog().ok_or(ServerError::Bug)?,
            Vec::from_iter(self.lineage(stream)),
        );
        // A repair may have lost the link between a fork and its source. Treat a repaired stream, or a fork whose
        // source is missing, as related to every stream.
        let may_be_any = family.iter().any(|it| it.config.was_repaired)
            || family.last().is_some_and(|it| it.config.fork.is_some());
        let mut names = own.select(|row, index| {
            let lacks = |(name, id): &(String, u64)| {
                index
                    .get(name)
                    .is_none_or(|it| it.id != *id || it.is_damaged)
            };
            may_be_any || row.facts.was_repaired || row.facts.source.as_ref().is_some_and(lacks)
        });
        let (mut ids, mut at) = (
            HashSet::<u64>::from_iter(family.iter().map(|it| it.config.id)),
            0,
        );
        while let Some(member) = family.get(at) {
            names.extend(own.forks_of(member.config.id));
            for name in names.drain(..) {
                match self.try_to_find(&name) {
                    // The damage is noted, so the answer will say that copies may be left.
                    Err(error) if error.kind() == ErrorKind::Corrupt => {}
                    found => family.extend(found?.filter(|it| ids.insert(it.config.id))),
                }
            }
            at += 1;
        }
        Ok(family)
    }

    /// Returns the error for a record that is missing in `family[0]`. The error names the forks that still have a
    /// record at that offset.
    fn missing(
        &self,
        family: &[Arc<Stream>],
        offset: Offset,
        visible: impl Fn(&str) -> bool,
    ) -> ServerError {
        let stream = &family[0];
        let has_it = |fork: &&Arc<Stream>| {
            offset < fork.config.own_start()
                && !fork.is_leaving()
                && visible(&fork.config.name)
                && self.lineage(fork).any(|it| Arc::ptr_eq(&it, stream))
                && (matches!(record_at(fork, offset), Ok(Some(_)))
                    || matches!(may_have_value(fork, offset), Ok(true)))
        };
        let forks: Vec<_> = family[1..]
            .iter()
            .filter(has_it)
            .map(|it| &*it.config.name)
            .collect();
        let message = format!(
            "the stream no longer has record {offset}, but forks of it do; redact it in {}",
            forks.join(", ")
        );
        let read = match stream.is_erased() {
            true => Err(Error::new(
                ErrorKind::Gap,
                "the stream was deleted, and its records are erased",
            )
            .into()),
            false => stream.log().inspect(|engine, _| Ok(engine.read(offset)?)),
        };
        match read {
            Err(ServerError::Log(error)) if !forks.is_empty() => {
                Error::new(error.kind(), message).into()
            }
            Err(error) => error,
            // The record was appended just now.
            Ok(_) => ServerError::Busy,
        }
    }
}

/// Returns `None` if the stream has no record at this offset. Damage is an error, except on a joined server, whose storage
/// can redact a damaged record.
fn record_at(stream: &Stream, offset: Offset) -> Outcome<Option<Record>> {
    let read = if stream.is_erased() {
        return Ok(None);
    } else if stream.file.home().is_joined() {
        read_sound
    } else {
        read_if_present
    };
    stream.log().inspect(|engine, _| Ok(read(engine, offset)?))
}

/// Returns whether an unreadable record's value may still be stored: in a summary, or in a damaged record.
fn may_have_value(stream: &Stream, offset: Offset) -> Outcome<bool> {
    if stream.is_erased() {
        return Ok(false);
    }
    Ok(is_summarized(stream, offset)?
        || stream
            .log()
            .inspect(|engine, _| Ok(is_damaged(engine, offset)?))?)
}

/// Returns whether a stream's summary may contain its record at this offset.
fn is_summarized(stream: &Stream, offset: Offset) -> Outcome<bool> {
    stream.log().inspect(|engine, bounds| {
        let summary = bounds.summary.filter(|_| offset < bounds.next);
        Ok(summary.is_some_and(|it| summary::may_contain(&it, engine, offset)))
    })
}

/// Returns whether no file of a removed stream has a copy or a part of the record. `None` if that cannot be told.
fn lacks_record(
    server: &Home,
    home: &Home,
    offset: Offset,
    record: Option<&Record>,
) -> Option<bool> {
    let (disk, path) = server.disk.as_ref().zip(home.backend.path())?;
    let is_leftover = |it: &String| it.contains(".damaged-") || it.ends_with(".new");
    if disk.names(path).ok()?.iter().any(is_leftover) {
        return None;
    }
    let (log, summary) = (disk.inspect_log(path).ok()?, summary::describe(home).ok()?);
    let may_share = |a: &Record, b: &Record| a.value().starts_with(b.value());
    Some(match read_if_present(&*log, offset).ok()? {
        Some(copy) => record.is_some_and(|it| !may_share(it, &copy) && !may_share(&copy, it)),
        None => summary.is_none_or(|it| it.offset.is_some_and(|end| end <= offset)),
    })
}

/// Returns whether a record may remain in a damaged store or summary that a repair has kept.
fn has_set_aside(stream: &Stream, record: Option<&Record>) -> bool {
    let Some(Ok(files)) = stream.file.home().backend.path().map(fs::read_dir) else {
        return false;
    };
    let has_it = |store: &PathBuf| {
        let both = record.and_then(|it| Some((it, fs::read(store).ok()?)));
        both.is_none_or(|(record, bytes)| memchr::memmem::find(&bytes, record.value()).is_some())
    };
    files.flatten().any(|file| {
        let name = file.file_name().to_string_lossy().into_owned();
        name.contains("summary.damaged-")
            || name.contains(".store.damaged-") && has_it(&file.path())
    })
}

/// Redacts a record in one stream, or only in its summary if the record is gone. Notes a withdrawn summary in `copies`.
/// Returns whether another log shares the file that held the record.
fn redact_in(
    stream: &Stream,
    offset: Offset,
    record: Option<&Record>,
    copies: &mut Copies,
) -> Outcome<bool> {
    if stream.is_erased() {
        return Ok(false);
    }
    // Pause maintenance, so that no summary is stored between the withdrawal and the redaction.
    let (log, home, is_joined) = (
        stream.log(),
        stream.file.home(),
        stream.file.home().is_joined(),
    );
    let alone = log.pause_maintenance();
    // Compare the record again: a cut may have reused its offset since it was read. Even if it is gone, the change
    // begins a new revision, so that a replica that still has the record cannot store it in a summary.
    let redact = |engine: &dyn Engine| match record {
        // Shared storage keeps old values for a while.
        _ if is_joined => {
            joined::redact_unless_summarized(stream, engine, offset, record).map(|()| true)
        }
        Some(it)
            if read_if_present(engine, offset)?.is_some_and(|now| it.frame() == now.frame()) =>
        {
            engine.redact(offset)
        }
        _ => Ok(false),
    };
    let attempt = || {
        if is_joined {
            joined::refresh(stream)?;
            if log.is_deleted() {
                // No request needs the state or the summary of a deleted stream.
                home.backend.remove(summary::FILE)?;
                return log.inspect(|engine, _| Ok(redact(engine)?));
            }
        }
        let mut change = || {
            // Keep the summary if the record cannot be redacted: on NATS, or in a damaged segment.
            if is_summarized(stream, offset)? && (record.is_none() || home.backend.can_rewrite()) {
                if record.is_some() && !is_joined {
                    log.inspect(|engine, _| Ok(check_segment(engine, offset)?))?;
                }
                withdraw_summary(stream, &alone, offset, record, copies)?;
            }
            summary::remove_leftover(home)?;
            log.mutate_alone(&alone, Change::Redact(offset), redact)
        };
        match change() {
            // Retry: the stream was just deleted, but its records may be kept for its forks.
            Err(ServerError::NoSuchStream) if is_joined => Err(lost_race().into()),
            changed => Ok(changed? == Some(true)),
        }
    };
    until_won(attempt).or_else(|error| match is_joined && is_erased(&error) {
        true => Ok(true),
        false => Err(error),
    })
}

/// Withdraws a summary that may contain a record, and notes that in `copies`.
fn withdraw_summary(
    stream: &Stream,
    alone: &MutexGuard<'_, ()>,
    offset: Offset,
    record: Option<&Record>,
    copies: &mut Copies,
) -> Outcome<()> {
    let log = stream.log();
    let is_history_gone = log.inspect(|_, bounds| Ok(bounds.lowest > Offset(0)))?;
    if record.is_none() {
        // Note the offset first: after the withdrawal, a repeated request would find nothing to redact.
        log.mutate_alone(alone, Change::Redact(offset), |_| Ok(()))?;
    }
    stream.withdraw_summary(&log, alone)?;
    // Do not report this for a deleted stream: no client can read or replace its summary.
    if !stream.is_deleted() {
        copies.is_summary_withdrawn = true;
        copies.is_history_gone |= is_history_gone;
    }
    Ok(())
}
