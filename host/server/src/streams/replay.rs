//! Gives the streams the records and configurations that an earlier server has left in the journal.

use std::collections::HashSet;

use proglog::Offset;

use super::{Config, Stream, Streams, home_of, stream::Origin};
use crate::{ErrorKind, Home, Result, served::Replayed};

impl Streams {
    /// Registers the streams that have entries in the journal, each with its tail. Their files are written by the next
    /// checkpoint. Returns the display names of their homes.
    pub(super) fn replay(&self) -> Result<HashSet<String>> {
        let (mut homes, mut tails) = (HashSet::new(), Vec::new());
        let Some(journal) = &self.settings.journal else {
            return Ok(homes);
        };
        for (name, replayed) in journal.replay()? {
            let home = home_of(self.home(), &name)?;
            let Some((config, origin)) = self.config_of(&home, &replayed)? else {
                continue;
            };
            let mut tail = replayed.tail;
            // A checkpoint may have written the file without syncing it, so it is written again in any case.
            tail.description = (origin == Origin::Journal)
                .then(|| config.content(&home))
                .transpose()?;
            self.settings.clock.note_life(config.lives.latest());
            homes.insert(home.to_string());
            let stream = Stream::new(config, home, &self.settings, origin);
            tails.push((stream.log(), tail));
            self.named().insert(name, stream);
        }
        journal.resume(tails)?;
        Ok(homes)
    }

    /// Returns the newest configuration of a stream that has entries in the journal. If it has none, stores the
    /// stream's records at once and returns `None`.
    fn config_of(
        &self,
        home: &Home,
        Replayed { id, tail }: &Replayed,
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
            // The stream is not served until it is repaired, and a repair needs an empty journal.
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                let unknown = Config::new("", "", Default::default(), Default::default());
                let engine = self.settings.open(home, &unknown, Offset(0))?;
                tail.store(&*engine, home)?;
                engine.close()?;
            }
            Err(error) => return Err(error),
            // Somebody has removed or replaced the stream's directory.
            Ok(_) => tail.set_aside(self.home(), &format!("stream-{id:016x}-"))?,
        }
        Ok(None)
    }
}
