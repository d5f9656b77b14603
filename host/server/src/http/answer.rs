//! Limits the memory that answers take until they are sent.

use std::sync::Arc;

use axum::{
    body::{Body, Bytes},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use proglog::Record;
use serde::Serialize;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use super::{ENGINE_WAIT, RecordJson, json_answer, problem::Problem};

/// Maximum total memory of large answers, in bytes. Only an answer that is larger than this by itself may exceed it.
const ANSWERS_BYTES_MAX: u32 = 256 << 20;
/// Records up to this size are answered without taking room, so that clients that read slowly cannot block them. The
/// number of connections limits the memory of such answers.
const SMALL_RECORD_BYTES: usize = 64 << 10;
/// Memory that is needed to build an answer, as a multiple of the record's size: for the record, its base64, and the
/// JSON around it.
const COST_FACTOR: usize = 4;

#[derive(Serialize)]
struct AnsweredRecord {
    record: RecordJson,
}

/// The memory that is left for answers.
#[derive(Clone)]
pub(super) struct AnswerRoom {
    free: Arc<Semaphore>,
    bytes: u32,
}

/// Memory taken from an [`AnswerRoom`], which gets it back when this is dropped.
pub(super) type Taken = OwnedSemaphorePermit;

/// The result of an attempt to build an answer.
pub(super) enum Attempt {
    Made(Response),
    /// Too little memory is free: wait for this many bytes, then try again.
    NeedsRoom(u32),
}

impl Default for AnswerRoom {
    fn default() -> Self {
        Self::new(ANSWERS_BYTES_MAX)
    }
}

impl AnswerRoom {
    fn new(bytes: u32) -> Self {
        Self {
            free: Arc::new(Semaphore::new(bytes as usize)),
            bytes,
        }
    }

    /// Waits for `bytes` bytes of room, at most as long as a request waits for the engine.
    pub(super) async fn take(&self, bytes: u32) -> Result<Taken, Problem> {
        let taken = Arc::clone(&self.free).acquire_many_owned(bytes);
        match timeout(ENGINE_WAIT, taken).await {
            Ok(Ok(taken)) => Ok(taken),
            _ => Err(Problem::busy()),
        }
    }

    /// Builds the answer that contains `record`, in room that was `taken` before or is free now.
    pub(super) fn answer(&self, record: Record, taken: Option<Taken>) -> Attempt {
        let record_bytes = record.frame().len();
        let mut room = match self.room(record_bytes, self.cost(record_bytes), taken) {
            Ok(room) => room,
            Err(needed) => return Attempt::NeedsRoom(needed),
        };
        let answer = AnsweredRecord {
            record: RecordJson::from(&record),
        };
        drop(record);
        // Base64 needs 4 bytes for 3. Reserve them now: a vector that grows doubles its size, and would exceed the
        // cost.
        let mut body = Vec::with_capacity(record_bytes / 3 * 4 + 512);
        if serde_json::to_writer(&mut body, &answer).is_err() {
            return Attempt::Made(StatusCode::INTERNAL_SERVER_ERROR.into_response());
        }
        body.push(b'\n');
        // Give back at once the room that was needed only to build the answer.
        let kept = room
            .as_mut()
            .and_then(|room| room.split(body.len().min(room.num_permits())));
        let body = Bytes::from_owner(Charged::new(body, kept));
        Attempt::Made(json_answer(StatusCode::OK, body))
    }

    /// Returns a body of these bytes, in room that was `taken` before or is free now. If too little is free, the error is
    /// the number of bytes to wait for.
    pub(super) fn body(&self, bytes: Vec<u8>, taken: Option<Taken>) -> Result<Body, u32> {
        let needed = u32::try_from(bytes.len()).map_or(self.bytes, |bytes| bytes.min(self.bytes));
        let room = self.room(bytes.len(), needed, taken)?;
        Ok(Bytes::from_owner(Charged::new(bytes, room)).into())
    }

    /// Returns the room for an answer: `taken` if that is enough, otherwise room that is free now. Returns `None` for a
    /// small answer, which needs no room. If too little is free, the error is the number of bytes to wait for.
    fn room(&self, bytes: usize, needed: u32, taken: Option<Taken>) -> Result<Option<Taken>, u32> {
        if bytes <= SMALL_RECORD_BYTES {
            return Ok(None);
        }
        let taken = taken.filter(|taken| taken.num_permits() >= needed as usize);
        let room = taken.or_else(|| Arc::clone(&self.free).try_acquire_many_owned(needed).ok());
        room.map(Some).ok_or(needed)
    }

    fn cost(&self, record_bytes: usize) -> u32 {
        u32::try_from(record_bytes.saturating_mul(COST_FACTOR))
            .map_or(self.bytes, |cost| cost.min(self.bytes))
    }
}

/// The bytes of an answer together with the room that they take. A [`Bytes`] owns this value, so the room stays taken
/// until the bytes are sent. The connection drops the body itself earlier, when its bytes are queued.
pub(super) struct Charged {
    bytes: Vec<u8>,
    _room: Option<Taken>,
}

impl Charged {
    pub(super) fn new(bytes: Vec<u8>, room: Option<Taken>) -> Self {
        Self { bytes, _room: room }
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use axum::{body::to_bytes, response::Response};
    use proglog::{Log, NewRecord, Offset, Options, Record};

    use super::{AnswerRoom, Attempt};

    fn record(value_bytes: usize) -> Record {
        let directory = tempfile::tempdir().unwrap();
        let log = Log::open(directory.path(), Options::new()).unwrap();
        log.append(NewRecord::new(&vec![b'x'; value_bytes]))
            .unwrap();
        log.read(Offset(0)).unwrap()
    }

    fn made(attempt: Attempt) -> Option<Response> {
        match attempt {
            Attempt::Made(response) => Some(response),
            Attempt::NeedsRoom(_) => None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_answers_wait_for_room_and_small_ones_do_not() {
        let (small, large) = (record(10), record(100_000));
        let room = AnswerRoom::new(450_000);
        let first = made(room.answer(large.clone(), None)).unwrap();
        let Attempt::NeedsRoom(needed) = room.answer(large.clone(), None) else {
            panic!("there is room for one");
        };
        assert!(made(room.answer(small, None)).is_some());
        let busy = room.take(needed).await.err().unwrap();
        assert_eq!(busy.status, 503);

        let body = to_bytes(first.into_body(), usize::MAX).await.unwrap();
        assert!(body.len() > 133_000);
        assert!(room.take(needed).await.is_err(), "the bytes are still held");
        drop(body);
        let taken = room.take(needed).await.ok();
        assert!(made(room.answer(large, taken)).is_some());
        assert_eq!(room.free.available_permits(), 450_000);
    }

    #[tokio::test]
    async fn one_answer_may_take_more_than_all_room() {
        let room = AnswerRoom::new(1000);
        let answer = made(room.answer(record(100_000), None)).unwrap();
        assert_eq!(room.free.available_permits(), 0);
        drop(answer);
        assert_eq!(room.free.available_permits(), 1000);
    }
}
