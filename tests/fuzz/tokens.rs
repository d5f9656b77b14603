//! Fuzzes authentication. The input's parts are a tokens file, a JWKS, a JWT's header, the JWT's claims, a request for
//! a short-lived token, and a forged `Authorization` header.

use std::{
    fs,
    sync::{Arc, LazyLock},
    time::UNIX_EPOCH,
};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use proglog_server::{IdentityProvider, ProviderKeys, Rights, Token, Tokens, http::Guards};
use ring::{
    hmac,
    signature::{Ed25519KeyPair, KeyPair},
};
use serde_json::{Value, json};
use tempfile::tempdir;

use crate::{
    input::{join, split},
    server::Server,
};

/// The flag for a provider with a shared secret instead of the JWKS.
const SHARED: u8 = 1;
/// With this flag, the short-lived token is requested with the JWT instead of the token from the tokens file.
const USER_MAKES: u8 = 2;

const FILE_TOKEN: &str = "the-token-of-the-file";
const SECRET: &str = "a shared secret of at least 32 bytes";
static KEY: LazyLock<Ed25519KeyPair> =
    LazyLock::new(|| Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap());

/// The streams that each credential tries to read. The provider's rules cover the first two.
const STREAMS: [&str; 3] = ["user/al/a", "team/red/a", "other"];

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let file = json!({
        "name": "backend", "read": ["user/*"], "admin": ["other"], "create": ["a"], "sha256": Token::hash(FILE_TOKEN)
    });
    let x = BASE64.encode(KEY.public_key());
    let jwks = json!({ "keys": [
        { "kty": "OKP", "crv": "Ed25519", "kid": "1", "use": "sig", "x": x },
        { "kty": "EC", "crv": "P-256", "kid": "2", "x": x, "y": x },
        { "kty": "RSA", "alg": "RS256", "kid": "3", "e": "AQAB", "n": BASE64.encode([0xff; 256]) },
    ] });
    let claims = json!({
        "iss": "id", "aud": ["logs"], "exp": 4_000_000_000_u64, "nbf": 1, "sub": "al", "app": { "org": ["red", 7] }
    });
    let request = json!({ "user": "al", "read": ["user/al/*"], "ttl_seconds": 60 });
    let forged = |header: Value, claims: &Value| {
        let [header, claims] = [&header, claims].map(|it| BASE64.encode(it.to_string()));
        format!("Bearer {header}.{claims}.{x}")
    };
    let own = json!({ "sub": "al", "exp": 4_000_000_000_u64, "tenant": "token:backend", "url": true, "read": ["*"] });
    let seed = |flags, algorithm: &str, forged: String| {
        let header = json!({ "alg": algorithm, "kid": "1", "typ": "JWT" });
        let parts = [&file, &jwks, &header, &claims, &request].map(Value::to_string);
        let seed = join(flags, &[&parts[..], &[forged]].concat());
        assert_eq!(
            readable(&seed),
            Some([
                [true, false, true],
                [true, true, false],
                [true, false, false]
            ])
        );
        seed
    };
    vec![
        seed(0, "EdDSA", "Basic dTpw".to_owned()),
        seed(
            USER_MAKES,
            "EdDSA",
            forged(json!({ "alg": "RS256", "kid": "3" }), &claims),
        ),
        seed(
            SHARED,
            "HS256",
            forged(json!({ "alg": "HS256", "typ": "proglog+jwt" }), &own),
        ),
        seed(
            SHARED | USER_MAKES,
            "HS256",
            forged(json!({ "alg": "none" }), &claims),
        ),
    ]
}

/// Checks that no token reads more than it was granted: by the tokens file, by its JWT claims, or by its issuer.
pub(crate) fn check(input: &[u8]) {
    let Some([of_file, of_jwt, of_made]) = readable(input) else {
        return;
    };
    let (flags, parts) = split(input);
    let json = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap_or_default();
    let has = |claim: &Value, text: &str| {
        claim == text
            || claim
                .as_array()
                .is_some_and(|it| it.iter().any(|it| it == text))
    };
    let (header, claims) = (json(parts[2]), json(parts[3]));
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let is_valid = header["alg"]
        == if flags & SHARED == 0 {
            "EdDSA"
        } else {
            "HS256"
        }
        && has(&claims["iss"], "id")
        && match claims.get("aud") {
            Some(audience) => has(audience, "logs"),
            None => claims["azp"] == "logs" || claims["client_id"] == "logs",
        }
        && claims["exp"].as_f64().is_some_and(|it| it > now - 300.0)
        && claims["nbf"].as_f64().is_none_or(|it| it < now + 300.0);
    let is_in_team = has(&claims["app"]["org"], "red") || has(&claims["app.org"], "red");
    let granted = [has(&claims["sub"], "al"), is_in_team, false];
    let lines = parts[0].split(|&it| it == b'\n').map(<[u8]>::trim_ascii);
    let lines = lines.map(|it| json(it.strip_prefix(b"\xef\xbb\xbf").unwrap_or(it)));
    let lines: Vec<_> = lines
        .filter(|it| it["sha256"] == Token::hash(FILE_TOKEN))
        .collect();
    let patterns = lines.iter().flat_map(|it| [&it["read"], &it["admin"]]);
    let patterns = patterns
        .filter_map(Value::as_array)
        .flatten()
        .filter_map(Value::as_str);
    let of_maker = if flags & USER_MAKES == 0 {
        of_file
    } else {
        of_jwt
    };
    for (at, stream) in STREAMS.into_iter().enumerate() {
        let covers = |it: &str| {
            it.strip_suffix('*')
                .map_or(it == stream, |it| stream.starts_with(it))
        };
        assert!(
            !of_file[at] || patterns.clone().any(covers),
            "the file's token reads {stream}"
        );
        assert!(
            !of_jwt[at] || is_valid && granted[at],
            "the JWT reads {stream}"
        );
        assert!(
            !of_made[at] || of_maker[at],
            "the short-lived token reads {stream}"
        );
    }
}

/// Returns which of [`STREAMS`] the file's token, the JWT and the short-lived token can each read, or `None` if the
/// server refuses to start. Checks that the forged credential reads nothing, and that no response leaks a token.
fn readable(input: &[u8]) -> Option<[[bool; 3]; 3]> {
    let (flags, parts) = split(input);
    let &[lines, jwks, header, claims, request, forged] = parts.first_chunk()?;
    let root = tempdir().unwrap();
    let write = |name, content: &[u8]| {
        fs::write(root.path().join(name), content).unwrap();
        root.path().join(name)
    };
    let signed = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
    let (keys, signature) = match flags & SHARED {
        0 => (
            ProviderKeys::JwksFile(write("keys", jwks)),
            BASE64.encode(KEY.sign(signed.as_bytes())),
        ),
        _ => {
            let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
            let signature = BASE64.encode(hmac::sign(&key, signed.as_bytes()));
            (
                ProviderKeys::SecretFile(write("keys", SECRET.as_bytes())),
                signature,
            )
        }
    };
    let mut rules = Rights::default();
    rules.read = vec!["user/{sub}/*".into(), "team/{app.org}/*".into()];
    let provider = IdentityProvider::new(keys, "id", "logs", &rules).ok()?;
    let tokens = Tokens::open(write("tokens", lines))
        .ok()?
        .with_provider(provider);
    let guards = Guards {
        tokens: Some(Arc::new(tokens)),
        ..Guards::default()
    };
    let server = Server::start(root.path(), guards).unwrap();

    let jwt = format!("{signed}.{signature}");
    let maker = if flags & USER_MAKES == 0 {
        FILE_TOKEN
    } else {
        &jwt
    };
    let head = format!("POST /v1/tokens\nAuthorization: Bearer {maker}\n\n");
    let made = server.ask([head.as_bytes(), request].concat()).json();
    let made = made["token"].as_str();
    let reads = |token: &str| {
        STREAMS.map(|stream| {
            let answer = server.ask(format!(
                "GET /v1/stream/{stream}\nAuthorization: Bearer {token}"
            ));
            assert!(
                matches!(answer.status, 401 | 403 | 404),
                "{}",
                answer.json()
            );
            assert!(!String::from_utf8_lossy(&answer.body).contains(token));
            answer.status == 404
        })
    };
    let readable = [
        reads(FILE_TOKEN),
        reads(&jwt),
        made.map(reads).unwrap_or_default(),
    ];
    let refused = server.ask([b"GET /v1/streams\nAuthorization: ", forged].concat());
    assert!(
        matches!(refused.status, 0 | 400 | 401),
        "{}",
        refused.json()
    );
    server.stop().unwrap();
    Some(readable)
}
