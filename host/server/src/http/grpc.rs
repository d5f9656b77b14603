//! The gRPC service of the book *Distributed Services with Go*, for the log at `/`, with health checks and reflection.

mod messages;
#[cfg(test)]
mod tests;

use std::{pin::Pin, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Request as HttpRequest, State},
    http::{HeaderValue, StatusCode, header, uri::Authority},
    middleware::{Next, from_fn},
    response::{IntoResponse, Response as HttpResponse},
    routing::post,
};
use proglog::{Frame, Offset};
use prost::Message;
use tokio::{
    sync::{mpsc, oneshot},
    time::sleep,
};
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming, server::Grpc, service::Routes};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{Health, HealthServer},
};
use tonic_prost::ProstCodec;
use tower::service_fn;

use self::messages::{
    ConsumeRequest, ConsumeResponse, GetServersRequest, GetServersResponse, ProduceRequest,
    ProduceResponse, Record, Server as ServerMessage,
};
use super::{AnyLog, Problem, Server};
use crate::{
    Result, Token, Tokens,
    access::{LogName, Right},
    posted::PostedRecord,
};

/// `log.proto`, compiled. A test compares them.
const DESCRIPTORS: &[u8] = include_bytes!("grpc/log.binpb");
/// The status of a read beyond the end, which the book's clients expect. gRPC itself has no such code.
const NO_SUCH_OFFSET: HeaderValue = HeaderValue::from_static("404");
const STATUS: &str = "grpc-status";
/// How many answers of a stream may wait for the client or for the log.
const ANSWERS_MAX: usize = 64;
const READ_BYTES: usize = 1 << 20;
/// How long to wait for new records before looking whether the client is still there.
const WAIT: Duration = Duration::from_secs(5);

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

pub(super) fn routes(server: Server) -> Router {
    let log = Router::new()
        .route("/log.v1.Log/Produce", post(produce))
        .route("/log.v1.Log/Consume", post(consume))
        .route("/log.v1.Log/ProduceStream", post(produce_stream))
        .route("/log.v1.Log/ConsumeStream", post(consume_stream))
        .route("/log.v1.Log/GetServers", post(get_servers))
        .route_layer(from_fn(refuse_other_types))
        .with_state(server.clone());
    let mut others = Routes::new(HealthServer::new(OwnHealth(server)));
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // The descriptors are part of the program, and a test reads them.
    if let Ok(service) = reflection().build_v1() {
        others = others.add_service(service);
    }
    if let Ok(service) = reflection().build_v1alpha() {
        others = others.add_service(service);
    }
    log.merge(others.into_axum_router().reset_fallback())
}

/// Refuses what is not gRPC. A browser sends other types for the page of any site, without asking the server first.
async fn refuse_other_types(request: HttpRequest, next: Next) -> HttpResponse {
    let given = request.headers().get(header::CONTENT_TYPE);
    if given.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
        return next.run(request).await;
    }
    let message = "this path takes gRPC; use a client of gRPC, or the REST API at /";
    Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "content_type", message).into_response()
}

/// The token of a stream of requests or answers, which may last longer than the token does.
struct Permit(Option<(Arc<Tokens>, Arc<Token>)>);

impl Permit {
    fn of<T>(request: &Request<T>) -> Self {
        let extensions = request.extensions();
        Self(extensions.get().cloned().zip(extensions.get().cloned()))
    }

    /// Fails if the token no longer has a right to the log.
    fn check(&self, right: Right) -> Result<(), Problem> {
        let Some((tokens, token)) = &self.0 else {
            return Ok(());
        };
        match tokens.with_hash(&token.sha256) {
            None => Err(Problem::unauthorized()),
            Some(token) if token.allows(right, LogName::Own) => Ok(()),
            Some(token) => Err(Problem::forbidden(&token, right, LogName::Own)),
        }
    }
}

fn grpc<Answer, Asked>() -> Grpc<ProstCodec<Answer, Asked>>
where
    Answer: Message + Send + 'static,
    Asked: Message + Default + Send + 'static,
{
    Grpc::new(ProstCodec::default())
}

fn answered(response: axum::http::Response<tonic::body::Body>) -> HttpResponse {
    response.map(axum::body::Body::new)
}

async fn produce(State(server): State<Server>, request: HttpRequest) -> HttpResponse {
    let limit = server.post_body.bytes_max;
    let produce = service_fn(move |request: Request<ProduceRequest>| {
        let server = server.clone();
        async move {
            let appended = append(&server, request.into_inner());
            Ok(Response::new(offset_of(appended).await?))
        }
    });
    let mut grpc = grpc().max_decoding_message_size(limit);
    answered(grpc.unary(produce, request).await)
}

/// Begins an append.
fn append(
    server: &Server,
    request: ProduceRequest,
) -> oneshot::Receiver<Result<std::ops::Range<Offset>, Problem>> {
    let value = request.record.unwrap_or_default().value;
    server.own.append_ahead(PostedRecord::from(value))
}

async fn offset_of(
    appended: oneshot::Receiver<Result<std::ops::Range<Offset>, Problem>>,
) -> Result<ProduceResponse, Status> {
    let appended = appended.await.unwrap_or_else(|_| Err(Problem::bug()))?;
    let offset = appended.start.0;
    Ok(ProduceResponse { offset })
}

async fn produce_stream(State(server): State<Server>, request: HttpRequest) -> HttpResponse {
    let limit = server.post_body.bytes_max;
    let produce = service_fn(move |request: Request<Streaming<ProduceRequest>>| {
        let server = server.clone();
        async move {
            let (begun, appends) = mpsc::channel(ANSWERS_MAX);
            let permit = Permit::of(&request);
            let mut requests = request.into_inner();
            tokio::spawn(async move {
                while let Some(request) = requests.next().await {
                    let request = permit
                        .check(Right::Append)
                        .map_err(Status::from)
                        .and(request);
                    let begins = request.map(|request| append(&server, request));
                    let has_failed = begins.is_err();
                    if begun.send(begins).await.is_err() || has_failed {
                        return;
                    }
                }
            });
            let answers = ReceiverStream::new(appends).then(async |begun| offset_of(begun?).await);
            Ok(Response::new(Box::pin(answers) as Answers<ProduceResponse>))
        }
    });
    let mut grpc = grpc().max_decoding_message_size(limit);
    answered(grpc.streaming(produce, request).await)
}

async fn consume(State(server): State<Server>, request: HttpRequest) -> HttpResponse {
    let consume = service_fn(move |request: Request<ConsumeRequest>| {
        let (server, offset) = (server.clone(), Offset(request.into_inner().offset));
        async move {
            let own = Arc::clone(&server.own);
            let read = server.call(move |_| own.read(offset));
            Ok(Response::new(response(&read.await?)))
        }
    });
    let mut response = answered(grpc().unary(consume, request).await);
    if let Some(status) = response.headers_mut().get_mut(STATUS)
        && status == "11"
    {
        *status = NO_SUCH_OFFSET;
    }
    response
}

/// Returns only the fields that the book has, because its clients compare whole records.
fn response(record: &proglog::Record) -> ConsumeResponse {
    ConsumeResponse {
        record: Some(Record {
            value: record.value().to_vec(),
            offset: record.offset().0,
            ..Record::default()
        }),
    }
}

async fn consume_stream(State(server): State<Server>, request: HttpRequest) -> HttpResponse {
    let consume = service_fn(move |request: Request<ConsumeRequest>| {
        let permit = Permit::of(&request);
        let (server, from) = (server.clone(), Offset(request.into_inner().offset));
        async move {
            let (sender, answers) = mpsc::channel(ANSWERS_MAX);
            tokio::spawn(async move {
                if let Err(problem) = follow(&server, &permit, from, &sender).await {
                    // Ignore errors: the client has left.
                    let _ = sender.send(Err(problem.into())).await;
                }
            });
            let answers = ReceiverStream::new(answers);
            Ok(Response::new(Box::pin(answers) as Answers<ConsumeResponse>))
        }
    });
    answered(grpc().server_streaming(consume, request).await)
}

/// Sends records, and waits for more, until the client leaves or the server stops.
async fn follow(
    server: &Server,
    permit: &Permit,
    mut from: Offset,
    sender: &mpsc::Sender<Result<ConsumeResponse, Status>>,
) -> Result<(), Problem> {
    let log = AnyLog::Own(Arc::clone(&server.own));
    while !sender.is_closed() && !*server.stopping.borrow() {
        let (end, mut frames) = log.frames(server, from, READ_BYTES).await?;
        permit.check(Right::Read)?;
        if frames.as_bytes().is_empty() {
            // The log may end with removed records.
            from = from.max(end);
            server.wait(from, WAIT).await;
        }
        while let Some(frame) = frames.next_frame() {
            match frame.map_err(|reason| Problem::damaged(from, reason))? {
                Frame::Gap(gap) => from = gap.next(),
                Frame::Record(record) => {
                    from = record.offset().next();
                    if sender.send(Ok(response(&record))).await.is_err() {
                        return Ok(());
                    }
                }
            }
        }
    }
    Ok(())
}

async fn get_servers(request: HttpRequest) -> HttpResponse {
    let uri = request.uri().authority().cloned();
    let host = request.headers().get(header::HOST);
    let host = host.and_then(|host| host.to_str().ok()?.parse::<Authority>().ok());
    let rpc_addr = uri.or(host).map_or_else(String::new, |it| it.to_string());
    let servers = service_fn(move |_: Request<GetServersRequest>| {
        let rpc_addr = rpc_addr.clone();
        async move {
            Ok(Response::new(GetServersResponse {
                servers: vec![ServerMessage {
                    id: "proglog".to_owned(),
                    rpc_addr,
                    is_leader: true,
                }],
            }))
        }
    });
    answered(grpc().unary(servers, request).await)
}

impl From<Problem> for Status {
    fn from(problem: Problem) -> Self {
        let message = problem.message;
        match problem.status.as_u16() {
            400 | 413 => Self::invalid_argument(message),
            401 => Self::unauthenticated(message),
            403 => Self::permission_denied(message),
            404 => Self::out_of_range(message),
            409 | 410 => Self::failed_precondition(message),
            501 => Self::unimplemented(message),
            507 => Self::resource_exhausted(message),
            503 => Self::unavailable(message),
            _ => Self::internal(message),
        }
    }
}

/// Whether the log at `/` takes appends.
struct OwnHealth(Server);

impl OwnHealth {
    async fn status(server: &Server) -> HealthCheckResponse {
        let is_well = super::health_of(server)
            .await
            .is_ok_and(|it| it.error.is_none());
        let status = match is_well {
            true => ServingStatus::Serving,
            false => ServingStatus::NotServing,
        };
        HealthCheckResponse {
            status: status.into(),
        }
    }
}

#[tonic::async_trait]
impl Health for OwnHealth {
    type WatchStream = Answers<HealthCheckResponse>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match &*request.into_inner().service {
            "" | "log.v1.Log" => Ok(Response::new(Self::status(&self.0).await)),
            _ => Err(Status::not_found("there is no such service")),
        }
    }

    async fn watch(
        &self,
        _: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (sender, answers) = mpsc::channel(1);
        let server = self.0.clone();
        tokio::spawn(async move {
            let mut told = None;
            while !sender.is_closed() && !*server.stopping.borrow() {
                let status = Self::status(&server).await;
                if told.replace(status) != Some(status) && sender.send(Ok(status)).await.is_err() {
                    return;
                }
                sleep(WAIT).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }
}
