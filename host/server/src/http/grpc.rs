//! The gRPC service of the book *Distributed Services with Go*, for the log at `/`, with health checks and reflection.

mod framing;
mod messages;
mod pipeline;
#[cfg(test)]
mod tests;

use std::{
    mem,
    sync::{Arc, LazyLock, Mutex, OnceLock},
    time::Duration,
};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::Request as HttpRequest,
    http::{HeaderValue, header},
    response::{IntoResponse, Response as HttpResponse},
};
use futures_util::stream::try_unfold;
use http_body_util::BodyExt;
use proglog::{Offset, format::Frames};
use prost::Message;
use tokio::{sync::mpsc, time::sleep};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming, server::Grpc, service::Routes};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{Health, HealthServer},
};
use tonic_prost::ProstCodec;
use tower::{ServiceExt, service_fn};

use self::{
    framing::{Incoming, outgoing},
    messages::{
        ConsumeRequest, ConsumeResponse, GetServersRequest, GetServersResponse, ListedServer,
        ProduceRequest, ProduceResponse, Record,
    },
    pipeline::Pipeline,
};
use super::{
    Server,
    book::one_record,
    call::{Call, append_memory},
    health::health_of,
    record_formats::Records,
};
use crate::{
    Outcome, ServerError,
    access::{Caller, while_valid},
    limits::tenant,
    lock,
    log::{Posted, Read, Scope, Start},
};

/// The compiled descriptors of `log.proto`. A test checks that they match that file.
const DESCRIPTORS: &[u8] = include_bytes!("grpc/log.binpb");
/// The status code that the book's clients expect for a read past the end of the log. It is not a standard gRPC code.
const NO_SUCH_OFFSET: HeaderValue = HeaderValue::from_static("404");
const STATUS: &str = "grpc-status";
/// The maximum number of appends in one `ProduceStream` call whose answers have not been sent yet.
const ANSWERS_MAX: usize = 64;
/// How long one read waits for new records, and how often a health watch polls or a consumer is checked for a pause.
const WAIT: Duration = Duration::from_secs(5);

/// The client of a gRPC call. Its token is checked repeatedly, because a streaming call may outlive the token.
#[derive(Clone)]
struct Client {
    server: Arc<Server>,
    caller: Option<Arc<Caller>>,
    appends: Arc<Pipeline>,
}

impl Client {
    /// Splits a call into its client and its HTTP request. Fails if the request is not gRPC.
    fn of(call: Call) -> Outcome<(Self, HttpRequest)> {
        let content_type = call.head.headers.get(header::CONTENT_TYPE);
        if !content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
            return Err(ServerError::protocol(
                415,
                "content_type",
                "this path accepts only gRPC; use a gRPC client, or the REST API at /",
            ));
        }
        let (server, caller) = (call.server, call.caller);
        let request = HttpRequest::from_parts(*call.head, call.body);
        Ok((
            Self {
                server,
                caller,
                appends: Arc::default(),
            },
            request,
        ))
    }

    /// Like [`Client::of`], for a call with one message that has no record. Waits for that message.
    async fn of_unary(call: Call) -> Outcome<(Self, HttpRequest)> {
        let (client, request) = Self::of(call)?;
        let (head, body) = request.into_parts();
        let (body, _) = Incoming::small(body).into_unary().await;
        Ok((client, HttpRequest::from_parts(head, body)))
    }

    /// Queues an append, and returns a future for its answer. Appends enter the log in the order of these calls.
    async fn begin_append(
        &self,
        request: ProduceRequest,
    ) -> Result<impl Future<Output = Result<ProduceResponse, Status>> + use<>, Status> {
        let value = request.record.unwrap_or_default().value;
        let memory = append_memory(value.len(), 1).await?;
        let append = self.appends.add(Posted {
            records: vec![value.into()],
            ..Posted::default()
        });
        let appended = self.server.root.enqueue(append, memory, false);
        Ok(async {
            let offset = appended.await?.first.0;
            Ok(ProduceResponse { offset })
        })
    }

    /// Returns a batch of frames and the starting point for the next read. The frames count against the memory budget
    /// until they are dropped.
    async fn read(&self, read: Read) -> Outcome<(Bytes, Start)> {
        let Server { root, stopping, .. } = &*self.server;
        let (chunk, frames) = root.reading(stopping, Records::Frames).read(read).await?;
        Ok((frames, Start::At(chunk.next)))
    }
}

/// The state of a `ConsumeStream` call.
struct Consumer {
    client: Client,
    start: Start,
    batch: Arc<Mutex<Option<UnsentBatch>>>,
}

/// The records that a consumer has read, but not sent yet.
struct UnsentBatch {
    records: Frames,
    /// Keeps the memory reserved until the last record has been sent.
    _frames: Bytes,
    /// Where the next read begins.
    end: Start,
    has_progressed: bool,
}

impl Consumer {
    /// Starts a task that frees the batch while the client is paused. Its records are then read again.
    fn new(client: Client, from: Offset) -> Self {
        let batch = Arc::<Mutex<Option<UnsentBatch>>>::default();
        let watched = Arc::downgrade(&batch);
        tokio::spawn(async move {
            loop {
                sleep(WAIT).await;
                let Some(batch) = watched.upgrade() else {
                    return;
                };
                lock(&batch).take_if(|it| !mem::take(&mut it.has_progressed));
            }
        });
        let start = Start::At(from.into());
        Self {
            client,
            start,
            batch,
        }
    }

    fn take_record(&mut self) -> Outcome<Option<ConsumeResponse>> {
        let mut unsent = lock(&self.batch);
        let Some(batch) = &mut *unsent else {
            return Ok(None);
        };
        let Some(record) = batch.records.next() else {
            self.start = batch.end.clone();
            *unsent = None;
            return Ok(None);
        };
        let record = record.map_err(|_| ServerError::Bug)?;
        (self.start, batch.has_progressed) = (Start::At(record.offset().next().into()), true);
        Ok(Some(response(&record)))
    }

    /// Waits for the next record. Fails when the server stops, so that the client does not take that for the log's end.
    async fn next(&mut self) -> Outcome<ConsumeResponse> {
        loop {
            let (record, caller) = (self.take_record()?, self.client.caller.as_deref());
            if let Some(record) = record {
                caller.map_or(Ok(()), Caller::check)?;
                return Ok(record);
            }
            if *self.client.server.stopping.borrow() {
                return Err(ServerError::Stopping);
            }
            let read = Read {
                start: self.start.clone(),
                scope: Scope::Records,
                bytes_max: Read::BYTES_MAX,
                wait: WAIT,
            };
            let (frames, end) = while_valid(caller, self.client.read(read)).await?;
            *lock(&self.batch) = Some(UnsentBatch {
                records: Frames::new(frames.clone()),
                _frames: frames,
                end,
                has_progressed: true,
            });
        }
    }
}

/// Spawns a task that counts toward the current request's tenant.
fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(tenant::scope(tenant::admission(), task));
}

fn grpc<A: Message + 'static, Q: Message + Default + 'static>() -> Grpc<ProstCodec<A, Q>> {
    Grpc::new(ProstCodec::default())
}

pub(super) async fn produce(call: Call) -> Outcome<HttpResponse> {
    let (client, request) = Client::of(call)?;
    let ((head, body), bytes_max) = (request.into_parts(), client.server.options.body_bytes_max);
    let (body, _memory) = Incoming::new(body, bytes_max).into_unary().await;
    let request = HttpRequest::from_parts(head, body);
    let mut grpc = grpc().max_decoding_message_size(bytes_max);
    let produce = service_fn(async |request: Request<ProduceRequest>| {
        let appended = client.begin_append(request.into_inner()).await?;
        appended.await.map(Response::new)
    });
    Ok(grpc.unary(produce, request).await.into_response())
}

pub(super) async fn produce_stream(call: Call) -> Outcome<HttpResponse> {
    let (client, mut request) = Client::of(call)?;
    let bytes_max = client.server.options.body_bytes_max;
    let mut requests = Some(Incoming::new(mem::take(request.body_mut()), bytes_max));
    let produce = service_fn(move |_: Request<Streaming<ProduceRequest>>| {
        let (client, requests) = (client.clone(), requests.take());
        let (sender, appends) = mpsc::channel(ANSWERS_MAX);
        spawn(async move {
            let Some(mut requests) = requests else { return };
            loop {
                let next = while_valid(client.caller.as_deref(), async {
                    Ok(requests.next().await.transpose())
                });
                let Some(request) = next.await.unwrap_or_else(|ended| Some(Err(ended.into())))
                else {
                    return;
                };
                let begun = async {
                    let (request, _memory) = request?;
                    client.begin_append(request).await
                };
                let begun = begun.await;
                let has_failed = begun.is_err();
                if sender.send(begun).await.is_err() || has_failed {
                    return;
                }
            }
        });
        let answers = ReceiverStream::new(appends).then(async |begun| begun?.await);
        async { Ok(Response::new(answers)) }
    });
    Ok(grpc().streaming(produce, request).await.into_response())
}

pub(super) async fn consume(call: Call) -> Outcome<HttpResponse> {
    let ((client, request), memory) = (Client::of_unary(call).await?, OnceLock::new());
    let consume = service_fn(async |request: Request<ConsumeRequest>| {
        let offset = Offset(request.into_inner().offset);
        let (frames, _) = client.read(one_record(offset)).await?;
        let mut frames = Frames::new(memory.get_or_init(|| frames).clone());
        let record = frames.next().and_then(Result::ok);
        Ok(Response::new(response(&record.ok_or(ServerError::Bug)?)))
    });
    let mut response = grpc().unary(consume, request).await.into_response();
    if let Some(status) = response.headers_mut().get_mut(STATUS)
        && status == "11"
    {
        *status = NO_SUCH_OFFSET;
    }
    // Keep the record's memory reserved until the response has been sent.
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _held = &memory;
            frame
        }))
    }))
}

/// Builds a response with only the fields that the book defines, because the book's clients compare whole records.
fn response(record: &proglog::Record) -> ConsumeResponse {
    ConsumeResponse {
        record: Some(Record {
            value: record.value().to_vec(),
            offset: record.offset().0,
            ..Record::default()
        }),
    }
}

pub(super) async fn consume_stream(call: Call) -> Outcome<HttpResponse> {
    let ((client, request), mut from) = (Client::of_unary(call).await?, None);
    let consume = service_fn(|request: Request<ConsumeRequest>| {
        from = Some(Offset(request.into_inner().offset));
        async {
            Ok(Response::new(tokio_stream::empty::<
                Result<ConsumeResponse, _>,
            >()))
        }
    });
    let response = grpc().server_streaming(consume, request).await;
    let Some(from) = from else {
        return Ok(response.into_response());
    };
    let consumer = tenant::follow(1).map(|()| Consumer::new(client, from));
    let answers = try_unfold(consumer, async |consumer| {
        let mut consumer = consumer?;
        Ok(Some((consumer.next().await?, Ok(consumer))))
    });
    Ok(response.map(|_| outgoing(answers)))
}

pub(super) async fn get_servers(call: Call) -> Outcome<HttpResponse> {
    let (_, request) = Client::of_unary(call).await?;
    let host = || request.headers().get(header::HOST)?.to_str().ok();
    let authority = request.uri().authority().map(|it| it.as_str());
    let server = ListedServer {
        id: "proglog".to_owned(),
        rpc_addr: authority.or_else(host).unwrap_or_default().to_owned(),
        is_leader: true,
    };
    let servers = service_fn(async |_: Request<GetServersRequest>| {
        let servers = vec![server.clone()];
        Ok(Response::new(GetServersResponse { servers }))
    });
    Ok(grpc().unary(servers, request).await.into_response())
}

pub(super) async fn health(call: Call) -> Outcome<HttpResponse> {
    let (client, request) = Client::of_unary(call).await?;
    let service = HealthServer::new(client);
    Ok(service.oneshot(request).await.into_response())
}

pub(super) async fn reflection(call: Call) -> Outcome<HttpResponse> {
    static SERVICES: LazyLock<Option<Router>> = LazyLock::new(|| {
        let builder = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let (v1, v1alpha) = (builder().build_v1().ok()?, builder().build_v1alpha().ok()?);
        Some(Routes::new(v1).add_service(v1alpha).into_axum_router())
    });
    let (_, request) = Client::of(call)?;
    let request = request.map(|body| Incoming::small(body).into_streaming());
    let services = SERVICES.clone().ok_or(ServerError::Bug)?;
    Ok(services.oneshot(request).await.into_response())
}

impl From<ServerError> for Status {
    fn from(error: ServerError) -> Self {
        let message = error.to_string();
        match error.status_and_kind().0 {
            400 | 413 => Self::invalid_argument(message),
            401 => Self::unauthenticated(message),
            403 => Self::permission_denied(message),
            404 => Self::out_of_range(message),
            408 => Self::deadline_exceeded(message),
            409 | 410 => Self::failed_precondition(message),
            501 => Self::unimplemented(message),
            429 | 507 => Self::resource_exhausted(message),
            503 => Self::unavailable(message),
            _ => Self::internal(message),
        }
    }
}

/// Returns whether the log at `/` takes appends.
async fn serving_status(server: &Server) -> HealthCheckResponse {
    let status = match health_of(server).await {
        Ok(health) if health.error.is_none() => ServingStatus::Serving.into(),
        _ => ServingStatus::NotServing.into(),
    };
    HealthCheckResponse { status }
}

#[tonic::async_trait]
impl Health for Client {
    type WatchStream = ReceiverStream<Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match &*request.into_inner().service {
            "" | "log.v1.Log" => Ok(Response::new(serving_status(&self.server).await)),
            _ => Err(Status::not_found("there is no such service")),
        }
    }

    async fn watch(
        &self,
        _: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (sender, answers) = mpsc::channel(1);
        let server = Arc::clone(&self.server);
        tokio::spawn(async move {
            let mut sent = None;
            while !sender.is_closed() && !*server.stopping.borrow() {
                let status = serving_status(&server).await;
                if sent.replace(status) != Some(status) && sender.send(Ok(status)).await.is_err() {
                    return;
                }
                sleep(WAIT).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(answers)))
    }
}
