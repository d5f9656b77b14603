//! Turns the token of a request into a [`Caller`], and makes short-lived tokens.

use std::{sync::Arc, thread};

use jsonwebtoken::Header;
use ring::hmac;
use tokio::sync::Semaphore;

use super::{
    Caller, IdentityProvider, TokenRequest, Tokens,
    cache::Cache,
    caller::{refused, unknown_token},
    crypto,
    short_lived::{self, Issued, ShortLived},
    signing_key::SigningKey,
};
use crate::{Home, Outcome, ServerError, blocking, quota::is_token};

/// Longer tokens are not parsed.
const JWT_BYTES_MAX: usize = 32 << 10;

pub(crate) struct Verifier {
    tokens: Arc<Tokens>,
    signing_key: SigningKey,
    cache: Cache,
    /// Signatures are checked on at most half of the processors, so forged tokens cannot delay known ones.
    threads: Arc<Semaphore>,
}

impl Verifier {
    /// `home` keeps the key of short-lived tokens.
    pub(crate) fn new(tokens: Arc<Tokens>, home: Option<Home>) -> Arc<Self> {
        crypto::install();
        let threads = thread::available_parallelism().map_or(1, |it| it.get().div_ceil(2));
        Arc::new(Self {
            tokens,
            signing_key: SigningKey::new(home),
            cache: Cache::default(),
            threads: Arc::new(Semaphore::new(threads)),
        })
    }

    /// Returns the caller of a valid token that is in memory. Otherwise call [`verify`](Self::verify).
    pub(crate) fn known(&self, token: &[u8]) -> Option<Arc<Caller>> {
        // A JWT begins with the base64 of `{`. Most tokens of the file skip the cache that way.
        let cached = token.starts_with(b"e").then(|| self.cache.get(token));
        let in_file = || self.tokens.file.as_ref()?.get().find(token);
        (cached.flatten().or_else(in_file)).filter(|it| it.check().is_ok())
    }

    /// Checks a token's signature, or looks for it in the newest tokens file.
    pub(crate) async fn verify(self: &Arc<Self>, token: &[u8]) -> Outcome<Arc<Caller>> {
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
            _ => {
                let file = self.tokens.file.as_ref().ok_or_else(unknown_token)?;
                file.refresh().await;
                return self.known(token).ok_or_else(unknown_token);
            }
        };
        caller.check()?;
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
        maker.check()?;
        let token = ShortLived::new(request, maker)?;
        let key = self.signing_key(true).await?.ok_or(ServerError::Bug)?;
        token.sign(key, &maker.anchor)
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
        let keys = provider.keys.get();
        if let Some(caller) = attempt(Arc::clone(&keys)).await? {
            return Ok(caller);
        }
        provider.keys.refresh().await;
        let caller = match provider.keys.get() {
            newer if Arc::ptr_eq(&newer, &keys) => None,
            newer => attempt(newer).await?,
        };
        caller.ok_or_else(|| provider.unknown_key())
    }

    async fn short_lived(self: &Arc<Self>, token: &str) -> Outcome<Caller> {
        let ended =
            || refused("this server did not make the token, or its maker's rights have ended");
        let claimed = ShortLived::peek(token).ok_or_else(ended)?;
        let key = self.signing_key(false).await?.ok_or_else(ended)?;
        let verify = |anchor: &_| ShortLived::verify(token, key, anchor);
        if is_token(&claimed.tenant) {
            let lines = self.tokens.file.as_ref().ok_or_else(ended)?.get();
            let mut makers = lines.of_tenant(&claimed.tenant).iter();
            let caller = makers.find_map(|maker| {
                verify(&maker.anchor).filter(|it| it.rights.beyond(&maker.rights).is_none())
            });
            return caller.ok_or_else(ended);
        }
        let provider = self.tokens.provider.as_ref().ok_or_else(ended)?;
        // After a start, the keys may not have arrived yet.
        if provider.keys.get().is_empty() {
            provider.keys.refresh().await;
        }
        let keys = provider.keys.get();
        let caller = keys.iter().find_map(|it| verify(&it.anchor));
        caller.ok_or_else(|| match keys.is_empty() {
            true => provider.unknown_key(),
            false => ended(),
        })
    }

    async fn signing_key(self: &Arc<Self>, creates: bool) -> Outcome<Option<&hmac::Key>> {
        if self.signing_key.get().is_none() {
            let this = Arc::clone(self);
            blocking::run(&self.threads, move || Ok(this.signing_key.load(creates)?)).await?;
        }
        Ok(self.signing_key.get())
    }
}
