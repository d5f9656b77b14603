//! A connection's socket. hyper reads and writes it, and can lend it to another task while a response is idle.
//!
//! The only borrower is `durable/broadcast.rs`, which documents the speedup.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use super::departure::{Departure, has_ended};
use crate::lock;

/// How long a connection may take to send a request's headers, or stay idle between requests. This exceeds the
/// 60-second idle timeout of load balancers, so the load balancer closes first and never reuses a closed connection.
pub(super) const HEAD_WAIT: Duration = Duration::from_secs(75);
/// How long a write to a client may stall.
pub(super) const WRITE_WAIT: Duration = Duration::from_secs(30);

pub(super) struct Socket(Arc<Mutex<Wire>>);

struct Wire {
    stream: TcpStream,
    /// The id of the current [`Loan`]. Earlier loans can no longer write.
    loan: u64,
    /// Whether hyper has flushed since the loan began. Until then, a loan's write could overtake buffered bytes.
    is_flushed: bool,
    /// The bytes of a loan's last write that did not fit into the socket. They are sent before any others.
    rest: Vec<u8>,
    departure: Departure,
}

/// Lets a response body lend the socket to another task. Available only if the body reaches the socket unchanged: on
/// HTTP/1 without TLS or middleware.
#[derive(Clone)]
pub(crate) struct Lender(Weak<Mutex<Wire>>);

/// Permission to write chunks of the current response, until its [`Lent`] is dropped.
pub(super) struct Loan {
    wire: Weak<Mutex<Wire>>,
    number: u64,
}

/// A guard that ends a loan when dropped. While it exists, the body must give hyper nothing to write.
pub(super) struct Lent(Lender);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Sent {
    All,
    /// A partial write. The caller must wake the connection's task, which sends the rest.
    Part,
    Nothing,
}

impl Socket {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self(Arc::new(Mutex::new(Wire {
            stream,
            loan: 0,
            is_flushed: false,
            rest: Vec::new(),
            departure: Departure::default(),
        })))
    }

    pub(super) fn lender(&self) -> Lender {
        Lender(Arc::downgrade(&self.0))
    }

    /// Sends any bytes left over from a loan's partial write, then runs `write`.
    fn poll_in_order<T>(
        &self,
        cx: &mut Context<'_>,
        write: impl FnOnce(&mut Wire, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let wire = &mut *lock(&self.0);
        while !wire.rest.is_empty() {
            match ready!(Pin::new(&mut wire.stream).poll_write(cx, &wire.rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => wire.rest = wire.rest.split_off(written),
            }
        }
        write(wire, cx)
    }
}

impl Lender {
    /// Begins a loan. Must be called while hyper polls the body.
    pub(super) fn lend(&self) -> (Loan, Lent) {
        let (wire, number) = (self.0.clone(), self.end_loan());
        (Loan { wire, number }, Lent(self.clone()))
    }

    /// Waits for end of input. Only a later write can show whether the client has disconnected or just half-closed.
    pub(super) fn sending_ends(&self) -> impl Future<Output = ()> {
        poll_fn(|cx| {
            match self
                .0
                .upgrade()
                .map(|wire| has_ended(&lock(&wire).stream, cx))
            {
                Some(Ok(false)) => Poll::Pending,
                _ => Poll::Ready(()),
            }
        })
    }

    /// Invalidates the current loan, and returns the id for the next one.
    fn end_loan(&self) -> u64 {
        self.0.upgrade().map_or(0, |wire| {
            let wire = &mut *lock(&wire);
            (wire.loan, wire.is_flushed) = (wire.loan + 1, false);
            wire.loan
        })
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        self.0.end_loan();
    }
}

impl Loan {
    /// Writes a chunk from [`chunk_of`] without blocking. On an error, returns `Sent::Nothing`, so that hyper retries
    /// the write and handles the error.
    pub(super) fn send(&self, chunk: &[u8]) -> Sent {
        let Some(wire) = self.wire.upgrade() else {
            return Sent::Nothing;
        };
        let wire = &mut *lock(&wire);
        if wire.loan != self.number || !wire.is_flushed {
            return Sent::Nothing;
        }
        match wire.stream.try_write(chunk) {
            Ok(written) if written == chunk.len() => Sent::All,
            Ok(written) => {
                (wire.rest, wire.is_flushed) = (chunk[written..].to_vec(), false);
                Sent::Part
            }
            Err(_) => Sent::Nothing,
        }
    }
}

/// Encodes `parts` as one HTTP/1.1 chunk. Their total length must not be 0: an empty chunk ends the body.
pub(super) fn chunk_of(parts: &[&[u8]]) -> Vec<u8> {
    let bytes: usize = parts.iter().map(|it| it.len()).sum();
    let mut chunk = format!("{bytes:X}\r\n").into_bytes();
    chunk.reserve_exact(bytes + 2);
    parts.iter().for_each(|part| chunk.extend_from_slice(part));
    chunk.extend_from_slice(b"\r\n");
    chunk
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_in_order(cx, |wire, cx| match parts {
            // `send` is cheaper than `writev`.
            [bytes] => Pin::new(&mut wire.stream).poll_write(cx, bytes),
            parts => Pin::new(&mut wire.stream).poll_write_vectored(cx, parts),
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes only after writing its whole buffer, so a loan may now write. TCP itself needs no flush.
        self.poll_in_order(cx, |wire, cx| {
            wire.is_flushed = true;
            // Check for a disconnect here: during a response, hyper flushes on every poll but does not read.
            Poll::Ready(wire.departure.check(&wire.stream, cx))
        })
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_in_order(cx, |wire, cx| Pin::new(&mut wire.stream).poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn a_loan_writes_only_in_its_turn_and_its_rest_comes_first() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let mut socket = Socket::new(listener.accept().await.unwrap().0);
        socket.write_all(b"head ").await.unwrap();
        socket.flush().await.unwrap();
        let (ended, _) = socket.lender().lend();
        let (loan, lent) = socket.lender().lend();
        assert_eq!(loan.send(b"early "), Sent::Nothing);
        socket.flush().await.unwrap();
        assert_eq!(ended.send(b"late "), Sent::Nothing);
        assert_eq!(loan.send(b"small "), Sent::All);
        // Larger than the sockets' buffers.
        let large: Vec<u8> = (0..=250).collect::<Vec<_>>().repeat(64 << 10);
        assert_eq!(loan.send(&large), Sent::Part);
        assert_eq!(loan.send(b"between "), Sent::Nothing);
        drop(lent);
        tokio::spawn(async move { socket.write_all(b" end").await });
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert!(received == [b"head small ", &*large, b" end"].concat());
    }
}
