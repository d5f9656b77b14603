//! Turns the token of a request into a [`Caller`], and makes short-lived tokens.
//!
//! Each caller has an *anchor*: a line of the tokens file, or a signing key. Revoking the anchor invalidates the caller, and wakes its
//! live reads.

use std::{future::ready, sync::Arc, thread};

use jsonwebtoken::Header;
use ring::hmac;
use tokio::sync::Semaphore;

use super::{
    Caller, IdentityProvider, TokenRequest, Tokens,
    cache::Cache,
    caller::{expired, now_ms, refused},
    crypto,
    file::Lines,
    keys::ProviderKey,
    short_lived::{self, Issued, ShortLived},
    signing_key::SigningKey,
    source::Reloaded,
};
use crate::{
    Home, Outcome, ServerError,
    limits::{blocking, quota::is_token},
};

/// Longer tokens are not parsed.
const JWT_BYTES_MAX: usize = 32 << 10;

/// The result of verifying a token. `Ok(None)` if no line of the tokens file and no provider key matches.
type Attempt = Outcome<Option<Caller>>;

pub(crate) struct Verifier {
    tokens: Arc<Tokens>,
    signing_key: SigningKey,
    cache: Cache,
    /// Signatures are checked on at most half of the processors, so forged tokens cannot delay known ones.
    threads: Arc<Semaphore>,
}

impl Verifier {
    /// Creates a verifier. `home` stores the key that signs short-lived tokens.
    pub(crate) fn new(tokens: Arc<Tokens>, home: Home) -> Arc<Self> {
        crypto::install();
        let threads = thread::available_parallelism().map_or(1, |it| it.get().div_ceil(2));
        Arc::new(Self {
            tokens,
            signing_key: SigningKey::new(home),
            cache: Cache::default(),
            threads: Arc::new(Semaphore::new(threads)),
        })
    }

    /// Looks up a valid token in memory. If this returns `None`, call [`verify`](Self::verify).
    pub(crate) fn known(&self, token: &[u8]) -> Option<Arc<Caller>> {
        // Use the cache only for possible JWTs: they begin with `e`, from the base64 of `{`.
        let cached = token.starts_with(b"e").then(|| self.cache.get(token));
        let in_file = || self.tokens.file.as_ref()?.get().find(token);
        (cached.flatten().or_else(in_file)).filter(|it| it.check().is_ok())
    }

    /// Checks a token's signature, or looks for it in the newest tokens file.
    pub(crate) async fn verify(self: &Arc<Self>, token: &[u8]) -> Outcome<Arc<Caller>> {
        let arrived_ms = now_ms();
        let text = str::from_utf8(token).ok();
        let text = text.filter(|it| it.len() <= JWT_BYTES_MAX);
        let jwt = text.and_then(|it| Some((it, jsonwebtoken::decode_header(it).ok()?)));
        let (jwt, caller) = match (jwt, &self.tokens.provider) {
            (Some((jwt, header)), _) if header.typ.as_deref() == Some(short_lived::TYPE) => {
                (jwt, self.short_lived(jwt).await?)
            }
            (Some((jwt, header)), Some(provider)) => {
                (jwt, self.of_provider(provider, jwt, header).await?)
            }
            (jwt, _) => return self.of_file(token, jwt.is_some()).await,
        };
        // Compare with the arrival time, so that a token cannot expire while the server fetches keys.
        if caller.expires_ms.is_some_and(|it| it <= arrived_ms) {
            return Err(expired());
        }
        let caller = Arc::new(caller);
        self.cache.insert(jwt, &caller);
        Ok(caller)
    }

    /// Makes a short-lived token.
    pub(crate) async fn issue(
        self: &Arc<Self>,
        request: TokenRequest,
        maker: &Caller,
    ) -> Outcome<Issued> {
        let ended = "the token has ended during this request; send it again with a new token";
        (maker.check()).map_err(|_| ServerError::protocol(503, "unavailable", ended))?;
        let token = ShortLived::new(request, maker)?;
        let key = self.signing_key(true).await?.ok_or(ServerError::Bug)?;
        token.sign(&key, &maker.anchor)
    }

    async fn of_file(&self, token: &[u8], is_jwt: bool) -> Outcome<Arc<Caller>> {
        if let Some(file) = &self.tokens.file {
            file.refresh(token).await?;
        }
        let reason = match self.tokens.provider {
            Some(_) => "it is mistyped, revoked, or opaque instead of a JWT for --jwt-audience",
            None if is_jwt => "JWTs need `proglog serve --jwks` or --jwt-secret-file",
            None => "it is mistyped, revoked, or for another server",
        };
        let unknown = || refused(&format!("this server does not know the token: {reason}"));
        self.known(token).ok_or_else(unknown)
    }

    async fn of_provider(
        self: &Arc<Self>,
        provider: &Arc<IdentityProvider>,
        token: &str,
        header: Header,
    ) -> Outcome<Caller> {
        let attempt = |keys: Arc<Vec<_>>| {
            let (provider, token, header) =
                (Arc::clone(provider), token.to_owned(), header.clone());
            blocking::run(&self.threads, move || {
                provider.verify(&token, &header, &keys)
            })
        };
        let is_named = |key: &ProviderKey| key.id.is_some() && key.id == header.kid;
        let has_key = provider.keys.get().iter().any(is_named);
        let reason = "no key verifies the token's signature and algorithm: it is for another service, or the server \
                      needs another --jwks, or --jwt-secret-file for HS256";
        let caller = self.search(&provider.keys, token, has_key, attempt).await?;
        caller.ok_or_else(|| refused(reason))
    }

    async fn short_lived(self: &Arc<Self>, token: &str) -> Outcome<Caller> {
        let ended =
            || refused("this server did not make the token, or its maker's rights have ended");
        let claimed = ShortLived::peek(token).ok_or_else(ended)?;
        let key = self.signing_key(false).await?.ok_or_else(ended)?;
        let verify = |anchor: &_| ShortLived::verify(token, &key, anchor);
        let of_line = |lines: Arc<Lines>| {
            let mut makers = lines.of_tenant(&claimed.tenant).iter();
            ready(Ok(makers.find_map(|maker| {
                verify(&maker.anchor).filter(|it| it.rights.beyond(&maker.rights).is_none())
            })))
        };
        let of_key =
            |keys: Arc<Vec<ProviderKey>>| ready(Ok(keys.iter().find_map(|it| verify(&it.anchor))));
        let Tokens { file, provider } = &*self.tokens;
        let caller = match (is_token(&claimed.tenant), file, provider) {
            (true, Some(file), _) => self.search(file, token, false, of_line).await?,
            (false, _, Some(provider)) => self.search(&provider.keys, token, false, of_key).await?,
            _ => None,
        };
        caller.ok_or_else(ended)
    }

    /// Verifies a token against the cached lines or keys, then against refreshed ones. Returns `None` if it is invalid.
    ///
    /// A failed refresh gives status 503, unless the token is certainly invalid: it was revoked, or `has_key` says that
    /// the key it names was already loaded.
    async fn search<T: Default + Send + Sync + 'static, F: Future<Output = Attempt>>(
        &self,
        source: &Arc<Reloaded<T>>,
        token: &str,
        has_key: bool,
        attempt: impl Fn(Arc<T>) -> F,
    ) -> Attempt {
        let (before, token) = (source.get(), token.as_bytes());
        let caller = attempt(Arc::clone(&before)).await?;
        if let Some(caller) = caller.filter(|it| !it.anchor.is_revoked()) {
            return Ok(Some(caller));
        }
        let refreshed = source.refresh(token).await;
        let caller = match source.get() {
            newer if Arc::ptr_eq(&newer, &before) => None,
            newer => attempt(newer).await?,
        };
        let was_revoked = (self.cache.get(token)).is_some_and(|it| it.anchor.is_revoked());
        match refreshed {
            Err(stale) if caller.is_none() && !has_key && !was_revoked => Err(stale),
            _ => Ok(caller),
        }
    }

    async fn signing_key(self: &Arc<Self>, creates: bool) -> Outcome<Option<hmac::Key>> {
        if let Some(key) = self.signing_key.get() {
            return Ok(Some(key));
        }
        let this = Arc::clone(self);
        blocking::run(&self.threads, move || Ok(this.signing_key.load(creates)?)).await?;
        Ok(self.signing_key.get())
    }
}
