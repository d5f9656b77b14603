//! A chain of deleted sources, which has more streams than the model knows.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use super::{Connection, Database, Fate, MemoryHome, Observer, START_MS, Server};
use crate::{Home, lock, simulator::client::Call};

/// The lowest stack address at which a statement has run.
struct StackProbe(AtomicUsize);

impl Observer for StackProbe {
    fn before(&self, server: usize, _: &'static str, _: bool) -> Fate {
        self.0.fetch_min((&raw const server).addr(), SeqCst);
        Fate::Answered
    }

    fn after_commit(&self, _: usize) {}
}

#[test]
fn erasing_a_longer_chain_of_sources_takes_no_more_stack() {
    let probe = Arc::new(StackProbe(AtomicUsize::new(0)));
    let database = Arc::new(Mutex::new(Database {
        now_ms: START_MS,
        ..Database::default()
    }));
    let home = Home::of(Arc::new(MemoryHome::new(Arc::new(Connection {
        database: Arc::clone(&database),
        observer: Arc::<StackProbe>::downgrade(&probe),
        server: 0,
        caches_frames: false,
        era: 0.into(),
        is_cut: false.into(),
    }))));
    let options = proglog::Options::new().clock(proglog::Clock::custom(|| START_MS));
    let server =
        Server::start_in(home, options, None, Default::default(), Default::default()).unwrap();
    let path = |number: u32| format!("/v1/stream/s{number}");
    let status = |call: Call| server.finish(server.begin(&call)).status;
    let [short, long] = [3, 40].map(|last| {
        assert_eq!(status(Call::new("PUT", path(0))), 201);
        for source in 0..last {
            let fork =
                Call::new("PUT", path(source + 1)).header("stream-forked-from", Some(path(source)));
            assert_eq!(status(fork), 201);
            assert_eq!(status(Call::new("DELETE", path(source))), 204);
        }
        probe.0.store(usize::MAX, SeqCst);
        assert_eq!(status(Call::new("DELETE", path(last))), 204);
        assert_eq!(lock(&database).rows.len(), 1, "only the log at / is left");
        probe.0.load(SeqCst)
    });
    assert!(short.abs_diff(long) < 16 << 10, "{short:x}, {long:x}");
}
