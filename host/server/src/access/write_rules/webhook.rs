//! Posts signed requests to an application's backend. No thread waits for the answer.

use std::{
    error::Error,
    iter,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, SystemTime},
};

use axum::{
    BoxError,
    body::{Body, Bytes, to_bytes},
    extract::Request,
    http::{Uri, header},
    response::Response,
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use proglog_engine::wire::milliseconds;
use ring::hmac;
use tokio::{sync::Semaphore, time::timeout};
use tower::{ServiceExt, util::BoxCloneSyncService};

use crate::{
    Outcome, ServerError,
    limits::{
        budget::{BUDGET, Pool, memory_bytes},
        tenant::Purpose,
    },
    metrics::METRICS,
    random,
};

/// How long a check may take. It is shorter than the grace period at shutdown.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The idle timeout of pooled connections. Below the 5 s of Node.js and uvicorn, so this side always closes first.
const IDLE_MAX: Duration = Duration::from_secs(4);
const CONNECTIONS_MAX: usize = 256;
const SECRET_BYTES_MIN: usize = 24;

type Transport = BoxCloneSyncService<Request, Response, BoxError>;

pub(crate) struct Webhook {
    url: Uri,
    keys: Vec<hmac::Key>,
    /// Sends the requests. The simulator substitutes its own.
    pub(crate) transport: Transport,
    connections: Semaphore,
    /// The memory pool for requests that wait for the backend. It is separate, so a hanging backend cannot drain other
    /// pools.
    pub(crate) memory: &'static Pool,
    is_failing: AtomicBool,
}

impl Webhook {
    pub(crate) fn new(url: &str, secrets: &str) -> Result<Self, String> {
        let url = url.parse().ok().filter(|url: &Uri| {
            let port = url.port().map(|it| format!(":{it}")).unwrap_or_default();
            let address = url.host().map(|host| format!("{host}{port}"));
            matches!(url.scheme_str(), Some("http" | "https"))
                && url.authority().map(|it| it.as_str()) == address.as_deref()
        });
        let url = url.ok_or(
            "the URL of a check is invalid; give http://HOST:PORT/PATH or https://HOST/PATH, without a password",
        )?;
        let keys = parse_secrets(secrets).ok_or(
            "the secret of the checks is invalid; give at least 24 bytes in base64, as from `openssl rand -base64 32`",
        )?;
        let memory = Pool::new(memory_bytes() / 16, Some(Purpose::Checks));
        Ok(Self {
            transport: transport(&url).map_err(|it| it.to_string())?,
            url,
            keys,
            connections: Semaphore::new((BUDGET.descriptors.size / 16).clamp(1, CONNECTIONS_MAX)),
            memory: Box::leak(Box::new(memory)),
            is_failing: AtomicBool::new(false),
        })
    }

    /// Returns the signed request with this body.
    pub(crate) fn request(&self, body: Vec<u8>) -> Outcome<Request> {
        let id = format!("check_{:016x}", random());
        let seconds = milliseconds(SystemTime::now()) / 1000;
        let signatures = self.keys.iter().map(|key| {
            let mut context = hmac::Context::with_key(key);
            context.update(format!("{id}.{seconds}.").as_bytes());
            context.update(&body);
            format!("v1,{}", BASE64_STANDARD.encode(context.sign()))
        });
        let request = Request::post(&self.url)
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::USER_AGENT, "proglog")
            .header("webhook-signature", Vec::from_iter(signatures).join(" "))
            .header("webhook-timestamp", seconds)
            .header("webhook-id", id);
        request.body(body.into()).map_err(|_| ServerError::Bug)
    }

    /// Sends a request, and parses an answer of at most `bytes_max` bytes. Logs when the backend starts failing and
    /// when it recovers.
    pub(crate) async fn send<T>(
        &self,
        request: Request,
        bytes_max: usize,
        parse: impl FnOnce(&[u8]) -> Result<T, BoxError>,
    ) -> Outcome<T> {
        let answer = match timeout(WAIT_MAX, self.exchange(request, bytes_max)).await {
            Ok(body) => body.and_then(|it| parse(&it)),
            Err(_) => Err(format!("it takes more than {WAIT_MAX:?}").into()),
        };
        // Log only the host and the path: the query may contain a secret.
        let (host, path) = (self.url.host().unwrap_or_default(), self.url.path());
        match (&answer, self.is_failing.swap(answer.is_err(), Relaxed)) {
            (Err(error), false) => {
                let causes = iter::successors(Some(&**error as &dyn Error), |&it| it.source());
                let causes = Vec::from_iter(causes.map(ToString::to_string)).join(": ");
                tracing::warn!("the check {path} at {host} fails: {causes:.500}");
            }
            (Ok(_), true) => tracing::info!("the check {path} at {host} works again"),
            _ => {}
        }
        answer.map_err(|_| {
            METRICS.failed_checks.inc();
            let message = "the application's backend has not checked this request; try again, or see the server's log";
            ServerError::protocol(503, "unavailable", message)
        })
    }

    async fn exchange(&self, request: Request, bytes_max: usize) -> Result<Bytes, BoxError> {
        let _connection = self.connections.acquire().await?;
        let response = self.transport.clone().oneshot(request).await?;
        match response.status() {
            status if status.is_success() => Ok(to_bytes(response.into_body(), bytes_max).await?),
            status => Err(format!("it answers {status}, instead of 200 with verdicts").into()),
        }
    }
}

fn parse_secrets(text: &str) -> Option<Vec<hmac::Key>> {
    let lines = text.trim_start_matches('\u{feff}').split_whitespace();
    let keys = lines.map(|line| {
        let secret = BASE64_STANDARD.decode(line.trim_start_matches("whsec_"));
        let secret = secret.ok().filter(|it| it.len() >= SECRET_BYTES_MIN)?;
        Some(hmac::Key::new(hmac::HMAC_SHA256, &secret))
    });
    keys.collect::<Option<Vec<_>>>().filter(|it| !it.is_empty())
}

fn transport(url: &Uri) -> Result<Transport, BoxError> {
    let (mut connector, is_encrypted) = (HttpConnector::new(), url.scheme_str() == Some("https"));
    if is_encrypted && !cfg!(feature = "tls") {
        return Err("this program was built without TLS; give a check with http://".into());
    }
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(WAIT_MAX));
    connector.enforce_http(!is_encrypted);
    #[cfg(feature = "tls")]
    let connector = {
        let mut roots = rustls::RootCertStore::empty();
        if is_encrypted {
            roots.add_parsable_certificates(proglog_engine::remote::authorities());
        }
        let config = rustls::ClientConfig::builder_with_provider(proglog_engine::wire::crypto())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        hyper_rustls::HttpsConnector::from((connector, config.with_no_client_auth()))
    };
    let client = Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_MAX)
        .build(connector)
        .map_response(|it| it.map(Body::new));
    Ok(Transport::new(client.map_err(BoxError::from)))
}
