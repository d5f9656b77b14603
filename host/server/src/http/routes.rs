//! The table of all routes: each one's path, the rights that it needs, its handler and its description.

use std::{collections::BTreeMap, convert::Infallible, pin::Pin, sync::Arc};

use axum::{
    Router,
    extract::{RawPathParams, Request, rejection::RawPathParamsRejection},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    response::{IntoResponse, Response},
    routing::{MethodFilter, MethodRouter},
};

#[cfg(feature = "grpc")]
use super::grpc;
use super::{
    Server, access, admission, book,
    call::{Call, Params},
    durable, health, joined, openapi, page, positions, readers, records, summaries, tokens,
};
use crate::{Outcome, ServerError, access::Right};

pub(super) struct Route {
    pub(super) method: Method,
    /// A path that ends with `[/{*name}]` defines two routes: one for the log at `/`, and one for the named stream.
    pub(super) path: &'static str,
    /// The token must have one of these rights to the log. An empty list accepts any valid token. `None` makes the
    /// route public.
    rights: Option<&'static [Right]>,
    handler: fn(Call) -> Answer,
    /// Takes the place of `handler` on a joined server.
    joined: fn(Call) -> Answer,
    pub(super) description: &'static str,
}

pub(super) type Answer = Pin<Box<dyn Future<Output = Outcome<Response>> + Send>>;

const PUBLIC: Option<&[Right]> = None;
const ANY_TOKEN: Option<&[Right]> = Some(&[]);
const READ: Option<&[Right]> = Some(&[Right::Read]);
const APPEND: Option<&[Right]> = Some(&[Right::Append]);
/// For routes that append-only clients also use, to find out where to resume.
const APPEND_OR_READ: Option<&[Right]> = Some(&[Right::Append, Right::Read]);
const CREATE: Option<&[Right]> = Some(&[Right::Create]);
const SUMMARIZE: Option<&[Right]> = Some(&[Right::Summarize]);
const ADMIN: Option<&[Right]> = Some(&[Right::Admin]);

macro_rules! routes {
    ($($method:ident $path:literal $rights:ident $handler:path, $description:literal;)*) => {
        &[$(Route {
            method: Method::$method,
            path: $path,
            rights: $rights,
            handler: |call| Box::pin($handler(call)),
            joined: |call| joined::answer(call, |call| Box::pin($handler(call))),
            description: $description,
        }),*]
    };
}

/// The routes below `/v1/` exist only on a server with streams.
pub(super) const REST: &[Route] = routes! {
    GET    "/"                               READ           book::read,        "Read a record";
    POST   "/"                               APPEND         book::append,      "Append a record";
    GET    "/records"                        READ           records::frames,   "Read records as they are stored";
    GET    "/producers/{id}"                 APPEND_OR_READ book::producer,    "Find the last record of a producer";
    POST   "/producers/{id}/records"         APPEND         book::ship,        "Append the records of another log";
    GET    "/healthz"                        PUBLIC         health::health,    "Check whether the log takes appends";
    GET    "/readyz"                         PUBLIC         health::readiness, "Check whether to send requests here";
    GET    "/metrics"                        ANY_TOKEN      health::metrics,   "Get metrics for Prometheus";
    GET    "/openapi.json"                   PUBLIC         openapi::document, "Get this document";
    GET    "/v1/token"                       ANY_TOKEN      tokens::describe,  "Get the name and the rights of the request's token";
    POST   "/v1/tokens"                      ANY_TOKEN      tokens::issue,     "Make a short-lived token";
    GET    "/v1/streams"                     ANY_TOKEN      durable::list,     "List the streams that the token may read";
    PUT    "/v1/stream/{*name}"              CREATE         durable::create,   "Create a stream";
    POST   "/v1/stream/{*name}"              APPEND         durable::append,   "Append messages";
    GET    "/v1/stream/{*name}"              READ           durable::read,     "Read messages";
    HEAD   "/v1/stream/{*name}"              APPEND_OR_READ durable::head,     "Get the type and the end of a stream";
    DELETE "/v1/stream/{*name}"              ADMIN          durable::delete,   "Delete a stream";
    GET    "/v1/follow"                      ANY_TOKEN      durable::follow,   "Follow the streams in the query";
    POST   "/v1/follow"                      ANY_TOKEN      durable::follow_listed, "Follow the streams in the body";
    GET    "/v1/records[/{*name}]"           READ           records::read,     "Read records";
    POST   "/v1/records[/{*name}]"           APPEND         records::append,   "Append records, all or none";
    DELETE "/v1/records[/{*name}]"           ADMIN          records::remove,   "Remove the records before, after or at an offset";
    POST   "/v1/compact[/{*name}]"           ADMIN          records::compact,  "Keep only the latest record of each key";
    POST   "/v1/producers/{id}/{*name}"      APPEND         book::ship,        "Append the records of another log to a stream";
    GET    "/v1/removals/{*name}"            READ           summaries::removals, "Get a stream's revision, gaps and summary";
    GET    "/v1/summary/{*name}"             READ           summaries::read,   "Get a stream's summary";
    PUT    "/v1/summary/{*name}"             SUMMARIZE      summaries::store,  "Replace a stream's first records by a summary";
    DELETE "/v1/summary/{*name}"             SUMMARIZE      summaries::withdraw, "Withdraw a stream's summary";
    GET    "/v1/effects/{*name}"             READ           records::effects,  "Get the producer state and summary of removed records";
    POST   "/v1/effects/{*name}"             ADMIN          records::adopt,    "Import removed records' producer state and summary";
    POST   "/v1/positions[/{*name}]"         APPEND         positions::exchange, "Store and get the positions of followed files";
    GET    "/v1/info[/{*name}]"              APPEND_OR_READ readers::info,     "Get offsets, segments and readers";
    GET    "/v1/readers/{reader}[/{*name}]"  READ           readers::position, "Get a reader's position";
    PUT    "/v1/readers/{reader}[/{*name}]"  READ           readers::store,    "Store a reader's position";
    DELETE "/v1/readers/{reader}[/{*name}]"  READ           readers::forget,   "Forget a reader";
};

#[cfg(feature = "grpc")]
const GRPC: &[Route] = routes! {
    POST "/log.v1.Log/Produce"       APPEND    grpc::produce,        "Append a record";
    POST "/log.v1.Log/ProduceStream" APPEND    grpc::produce_stream, "Append a stream of records";
    POST "/log.v1.Log/Consume"       READ      grpc::consume,        "Read a record";
    POST "/log.v1.Log/ConsumeStream" READ      grpc::consume_stream, "Follow the log";
    POST "/log.v1.Log/GetServers"    ANY_TOKEN grpc::get_servers,    "List the servers";
    POST "/grpc.health.v1.Health/{method}"                    PUBLIC    grpc::health,     "Check whether the log takes appends";
    POST "/grpc.reflection.v1.ServerReflection/{method}"      ANY_TOKEN grpc::reflection, "Describe the services";
    POST "/grpc.reflection.v1alpha.ServerReflection/{method}" ANY_TOKEN grpc::reflection, "Describe the services";
};
#[cfg(not(feature = "grpc"))]
const GRPC: &[Route] = &[];

pub(super) fn router(server: &Arc<Server>) -> Router {
    let mut paths = BTreeMap::<String, MethodRouter>::new();
    for route in REST
        .iter()
        .chain(GRPC)
        .filter(|it| server.streams.is_some() || !it.path.starts_with("/v1/"))
    {
        let Ok(method) = MethodFilter::try_from(route.method.clone()) else {
            continue;
        };
        for path in route.paths() {
            let (server, methods) = (Arc::clone(server), paths.remove(&path).unwrap_or_default());
            paths.insert(
                path,
                methods.on(
                    method,
                    move |params: Result<RawPathParams, RawPathParamsRejection>, request| {
                        let invalid =
                            |error: RawPathParamsRejection| ServerError::invalid(error.body_text());
                        route.answer(server, params.map(Params::Routed).map_err(invalid), request)
                    },
                ),
            );
        }
    }
    paths
        .into_iter()
        .fold(Router::new(), |router, (path, methods)| {
            router.route(&path, methods)
        })
}

impl Route {
    pub(super) fn paths(&self) -> impl Iterator<Item = String> {
        let (plain, named) = self
            .path
            .split_once('[')
            .map_or((self.path, None), |(plain, name)| {
                (plain, name.strip_suffix(']'))
            });
        [
            Some(plain.to_owned()),
            named.map(|name| format!("{plain}{name}")),
        ]
        .into_iter()
        .flatten()
    }

    /// Checks the request's rights, and returns the future of its answer.
    pub(super) fn answer(
        &'static self,
        server: Arc<Server>,
        params: Outcome<Params>,
        request: Request,
    ) -> impl Future<Output = Result<Response, Infallible>> + use<> {
        let is_guarded = server.tokens.is_some();
        let streams = server
            .streams
            .clone()
            .filter(|_| self.path.starts_with("/v1/"));
        let is_bearer = is_guarded && access::is_bearer(&request);
        // Move the request into the handler's future at once. Each future that holds it costs a copy.
        let answer = params.and_then(|params| {
            let mut call = Call::new(server, params, request);
            if is_guarded && self.path == "/" && page::is_wanted(&call) {
                return Ok(Box::pin(async { Ok(page::index()) }) as Answer);
            }
            if self.rights.is_none() || access::identify(&mut call)? {
                return self.begin(call);
            }
            Ok(Box::pin(async move {
                access::verify(&mut call).await?;
                self.begin(call)?.await
            }))
        });
        let answer = answer.unwrap_or_else(|error| Box::pin(async { Err(error) }));
        async move {
            let mut response = match (answer.await, streams) {
                (Err(error), Some(streams)) => {
                    streams.note_failure(&error);
                    Box::pin(streams.after_removal(error)).await.into_response()
                }
                (answer, _) => answer.into_response(),
            };
            self.add_headers(response.headers_mut(), is_guarded);
            if is_bearer && response.status() == StatusCode::UNAUTHORIZED {
                access::ask_for_bearer(response.headers_mut());
            }
            Ok(response)
        }
    }

    /// Calls the handler if the request's caller has the right.
    fn begin(&self, mut call: Call) -> Outcome<Answer> {
        access::authorize(&mut call, self.rights.unwrap_or_default())?;
        let handler = if call.server.is_joined {
            self.joined
        } else {
            self.handler
        };
        Ok(admission::admit(call, handler))
    }

    fn add_headers(&self, headers: &mut HeaderMap, is_guarded: bool) {
        if self.path.starts_with("/v1/stream")
            || self.path.starts_with("/v1/summary")
            || self.path == "/v1/follow"
        {
            durable::add_security_headers(headers);
        }
        // Shared caches must not store answers that needed a token.
        if is_guarded
            && let Some(control) = headers
                .get_mut(header::CACHE_CONTROL)
                .filter(|it| *it == "no-cache")
        {
            *control = HeaderValue::from_static("private, no-cache");
        }
    }
}
