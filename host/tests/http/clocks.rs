//! Retention and expiry use the same clock, which the server distrusts when it jumps ahead.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog::{Clock, Options};
use proglog_server::{
    EngineKind, StreamLimits, Streams,
    http::{Guards, HttpOptions},
};
use tokio::runtime::Builder;

use crate::server::{Server, request};

/// 2030-01-01.
const START_MS: u64 = 1_893_456_000_000;
const YEAR_MS: u64 = 365 * 24 * 60 * 60 * 1000;
static WALL_MS: AtomicU64 = AtomicU64::new(START_MS);

/// A server whose clocks move only when the test moves them.
struct Timed {
    server: Server,
    streams: Arc<Streams>,
}

impl Timed {
    fn start(kind: EngineKind, directory: &std::path::Path) -> Self {
        let mut server = Server::new("native");
        server.runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let _paused = server.runtime.enter();
        let options = Options::new().clock(Clock::custom(|| WALL_MS.load(SeqCst)));
        let streams = Arc::new(Streams::open(
            directory,
            kind,
            options,
            StreamLimits::default(),
        ));
        let (engine, options) = (Arc::clone(&server.engine), HttpOptions::for_records(1000));
        server.app =
            crate::server::router(engine, options, Arc::clone(&streams), Guards::default());
        Self { server, streams }
    }

    fn send(&self, method: &str, stream: &str, header: (&str, &str)) -> u16 {
        let headers = [header, ("content-type", "text/plain")];
        self.server
            .status(request(
                method,
                &format!("/v1/stream/{stream}"),
                &headers,
                "x",
            ))
            .as_u16()
    }

    /// Advances the clocks by `minutes`. Each minute, runs the background work and appends to the stream `busy`.
    fn pass(&self, minutes: u64) {
        for _ in 0..minutes {
            WALL_MS.fetch_add(60_000, SeqCst);
            self.server.runtime.block_on(async {
                tokio::time::advance(Duration::from_secs(60)).await;
                self.streams.tidy();
            });
            assert_eq!(self.send("POST", "busy", NOTHING), 204);
        }
    }

    fn lowest(&self, stream: &str) -> u64 {
        self.server.get(&format!("/v1/info/{stream}"), "").1["lowest_offset"]
            .as_u64()
            .unwrap()
    }
}

const NOTHING: (&str, &str) = ("accept", "*/*");

/// Tests both engines in sequence, because parallel tests would share `WALL_MS`.
#[test]
fn busy_streams_age_and_a_clock_that_jumps_ahead_is_doubted_for_an_hour() {
    for kind in [EngineKind::Wasm, EngineKind::Native] {
        WALL_MS.store(START_MS, SeqCst);
        let directory = tempfile::tempdir().unwrap();
        let timed = Timed::start(kind, directory.path());
        assert_eq!(
            timed.send("PUT", "busy", ("stream-retain-seconds", "300")),
            201
        );
        assert_eq!(
            timed.send("PUT", "week", ("stream-retain-seconds", "604800")),
            201
        );
        assert_eq!(
            timed.send(
                "PUT",
                "dated",
                ("stream-expires-at", "2030-02-01T00:00:00Z")
            ),
            201
        );
        timed.pass(25);
        assert!((1..=20).contains(&timed.lowest("busy")));
        timed.streams.close().unwrap();

        // Simulate a directory of the first release, which wrote no `clock.json`.
        if kind == EngineKind::Native {
            std::fs::remove_file(directory.path().join("clock.json")).unwrap();
        }
        WALL_MS.fetch_add(YEAR_MS, SeqCst);
        let timed = Timed::start(kind, directory.path());
        timed.pass(30);
        assert_eq!(
            (timed.lowest("week"), timed.send("HEAD", "dated", NOTHING)),
            (0, 200)
        );
        timed.pass(45);
        assert_eq!(
            (timed.lowest("week"), timed.send("HEAD", "dated", NOTHING)),
            (1, 404)
        );
    }
}
