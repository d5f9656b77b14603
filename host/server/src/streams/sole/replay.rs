//! Restores the streams' records and configurations from the journal of the previous server run.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use proglog::Offset;
use proglog_engine::numbers::StreamId;

use super::{READ_AT_ONCE, Sole, removal::tail_apart::TailApart};
use crate::{
    Error, ErrorKind, Home, Result, blocking,
    home::CONFIG_FILE,
    lock,
    served::{Membership, ReplayedLog, ServedLog, TAIL_FILE, Unreadable},
    streams::{Config, Stream, home_of, stream::Origin},
};

impl Sole {
    /// Registers the streams that have entries in the journal, each with its tail. Their files are written by the next
    /// checkpoint. Returns their number.
    pub(super) fn replay(&mut self, unreadable: Unreadable) -> Result<usize> {
        let (mut count, mut tails) = (0, Vec::new());
        let Some(journal) = self.journal.clone() else {
            return Ok(count);
        };
        let replay = journal.replay(unreadable)?;
        for (name, id) in replay.deleted {
            let home = home_of(self.home(), &name)?;
            if let Err(error) = self.finish_deletion(&home, id) {
                let why = format!("{error}; the stream was deleted, and the next start removes it");
                journal.keep_deletion(self.hold_back(&home, journal.member(id, &name), why));
                count += 1;
            } else {
                self.catalog.remove(&name, None);
            }
        }
        let mut logs = Vec::from_iter(replay.logs);
        logs.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let restored = blocking::map(logs, READ_AT_ONCE, |(name, mut replayed)| {
            let home = home_of(self.home(), &name)?;
            Ok::<_, Error>((self.restore(&home, &mut replayed), name, home, replayed))
        });
        for restored in restored {
            let (stream, name, home, ReplayedLog { id, tail }) = restored?;
            let log = match stream {
                Ok(None) => continue,
                Ok(Some(stream)) => {
                    self.register(&stream);
                    stream.log()
                }
                Err(error) => {
                    let message = format!(
                        "{error}; the journal keeps the stream's newest records until the next start"
                    );
                    self.hold_back(&home, journal.member(id, &name), message)
                }
            };
            count += 1;
            tails.push((log, tail));
        }
        journal.resume(tails)?;
        Ok(count)
    }

    /// Refuses requests for a stream until a restart. Returns a placeholder log that keeps its entries in the journal.
    fn hold_back(&mut self, home: &Home, member: Membership, why: String) -> Arc<ServedLog> {
        let error = Error::new(ErrorKind::Io, why);
        self.unreadable.push(error.to_string());
        lock(&self.registry.damaged).insert(home.to_string(), error.clone());
        self.held_back.insert(member.name().to_owned(), error);
        ServedLog::held_back(home.clone(), member)
    }

    /// Removes the directory of a stream that was deleted in the journal.
    fn finish_deletion(&self, home: &Home, id: StreamId) -> Result<()> {
        // Record the removal in the trace, because the stream may leave no directory behind as evidence.
        self.settings.clock.forget_removals();
        // A checkpoint that has failed may have left a directory without a whole configuration.
        let config = Config::read_if_whole(home)?;
        if config.as_ref().is_none_or(|it| it.id == id) {
            (config.iter()).for_each(|it| self.settings.clock.note_life(it.lives.latest()));
            if config.is_some()
                && home.backend.read_start(TAIL_FILE, 0)?.is_none()
                && TailApart::of(self.home(), id).read()?.is_none()
            {
                // The stream must not be brought back without its tail. Ignore errors: an earlier release also dropped the
                // tail if the directory could not be written.
                let _ = home.backend.remove(CONFIG_FILE);
            }
            self.removed_files
                .add(home, config.as_ref(), self.wall_ms())?;
        }
        self.removed_files.sync()
    }

    /// Returns the stream of a replayed tail. Sets the tail's description if `stream.json` needs rewriting.
    fn restore(&self, home: &Home, replayed: &mut ReplayedLog) -> Result<Option<Arc<Stream>>> {
        let Some((config, origin)) = self.config_of(home, replayed)? else {
            return Ok(None);
        };
        // Rewrite the file even if it looks current: a checkpoint may have written it without a sync.
        replayed.tail.description = (origin == Origin::Journal)
            .then(|| config.content(home))
            .transpose()?;
        let stream = self.stored_stream(config, home.clone(), origin);
        stream.file.may_lack_log.store(true, SeqCst);
        stream.is_replayed.store(true, SeqCst);
        // Create the served log now, while the streams are being restored in parallel.
        stream.log();
        Ok(Some(stream))
    }

    /// Returns the newest configuration of a stream that has entries in the journal. Without a usable configuration,
    /// stores the stream's records at once and returns `None`.
    fn config_of(
        &self,
        home: &Home,
        ReplayedLog { id, tail }: &ReplayedLog,
    ) -> Result<Option<(Config, Origin)>> {
        let described = tail.description.as_ref().map(|it| Config::parse(it, home));
        let found = match described.transpose()?.flatten() {
            Some(described) => match Config::read_if_whole(home)? {
                Some(stored) if stored.lives.latest() > described.lives.latest() => {
                    Ok(Some((stored, Origin::Files)))
                }
                Some(stored) if stored.id != *id || stored.lives == described.lives => {
                    Ok(Some((stored, Origin::Journal)))
                }
                _ => Ok(Some((described, Origin::Journal))),
            },
            None => Config::of_log(home).map(|it| it.map(|stored| (stored, Origin::Files))),
        };
        match found {
            Ok(Some(found)) if found.0.id == *id => return Ok(Some(found)),
            // Store the tail now: the stream needs a repair before it is served, and a repair needs an empty journal.
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                let engine = self.settings.open(home, &Config::default(), Offset(0))?;
                tail.store(&*engine, home)?;
                engine.close()?;
            }
            Err(error) => return Err(error),
            // Somebody has removed or replaced the stream's directory.
            Ok(_) => {
                tracing::warn!(
                    "{home} was removed or replaced, but the journal has records of its stream"
                );
                tail.set_aside(self.home(), &format!("stream-{id:016x}-"))?;
            }
        }
        Ok(None)
    }
}
