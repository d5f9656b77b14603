//! Clients use three servers with `--join`, while servers and nodes fail. A checker then examines what they have seen.
//!
//! A server fails in each way once, and a stream's leader is killed. PROGLOG_HISTORY_FAULTS adds this many random faults, some of
//! them at the same time. PROGLOG_HISTORY_SEED repeats the choices, though not the timing. `--nocapture` shows the faults.

mod checker;
mod clients;
mod relay;

use std::{
    array,
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::Ordering::SeqCst,
    thread,
    time::{Duration, Instant},
};

use fastrand::Rng;
use proglog_tests::seeds;
use rustix::process::Signal;

use self::{
    checker::{TTL, violations},
    clients::{Client, Load, SHARED, own_stream},
    relay::Relay,
};
use crate::{
    nodes::{Nodes, SYNCED, free_port, signal, wait_until},
    served::Served,
};

const WRITERS: u64 = 5;
/// How many requests each working server must answer during a fault, and each server after it.
const ANSWERS_BETWEEN: u64 = 40;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Killed,
    Stopped,
    CutOff,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Server(usize),
    Node(usize),
}

/// Three servers and three nodes. Each connection between them passes a relay.
struct Cluster {
    servers: Vec<Served>,
    ports: [u16; 3],
    nodes: Nodes,
    /// The relay by which a server or a node reaches a node.
    relays: Vec<(Victim, usize, Relay)>,
}

impl Cluster {
    fn start() -> Self {
        let (mut relays, nowhere) = (Vec::new(), free_port());
        let settings = format!("{SYNCED}\nmax_payload: 16KB");
        let nodes = Nodes::start_routed(3, &settings, |from, ports| {
            let mut routes = Vec::new();
            for to in (0..3).filter(|&it| it != from) {
                let relay = Relay::to(ports[to]);
                routes.push(relay.url());
                relays.push((Victim::Node(from), to, relay));
            }
            // Nobody may learn of a way around the relays.
            format!("routes: {routes:?}, no_advertise: true, advertise: \"127.0.0.1:{nowhere}\"")
        });
        for server in 0..3 {
            let relay = |(node, to)| (Victim::Server(server), to, Relay::to(node));
            relays.extend(nodes.0.iter().map(|it| it.port).zip(0..).map(relay));
        }
        let mut cluster = Self {
            servers: Vec::new(),
            ports: array::from_fn(|_| free_port()),
            nodes,
            relays,
        };
        // The first server gives up early, so that clients also meet status 503.
        let servers = [2, 150, 150].into_iter().enumerate();
        cluster.servers = thread::scope(|scope| {
            let cluster = &cluster;
            let start = |(number, seconds)| scope.spawn(move || cluster.serve(number, seconds));
            let starting = Vec::from_iter(servers.map(start));
            starting.into_iter().map(|it| it.join().unwrap()).collect()
        });
        cluster
    }

    fn serve(&self, number: usize, timeout_seconds: u64) -> Served {
        let own = self
            .relays
            .iter()
            .filter(|it| it.0 == Victim::Server(number));
        let words = format!(
            "--dir shop --join --listen 127.0.0.1:{} --nats-url {} --nats-timeout {timeout_seconds}s",
            self.ports[number],
            Vec::from_iter(own.map(|it| it.2.url())).join(",")
        );
        let mut served = None;
        wait_until("the server starts", || {
            let started = Served::try_start(&self.nodes, &words);
            served = started.inspect_err(|error| print!("{error}")).ok();
            served.is_some()
        });
        served.unwrap()
    }

    fn begin(&mut self, victim: Victim, fault: Fault) {
        match (victim, fault) {
            (Victim::Server(number), Fault::Killed) => self.servers[number].process.kill(),
            (Victim::Node(number), Fault::Killed) => self.nodes.0[number].kill(),
            (_, Fault::Stopped) => self.signal(victim, Signal::STOP),
            (_, Fault::CutOff) => self.cut(victim, true),
        }
    }

    fn end(&mut self, victim: Victim, fault: Fault) {
        match (victim, fault) {
            (Victim::Server(number), Fault::Killed) => {
                self.servers[number] = self.serve(number, [2, 150, 150][number]);
            }
            (Victim::Node(number), Fault::Killed) => self.nodes.0[number].start(),
            (_, Fault::Stopped) => self.signal(victim, Signal::CONT),
            (_, Fault::CutOff) => self.cut(victim, false),
        }
    }

    fn signal(&self, victim: Victim, number: Signal) {
        match victim {
            Victim::Server(it) => signal(self.servers[it].process.id(), number),
            Victim::Node(it) => self.nodes.0[it].signal(number),
        }
    }

    /// A node is cut off from the other nodes only. Its servers still reach it, and must not believe it.
    fn cut(&self, victim: Victim, is_cut: bool) {
        for (from, to, relay) in &self.relays {
            if *from == victim || matches!(from, Victim::Node(_)) && Victim::Node(*to) == victim {
                relay.cut(is_cut);
            }
        }
    }

    /// Causes these faults together, lets the clients work for a while, and ends the faults.
    fn suffer(&mut self, faults: &[(Victim, Fault)], load: &Load) {
        let began = Instant::now();
        for &(victim, fault) in faults {
            self.begin(victim, fault);
        }
        match faults {
            [(Victim::Server(victim), _)] => {
                thread::sleep(TTL * 3 / 2);
                wait_for_answers(load, (0..3).filter(|it| it != victim));
            }
            [(Victim::Node(_), Fault::Killed)] => thread::sleep(Duration::from_secs(5)),
            // Long enough for an election in most cases. All servers may be connected to this node, and get no answers.
            _ => thread::sleep(Duration::from_secs(9)),
        }
        for &(victim, fault) in faults {
            self.end(victim, fault);
        }
        self.nodes.wait_until_healthy();
        wait_for_answers(load, 0..3);
        println!(
            "{:.1?}: {faults:?} for {:.1?}",
            load.began.elapsed(),
            began.elapsed()
        );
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

fn wait_for_answers(load: &Load, servers: impl Iterator<Item = usize>) {
    let answers = |server: usize| load.answers[server].load(SeqCst);
    let enough = Vec::from_iter(servers.map(|it| (it, answers(it) + ANSWERS_BETWEEN)));
    wait_until("the servers answer", || {
        let surprises = load.surprises.lock().unwrap().join("\n");
        assert!(surprises.is_empty(), "{surprises}");
        enough.iter().all(|&(it, enough)| answers(it) >= enough)
    });
}

fn cause_faults(cluster: &mut Cluster, load: &Load, rng: &mut Rng) {
    const FAULTS: [Fault; 3] = [Fault::Killed, Fault::Stopped, Fault::CutOff];
    wait_for_answers(load, 0..3);
    for fault in FAULTS {
        cluster.suffer(&[(Victim::Server(rng.usize(..3)), fault)], load);
    }
    let leader = |it: &Cluster| it.nodes.leader(&format!("shop/streams/{}", SHARED[0]));
    cluster.suffer(&[(Victim::Node(leader(cluster)), Fault::Killed)], load);
    for _ in 0..seeds::variable("HISTORY", "FAULTS").unwrap_or(0) {
        let node = [leader(cluster), rng.usize(..3)][rng.usize(..2)];
        let [node, server] = [Victim::Node(node), Victim::Server(rng.usize(..3))]
            .map(|victim| (victim, FAULTS[rng.usize(..3)]));
        match rng.u8(..3) {
            0 => cluster.suffer(&[node], load),
            1 => cluster.suffer(&[node, server], load),
            _ => cluster.suffer(&[server], load),
        }
    }
    load.is_calm.store(true, SeqCst);
    cluster.restart_in_turn(load);
}

#[test]
fn clients_of_three_servers_see_one_server_whatever_fails() {
    let seed = seeds::first_or_new("HISTORY");
    println!("PROGLOG_HISTORY_SEED={seed}");
    let mut cluster = Cluster::start();
    let load = &Load::on(cluster.ports);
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
        let faults = || cause_faults(&mut cluster, load, &mut Rng::with_seed(seed));
        let caused = catch_unwind(AssertUnwindSafe(faults));
        if caused.is_err() {
            // This also ends the clients' retries.
            load.surprises
                .lock()
                .unwrap()
                .push("the run has failed".to_owned());
        }
        load.is_over.store(true, SeqCst);
        caused
    });
    caused.unwrap();
    let streams = BTreeSet::from_iter(
        load.history
            .lock()
            .unwrap()
            .iter()
            .map(|it| it.stream.clone()),
    );
    for stream in &streams {
        first.read_everywhere(stream);
    }
    let history = load.history.lock().unwrap();
    let found = [load.surprises.lock().unwrap().clone(), violations(&history)].concat();
    assert!(found.is_empty(), "{}", found.join("\n"));
    let unknown = history.iter().filter(|it| !it.is_certain()).count();
    let (events, streams) = (history.len(), streams.len());
    println!(
        "{events} events on {streams} streams, {unknown} with an unknown outcome: no violation"
    );
}
