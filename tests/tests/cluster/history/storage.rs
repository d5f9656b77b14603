//! Injects faults into the storage: three NATS nodes, or one PostgreSQL instance.

use std::{thread, time::Duration};

use rustix::process::Signal;

use super::{clients::SHARED, relay::Relay};
use crate::{
    nodes::{Nodes, SYNCED, free_port},
    postgres::Postgres,
    store::Store,
};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    Killed,
    Stopped,
    /// The node is partitioned from the other nodes. Servers still reach it, and must not trust its stale data.
    CutOff,
}

pub(super) const FAULTS: [Fault; 3] = [Fault::Killed, Fault::Stopped, Fault::CutOff];

pub(super) trait Storage: Sync {
    fn store(&self) -> &dyn Store;

    /// Returns the port on which each node accepts connections from servers.
    fn ports(&self) -> Vec<u16>;

    /// Returns the URL for a server that reaches the nodes through these relays.
    fn url(&self, relays: &[Relay]) -> String;

    fn leader(&self) -> usize;

    /// Returns the faults that every run injects into the leader.
    fn leader_faults(&self) -> &'static [Fault];

    /// Causes a fault, and waits for its effects.
    fn begin(&mut self, node: usize, fault: Fault);

    /// Ends a fault. A primary that was replaced answers no more statements when this returns.
    fn end(&mut self, node: usize, fault: Fault);

    /// Returns the PostgreSQL primary, or `None` on NATS.
    fn primary(&self) -> Option<&Postgres> {
        None
    }

    fn wait_until_healthy(&self) {}
}

pub(super) struct RoutedNodes {
    nodes: Nodes,
    /// Each relay between two nodes, with the node numbers `[from, to]`.
    routes: Vec<([usize; 2], Relay)>,
}

impl RoutedNodes {
    pub(super) fn start() -> Self {
        let (mut routes, nowhere) = (Vec::new(), free_port());
        let settings = format!("{SYNCED}\nmax_payload: 16KB");
        let nodes = Nodes::start_routed(3, &settings, |from, ports| {
            let mut urls = Vec::new();
            for to in (0..3).filter(|&it| it != from) {
                let relay = Relay::to(ports[to]);
                urls.push(relay.url());
                routes.push(([from, to], relay));
            }
            // Advertise a dead address, so that no node or client can bypass the relays.
            format!("routes: {urls:?}, no_advertise: true, advertise: \"127.0.0.1:{nowhere}\"")
        });
        Self { nodes, routes }
    }

    fn cut(&self, node: usize, is_cut: bool) {
        let own = self.routes.iter().filter(|it| it.0.contains(&node));
        own.for_each(|(_, relay)| relay.cut(is_cut));
    }
}

impl Storage for RoutedNodes {
    fn store(&self) -> &dyn Store {
        &self.nodes
    }

    fn ports(&self) -> Vec<u16> {
        self.nodes.0.iter().map(|it| it.port).collect()
    }

    fn url(&self, relays: &[Relay]) -> String {
        Vec::from_iter(relays.iter().map(Relay::url)).join(",")
    }

    fn leader(&self) -> usize {
        self.nodes.leader(&format!("shop/streams/{}", SHARED[0]))
    }

    fn leader_faults(&self) -> &'static [Fault] {
        &[Fault::Killed]
    }

    fn begin(&mut self, node: usize, fault: Fault) {
        match fault {
            Fault::Killed => self.nodes.0[node].kill(),
            Fault::Stopped => self.nodes.0[node].signal(Signal::STOP),
            Fault::CutOff => self.cut(node, true),
        }
        // Sleep long enough for most elections. Waiting for answers could hang, since all servers may use this node.
        let seconds = if fault == Fault::Killed { 5 } else { 9 };
        thread::sleep(Duration::from_secs(seconds));
    }

    fn end(&mut self, node: usize, fault: Fault) {
        match fault {
            Fault::Killed => self.nodes.0[node].start(),
            Fault::Stopped => self.nodes.0[node].signal(Signal::CONT),
            Fault::CutOff => self.cut(node, false),
        }
    }

    fn wait_until_healthy(&self) {
        self.nodes.wait_until_healthy();
    }
}

impl Storage for Postgres {
    fn store(&self) -> &dyn Store {
        self
    }

    fn ports(&self) -> Vec<u16> {
        vec![self.port()]
    }

    fn url(&self, relays: &[Relay]) -> String {
        let address = |port| format!("127.0.0.1:{port}");
        let hosts = Vec::from_iter(relays.iter().map(|it| address(it.port)));
        self.url.replace(&address(self.port()), &hosts.join(","))
    }

    fn leader(&self) -> usize {
        0
    }

    fn primary(&self) -> Option<&Postgres> {
        Some(self)
    }

    fn leader_faults(&self) -> &'static [Fault] {
        &[Fault::Killed, Fault::Stopped]
    }

    fn begin(&mut self, _: usize, fault: Fault) {
        if fault == Fault::Killed {
            self.control("crash");
        } else {
            self.control("pause");
            // Sleep longer than the first server's timeout.
            thread::sleep(Duration::from_millis(2500));
        }
    }

    fn end(&mut self, _: usize, fault: Fault) {
        self.control(match fault {
            Fault::Killed => "start",
            _ => "resume",
        });
    }
}
