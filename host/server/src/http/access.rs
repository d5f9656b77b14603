//! Refuses requests that a token does not allow, and requests for other hosts.

use std::sync::Arc;

use axum::{
    extract::{MatchedPath, RawPathParams, Request, State},
    http::{HeaderMap, HeaderValue, Method, header, uri::Authority},
    middleware::Next,
    response::{IntoResponse, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::problem::Problem;
use crate::access::{LogName, Right, Tokens};

/// Lets a request through if its token has the right to it. The token and all tokens are then extensions of the
/// request.
pub(super) async fn guard(
    State(tokens): State<Arc<Tokens>>,
    route: MatchedPath,
    parameters: RawPathParams,
    mut request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    // The route of gRPC's own services has the method as a parameter.
    let route = if path.starts_with("/grpc.") {
        path
    } else {
        route.as_str()
    };
    let Some(rights) = rights_for(route, request.method()) else {
        return next.run(request).await;
    };
    let token = token_in(request.headers()).and_then(|token| tokens.find(&token));
    let Some(token) = token else {
        return Problem::unauthorized().into_response();
    };
    let name = parameters
        .iter()
        .find(|(parameter, _)| *parameter == "name");
    let log = name.map_or(LogName::Own, |(_, name)| LogName::Stream(name));
    if !rights.is_empty() && !rights.iter().any(|&right| token.allows(right, log)) {
        return Problem::forbidden(&token, rights[0], log).into_response();
    }
    request.extensions_mut().insert(token);
    request.extensions_mut().insert(tokens);
    let mut response = next.run(request).await;
    // Caches that several people share must not keep what only some of them may read.
    if let Some(control) = response.headers_mut().get_mut(header::CACHE_CONTROL)
        && control == "no-cache"
    {
        *control = HeaderValue::from_static("private, no-cache");
    }
    response
}

/// Returns the rights of which a request needs one. If there are none, any valid token is enough. `None` means that the
/// request needs no token.
fn rights_for(route: &str, method: &Method) -> Option<&'static [Right]> {
    let route = route.strip_suffix("/{*name}").unwrap_or(route);
    Some(match (route, method.as_str()) {
        // Load balancers have no token.
        ("/healthz" | "/readyz" | "/openapi.json", _) => return None,
        (route, _) if route.starts_with("/grpc.health.") => return None,
        (route, _) if route.starts_with("/grpc.") => &[],
        ("/log.v1.Log/GetServers", _) => &[],
        ("/log.v1.Log/Consume" | "/log.v1.Log/ConsumeStream", _) => &[Right::Read],
        ("/log.v1.Log/Produce" | "/log.v1.Log/ProduceStream", _) => &[Right::Append],
        // The answer has only the streams that the token gives a right to.
        ("/v1/streams" | "/metrics", _) => &[],
        ("/" | "/records" | "/v1/records" | "/v1/stream", "GET")
        | ("/" | "/records" | "/v1/records", "HEAD")
        | ("/v1/readers/{reader}", _) => &[Right::Read],
        // Programs that append also need to know where they stopped.
        ("/producers/{id}" | "/v1/info", _) | ("/v1/stream", "HEAD") => {
            &[Right::Append, Right::Read]
        }
        ("/" | "/producers/{id}/records" | "/v1/records" | "/v1/stream", "POST") => {
            &[Right::Append]
        }
        _ => &[Right::Admin],
    })
}

/// Returns the token in a request: as `Bearer`, or as the password of `Basic`, which browsers ask their user for.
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

/// Refuses requests for hosts that are not in the list. A page whose own host name is made to point to this machine can
/// otherwise use the server as if it were its own.
pub(super) async fn check_host(
    State(hosts): State<Arc<[String]>>,
    request: Request,
    next: Next,
) -> Response {
    let asked = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    let asked = asked.and_then(|host| host.parse::<Authority>().ok());
    let is_known = |asked: &Authority| {
        hosts
            .iter()
            .any(|host| host.eq_ignore_ascii_case(asked.host()))
    };
    match asked {
        Some(asked) if is_known(&asked) => next.run(request).await,
        _ => Problem::other_host().into_response(),
    }
}
