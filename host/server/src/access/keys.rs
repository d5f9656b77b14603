//! The keys that verify an identity provider's tokens: a JWKS (RFC 7517), or shared secrets.

use std::sync::Arc;

use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind,
    jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse},
};
use proglog_engine::wire::without_bom;
use serde::Deserialize;
use serde_json::Value;

use super::{caller::Anchor, fingerprint, source::Parsed};

/// The minimum from RFC 7518. Anyone who has a token could brute-force a shorter secret.
const SECRET_BYTES_MIN: usize = 32;
const RSA_BYTES_MIN: usize = 2048 / 8;
/// Bounds the verification cost, because a token without a key id is tried with every key.
const KEYS_MAX: usize = 100;
const KEYS_ADVICE: &str = "give RSA keys of 2,048 bits or more, P-256, P-384 or Ed25519, whose `alg`, `use` and `key_ops` allow that";

pub(super) struct ProviderKey {
    pub(super) id: Option<String>,
    /// The only algorithms that this key verifies, whatever a token's header says.
    pub(super) algorithms: Vec<Algorithm>,
    pub(super) decoding: DecodingKey,
    pub(super) anchor: Arc<Anchor>,
}

/// Parses keys. Mixes `settings` into each key's fingerprint, so that new settings invalidate short-lived tokens.
pub(super) struct KeyParser {
    pub(super) settings: [u8; 32],
}

impl KeyParser {
    /// Parses a JWKS. Skips encryption keys and unsupported key types.
    pub(super) fn jwks(
        &self,
        bytes: &[u8],
        before: &[ProviderKey],
    ) -> Result<Parsed<Vec<ProviderKey>>, String> {
        #[derive(Deserialize)]
        struct KeySet {
            keys: Vec<Value>,
        }
        let bytes = without_bom(bytes);
        // Discard serde's error: if the wrong file was given, it might quote a secret.
        let set: KeySet = serde_json::from_slice(bytes).map_err(
            |_| match serde_json::from_slice::<Value>(bytes)
                .is_ok_and(|it| it["jwks_uri"].is_string())
            {
                true => {
                    "this is an OpenID configuration, not a JWKS; give the URL in its `jwks_uri`"
                }
                false => "this is not a JWKS; give JSON such as {\"keys\":[…]}",
            },
        )?;
        let (mut keys, mut flaw) = (Vec::new(), None);
        for key in set.keys.iter().filter(|it| it["use"] != "enc") {
            match standard_jwk(key).and_then(|it| self.public_key(it)) {
                Some(key) => keys.push(key),
                None => flaw = Some(format!("the key with `kid` {} cannot", key["kid"])),
            }
        }
        keys.truncate(KEYS_MAX);
        let flaw = flaw.or_else(|| keys.is_empty().then(|| "no key can".to_owned()));
        let flaw = flaw.map(|it| format!("{it} verify signatures; {KEYS_ADVICE}"));
        Ok(replace(before, keys, flaw))
    }

    /// Parses one secret per line.
    pub(super) fn secrets(&self, bytes: &[u8], before: &[ProviderKey]) -> Parsed<Vec<ProviderKey>> {
        let lines = bytes.split(|&it| it == b'\n').map(<[u8]>::trim_ascii);
        let (long, short): (Vec<_>, Vec<_>) =
            (lines.filter(|it| !it.is_empty())).partition(|it| it.len() >= SECRET_BYTES_MIN);
        let flaw = (long.is_empty() || !short.is_empty()).then(|| {
            format!(
                "a secret is missing or too short; give lines of {SECRET_BYTES_MIN} bytes or more"
            )
        });
        let keys = long.into_iter().filter_map(|secret| {
            let algorithms = AlgorithmFamily::Hmac.algorithms().to_vec();
            Some(self.key(None, algorithms, DecodingKey::from_secret(secret).ok()?))
        });
        replace(before, keys.take(KEYS_MAX).collect(), flaw)
    }

    fn public_key(&self, jwk: Jwk) -> Option<ProviderKey> {
        let mut algorithms = match &jwk.algorithm {
            AlgorithmParameters::RSA(_) => AlgorithmFamily::Rsa.algorithms().to_vec(),
            AlgorithmParameters::EllipticCurve(key) => match key.curve {
                EllipticCurve::P256 => vec![Algorithm::ES256],
                EllipticCurve::P384 => vec![Algorithm::ES384],
                _ => return None,
            },
            AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => {
                vec![Algorithm::EdDSA]
            }
            // Skip other key types, including symmetric keys: a JWKS is public.
            _ => return None,
        };
        let (decoding, common) = (DecodingKey::from_jwk(&jwk).ok()?, jwk.common);
        algorithms.retain(|&it| (common.key_algorithm).is_none_or(|named| named == it.into()));
        let is_weak = matches!(decoding.kind(), DecodingKeyKind::RsaModulusExponent { n, .. } if n.len() < RSA_BYTES_MIN);
        let is_usable = (common.public_key_use).is_none_or(|it| it == PublicKeyUse::Signature)
            && (common.key_operations).is_none_or(|it| it.contains(&KeyOperations::Verify))
            && !algorithms.is_empty()
            && !is_weak;
        is_usable.then(|| self.key(common.key_id, algorithms, decoding))
    }

    fn key(
        &self,
        id: Option<String>,
        algorithms: Vec<Algorithm>,
        decoding: DecodingKey,
    ) -> ProviderKey {
        let fingerprint = match decoding.kind() {
            DecodingKeyKind::SecretOrDer(bytes) => fingerprint(&[&self.settings, bytes]),
            DecodingKeyKind::RsaModulusExponent { n, e } => fingerprint(&[&self.settings, n, e]),
        };
        ProviderKey {
            id,
            algorithms,
            decoding,
            anchor: Anchor::new(fingerprint),
        }
    }
}

/// Parses a JWK leniently: some providers write padded base64 instead of base64url, or leave unused members empty.
fn standard_jwk(key: &Value) -> Option<Jwk> {
    let mut key = key.as_object()?.clone();
    key.retain(|_, it| !(it.is_null() || it == "" || it.as_array().is_some_and(Vec::is_empty)));
    for name in ["n", "e", "x", "y"] {
        if let Some(Value::String(number)) = key.get_mut(name) {
            *number = number.replace('=', "").replace('+', "-").replace('/', "_");
        }
    }
    serde_json::from_value(key.into()).ok()
}

/// Keeps the tokens of unchanged keys valid, and revokes the tokens of keys that are only in `before`.
fn replace(
    before: &[ProviderKey],
    mut keys: Vec<ProviderKey>,
    flaw: Option<String>,
) -> Parsed<Vec<ProviderKey>> {
    for key in &mut keys {
        let is_same = |old: &&ProviderKey| {
            (key.anchor.fingerprint, &key.id, &key.algorithms)
                == (old.anchor.fingerprint, &old.id, &old.algorithms)
        };
        if let Some(old) = before.iter().find(is_same) {
            key.anchor = Arc::clone(&old.anchor);
        }
    }
    for old in before {
        if !keys.iter().any(|it| Arc::ptr_eq(&it.anchor, &old.anchor)) {
            old.anchor.revoke();
        }
    }
    Parsed {
        count: keys.len(),
        content: keys,
        flaw,
    }
}
