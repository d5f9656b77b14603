//! The real server on a simulated disk, with one thread and paused time.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use axum::{body::to_bytes, response::Response};
use futures_util::FutureExt;
use proglog::{Clock, Options};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::{JoinHandle, yield_now},
    time::{sleep, timeout},
};

use super::{
    client::{Answer, Call},
    clock::wall_ms,
    disk::SimulatedDisk,
    plan::Plan,
    removed::KEPT_MS,
    simulation::{Checked, violation},
};
use crate::{
    Engine, Home, Mode, Result, StreamLimits, Streams, WriteRules,
    http::{App, Guards, HttpOptions},
    limits::tenant::{self, tests::admitted},
    log::{Journal, JournalLimits, Unreadable},
    streams::{Ownership, Standalone, standalone::catalog::Stage},
};

pub(super) const DIRECTORY: &str = "/server";
pub(super) const RECORD_BYTES_MAX: u64 = 10_000;
/// The status of a request that has panicked, or was not answered within a minute.
const NO_ANSWER: u16 = 999;
/// Enough scheduler turns for any read to finish.
const TURNS: usize = 6;

/// A running server. Dropping it ends all its tasks, as a kill does.
pub(super) struct Server {
    runtime: Runtime,
    app: App,
    streams: Arc<Streams>,
    root: Arc<Box<dyn Engine>>,
    /// Whether requests come from two tenants, as on a server with tokens.
    has_tenants: bool,
}

pub(super) fn home(disk: &SimulatedDisk, path: &str) -> Home {
    Home::on_disk(Arc::new(disk.clone()), path.into())
}

impl Server {
    pub(super) fn start(disk: &SimulatedDisk, plan: &Plan) -> Result<Self> {
        Self::start_with(disk, plan, Guards::default(), WriteRules::default())
    }

    pub(super) fn start_with(
        disk: &SimulatedDisk,
        plan: &Plan,
        guards: Guards,
        rules: WriteRules,
    ) -> Result<Self> {
        let options = Options::new()
            .segment_bytes_max(plan.segment_bytes)
            .index_bytes_max(plan.index_bytes)
            .clock(Clock::custom(wall_ms));
        Self::start_in(home(disk, DIRECTORY), options, plan.journal, guards, rules)
    }

    pub(super) fn start_in(
        home: Home,
        options: Options,
        journal: Option<JournalLimits>,
        guards: Guards,
        rules: WriteRules,
    ) -> Result<Self> {
        let mut runtime = Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        let entered = runtime.enter();
        let options = options.record_bytes_max(RECORD_BYTES_MAX);
        let root = Arc::new(home.open(Mode::Write, options.clone())?);
        let has_tenants = journal.is_some();
        let journal = journal.unwrap_or(JournalLimits {
            few_logs: u32::MAX,
            many_logs: u32::MAX,
            ..JournalLimits::default()
        });
        let streams = Streams::open_with(home, options, StreamLimits::default(), journal)?;
        let streams = streams.with_write_rules(rules);
        let streams = Arc::new(streams.with_removed_kept(Duration::from_millis(KEPT_MS)));
        let http = HttpOptions::for_records(RECORD_BYTES_MAX);
        let app = App::new(Arc::clone(&root), http, Arc::clone(&streams), guards);
        drop(entered);
        Ok(Self {
            runtime,
            app,
            streams,
            root,
            has_tenants,
        })
    }

    /// Repairs the journal like `proglog repair`.
    pub(super) fn repair_journal(disk: &SimulatedDisk, plan: &Plan) -> Result<()> {
        let mut runtime = Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        let _entered = runtime.enter();
        let options = Options::new()
            .segment_bytes_max(plan.segment_bytes)
            .index_bytes_max(plan.index_bytes)
            .clock(Clock::custom(wall_ms));
        Standalone::empty_journal(home(disk, DIRECTORY), options, Unreadable::GiveUp).map(drop)
    }

    /// Closes all logs.
    pub(super) fn stop(&self) -> Result<()> {
        let _entered = self.runtime.enter();
        self.streams.stop();
        self.streams.close().and(self.root.close_anyway())
    }

    pub(super) fn tidy(&self) {
        self.runtime.block_on(async { self.streams.tidy() });
    }

    /// Does what the background work does soon after a start.
    pub(super) fn load_catalog(&self) {
        let _entered = self.runtime.enter();
        // Ignore errors: the disk may be failing.
        let _ = self.standalone().loader.load_catalog(Stage::Compared);
    }

    pub(super) fn has_in_memory(&self, name: &str) -> bool {
        self.streams.registry.cached(name).is_some()
    }

    pub(super) fn sweep(&self) {
        self.runtime.block_on(async { self.streams.sweep() });
    }

    pub(super) fn close_logs(&self) {
        let _entered = self.runtime.enter();
        let mut streams = self.streams.registry.all();
        streams.retain(|it| !self.standalone().lookup.is_ending(it));
        streams.sort_by(|a, b| a.config.name.cmp(&b.config.name));
        (streams.iter().filter_map(|it| it.awake_log())).for_each(|log| log.close_if_unused());
    }

    pub(super) fn journal(&self) -> Arc<Journal> {
        self.standalone().journal.clone().unwrap()
    }

    pub(super) fn standalone(&self) -> &Standalone {
        match &self.streams.ownership {
            Ownership::Standalone(standalone) => standalone,
            Ownership::Clustered(_) => unreachable!("the home is a directory"),
        }
    }

    /// Starts a request. It makes progress whenever the server runs.
    pub(super) fn begin(&self, call: &Call) -> JoinHandle<Response> {
        self.runtime.spawn(self.respond(call))
    }

    /// Starts two requests whose steps alternate, once the first has taken `lead` steps. [`Server::begin`] mostly lets a
    /// request run until it waits.
    pub(super) fn begin_both(&self, calls: [&Call; 2], lead: usize) -> [JoinHandle<Response>; 2] {
        let ([first, second], mut lead) = (calls.map(|it| self.respond(it)), 0..lead);
        let delay = poll_fn(move |context| match lead.next() {
            Some(_) => {
                context.waker().wake_by_ref();
                Poll::Pending
            }
            None => Poll::Ready(()),
        });
        // Only tasks that are spawned within the runtime share its queue.
        (self.runtime)
            .block_on(async { [tokio::spawn(first), tokio::spawn(delay.then(|()| second))] })
    }

    fn respond(&self, call: &Call) -> impl Future<Output = Response> + use<> {
        let request = call.request();
        let last = request.uri().path().bytes().last().unwrap();
        let tenant = ["token:a", "user"][usize::from(last % 2)];
        let admission = admitted(tenant, 100).filter(|_| self.has_tenants);
        let app = self.app.clone();
        let response = tenant::scope(admission, async move { app.answer(request, None).await });
        response.map(Result::unwrap)
    }

    /// Checks the tenants' storage accounts against their streams. If `with_logs` is set, also checks log sizes.
    pub(super) fn check_accounts(&self, with_logs: bool) -> Checked {
        let checked =
            (self.runtime).block_on(async { self.standalone().check_accounts(with_logs) });
        checked.or_else(|detail| violation("an account is wrong", detail))
    }

    /// Runs the server until it has answered.
    pub(super) fn finish(&self, request: JoinHandle<Response>) -> Answer {
        let waiting = async { timeout(Duration::from_secs(60), request).await };
        let response = self.runtime.block_on(waiting);
        answer(response.ok().and_then(Result::ok))
    }

    /// Yields to the scheduler `turns` times, so that other tasks can run.
    pub(super) fn run(&self, turns: usize) {
        self.runtime.block_on(async {
            for _ in 0..turns {
                yield_now().await;
            }
        });
    }

    /// Returns a future's result, or `None` if it is still pending after a few scheduler turns.
    pub(super) fn poll<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        self.runtime.block_on(async {
            for _ in 0..TURNS {
                if let Some(result) = future.as_mut().now_or_never() {
                    return Some(result);
                }
                yield_now().await;
            }
            None
        })
    }

    /// Advances tokio's paused clock by `ms`. The clock moves only while all tasks are idle.
    pub(super) fn pass(&self, ms: u64) {
        (self.runtime).block_on(async { sleep(Duration::from_millis(ms)).await });
    }

    /// Returns the runtime. Outside it, the server's code would read the real time.
    pub(super) fn runtime(&self) -> Handle {
        self.runtime.handle().clone()
    }
}

/// Reads a response whose body is complete.
pub(super) fn answer(response: Option<Response>) -> Answer {
    let read = response.and_then(|response| {
        let (head, body) = response.into_parts();
        let body = to_bytes(body, usize::MAX).now_or_never()?.ok()?;
        Some(Answer {
            status: head.status.as_u16(),
            headers: head.headers,
            body: String::from_utf8_lossy(&body).into_owned(),
        })
    });
    read.unwrap_or(Answer {
        status: NO_ANSWER,
        ..Answer::default()
    })
}
