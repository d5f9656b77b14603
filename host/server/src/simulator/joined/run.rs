//! One run: chooses the requests of two servers, and the faults between their statements.

mod cases;
pub(super) mod follower;
mod fork_chain;

use std::{
    cell::Cell,
    fmt::{Display, Write},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
};

use fastrand::Rng;
use proglog::{Clock, Options};

use self::follower::Follower;
use super::{
    database::{Bug, Connection, Database, Fate, Observer},
    history::History,
    home::MemoryHome,
    model::{Action, Bookmark, NAMES, Request, Stream, TTL_SECONDS},
};
use crate::{
    Home, lock,
    simulator::{
        STEPS_PER_RUN,
        clock::{DAY_MS, SECOND_MS, START_MS},
        plan::{one_in, pick},
        server::Server,
        simulation::{Checked, violation},
    },
};

/// The time that each statement takes: one tick of the clock that numbers lives.
const STATEMENT_MS: u64 = 10;
/// The seeds that are multiples of this have [`Script::is_burst`].
pub(super) const BURST_EVERY: u64 = 4;
/// The time that passes when commits are lost.
const FAILOVER_MS: u64 = SECOND_MS;
/// A step with more statements than this is taken to be endless.
const STATEMENTS_MAX: u32 = 1500;
/// Long enough for a server to evict its unused streams.
const IDLE_MS: u64 = 31 * SECOND_MS;

thread_local! {
    /// The servers' wall clock: the database's time at this thread's last statement or step.
    static WALL_MS: Cell<u64> = const { Cell::new(0) };
}

pub(super) struct Run {
    this: Weak<Self>,
    database: Arc<Mutex<Database>>,
    /// Each is locked while it runs a step.
    servers: [Mutex<Option<Server>>; 2],
    script: Mutex<Script>,
    /// Taken out while it handles a page.
    follower: Mutex<Option<Follower>>,
}

/// The choices so far, and their consequences. Never locked while a server runs.
struct Script {
    random: Rng,
    /// The chances for the present step. All are 0 while a server starts.
    chances: Chances,
    history: History,
    connections: [Option<Arc<Connection>>; 2],
    /// The stream that most requests go to.
    focus: &'static str,
    /// Whether statements take no time, so that lives run ahead of the clock.
    is_burst: bool,
    requests: u32,
    statements: u32,
    /// A scripted interruption, and the value of `statements` at which it happens.
    planned: Option<(u32, Interruption)>,
    /// Whether a server stands still while the other one runs.
    is_nested: bool,
    trace: String,
    checked: Checked,
}

/// The chance of each fault at a statement, in thousandths.
#[derive(Clone, Copy, Default)]
struct Chances {
    race: u32,
    lost_answer: u32,
    lost_commits: u32,
    kill: u32,
}

/// An event between two statements of a server.
enum Interruption {
    Kill,
    LostCommits(usize),
    /// The other server answers a request for this stream.
    Race(&'static str, Action),
}

impl Run {
    /// Returns the outcome and the trace of the run with this seed.
    pub(super) fn execute(seed: u64, bug: Option<Bug>) -> (Checked, String) {
        Self::execute_with(seed, bug, |run| run.play(None))
    }

    /// Like [`Run::execute`], with a follower of changes among the clients.
    pub(super) fn execute_followed(seed: u64, bug: Option<Bug>) -> (Checked, String) {
        Self::execute_with(seed, bug, |run| run.play(Some(Follower::default())))
    }

    fn execute_with(seed: u64, bug: Option<Bug>, play: impl FnOnce(&Self)) -> (Checked, String) {
        fastrand::seed(seed);
        let run = Arc::new_cyclic(|this| Self {
            this: this.clone(),
            database: Arc::new(Mutex::new(Database {
                now_ms: START_MS,
                bug,
                ..Database::default()
            })),
            servers: Default::default(),
            follower: Mutex::default(),
            script: Mutex::new(Script {
                random: Rng::with_seed(!seed),
                chances: Chances::default(),
                history: History::new(),
                connections: Default::default(),
                focus: NAMES[0],
                is_burst: seed.is_multiple_of(BURST_EVERY),
                requests: 0,
                statements: 0,
                planned: None,
                is_nested: false,
                trace: String::new(),
                checked: Ok(()),
            }),
        });
        let played = catch_unwind(AssertUnwindSafe(|| play(&run)));
        let script = &mut *run.script();
        script.check(played.or_else(|_| violation("a panic", "")));
        let checked = std::mem::replace(&mut script.checked, Ok(()));
        (checked, std::mem::take(&mut script.trace))
    }

    fn script(&self) -> MutexGuard<'_, Script> {
        lock(&self.script)
    }

    fn play(&self, follower: Option<Follower>) {
        *lock(&self.follower) = follower;
        let choose = |choices: &[u32]| pick(&mut self.script().random, choices);
        let chances = Chances {
            race: choose(&[10, 40, 100]),
            lost_answer: choose(&[0, 5, 20]),
            lost_commits: choose(&[0, 2, 8]),
            kill: choose(&[0, 1, 4]),
        };
        (0..2).for_each(|server| self.restart(server));
        self.script().chances = chances;
        for _ in 0..STEPS_PER_RUN {
            let mut script = self.script();
            if script.checked.is_err() {
                return;
            }
            let (server, choice) = (script.random.usize(..2), script.random.u8(..100));
            script.statements = 0;
            match choice {
                0..15 => script.focus = pick(&mut script.random, &NAMES),
                15..17 if chances.lost_commits > 0 => self.lose_some_commits(&mut script),
                17..19 => self.pass(&mut script, TTL_SECONDS * SECOND_MS * 2 / 3),
                _ => {}
            }
            drop(script);
            self.step(server);
        }
        self.script().chances = Chances::default();
        let mut follower = lock(&self.follower).take();
        follower.iter_mut().for_each(|it| self.check_follower(it));
        self.finish();
        follower.iter_mut().for_each(|it| self.check_follower(it));
    }

    /// Reads all streams on both servers, deletes them, and checks that the background work leaves no row.
    fn finish(&self) {
        let reads = [0, 1].map(|server| (server, Action::Read(None)));
        for (server, action) in reads.into_iter().chain([(0, Action::Delete)]) {
            for name in NAMES {
                self.script().statements = 0;
                self.send(server, name, vec![action.clone()]);
            }
        }
        for _ in NAMES {
            self.pass(&mut self.script(), 2 * DAY_MS);
            self.work(1, "tidies", Server::tidy);
        }
        let left = Vec::from_iter(lock(&self.database).rows.keys().skip(1).cloned());
        if !left.is_empty() {
            (self.script()).check(violation(
                "a deleted stream is never erased",
                left.join(" "),
            ));
        }
    }

    fn step(&self, server: usize) {
        // This also happens between the statements of the other server, as in the middle of a deletion.
        let follower = lock(&self.follower).take_if(|_| one_in(&mut self.script().random, 3));
        if let Some(mut follower) = follower {
            self.follow(server, &mut follower);
            *lock(&self.follower) = Some(follower);
            return;
        }
        let choice = self.script().random.u8(..100);
        match choice {
            0 => self.restart(server),
            1..3 => self.work(server, "tidies", Server::tidy),
            3..5 => self.work(server, "sweeps", Server::sweep),
            5 => self.work(server, "rests", |it| {
                it.pass(IDLE_MS);
                it.tidy();
            }),
            _ => {
                let (name, actions) = self.script().choose();
                self.send(server, name, actions);
            }
        }
        if self.script().is_killed(server) {
            self.restart(server);
        }
    }

    fn work(&self, server: usize, what: &str, work: fn(&Server)) {
        self.script().note(format_args!("{server} {what}"));
        WALL_MS.set(lock(&self.database).now_ms);
        lock(&self.servers[server]).iter().for_each(work);
    }

    /// Sends requests to a server at the same time, and checks the answers.
    fn send(&self, server: usize, name: &'static str, actions: Vec<Action>) {
        let Some(process) = &*lock(&self.servers[server]) else {
            return;
        };
        WALL_MS.set(lock(&self.database).now_ms);
        let begun = Vec::from_iter(actions.into_iter().map(|action| {
            let script = &mut *self.script();
            script.requests += 1;
            let number = script.requests;
            let request = Request {
                number,
                name,
                action,
            };
            let call = request.call();
            script.note(format_args!("{server} gets #{number}: {call}"));
            script.history.begin(server, request, WALL_MS.get());
            (number, process.begin(&call))
        }));
        for (number, response) in begun {
            let answer = process.finish(response);
            let script = &mut *self.script();
            let answer = (!script.is_killed(server)).then_some(&answer);
            answer.inspect(|it| script.note(format_args!("{server} answers #{number}: {it}")));
            let checked = script.history.finish(number, answer);
            script.check(checked);
        }
    }

    /// Kills a server if it is running, and starts it.
    fn restart(&self, server: usize) {
        let caches_frames = self.script().random.bool();
        self.restart_with(server, caches_frames);
    }

    fn restart_with(&self, server: usize, caches_frames: bool) {
        let mut script = self.script();
        script.note(format_args!("{server} starts"));
        let connection = Arc::new(Connection {
            database: Arc::clone(&self.database),
            observer: self.this.clone(),
            server,
            caches_frames,
            era: AtomicU64::new(0),
            is_cut: AtomicBool::new(false),
        });
        script.kill(server);
        script.connections[server] = Some(Arc::clone(&connection));
        let chances = std::mem::take(&mut script.chances);
        drop(script);
        let home = Home::of(Arc::new(MemoryHome::new(connection)));
        let options = Options::new().clock(Clock::custom(|| WALL_MS.get()));
        let started = Server::start_in(home, options, None, Default::default(), Default::default());
        match started {
            Ok(started) => *lock(&self.servers[server]) = Some(started),
            Err(error) => (self.script()).check(violation("a server does not start", error)),
        }
        self.script().chances = chances;
    }

    fn pass(&self, script: &mut Script, ms: u64) {
        script.note(format_args!("{} minutes pass", ms / 60_000));
        lock(&self.database).now_ms += ms;
    }

    fn lose_some_commits(&self, script: &mut Script) {
        let count = pick(&mut script.random, &[0, 1, 1, 2, 3, 5, 8, 13]);
        self.lose_commits(script, count);
    }

    fn lose_commits(&self, script: &mut Script, count: usize) {
        lock(&self.database).now_ms += FAILOVER_MS;
        lock(&self.database).restore(script.history.lose(count));
        let left = format!("{:?}", script.history.streams());
        script.note(format_args!(
            "{count} commits are lost, which leaves {left}"
        ));
    }

    /// Carries out the scripted interruption, if it is due before this statement of `server`.
    fn interrupt(&self, server: usize) {
        let (statements, other) = (self.script().statements, 1 - server);
        let due = self.script().planned.take_if(|it| it.0 == statements);
        match due.map(|it| it.1) {
            Some(Interruption::Kill) => self.script().kill(server),
            Some(Interruption::LostCommits(count)) => self.lose_commits(&mut self.script(), count),
            Some(Interruption::Race(name, action)) => {
                self.interleave(other, || self.send(other, name, vec![action]));
            }
            None => {}
        }
    }

    /// Runs `steps` of `server` while the calling server stands still.
    fn interleave(&self, server: usize, steps: impl FnOnce() + Send) {
        let seed = fastrand::u64(..);
        self.script().is_nested = true;
        // A thread can drive only one runtime at a time.
        thread::scope(|scope| {
            scope.spawn(|| {
                fastrand::seed(seed);
                steps();
            });
        });
        let script = &mut *self.script();
        (script.is_nested, script.statements) = (false, 0);
        script.note(format_args!("{} continues", 1 - server));
    }
}

impl Observer for Run {
    fn before(&self, server: usize, statement: &'static str, is_commit: bool) -> Fate {
        self.interrupt(server);
        // Faults matter most around commits, and while the outcome of one is in doubt.
        let weight = match statement {
            "fence" => 10,
            _ if is_commit => 3,
            _ => 1,
        };
        let mut script = self.script();
        if !script.is_burst {
            lock(&self.database).now_ms += STATEMENT_MS;
        }
        let chances = script.chances;
        let happens =
            |script: &mut Script, chance: u32| script.random.u32(..1000) < chance * weight;
        if !script.is_nested && script.checked.is_ok() && happens(&mut script, chances.race) {
            let (other, steps) = (1 - server, script.random.u8(1..5));
            drop(script);
            self.interleave(other, || (0..steps).for_each(|_| self.step(other)));
            script = self.script();
        }
        let script = &mut *script;
        if happens(script, chances.lost_commits) {
            self.lose_some_commits(script);
        }
        WALL_MS.set(lock(&self.database).now_ms);
        script.statements += 1;
        if script.statements > STATEMENTS_MAX {
            script.check(violation("a step does not end", ""));
        }
        let must_die = script.checked.is_err() || script.is_killed(server);
        let fate = if must_die || happens(script, chances.kill) {
            script.write(" (killed)");
            script.kill(server);
            Fate::StatementLost
        } else if happens(script, chances.lost_answer) {
            script.history.note_fault(server);
            pick(&mut script.random, &[Fate::StatementLost, Fate::AnswerLost])
        } else {
            Fate::Answered
        };
        match fate {
            Fate::Answered => script.write(format_args!(" {statement}")),
            _ => script.write(format_args!(" {statement}({fate:?})")),
        }
        fate
    }

    fn after_commit(&self, server: usize) {
        let (script, database) = (&mut *self.script(), lock(&self.database));
        let checked = (script.history).commit(server, &database.rows, database.now_ms);
        script.check(checked);
    }
}

impl Script {
    /// Keeps the first violation. The trace ends there.
    fn check(&mut self, checked: Checked) {
        if self.checked.is_ok() {
            self.checked = checked;
        }
    }

    fn write(&mut self, text: impl Display) {
        if self.checked.is_ok() {
            write!(self.trace, "{text}").unwrap();
        }
    }

    /// Begins a line of the trace. The names of the next statements follow on that line.
    fn note(&mut self, event: impl Display) {
        let indent = if self.is_nested { "      " } else { "  " };
        self.write(format_args!("\n{indent}{event} |"));
    }

    fn kill(&self, server: usize) {
        (self.connections[server].iter()).for_each(|it| it.is_cut.store(true, SeqCst));
    }

    fn is_killed(&self, server: usize) -> bool {
        (self.connections[server].iter()).any(|it| it.is_cut.load(SeqCst))
    }

    /// Returns a stream's name, and one request or several appends for it.
    fn choose(&mut self) -> (&'static str, Vec<Action>) {
        let other = pick(&mut self.random, &NAMES);
        let name = pick(&mut self.random, &[self.focus, self.focus, other]);
        let source = pick(&mut self.random, &[self.focus, other]);
        let stream = self.history.streams().get(name).cloned();
        let first = if stream.is_some() || one_in(&mut self.random, 3) {
            0
        } else {
            92
        };
        let stream = stream.unwrap_or_default();
        let offset = self.random.usize(..=stream.slots.len());
        let action = match self.random.u8(first..100) {
            0..30 => self.append(name, &stream),
            30..38 => return (name, (0..3).map(|_| self.append(name, &stream)).collect()),
            38..44 => Action::Read(None),
            44..66 => Action::Read(self.bookmark(name)),
            66..68 => Action::Close,
            68..76 => Action::Delete,
            76..83 => Action::Cut(offset.max(1)),
            83..92 => Action::Redact(offset),
            92..96 if source != name => {
                let at = self
                    .bookmark(source)
                    .filter(|_| one_in(&mut self.random, 3));
                Action::Fork { source, at }
            }
            _ => Action::Create {
                expires: one_in(&mut self.random, 3),
            },
        };
        (name, vec![action])
    }

    fn append(&mut self, name: &str, stream: &Stream) -> Action {
        // Mostly the producer's next number, sometimes a retry, and rarely one too far.
        let seq =
            (stream.next_seq() + pick(&mut self.random, &[0, 1, 1, 1, 1, 2])).saturating_sub(1);
        Action::Append {
            seq: self.random.bool().then_some(seq),
            if_match: self.bookmark(name).filter(|_| one_in(&mut self.random, 4)),
        }
    }

    /// Returns one of a stream's last cursors.
    fn bookmark(&mut self, name: &str) -> Option<Bookmark> {
        let age = pick(&mut self.random, &[0, 0, 0, 1, 2, 3, 5, 8]);
        let bookmarks = self.history.bookmarks.get(name)?;
        bookmarks.iter().nth_back(age).cloned()
    }
}
