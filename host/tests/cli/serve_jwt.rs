//! Tests tokens from an identity provider: each route with each kind of JWT, and key rotation.

use std::{collections::BTreeSet, fs, thread, time::Duration};

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use proglog_server::{IdentityProvider, ProviderKeys, Rights, Tokens};
use serde_json::{Value, json};
use tempfile::tempdir;

use crate::{
    provider::{AUDIENCE, ISSUER, Key, Provider, jwt, now, token_of_secret},
    serve_tokens::{Guarded, RIGHTS, routes},
    server::request,
};

/// Returns a server that grants each JWT `right` on the log at `/` and on the streams under its `org` claim.
fn guarded(keys: ProviderKeys, right: &str) -> Guarded {
    let mut rules: Rights = serde_json::from_value(json!({right: ["/", "{org}/*"]})).unwrap();
    rules.create.push("{creates}/*".to_owned());
    let provider = IdentityProvider::new(keys, ISSUER, AUDIENCE, &rules).unwrap();
    Guarded::of(Tokens::of_provider(provider), tempdir().unwrap(), &[])
}

fn guarded_by(provider: &Provider, right: &str) -> Guarded {
    guarded(ProviderKeys::JwksUrl(provider.url.clone()), right)
}

fn status(server: &Guarded, token: &str) -> u16 {
    server.ask("GET", "/v1/info", token, &[], "").as_u16()
}

#[test]
fn a_jwt_has_the_rights_that_its_claims_give_on_each_route() {
    let key = Key::new("one");
    let provider = Provider::start(&key);
    for right in RIGHTS.into_iter().chain(["create", "summarize"]) {
        let server = guarded_by(&provider, right);
        let creator = key.token(json!({"creates": "mine"}));
        assert_eq!(
            server.ask("PUT", "/v1/stream/mine/a", &creator, &[], ""),
            201
        );
        for (claims, is_member) in [
            (json!({"org": "mine"}), true),
            (
                json!({"org": ["x", "*", "mine"], "aud": ["x", AUDIENCE]}),
                true,
            ),
            (json!({"org": "other"}), false),
            (json!({"org": "*"}), false),
            (json!({"org": "mi*"}), false),
            (json!({"org": "mine/a"}), false),
            (json!({"org": ["mine/", "/"]}), false),
            (json!({"org": ""}), false),
            (json!({}), false),
        ] {
            let token = key.token(claims.clone());
            for (method, path, body, allowed) in routes() {
                let is_of_stream = path.contains("ine/") || path.contains("ine%2F");
                let is_allowed = allowed.contains(&right) && (is_member || !is_of_stream);
                let status = server.ask(method, path, &token, &[], body).as_u16();
                let told = format!("{right}: {method} {path} with {claims}: {status}");
                assert!(status != 401 && (status != 403) == is_allowed, "{told}");
            }
        }
        // A claim that contains `/` must not grant access to a nested path.
        let token = key.token(json!({"org": "mine/a"}));
        assert_eq!(
            server.ask("HEAD", "/v1/stream/mine/a/b", &token, &[], ""),
            403
        );
        for path in ["/metrics", "/v1/metrics"] {
            let metrics = server.ask("GET", path, &token, &[], "");
            assert_eq!(metrics == 200, matches!(right, "read" | "admin"));
        }
    }
}

#[test]
fn an_invalid_jwt_opens_no_route() {
    let (old, key) = (Key::new("old"), Key::new("new"));
    let provider = Provider::start(&old);
    let server = guarded_by(&provider, "admin");
    let rotated = old.token(json!({}));
    assert_eq!(status(&server, &rotated), 200);
    provider.state().keys = vec![key.public()];
    let valid = key.token(json!({}));
    assert_eq!(status(&server, &valid), 200, "a new key works at once");

    let other = key.token(json!({"sub": "bo"}));
    let changed = [
        other.rsplit_once('.').unwrap().0,
        valid.rsplit_once('.').unwrap().1,
    ];
    let unsigned = |alg| jwt(json!({"alg": alg, "kid": "new"}), json!({}), |_| Vec::new());
    let invalid = [
        ("expired", key.token(json!({"exp": now() - 1}))),
        ("expired long ago", key.token(json!({"exp": 1}))),
        ("no expiry", key.token(json!({"exp": null}))),
        ("expiry as text", key.token(json!({"exp": "9999999999"}))),
        ("not yet valid", key.token(json!({"nbf": now() + 1800}))),
        (
            "another issuer",
            key.token(json!({"iss": "https://id.example/"})),
        ),
        ("no issuer", key.token(json!({"iss": null}))),
        ("another audience", key.token(json!({"aud": ["mail"]}))),
        ("no audience", key.token(json!({"aud": null}))),
        (
            "for another service",
            key.token(json!({"aud": "mail", "azp": AUDIENCE})),
        ),
        ("algorithm none", unsigned("none")),
        ("another algorithm", unsigned("RS256")),
        ("no signature", unsigned("ES256")),
        (
            "public key as secret",
            token_of_secret(key.public_bytes(), Some("new"), json!({})),
        ),
        ("rotated key", rotated),
        ("another key", Key::new("new").token(json!({}))),
        ("changed claims", changed.join(".")),
    ];
    // Take the routes from the server's OpenAPI document, so that the test misses none.
    let (_, document) = server.server.get("/openapi.json", "");
    let mut all: Vec<_> = routes()
        .map(|it| (it.0.to_owned(), it.1.to_owned()))
        .collect();
    for (path, operations) in document["paths"].as_object().unwrap() {
        if !["/healthz", "/readyz", "/openapi.json"].contains(&&**path) {
            let methods = operations.as_object().unwrap().keys();
            all.extend(methods.map(|it| (it.to_uppercase(), path.replace(['{', '}'], ""))));
        }
    }
    for (flaw, token) in &invalid {
        let bearer = format!("Bearer {token}");
        for (method, path) in &all {
            let asked = request(method, path, &[("authorization", &bearer)], "");
            let (status, headers, body) = server.server.call(asked);
            let body = String::from_utf8_lossy(&body);
            assert_eq!(status, 401, "{flaw}: {method} {path}: {body}");
            assert!(!body.contains(token.split('.').nth(1).unwrap()), "{body}");
            let is_expired = matches!(*flaw, "expired" | "expired long ago");
            assert!(
                body.is_empty() || body.contains("token_expired") == is_expired,
                "{flaw}: {body}"
            );
            // The challenge must not offer Basic authentication, which would open a browser's login dialog.
            let offers: Vec<_> = headers.get_all("www-authenticate").iter().collect();
            assert_eq!(offers, ["Bearer error=\"invalid_token\""]);
        }
    }
    assert_eq!(status(&server, &valid), 200);
}

#[test]
fn each_algorithm_works_with_its_own_keys_only() {
    let mut vectors: Value = serde_json::from_str(include_str!("jwt_vectors.json")).unwrap();
    let directory = tempdir().unwrap();
    let file = directory.path().join("keys");
    fs::write(&file, vectors.to_string()).unwrap();
    let server = guarded(ProviderKeys::JwksFile(file.clone()), "read");
    let valid = vectors["valid"].as_object().unwrap().clone();
    let accepted = || {
        let accepted = valid
            .iter()
            .filter(|(_, it)| status(&server, it.as_str().unwrap()) == 200);
        accepted
            .map(|(algorithm, _)| &**algorithm)
            .collect::<Vec<_>>()
    };
    assert_eq!(accepted().len(), 9);
    assert_eq!(status(&server, vectors["weak"].as_str().unwrap()), 401);

    vectors["keys"][0]["alg"] = "PS384".into();
    vectors["keys"][1]["use"] = "enc".into();
    vectors["keys"][2]["key_ops"] = json!(["deriveKey"]);
    vectors["keys"][3] = json!({"kty": "oct", "k": "YWFh".repeat(11)});
    vectors["keys"][4] = json!({"kty": "future", "kid": 1});
    fs::write(&file, vectors.to_string()).unwrap();
    assert!(server.tokens.reload().unwrap().ends_with("valid keys: 1"));
    assert_eq!(accepted(), ["PS384"]);
    assert_eq!(
        status(&server, &token_of_secret(&[b'a'; 33], None, json!({}))),
        401
    );

    fs::write(&file, "{").unwrap();
    assert!(
        server
            .tokens
            .reload()
            .unwrap()
            .ends_with("the previous keys remain valid")
    );
    fs::write(&file, r#"{"jwks_uri":"https://id.example/keys"}"#).unwrap();
    assert!(server.tokens.reload().unwrap().contains("`jwks_uri`"));
    assert_eq!(accepted(), ["PS384"]);
}

#[test]
fn keys_work_as_providers_write_them_and_an_unusable_one_is_named() {
    let mut vectors: Value = serde_json::from_str(include_str!("jwt_vectors.json")).unwrap();
    for key in vectors["keys"].as_array_mut().unwrap() {
        for name in ["n", "e", "x", "y"] {
            key[name] = Value::from(key[name].as_str().map(|number| {
                BASE64_STANDARD.encode(BASE64_URL_SAFE_NO_PAD.decode(number).unwrap())
            }));
        }
        (key["key_ops"], key["use"], key["x5c"]) = (json!([]), json!(""), json!([]));
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, vectors.to_string()).unwrap();
    let server = guarded(ProviderKeys::JwksFile(file.path().into()), "read");
    for (algorithm, token) in vectors["valid"].as_object().unwrap() {
        assert_eq!(status(&server, token.as_str().unwrap()), 200, "{algorithm}");
    }

    let mut keys = ["good", "odd\n", "encrypts"].map(|it| Key::new(it).public());
    (keys[1]["key_ops"], keys[2]["use"]) = (json!(["sign"]), json!("enc"));
    fs::write(&file, json!({ "keys": keys }).to_string()).unwrap();
    let told = server.tokens.reload().unwrap();
    assert!(told.contains(r#""odd\n" cannot verify"#), "{told}");

    // An unknown key gets 503, not 401, while the key file is half-written: the complete file may contain that key.
    fs::write(&file, "{").unwrap();
    assert_eq!(status(&server, &Key::new("new").token(json!({}))), 503);
}

#[test]
fn a_new_key_gets_no_401_among_many_unknown_ones_and_one_fetch_decides_them_all() {
    let [old, same_id, new, unknown] = ["one", "one", "two", "other"].map(Key::new);
    let provider = Provider::start(&old);
    let server = guarded_by(&provider, "read");
    for key in [old, same_id] {
        provider.state().keys = vec![key.public()];
        assert_eq!(status(&server, &key.token(json!({}))), 200);
    }
    let invalid = Vec::from_iter((0..1000).map(|n| unknown.token(json!({"sub": n}))));
    let statuses = || BTreeSet::from_iter(invalid.iter().map(|it| status(&server, it)));
    assert_eq!(statuses(), [401, 503].into());

    provider.state().keys.push(new.public());
    let token = new.token(json!({}));
    let mut answers = (0..1200).map(|_| {
        thread::sleep(Duration::from_millis(50));
        status(&server, &token)
    });
    assert_eq!(answers.find(|&it| it != 503), Some(200));
    assert_eq!(statuses(), [401].into());
}

#[test]
fn shared_secrets_can_be_replaced_without_a_gap() {
    let directory = tempdir().unwrap();
    let (file, [old, new]) = (
        directory.path().join("secret"),
        ["o", "n"].map(|it| it.repeat(32)),
    );
    fs::write(&file, "too short\n").unwrap();
    let keys = ProviderKeys::SecretFile(file.clone());
    let error = IdentityProvider::new(keys.clone(), ISSUER, AUDIENCE, &Rights::default());
    assert!(error.unwrap_err().contains("32 bytes or more"));

    fs::write(&file, format!("{old}\r\n")).unwrap();
    let server = guarded(keys, "read");
    let statuses =
        || [&old, &new].map(|it| status(&server, &token_of_secret(it.as_bytes(), None, json!({}))));
    assert_eq!(statuses(), [200, 401]);
    fs::write(&file, format!("{old}\n{new}")).unwrap();
    assert_eq!(statuses(), [200, 200]);
    fs::write(&file, &new).unwrap();
    server.tokens.reload();
    assert_eq!(statuses(), [401, 200]);
}

#[test]
fn a_provider_may_be_down_and_is_not_flooded() {
    let key = Key::new("one");
    let provider = Provider::start(&key);
    provider.state().is_down = true;
    let server = guarded_by(&provider, "read");
    let token = key.token(json!({}));
    assert_eq!(status(&server, &token), 503);
    provider.state().is_down = false;
    assert_eq!(status(&server, &token), 200);

    provider.state().is_down = true;
    let began = now();
    for n in 0..300 {
        let unknown = jwt(
            json!({"alg": "ES256", "kid": n.to_string()}),
            json!({}),
            |_| vec![1; 64],
        );
        assert_eq!(status(&server, &unknown), 503);
    }
    assert!(provider.state().fetches as u64 <= 5 + (now() - began) / 5);
    assert_eq!(status(&server, &key.token(json!({"sub": "bo"}))), 200);

    // Periodic reloading alone must detect that the provider has removed a key.
    provider.state().keys.clear();
    provider.state().is_down = false;
    for _ in 0..6000 {
        server.tokens.reload();
        if status(&server, &token) == 401 {
            return;
        }
        thread::sleep(Duration::from_millis(10));
    }
    panic!("the removed key still works");
}
