//! The sender of a request, as its token identifies it.

use std::{
    future::pending,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures_util::future::select;
use tokio::{sync::Notify, time::sleep};

use super::{LogName, Right, Rights};
use crate::{Outcome, ServerError};

/// The longest sleep of a wait for an expiry. Timers do not follow a change of the system's clock.
const SLEEP_MAX: Duration = Duration::from_secs(30);

/// A verified token: its owner, its rights, and when it ends.
#[derive(Debug)]
pub(crate) struct Caller {
    /// The owner's name, for error messages.
    pub(super) name: String,
    pub(super) rights: Rights,
    pub(super) tenant: Arc<str>,
    pub(super) user: Option<Arc<str>>,
    /// When the token expires, in milliseconds since 1970.
    pub(super) expires_ms: Option<u64>,
    pub(super) revocation: Arc<Revocation>,
}

/// Ends all tokens that rest on one line of the tokens file, or on one key of an identity provider.
#[derive(Debug, Default)]
pub(super) struct Revocation {
    is_revoked: AtomicBool,
    waiting: Notify,
}

impl Revocation {
    pub(super) fn revoke(&self) {
        self.is_revoked.store(true, SeqCst);
        self.waiting.notify_waiters();
    }

    fn is_revoked(&self) -> bool {
        self.is_revoked.load(SeqCst)
    }
}

impl Caller {
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn allows(&self, right: Right, log: LogName<'_>) -> bool {
        self.rights.allow(right, log)
    }

    /// Returns whether the token has any right to a stream.
    pub(crate) fn knows(&self, stream: &str) -> bool {
        self.rights.mention(stream)
    }

    /// Returns the key under which limits count the token's use. It is the same after a restart, and is no secret.
    /// Each line of the tokens file has one, and so has each subject of an identity provider. A short-lived token has
    /// its maker's.
    #[allow(dead_code)]
    pub(crate) fn tenant(&self) -> &Arc<str> {
        &self.tenant
    }

    /// Returns the key of the token's user, which no user of any tenant shares. One tenant may have many users. The
    /// tokens of the file have no user.
    pub(crate) fn user(&self) -> Option<&Arc<str>> {
        self.user.as_ref()
    }

    #[allow(dead_code)]
    pub(crate) fn is_user(&self) -> bool {
        self.user().is_some()
    }

    /// Fails with status 401 if the token has expired or was revoked. Takes no lock.
    pub(crate) fn check(&self) -> Outcome<()> {
        if self.revocation.is_revoked() {
            let message = "the token was revoked; get a new one";
            return Err(ServerError::protocol(401, "unauthorized", message));
        }
        match self.expires_ms {
            Some(ms) if ms <= now_ms() => Err(expired()),
            _ => Ok(()),
        }
    }

    /// Waits until the token expires or is revoked, and returns the error of [`check`](Self::check).
    pub(crate) async fn ended(&self) -> ServerError {
        loop {
            let revoked = pin!(self.revocation.waiting.notified());
            if let Err(error) = self.check() {
                return error;
            }
            let expired = pin!(async {
                let Some(ms) = self.expires_ms else {
                    return pending().await;
                };
                sleep(Duration::from_millis(ms.saturating_sub(now_ms())).min(SLEEP_MAX)).await;
            });
            select(revoked, expired).await;
        }
    }
}

/// Runs `work`, which may wait long, unless the token ends first. Drops a result that is ready only after that end.
pub(crate) async fn while_valid<T>(
    caller: Option<&Caller>,
    work: impl Future<Output = Outcome<T>>,
) -> Outcome<T> {
    let Some(caller) = caller else {
        return work.await;
    };
    tokio::select! {
        // Work that is ready at once starts no timer.
        biased;
        done = work => caller.check().and(done),
        error = caller.ended() => Err(error),
    }
}

pub(super) fn expired() -> ServerError {
    ServerError::protocol(401, "token_expired", "the token has expired; get a new one")
}

pub(super) fn now_ms() -> u64 {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(since_1970.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}
