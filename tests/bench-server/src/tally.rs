//! Runs clients concurrently, and computes their throughput and latency.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::pending,
    time::Instant,
};

use anyhow::Result;
use futures_util::future::try_join_all;
use tokio::task::unconstrained;

/// A measured quantity. Each row defines its own unit of work, such as an append or a MiB.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    /// Units a second.
    Rate,
    /// Units in the slowest whole second.
    SlowestSecond,
    P50Ms,
    P99Ms,
    /// The subject's processor time for a unit.
    ProcessorUs,
    /// The shares of `ProcessorUs` spent in proglog, and in NATS or PostgreSQL.
    ServerUs,
    NodeUs,
    /// Units a second if each stream's requests go to one server.
    RateByName,
    Seconds,
    /// The number of journal checkpoints during the measurement.
    Turnovers,
    /// The flushes of the disk for a unit.
    Flushes,
    /// The bytes written to the disk for each byte of the messages.
    DeviceBytes,
    MemoryMibMax,
    IdleStreamBytes,
    RestartMs,
    ListMs,
    FailoverMs,
    CreationMs,
    NodeKib,
}

pub type Figures = BTreeMap<Figure, f64>;

/// The work that was done since a measurement began.
pub struct Tally {
    began: Instant,
    units_by_second: RefCell<Vec<f64>>,
    latencies_ms: RefCell<Vec<f32>>,
}

impl Tally {
    /// Starts the clock.
    pub fn begin() -> Self {
        Self {
            began: Instant::now(),
            units_by_second: RefCell::default(),
            latencies_ms: RefCell::default(),
        }
    }

    /// Lets each client repeat `request`, which returns its units of work, or `None` if no work is left. A client also
    /// stops once `until` completes. Returns when all clients have stopped.
    pub async fn drive<C>(
        &self,
        clients: &mut [C],
        request: impl AsyncFn(&mut C) -> Result<Option<f64>>,
        until: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let is_over = Cell::new(false);
        let repeat = async |client: &mut C| {
            while !is_over.get() {
                let sent = Instant::now();
                match request(client).await? {
                    Some(units) => self.add(sent, units),
                    None => break,
                }
            }
            anyhow::Ok(())
        };
        let end = async {
            until.await?;
            is_over.set(true);
            pending().await
        };
        // All clients share one task. Without `unconstrained`, Tokio would make it yield every 128 I/O operations.
        tokio::select! {
            ended = unconstrained(try_join_all(clients.iter_mut().map(repeat))) => ended.map(drop),
            failed = end => failed,
        }
    }

    /// Records a request that was sent at `sent` and has just completed.
    pub fn add(&self, sent: Instant, units: f64) {
        let now = Instant::now();
        let second = (now - self.began).as_secs() as usize;
        let mut units_by_second = self.units_by_second.borrow_mut();
        units_by_second.resize(second + 1, 0.0);
        units_by_second[second] += units;
        self.latencies_ms
            .borrow_mut()
            .push((now - sent).as_secs_f32() * 1e3);
    }

    pub fn units(&self) -> f64 {
        self.units_by_second.borrow().iter().sum()
    }

    /// Stops the clock. `processor_seconds` is the subject's CPU time during the measurement.
    pub fn end(self, processor_seconds: f64) -> Figures {
        let (seconds, units) = (self.began.elapsed().as_secs_f64(), self.units());
        let mut figures = Figures::from([
            (Figure::Rate, units / seconds),
            (Figure::ProcessorUs, processor_seconds * 1e6 / units),
            (Figure::Seconds, seconds),
        ]);
        let mut whole_seconds = self.units_by_second.into_inner();
        whole_seconds.pop();
        let has_several = whole_seconds.len() > 1;
        let slowest = whole_seconds
            .into_iter()
            .reduce(f64::min)
            .filter(|_| has_several);
        figures.extend(slowest.map(|it| (Figure::SlowestSecond, it)));
        let mut latencies_ms = self.latencies_ms.into_inner();
        latencies_ms.sort_unstable_by(f32::total_cmp);
        for (figure, percent) in [(Figure::P50Ms, 50), (Figure::P99Ms, 99)] {
            let latency_ms = latencies_ms.get(latencies_ms.len() * percent / 100);
            figures.extend(latency_ms.map(|it| (figure, f64::from(*it))));
        }
        figures
    }
}
