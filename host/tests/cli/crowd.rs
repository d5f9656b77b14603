//! Keeps many streams of a server busy, so that the server uses its journal.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Mutex, RwLock,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

use proglog::{Log, Options};
use proglog_harness::eventually;
use ureq::http::{Method, Request};

use crate::served::{JSON, Site};

/// The count of acknowledged messages, keyed by stream number and then by client number.
pub(crate) type Acknowledged = BTreeMap<u64, BTreeMap<u64, u64>>;

/// Clients that append to random streams, creating each stream on first use. Each client is a producer that sends
/// `"CLIENT-0"`, `"CLIENT-1"` and so on to each stream, and retries every request until it is answered.
pub(crate) struct Crowd {
    streams: u64,
    url: RwLock<String>,
    acknowledged: Mutex<Acknowledged>,
    is_over: AtomicBool,
}

impl Crowd {
    /// Runs `work` while the clients append. Every request is answered before this returns.
    pub(crate) fn during(
        site: &mut Site,
        clients: u64,
        streams: u64,
        work: impl FnOnce(&mut Site, &Self),
    ) -> Acknowledged {
        /// Stops the clients when dropped, even if `work` panics.
        struct Ending<'a>(&'a AtomicBool);
        impl Drop for Ending<'_> {
            fn drop(&mut self) {
                self.0.store(true, SeqCst);
            }
        }
        let crowd = &Self {
            streams,
            url: RwLock::new(site.served().url.clone()),
            acknowledged: Mutex::default(),
            is_over: AtomicBool::new(false),
        };
        thread::scope(|scope| {
            let _ending = Ending(&crowd.is_over);
            for client in 0..clients {
                scope.spawn(move || crowd.append(client));
            }
            work(site, crowd);
        });
        crowd.acknowledged()
    }

    pub(crate) fn acknowledged(&self) -> Acknowledged {
        self.acknowledged.lock().unwrap().clone()
    }

    /// Calls `restart`, which replaces the server, and sends the clients to the new one.
    pub(crate) fn move_on(&self, site: &mut Site, restart: impl FnOnce(&mut Site)) {
        // Hold new requests back: another test's server may get the old port.
        let mut url = self.url.write().unwrap();
        restart(site);
        url.clone_from(&site.served().url);
    }

    fn append(&self, client: u64) {
        let config = ureq::Agent::config_builder().http_status_as_error(false);
        let agent: ureq::Agent = config.build().into();
        let mut random = client;
        while !self.is_over.load(SeqCst) {
            let stream = next_random(&mut random) % self.streams;
            let seq = (self.acknowledged.lock().unwrap().get(&stream))
                .map(|clients| clients.get(&client).copied().unwrap_or(0));
            let send = |method: Method, seq: Option<u64>| {
                self.send(&agent, stream, |url| {
                    let request = Request::builder().method(&method).uri(url);
                    let request = request.header(JSON.0, JSON.1);
                    let Some(seq) = seq else {
                        return request.body(String::new()).unwrap();
                    };
                    let request = request
                        .header("producer-id", client)
                        .header("producer-epoch", 0)
                        .header("producer-seq", seq);
                    request.body(format!("\"{client}-{seq}\"")).unwrap()
                })
            };
            let Some(seq) = seq else {
                assert!(matches!(send(Method::PUT, None), 200 | 201));
                self.acknowledged.lock().unwrap().entry(stream).or_default();
                continue;
            };
            // The server must also recognize a retry that comes late, perhaps after a restart.
            if seq > 0 && next_random(&mut random).is_multiple_of(8) {
                assert_eq!(send(Method::POST, Some(seq - 1)), 204);
            }
            assert!(matches!(send(Method::POST, Some(seq)), 200 | 204));
            let mut acknowledged = self.acknowledged.lock().unwrap();
            acknowledged
                .entry(stream)
                .or_default()
                .insert(client, seq + 1);
        }
    }

    /// Sends a request until a server answers it, and returns the status.
    fn send(
        &self,
        agent: &ureq::Agent,
        stream: u64,
        request: impl Fn(String) -> Request<String>,
    ) -> u16 {
        eventually("an answer", || {
            let url = self.url.read().unwrap().clone();
            let mut answer = agent
                .run(request(format!("{url}/v1/stream/s{stream}")))
                .ok()?;
            let body = answer.body_mut().read_to_string().ok()?;
            let status = answer.status().as_u16();
            assert!(status < 300 || status == 503, "s{stream}: {status} {body}");
            (status != 503).then_some(status)
        })
    }
}

pub(crate) fn next_random(state: &mut u64) -> u64 {
    *state = state
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1);
    *state >> 33
}

/// Returns the messages in the files of a stream of JSON strings.
pub(crate) fn stored(server: &Path, stream: &str) -> Vec<String> {
    let directory = server.join("streams").join(stream);
    let log = Log::open_read_only(directory, Options::new().as_stored()).unwrap();
    let values = log
        .scan(..)
        .map(|it| serde_json::from_slice(it.unwrap().value()));
    values.map(Result::unwrap).collect()
}

/// Counts `messages` by client. Checks that each client's messages are in order, with none missing or repeated.
#[track_caller]
pub(crate) fn counted(messages: &[String]) -> BTreeMap<u64, u64> {
    let mut counts = BTreeMap::new();
    for message in messages {
        let (client, seq) = message.split_once('-').unwrap();
        let count = counts.entry(client.parse().unwrap()).or_insert(0);
        assert_eq!(seq.parse(), Ok(*count), "{messages:?}");
        *count += 1;
    }
    counts
}

/// Checks that the streams' files contain at least the `acknowledged` messages.
#[track_caller]
pub(crate) fn assert_stored(server: &Path, acknowledged: &Acknowledged) {
    for (stream, clients) in acknowledged {
        let found = counted(&stored(server, &format!("s{stream}")));
        let has_all = clients
            .iter()
            .all(|(client, count)| found.get(client) >= Some(count));
        assert!(has_all, "s{stream} has {found:?} of {clients:?}");
    }
}
