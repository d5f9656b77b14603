//! Refuses requests that a token does not allow, requests from pages of other origins, and requests for other hosts.

use std::{borrow::Cow, net::IpAddr};

use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, header, request::Parts, uri::Authority};
use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::{
    Server,
    call::Call,
    forwarded,
    headers::{ascii, elements, rare},
};
use crate::{
    Outcome, ServerError,
    access::{Right, URL_SECONDS_MAX, missing_token},
    hash, lock,
};

static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
/// The query parameter for clients that cannot set headers, such as `EventSource`. RFC 6750 gives it this name.
const URL_TOKEN: &str = "access_token=";
/// Any client can invent origins, so only this many are logged.
const LOGGED_ORIGINS_MAX: usize = 100;

/// Stores the request's caller in `call`. Returns `false` if the token is not known yet, and needs [`verify`].
pub(super) fn identify(call: &mut Call) -> Outcome<bool> {
    let Some(verifier) = &call.server.tokens else {
        return Ok(true);
    };
    call.caller = verifier.known(&token_in(&call.head).ok_or_else(missing_token)?);
    Ok(call.caller.is_some())
}

pub(super) async fn verify(call: &mut Call) -> Outcome<()> {
    let both = call.server.tokens.as_ref().zip(token_in(&call.head));
    let (verifier, token) = both.ok_or_else(missing_token)?;
    call.caller = Some(verifier.verify(&token).await?);
    Ok(())
}

/// Checks that the caller, if there is one, has one of these rights. Also refuses a cross-origin request that changes
/// data, unless its origin is allowed.
pub(super) fn authorize(call: &mut Call, rights: &[Right]) -> Outcome<()> {
    if let Some(caller) = &call.caller {
        if token_in_url(&call.head.uri).is_some() {
            if !call.head.method.is_safe() {
                let message =
                    "a token in a URL works only for GET and HEAD; use the Authorization header";
                return Err(ServerError::protocol(401, "unauthorized", message));
            }
            if !caller.is_fit_for_url {
                let minutes = URL_SECONDS_MAX / 60;
                let message = format!(
                    "a token in a URL must only read, and last at most {minutes} minutes, because proxies log URLs; \
                     make one with POST /v1/tokens, or use the Authorization header"
                );
                return Err(ServerError::protocol(401, "unauthorized", message));
            }
            call.head.uri = without_token(&call.head.uri).ok_or(ServerError::Bug)?;
        }
        caller.require_any(rights, call.log_name())?;
    }
    let headers = &call.head.headers;
    let is_allowed = || allowed_origin(&call.server, headers).is_some();
    if !call.head.method.is_safe() && is_cross_origin(headers) && !is_allowed() {
        log_refused_origin(&call.server, headers);
        let page = ascii(headers, header::ORIGIN).unwrap_or("another site");
        let own = forwarded::origin_of(&call.head);
        let message = format!(
            "a page of {page} may not change the logs at {own}; allow its origin with `proglog serve --allow-origin`, \
             or, behind a proxy, send X-Forwarded-Host"
        );
        return Err(ServerError::protocol(403, "cross_origin", message));
    }
    Ok(())
}

/// Logs the first request from each origin that is not allowed. A browser hides the reason from its page.
pub(super) fn log_refused_origin(server: &Server, headers: &HeaderMap) {
    let is_refused =
        |_: &&str| allowed_origin(server, headers).is_none() && is_cross_origin(headers);
    let Some(origin) = ascii(headers, header::ORIGIN).filter(is_refused) else {
        return;
    };
    let (hash, logged) = (hash(origin.as_bytes()), &mut *lock(&server.refused_origins));
    if logged.len() < LOGGED_ORIGINS_MAX && !logged.contains(&hash) {
        logged.push(hash);
        tracing::warn!(
            "pages of {origin:.300} are refused; if they are yours, add their origin to --allow-origin"
        );
    }
}

/// Returns whether the request has a bearer or URL token. Such clients renew a refused token themselves.
pub(super) fn is_bearer(head: &Parts) -> bool {
    bearer_in(&head.headers).is_some() || token_in_url(&head.uri).is_some()
}

/// Replaces the `Basic` challenge of a 401 response with `Bearer`. With `Basic`, a browser would show its login dialog
/// instead of letting the script renew its token.
pub(super) fn ask_for_bearer(headers: &mut HeaderMap) {
    let challenge = const { HeaderValue::from_static("Bearer error=\"invalid_token\"") };
    headers.insert(header::WWW_AUTHENTICATE, challenge);
}

/// Returns whether a browser sent this request on behalf of another site. Browsers send a simple cross-origin POST
/// without a preflight, so without this check any site could append to a log on this machine. The rule follows Go's
/// `http.CrossOriginProtection`. Only browsers send `Sec-Fetch-Site` or `Origin`.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let text = |name: &HeaderName| ascii(headers, name);
    let site = rare(headers, &FETCH_SITE).and_then(|it| it.to_str().ok());
    match (site, text(&header::ORIGIN)) {
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => {
            // An app's page, such as capacitor://localhost, is not this server's even if the host is the same.
            let authority = (origin.strip_prefix("http://")).or(origin.strip_prefix("https://"));
            // Trusting the proxy headers is safe: another site's page cannot send them without a preflight.
            authority.is_none_or(|it| Some(it) != text(&header::HOST))
                && origin != forwarded::origin(headers, origin.starts_with("https:"))
        }
        (None, None) => false,
    }
}

/// Returns the request's token. Tries the URL, then `Bearer`, then the password of `Basic` authentication.
fn token_in(head: &Parts) -> Option<Cow<'_, [u8]>> {
    if let Some(token) = token_in_url(&head.uri).or_else(|| bearer_in(&head.headers)) {
        return Some(token.into());
    }
    let login = STANDARD
        .decode(credentials(&head.headers, b"basic ")?)
        .ok()?;
    let colon = login.iter().position(|&it| it == b':')?;
    Some(login[colon + 1..].to_vec().into())
}

fn bearer_in(headers: &HeaderMap) -> Option<&[u8]> {
    credentials(headers, b"bearer ")
}

fn credentials<'a>(headers: &'a HeaderMap, scheme: &[u8]) -> Option<&'a [u8]> {
    let value = headers.get(header::AUTHORIZATION)?.as_bytes();
    let (given, rest) = value.split_at_checked(scheme.len())?;
    (given.eq_ignore_ascii_case(scheme)).then(|| rest.trim_ascii())
}

/// Does not percent-decode: tokens that are allowed in a URL contain no escapes.
fn token_in_url(uri: &Uri) -> Option<&[u8]> {
    let mut parameters = uri.query()?.split('&');
    let token = parameters.find_map(|it| it.strip_prefix(URL_TOKEN));
    token.map(str::as_bytes)
}

/// Removes the token from the query, so that no handler rejects it as an unknown parameter or echoes it.
fn without_token(uri: &Uri) -> Option<Uri> {
    let parameters = uri.query()?.split('&');
    let others: Vec<_> = parameters.filter(|it| !it.starts_with(URL_TOKEN)).collect();
    format!("{}?{}", uri.path(), others.join("&")).parse().ok()
}

/// Refuses requests for other hosts. This prevents DNS rebinding, which would let another site's page send same-origin
/// requests to this server. Such a page can forge the headers of a proxy, but not `Host`.
pub(super) fn check_host(server: &Server, headers: &HeaderMap) -> Outcome<()> {
    let asked = || ascii(headers, header::HOST);
    let is_accepted = match (&server.hosts[..], &server.loopback) {
        ([], None) => true,
        ([], Some(listener)) => !asked().is_some_and(|it| is_foreign(it, listener)),
        (hosts, _) => {
            let is_listed = |name: &str| hosts.iter().any(|it| it.eq_ignore_ascii_case(name));
            let is_own = |asked: &str| {
                (asked.parse::<Authority>())
                    .is_ok_and(|it| is_local(it.host()) || is_listed(it.host()))
            };
            // A proxy may replace `Host` by the server's address. A forged header can only add a refusal.
            asked().is_some_and(is_own) && elements(headers, FORWARDED_HOST.clone()).all(is_own)
        }
    };
    if is_accepted {
        return Ok(());
    }
    let message = "this server does not answer to this host name; allow the name with `proglog serve --allow-host`";
    Err(ServerError::protocol(421, "other_host", message))
}

/// Returns whether a `Host` header has the listener's port, and a name that another site may own. A request for another
/// port has come through a proxy, whose names the server cannot know.
fn is_foreign(host: &str, (own_name, own_port): &(String, u16)) -> bool {
    let (name, port) = match host.rsplit_once(':') {
        Some((name, port)) if !port.ends_with(']') => (name, port.parse().unwrap_or(*own_port)),
        _ => (host, 80),
    };
    port == *own_port
        && !name.trim_end_matches('.').eq_ignore_ascii_case(own_name)
        && !is_local(name)
}

/// Returns whether no other site can own this name: it is `localhost`, a name below it, or an IP address.
fn is_local(name: &str) -> bool {
    let name = name.trim_end_matches('.');
    let is_localhost = |label: &str| label.eq_ignore_ascii_case("localhost");
    name.rsplit('.').next().is_some_and(is_localhost)
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// Returns the request's origin if the server's options list it.
pub(super) fn allowed_origin<'a>(
    server: &Server,
    request: &'a HeaderMap,
) -> Option<&'a HeaderValue> {
    (request.get(header::ORIGIN)).filter(|it| server.options.allowed_origins.contains(it))
}

#[cfg(test)]
mod tests {
    use super::is_foreign;

    #[test]
    fn a_host_without_a_port_is_foreign_only_to_a_listener_on_port_80() {
        let on = |port| ("127.0.0.1".to_owned(), port);
        assert!(is_foreign("other.example", &on(80)));
        assert!(!is_foreign("other.example", &on(8080)));
        assert!(!is_foreign("[::1]", &on(80)));
    }
}
