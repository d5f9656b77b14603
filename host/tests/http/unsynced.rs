//! Readers do not see a record that is waiting for its sync, because its offset could be reused after a crash.

use std::{
    sync::{
        Arc, Mutex,
        mpsc::{Receiver, Sender, channel},
    },
    task::{Context, Waker},
};

use axum::{
    body::Body,
    http::{Request, StatusCode},
};
use proglog::{Log, Offset, Options, format::Frames, storage::MemoryBackend};
use tower::ServiceExt;

use crate::{
    hooked::Hooked,
    server::{Server, request},
};

/// A server whose log has one record. Each further sync of the store blocks until the test releases it.
struct Gated {
    /// Declared before `server` so that it is dropped first. Otherwise closing the log would block on a sync.
    syncs: Receiver<Sender<()>>,
    server: Server,
}

impl Gated {
    fn new() -> Self {
        let (arrived, syncs) = channel();
        let gate = Arc::new(Mutex::new(None::<Sender<Sender<()>>>));
        let of_backend = Arc::clone(&gate);
        let backend = Hooked::new(MemoryBackend::new(), move |operation, name, _| {
            let (go_on, wait) = channel();
            let arrived = of_backend.lock().unwrap().clone();
            if let (Some(arrived), "sync", "0.store") = (arrived, operation, name) {
                let _ = arrived.send(go_on);
                let _ = wait.recv();
            }
        });
        let log = Log::open_on(backend, Options::new()).unwrap();
        log.append("first").unwrap();
        *gate.lock().unwrap() = Some(arrived);
        let server = Server::over(Box::new(log), None);
        Self { syncs, server }
    }

    /// Waits until a sync has begun. The sync stays blocked until the returned sender is dropped.
    fn next_sync(&self) -> Sender<()> {
        self.syncs.recv().unwrap()
    }

    fn send(&self, request: Request<Body>) -> impl FnOnce() -> StatusCode {
        let answer = self.server.app.clone().oneshot(request);
        let answer = self.server.runtime.spawn(answer);
        || {
            let answer = self.server.runtime.block_on(answer);
            answer.unwrap().unwrap().status()
        }
    }

    /// Checks that readers get the records below this offset, and no others.
    fn ends_at(&self, end: u64) {
        let status = |offset| self.server.get(&format!("/?offset={offset}"), "").0;
        assert_eq!(status(end - 1), StatusCode::OK);
        assert_eq!(status(end), StatusCode::NOT_FOUND);
        for path in ["/healthz", "/?offset=99", "/records?from=99"] {
            assert_eq!(self.server.get(path, "").1["next_offset"], end, "{path}");
        }
        let (_, _, frames) = self.server.call(request("GET", "/records?from=0", &[], ""));
        assert_eq!(Frames::new(frames).count() as u64, end);
        let path = format!("/records?from={end}");
        let (_, headers, frames) = self.server.call(request("GET", &path, &[], ""));
        assert!(frames.is_empty());
        assert_eq!(headers["next-offset"], end.to_string());
    }
}

fn append() -> Request<Body> {
    request("POST", "/", &[], r#"{"record":"eA=="}"#)
}

#[test]
fn appends_that_share_a_sync_are_read_after_it() {
    let gated = Gated::new();
    let alone = gated.send(append());
    let sync = gated.next_sync();
    gated.ends_at(1);
    let entered = gated.server.runtime.enter();
    let together = [(); 2].map(|()| {
        let mut answer = Box::pin(gated.server.app.clone().oneshot(append()));
        // Poll once to put the append into the log's queue.
        let polled = answer
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending());
        answer
    });
    drop((entered, sync));
    let sync = gated.next_sync();
    assert_eq!(alone(), StatusCode::OK);
    assert_eq!(gated.server.engine.next_offset().unwrap(), Offset(4));
    gated.ends_at(2);
    drop(sync);
    for answer in together {
        let answer = gated.server.runtime.block_on(answer).unwrap();
        assert_eq!(answer.status(), StatusCode::OK);
    }
    gated.ends_at(4);
}

#[test]
fn shipped_records_are_read_after_their_sync() {
    let gated = Gated::new();
    let frames = gated.server.engine.read_batch(Offset(0), 1).unwrap();
    let path = "/producers/b3RoZXI/records";
    let shipped = gated.send(request("POST", path, &[], frames.as_bytes()));
    let sync = gated.next_sync();
    assert_eq!(gated.server.engine.next_offset().unwrap(), Offset(2));
    gated.ends_at(1);
    drop(sync);
    assert_eq!(shipped(), StatusCode::OK);
    gated.ends_at(2);
}
