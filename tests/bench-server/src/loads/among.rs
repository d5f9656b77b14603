//! Measures whether a server on PostgreSQL gets slower as the database holds more streams.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::{Appends, BYTES, Load, MESSAGE, MESSAGE_BYTES, Reader, random};
use crate::{
    client::Client,
    stats::Spread,
    tally::{Figure, Figures},
};

/// Long enough for the server to use more streams than it keeps in memory.
const TIME: Duration = Duration::from_secs(20);
const STARTS: usize = 9;
const LISTED: usize = 100;
const RETRY: Duration = Duration::from_millis(5);

impl Load<'_> {
    pub(super) async fn among(&mut self, streams: usize) -> Result<Figures> {
        let stored_bytes = self.fill(streams).await?;
        let starts = self.starts(streams).await?;
        let appends = Appends::new(streams);
        let request = async |client: &mut Client| appends.one(client).await;
        let mut figures = self
            .measure(&mut self.connect().await?, request, self.wait(TIME))
            .await?;
        let memory_mib = self.server.process()?.memory_kib_max()? / 1024.0;
        let failover_ms = self.fail_over(&appends).await?;
        let stream = appends.last_stream.get();
        let bytes = Reader::open(self.server.port, stream).await?.rest().await?;
        let acknowledged = (1 + appends.counts[stream].get()) * MESSAGE_BYTES;
        ensure!(
            bytes >= acknowledged,
            "s{stream} has {bytes} of {acknowledged} acknowledged bytes"
        );
        figures.extend(starts);
        figures.extend([
            (Figure::MemoryMibMax, memory_mib),
            (Figure::FailoverMs, failover_ms),
            (Figure::IdleStreamBytes, stored_bytes / streams as f64),
        ]);
        Ok(figures)
    }

    /// Creates one stream through the server, then clones its rows in SQL. Returns the database's growth in bytes.
    async fn fill(&self, streams: usize) -> Result<f64> {
        let mut client = Client::Http(self.server.connect(0).await?);
        client.create(0, BYTES).await?;
        client.append(0, MESSAGE).await?;
        let database = self.server.primary()?.connect_as_superuser().await?;
        let size = "SELECT pg_database_size(current_database())::float8";
        let before: f64 = database.query_one(size, &[]).await?.get(0);
        let multiply = include_str!("multiply.sql").replace(":streams", &streams.to_string());
        for statements in [&multiply, "VACUUM ANALYZE", "CHECKPOINT"] {
            database.batch_execute(statements).await?;
        }
        let after: f64 = database.query_one(size, &[]).await?.get(0);
        let bytes = Reader::open(self.server.port, random(streams))
            .await?
            .rest()
            .await?;
        ensure!(bytes == MESSAGE_BYTES, "a copied stream has {bytes} bytes");
        Ok(after - before)
    }

    /// Returns the median times of a start, and of the first list and the first creation after it.
    async fn starts(&mut self, streams: usize) -> Result<Figures> {
        let (mut starts, mut lists, mut creations) = (Vec::new(), Vec::new(), Vec::new());
        for start in 0..STARTS {
            self.server.kill();
            let began = Instant::now();
            self.server.start_process().await?;
            let mut http = self.server.connect(0).await?;
            http.ask("GET /readyz", None).await?;
            starts.push(ms_since(began));

            let began = Instant::now();
            http.begin(&format!("GET /v1/streams?limit={LISTED}&after=s5"), None)
                .await?;
            let listed = http.text().await?.matches("\"name\"").count();
            lists.push(ms_since(began));
            ensure!(listed == LISTED, "the list has {listed} streams");

            let began = Instant::now();
            Client::Http(http).create(streams + start, BYTES).await?;
            creations.push(ms_since(began));
        }
        let median = |times: &[f64]| Spread::of(times).map(|it| it.middle).context("no start");
        Ok(Figures::from([
            (Figure::RestartMs, median(&starts)?),
            (Figure::ListMs, median(&lists)?),
            (Figure::CreationMs, median(&creations)?),
        ]))
    }

    /// Crashes the primary, and promotes a standby at once. Returns the milliseconds from the crash until each client
    /// has appended again. The standby is started here so that it takes no CPU time from earlier measurements.
    async fn fail_over(&mut self, appends: &Appends) -> Result<f64> {
        self.server.add_standby().await?;
        // Warm the restarted server's caches, so that the failover has entries to invalidate.
        let request = async |client: &mut Client| appends.one(client).await;
        self.measure(&mut self.connect().await?, request, self.wait(super::TIME))
            .await?;
        let primary = self.server.primary()?.connect_as_superuser().await?;
        let replayed =
            "SELECT FROM pg_stat_replication WHERE replay_lsn = pg_current_wal_flush_lsn()";
        while primary.query_opt(replayed, &[]).await?.is_none() {
            sleep(RETRY).await;
        }
        self.server.databases[0].control("crash")?;
        let began = Instant::now();
        self.server.databases[1].control("promote")?;
        self.append_with_retries(appends).await?;
        Ok(ms_since(began))
    }

    /// Appends one message from each client, retrying on status 503.
    async fn append_with_retries(&self, appends: &Appends) -> Result<()> {
        let append = async |mut client: Client| loop {
            match (appends.one(&mut client).await, &client) {
                (Err(_), Client::Http(http)) if http.head.status == 503 => sleep(RETRY).await,
                (outcome, _) => return outcome,
            }
        };
        try_join_all(self.connect().await?.into_iter().map(append))
            .await
            .map(drop)
    }
}

fn ms_since(began: Instant) -> f64 {
    began.elapsed().as_secs_f64() * 1e3
}
