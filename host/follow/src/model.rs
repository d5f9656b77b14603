//! A seeded test of following against a model.
//!
//! Writers rotate real files by many schemes, while the files are moved and replaced, the log loses old records, and
//! the follower or the log's server is killed between any two steps. Every line must then be in the log once and in
//! order, unless an action has made that impossible and a note names the file.
//!
//! PROGLOG_SEED is the first seed, PROGLOG_FOLLOW_MODEL_ROUNDS the number of seeds. A failure prints its steps: shorten
//! them, and add them to [`cases`].

mod cases;
mod step;
mod writer;

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    thread,
    time::Duration,
};

use fastrand::Rng;
use proglog::{Durability, NewRecord, Offset, Options};
use proglog_engine::{Error, ErrorKind, Mode};
use proglog_server::{EngineKind, Home};

use self::{
    step::{Step, Stop},
    writer::{Setup, Writer},
};
use crate::{Destination, Settings, follower::Follower};

const STEPS: usize = 50;
const RECORD_BYTES_MAX: u64 = 2000;
const SEGMENT_BYTES_MAX: u64 = 3000;

struct World<'a> {
    root: &'a Path,
    /// The follower's settings for each value of `descriptors`.
    settings: &'a [Settings<'a>; 3],
    /// The number of files that the follower may keep open after its next start.
    descriptors: usize,
    writers: Vec<Writer>,
    follower: Option<(Follower<'a>, Destination)>,
    /// Whether the log has lines whose positions are known to neither the checkpoint nor the follower.
    has_orphans: bool,
    /// Whether retention has removed lines while their positions were only in the follower's memory.
    is_exposed: bool,
    /// Whether retention has removed lines whose positions are now lost, so that they may be appended again.
    may_repeat: bool,
    /// The records below this offset have been copied to `Writer::appended` or `Writer::pieces`.
    seen: Offset,
    notes: Vec<String>,
    history: Vec<String>,
}

impl<'a> World<'a> {
    fn open_log(&self) -> Destination {
        let home = Home::directory(EngineKind::Native, self.root.join("log"));
        let options = Options::new()
            .record_bytes_max(RECORD_BYTES_MAX)
            .segment_bytes_max(SEGMENT_BYTES_MAX)
            .durability(Durability::Written);
        let log = home.open(Mode::Write, options).unwrap();
        Destination {
            log,
            home: Some(home),
        }
    }

    fn start(&mut self) {
        if self.follower.is_none() {
            let mut follower = Follower::new(&self.settings[self.descriptors]).unwrap();
            follower.context.quiet = Duration::ZERO;
            let to = self.open_log();
            follower.load(&to).unwrap();
            follower.discover(&to, true).unwrap();
            self.follower = Some((follower, to));
            self.has_orphans = false;
        }
    }

    /// Runs one round of the follower. Returns whether it had anything to append.
    fn round(&mut self, stop: Stop) -> bool {
        self.start();
        let (follower, to) = self.follower.as_mut().unwrap();
        follower.discover(to, false).unwrap();
        let mut round = follower.read(to, None).unwrap();
        let is_busy = !round.is_empty();
        self.notes
            .extend(follower.notes.drain(..).map(|it| it.text));
        if stop != Stop::BeforeOpening {
            follower.open(to, &mut round).unwrap();
            if let Stop::Unanswered { arrives } = stop {
                let mut arrives = arrives.into_iter().cycle();
                round.retain(|_| arrives.next().unwrap());
            }
            let mut outcomes = follower.send(to, &round);
            if stop != Stop::Nowhere {
                outcomes.fill(Some(Err(Error::new(ErrorKind::Io, "killed"))));
            }
            let committed = follower.commit(to, round, outcomes, &mut Vec::new());
            assert!(committed.is_ok() || stop != Stop::Nowhere, "{committed:?}");
        }
        self.read_log();
        is_busy
    }

    fn catch_up(&mut self) {
        assert!(
            (0..2000).any(|_| !self.round(Stop::Nowhere)),
            "the follower does not end"
        );
    }

    fn read_log(&mut self) {
        let log = &self.follower.as_ref().unwrap().1.log;
        for record in log.scan(self.seen) {
            let record = record.unwrap();
            let header = |name| record.headers().find(|it| it.0 == name).map(|it| it.1);
            let path = String::from_utf8(header("file").unwrap().to_vec()).unwrap();
            let writer = self.writers.iter_mut().find(|it| it.owns(&path)).unwrap();
            let (piece, value) = (header("line-piece"), record.value());
            let end = record.producer().unwrap().sequence;
            // After a conflict, a line continues at the same position under a higher part number.
            let before = |start: u64| {
                let position = |sequence| crate::mark::split_sequence(sequence).1;
                let earlier = (writer.pieces.iter())
                    .filter(|it| *it.0 <= start && position(*it.0) == position(start));
                earlier.max().expect("an earlier piece").1.clone()
            };
            let mut line = match piece {
                Some(b"middle") => before(end - value.len() as u64),
                Some(b"last") => before(end - value.len() as u64 - 1),
                _ => String::new(),
            };
            line += str::from_utf8(value).unwrap();
            match piece {
                None | Some(b"last") => writer.appended.push(line),
                Some(_) => drop(writer.pieces.insert(end, line)),
            }
            self.seen = record.offset().next();
        }
    }

    /// Ends the follower, which first stores its positions if `is_clean`.
    fn stop(&mut self, is_clean: bool) {
        if let Some((mut follower, to)) = self.follower.take() {
            self.notes
                .extend(follower.notes.drain(..).map(|it| it.text));
            if is_clean {
                follower.store(&to, Some(false)).unwrap();
            }
            self.has_orphans = !is_clean;
            self.may_repeat |= std::mem::take(&mut self.is_exposed) && !is_clean;
            to.log.close().unwrap();
        }
    }

    fn store(&mut self) {
        if let Some((follower, to)) = &mut self.follower {
            follower.store(to, None).unwrap();
            self.is_exposed = false;
        }
    }

    /// Simulates retention by removing all records.
    fn retain(&mut self) {
        let to = self.follower.is_none().then(|| self.open_log());
        let log = &to
            .as_ref()
            .or(self.follower.as_ref().map(|it| &it.1))
            .unwrap()
            .log;
        log.truncate_before(log.next_offset().unwrap()).unwrap();
        self.may_repeat |= self.has_orphans;
        self.is_exposed |= self
            .follower
            .as_ref()
            .is_some_and(|it| it.0.has_unstored_positions());
    }

    /// Carries out a step. `at` is the number of the writer whose files it may change.
    fn step(&mut self, at: usize, step: &Step) {
        let (writer, descriptors) = (&mut self.writers[at], self.descriptors);
        let progress = writer.progress();
        self.history.push(format!(
            "{step:?} (writer {at} at {progress}, {descriptors} descriptors)"
        ));
        match *step {
            Step::Write {
                ref line_bytes,
                adds_half_line,
            } => writer.write(line_bytes, adds_half_line),
            Step::WriteLate => writer.write_late(),
            Step::Rotate { reopens_late } => writer.rotate(reopens_late),
            Step::Replace { keeps_backup } => writer.replace(keeps_backup),
            Step::Destroy { deletes } => writer.destroy(deletes),
            Step::Move { rolls_back } => writer.move_directory(rolls_back),
            Step::Round => _ = self.round(Stop::Nowhere),
            Step::CatchUp => self.catch_up(),
            Step::KillFollower(stop) => {
                self.round(stop);
                self.stop(false);
            }
            Step::KillServer { arrives } => {
                self.round(Stop::Unanswered { arrives });
                let (mut follower, to) = self.follower.take().unwrap();
                to.log.close().unwrap();
                let to = self.open_log();
                follower.load(&to).unwrap();
                self.follower = Some((follower, to));
            }
            Step::Quit => self.stop(true),
            Step::Store => self.store(),
            Step::Retain => self.retain(),
        }
    }

    fn check(&self) {
        for writer in &self.writers {
            let is_noted = |what: &str| {
                self.notes
                    .iter()
                    .any(|it| writer.owns(it) && it.contains(what))
            };
            let is_lost = writer.was_destroyed
                && ["was not found", "no part was found", "was replaced"]
                    .into_iter()
                    .any(is_noted);
            let may_repeat = is_lost || self.may_repeat && is_noted("appended again");
            writer.check(may_repeat, is_lost, is_noted("its lines are missing"));
        }
    }
}

/// Runs `steps` with one writer for each setup, lets the follower catch up, and checks the log.
fn run(setups: &[Setup], is_pattern: bool, steps: impl FnOnce(&mut World<'_>)) {
    let directory = tempfile::tempdir().unwrap();
    let root = fs::canonicalize(directory.path()).unwrap();
    let writers: Vec<_> = (setups.iter().enumerate())
        .map(|(number, &setup)| Writer::new(&root, number, is_pattern, setup))
        .collect();
    let files = match is_pattern {
        true => vec![root.join("w*/app.log")],
        false => writers.iter().map(Writer::path).collect(),
    };
    let settings = [0, 1, 2].map(|descriptors| Settings {
        files: &files,
        is_following: true,
        takes_unfinished_line: false,
        origin: None,
        is_remote: false,
        initial_offset: Offset(0),
        descriptors,
        outputs: Vec::new(),
        record: NewRecord::new(""),
        path_header: Some("file"),
        delimiter: b'\n',
        keeps_delimiter: false,
        is_json: false,
        overhead_bytes: 48,
        record_bytes_max: RECORD_BYTES_MAX,
        batch_max: (SEGMENT_BYTES_MAX, 8192),
    });
    let mut world = World {
        root: &root,
        settings: &settings,
        descriptors: 0,
        writers,
        follower: None,
        has_orphans: false,
        is_exposed: false,
        may_repeat: false,
        seen: Offset(0),
        notes: Vec::new(),
        history: Vec::new(),
    };
    let result = catch_unwind(AssertUnwindSafe(|| {
        // Run once before any rotation, because the follower skips parts rotated before its first run.
        world.round(Stop::Nowhere);
        world.stop(true);
        writer::tick();
        steps(&mut world);
        world.writers.iter_mut().for_each(Writer::finish);
        world.catch_up();
        world.check();
    }));
    if let Err(panic) = result {
        let writers: Vec<_> = world.writers.iter().map(Writer::describe).collect();
        eprintln!(
            "{}\n{}\n{}",
            writers.join("\n"),
            world.history.join("\n"),
            world.notes.join("\n")
        );
        std::panic::resume_unwind(panic);
    }
}

fn run_seed(seed: u64) {
    let random = &mut Rng::with_seed(seed);
    let setups = [(); 2].map(|()| Setup::random(random));
    run(&setups, random.bool(), |world| {
        let replay = format!("run it again with PROGLOG_SEED={seed} PROGLOG_FOLLOW_MODEL_ROUNDS=1");
        world.history.push(replay);
        for _ in 0..STEPS {
            let at = random.usize(..setups.len());
            world.descriptors = random.usize(..world.settings.len());
            for step in Step::choose(random, world.writers[at].can_move()) {
                world.step(at, &step);
            }
        }
    });
}

#[test]
fn every_line_is_appended_once_or_a_note_says_why_not() {
    const THREADS: usize = 10;
    let first = proglog_seeds::first();
    let rounds = proglog_seeds::variable("FOLLOW_MODEL", "ROUNDS").unwrap_or(100);
    thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || {
                (first..first + rounds)
                    .skip(thread)
                    .step_by(THREADS)
                    .for_each(run_seed)
            });
        }
    });
}
