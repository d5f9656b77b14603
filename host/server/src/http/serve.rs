//! Accepts connections, and ends them in an orderly way.

use std::{io, pin::Pin, sync::Arc, time::Duration};

use tokio::{
    net::{TcpListener, TcpStream},
    pin, select,
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_io_timeout::TimeoutStream;

use super::{
    App,
    http1::{self, Connection, Io},
    http2,
    socket::{HEAD_WAIT, Lender, Socket, WRITE_WAIT},
};
use crate::{
    limits::{budget::BUDGET, tenant},
    log::descriptor_for_connection,
    metrics::{Counted, METRICS},
};

/// The first bytes that an HTTP/2 client sends.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// How long a TLS handshake may take.
#[cfg(feature = "tls")]
const HANDSHAKE_WAIT: Duration = Duration::from_secs(10);
/// How long running requests may take to finish once the server begins to stop. Docker kills a container ten seconds
/// after the request to stop, and the log must be closed by then.
pub const GRACE: Duration = Duration::from_secs(6);

impl App {
    /// Serves the routes until `stop` completes, then gives the running requests at most `grace` to finish. Returns
    /// whether all of them finished.
    pub async fn serve(
        self,
        listener: TcpListener,
        stop: impl Future<Output = ()>,
        grace: Duration,
    ) -> bool {
        let limits = Limits {
            connections_max: BUDGET.connections_max,
            write_wait: WRITE_WAIT,
        };
        serve_within(limits, listener, self, stop, grace).await
    }

    /// Like [`App::serve`], over encrypted connections.
    #[cfg(feature = "tls")]
    pub async fn serve_tls(
        mut self,
        listener: TcpListener,
        tls: Arc<super::Tls>,
        stop: impl Future<Output = ()>,
        grace: Duration,
    ) -> bool {
        self.tls = Some(tls);
        self.serve(listener, stop, grace).await
    }
}

#[derive(Clone, Copy)]
struct Limits {
    connections_max: usize,
    write_wait: Duration,
}

async fn serve_within(
    limits: Limits,
    listener: TcpListener,
    app: App,
    stop: impl Future<Output = ()>,
    grace: Duration,
) -> bool {
    // Record the start time now, and not at the first connection.
    std::sync::LazyLock::force(&METRICS);
    let slots = Arc::new(Semaphore::new(limits.connections_max));
    let stopping = watch::Sender::new(());
    let mut connections = JoinSet::new();
    pin!(stop);
    loop {
        let accepted = async {
            let place = Arc::clone(&slots).acquire_owned().await;
            let descriptor = descriptor_for_connection().await;
            ((place, descriptor), accept(&listener).await)
        };
        let (place, stream) = select! {
            accepted = accepted => accepted,
            () = &mut stop => break,
        };
        let mut stream = TimeoutStream::new(Socket::new(stream));
        // Without a write timeout, a client that never reads would hold its connection slot and its response's memory
        // forever.
        stream.set_write_timeout(Some(limits.write_wait));
        let (watcher, app) = (stopping.subscribe(), app.clone());
        connections.spawn(async move {
            let _connected = Counted::new(&METRICS.connections);
            tenant::connection(serve_connection(Box::pin(stream), app, watcher)).await;
            drop(place);
        });
        while connections.try_join_next().is_some() {}
    }
    // From here on, new connections are refused.
    drop(listener);
    stopping.send_replace(());
    let finished = timeout(grace, stopping.closed()).await.is_ok();
    connections.shutdown().await;
    finished
}

/// Answers the requests of a connection. The future is boxed so that it is compiled once in this crate, not in each
/// caller of [`App::serve`] at that caller's optimisation level.
fn serve_connection(
    stream: Pin<Box<TimeoutStream<Socket>>>,
    app: App,
    watcher: watch::Receiver<()>,
) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(async move {
        #[cfg(feature = "tls")]
        if let Some(tls) = &app.tls {
            // Box the handshake's future, so that its memory is freed once it completes.
            let accepting = Box::pin(async {
                let accepting = tokio_rustls::TlsAcceptor::from(tls.config()).accept(stream);
                let mut stopping = watcher.clone();
                let accepted = select! {
                    accepted = timeout(HANDSHAKE_WAIT, accepting) => accepted.ok()?,
                    _ = stopping.changed() => return None,
                };
                accepted.ok().map(Box::new)
            });
            // Ignore a failed handshake: the client has left, or has no acceptable certificate.
            if let Some(stream) = accepting.await {
                answer(stream, None, app, watcher).await;
            }
            return;
        }
        let lender = stream.get_ref().lender();
        answer(Box::new(stream), Some(lender), app, watcher).await;
    })
}

/// Speaks HTTP/2 if the client begins with its preface, and otherwise HTTP/1. Once `watcher` changes, lets the running
/// requests finish and closes the connection.
async fn answer(
    io: Box<dyn Io>,
    lender: Option<Lender>,
    app: App,
    mut watcher: watch::Receiver<()>,
) {
    let mut connection = Connection::new(io);
    let stop = async { drop(watcher.changed().await) };
    pin!(stop);
    let is_http2 = async {
        while !connection.unread.starts_with(PREFACE) {
            if !PREFACE.starts_with(&connection.unread) || !connection.read_ahead().await {
                return false;
            }
        }
        true
    };
    let is_http2 = select! {
        biased;
        is_http2 = is_http2 => is_http2,
        () = &mut stop => return,
        () = sleep(HEAD_WAIT) => return,
    };
    match is_http2 {
        true => Box::pin(http2::serve(connection, app, stop)).await,
        false => http1::serve(connection, lender, app, stop).await,
    }
}

async fn accept(listener: &TcpListener) -> TcpStream {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    let of_the_connection = [ConnectionRefused, ConnectionAborted, ConnectionReset];
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                // Disable Nagle's algorithm: responses are written whole, so buffering would only delay them.
                let _ = stream.set_nodelay(true);
                return stream;
            }
            Err(error) if of_the_connection.contains(&error.kind()) => {}
            // Wait and retry: the process may be out of file descriptors until other connections end.
            Err(_) => sleep(Duration::from_millis(200)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::{
        Router,
        body::{Body, Bytes, to_bytes},
        http::HeaderMap,
        routing::get,
    };
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
        sync::{Semaphore, oneshot},
        time::timeout,
    };

    use super::{App, Limits, serve_within};
    use crate::{http::test_server::TestServer, limits::budget::Charged};

    const CONNECTIONS: u32 = 3;

    fn serving(router: Router) -> App {
        let mut app = TestServer::new().app();
        app.stand_in = Some(router);
        app
    }

    async fn ask(address: std::net::SocketAddr, path: &str) -> TcpStream {
        let mut client = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_sends_nothing_loses_its_place() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let never = std::future::pending();
        tokio::spawn(serving(Router::new()).serve(listener, never, Duration::ZERO));
        // Retry on timeout: tokio's paused clock jumps to the next timer even if a socket is about to be ready.
        for _ in 0..1000 {
            if let Ok(read) = timeout(Duration::from_secs(1), client.read(&mut [0])).await {
                return assert_eq!(read.unwrap(), 0);
            }
        }
        panic!("the connection is still open");
    }

    #[tokio::test(start_paused = true)]
    async fn http2_resets_only_stalled_requests_and_closes_idle_connections() {
        const BYTES: usize = 200_000;
        let room: &Semaphore = Box::leak(Box::new(Semaphore::new(2)));
        let charged = move |bytes| {
            let share = room.try_acquire().unwrap();
            Bytes::from_owner(Charged(vec![7; bytes], Some(share)))
        };
        let app = Router::new()
            .route("/large", get(move || async move { charged(BYTES) }))
            .route("/small", get(move || async move { charged(5000) }));
        let (client, server) = tokio::io::duplex(1 << 20);
        let (_stop, watcher) = tokio::sync::watch::channel(());
        let server = tokio::spawn(super::answer(Box::new(server), None, serving(app), watcher));
        let mut builder = h2::client::Builder::new();
        let builder = builder.initial_window_size(2000);
        let (mut client, connection) = builder.handshake::<_, Bytes>(client).await.unwrap();
        tokio::spawn(connection);
        let mut ask = async |path: &str| {
            let request = axum::http::Request::get(format!("http://test{path}")).body(());
            let (response, _) = client.send_request(request.unwrap(), true).unwrap();
            response.await.unwrap().into_body()
        };
        for path in ["/large", "/small"] {
            let (mut stalled, mut slow) = (ask(path).await, ask("/large").await);
            assert_eq!(room.available_permits(), 0);
            let mut received = 0;
            while let Some(data) = slow.data().await {
                let bytes = data.unwrap().len();
                received += bytes;
                tokio::time::sleep(Duration::from_micros(500 * bytes as u64)).await;
                slow.flow_control().release_capacity(bytes).unwrap();
            }
            assert_eq!((received, room.available_permits()), (BYTES, 2));
            while stalled.data().await.unwrap().is_ok() {}
        }
        let closed = timeout(3 * super::HEAD_WAIT, server).await;
        closed.expect("the idle connection is closed").unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_http2_body_is_complete_only_if_its_client_has_ended_it() {
        let (sender, mut bodies) = tokio::sync::mpsc::unbounded_channel();
        let app = Router::new().fallback(move |body: Body| {
            sender.send(body).unwrap();
            std::future::pending::<()>()
        });
        let (client, server) = tokio::io::duplex(1 << 20);
        let (_stop, watcher) = tokio::sync::watch::channel(());
        tokio::spawn(super::answer(Box::new(server), None, serving(app), watcher));
        let (mut client, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let mut is_complete = async |end: fn(&mut h2::SendStream<Bytes>)| {
            let request = axum::http::Request::post("http://test/").body(());
            let (_response, mut upload) = client.send_request(request.unwrap(), false).unwrap();
            upload.send_data("pay 10".into(), false).unwrap();
            let body = bodies.recv().await.unwrap();
            end(&mut upload);
            to_bytes(body, 100).await.is_ok()
        };
        assert!(!is_complete(|it| it.send_reset(h2::Reason::NO_ERROR)).await);
        assert!(!is_complete(|it| it.send_reset(h2::Reason::CANCEL)).await);
        assert!(is_complete(|it| it.send_data("00000".into(), true).unwrap()).await);
        assert!(is_complete(|it| it.send_trailers(HeaderMap::new()).unwrap()).await);
    }

    #[tokio::test]
    async fn clients_that_do_not_read_lose_their_place_and_their_answers_memory() {
        let room: &Semaphore = Box::leak(Box::new(Semaphore::new(CONNECTIONS as usize)));
        // Larger than the sockets' buffers.
        let large = move || async move {
            Bytes::from_owner(Charged(
                vec![0; 32 << 20],
                Some(room.try_acquire().unwrap()),
            ))
        };
        let app = Router::new()
            .route("/large", get(large))
            .route("/healthz", get(|| async { "well" }));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let limits = Limits {
            connections_max: CONNECTIONS as usize,
            write_wait: Duration::from_secs(1),
        };
        let (stop, stopped) = oneshot::channel::<()>();
        let stopped = async {
            let _ = stopped.await;
        };
        let server = tokio::spawn(serve_within(
            limits,
            listener,
            serving(app),
            stopped,
            Duration::ZERO,
        ));

        let wait = Duration::from_secs(60);
        let mut stalled = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut client = ask(address, "/large").await;
            // Wait until the answer has begun.
            timeout(wait, client.read_u8()).await.unwrap().unwrap();
            stalled.push(client);
        }
        assert_eq!(
            room.available_permits(),
            0,
            "an answer is charged until it is sent, not until it is handed on"
        );

        let mut answer = String::new();
        let mut client = ask(address, "/healthz").await;
        let read = timeout(wait, client.read_to_string(&mut answer)).await;
        read.expect("the stalled clients are cut off").unwrap();
        assert!(answer.ends_with("well"), "{answer}");
        let all = timeout(wait, room.acquire_many(CONNECTIONS)).await;
        drop(all.expect("their answers are dropped").unwrap());

        drop(stalled);
        drop(stop);
        server.await.unwrap();
    }
}
