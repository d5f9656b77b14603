//! Allows only one writer per log, like the lock on a log directory.
//!
//! The current writer replies to requests on a per-log subject. A new writer first sends a request there, and gives up
//! if it gets a reply. A writer that is killed or disconnected stops replying, so no lease has to expire. Data safety
//! does not depend on claims: see [`super::writer`].

use std::{future::pending, time::Duration};

use bytes::Bytes;
use tokio::{sync::oneshot, task::JoinHandle, time::sleep};
use tokio_stream::StreamExt;

use super::{NatsCluster, cluster::Fault, jet_stream::JetStream};
use crate::{Error, ErrorKind, random};

const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// A shorter [`ANSWER_WAIT`], used while a wildcard subscriber exists. NATS then cannot report "no responders", so
/// every request for an unclaimed log waits until it times out.
const OBSERVED_WAIT: Duration = Duration::from_millis(250);

/// A joined server's reply to a claim request. Other writers send an empty reply.
const JOINED: &[u8] = b"joined";

/// The right to write to a log. Dropping the claim releases it.
pub(super) struct Claim {
    /// Whether the claim request timed out, so that an unresponsive writer may still be connected.
    pub(super) has_silent_rival: bool,
    cluster: NatsCluster,
    release: Option<oneshot::Sender<()>>,
    answering: JoinHandle<()>,
}

impl Claim {
    /// Returns whether joined servers have claimed a log.
    pub(super) fn is_shared(stream: &JetStream) -> bool {
        ask(stream).flatten().is_some_and(|it| it == JOINED)
    }

    /// Claims a log. Joined servers share their claim; any other writer's claim is exclusive.
    pub(super) fn take(stream: &JetStream) -> Result<Self, Fault> {
        let own: &[u8] = stream.cluster.member.map_or(b"", |_| JOINED);
        let (cluster, client) = (stream.cluster.clone(), stream.cluster.client.clone());
        let (subject, answer) = (subject(stream), ask(stream));
        if let Some(Some(answer)) = &answer
            && (own != JOINED || *answer != JOINED)
        {
            let rival = match (own, &**answer) {
                (_, JOINED) => {
                    "servers with --join; give --join too, use a server's URL, or stop them first"
                }
                (JOINED, _) => "a writer without --join; stop it first",
                _ => "another writer; stop it first",
            };
            let message = format!("the NATS stream {} is in use by {rival}", stream.name);
            return Err(Error::new(ErrorKind::Locked, message).into());
        }
        let (release, mut released) = oneshot::channel();
        let answering = cluster.wait(ANSWER_WAIT, async {
            let mut questions = client.subscribe(subject).await.ok()?;
            // Ignore errors in this task: they mean that the connection is down, so no requests can arrive.
            Some(tokio::spawn(async move {
                loop {
                    tokio::select! {
                        _ = &mut released => break,
                        Some(question) = questions.next() => if let Some(reply) = question.reply {
                            let _ = client.publish(reply, Bytes::from_static(own)).await;
                        },
                    }
                }
                let _ = questions.unsubscribe().await;
            }))
        });
        let unreachable = || Fault::Transient("no node can be reached".to_owned());
        Ok(Self {
            has_silent_rival: answer.is_none(),
            answering: answering.flatten().ok_or_else(unreachable)?,
            release: Some(release),
            cluster,
        })
    }
}

fn subject(stream: &JetStream) -> String {
    format!("proglog.writer.{}", stream.name)
}

/// Returns the reply of the log's writer, `Some(None)` if there is no writer, and `None` on a timeout.
fn ask(stream: &JetStream) -> Option<Option<Bytes>> {
    let asked = async {
        tokio::select! {
            biased;
            answer = stream.cluster.client.request(subject(stream), Bytes::new()) => {
                Some(answer.ok().map(|it| it.payload))
            }
            () = only_observers_listen(stream) => None,
        }
    };
    stream.cluster.wait(ANSWER_WAIT, asked).flatten()
}

/// Completes if a request went unanswered because of a wildcard subscriber, such as `nats sub ">"`. Any subscriber
/// keeps NATS from reporting that there is no writer.
async fn only_observers_listen(stream: &JetStream) {
    let (client, name) = (&stream.cluster.client, &stream.name);
    sleep(stream.cluster.hedging.delay()).await;
    // Probe a random subject, which only a wildcard subscriber can match. A node answers in order, so without such a
    // subscriber, "no responders" arrives before the stream info.
    let is_observed = tokio::select! {
        biased;
        _ = client.request(format!("proglog.writer.{}", random()), Bytes::new()) => false,
        answer = client.request(format!("$JS.API.STREAM.INFO.{name}"), Bytes::new()) => answer.is_ok(),
    };
    if !is_observed {
        pending().await
    } else if !stream.is_served {
        sleep(OBSERVED_WAIT).await;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.release = None;
        self.cluster.wait(ANSWER_WAIT, &mut self.answering);
    }
}
