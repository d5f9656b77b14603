//! Short-lived tokens: JWTs that the server signs on request. The token that requests one is its *maker* (issuer).
//!
//! Each token's signing key is derived from the server's key and the maker's [`Anchor`]. So revoking the anchor
//! invalidates the token, and the token reveals nothing about the anchor.

use std::sync::Arc;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::{
    Caller, Right, Rights,
    caller::{Anchor, now_ms},
    owner::user_key,
    provider::SUBJECT_BYTES_MAX,
};
use crate::{Outcome, ServerError};

/// The JWT header's `typ`, which distinguishes these tokens from an identity provider's.
pub(super) const TYPE: &str = "proglog+jwt";
/// The maximum lifetime of a token that may be sent in a URL. Also the default lifetime.
pub(crate) const URL_SECONDS_MAX: u64 = 15 * 60;
const SECONDS_MAX: u64 = 30 * 24 * 60 * 60;

/// The body of a request for a token.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TokenRequest {
    user: Option<String>,
    ttl_seconds: Option<u64>,
    #[serde(flatten)]
    rights: Rights,
}

/// The answer to a [`TokenRequest`].
#[derive(Serialize)]
pub(crate) struct Issued {
    token: String,
    expires_ms: u64,
}

#[derive(Deserialize, Serialize)]
pub(super) struct ShortLived {
    /// The user's name, or an empty string.
    sub: String,
    /// The expiry, in seconds since 1970.
    exp: u64,
    pub(super) tenant: String,
    /// Whether the token may be sent in a URL.
    url: bool,
    #[serde(flatten)]
    pub(super) rights: Rights,
}

impl ShortLived {
    /// Fails unless `maker` may issue the token. Caps the token's expiry at the maker's.
    pub(super) fn new(request: TokenRequest, maker: &Caller) -> Outcome<Self> {
        let (rights, seconds) = (
            request.rights,
            request.ttl_seconds.unwrap_or(URL_SECONDS_MAX),
        );
        if !(1..=SECONDS_MAX).contains(&seconds) {
            return Err(ServerError::invalid(format!(
                "a short-lived token lasts from 1 second to 30 days; give a `ttl_seconds` of 1 to {SECONDS_MAX}"
            )));
        }
        if rights == Rights::default() || rights.patterns().any(|(_, it)| it.is_empty()) {
            return Err(ServerError::invalid(
                "the token needs a right to a log; send JSON like {\"user\":\"alice\",\"read\":[\"user/alice/*\"]}",
            ));
        }
        if (request.user.as_ref()).is_some_and(|it| !(1..=SUBJECT_BYTES_MAX).contains(&it.len())) {
            return Err(ServerError::invalid(format!(
                "`user` must have 1 to {SUBJECT_BYTES_MAX} bytes"
            )));
        }
        let forbidden = |message| Err(ServerError::protocol(403, "forbidden", message));
        if let Some((right, pattern)) = rights.beyond(&maker.rights) {
            let (right, why) = (right.quoted(), maker.why_not(&[right], pattern));
            return forbidden(format!(
                "this token lacks the right {right} on {pattern}, so it cannot pass it on; ask for less{why}"
            ));
        }
        let sub = match (request.user, maker.is_user()) {
            (user, false) => user.unwrap_or_default(),
            (Some(user), true) if user != maker.name => {
                let message =
                    "only a token of the tokens file may name another user; leave out `user`";
                return forbidden(message.to_owned());
            }
            (_, true) => maker.name.clone(),
        };
        let now = now_ms().div_ceil(1000);
        let exp = (now + seconds).min(maker.expires_ms.map_or(u64::MAX, |ms| ms / 1000));
        let only_reads = rights.patterns().all(|(right, _)| right == Right::Read);
        Ok(Self {
            sub,
            exp,
            tenant: maker.tenant.to_string(),
            url: only_reads && exp <= now + URL_SECONDS_MAX,
            rights,
        })
    }

    pub(super) fn sign(&self, key: &hmac::Key, anchor: &Anchor) -> Outcome<Issued> {
        let mut header = Header::new(Algorithm::HS256);
        header.typ = Some(TYPE.to_owned());
        let key = EncodingKey::from_secret(hmac::sign(key, &anchor.fingerprint).as_ref());
        let token = key.and_then(|key| jsonwebtoken::encode(&header, self, &key));
        Ok(Issued {
            token: token.map_err(|_| ServerError::Bug)?,
            expires_ms: self.exp * 1000,
        })
    }

    /// Reads the claims without checking the signature.
    pub(super) fn peek(token: &str) -> Option<Self> {
        jsonwebtoken::dangerous::insecure_decode_claims(token).ok()
    }

    /// Returns `None` unless the server has signed the token for a maker with this anchor. Does not check the expiry.
    pub(super) fn verify(token: &str, key: &hmac::Key, anchor: &Arc<Anchor>) -> Option<Caller> {
        let key = DecodingKey::from_secret(hmac::sign(key, &anchor.fingerprint).as_ref()).ok()?;
        let mut validation = Validation::new(Algorithm::HS256);
        validation.validate_exp = false;
        let this: Self = jsonwebtoken::decode(token, &key, &validation).ok()?.claims;
        Some(Caller {
            user: Some(user_key(&this.tenant, &this.sub)),
            name: this.sub,
            rights: this.rights,
            unmet_rules: Vec::new(),
            tenant: this.tenant.into(),
            expires_ms: Some(this.exp.saturating_mul(1000)),
            is_fit_for_url: this.url,
            anchor: Arc::clone(anchor),
        })
    }
}
