//! Writes to standard error. A command may block on a slow reader, but a server must not, so a server queues its lines.
//! A full queue drops its oldest lines, which preserves the final ones that say why the server exited.

use std::{
    collections::VecDeque,
    io::{self, Write},
    mem,
    sync::{
        Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, UNIX_EPOCH},
};

use proglog_engine::{lock, wire::format_time};
use proglog_server::count_dropped_lines;
use serde_json::json;

const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Pipe writes up to this size are atomic, so an exit leaves no partial line.
const WRITE_BYTES: usize = 4096;
/// The timeout of each of the two waits in [`flush`].
const FLUSH_WAIT: Duration = Duration::from_millis(450);
/// The pause after a write to a full pipe that is in non-blocking mode.
const RETRY_AFTER: Duration = Duration::from_millis(10);

static QUEUE: Mutex<Queue> = Mutex::new(Queue {
    is_used: false,
    lines: VecDeque::new(),
    bytes: 0,
    dropped: 0,
    is_writing: false,
});
static IS_JSON: AtomicBool = AtomicBool::new(false);
static FILLED: Condvar = Condvar::new();
static EMPTIED: Condvar = Condvar::new();

struct Queue {
    is_used: bool,
    lines: VecDeque<Box<[u8]>>,
    bytes: usize,
    /// How many dropped lines have not been reported yet.
    dropped: u64,
    is_writing: bool,
}

impl Queue {
    fn pop(&mut self) -> Option<Box<[u8]>> {
        (self.lines.pop_front()).inspect(|line| self.bytes -= line.len())
    }

    /// Drops the oldest lines until the queue fits in `bytes_max`. Always keeps the newest line.
    fn shorten_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max && self.lines.len() > 1 {
            self.pop();
            self.dropped += 1;
            count_dropped_lines(1);
        }
    }

    /// Moves lines to `batch` until it would exceed [`WRITE_BYTES`], and returns how many. Always moves the first line.
    fn fill(&mut self, batch: &mut Vec<u8>) -> u64 {
        let mut lines = 0;
        while (self.lines.front())
            .is_some_and(|it| lines == 0 || batch.len() + it.len() <= WRITE_BYTES)
        {
            batch.extend_from_slice(&self.pop().unwrap_or_default());
            lines += 1;
        }
        lines
    }
}

/// A writer to standard error that never fails. Each write must consist of whole lines.
pub(crate) struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = lock(&QUEUE);
        if queue.is_used {
            queue.bytes += line.len();
            queue.lines.push_back(line.into());
            queue.shorten_to(QUEUE_BYTES_MAX);
            FILLED.notify_one();
        } else {
            drop(queue);
            // Ignore a write error: there is nowhere else to report it.
            let _ = io::stderr().write_all(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Makes [`line_of`] return JSON from now on.
pub(crate) fn use_json() {
    IS_JSON.store(true, Relaxed);
}

/// Formats a message as a line: JSON after [`use_json`], otherwise text.
pub(crate) fn line_of(level: &str, message: &str) -> String {
    let now = || format_time(UNIX_EPOCH.elapsed().unwrap_or_default(), 6);
    match IS_JSON.load(Relaxed) {
        true => json!({ "timestamp": now(), "level": level, "message": message }).to_string(),
        false => format!("proglog: {message}"),
    }
}

pub(crate) fn print_line(line: &str) {
    let _ = Stderr.write(format!("{line}\n").as_bytes());
}

/// Makes [`Stderr`] queue its lines from now on. `report` returns the message for a given number of dropped lines.
pub(crate) fn use_queue(report: impl Fn(u64) -> String + Send + 'static) -> io::Result<()> {
    let writer = thread::Builder::new().name("stderr".to_owned());
    writer.spawn(move || write_queued(&report))?;
    lock(&QUEUE).is_used = true;
    Ok(())
}

/// Waits less than a second for the queue to drain. If the reader is slow, drops all but the newest lines.
pub(crate) fn flush() {
    let wait = |queue: MutexGuard<'static, Queue>| {
        let is_busy = |it: &mut Queue| it.is_writing || !it.lines.is_empty();
        let waited = EMPTIED.wait_timeout_while(queue, FLUSH_WAIT, is_busy);
        waited.unwrap_or_else(PoisonError::into_inner).0
    };
    let mut queue = wait(lock(&QUEUE));
    queue.shorten_to(WRITE_BYTES);
    drop(wait(queue));
}

fn write_queued(report: &dyn Fn(u64) -> String) {
    let mut queue = lock(&QUEUE);
    loop {
        let filled = FILLED.wait_while(queue, |it| it.lines.is_empty());
        queue = filled.unwrap_or_else(PoisonError::into_inner);
        let dropped = mem::take(&mut queue.dropped);
        let mut batch = Vec::new();
        if dropped > 0 {
            batch = format!("{}\n", report(dropped)).into_bytes();
        }
        let lines = queue.fill(&mut batch);
        queue.is_writing = true;
        drop(queue);
        let written = write_waiting(&batch);
        queue = lock(&QUEUE);
        queue.is_writing = false;
        // Count the lines as dropped if the write failed, for example on a full disk.
        if written.is_err() {
            queue.dropped += dropped + lines;
            count_dropped_lines(lines);
        }
        EMPTIED.notify_all();
    }
}

/// Writes all of `bytes`. Retries on `WouldBlock`, because another process may have made the pipe non-blocking.
fn write_waiting(mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match io::stderr().write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => thread::sleep(RETRY_AFTER),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
