//! Clients use three servers with `--join` while servers and nodes fail. The recorded history must be linearizable.
//!
//! Each run injects every kind of server fault once, and fails the leader node. PROGLOG_HISTORY_FAULTS is a number of
//! extra random faults, some simultaneous. Setting it also runs PostgreSQL as three nodes under Patroni instead of one.
//! PROGLOG_SEED reproduces the random choices, but not the timing. `--nocapture` shows the faults.

mod checker;
mod clients;
mod patroni;
mod planted;
mod relay;
mod storage;

use std::{
    array,
    collections::BTreeSet,
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::Ordering::SeqCst,
    thread,
    time::Instant,
};

use fastrand::Rng;
use proglog_harness::{Server, wait_until};
use proglog_tests::seeds;
use rustix::process::Signal;

use self::{
    checker::{TTL, violations},
    clients::{Client, Load, SHARED, own_stream},
    patroni::Patroni,
    relay::Relay,
    storage::{FAULTS, Fault, RoutedNodes, Storage},
};
use crate::{
    nodes::{free_port, signal},
    postgres::Postgres,
};

const WRITERS: u64 = 5;
/// How many requests each healthy server must answer during a fault, and every server after the fault.
const ANSWERS_BETWEEN: u64 = 40;
/// The first server has a short timeout, so that clients also get status 503.
const TIMEOUTS_SECONDS: [u64; 3] = [2, 150, 150];

/// The number of a server or a node, and its fault.
type Victim = Option<(usize, Fault)>;

/// Three servers and their storage.
struct Cluster<'a> {
    servers: Vec<Server>,
    ports: [u16; 3],
    storage: &'a mut dyn Storage,
    /// The relays by which each server reaches the nodes.
    relays: [Vec<Relay>; 3],
}

impl<'a> Cluster<'a> {
    fn start(storage: &'a mut dyn Storage) -> Self {
        let mut cluster = Self {
            servers: Vec::new(),
            ports: array::from_fn(|_| free_port()),
            relays: array::from_fn(|_| storage.ports().into_iter().map(Relay::to).collect()),
            storage,
        };
        let servers = TIMEOUTS_SECONDS.into_iter().enumerate();
        cluster.servers = thread::scope(|scope| {
            let cluster = &cluster;
            let start = |(number, seconds)| scope.spawn(move || cluster.serve(number, seconds));
            let starting = Vec::from_iter(servers.map(start));
            starting.into_iter().map(|it| it.join().unwrap()).collect()
        });
        cluster
    }

    /// Runs the clients while `cause` injects faults. Returns the consistency violations.
    fn check(mut self, cause: impl FnOnce(&mut Self, &Load, &mut Rng)) -> Vec<String> {
        let seed = seeds::first();
        println!("PROGLOG_SEED={seed}");
        let load = &Load::on(self.ports);
        let mut first = Client::new(load, u64::MAX, seed);
        for stream in (0..WRITERS).map(own_stream).chain(SHARED.map(String::from)) {
            first.prepare(&stream);
        }
        let caused = thread::scope(|scope| {
            for id in 0..WRITERS + 6 {
                let step = match id.checked_sub(WRITERS) {
                    None => Client::use_lasting,
                    Some(0) => Client::follow,
                    Some(1..4) => Client::churn,
                    Some(_) => Client::expire,
                };
                scope.spawn(move || Client::new(load, id, seed).run(step));
            }
            let faults = || cause(&mut self, load, &mut Rng::with_seed(seed));
            let caused = catch_unwind(AssertUnwindSafe(faults));
            if caused.is_err() {
                let ended = self.servers.iter_mut().map(|it| it.process.ended());
                println!("the servers' exit statuses: {:?}", Vec::from_iter(ended));
                // Recording a failure also stops the clients' retries.
                load.surprises
                    .lock()
                    .unwrap()
                    .push("the run has failed".to_owned());
            }
            load.is_over.store(true, SeqCst);
            caused
        });
        caused.unwrap();
        examine(load, first)
    }

    fn serve(&self, number: usize, timeout_seconds: u64) -> Server {
        let (store, url) = (self.storage.store(), self.storage.url(&self.relays[number]));
        let (engine, port) = (store.engine(), self.ports[number]);
        let words = format!(
            "--dir shop --join --listen 127.0.0.1:{port} --{engine}-url {url} --{engine}-timeout {timeout_seconds}s"
        );
        let mut served = None;
        wait_until("the server starts", || {
            let started =
                Server::try_start(store.on_engine(&format!("serve {words}"))).map(Server::for_load);
            served = started.inspect_err(|error| print!("{error}")).ok();
            served.is_some()
        });
        served.unwrap()
    }

    fn begin(&mut self, server: usize, fault: Fault) {
        match fault {
            Fault::Killed => self.servers[server].process.kill(),
            Fault::Stopped => signal(self.servers[server].process.id(), Signal::STOP),
            Fault::CutOff => self.relays[server].iter().for_each(|it| it.cut(true)),
        }
    }

    fn end(&mut self, server: usize, fault: Fault) {
        match fault {
            Fault::Killed => self.servers[server] = self.serve(server, TIMEOUTS_SECONDS[server]),
            Fault::Stopped => signal(self.servers[server].process.id(), Signal::CONT),
            Fault::CutOff => self.relays[server].iter().for_each(|it| it.cut(false)),
        }
    }

    /// Injects the `server` and `node` faults together, lets the clients run for a while, then clears both.
    fn suffer(&mut self, server: Victim, node: Victim, load: &Load) {
        if load.has_surprises() {
            return;
        }
        let began = Instant::now();
        if let Some((server, fault)) = server {
            self.begin(server, fault);
        }
        let working = (0..3).filter(|&it| server.is_none_or(|(victim, _)| it != victim));
        if let Some((node, fault)) = node {
            // Expect answers only from server 0. The others have long timeouts, and may be stuck on the failed node.
            self.fail_node(node, fault, load, working.filter(|&it| it == 0));
        } else {
            thread::sleep(TTL * 3 / 2);
            wait_for_answers(load, working);
        }
        if let Some((server, fault)) = server {
            self.end(server, fault);
        }
        self.storage.wait_until_healthy();
        wait_for_answers(load, 0..3);
        let (now, took) = (load.began.elapsed(), began.elapsed());
        println!("{now:.1?}: server {server:?} and node {node:?} for {took:.1?}");
    }

    /// Injects `fault` into `node`, then clears it. If it causes a failover, waits in between for `servers` to answer.
    fn fail_node(
        &mut self,
        node: usize,
        fault: Fault,
        load: &Load,
        servers: impl Iterator<Item = usize>,
    ) {
        let has_standby = self.storage.primary().is_some() && self.storage.ports().len() > 1;
        let is_deposed = has_standby && self.storage.leader() == node;
        // Ignore reads until a partitioned primary steps down: they can see commits that its standby lacks.
        load.doubt_reads_if(is_deposed && fault == Fault::CutOff, || {
            self.storage.begin(node, fault)
        });
        if is_deposed {
            wait_for_answers(load, servers);
        }
        // Ignore reads while a paused primary resumes: it serves stale data until it steps down.
        load.doubt_reads_if(is_deposed && fault == Fault::Stopped, || {
            self.storage.end(node, fault)
        });
    }

    /// For a while, makes the relays drop some of the storage's responses and close those connections.
    fn lose_answers(&self, load: &Load) {
        for is_lossy in [true, false] {
            self.relays
                .iter()
                .flatten()
                .for_each(|it| it.lose_answers(is_lossy));
            wait_for_answers(load, 0..3);
        }
    }

    fn restart_in_turn(&mut self, load: &Load) {
        for number in 0..3 {
            let process = &mut self.servers[number].process;
            signal(process.id(), Signal::TERM);
            wait_until("the server ends", || process.ended().is_some());
            assert!(process.ended().unwrap().success());
            self.servers[number] = self.serve(number, 150);
            wait_for_answers(load, 0..3);
        }
    }
}

/// Reads all streams a last time, and returns the violations.
fn examine(load: &Load, mut reader: Client<'_>) -> Vec<String> {
    let take_surprises = || mem::take(&mut *load.surprises.lock().unwrap());
    let history = || load.history.lock().unwrap();
    let streams = BTreeSet::from_iter(history().iter().map(|it| it.stream.clone()));
    let mut found = take_surprises();
    for stream in &streams {
        reader.read_everywhere(stream);
        found.extend(take_surprises());
    }
    found.extend(violations(&history()));
    let unknown = history().iter().filter(|it| !it.is_certain()).count();
    let (events, streams, count) = (history().len(), streams.len(), found.len());
    println!(
        "{events} events on {streams} streams, {unknown} with an unknown outcome: {count} violations"
    );
    found
}

fn wait_for_answers(load: &Load, servers: impl Iterator<Item = usize>) {
    let answers = |server: usize| load.answers[server].load(SeqCst);
    let enough = Vec::from_iter(servers.map(|it| (it, answers(it) + ANSWERS_BETWEEN)));
    for (server, enough) in enough {
        wait_until(&format!("server {server} answers"), || {
            load.has_surprises() || answers(server) >= enough
        });
    }
}

fn cause_faults(cluster: &mut Cluster<'_>, load: &Load, rng: &mut Rng) {
    wait_for_answers(load, 0..3);
    for fault in FAULTS {
        cluster.suffer(Some((rng.usize(..3), fault)), None, load);
    }
    if cluster.storage.primary().is_some() {
        cluster.lose_answers(load);
    }
    for &fault in cluster.storage.leader_faults() {
        cluster.suffer(None, Some((cluster.storage.leader(), fault)), load);
    }
    for _ in 0..random_faults().unwrap_or(0) {
        let node = [cluster.storage.leader(), rng.usize(..3)][rng.usize(..2)];
        let [node, server] = [node, rng.usize(..3)].map(|it| Some((it, FAULTS[rng.usize(..3)])));
        match rng.u8(..3) {
            0 => cluster.suffer(None, node, load),
            1 => cluster.suffer(server, node, load),
            _ => cluster.suffer(server, None, load),
        }
    }
    load.is_calm.store(true, SeqCst);
    cluster.restart_in_turn(load);
}

fn random_faults() -> Option<u64> {
    seeds::variable("HISTORY", "FAULTS")
}

#[test]
fn clients_of_three_servers_see_one_server_whatever_fails_on_nats() {
    expect_no_violation(&mut RoutedNodes::start());
}

#[test]
fn clients_of_three_servers_see_one_server_whatever_fails_on_postgres() {
    match random_faults() {
        Some(_) => expect_no_violation(&mut Patroni::start()),
        None => expect_no_violation(&mut Postgres::start(&[])),
    }
}

fn expect_no_violation(storage: &mut dyn Storage) {
    let found = Cluster::start(storage).check(cause_faults);
    assert!(found.is_empty(), "{}", found.join("\n"));
}
