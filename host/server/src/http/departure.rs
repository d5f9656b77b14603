//! Notices that a client has left while its request runs, so that the request's work can stop.
//!
//! The end of a client's bytes does not prove that: some clients close only their sending side, and still wait for the
//! answer. The two differ only in how they take a write. So the server sends one byte of TCP's urgent data. A client that
//! has left answers it with a reset, and one that still reads never sees it.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::FutureExt;
use socket2::SockRef;
use tokio::{
    io::{Interest, ReadBuf},
    net::TcpStream,
    time::{Instant, Sleep, sleep},
};

/// The time from the end of a client's bytes to the probe, and between two checks for a reset. Most requests are answered
/// sooner.
const CHECK_EVERY: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Departure {
    /// Set once the client's bytes have ended.
    timer: Option<Pin<Box<Sleep>>>,
    is_probed: bool,
}

impl Departure {
    /// Fails if the client has left. Otherwise wakes the task when that may have changed. Call this only while
    /// everything that was written is in the socket.
    pub(super) fn check(&mut self, stream: &TcpStream, cx: &mut Context<'_>) -> io::Result<()> {
        if self.timer.is_none() && !has_ended(stream, cx)? {
            return Ok(());
        }
        let timer = (self.timer).get_or_insert_with(|| Box::pin(sleep(CHECK_EVERY)));
        while timer.as_mut().poll(cx).is_ready() {
            stream.take_error()?.map_or(Ok(()), Err)?;
            if !self.is_probed {
                // Ignore an error: the socket is full, and the next check tries again.
                self.is_probed = SockRef::from(stream).send_out_of_band(b"\n").is_ok();
            }
            timer.as_mut().reset(Instant::now() + CHECK_EVERY);
        }
        Ok(())
    }
}

/// Returns whether the client has closed its sending side. Makes no system call while nothing has arrived.
fn has_ended(stream: &TcpStream, cx: &mut Context<'_>) -> io::Result<bool> {
    let Poll::Ready(unread) = stream.poll_peek(cx, &mut ReadBuf::new(&mut [0]))? else {
        return Ok(false);
    };
    // The end may lie behind unread bytes, such as the last message of TLS.
    let ready = || stream.ready(Interest::READABLE).now_or_never();
    Ok(unread == 0 || ready().transpose()?.is_some_and(|it| it.is_read_closed()))
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn a_client_that_has_left_is_told_from_one_that_has_only_stopped_sending() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (has_left, unread) in [(true, ""), (true, "more"), (false, ""), (false, "more")] {
            let address = listener.local_addr().unwrap();
            let mut client = TcpStream::connect(address).await.unwrap();
            let (mut server, _) = listener.accept().await.unwrap();
            client.write_all(unread.as_bytes()).await.unwrap();
            client.shutdown().await.unwrap();
            let (client, mut departure) =
                (Some(client).filter(|_| !has_left), Departure::default());
            let checked = poll_fn(|cx| match departure.check(&server, cx) {
                Ok(()) if has_left || !departure.is_probed => {
                    // Nothing wakes a task whose client leaves after bytes that nobody reads.
                    cx.waker().wake_by_ref();
                    Poll::Pending
                }
                checked => Poll::Ready(checked),
            });
            assert_eq!(checked.await.is_err(), has_left);
            if let Some(mut client) = client {
                server.write_all(b"answer").await.unwrap();
                let mut answer = [0; 6];
                client.read_exact(&mut answer).await.unwrap();
                assert_eq!(&answer, b"answer");
            }
        }
    }
}
