//! Refuses requests that a token does not allow, requests from pages of other origins, and requests for other hosts.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::{HeaderMap, HeaderName, header, uri::Authority},
    middleware::Next,
    response::{IntoResponse, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::call::Call;
use crate::{
    Outcome, ServerError,
    access::{Caller, LogName, Right},
};

static FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Checks that the request's token has one of these rights, and stores its caller in `call`. Also refuses a cross-origin
/// request that changes data, unless its origin is allowed.
pub(super) fn authorize(call: &mut Call, rights: Option<&[Right]>) -> Outcome<()> {
    if let (Some(tokens), Some(rights)) = (&call.server.tokens, rights) {
        let token = token_in(&call.head.headers)
            .and_then(|token| tokens.find(&token))
            .ok_or_else(unauthorized)?;
        let log = call.log_name();
        if !rights.iter().any(|&right| token.allows(right, log)) {
            rights
                .first()
                .map_or(Ok(()), |&right| require(&token, right, log))?;
        }
        call.caller = Some(token);
    }
    let headers = &call.head.headers;
    let is_allowed = || {
        headers
            .get(header::ORIGIN)
            .is_some_and(|it| call.server.options.allowed_origins.contains(it))
    };
    if !call.head.method.is_safe() && is_cross_origin(headers) && !is_allowed() {
        let message = "a page of another site may not append; use this server's own page, or allow the site with \
                       `proglog serve --allow-origin`";
        return Err(ServerError::protocol(403, "cross_origin", message));
    }
    Ok(())
}

pub(super) fn require(token: &Caller, right: Right, log: LogName<'_>) -> Outcome<()> {
    let action = match right {
        _ if token.allows(right, log) => return Ok(()),
        Right::Read => "read",
        Right::Append => "append to",
        Right::Admin => "create, delete or change",
    };
    let log = match log {
        LogName::Root => "/",
        LogName::Stream(name) => name,
    };
    let message = format!(
        "the token of {} may not {action} {log}; give it that right in the server's tokens file",
        token.name()
    );
    Err(ServerError::protocol(403, "forbidden", message))
}

pub(super) fn unauthorized() -> ServerError {
    let message = "this server needs a valid token; send it as `Authorization: Bearer TOKEN`, \
                   or as the password of HTTP Basic authentication";
    ServerError::protocol(401, "unauthorized", message)
}

/// Returns whether a browser sent this request on behalf of another site. Browsers send a simple cross-origin POST
/// without a preflight, so without this check any site could append to a log on this machine. The rule follows Go's
/// `http.CrossOriginProtection`. Only browsers send `Sec-Fetch-Site` or `Origin`.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let text = |name: &HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    match (text(&FETCH_SITE), text(&header::ORIGIN)) {
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => {
            origin.split_once("://").map(|(_, authority)| authority) != text(&header::HOST)
        }
        (None, None) => false,
    }
}

/// Returns the request's token: a `Bearer` token, or the password of `Basic` authentication, which browsers prompt for.
fn token_in(headers: &HeaderMap) -> Option<String> {
    let (scheme, given) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(given.trim().to_owned());
    }
    let login = String::from_utf8(STANDARD.decode(given.trim()).ok()?).ok()?;
    let (_, password) = login.split_once(':')?;
    scheme
        .eq_ignore_ascii_case("basic")
        .then(|| password.to_owned())
}

/// Refuses requests for hosts that are not in the list. This prevents DNS rebinding, which would let another site's
/// page send same-origin requests to this server.
pub(super) async fn check_host(
    State(hosts): State<Arc<[String]>>,
    request: Request,
    next: Next,
) -> Response {
    if is_known_host(&hosts, request.headers()) {
        return next.run(request).await;
    }
    let message = "this server does not answer to this host name; allow the name with `proglog serve --allow-host`";
    ServerError::protocol(421, "other_host", message).into_response()
}

pub(super) fn is_known_host(hosts: &[String], headers: &HeaderMap) -> bool {
    let asked = headers.get(header::HOST);
    let asked = asked.and_then(|host| host.to_str().ok()?.parse::<Authority>().ok());
    asked.is_some_and(|asked| hosts.iter().any(|it| it.eq_ignore_ascii_case(asked.host())))
}
