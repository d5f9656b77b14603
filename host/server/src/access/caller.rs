//! The sender of a request, as its token identifies it.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, SystemTime},
};

use proglog_engine::wire::milliseconds;
use serde::Serialize;
use tokio::{sync::Notify, time::timeout};

use super::{LogName, Right, Rights, rules::UnmetRule};
use crate::{Outcome, ServerError, limits::quota::is_token};

/// The longest single sleep while waiting for an expiry, because timers ignore changes to the system clock.
const SLEEP_MAX: Duration = Duration::from_secs(30);

/// A verified token: its owner, its rights and its expiry.
#[derive(Debug)]
pub(crate) struct Caller {
    /// The token's `name` in the tokens file, or the user's name. May be empty.
    pub(crate) name: String,
    pub(super) rights: Rights,
    /// The rules that a provider's token did not meet. Used to explain a refusal.
    pub(super) unmet_rules: Vec<UnmetRule>,
    /// The key that the token's usage is counted under. It is stable across restarts, and not secret. Each line of the
    /// tokens file and each subject of an identity provider has a key. A short-lived token uses its issuer's.
    pub(crate) tenant: Arc<str>,
    /// The key of the token's user, unique across all tenants. `None` for tokens from the tokens file.
    pub(crate) user: Option<Arc<str>>,
    /// When the token expires, in milliseconds since 1970.
    pub(super) expires_ms: Option<u64>,
    /// Whether the token may be sent in a URL, which proxies log.
    pub(crate) is_fit_for_url: bool,
    pub(super) anchor: Arc<Anchor>,
}

/// A root of trust: a line of the tokens file, or an identity provider's key. Revoking it revokes all derived tokens.
pub(super) struct Anchor {
    /// Identifies the anchor across restarts. Must not be shown, because it would help to guess a weak token.
    pub(super) fingerprint: [u8; 32],
    is_revoked: AtomicBool,
    waiting: Notify,
}

impl Anchor {
    pub(super) fn new(fingerprint: [u8; 32]) -> Arc<Self> {
        Arc::new(Self {
            fingerprint,
            is_revoked: AtomicBool::new(false),
            waiting: Notify::new(),
        })
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.is_revoked.load(SeqCst)
    }

    pub(super) fn revoke(&self) {
        self.is_revoked.store(true, SeqCst);
        self.waiting.notify_waiters();
    }
}

impl fmt::Debug for Anchor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Anchor").finish_non_exhaustive()
    }
}

impl Caller {
    /// Fails with status 403 unless the token has this right.
    pub(crate) fn require(&self, right: Right, log: LogName<'_>) -> Outcome<()> {
        self.require_any(&[right], log)
    }

    /// Fails with status 403 unless the token has one of these rights. An empty list always passes.
    pub(crate) fn require_any(&self, rights: &[Right], log: LogName<'_>) -> Outcome<()> {
        if rights.is_empty() || rights.iter().any(|&it| self.rights.allow(it, log)) {
            return Ok(());
        }
        let log = match log {
            LogName::Root => "/",
            LogName::Stream(name) => name,
        };
        let either = |text: fn(Right) -> &'static str| {
            Vec::from_iter(rights.iter().map(|&it| text(it))).join(" or ")
        };
        let (name, action, right) = (&self.name, either(Right::action), either(Right::quoted));
        let message = match self.is_user() {
            true => {
                let why = self.why_not(rights, log);
                format!("this token may not {action} {log}; get one with the right {right}{why}")
            }
            false => format!(
                "the token of {name} may not {action} {log}; give it the right {right} in the server's tokens file"
            ),
        };
        Err(ServerError::protocol(403, "forbidden", message))
    }

    /// Explains why the JWT rules granted none of `rights`, as a suffix for an error message. May be empty.
    pub(super) fn why_not(&self, rights: &[Right], log: &str) -> String {
        (self.unmet_rules.iter())
            .filter(|it| it.right == Right::Admin || rights.contains(&it.right))
            .filter(|it| log.starts_with(it.first_text()))
            .map(|it| format!("; in the --jwt-… rule {}, {}", it.rule, it.reason))
            .collect()
    }

    /// Describes the token to its holder: name, rights, unmet rules and expiry.
    pub(crate) fn description(&self) -> impl Serialize {
        #[derive(Serialize)]
        struct Description<'a> {
            name: &'a str,
            is_user: bool,
            #[serde(flatten)]
            rights: &'a Rights,
            #[serde(skip_serializing_if = "<[_]>::is_empty")]
            unmet_rules: &'a [UnmetRule],
            #[serde(skip_serializing_if = "Option::is_none")]
            expires_ms: Option<u64>,
        }
        Description {
            name: &self.name,
            is_user: self.is_user(),
            rights: &self.rights,
            unmet_rules: &self.unmet_rules,
            expires_ms: self.expires_ms,
        }
    }

    /// Returns whether a response to this caller may reveal the stream's name.
    pub(crate) fn knows(&self, stream: &str) -> bool {
        self.rights.allow(Right::Read, LogName::Stream(stream))
    }

    pub(crate) fn administers(&self, stream: &str) -> bool {
        self.rights.allow(Right::Admin, LogName::Stream(stream))
    }

    /// Returns the patterns of the logs that the caller [may read](Caller::knows).
    pub(crate) fn readable(&self) -> impl Iterator<Item = &str> {
        (self.rights.read.iter().chain(&self.rights.admin)).map(String::as_str)
    }

    /// Returns the user's key if this token was issued by the holder of a token from the tokens file. Such a user has
    /// separate limits, nested within the issuer's.
    pub(crate) fn named_user(&self) -> Option<&Arc<str>> {
        (self.user.as_ref()).filter(|_| !self.name.is_empty() && is_token(&self.tenant))
    }

    /// Returns `false` only for tokens from the tokens file.
    pub(crate) fn is_user(&self) -> bool {
        self.user.is_some()
    }

    /// Fails with status 401 if the token has expired or was revoked. Takes no lock.
    pub(crate) fn check(&self) -> Outcome<()> {
        if self.anchor.is_revoked() {
            return Err(refused("the token was revoked"));
        }
        match self.expires_ms {
            Some(ms) if ms <= now_ms() => Err(expired()),
            _ => Ok(()),
        }
    }

    /// Waits until the token expires or is revoked, and returns the error of [`check`](Self::check).
    pub(crate) async fn ended(&self) -> ServerError {
        loop {
            let revoked = self.anchor.waiting.notified();
            if let Err(error) = self.check() {
                return error;
            }
            match self.expires_ms {
                None => revoked.await,
                Some(ms) => {
                    let left = Duration::from_millis(ms.saturating_sub(now_ms()));
                    let _ = timeout(left.min(SLEEP_MAX), revoked).await;
                }
            }
        }
    }
}

/// Runs `work` until it finishes or the token expires or is revoked. Discards a result that arrives too late. Use only
/// after the response has begun: a request that started with a valid token must not get status 401.
pub(crate) async fn while_valid<T>(
    caller: Option<&Caller>,
    work: impl Future<Output = Outcome<T>>,
) -> Outcome<T> {
    let Some(caller) = caller else {
        return work.await;
    };
    tokio::select! {
        // Poll `work` first, so that no timer is started if it is already done.
        biased;
        done = work => caller.check().and(done),
        error = caller.ended() => Err(error),
    }
}

pub(crate) fn missing_token() -> ServerError {
    let message = "this server needs a token; send it as `Authorization: Bearer TOKEN`, \
                   or as the password of HTTP Basic authentication";
    ServerError::protocol(401, "unauthorized", message)
}

pub(super) fn refused(reason: &str) -> ServerError {
    ServerError::protocol(401, "unauthorized", format!("{reason}; get a new token"))
}

pub(super) fn expired() -> ServerError {
    ServerError::protocol(401, "token_expired", "the token has expired; get a new one")
}

pub(super) fn now_ms() -> u64 {
    milliseconds(SystemTime::now())
}
