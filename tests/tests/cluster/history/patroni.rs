//! Three PostgreSQL nodes under Patroni, of which one is a synchronous standby. tests/patroni has their settings.

use std::{
    array, thread,
    time::{Duration, Instant},
};

use proglog_harness::wait_until;
use serde_json::Value;

use super::{
    relay::Relay,
    storage::{FAULTS, Fault, Storage},
};
use crate::{
    nodes::free_port,
    postgres::{Postgres, Script},
    store::Store,
};

/// A standby that does not follow the primary within this time gets a new copy of its data.
const FOLLOW_WAIT: Duration = Duration::from_secs(30);

pub(super) struct Patroni {
    members: [Member; 3],
    /// The primary that the current fault has deposed.
    deposed: Option<usize>,
    _etcd: Script,
}

struct Member {
    postgres: Postgres,
    api_port: u16,
    /// Three relays: from this member to etcd, and from the other members to its PostgreSQL and to its Patroni API.
    relays: [Relay; 3],
}

impl Patroni {
    pub(super) fn start() -> Self {
        let (etcd_port, password) = (free_port(), fastrand::u128(..));
        let ports = [etcd_port, free_port()].map(|it| it.to_string());
        let (_etcd, _) = Script::start("patroni", &["etcd", &ports[0], &ports[1]]);
        let members = array::from_fn(|number| {
            let (port, api_port) = (free_port(), free_port());
            let relays = [etcd_port, port, api_port].map(Relay::to);
            let [etcd, public, api] = relays.each_ref().map(|it| it.port);
            let words =
                format!("node n{number} {password} {etcd} {port} {public} {api_port} {api}");
            Member {
                postgres: Postgres::start_script("patroni", &Vec::from_iter(words.split(' '))),
                api_port,
                relays,
            }
        });
        let patroni = Self {
            members,
            deposed: None,
            _etcd,
        };
        patroni.wait_until_healthy();
        patroni
    }

    fn wait_for_primary(&self, except: Option<usize>) -> usize {
        let mut primary = None;
        wait_until("there is a primary", || {
            let is_primary = |status: Value| status["xlog"]["location"].is_u64();
            let mut members = (0..3).filter(|&it| Some(it) != except);
            primary = members.find(|&it| is_primary(self.members[it].ask("primary")));
            primary.is_some()
        });
        primary.unwrap()
    }

    fn wait_for_standbys(&self, except: Option<usize>) {
        let mut deadline = Some(Instant::now() + FOLLOW_WAIT);
        wait_until("the standbys follow", || {
            let leader = self.wait_for_primary(except);
            let status = self.members[leader].ask("primary");
            let follows = |node: usize| {
                let mut standbys = (0..2).map(|it| &status["replication"][it]);
                standbys.any(|it| {
                    it["application_name"] == format!("n{node}") && it["state"] == "streaming"
                })
            };
            let astray = Vec::from_iter(
                (0..3).filter(|&it| it != leader && Some(it) != except && !follows(it)),
            );
            if deadline.take_if(|it| *it < Instant::now()).is_some() {
                // An asynchronous standby that was ahead of the new primary cannot follow it.
                for &node in &astray {
                    self.members[node].postgres.control("replace");
                }
            }
            astray.is_empty()
        });
    }
}

impl Member {
    /// Asks Patroni's API. Returns null unless the status is 200.
    fn ask(&self, path: &str) -> Value {
        // Throttle polling, so that it does not overload Patroni.
        thread::sleep(Duration::from_millis(100));
        let answer = ureq::get(format!("http://127.0.0.1:{}/{path}", self.api_port)).call();
        let body = answer.and_then(|it| it.into_body().read_to_vec());
        serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default()
    }

    fn cut(&self, is_cut: bool) {
        self.relays.iter().for_each(|it| it.cut(is_cut));
    }
}

impl Storage for Patroni {
    fn store(&self) -> &dyn Store {
        &self.members[0].postgres
    }

    fn ports(&self) -> Vec<u16> {
        self.members.iter().map(|it| it.postgres.port()).collect()
    }

    fn url(&self, relays: &[Relay]) -> String {
        self.members[0].postgres.url(relays)
    }

    fn leader(&self) -> usize {
        self.wait_for_primary(None)
    }

    fn leader_faults(&self) -> &'static [Fault] {
        &FAULTS
    }

    fn begin(&mut self, node: usize, fault: Fault) {
        self.deposed = (self.leader() == node).then_some(node);
        let (member, began) = (&self.members[node], Instant::now());
        match fault {
            Fault::Killed => drop(member.postgres.control("crash")),
            Fault::Stopped => drop(member.postgres.control("pause")),
            Fault::CutOff => member.cut(true),
        }
        match self.deposed {
            Some(_) => {
                let primary = self.wait_for_primary(self.deposed);
                println!(
                    "node {primary} is the primary after {:.1?}",
                    began.elapsed()
                );
                // Nothing is committed without a standby.
                self.wait_for_standbys(self.deposed);
            }
            None => thread::sleep(Duration::from_secs(9)),
        }
    }

    fn end(&mut self, node: usize, fault: Fault) {
        let (member, began) = (&self.members[node], Instant::now());
        match fault {
            Fault::Killed => drop(member.postgres.control("start")),
            Fault::Stopped => drop(member.postgres.control("resume")),
            Fault::CutOff => member.cut(false),
        }
        if self.deposed.take().is_some() {
            wait_until("the deposed primary steps down", || {
                member.postgres.control("role") != "primary"
            });
            println!(
                "node {node} is no primary {:.1?} after its return",
                began.elapsed()
            );
            member.postgres.control("replace");
        }
    }

    fn primary(&self) -> Option<&Postgres> {
        Some(&self.members[self.leader()].postgres)
    }

    fn wait_until_healthy(&self) {
        self.wait_for_standbys(None);
        wait_until("one standby follows synchronously", || {
            self.members.iter().any(|it| !it.ask("sync").is_null())
        });
    }
}
