//! Verifies the JWTs (RFC 7519) of an identity provider, and gives them rights.

use std::{fmt, path::PathBuf, sync::Arc};

use jsonwebtoken::{Header, Validation, errors::ErrorKind};
use serde_json::Value;

use super::{
    Caller, Rights,
    caller::refused,
    fingerprint,
    keys::{KeyParser, ProviderKey},
    owner::user_key,
    rules::{Claims, Rules, text},
    source::{Address, Reloaded},
};
use crate::{Outcome, ServerError};

/// How far the provider's clock may be ahead of the server's. Applies to the `nbf` claim, but not to `exp`.
const CLOCK_SKEW_SECONDS: u64 = 5;
/// The maximum length of the `sub` claim in OpenID Connect.
pub(super) const SUBJECT_BYTES_MAX: usize = 255;

/// A service that logs users in and gives them JWTs.
#[derive(Debug)]
pub struct IdentityProvider {
    pub(super) keys: Arc<Reloaded<Vec<ProviderKey>>>,
    issuer: String,
    audience: String,
    rules: Rules,
}

/// Where the keys of an [`IdentityProvider`] are. [`Tokens::reload`](super::Tokens::reload) reads them again.
#[derive(Clone)]
#[non_exhaustive]
pub enum ProviderKeys {
    /// The URL of a JSON Web Key Set with RSA, P-256, P-384 or Ed25519 keys.
    JwksUrl(String),
    /// A file with a JSON Web Key Set.
    JwksFile(PathBuf),
    /// A file with one shared secret of at least 32 bytes on each line, for HS256, HS384 and HS512.
    SecretFile(PathBuf),
}

impl fmt::Debug for ProviderKeys {
    /// Leaves out the URL, whose login and query may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::JwksUrl(_) => f.debug_tuple("JwksUrl").finish_non_exhaustive(),
            Self::JwksFile(file) => f.debug_tuple("JwksFile").field(file).finish(),
            Self::SecretFile(file) => f.debug_tuple("SecretFile").field(file).finish(),
        }
    }
}

impl IdentityProvider {
    /// Accepts tokens that are signed with one of `keys`, have an expiry, and name `issuer` and `audience`.
    ///
    /// `audience` may be a comma-separated list. A token must name one entry in `aud` or, if it has no `aud`, in `azp`
    /// or `client_id`.
    ///
    /// The patterns of `rules` may have claims in braces, such as `user/{sub}/*`. A claim that is missing, empty, or
    /// contains `/` or `*` grants nothing. An array claim expands to one pattern per element. `{/groups}` also accepts
    /// path values such as `/red`. `{orgs.*}` expands to the keys of the object `orgs`. A rule that begins with
    /// `{role=editor}` applies only if that claim has that value.
    ///
    /// # Errors
    ///
    /// Returns a message if a rule or the URL is invalid, or if the file has no usable key. A URL is fetched later.
    pub fn new(
        keys: ProviderKeys,
        issuer: &str,
        audience: &str,
        rules: &Rights,
    ) -> Result<Self, String> {
        let settings = serde_json::json!([issuer, audience, rules]).to_string();
        let rules = Rules::parse(rules)?;
        let parser = KeyParser {
            settings: fingerprint(&[settings.as_bytes()]),
        };
        let (place, is_secret) = match keys {
            ProviderKeys::JwksUrl(url) => (Address::url(url)?, false),
            ProviderKeys::JwksFile(file) => (Address::file(&file), false),
            ProviderKeys::SecretFile(file) => (Address::file(&file), true),
        };
        let parse = move |bytes: &[u8], before: &Vec<ProviderKey>| match is_secret {
            true => Ok(parser.secrets(bytes, before)),
            false => parser.jwks(bytes, before),
        };
        Ok(Self {
            keys: Reloaded::open(place, "keys", parse)?,
            issuer: issuer.to_owned(),
            audience: audience.to_owned(),
            rules,
        })
    }

    /// Verifies `token`, except its expiry. Returns `None` if none of `keys` signed it. May take a few milliseconds.
    pub(super) fn verify(
        &self,
        token: &str,
        header: &Header,
        keys: &[ProviderKey],
    ) -> Outcome<Option<Caller>> {
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["exp", "iss"]);
        validation.set_issuer(&[&self.issuer]);
        (validation.validate_aud, validation.validate_exp) = (false, false);
        (validation.validate_nbf, validation.leeway) = (true, CLOCK_SKEW_SECONDS);
        let candidates = keys.iter().filter(|key| {
            key.algorithms.contains(&header.alg)
                && (key.id == header.kid || key.id.is_none() || header.kid.is_none())
        });
        for key in candidates {
            match jsonwebtoken::decode::<Claims>(token, &key.decoding, &validation) {
                Ok(token) => return self.caller(&token.claims, key).map(Some),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {}
                Err(error) => return Err(self.refusal(error.kind())),
            }
        }
        Ok(None)
    }

    /// Checks `aud`. Uses `azp` or `client_id` only if `aud` is missing, because they name the client, not the service.
    fn check_audience(&self, claims: &Claims) -> Outcome<()> {
        // Also try the unsplit value, because a single audience may contain a comma.
        let own = || self.audience.split(',').chain([&*self.audience]);
        let is_own = |named: &Value| named != "" && own().any(|it| named == it.trim());
        let has_own = |claim| claims.get(claim).is_some_and(is_own);
        let claim = match claims.get("aud") {
            None if has_own("azp") || has_own("client_id") => return Ok(()),
            None => "`aud` is missing, and its `azp` or `client_id`",
            Some(Value::Array(all)) if all.iter().any(is_own) => return Ok(()),
            Some(named) if is_own(named) => return Ok(()),
            Some(_) => "`aud`",
        };
        let expected = self.audience.replace(',', " or ");
        Err(mismatch(claim, &expected, "--jwt-audience"))
    }

    fn caller(&self, claims: &Claims, key: &ProviderKey) -> Outcome<Caller> {
        self.check_audience(claims)?;
        // Clerk signs such a token before a required step, such as a second factor, and takes its user for signed out.
        if claims.get("sts").is_some_and(|it| it == "pending") {
            return Err(refused(
                "the token's `sts` is pending, so its user must finish signing in",
            ));
        }
        let subject = claims.get("sub").and_then(text).unwrap_or_default();
        if subject.len() > SUBJECT_BYTES_MAX {
            return Err(refused("the token's `sub` has more than 255 bytes"));
        }
        let too_many = || refused("the token's claims give too many rights");
        let (rights, unmet_rules) = self.rules.apply(claims).ok_or_else(too_many)?;
        let expiry = claims.get("exp").and_then(|it| it.as_f64());
        let tenant = format!("jwt:{} {subject}", self.issuer);
        Ok(Caller {
            user: Some(user_key(&tenant, &subject)),
            name: subject.into_owned(),
            rights,
            unmet_rules,
            tenant: tenant.into(),
            #[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
            expires_ms: Some((expiry.unwrap_or_default() * 1000.0) as u64),
            is_fit_for_url: false,
            anchor: Arc::clone(&key.anchor),
        })
    }

    /// Converts a JWT error to a 401 error, without quoting the token.
    fn refusal(&self, kind: &ErrorKind) -> ServerError {
        refused(&match kind {
            ErrorKind::ImmatureSignature => {
                "the token is not valid yet by the server's clock".to_owned()
            }
            ErrorKind::InvalidIssuer => return mismatch("`iss`", &self.issuer, "--jwt-issuer"),
            ErrorKind::MissingRequiredClaim(claim) | ErrorKind::InvalidClaimFormat(claim) => {
                format!("the token's `{claim}` is missing or has the wrong type")
            }
            _ => "the token is not a valid JWT".to_owned(),
        })
    }
}

fn mismatch(claim: &str, expected: &str, flag: &str) -> ServerError {
    let message = format!(
        "the token's {claim} is not {expected}; send a token with that, or correct `proglog serve {flag}`"
    );
    ServerError::protocol(401, "unauthorized", message)
}
