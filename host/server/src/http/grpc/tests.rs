//! Ports of the book's gRPC tests, and a check that the message types match `log.proto`.

use std::sync::Arc;

use axum::{Router, body::Body};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Value};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{Code, Request, Status, Streaming, client::Grpc, codegen::http::uri::PathAndQuery};
use tonic_prost::ProstCodec;

use super::{DESCRIPTORS, messages::*};
use crate::{Token, Tokens, http::test_server::TestServer};

/// A client that calls the service without a socket.
struct Client {
    grpc: Grpc<Router>,
    app: Router,
    server: TestServer,
}

fn router(server: &TestServer) -> Router {
    let app = server.app();
    Router::new().fallback(move |request| app.respond(request))
}

impl Client {
    fn new() -> Self {
        let server = TestServer::new();
        let app = router(&server);
        Self {
            grpc: Grpc::new(app.clone()),
            app,
            server,
        }
    }

    async fn call<Asked, Answer>(&mut self, method: &str, asked: Asked) -> Result<Answer, Status>
    where
        Asked: Message + 'static,
        Answer: Message + Default + 'static,
    {
        self.grpc.ready().await.unwrap();
        let codec = ProstCodec::<Asked, Answer>::default();
        let answer = self.grpc.unary(Request::new(asked), path(method), codec);
        Ok(answer.await?.into_inner())
    }

    async fn produce(&mut self, value: &[u8]) -> Result<u64, Status> {
        let produced = self.call::<_, ProduceResponse>("Produce", request(value));
        Ok(produced.await?.offset)
    }
}

fn path(method: &str) -> PathAndQuery {
    format!("/log.v1.Log/{method}").parse().unwrap()
}

fn request(value: &[u8]) -> ProduceRequest {
    let value = value.to_vec();
    let record = Some(Record {
        value,
        ..Record::default()
    });
    ProduceRequest { record }
}

fn record(value: &[u8], offset: u64) -> ConsumeResponse {
    let mut record = request(value).record.unwrap();
    record.offset = offset;
    ConsumeResponse {
        record: Some(record),
    }
}

/// The book's `testProduceConsume`.
#[tokio::test]
async fn a_record_is_consumed_as_it_was_produced() {
    let mut client = Client::new();
    assert_eq!(client.produce(b"hello world").await.unwrap(), 0);
    let consumed: ConsumeResponse = client
        .call("Consume", ConsumeRequest { offset: 0 })
        .await
        .unwrap();
    assert_eq!(consumed, record(b"hello world", 0));
}

/// The book's `testConsumePastBoundary`. Its client expects the status 404.
#[tokio::test]
async fn beyond_the_end_the_status_is_that_of_the_book() {
    let mut client = Client::new();
    client.produce(b"hello world").await.unwrap();
    let request = axum::http::Request::post("/log.v1.Log/Consume")
        .header("content-type", "application/grpc")
        .body(Body::from(vec![0, 0, 0, 0, 2, 8, 1]))
        .unwrap();
    let response = tower::ServiceExt::oneshot(client.app.clone(), request);
    assert_eq!(response.await.unwrap().headers()["grpc-status"], "404");
}

/// The book's `testProduceConsumeStream`.
#[tokio::test]
async fn streams_answer_in_order_and_go_on() {
    let mut client = Client::new();
    client.grpc.ready().await.unwrap();
    let sent = tokio_stream::iter([request(b"first message"), request(b"second message")]);
    let codec = ProstCodec::<ProduceRequest, ProduceResponse>::default();
    let produced = client
        .grpc
        .streaming(Request::new(sent), path("ProduceStream"), codec)
        .await;
    let produced: Streaming<ProduceResponse> = produced.unwrap().into_inner();
    let offsets: Vec<u64> = produced.map(|it| it.unwrap().offset).collect().await;
    assert_eq!(offsets, [0, 1]);

    client.grpc.ready().await.unwrap();
    let codec = ProstCodec::<ConsumeRequest, ConsumeResponse>::default();
    let asked = Request::new(ConsumeRequest { offset: 0 });
    let consumed = client
        .grpc
        .server_streaming(asked, path("ConsumeStream"), codec)
        .await;
    let mut consumed = consumed.unwrap().into_inner();
    let mut next = async || consumed.next().await.unwrap().unwrap();
    assert_eq!(next().await, record(b"first message", 0));
    assert_eq!(next().await, record(b"second message", 1));
    client.produce(b"later").await.unwrap();
    assert_eq!(next().await, record(b"later", 2));
}

#[tokio::test]
async fn a_stream_appends_nothing_after_a_refused_record() {
    let mut client = Client::new();
    let sent = tokio_stream::iter([&b"a"[..], &[b'b'; 2000], b"c", b"d"].map(request));
    let codec = ProstCodec::<ProduceRequest, ProduceResponse>::default();
    let produced = (client.grpc).streaming(Request::new(sent), path("ProduceStream"), codec);
    let mut produced = produced.await.unwrap().into_inner();
    assert_eq!(produced.next().await.unwrap().unwrap().offset, 0);
    let refused = produced.next().await.unwrap().unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    // This append is queued behind those of the stream.
    assert_eq!(client.produce(b"next").await.unwrap(), 1);
}

#[tokio::test]
async fn a_consumer_learns_that_the_server_stops() {
    let Client {
        mut grpc, server, ..
    } = Client::new();
    server.streams.stop();
    let codec = ProstCodec::<ConsumeRequest, ConsumeResponse>::default();
    let asked = Request::new(ConsumeRequest { offset: 0 });
    let consumed = grpc.server_streaming(asked, path("ConsumeStream"), codec);
    let ended = consumed.await.unwrap().into_inner().next().await;
    assert_eq!(ended.unwrap().unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn a_large_record_is_refused_and_the_server_is_named() {
    let mut client = Client::new();
    let refused = client.produce(&vec![0; 200_000]).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange);
    let servers: GetServersResponse = client
        .call("GetServers", GetServersRequest {})
        .await
        .unwrap();
    assert!(servers.servers.len() == 1 && servers.servers[0].is_leader);
}

#[tokio::test]
async fn the_page_of_another_site_cannot_append() {
    let mut client = Client::new();
    let request = axum::http::Request::post("/log.v1.Log/Produce")
        .header("content-type", "text/plain")
        .body(Body::from(&b"\0\0\0\0\x05\n\x03\n\x01x"[..]))
        .unwrap();
    let response = tower::ServiceExt::oneshot(client.app.clone(), request);
    assert_eq!(response.await.unwrap().status(), 415);
    assert_eq!(client.produce(b"first").await.unwrap(), 0);
}

#[tokio::test]
async fn streams_end_when_their_token_is_taken_back() {
    let mut client = Client::new();
    let file = client.server.directory.path().join("tokens");
    let token = Token {
        name: "ops".to_owned(),
        admin: vec!["*".to_owned()],
        sha256: Token::hash("secret"),
        ..Token::default()
    };
    Tokens::add(&file, &token, &Default::default(), false).unwrap();
    let tokens = Arc::new(Tokens::open(file.clone()).unwrap());
    client.server.guards.tokens = Some(Arc::clone(&tokens));
    let mut guarded = Grpc::new(router(&client.server));
    fn with_token<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        let bearer = "Bearer secret".parse().unwrap();
        request.metadata_mut().insert("authorization", bearer);
        request
    }
    let (send, sent) = tokio::sync::mpsc::channel(1);
    let codec = ProstCodec::<ProduceRequest, ProduceResponse>::default();
    let produced = guarded.streaming(
        with_token(ReceiverStream::new(sent)),
        path("ProduceStream"),
        codec,
    );
    let mut produced = produced.await.unwrap().into_inner();
    let codec = ProstCodec::<ConsumeRequest, ConsumeResponse>::default();
    let consumed = guarded.server_streaming(
        with_token(ConsumeRequest { offset: 0 }),
        path("ConsumeStream"),
        codec,
    );
    let mut consumed = consumed.await.unwrap().into_inner();
    send.send(request(b"allowed")).await.unwrap();
    assert_eq!(produced.next().await.unwrap().unwrap().offset, 0);
    assert_eq!(
        consumed.next().await.unwrap().unwrap(),
        record(b"allowed", 0)
    );

    std::fs::write(&file, "").unwrap();
    tokens.reload().unwrap();
    send.send(request(b"refused")).await.unwrap();
    assert_eq!(
        produced.next().await.unwrap().unwrap_err().code(),
        Code::Unauthenticated
    );
    assert_eq!(client.produce(b"unseen").await.unwrap(), 1);
    assert_eq!(
        consumed.next().await.unwrap().unwrap_err().code(),
        Code::Unauthenticated
    );
}

#[test]
fn the_messages_are_those_of_the_proto_file() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/http/grpc");
    let proto = protox::compile(["log.proto"], [folder]).unwrap();
    let compiled = DescriptorPool::from_file_descriptor_set(proto).unwrap();
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let fields = |pool: &DescriptorPool| -> Vec<String> {
        let messages = pool.all_messages();
        let fields = messages.flat_map(|it| it.fields().collect::<Vec<_>>());
        let methods = pool
            .services()
            .flat_map(|it| it.methods().collect::<Vec<_>>());
        let described = |method: prost_reflect::MethodDescriptor| {
            let (input, output) = (method.input(), method.output());
            let streams = (method.is_client_streaming(), method.is_server_streaming());
            format!("{} {input:?} {output:?} {streams:?}", method.full_name())
        };
        fields
            .map(|it| format!("{} {} {:?}", it.full_name(), it.number(), it.kind()))
            .chain(methods.map(described))
            .collect()
    };
    assert_eq!(
        fields(&compiled),
        fields(&pool),
        "run: protoc --include_imports -o log.binpb log.proto"
    );

    let as_text = |name: &str, bytes: Vec<u8>| {
        let message = pool.get_message_by_name(&format!("log.v1.{name}")).unwrap();
        let decoded = DynamicMessage::decode(message, &*bytes).unwrap();
        assert_eq!(decoded.unknown_fields().count(), 0, "{name}");
        let set: Vec<(String, Value)> = decoded
            .fields()
            .map(|(field, value)| (field.name().to_owned(), value.clone()))
            .collect();
        set
    };
    let all = Record {
        value: b"v".to_vec(),
        offset: 1,
        term: 2,
        r#type: 3,
    };
    let names = as_text("Record", all.encode_to_vec()).into_iter();
    let names: Vec<_> = names.map(|(name, _)| name).collect();
    assert_eq!(names, ["value", "offset", "term", "type"]);
    let server = ListedServer {
        id: "a".to_owned(),
        rpc_addr: "b".to_owned(),
        is_leader: true,
    };
    assert_eq!(as_text("Server", server.encode_to_vec()).len(), 3);
    for (name, bytes) in [
        ("ProduceRequest", request(b"v").encode_to_vec()),
        (
            "ProduceResponse",
            ProduceResponse { offset: 1 }.encode_to_vec(),
        ),
        (
            "ConsumeRequest",
            ConsumeRequest { offset: 1 }.encode_to_vec(),
        ),
        ("ConsumeResponse", record(b"v", 1).encode_to_vec()),
        (
            "GetServersResponse",
            GetServersResponse {
                servers: vec![server],
            }
            .encode_to_vec(),
        ),
    ] {
        assert_eq!(as_text(name, bytes).len(), 1, "{name}");
    }
}

#[tokio::test]
async fn a_paused_consumer_frees_its_batch_and_then_misses_no_record() {
    let mut client = Client::new();
    for value in [b"a", b"b", b"c"] {
        client.produce(value).await.unwrap();
    }
    let codec = ProstCodec::<ConsumeRequest, ConsumeResponse>::default();
    let asked = Request::new(ConsumeRequest { offset: 0 });
    let consumed = (client.grpc).server_streaming(asked, path("ConsumeStream"), codec);
    let mut consumed = consumed.await.unwrap().into_inner();
    assert_eq!(consumed.next().await.unwrap().unwrap(), record(b"a", 0));
    tokio::time::pause();
    tokio::time::sleep(3 * super::WAIT).await;
    tokio::time::resume();
    // Only a consumer that reads again notices this.
    client.server.log.redact(proglog::Offset(2)).unwrap();
    client.produce(b"d").await.unwrap();
    for expected in [record(b"b", 1), record(b"d", 3)] {
        assert_eq!(consumed.next().await.unwrap().unwrap(), expected);
    }
}
