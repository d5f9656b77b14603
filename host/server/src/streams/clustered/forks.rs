//! `forks.json` lists a stream's forks, because a joined server does not know all streams. A fork is listed before its
//! creation finishes, so an entry may name a fork that does not exist.

use std::sync::Arc;

use proglog_engine::{
    catalog::{Catalog, FORKS_FILE as FILE},
    numbers::{FilesVersion, StreamId},
};
use serde::{Deserialize, Serialize};

use super::Clustered;
use crate::{
    ErrorKind, Home, Outcome, Result,
    log::Need,
    metadata::config::{Config, home_of},
    storage::home::{Content, MetadataFile, until_won},
};

/// Streams that were just erased or released from their owner's account. Their deleted sources must be examined next.
pub(super) type Released = Vec<Arc<Config>>;

#[derive(Clone, Default, Serialize, Deserialize)]
struct ForkList {
    /// The name and the id of each fork.
    forks: Vec<(String, StreamId)>,
}

impl Content for ForkList {
    fn load(home: &Home, _: &Self) -> Result<Self> {
        Ok(home.read_json(FILE)?.unwrap_or_default())
    }

    fn store(&self, home: &Home, version: FilesVersion) -> Result<()> {
        home.write_json_if(FILE, self, version).map(drop)
    }
}

/// Adds a fork to its source's list. Fails with [`ErrorKind::NotFound`] if the source is erased. Does nothing for other
/// streams.
pub(in crate::streams) fn add_fork(server: &Home, fork: &Config) -> Result<()> {
    set_listed(server, fork, true)
}

fn set_listed(server: &Home, config: &Config, is_listed: bool) -> Result<()> {
    let Some(fork) = config.fork.as_ref() else {
        return Ok(());
    };
    let source = home_of(server, &fork.from)?.pinned(fork.id);
    MetadataFile::unread(source).update(|listed: &mut ForkList| {
        // Lost commits may have restored the fork. If they do so after this check, the version no longer matches.
        let is_own = |it: Config| it.id == config.id;
        if !is_listed && Config::read(&home_of(server, &config.name)?)?.is_some_and(is_own) {
            return Ok(false);
        }
        listed.forks.retain(|it| it.1 != config.id);
        (listed.forks).extend(is_listed.then(|| (config.name.clone(), config.id)));
        Ok(true)
    })
}

/// Returns whether the stream in `source` has a fork that the filter `counts` accepts, or one still being created.
pub(super) fn has_fork(
    server: &Home,
    source: &Home,
    counts: impl Fn(&Config) -> bool,
) -> Result<bool> {
    let listed: ForkList = source.read_json(FILE)?.unwrap_or_default();
    for (name, id) in listed.forks {
        let home = home_of(server, &name)?;
        // Check for an unfinished creation first, so that one that finishes between the two checks is not missed.
        if home.backend.is_discarded()?
            || Config::read(&home)?.is_some_and(|it| it.id == id && counts(&it))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Waits until no fork of `source` is being created, then returns the forks' names and ids. Erases any partial fork
/// left by a server that died.
pub(in crate::streams) fn finished_forks(
    server: &Home,
    source: &Home,
) -> Result<Vec<(String, StreamId)>> {
    let listed: ForkList = source.read_json(FILE)?.unwrap_or_default();
    for (name, _) in &listed.forks {
        let fork = home_of(server, name)?.backend;
        until_won(|| match fork.is_discarded()? {
            true => fork.begin(StreamId(crate::random()))?.delete(),
            false => Ok(()),
        })?;
    }
    Ok(listed.forks)
}

/// Adds the forks created by a single server or a mirror to their sources' lists.
pub(super) fn add_all(server: &Home, catalog: &dyn Catalog) -> Result<()> {
    for home in catalog.forks()?.into_iter().map(Home::of) {
        let added =
            Config::read(&home).and_then(|it| it.map_or(Ok(()), |it| add_fork(server, &it)));
        match added {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Corrupt) => {}
            added => added?,
        }
    }
    Ok(())
}

impl Clustered {
    /// Runs `work`, and then erases the deleted sources that it has left without forks. This is a loop, because a long
    /// chain of sources would overflow the stack in a recursion.
    pub(super) fn releasing_sources<T>(&self, work: impl FnOnce(&mut Released) -> T) -> T {
        let mut released = Released::new();
        let done = work(&mut released);
        while let Some(fork) = released.pop() {
            // Ignore errors: the source's next request or background check repeats this step.
            let _ = self.confirm_deleted_source(&fork, &mut released);
        }
        done
    }

    /// Removes an erased fork from its source's list.
    pub(super) fn release_source(&self, config: &Arc<Config>, released: &mut Released) {
        // Ignore errors: the next request for the source finds the fork gone.
        if set_listed(self.home(), config, false).is_ok() {
            released.push(Arc::clone(config));
        }
    }

    fn confirm_deleted_source(&self, config: &Config, released: &mut Released) -> Outcome<()> {
        let Some(fork) = &config.fork else {
            return Ok(());
        };
        match Config::read(&home_of(self.home(), &fork.from)?)? {
            Some(source) if source.is_deleted => {
                let _pin = self.pin(&fork.from);
                self.confirm_one(&fork.from, Need::end(), released)?;
                if source.owner == config.owner {
                    self.recount(&fork.from, released)?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
