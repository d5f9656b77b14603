//! Per-tenant limits. A *tenant* is either a user of an identity provider, or a token from the tokens file plus the
//! short-lived tokens issued with it.

use crate::ServerError;

/// The tenant key of a token from the tokens file is this prefix followed by the token's name.
pub(crate) const TENANT_PREFIX: &str = "token:";

/// The limits of a server. Pass them to [`Streams::with_quotas`](crate::Streams::with_quotas).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quotas {
    /// The limits of each token in the tokens file, shared with the short-lived tokens issued with it.
    pub token: Quota,
    /// The limits of each user of an identity provider. The request, live-read and share limits also apply to users
    /// named by a token from the tokens file, within that token's own limits.
    pub user: Quota,
    /// The maximum number of named readers per log, across all tenants. Each change rewrites the file that lists them.
    pub readers_max: u64,
    /// The size limit for each header that a stream stores: `Content-Type`, `Stream-Expires-At` and `Stream-Seq`.
    pub header_bytes_max: u64,
}

/// The limits of one tenant. `u64::MAX` means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quota {
    /// The streams that the tenant has created, including forks.
    pub streams_max: u64,
    /// The forks among these streams.
    pub forks_max: u64,
    /// The total size of these streams, whoever appends to them.
    pub bytes_max: u64,
    /// Requests per second. Every 256 KiB of memory that a request reserves counts as an extra request.
    pub rate_max: u64,
    /// Live reads at the same time. A request that follows several streams counts once for each.
    pub live_readers_max: u64,
    /// Named readers in each log.
    pub readers_max: u64,
    /// The tenant's maximum share, from 1 to 100 percent. Applies to all threads, and to the memory and connections
    /// that other tenants are not using.
    pub share_percent: u8,
}

impl Quotas {
    pub(crate) const DEFAULT: Self = Self {
        token: Quota {
            streams_max: 1_000_000,
            forks_max: 100_000,
            bytes_max: u64::MAX,
            rate_max: u64::MAX,
            live_readers_max: 50_000,
            readers_max: 1000,
            share_percent: 75,
        },
        user: Quota {
            streams_max: 10_000,
            forks_max: 1000,
            bytes_max: 10 << 30,
            rate_max: 1000,
            live_readers_max: 2000,
            readers_max: 50,
            share_percent: 10,
        },
        readers_max: 10_000,
        header_bytes_max: 1024,
    };

    /// Returns the limits of the tenant with this key.
    pub(crate) fn of(&self, tenant: &str) -> &Quota {
        match is_token(tenant) {
            true => &self.token,
            false => &self.user,
        }
    }
}

impl Quota {
    pub(crate) fn share_of(&self, whole: usize) -> usize {
        let percent = usize::from(self.share_percent.clamp(1, 100));
        whole / 100 * percent + whole % 100 * percent / 100
    }
}

impl Default for Quotas {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Returns whether `tenant` is a token from the tokens file, as opposed to an identity provider's user.
pub(crate) fn is_token(tenant: &str) -> bool {
    tenant.starts_with(TENANT_PREFIX)
}

/// Returns the word for a tenant in messages and flags: "token" or "user".
pub(crate) fn noun(tenant: &str) -> &'static str {
    if is_token(tenant) { "token" } else { "user" }
}

/// Returns the advice to raise a tenant's limit. `limit` is the end of the flag, such as `streams-max`.
pub(crate) fn raise(tenant: &str, limit: &str) -> String {
    format!("raise `proglog serve --{}-{limit}`", noun(tenant))
}

/// Returns the error for an exceeded quota, where retrying later does not help.
pub(crate) fn exceeded(message: String) -> ServerError {
    ServerError::protocol(507, "quota_exceeded", message)
}
