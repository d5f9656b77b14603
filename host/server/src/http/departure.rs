//! Detects that a client has disconnected during a request, so that the request's work can stop.
//!
//! End of input does not prove a disconnect: some clients half-close the connection and still wait for the response. A
//! client that has disconnected answers the server's next write with a TCP reset.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::FutureExt;
use tokio::{
    io::{Interest, ReadBuf},
    net::TcpStream,
    time::{Instant, Sleep, sleep},
};

/// The time between two checks for a reset. Most requests are answered sooner.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Holds a polling timer once the client has closed its sending side.
#[derive(Default)]
pub(super) struct Departure(Option<Pin<Box<Sleep>>>);

impl Departure {
    /// Fails if the client has reset the connection. Otherwise schedules a wake-up for the next check.
    pub(super) fn check(&mut self, stream: &TcpStream, cx: &mut Context<'_>) -> io::Result<()> {
        if self.0.is_none() && !has_ended(stream, cx)? {
            return Ok(());
        }
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep(CHECK_EVERY)));
        while timer.as_mut().poll(cx).is_ready() {
            stream.take_error()?.map_or(Ok(()), Err)?;
            timer.as_mut().reset(Instant::now() + CHECK_EVERY);
        }
        Ok(())
    }
}

/// Returns whether the client has closed its sending side. Makes no system call while nothing has arrived.
pub(super) fn has_ended(stream: &TcpStream, cx: &mut Context<'_>) -> io::Result<bool> {
    let Poll::Ready(unread) = stream.poll_peek(cx, &mut ReadBuf::new(&mut [0]))? else {
        return Ok(false);
    };
    // Check readiness too: unread bytes, such as TLS's closing alert, hide the end of input from a peek.
    let ready = || stream.ready(Interest::READABLE).now_or_never();
    Ok(unread == 0 || ready().transpose()?.is_some_and(|it| it.is_read_closed()))
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
        time::timeout,
    };

    use super::*;

    #[tokio::test]
    async fn a_write_tells_a_client_that_has_left_from_one_that_has_only_stopped_sending() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for has_left in [true, false] {
            let address = listener.local_addr().unwrap();
            let mut client = TcpStream::connect(address).await.unwrap();
            let (mut server, _) = listener.accept().await.unwrap();
            client.shutdown().await.unwrap();
            let (client, mut departure) = ((!has_left).then_some(client), Departure::default());
            server.write_all(b"answer").await.unwrap();
            let failed = poll_fn(|cx| match departure.check(&server, cx) {
                Ok(()) => Poll::Pending,
                Err(_) => Poll::Ready(()),
            });
            let wait = if has_left { 240 } else { 3 } * CHECK_EVERY;
            assert_eq!(timeout(wait, failed).await.is_ok(), has_left);
            if let Some(mut client) = client {
                drop(server);
                let mut answer = Vec::new();
                client.read_to_end(&mut answer).await.unwrap();
                assert_eq!(answer, b"answer");
            }
        }
    }
}
