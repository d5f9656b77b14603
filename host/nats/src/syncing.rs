//! Checks whether the NATS nodes sync each write before acknowledging it. By default they sync every two minutes. Only
//! their monitoring ports report this setting.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::{NatsOptions, lock};
use crate::{Error, ErrorKind, Result};

const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// Replaces [`ANSWER_WAIT`] for a port that did not answer last time, so that a hung node does not delay opening a log.
const SILENT_WAIT: Duration = Duration::from_millis(50);
/// How long successful answers are cached, so that opening a log need not query every node.
const ANSWERS_CACHED: Duration = Duration::from_secs(60);

/// The latest responses from the monitoring ports, and when they were received.
#[derive(Default)]
pub(super) struct Monitors(Mutex<Option<(Instant, Answers)>>);

/// A node that stores a stream.
pub(super) struct Node {
    pub(super) name: String,
    /// Whether the leader has heard from this node recently.
    pub(super) is_running: bool,
}

#[derive(Default)]
struct Answers {
    /// The names of the nodes that sync every write.
    syncing: Vec<String>,
    /// The URLs that did not answer.
    silent: Vec<String>,
}

impl Monitors {
    /// Fails unless these nodes sync every write. A minority of them may be down.
    pub(super) fn check(&self, options: &NatsOptions, nodes: &[Node]) -> Result<()> {
        if options.monitors.is_empty() {
            return match options.assume_synced {
                true => Ok(()),
                false => Err(unsupported(
                    "NATS acknowledges unsynced records unless every node has `sync_interval: always`; give \
                     --nats-monitor with the nodes' monitoring URLs to check that, or --nats-assume-synced",
                )),
            };
        }
        let mut last = lock(&self.0);
        if let Some((time, answers)) = &mut *last {
            if time.elapsed() >= ANSWERS_CACHED {
                *answers = Answers::ask(&options.monitors, &answers.silent)?;
                *time = Instant::now();
            }
            if answers.cover(nodes).is_ok() {
                return Ok(());
            }
        }
        let answers = Answers::ask(&options.monitors, &[])?;
        last.insert((Instant::now(), answers)).1.cover(nodes)
    }
}

impl Answers {
    fn ask(urls: &[String], silent: &[String]) -> Result<Self> {
        let mut answers = Self::default();
        for url in urls {
            let agent = crate::remote::agent(url, &crate::RemoteAccess::default());
            let agent = agent.map_err(|error| {
                Error::new(ErrorKind::Unavailable, format!("--nats-monitor: {error}"))
            })?;
            let base = url.trim_end_matches('/');
            // Strip credentials, because the URL appears in messages.
            let url = url.rsplit('@').next().unwrap_or_default();
            let time = match silent.iter().any(|it| it == url) {
                true => SILENT_WAIT,
                false => ANSWER_WAIT,
            };
            let get = |page: &str| -> Value {
                let request = agent.get(format!("{base}/{page}"));
                let request = request.config().timeout_global(Some(time)).build();
                let body = request.call().and_then(|it| it.into_body().read_to_vec());
                serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default()
            };
            let node = get("varz");
            let mut config = node["jetstream"]["config"].clone();
            // A node keeps the settings of its first `varz` for good, and these lack JetStream if it was still starting.
            if node["server_name"].is_string() && config.is_null() {
                let jet_stream = get("jsz");
                if jet_stream["disabled"] != true {
                    config = jet_stream["config"].clone();
                }
            }
            match node["server_name"].as_str().filter(|_| config.is_object()) {
                None => answers.silent.push(url.to_owned()),
                Some(name) if config["sync_always"] == true => answers.syncing.push(name.into()),
                Some(_) => {
                    return Err(unsupported(&format!(
                        "the NATS node at {url} acknowledges records before they are synced; set `sync_interval: \
                         always` in its `jetstream` block, or append with --durability written (in a URL: ?durability=written)"
                    )));
                }
            }
        }
        Ok(answers)
    }

    fn cover(&self, nodes: &[Node]) -> Result<()> {
        let unknown = nodes.iter().filter(|it| !self.syncing.contains(&it.name));
        let is_one_running = unknown.clone().any(|node| node.is_running);
        let unknown: Vec<&str> = unknown.map(|node| node.name.as_str()).collect();
        if unknown.len() > self.silent.len() {
            return Err(unsupported(&format!(
                "--nats-monitor has no URL for {}; give one URL for each node that stores the log",
                unknown.join(", ")
            )));
        }
        if self.syncing.is_empty()
            || is_one_running
            || (!unknown.is_empty() && unknown.len() * 2 >= nodes.len())
        {
            let message = format!(
                "no NATS node answers at {}; check that the node is running, and that this is its monitoring URL, \
                 such as http://HOST:8222",
                self.silent.join(", ")
            );
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(())
    }
}

fn unsupported(message: &str) -> Error {
    Error::new(ErrorKind::Unsupported, message)
}
