//! Passes operations on streams to the server's mode. Those that are mostly the same in both have files of their own.

use std::sync::Arc;

use proglog::Offset;
use tokio::sync::Semaphore;

use super::{
    Create, KeptStream, Pin, RedactionTerms, Stream, Streams,
    checks::Checker,
    clock::trace::Absence,
    clustered::Clustered,
    create::Created,
    standalone::{Standalone, removal::kept::not_kept},
};
use crate::{
    Copies, Error, ErrorKind, Outcome, Result, ServerError,
    access::Caller,
    limits::{
        blocking,
        budget::Share,
        tenant::{self, Work},
    },
    log::{Cursor, Need},
};

/// Whether a server has its streams to itself.
pub(crate) enum Ownership {
    Standalone(Arc<Standalone>),
    Clustered(Arc<Clustered>),
}

impl Streams {
    /// Returns a stream that clients can use. The request must have loaded or confirmed it.
    pub(crate) fn get(&self, name: &str) -> Outcome<Arc<Stream>> {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.lookup.get(name),
            Ownership::Clustered(joined) => joined.get(name),
        }
    }

    /// Like [`Streams::get`], but first loads or confirms the stream. Blocks.
    pub(crate) fn get_confirmed(&self, name: &str, need: Need) -> Outcome<Arc<Stream>> {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone
                .lifecycle
                .load(name, need.is_use)
                .and_then(|()| standalone.lookup.get(name)),
            Ownership::Clustered(joined) => joined.get_confirmed(name, need),
        }
    }

    /// See [`Clustered::pin`]. A single server needs no pin, because it loads an evicted stream again.
    #[must_use]
    pub(crate) fn pin(&self, name: &str) -> Option<Pin> {
        match &self.ownership {
            Ownership::Standalone(_) => None,
            Ownership::Clustered(joined) => Some(joined.pin(name)),
        }
    }

    /// Returns whether this server knows of any stream.
    pub fn has_any(&self) -> bool {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.has_any(),
            Ownership::Clustered(_) => !self.registry.named().is_empty(),
        }
    }

    /// Fails if the server's directory is known to be replaced.
    pub(crate) fn check_not_replaced(&self) -> Outcome<()> {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.lookup.check_not_replaced(),
            Ownership::Clustered(_) => Ok(()),
        }
    }

    /// Creates a stream, or finds an existing stream with the same name and settings. Returns the stream, its bounds,
    /// and whether it is new. Blocking work takes one of `threads`.
    pub(crate) async fn create(
        self: Arc<Self>,
        name: String,
        mut create: Create,
        memory: Share,
        threads: Arc<Semaphore>,
    ) -> Outcome<Created> {
        // Wait for the tenant's turn before claiming names, so that no name stays locked during the wait.
        let turn = blocking::turn(Work::Creation).await?;
        let mut reviewed = None;
        if let Some(owner) = &mut create.owner {
            let wanted = (create.messages.bytes(), create.fork.is_some());
            reviewed = Some(self.review_for_creation(owner, wanted, &threads).await?);
        }
        // Spawn a task that survives a disconnect: a stream that reaches the journal must also be registered.
        let created = tokio::spawn(tenant::scope(tenant::admission(), async move {
            let _held = (memory, turn, reviewed);
            create.default_retention = self.write_rules.default_retention(&name);
            match &self.ownership {
                Ownership::Standalone(standalone) => {
                    standalone.create(name, create, &threads).await
                }
                Ownership::Clustered(joined) => joined.create(name, create, &threads).await,
            }
        }));
        created.await.unwrap_or(Err(ServerError::Bug))
    }

    /// Deletes a stream durably. If `ends` is given, the stream must end at one of those cursors. Blocking work takes a
    /// permit from `threads`.
    pub(crate) async fn delete(
        &self,
        name: String,
        ends: Option<Vec<Cursor>>,
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        match &self.ownership {
            Ownership::Standalone(standalone) => {
                Arc::clone(&standalone.lifecycle)
                    .delete(name, ends, threads)
                    .await
            }
            Ownership::Clustered(joined) => {
                let joined = Arc::clone(joined);
                blocking::run(threads, move || joined.delete(&name, ends.as_deref())).await
            }
        }
    }

    /// Returns the removal history of a name that has no stream, if the storage has one. May block.
    pub(crate) fn absence(&self, name: &str) -> Outcome<Option<Absence>> {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.lifecycle.absence(name).map(Some),
            Ownership::Clustered(joined) => joined.absence(name),
        }
    }

    /// Runs a removal, which must also work on a full disk.
    pub(crate) fn with_space<T>(&self, remove: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.space.with_space(remove),
            Ownership::Clustered(_) => remove(),
        }
    }

    /// Claims a name, and then runs `work` with one of `threads`.
    pub(crate) async fn with_claim<T: Send + 'static>(
        self: Arc<Self>,
        name: String,
        threads: &Arc<Semaphore>,
        work: impl FnOnce(&Self, &str) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let claim = self.registry.claims.claim(&[&name]).await?;
        blocking::run(threads, move || {
            let _claim = claim;
            work(&self, &name)
        })
        .await
    }

    /// Erases one record from a stream, from its descendants, and from the deleted relatives that `caller` administers.
    /// Withdraws their summaries that may contain it. Other relatives keep their copies. The result names only streams that
    /// `caller` may know.
    pub(crate) async fn redact(
        &self,
        stream: Arc<Stream>,
        offset: Offset,
        terms: RedactionTerms,
        caller: Option<Arc<Caller>>,
    ) -> Outcome<Copies> {
        match &self.ownership {
            Ownership::Standalone(standalone) => {
                Arc::clone(&standalone.redactions)
                    .redact(stream, offset, terms, caller)
                    .await
            }
            Ownership::Clustered(joined) => {
                let visible = move |name: &str| caller.as_ref().is_none_or(|it| it.knows(name));
                Arc::clone(joined)
                    .redact(stream, offset, terms, visible)
                    .await
            }
        }
    }

    /// See `KeptStreams::last_kept`. Joined servers keep a removed stream only for its forks, and without its records.
    pub(crate) fn last_kept(&self, name: &str) -> Outcome<Option<Arc<Stream>>> {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.kept.last_kept(name),
            Ownership::Clustered(_) => Ok(self.registry.cached(name)),
        }
    }

    /// See `KeptStreams::list_kept`.
    pub(crate) fn list_kept(
        &self,
        page: (&str, &str, usize),
        visible: impl Fn(&str) -> bool,
    ) -> Outcome<(Vec<KeptStream>, bool)> {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.kept.list_kept(page, visible),
            Ownership::Clustered(_) => Ok((Vec::new(), false)),
        }
    }

    /// See `KeptStreams::erase_kept`.
    pub(crate) fn erase_kept(&self, name: &str) -> Outcome<()> {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.kept.erase_kept(name),
            Ownership::Clustered(_) => Err(not_kept()),
        }
    }

    /// Returns the directories of the removed streams that no request can erase, because their names are unknown.
    pub(crate) fn nameless_removals(&self) -> Outcome<Vec<String>> {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.kept.nameless_removals(),
            Ownership::Clustered(_) => Ok(Vec::new()),
        }
    }

    /// See `KeptStreams::undelete`.
    pub(crate) fn undelete(&self, name: &str, removed_ms: Option<u64>) -> Outcome<Arc<Stream>> {
        let message = "only a server with a directory keeps removed streams; restore the stream from a backup";
        match &self.ownership {
            Ownership::Standalone(standalone) if self.home().disk.is_some() => {
                standalone.kept.undelete(name, removed_ms)
            }
            _ => Err(Error::new(ErrorKind::Unsupported, message).into()),
        }
    }

    pub(super) fn checker(&self) -> &dyn Checker {
        match &self.ownership {
            Ownership::Standalone(standalone) => &**standalone,
            Ownership::Clustered(joined) => &**joined,
        }
    }

    /// Closes idle streams, enforces retention by age, and compacts streams. Also does the work of [`Streams::sweep`]
    /// and [`Streams::watch`]. Call this every few seconds.
    pub fn tidy(&self) {
        self.watch();
        self.retain_root();
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.tidy(),
            Ownership::Clustered(joined) => joined.tidy(),
        }
        self.settings.accounts.tidy();
    }

    /// Loads and stores the catalog, and checks the streams that are due for expiry or retention. Deletes the files of
    /// removed streams when their [time](Streams::with_removed_kept) is over, or oldest first if the disk runs low on bytes
    /// or inodes. Call this every second on a thread of its own, so that no compaction in [`Streams::tidy`] delays it.
    pub fn sweep(&self) {
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.sweep(),
            Ownership::Clustered(joined) => joined.sweep(),
        }
    }

    /// Empties the journal, and closes all streams. Running calls finish first. Expired streams are listed in a file,
    /// and removed after the next start.
    ///
    /// # Errors
    ///
    /// Returns the first error. The other streams are closed all the same.
    pub fn close(&self) -> Result<()> {
        self.stop();
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.close(),
            Ownership::Clustered(joined) => joined.close(),
        }
    }
}
