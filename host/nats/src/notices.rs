//! Announces changes to a log over core NATS (not JetStream). Notices may be lost, so they serve only as wake-ups.

use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;

use crate::{
    NatsCluster, STREAMS,
    jet_stream::{JetStream, token},
};

/// The timeout for sending a notice. Sending only queues it, so this expires only if no node is reachable.
const SEND_WAIT: Duration = Duration::from_millis(100);
const SUBSCRIBE_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Notice {
    /// The log's NATS stream now ends at this sequence.
    Published(u64),
    /// Records were removed, a metadata file has changed, or the log was erased.
    Metadata,
    /// The sender is waiting for its turn to publish. The value is its ticket number: see [`crate::turns`].
    Waiting(u64),
    /// The sender has finished its turn, and gives up its ticket.
    Done,
}

/// The notices of one log, on the subject `proglog.changed.SERVER.LOG`.
pub(super) struct Notices {
    cluster: NatsCluster,
    /// The subject without its last token.
    prefix: String,
    log: String,
}

/// A subscription to notices. Dropping it unsubscribes.
pub(super) struct Watch(JoinHandle<()>);

impl Notices {
    pub(super) fn of(cluster: &NatsCluster, log: &str) -> Self {
        let log = token(log);
        let server = log.split(&format!("/{STREAMS}/")).next();
        Self {
            cluster: cluster.clone(),
            prefix: format!("proglog.changed.{}", server.unwrap_or_default()),
            log,
        }
    }

    pub(super) fn of_stream(stream: &JetStream) -> Self {
        let subject = stream.subject("");
        let log = subject.split('.').nth(2).unwrap_or_default();
        Self::of(&stream.cluster, &decoded(log))
    }

    pub(super) fn send(&self, notice: Notice) {
        let (kind, number) = match notice {
            Notice::Published(sequence) => ("published", sequence),
            Notice::Metadata => ("metadata", 0),
            Notice::Waiting(ticket) => ("waiting", ticket),
            Notice::Done => ("done", 0),
        };
        let (cluster, subject) = (&self.cluster, format!("{}.{}", self.prefix, self.log));
        let text = format!("{} {kind} {number}", cluster.member.unwrap_or(0));
        cluster.wait(SEND_WAIT, cluster.client.publish(subject, text.into()));
    }

    /// Calls `receive` with the log's name, the sender and the notice. `receive` must not block. A joined server does
    /// not receive its own notices. Returns `None` if no node can be reached.
    pub(super) fn watch(
        &self,
        with_streams: bool,
        receive: impl Fn(&str, u64, Notice) + Send + 'static,
    ) -> Option<Watch> {
        let (cluster, own) = (&self.cluster, self.cluster.member);
        let log = if with_streams { "*" } else { &self.log };
        let watching = cluster.wait(SUBSCRIBE_WAIT, async {
            let subject = format!("{}.{log}", self.prefix);
            let mut messages = cluster.client.subscribe(subject).await.ok()?;
            Some(Watch(tokio::spawn(async move {
                while let Some(message) = messages.next().await {
                    let log = message.subject.rsplit('.').next().unwrap_or_default();
                    match parse(&message.payload) {
                        Some((sender, notice)) if Some(sender) != own => {
                            receive(&decoded(log), sender, notice);
                        }
                        _ => {}
                    }
                }
            })))
        });
        watching.flatten()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn parse(payload: &[u8]) -> Option<(u64, Notice)> {
    let mut words = str::from_utf8(payload).ok()?.split(' ');
    let (sender, kind) = (words.next()?.parse().ok()?, words.next()?);
    let notice = match (kind, words.next()?.parse().ok()?) {
        ("published", sequence) => Notice::Published(sequence),
        ("metadata", _) => Notice::Metadata,
        ("waiting", ticket) => Notice::Waiting(ticket),
        ("done", _) => Notice::Done,
        _ => return None,
    };
    Some((sender, notice))
}

/// The inverse of [`token`].
pub(super) fn decoded(token: &str) -> String {
    percent_decode_str(token).decode_utf8_lossy().into_owned()
}
