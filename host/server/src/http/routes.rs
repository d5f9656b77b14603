//! The table of all routes: each one's path, the rights and the freshness that it needs, the condition that it evaluates,
//! its handler and its description.

// The test reads `/proc`, and starts its own program again, which fails in an emulator.
#[cfg(all(test, target_os = "linux", target_arch = "x86_64"))]
mod body_tests;
#[cfg(test)]
mod condition_tests;

use std::{collections::BTreeMap, iter, sync::LazyLock};

use axum::{
    body::HttpBody,
    extract::Request,
    http::{HeaderValue, Method, StatusCode, header},
    response::{IntoResponse, Response},
};
use percent_encoding::percent_decode_str;

use super::{
    access, admission, book,
    call::{Answer, Call, Params},
    clustered::{self, Fresh},
    conditions::Condition,
    durable::{self, summaries},
    health, json_response, openapi, page, positions, readers, records, removed, safeguards,
    settings, ship, tokens,
};
use crate::{Outcome, ServerError, access::Right};

#[cfg(feature = "grpc")]
use super::grpc;

pub(super) struct Route {
    method: Method,
    /// A path that ends with `[/{*name}]` defines two routes: one for the log at `/`, and one for the named stream.
    path: &'static str,
    /// The token must have one of these rights to the log. An empty list accepts any valid token. `None` makes the
    /// route public.
    rights: Option<&'static [Right]>,
    fresh: Fresh,
    condition: Condition,
    handler: fn(Call) -> Answer,
    description: &'static str,
}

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
    ($($method:ident $path:literal $rights:ident $fresh:ident $condition:ident $handler:path, $description:literal;)*) => {
        &[$(Route {
            method: Method::$method,
            path: $path,
            rights: $rights,
            fresh: Fresh::$fresh,
            condition: Condition::$condition,
            handler: |call| Box::pin($handler(call)),
            description: $description,
        }),*]
    };
}

const REST: &[Route] = routes! {
    GET    "/"                               READ           Log      Nothing  book::read,        "Read a record";
    POST   "/"                               APPEND         Any      Nothing  book::append,      "Append a record";
    GET    "/records"                        READ           Log      Nothing  records::frames,   "Read records as they are stored";
    GET    "/producers/{id}"                 APPEND_OR_READ Log      Nothing  book::producer,    "Find the last record of a producer";
    POST   "/producers/{id}/records"         APPEND         Any      Nothing  ship::ship,        "Append the records of another log";
    GET    "/healthz"                        PUBLIC         Any      Nothing  health::health,    "Check whether the log takes appends";
    GET    "/readyz"                         PUBLIC         Any      Nothing  health::readiness, "Check whether to send requests here";
    GET    "/metrics"                        ANY_TOKEN      Any      Nothing  health::metrics,   "Get metrics for Prometheus";
    GET    "/openapi.json"                   PUBLIC         Any      Nothing  describe,          "Get this document";
    GET    "/v1/metrics"                     ANY_TOKEN      Any      Nothing  health::history,   "Get the last five minutes of the metrics that the console plots";
    GET    "/v1/token"                       ANY_TOKEN      Any      Nothing  tokens::describe,  "Get the name and the rights of the request's token";
    POST   "/v1/tokens"                      ANY_TOKEN      Any      Nothing  tokens::issue,     "Make a short-lived token";
    GET    "/v1/streams"                     ANY_TOKEN      Any      Nothing  durable::list,     "List the streams that the token may read";
    GET    "/v1/changes"                     ANY_TOKEN      Any      Nothing  durable::changes,  "Name the streams that have changed since a cursor";
    PUT    "/v1/stream/{*name}"              CREATE         Any      IfAbsent durable::create,   "Create a stream";
    POST   "/v1/stream/{*name}"              APPEND         Any      IfMatch  durable::append,   "Append messages";
    GET    "/v1/stream/{*name}"              READ           Log      Nothing  durable::read,     "Read messages";
    HEAD   "/v1/stream/{*name}"              APPEND_OR_READ Peek     Nothing  durable::head,     "Get the type and the end of a stream";
    DELETE "/v1/stream/{*name}"              ADMIN          Any      IfMatch  durable::delete,   "Delete a stream";
    GET    "/v1/settings/{*name}"            APPEND_OR_READ Peek     Nothing  settings::read,    "Get a stream's retention and expiry";
    PATCH  "/v1/settings/{*name}"            ADMIN          Peek     IfMatch  settings::change,  "Change a stream's retention or expiry";
    GET    "/v1/removed"                     ANY_TOKEN      Any      Nothing  removed::list,     "List the removed streams that are still kept";
    POST   "/v1/removed/{*name}"             ADMIN          Any      Nothing  removed::undelete, "Bring back a removed stream";
    DELETE "/v1/removed/{*name}"             ADMIN          Any      Nothing  removed::erase,    "Erase the removed streams of a name now";
    GET    "/v1/follow"                      ANY_TOKEN      Any      Nothing  durable::follow,   "Follow the streams in the query";
    POST   "/v1/follow"                      ANY_TOKEN      Any      Nothing  durable::follow_listed, "Follow the streams in the body";
    GET    "/v1/records[/{*name}]"           READ           Log      Nothing  records::read,     "Read records";
    POST   "/v1/records[/{*name}]"           APPEND         Stream   IfMatch  records::append,   "Append records, all or none";
    DELETE "/v1/records[/{*name}]"           ADMIN          Log      IfMatch  records::remove,   "Remove the records before, after or at an offset";
    POST   "/v1/compact[/{*name}]"           ADMIN          Stream   IfMatch  records::compact,  "Keep only the latest record of each key";
    POST   "/v1/producers/{id}/{*name}"      APPEND         Stream   IfMatch  ship::ship,        "Append the records of another log to a stream";
    GET    "/v1/removals/{*name}"            READ           Metadata Nothing  summaries::removals, "Get a stream's revision, gaps and summary";
    GET    "/v1/summary/{*name}"             READ           Metadata Nothing  summaries::read,   "Get a stream's summary";
    PUT    "/v1/summary/{*name}"             SUMMARIZE      Metadata IfMatch  summaries::store,  "Replace a stream's first records by a summary";
    DELETE "/v1/summary/{*name}"             SUMMARIZE      Metadata IfMatch  summaries::withdraw, "Withdraw a stream's summary";
    GET    "/v1/effects[/{*name}]"           READ           Log      Nothing  records::effects,  "Get the producer state and summary of removed records";
    POST   "/v1/effects[/{*name}]"           ADMIN          Log      IfMatch  records::adopt,    "Import removed records' producer state and summary";
    POST   "/v1/positions[/{*name}]"         APPEND         Stream   Nothing  positions::exchange, "Store and get the positions of followed files";
    GET    "/v1/info[/{*name}]"              APPEND_OR_READ Log      Nothing  readers::info,     "Get offsets, segments and readers";
    GET    "/v1/readers/{reader}[/{*name}]"  READ           Log      Nothing  readers::position, "Get a reader's position";
    PUT    "/v1/readers/{reader}[/{*name}]"  READ           Log      Nothing  readers::store,    "Store a reader's position";
    DELETE "/v1/readers/{reader}[/{*name}]"  READ           Log      Nothing  readers::forget,   "Forget a reader";
};

#[cfg(feature = "grpc")]
const GRPC: &[Route] = routes! {
    POST "/log.v1.Log/Produce"       APPEND    Any      Nothing  grpc::produce,        "Append a record";
    POST "/log.v1.Log/ProduceStream" APPEND    Any      Nothing  grpc::produce_stream, "Append a stream of records";
    POST "/log.v1.Log/Consume"       READ      Log      Nothing  grpc::consume,        "Read a record";
    POST "/log.v1.Log/ConsumeStream" READ      Log      Nothing  grpc::consume_stream, "Follow the log";
    POST "/log.v1.Log/GetServers"    ANY_TOKEN Any      Nothing  grpc::get_servers,    "List the servers";
    POST "/grpc.health.v1.Health/{method}"                    PUBLIC    Any      Nothing  grpc::health,     "Check whether the log takes appends";
    POST "/grpc.reflection.v1.ServerReflection/{method}"      ANY_TOKEN Any      Nothing  grpc::reflection, "Describe the services";
    POST "/grpc.reflection.v1alpha.ServerReflection/{method}" ANY_TOKEN Any      Nothing  grpc::reflection, "Describe the services";
};
#[cfg(not(feature = "grpc"))]
const GRPC: &[Route] = &[];

static OPENAPI: LazyLock<Option<String>> = LazyLock::new(|| {
    let each = |it: &'static Route| it.paths().map(|path| (&it.method, path, it.description));
    openapi::build(REST.iter().flat_map(each))
});

async fn describe(_: Call) -> Outcome<Response> {
    let document = OPENAPI.as_deref().ok_or(ServerError::Bug)?;
    Ok(json_response(StatusCode::OK, document.into()))
}

/// Finds the route of a request.
pub(super) struct Routes {
    places: matchit::Router<Place>,
}

/// The target of a path: its routes, or a file of the web page.
enum Place {
    Routes(Vec<&'static Route>),
    File(&'static page::File),
}

pub(super) enum Target {
    Route(&'static Route, Params),
    File(&'static page::File),
    Answered(Response),
}

impl Routes {
    pub(super) fn new() -> Self {
        let mut routes = BTreeMap::<String, Vec<_>>::new();
        for route in REST.iter().chain(GRPC) {
            route
                .paths()
                .for_each(|path| routes.entry(path).or_default().push(route));
        }
        let routes = routes
            .into_iter()
            .map(|(path, it)| (path, Place::Routes(it)));
        let files = page::files().map(|(path, it)| (path.to_owned(), Place::File(it)));
        let mut places = matchit::Router::new();
        for (path, place) in routes.chain(files) {
            assert!(
                places.insert(&path, place).is_ok(),
                "two routes have {path}"
            );
        }
        Self { places }
    }

    pub(super) fn find(&self, request: &Request) -> Target {
        let refuse = |error: ServerError| Target::Answered(error.into_response());
        let Ok(found) = self.places.at(request.uri().path()) else {
            let message = "there is nothing at this path; append and read records at /";
            return refuse(ServerError::protocol(404, "not_found", message));
        };
        let (method, is_head) = (request.method(), request.method() == Method::HEAD);
        let routes = match found.value {
            Place::File(file) if method == Method::GET || is_head => {
                return Target::File(file);
            }
            Place::File(_) => return not_allowed(method, vec!["GET"]),
            Place::Routes(routes) => routes,
        };
        let with = |method: &Method| routes.iter().find(|it| it.method == method);
        let Some(route) = with(method).or_else(|| with(&Method::GET).filter(|_| is_head)) else {
            return not_allowed(method, routes.iter().map(|it| it.method.as_str()).collect());
        };
        let mut params = Params::default();
        for (name, value) in found.params.iter() {
            let decoded = match value.contains('%') {
                true => percent_decode_str(value).decode_utf8(),
                false => Ok(value.into()),
            };
            let Ok(value) = decoded else {
                return refuse(ServerError::invalid(format!(
                    "the {name} in the path is not valid UTF-8"
                )));
            };
            match name {
                "name" => params.name = value.into_owned(),
                _ => params.other = value.into_owned(),
            }
        }
        Target::Route(route, params)
    }
}

fn not_allowed(method: &Method, mut allowed: Vec<&str>) -> Target {
    if let Some(at) = allowed.iter().position(|it| *it == "GET") {
        allowed.retain(|it| *it != "HEAD");
        allowed.insert(at + 1, "HEAD");
    }
    let advice = match *method {
        Method::OPTIONS => {
            "to answer a browser's preflight, allow its page with `proglog serve --allow-origin`"
        }
        _ => "use a method from the Allow header",
    };
    let message = format!("{method} is not supported at this path; {advice}");
    let error = ServerError::protocol(405, "method_not_allowed", message);
    Target::Answered(([(header::ALLOW, allowed.join(","))], error).into_response())
}

impl Route {
    fn paths(&self) -> impl Iterator<Item = String> {
        let (plain, optional) = self.path.split_once('[').unwrap_or((self.path, ""));
        let named = optional.strip_suffix(']').map(|it| [plain, it].concat());
        iter::once(plain.to_owned()).chain(named)
    }

    /// Checks the request's rights, and returns the future of its answer.
    pub(super) fn answer(&'static self, call: Call) -> impl Future<Output = Response> + use<> {
        let is_guarded = call.server.tokens.is_some();
        let streams = (self.path.starts_with("/v1/")).then(|| call.server.streams.clone());
        let is_bearer = is_guarded && access::is_bearer(&call.head);
        // Move `call` into the handler's future here: capturing it in the `async` block would copy it again.
        let answer = self
            .identify(call)
            .unwrap_or_else(|error| Box::pin(async { Err(error) }));
        async move {
            let mut response = match (answer.await, streams) {
                (Err(error), Some(streams)) => {
                    streams.registry.note_failure(&error);
                    Box::pin(streams.registry.after_removal(error))
                        .await
                        .into_response()
                }
                (answer, _) => answer.into_response(),
            };
            self.add_headers(&mut response, is_guarded);
            if is_bearer && response.status() == StatusCode::UNAUTHORIZED {
                access::ask_for_bearer(response.headers_mut());
            }
            response
        }
    }

    fn identify(&'static self, mut call: Call) -> Outcome<Answer> {
        // The page must load without a token, and during an outage.
        if self.path == "/" && page::is_wanted(&call) {
            return Ok(Box::pin(async { Ok(page::index(call).await) }));
        }
        if self.rights.is_none() || access::identify(&mut call)? {
            return self.begin(call);
        }
        Ok(Box::pin(async move {
            access::verify(&mut call).await?;
            self.begin(call)?.await
        }))
    }

    /// Calls the handler if the request's caller has the right.
    fn begin(&self, mut call: Call) -> Outcome<Answer> {
        access::authorize(&mut call, self.rights.unwrap_or_default())?;
        safeguards::refuse_dry_run(&call.head)?;
        self.condition.refuse_others(&call)?;
        let (fresh, handler) = (self.fresh, self.handler);
        let has_unused_body = !call.body.is_end_stream()
            && (self.method == Method::DELETE || self.path == "/v1/removed/{*name}");
        Ok(admission::admit(call, |mut call| match has_unused_body {
            true => Box::pin(async move {
                safeguards::refuse_dry_run_in_body(&mut call).await?;
                clustered::answer(call, fresh, handler).await
            }),
            false => clustered::answer(call, fresh, handler),
        }))
    }

    fn add_headers(&self, response: &mut Response, is_guarded: bool) {
        let is_empty = self.method == Method::POST && response.body().is_end_stream();
        let headers = response.headers_mut();
        if self.path.starts_with("/v1/stream")
            || self.path.starts_with("/v1/summary")
            || matches!(self.path, "/v1/follow" | "/v1/changes")
        {
            durable::add_security_headers(headers, is_empty);
        }
        // Shared caches must not store answers that needed a token.
        if is_guarded && let Some(control) = headers.get_mut(header::CACHE_CONTROL) {
            *control = HeaderValue::from_static(match control.as_bytes() {
                b"no-cache" => "private, no-cache",
                b"no-cache, no-transform" => "private, no-cache, no-transform",
                _ => return,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_route_has_an_operation_and_each_operation_a_route() {
        assert!(OPENAPI.is_some());
        let file: serde_json::Value = serde_json::from_str(include_str!("openapi.json")).unwrap();
        assert_eq!(file["operations"].as_object().unwrap().len(), REST.len());
    }

    #[test]
    fn each_operation_has_an_id_of_its_own() {
        let ids = OPENAPI
            .as_ref()
            .unwrap()
            .split(r#""operationId":""#)
            .skip(1);
        let ids = std::collections::BTreeSet::from_iter(ids.map(|it| it.split('"').next()));
        assert_eq!(ids.len(), REST.iter().flat_map(Route::paths).count());
    }
}
