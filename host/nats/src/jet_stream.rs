//! One NATS JetStream stream: its settings and its messages.
//!
//! Streams are looked up by subject. Each stream's name ends with a random number, so that a delayed request from a
//! stalled node cannot reach a newer stream with the same subjects.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, SystemTime},
};

use async_nats::{HeaderMap, Request};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_stream::StreamExt;

use super::{
    NatsCluster,
    cluster::{Fault, NO_MESSAGE, NO_STREAM, SIZE_REQUIRED, SUBJECT_TAKEN},
    lock,
    message::Message,
    random,
    syncing::Node,
};
use crate::{Error, ErrorKind, Result, wire::time_of};

/// The name of the only header that proglog itself defines.
const HEADER: &str = "Proglog";
/// How long to wait for more messages from a replica that has begun to answer.
const REPLICA_WAIT: Duration = Duration::from_millis(500);
/// A replica counts as running if the leader heard from it within this time. Replicas respond every second.
const HEARD_WITHIN: Duration = Duration::from_millis(1500);
/// No other leader can exist this soon after a majority responded: elections need at least four seconds of silence.
const LEADS_FOR: Duration = Duration::from_secs(3);
const READ_MESSAGES_MAX: u64 = 4096;
/// Caps the size limit of a metadata stream. Used only if the NATS account requires a limit on every stream.
const RESERVED_BYTES_MAX: u64 = 256 << 20;

pub(super) struct JetStream {
    pub(super) cluster: NatsCluster,
    pub(super) name: String,
    /// Whether the log is a stream of this process's server. If so, no other server is expected to hold its claim.
    pub(super) is_served: bool,
    /// Whether a joined server has just created the stream, and nobody else publishes to it yet.
    pub(super) is_new: bool,
    /// The prefix of all the stream's subjects, without the trailing dot.
    prefix: String,
    settled_term: Mutex<Option<Term>>,
}

/// A leader's Raft term. It is *settled* once all replicas follow that leader. Until then a paused or partitioned
/// former leader can still answer requests, and responses do not identify their sender.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Term {
    OfOnlyReplica,
    Since(SystemTime),
}

#[derive(Deserialize)]
pub(super) struct Status {
    pub(super) config: Value,
    pub(super) state: Sequences,
    cluster: Option<Replicas>,
    /// The current time on the leader, in RFC 3339 format.
    pub(super) ts: String,
    /// How many subjects match the request.
    #[serde(default)]
    total: usize,
}

impl Status {
    /// Returns whether the stream has only one replica. If such a stream fills up, it may store an incomplete batch.
    pub(super) fn is_single(&self) -> bool {
        self.config["num_replicas"] == 1
    }

    fn settled_term(&self) -> Option<Term> {
        let mut replicas = self.cluster.iter().flat_map(|it| &it.replicas);
        self.term().filter(|_| replicas.all(|it| it.current))
    }

    fn term(&self) -> Option<Term> {
        match self.is_single() {
            true => Some(Term::OfOnlyReplica),
            false => time_of(self.cluster.as_ref()?.leader_since.as_ref()?).map(Term::Since),
        }
    }
}

#[derive(Deserialize)]
pub(super) struct Sequences {
    pub(super) first_seq: u64,
    pub(super) last_seq: u64,
    /// When the last message was stored, in RFC 3339 format.
    #[serde(default)]
    pub(super) last_ts: String,
    #[serde(default)]
    messages: u64,
    /// The removed messages from `first_seq` to `last_seq`, if the request asks for them.
    #[serde(default)]
    deleted: Vec<u64>,
    /// The subjects that match the request, and how many messages each has.
    #[serde(default)]
    subjects: BTreeMap<String, u64>,
}

#[derive(Deserialize)]
struct Replicas {
    leader: Option<String>,
    leader_since: Option<String>,
    #[serde(default)]
    replicas: Vec<Replica>,
}

impl Replicas {
    /// Returns whether a majority has answered the leader recently enough to rule out another leader.
    fn follow_their_leader(&self) -> bool {
        let is_heard = |it: &&Replica| it.active > 0 && Duration::from_nanos(it.active) < LEADS_FOR;
        2 * self.replicas.iter().filter(is_heard).count() >= self.replicas.len()
    }
}

#[derive(Deserialize)]
struct Replica {
    name: String,
    /// Nanoseconds since the leader last heard from this replica, or 0 for never.
    #[serde(default)]
    active: u64,
    /// Whether the replica has caught up with the leader.
    #[serde(default)]
    current: bool,
}

#[derive(Deserialize)]
struct Names {
    streams: Option<Vec<String>>,
}

/// Returns the name of a stream whose subjects begin with `prefix`, without its number.
fn start_of_name(prefix: &str) -> String {
    let plain = prefix.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    format!("{plain:.80}")
}

/// Encodes any text as one token of a subject.
pub(super) fn token(text: &str) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'/');
    utf8_percent_encode(text, ENCODED).to_string()
}

/// Returns the numeric suffix for a new stream's name. Joined servers hash `prefix`, so that they all pick one name:
/// NATS may let concurrent requests create two differently named streams for the same subjects. Other clients pick a
/// random number.
pub(super) fn number_for(cluster: &NatsCluster, prefix: &str) -> u64 {
    // FNV-1a hash.
    let add = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    (cluster.member).map_or_else(random, |_| prefix.bytes().fold(0xcbf2_9ce4_8422_2325, add))
}

impl JetStream {
    pub(super) fn find(cluster: &NatsCluster, prefix: &str) -> Result<Option<Self>> {
        let name = cluster.retry(|| name_of(cluster, prefix))?;
        Ok(name.map(|name| Self::named(cluster, prefix, name)))
    }

    /// Returns whether the subjects of any stream begin with `start`. Reads the names of all streams.
    pub(super) fn exists_below(cluster: &NatsCluster, start: &str) -> Result<bool> {
        let (start_of_name, mut offset) = (start_of_name(start), 0);
        loop {
            let page = json!({"offset": offset});
            let page: Names = cluster.retry(|| cluster.api("STREAM.NAMES", &page))?;
            let names = page.streams.unwrap_or_default();
            if names.is_empty() {
                return Ok(false);
            }
            offset += names.len();
            // Different subjects can lead to the same start of a name.
            for name in names.iter().filter(|it| it.starts_with(&start_of_name)) {
                let info = || match cluster.api(&format!("STREAM.INFO.{name}"), &json!({})) {
                    Err(fault) if fault.is(NO_STREAM) => Ok(Value::Null),
                    info => info,
                };
                let subject = &cluster.retry(info)?["config"]["subjects"][0];
                if subject.as_str().is_some_and(|it| it.starts_with(start)) {
                    return Ok(true);
                }
            }
        }
    }

    /// Creates a stream from `config` plus the settings common to all streams. If another client creates the stream
    /// first, returns that stream. `number` is the name's suffix: see [`number_for`].
    pub(super) fn create(
        cluster: &NatsCluster,
        prefix: &str,
        number: u64,
        mut config: Value,
    ) -> Result<Self> {
        let name = format!("{}-{number:016x}", start_of_name(prefix));
        let options = &cluster.options;
        let is_cluster = cluster.client.server_info().cluster.is_some();
        config["name"] = json!(name);
        config["subjects"] = json!([format!("{prefix}.>")]);
        config["num_replicas"] = json!(options.replicas.unwrap_or(if is_cluster { 3 } else { 1 }));
        config["storage"] = json!(if options.in_memory { "memory" } else { "file" });
        config["allow_atomic"] = json!(true);
        let create = format!("STREAM.CREATE.{name}");
        let size = json!(options.bytes_max.map(|it| it.min(RESERVED_BYTES_MAX)));
        let mut refusal = None;
        let created = cluster.retry(|| {
            refusal = None;
            match cluster.api::<Value>(&create, &config) {
                Err(fault) if fault.is(SUBJECT_TAKEN) => {
                    name_of(cluster, prefix)?.ok_or_else(|| {
                        Fault::Transient(format!("another stream uses the subjects of {prefix}"))
                    })
                }
                Err(fault) if fault.is(&[SIZE_REQUIRED]) && config["max_bytes"] != size => {
                    config["max_bytes"] = size.clone();
                    config["discard"] = json!("new");
                    Err(Fault::Transient("the account requires a size".to_owned()))
                }
                Err(Fault::Api(error)) => match error.of_creation(&config) {
                    // Retry: the nodes of a cluster that has just started may not know each other yet.
                    error if error.kind() == ErrorKind::Unavailable => {
                        Err(Fault::Transient(refusal.insert(error).to_string()))
                    }
                    error => Err(error.into()),
                },
                created => created.map(|_| name.clone()),
            }
        });
        let name = created.map_err(|error| refusal.unwrap_or(error))?;
        Ok(Self::named(cluster, prefix, name))
    }

    fn named(cluster: &NatsCluster, prefix: &str, name: String) -> Self {
        Self {
            cluster: cluster.clone(),
            name,
            is_served: false,
            is_new: false,
            prefix: prefix.to_owned(),
            settled_term: Mutex::default(),
        }
    }

    /// Returns the number at the end of the stream's name.
    pub(super) fn number(&self) -> u64 {
        let number = self.name.rsplit('-').next().unwrap_or_default();
        u64::from_str_radix(number, 16).unwrap_or(0)
    }

    fn api<T: DeserializeOwned>(&self, call: &str, body: &Value) -> Result<T, Fault> {
        let call = format!("STREAM.{call}.{}", self.name);
        let answer = self.cluster.api(&call, body);
        answer.map_err(|fault| self.confirmed(fault))
    }

    /// Double-checks a "stream not found" error, because a node that has just started may not know the stream yet.
    fn confirmed(&self, fault: Fault) -> Fault {
        if !fault.is(NO_STREAM) {
            return fault;
        }
        match name_of(&self.cluster, &self.prefix) {
            Ok(Some(name)) if name == self.name => {
                Fault::Transient("a node is starting".to_owned())
            }
            Ok(_) => {
                let message = format!("the NATS stream {} was deleted; restart proglog", self.name);
                Error::new(ErrorKind::NotFound, message).into()
            }
            Err(fault) => fault,
        }
    }

    pub(super) fn status(&self) -> Result<Status, Fault> {
        self.status_for(&json!({}))
    }

    fn status_for(&self, request: &Value) -> Result<Status, Fault> {
        let status: Status = self.api("INFO", request)?;
        // Without a leader, the answer comes from a replica, which may be stale.
        let why = match &status.cluster {
            Some(Replicas { leader: None, .. }) => "the stream has no leader",
            // Distrust a leader without a majority: other servers may already be writing through its successor.
            Some(replicas) if self.cluster.member.is_some() && !replicas.follow_their_leader() => {
                "the stream's leader has no majority"
            }
            _ => {
                if let Some(term) = status.settled_term() {
                    *lock(&self.settled_term) = Some(term);
                }
                return Ok(status);
            }
        };
        Err(Fault::Transient(why.to_owned()))
    }

    /// Returns the latest term in which all replicas were seen to follow the leader.
    pub(super) fn settled_term(&self) -> Option<Term> {
        *lock(&self.settled_term)
    }

    /// Returns whether `settled` is still the current term. If so, no stale leader has answered since it was observed.
    pub(super) fn has_led_alone(&self, settled: Option<Term>) -> Result<bool, Fault> {
        let term = self.status()?.term();
        Ok(term.is_some() && term == settled)
    }

    /// Returns the nodes that store the stream.
    pub(super) fn nodes(&self, status: &Status) -> Vec<Node> {
        let running = |name| Node {
            name,
            is_running: true,
        };
        let Some(nodes) = &status.cluster else {
            return vec![running(self.cluster.client.server_info().server_name)];
        };
        let followers = nodes.replicas.iter().map(|it| Node {
            name: it.name.clone(),
            is_running: it.active > 0 && Duration::from_nanos(it.active) < HEARD_WITHIN,
        });
        followers.chain(nodes.leader.clone().map(running)).collect()
    }

    /// Returns the subjects that match `filter` and hold a message, even a damaged message.
    pub(super) fn subjects(&self, filter: &str) -> Result<Vec<String>, Fault> {
        let mut all = Vec::new();
        loop {
            let request = json!({"subjects_filter": self.subject(filter), "offset": all.len()});
            let status = self.status_for(&request)?;
            let found = status.state.subjects.into_keys();
            let is_last = found.len() == 0 || all.len() + found.len() >= status.total;
            all.extend(found.map(|subject| self.after_prefix(&subject)));
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Returns whether NATS counts the message at `sequence` as stored. If it cannot be read, it is then damaged.
    pub(super) fn counts(&self, sequence: u64) -> Result<bool, Fault> {
        let state = self.status_for(&json!({"deleted_details": true}))?.state;
        let is_complete =
            state.first_seq + state.messages + state.deleted.len() as u64 > state.last_seq;
        Ok(is_complete && sequence >= state.first_seq && !state.deleted.contains(&sequence))
    }

    /// Returns the only message of a subject. If the leader's copy is damaged, JetStream reports the message as
    /// missing. In that case, asks the leader to step down, so that a retry reaches another node.
    pub(super) fn only(&self, subject: &str) -> Result<Option<Message>, Fault> {
        let found = self.next(1, subject)?;
        if found.is_some() || self.subjects(subject)?.is_empty() {
            return Ok(found);
        }
        // Read again: the message may have been published between the two requests above.
        if let Some(found) = self.next(1, subject)? {
            return Ok(Some(found));
        }
        let (subject, name) = (self.subject(subject), &self.name);
        if self.status()?.is_single() {
            let message = format!(
                "the message {subject} in the NATS stream {name} is damaged; restore the node's store from a backup"
            );
            return Err(Error::new(ErrorKind::Corrupt, message).into());
        }
        self.api::<Value>("LEADER.STEPDOWN", &json!({}))?;
        Err(Fault::Transient(format!(
            "{subject} is damaged on the leader"
        )))
    }

    /// Asks the leader for the first message at or after `sequence` that matches `subject`.
    pub(super) fn next(&self, sequence: u64, subject: &str) -> Result<Option<Message>, Fault> {
        self.get(&json!({"seq": sequence, "next_by_subj": self.subject(subject)}))
    }

    /// Asks the leader for the last message that matches `subject`.
    pub(super) fn last(&self, subject: &str) -> Result<Option<Message>, Fault> {
        self.get(&json!({"last_by_subj": self.subject(subject)}))
    }

    fn get(&self, request: &Value) -> Result<Option<Message>, Fault> {
        #[derive(Deserialize)]
        struct Answer {
            message: Encoded,
        }
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Encoded {
            seq: u64,
            subject: String,
            hdrs: String,
            data: String,
        }
        let Answer { message } = match self.api("MSG.GET", request) {
            Err(fault) if fault.is(NO_MESSAGE) => return Ok(None),
            answer => answer?,
        };
        let decoded = |text| {
            let decoded = BASE64_STANDARD.decode(text);
            decoded.map_err(|error| Fault::Transient(format!("the response is invalid: {error}")))
        };
        let headers = String::from_utf8_lossy(&decoded(&message.hdrs)?).into_owned();
        let mut lines = headers.lines();
        let header = lines.find_map(|line| line.strip_prefix(HEADER)?.strip_prefix(':'));
        Ok(Some(Message {
            sequence: message.seq,
            subject: self.after_prefix(&message.subject),
            header: header.unwrap_or_default().trim().to_owned(),
            payload: decoded(&message.data)?.into(),
        }))
    }

    /// Asks any replica for one message. This is much faster than [`JetStream::next`], but returns `None` if the
    /// replica is behind.
    pub(super) fn of_replica(&self, sequence: u64) -> Option<Message> {
        let (client, hedging) = (&self.cluster.client, &self.cluster.hedging);
        let ask = || async {
            let mut request = Request::new().timeout(None);
            // Use a slower, dedicated inbox if a node may hang: the shared inbox leaks unanswered requests.
            if hedging.suspects_a_node() {
                request = request.inbox(client.new_inbox());
            }
            let request = request.payload(format!("{{\"seq\":{sequence}}}").into());
            client.send_request(self.direct_get(), request).await.ok()
        };
        self.direct_message(self.cluster.run(hedging.first(ask))??)
    }

    /// Like [`JetStream::of_replica`], for about `bytes_max` bytes of messages, starting at `sequence`.
    pub(super) fn next_of_replica(&self, sequence: u64, bytes_max: usize) -> Vec<Message> {
        if bytes_max <= 1 {
            return Vec::from_iter(self.of_replica(sequence));
        }
        let client = &self.cluster.client;
        let request = json!({"seq": sequence, "batch": READ_MESSAGES_MAX, "max_bytes": bytes_max});
        let ask = || async {
            let inbox = client.new_inbox();
            let mut answers = client.subscribe(inbox.clone()).await.ok()?;
            let request = request.to_string().into();
            let asked = client.publish_with_reply(self.direct_get(), inbox, request);
            asked.await.ok()?;
            Some((answers.next().await?, answers))
        };
        let mut messages = Vec::new();
        self.cluster.run(async {
            let (mut answer, mut answers) = self.cluster.hedging.first(ask).await??;
            while let Some(message) = self.direct_message(answer) {
                messages.push(message);
                answer = timeout(REPLICA_WAIT, answers.next()).await.ok()??;
            }
            Some(())
        });
        messages
    }

    /// Reads the messages from `sequence` on that match `filter`, through a temporary consumer. May stop early if the
    /// consumer's replica is behind, or after any failure.
    pub(super) fn consume(&self, sequence: u64, filter: &str) -> Vec<Message> {
        let (cluster, mut messages) = (&self.cluster, Vec::new());
        let inbox = cluster.client.new_inbox();
        // NATS deletes the consumer a few seconds after its subscription ends.
        let request = json!({"stream_name": self.name, "config": {
            "deliver_subject": inbox, "filter_subject": self.subject(filter), "ack_policy": "none",
            "deliver_policy": "by_start_sequence", "opt_start_seq": sequence, "num_replicas": 1, "mem_storage": true,
        }});
        let mut receive = || {
            let mut delivered = cluster
                .wait(REPLICA_WAIT, cluster.client.subscribe(inbox.clone()))?
                .ok()?;
            let created: Value = cluster
                .api(&format!("CONSUMER.CREATE.{}", self.name), &request)
                .ok()?;
            let sent = created["delivered"]["consumer_seq"].as_u64()?;
            for number in 1..=sent + created["num_pending"].as_u64()? {
                let message = cluster.wait(REPLICA_WAIT, delivered.next())??;
                // Parse the stream and consumer sequences from the acknowledgement subject. In the subject's longer
                // form, a domain and an account precede them.
                let tokens = Vec::from_iter(message.reply.as_ref()?.split('.'));
                let at = if tokens.len() == 9 { 5 } else { 7 };
                let parse = |at: usize| tokens.get(at)?.parse::<u64>().ok();
                let header = message.headers.as_ref().and_then(|it| it.get_last(HEADER));
                messages.push(Message {
                    sequence: parse(at).filter(|_| parse(at + 1) == Some(number))?,
                    subject: self.after_prefix(&message.subject),
                    header: header.map(ToString::to_string).unwrap_or_default(),
                    payload: message.payload.clone(),
                });
            }
            Some(())
        };
        receive();
        messages
    }

    fn direct_get(&self) -> String {
        format!("$JS.API.DIRECT.GET.{}", self.name)
    }

    /// Parses a direct-get response. Returns `None` for a status message, which means "not found" or "end of batch".
    fn direct_message(&self, answer: async_nats::Message) -> Option<Message> {
        let headers = answer.headers.filter(|_| answer.status.is_none())?;
        let text = |name: &str| headers.get_last(name).map_or("", |it| it.as_str());
        Some(Message {
            sequence: text("Nats-Sequence").parse().ok()?,
            subject: self.after_prefix(text("Nats-Subject")),
            header: text(HEADER).to_owned(),
            payload: answer.payload,
        })
    }

    /// Publishes `messages` only if the stream's last sequence is `last`.
    pub(super) fn publish_after(&self, messages: &[Message], last: u64) -> Result<u64, Fault> {
        let last = last.to_string();
        self.publish_if(messages, &[("Nats-Expected-Last-Sequence", &last)])
    }

    /// Publishes messages atomically, with JetStream's precondition headers. Returns the sequence of the last message.
    pub(super) fn publish_if(
        &self,
        messages: &[Message],
        condition: &[(&'static str, &str)],
    ) -> Result<u64, Fault> {
        #[derive(Deserialize)]
        struct Acknowledged {
            seq: Option<u64>,
        }
        let batch = random();
        let mut last = None;
        for (message, number) in messages.iter().zip(1_usize..) {
            let mut headers = HeaderMap::new();
            headers.insert(HEADER, message.header.as_str());
            if number == 1 {
                for &(name, value) in condition {
                    headers.insert(name, value);
                }
                headers.insert("Nats-Expected-Stream", self.name.as_str());
            }
            if messages.len() > 1 {
                headers.insert("Nats-Batch-Id", batch.to_string());
                headers.insert("Nats-Batch-Sequence", number.to_string());
                if number == messages.len() {
                    headers.insert("Nats-Batch-Commit", "1");
                }
            }
            let (subject, payload) = (self.subject(&message.subject), message.payload.clone());
            let answer = self.cluster.request(subject, Some(headers), payload);
            let Acknowledged { seq } = answer.map_err(|fault| self.confirmed(fault))?;
            last = seq;
        }
        last.ok_or_else(|| {
            Fault::Transient("the acknowledgement has no sequence number".to_owned())
        })
    }

    /// Removes the messages with a sequence lower than `below`. If `subject` is given, removes only matching messages.
    pub(super) fn purge(&self, below: u64, subject: Option<&str>) -> Result<()> {
        // Skip the request: there is nothing to remove, and JetStream would treat 0 as "purge everything".
        if below <= 1 {
            return Ok(());
        }
        let request = json!({"seq": below, "filter": subject.map(|it| self.subject(it))});
        let purge = || self.api::<Value>("PURGE", &request);
        self.cluster.retry(purge).map(drop)
    }

    pub(super) fn delete_message(&self, sequence: u64) -> Result<(), Fault> {
        self.api::<Value>("MSG.DELETE", &json!({"seq": sequence, "no_erase": true}))
            .map(drop)
    }

    pub(super) fn delete(&self) -> Result<()> {
        let delete = || self.api::<Value>("DELETE", &json!({}));
        match self.cluster.retry(delete) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) fn subject(&self, after_prefix: &str) -> String {
        format!("{}.{after_prefix}", self.prefix)
    }

    fn after_prefix(&self, subject: &str) -> String {
        let rest = subject.get(self.prefix.len() + 1..);
        rest.unwrap_or_default().to_owned()
    }
}

fn name_of(cluster: &NatsCluster, prefix: &str) -> Result<Option<String>, Fault> {
    let names: Names = cluster.api("STREAM.NAMES", &json!({"subject": format!("{prefix}.>")}))?;
    match names.streams.and_then(|mut names| names.pop()) {
        Some(name) if !name.starts_with("proglog-") => {
            let message = format!(
                "the NATS stream {name} already uses the subjects of {prefix}; narrow its subjects, or use another account"
            );
            Err(Error::new(ErrorKind::Unsupported, message).into())
        }
        name => Ok(name),
    }
}
