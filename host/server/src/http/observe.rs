//! Measures and logs each request, and sets the default cache policy.

use std::{convert::Infallible, time::Instant};

use axum::{
    Router,
    extract::Request,
    http::{HeaderValue, header},
    middleware::{Next, from_fn},
    response::Response,
};
use tower::ServiceBuilder;
use tracing::Level;

use crate::metrics::METRICS;

/// Adds metrics, logging and cache headers to each route.
pub(super) fn observed(mut app: Router) -> Router {
    if logs_requests() {
        app = app.layer(from_fn(log));
    }
    // Unlike `from_fn`, these layers allocate nothing.
    let layers = ServiceBuilder::new().map_request(add_host);
    app.layer(layers.map_future(measure))
}

pub(super) fn logs_requests() -> bool {
    tracing::enabled!(Level::DEBUG)
}

/// Copies the host of an HTTP/2 request from its URI to the `Host` header, which all later checks read.
pub(super) fn add_host(mut request: Request) -> Request {
    let authority = request.uri().authority();
    let host = authority.and_then(|it| HeaderValue::from_str(it.as_str()).ok());
    if let Some(host) = host {
        request.headers_mut().entry(header::HOST).or_insert(host);
    }
    request
}

/// Measures the time until the response headers are ready. Forbids caching, unless the handler has set `Cache-Control`.
pub(super) async fn measure(
    answer: impl Future<Output = Result<Response, Infallible>>,
) -> Result<Response, Infallible> {
    let began = Instant::now();
    let mut response = answer.await?;
    let no_store = const { HeaderValue::from_static("no-store") };
    response
        .headers_mut()
        .entry(header::CACHE_CONTROL)
        .or_insert(no_store);
    METRICS.answered(began.elapsed(), response.status().is_server_error());
    Ok(response)
}

async fn log(request: Request, next: Next) -> Response {
    // A mistyped URL may have its token in the path.
    let path = request.uri().path().split("access_token").next();
    let asked = format!("{} {}", request.method(), path.unwrap_or_default());
    let began = Instant::now();
    let response = next.run(request).await;
    let (status, took) = (response.status().as_u16(), began.elapsed().as_micros());
    tracing::debug!("{asked} {status} {took} us");
    response
}
