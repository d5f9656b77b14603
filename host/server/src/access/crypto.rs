//! Lets jsonwebtoken use ring, the library that also does the server's TLS.

use jsonwebtoken::{
    Algorithm, DecodingKey, DecodingKeyKind, EncodingKey,
    crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils},
    errors::{ErrorKind, Result},
    signature::{self as traits, Signer, Verifier},
};
use ring::{
    hmac,
    signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey},
};

static RING: CryptoProvider = CryptoProvider {
    signer_factory: signer,
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

/// Installs ring as the process's crypto provider, once.
pub(super) fn install() {
    if CryptoProvider::try_get_default().is_none() {
        // An error only means that another thread installed a provider first.
        let _ = RING.install_default();
    }
}

struct Bound<K>(Algorithm, K);

enum VerifyingKey {
    Mac(hmac::Key),
    Curve(UnparsedPublicKey<Vec<u8>>),
    Rsa(&'static RsaParameters, RsaPublicKeyComponents<Vec<u8>>),
}

fn mac(algorithm: Algorithm, secret: &[u8]) -> Result<hmac::Key> {
    let algorithm = match algorithm {
        Algorithm::HS256 => hmac::HMAC_SHA256,
        Algorithm::HS384 => hmac::HMAC_SHA384,
        Algorithm::HS512 => hmac::HMAC_SHA512,
        _ => return Err(ErrorKind::UnsupportedAlgorithm.into()),
    };
    Ok(hmac::Key::new(algorithm, secret))
}

fn signer(&algorithm: &Algorithm, key: &EncodingKey) -> Result<Box<dyn JwtSigner>> {
    Ok(Box::new(Bound(algorithm, mac(algorithm, key.as_bytes())?)))
}

fn verifier(&algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>> {
    // The algorithm must match the key type, or a public key could be used as a shared secret.
    if algorithm.family() != key.family() {
        return Err(ErrorKind::InvalidAlgorithm.into());
    }
    let curve = |it: &'static dyn signature::VerificationAlgorithm| -> Result<_> {
        let bytes = key.try_get_as_bytes()?.to_vec();
        Ok(VerifyingKey::Curve(UnparsedPublicKey::new(it, bytes)))
    };
    let rsa = |parameters| match key.kind() {
        DecodingKeyKind::RsaModulusExponent { n, e } => {
            // Strip leading zeros, which some providers add and ring rejects.
            let [n, e] = [n, e].map(|it| it.iter().copied().skip_while(|&it| it == 0).collect());
            Ok(VerifyingKey::Rsa(
                parameters,
                RsaPublicKeyComponents { n, e },
            ))
        }
        DecodingKeyKind::SecretOrDer(_) => curve(parameters),
    };
    let key = match algorithm {
        Algorithm::ES256 => curve(&signature::ECDSA_P256_SHA256_FIXED),
        Algorithm::ES384 => curve(&signature::ECDSA_P384_SHA384_FIXED),
        Algorithm::EdDSA => curve(&signature::ED25519),
        Algorithm::RS256 => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
        Algorithm::RS384 => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
        Algorithm::RS512 => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
        Algorithm::PS256 => rsa(&signature::RSA_PSS_2048_8192_SHA256),
        Algorithm::PS384 => rsa(&signature::RSA_PSS_2048_8192_SHA384),
        Algorithm::PS512 => rsa(&signature::RSA_PSS_2048_8192_SHA512),
        _ => mac(algorithm, key.try_get_as_bytes()?).map(VerifyingKey::Mac),
    };
    Ok(Box::new(Bound(algorithm, key?)))
}

impl Signer<Vec<u8>> for Bound<hmac::Key> {
    fn try_sign(&self, message: &[u8]) -> traits::Result<Vec<u8>> {
        Ok(hmac::sign(&self.1, message).as_ref().to_vec())
    }
}

impl JwtSigner for Bound<hmac::Key> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for Bound<VerifyingKey> {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> traits::Result<()> {
        let verified = match &self.1 {
            VerifyingKey::Mac(key) => hmac::verify(key, message, signature),
            VerifyingKey::Curve(key) => key.verify(message, signature),
            VerifyingKey::Rsa(parameters, key) => key.verify(parameters, message, signature),
        };
        verified.map_err(|_| traits::Error::new())
    }
}

impl JwtVerifier for Bound<VerifyingKey> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}
