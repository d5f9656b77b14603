//! Sends new events to the readers at a stream's end, straight to their sockets.
//!
//! Waking a connection's task costs nearly as much as the system call that sends a small event. So idle readers at the
//! same offset form a *group*. One task waits for the group's next chunk and writes it to all sockets. If a write would
//! block, that reader leaves the group, and its connection's task takes over again.
//!
//! Without groups, the `events` benchmark of `make bench-server` takes 1.9 times the processor time per delivery.

use std::{
    collections::{HashMap, hash_map::Entry},
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::body::Bytes;
use proglog::Offset;
use proglog_engine::numbers::Life;
use tokio::{sync::oneshot, time::sleep};

use super::formats::{Events, for_cursor};
use crate::{
    http::{
        Server,
        socket::{Lender, Loan, Sent, chunk_of},
    },
    lock,
    log::{Chunk, Cursor, Read, Scope, ServedLog, Start},
};

/// How long a stream may be idle before the client is sent a keep-alive `control` event.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Larger events are sent by each connection's task, because a group makes copies outside the memory budget.
const EVENTS_BYTES_MAX: usize = 8 << 10;
/// The maximum number of sockets per task. A larger group is split into several tasks, which can run in parallel.
const SOCKETS_MAX: usize = 256;

/// A server's groups of idle readers. Each group is removed by its own task.
#[derive(Default)]
pub(in crate::http) struct Groups(Mutex<HashMap<GroupKey, Vec<IdleReader>>>);

/// The log's memory address, `Cursor::life` and `Cursor::offset`. The group's task keeps the log allocated.
type GroupKey = (usize, Life, Offset);

/// The log and cursor at which a group of readers waits.
#[derive(Clone)]
pub(super) struct Group {
    pub(super) server: Arc<Server>,
    pub(super) log: Arc<ServedLog>,
    /// Not part of [`GroupKey`], because all readers of a stream use the same format.
    pub(super) format: Events,
    pub(super) from: Cursor,
}

struct IdleReader {
    loan: Loan,
    client_cursor: Option<u64>,
    left: oneshot::Sender<Left>,
}

/// How a reader continues after leaving its group.
pub(super) enum Left {
    /// The reader must do its own read from this cursor.
    At(Cursor),
    /// The reader must send these events, then continue after them.
    Before(Chunk, Bytes),
}

impl Group {
    /// Lends a reader's socket to the group until the reader must continue by itself. The reader's position is lost if
    /// this returns `None` or the future is dropped.
    pub(super) async fn follow(self, lender: &Lender, client_cursor: Option<u64>) -> Option<Left> {
        let ((loan, _lent), (left, has_left)) = (lender.lend(), oneshot::channel());
        self.join(vec![IdleReader {
            loan,
            client_cursor,
            left,
        }]);
        has_left.await.ok()
    }

    fn key(&self) -> GroupKey {
        let Cursor { life, offset } = self.from;
        (Arc::as_ptr(&self.log).addr(), life, offset)
    }

    fn join(self, mut members: Vec<IdleReader>) {
        match lock(&self.server.groups.0).entry(self.key()) {
            Entry::Occupied(mut group) => return group.get_mut().append(&mut members),
            Entry::Vacant(group) => drop(group.insert(members)),
        }
        tokio::spawn(self.serve());
    }

    /// Waits for the next chunk or the keep-alive timeout, then sends the events to the members.
    async fn serve(self) {
        let read = read_from(self.from);
        let (stopping, timer) = (&self.server.stopping, pin!(sleep(read.wait)));
        let reading = self.log.reading(stopping, self.format);
        let found = reading.read_live(read, timer).await;
        let members = lock(&self.server.groups.0).remove(&self.key());
        let mut members = members.unwrap_or_default();
        // Check that the chunk is still current: a member that joined after the read must not get stale data.
        let is_current =
            |(chunk, _): &(Chunk, _)| self.log.reader.is_current(chunk, chunk.bounds.next);
        let Some((chunk, events)) = found.ok().filter(is_current) else {
            return members
                .into_iter()
                .for_each(|it| it.leave(Left::At(self.from)));
        };
        if events.len() > EVENTS_BYTES_MAX || chunk.is_last() || *stopping.borrow() {
            let before = || Left::Before(chunk.clone(), events.clone());
            return members.into_iter().for_each(|it| it.leave(before()));
        }
        while members.len() > SOCKETS_MAX {
            let some = members.split_off(members.len() - SOCKETS_MAX);
            let (group, chunk, events) = (self.clone(), chunk.clone(), events.clone());
            tokio::spawn(async move { group.send(some, &chunk, &events) });
        }
        self.send(members, &chunk, &events);
    }

    /// Sends a chunk's events. Members whose sockets accepted all bytes join the group at `chunk.next`.
    fn send(mut self, members: Vec<IdleReader>, chunk: &Chunk, events: &Bytes) {
        let (common, mut staying) = (chunk_of(&[events]), Vec::with_capacity(members.len()));
        for member in members {
            let sent = match for_cursor(chunk, events, member.client_cursor) {
                None => member.loan.send(&common),
                Some((data, control)) => member.loan.send(&chunk_of(&[&data, &control])),
            };
            match sent {
                Sent::All => staying.push(member),
                Sent::Part => member.leave(Left::At(chunk.next)),
                Sent::Nothing => member.leave(Left::Before(chunk.clone(), events.clone())),
            }
        }
        if !staying.is_empty() {
            self.from = chunk.next;
            self.join(staying);
        }
    }
}

impl IdleReader {
    fn leave(self, left: Left) {
        // Ignore an error: the response has ended.
        let _ = self.left.send(left);
    }
}

/// Returns the parameters of a live read from `cursor`.
pub(super) fn read_from(cursor: Cursor) -> Read {
    Read {
        start: Start::At(cursor),
        scope: Scope::Messages,
        bytes_max: Read::BYTES_MAX,
        wait: KEEP_ALIVE,
    }
}
