//! Times to live of many days, across stops, kills and a spoiled catalog. The random runs allow any of them to be late.

use std::path::Path;

use crate::{
    log::JournalLimits,
    metadata::seal::FILE as SEAL_FILE,
    simulator::{
        client::Call,
        clock::{DAY_MS, HOUR_MS},
        server::DIRECTORY,
        simulation::Simulation,
    },
    storage::home::disk::Disk,
    streams::standalone::catalog::FILE,
};

const WEEK_SECONDS: u64 = 7 * 24 * 60 * 60;

impl Simulation {
    /// Starts a server that has the stream `a`, with this header.
    fn with_stream(seems_large: bool, header: &'static str, seconds: u64) -> Self {
        let mut simulation = Self::scripted(|plan| {
            plan.seems_large = seems_large;
            plan.journal = seems_large.then(|| JournalLimits {
                few_logs: 0,
                ..Default::default()
            });
        });
        simulation.create_with(header, seconds);
        simulation.run_for(HOUR_MS);
        simulation
    }

    fn create_with(&mut self, header: &'static str, seconds: u64) {
        let create = Call::new("PUT", "/v1/stream/a".to_owned()).body("1".to_owned());
        assert_eq!(self.ask(&create.header(header, Some(seconds))).status, 201);
    }

    fn run_for(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(HOUR_MS) {
            self.advance(ms.min(HOUR_MS));
            self.server().tidy();
        }
    }

    fn pause(&mut self, is_killed: bool, ms: u64) {
        if !is_killed {
            self.server().stop().unwrap();
        }
        self.end_process();
        self.time.pass(ms);
        self.start().unwrap();
    }

    fn status_of(&self, method: &'static str) -> u16 {
        self.ask(&Call::new(method, "/v1/stream/a".to_owned()))
            .status
    }

    /// Checks that the stream still exists after `ms`, and has expired half a day later.
    #[track_caller]
    fn assert_lasts(&mut self, ms: u64) {
        self.run_for(ms - HOUR_MS);
        assert_eq!(self.status_of("HEAD"), 200, "it has expired early");
        self.run_for(13 * HOUR_MS);
        assert_eq!(self.status_of("HEAD"), 404, "it has not expired");
    }
}

fn each_way(run: impl Fn(Simulation, bool)) {
    for (seems_large, is_killed) in [(false, false), (false, true), (true, false), (true, true)] {
        run(
            Simulation::with_stream(seems_large, "stream-ttl", WEEK_SECONDS),
            is_killed,
        );
    }
}

#[test]
fn a_time_to_live_counts_across_restarts() {
    each_way(|mut simulation, is_killed| {
        for _ in 0..2 {
            simulation.run_for(DAY_MS);
            simulation.pause(is_killed, DAY_MS);
        }
        simulation.assert_lasts(3 * DAY_MS - HOUR_MS);
    });
}

#[test]
fn a_read_just_before_the_end_of_the_process_counts() {
    each_way(|mut simulation, is_killed| {
        simulation.run_for(6 * DAY_MS);
        assert_eq!(simulation.status_of("GET"), 200);
        simulation.pause(is_killed, 0);
        simulation.assert_lasts(7 * DAY_MS);
    });
}

#[test]
fn only_the_first_outage_after_its_time_gives_a_stream_grace() {
    each_way(|mut simulation, is_killed| {
        simulation.pause(is_killed, 30 * DAY_MS);
        simulation.run_for(12 * HOUR_MS);
        simulation.pause(is_killed, 6 * HOUR_MS);
        simulation.assert_lasts(6 * HOUR_MS);
    });
}

#[test]
fn a_short_stop_gives_a_short_grace() {
    let mut simulation = Simulation::with_stream(false, "stream-ttl", WEEK_SECONDS);
    simulation.run_for(7 * DAY_MS - 2 * HOUR_MS);
    simulation.pause(false, 3 * HOUR_MS);
    simulation.assert_lasts(3 * HOUR_MS);
}

#[test]
fn uses_that_the_catalog_may_lack_count_as_now() {
    let [file, seal] = [FILE, SEAL_FILE].map(|it| Path::new(DIRECTORY).join(it));
    let stream = Path::new(DIRECTORY).join("streams/a/state.json");
    for way in 0..4 {
        each_way(|mut simulation, is_killed| {
            let old = simulation.disk.read(&file).unwrap();
            simulation.pause(is_killed, 0);
            simulation.run_for(5 * DAY_MS);
            simulation.server().stop().unwrap();
            let spoiled = match way {
                0 => simulation.disk.remove_file(&file),
                1 => simulation.disk.write(&file, &old),
                2 => simulation.disk.remove_file(&seal),
                _ => simulation.disk.write(&stream, b"{}"),
            };
            spoiled.unwrap();
            simulation.pause(true, 0);
            simulation.assert_lasts(7 * DAY_MS);
        });
    }
}

#[test]
fn a_wrong_clock_at_the_start_expires_nothing_once_it_is_corrected() {
    let mut simulation = Simulation::with_stream(false, "stream-ttl", WEEK_SECONDS);
    simulation.server().stop().unwrap();
    simulation.time.jump((365 * DAY_MS).cast_signed());
    simulation.pause(true, 0);
    simulation.run_for(HOUR_MS);
    simulation.time.correct();
    simulation.assert_lasts(7 * DAY_MS + HOUR_MS);
}

#[test]
fn a_run_with_a_wrong_clock_shortens_no_time_to_live() {
    for days in [365, -365] {
        let mut simulation = Simulation::with_stream(false, "stream-ttl", WEEK_SECONDS);
        simulation.server().stop().unwrap();
        simulation.time.jump(days * DAY_MS.cast_signed());
        simulation.pause(true, 0);
        simulation.server().stop().unwrap();
        simulation.time.correct();
        simulation.pause(true, 0);
        simulation.assert_lasts(7 * DAY_MS - HOUR_MS);
    }
}

#[test]
fn neither_short_runs_nor_looks_at_a_stream_keep_it() {
    each_way(|mut simulation, is_killed| {
        assert_eq!(simulation.status_of("DELETE"), 204);
        simulation.create_with("stream-ttl", WEEK_SECONDS);
        simulation.server().sweep();
        let statuses = [(); 5].map(|()| {
            simulation.pause(is_killed, 3 * DAY_MS);
            simulation.status_of("HEAD");
            simulation.server().sweep();
            simulation.status_of("HEAD")
        });
        // Files that were being written at a kill count as used at the next start. Entries in the journal do not.
        let is_renewed = is_killed && simulation.plan.journal.is_none();
        let fourth = if is_renewed { 200 } else { 404 };
        assert_eq!(statuses, [200, 200, 200, fourth, 404]);
    });
}

#[test]
fn retention_opens_a_stream_only_when_it_is_due() {
    for seems_large in [false, true] {
        let mut simulation =
            Simulation::with_stream(seems_large, "stream-retain-seconds", 4 * WEEK_SECONDS);
        let mut loaded_on = Vec::new();
        for day in 1..=30 {
            simulation.pause(day % 2 == 0, 0);
            for _ in 0..24 {
                simulation.advance(HOUR_MS + 1);
                simulation.server().sweep();
                loaded_on.extend(simulation.server().has_in_memory("a").then_some(day));
                simulation.server().tidy();
            }
        }
        // First the active segment ends, and then it is removed.
        assert_eq!(loaded_on, [7, 28]);
        let info = simulation.ask(&Call::new("GET", "/v1/info/a".to_owned()));
        assert_eq!(info.json()["lowest_offset"], 1);
    }
}
