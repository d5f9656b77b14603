//! A client with the same operations for every kind of server.

use anyhow::{Result, bail, ensure};
use async_nats::jetstream;

use crate::{
    servers::{Server, Subject},
    wire::{Body, Connection},
};

/// The baseline: the tables and the append that an application would write itself to get consecutive offsets.
const BARE_TABLES: &str = "
    CREATE TABLE IF NOT EXISTS streams (id bigint PRIMARY KEY, next bigint NOT NULL DEFAULT 0);
    CREATE TABLE IF NOT EXISTS messages (stream bigint, number bigint, value bytea NOT NULL, PRIMARY KEY (stream, number))";
const BARE_APPEND: &str = "
    WITH stream AS (UPDATE streams SET next = next + 1 WHERE id = $1 RETURNING id, next)
    INSERT INTO messages SELECT id, next, $2 FROM stream";

/// One connection, with one request at a time.
pub enum Client {
    Http(Connection),
    Redis(Connection),
    /// Each stream is a subject in one shared JetStream stream, which is the usual way to hold many in NATS.
    Nats(jetstream::Context, Box<jetstream::stream::Stream>),
    /// Each append is one prepared statement, and so one transaction and one round trip.
    Postgres(tokio_postgres::Client, tokio_postgres::Statement),
}

impl Client {
    pub async fn open_many(server: &Server, count: usize) -> Result<Vec<Self>> {
        let mut clients = Vec::new();
        for user in 0..count {
            clients.push(match server.subject {
                Subject::Redis => Self::Redis(Connection::open(server.port).await?),
                Subject::Nats(replicas) => Self::open_nats(server.nats_port(), replicas).await?,
                Subject::Postgres => {
                    let client = server.primary()?.connect().await?;
                    client.batch_execute(BARE_TABLES).await?;
                    let append = client.prepare(BARE_APPEND).await?;
                    Self::Postgres(client, append)
                }
                _ => Self::Http(server.connect(user).await?),
            });
        }
        Ok(clients)
    }

    async fn open_nats(port: u16, replicas: u16) -> Result<Self> {
        let config = jetstream::stream::Config {
            name: "log".to_owned(),
            subjects: vec!["log.*".to_owned()],
            num_replicas: replicas.into(),
            allow_direct: true,
            ..Default::default()
        };
        let context = jetstream::new(async_nats::connect(format!("127.0.0.1:{port}")).await?);
        let stream = context.get_or_create_stream(config).await?;
        Ok(Self::Nats(context, Box::new(stream)))
    }

    /// Creates a stream. Does nothing on Redis and NATS, where the first append creates it.
    pub async fn create(&mut self, stream: usize, content_type: &str) -> Result<()> {
        if let Self::Http(http) = self {
            let request = format!("PUT /v1/stream/s{stream}");
            http.ask(&request, Some((content_type, b""))).await?;
        } else if let Self::Postgres(client, _) = self {
            client
                .execute("INSERT INTO streams VALUES ($1)", &[&(stream as i64)])
                .await?;
        }
        Ok(())
    }

    pub async fn append(&mut self, stream: usize, body: Body<'_>) -> Result<()> {
        match self {
            Self::Http(http) => {
                let request = format!("POST /v1/stream/s{stream}");
                http.ask(&request, Some(body)).await?;
            }
            Self::Redis(redis) => {
                let key = format!("s{stream}");
                let words = [b"XADD", key.as_bytes(), b"*", b"v", body.1];
                redis.command(&words).await?;
            }
            Self::Nats(context, _) => {
                let published = context.publish(format!("log.{stream}"), body.1.to_vec().into());
                published.await?.await?;
            }
            Self::Postgres(client, append) => {
                let rows = client.execute(append, &[&(stream as i64), &body.1]).await?;
                ensure!(rows == 1, "s{stream} does not exist");
            }
        }
        Ok(())
    }

    /// Appends a record of 100 bytes to the server's own log.
    pub async fn append_record(&mut self) -> Result<()> {
        let Self::Http(http) = self else {
            return self.append(0, ("", &[b'x'; 100])).await;
        };
        let body = format!("{{\"record\":\"{}eA==\"}}", "eHh4".repeat(33));
        let body = ("application/json", body.as_bytes());
        http.ask("POST /", Some(body)).await.map(drop)
    }

    /// Reads a record of the server's own log.
    pub async fn read_record(&mut self, offset: usize) -> Result<()> {
        match self {
            Self::Http(http) => drop(http.ask(&format!("GET /?offset={offset}"), None).await?),
            Self::Nats(_, stream) => drop(stream.direct_get(offset as u64 + 1).await?),
            Self::Redis(_) | Self::Postgres(..) => bail!("this subject has no such log"),
        }
        Ok(())
    }
}
