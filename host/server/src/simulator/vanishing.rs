//! Takes a stream or a file away behind the server's back. Each loss must be reported, and no removal on purpose.

use std::path::Path;

use fastrand::Rng;

use super::{
    client::Call,
    damage::directory,
    plan::one_in,
    request::{Name, letter},
    server::{DIRECTORY, home},
    simulation::{Checked, Simulation, violation},
};
use crate::{
    metadata::lost::is_copied,
    storage::home::{CONFIG_FILE, disk::Disk},
    streams::standalone::catalog::find_losses,
};

impl Simulation {
    pub(super) fn vanish(&mut self, random: &mut Rng, name: Name) -> Checked {
        // A deleted source does not wait for a fork that is lost.
        let has_deleted = self
            .model()
            .logs
            .iter()
            .flatten()
            .any(|it| it.is_deleted || it.settings.expires());
        let Some(log) = self
            .steady(name)?
            .filter(|it| it.source.is_none() || !has_deleted)
        else {
            return Ok(());
        };
        self.server().load_catalog();
        self.shut_down(None)?;
        let stream = directory(name);
        let mut names = self.disk.names(&stream).unwrap();
        let is_whole = one_in(random, 3) || names.iter().any(|it| it.contains(".damaged-"));
        if !is_whole {
            // An index is rebuilt. A summary beyond the log's bounds, and an empty stream without settings, count as leftovers.
            names.retain(|it| match &**it {
                "summary" => log.summary.is_some(),
                CONFIG_FILE => !log.slots.is_empty(),
                _ => is_copied(it) && !it.ends_with(".index"),
            });
            names = Vec::from_iter(random.choice(names));
        } else if random.bool() {
            self.start()?;
            self.tidy_server();
            self.end_process();
        }
        self.note(format_args!("{names:?} vanish from {stream:?}, and return"));
        let files = names.iter().map(|it| stream.join(it));
        let files = Vec::from_iter(files.filter_map(|it| Some((self.disk.read(&it).ok()?, it))));
        match is_whole {
            true => self.disk.remove_directory(&stream).unwrap(),
            false => self.disk.remove_file(&files[0].1).unwrap(),
        }
        self.start()?;
        self.server().load_catalog();
        self.check_alarm(name, &stream, is_whole)?;
        self.shut_down(None)?;
        self.disk.create_directory(&stream).unwrap();
        files
            .iter()
            .for_each(|it| self.disk.write(&it.1, &it.0).unwrap());
        stream
            .ancestors()
            .take(2)
            .for_each(|it| self.disk.sync_directory(it).unwrap());
        self.needs_tidy = true;
        self.start_and_settle(|log| log.synced)
    }

    fn check_alarm(&mut self, name: Name, stream: &Path, is_whole: bool) -> Checked {
        let names = self.disk.names(stream).unwrap_or_default();
        let is_readable = [CONFIG_FILE, ".store"]
            .iter()
            .all(|end| names.iter().any(|it| it.ends_with(end)));
        let is_lost = is_whole || is_readable;
        let health = self.ask(&Call::new("GET", "/healthz".to_owned()));
        if health.status != 200
            || !health.body.contains(if is_lost {
                "streams_lost"
            } else {
                "streams_unreadable"
            })
        {
            return violation("a loss raises no alarm", health);
        }
        if is_whole {
            let page = self.ask(&Call::new(
                "GET",
                format!("/v1/changes?prefix={}", letter(name)),
            ));
            if !page.body.contains("unreadable") {
                return violation("a follower drops a lost stream", page);
            }
        }
        self.check_losses(is_lost.into())
    }

    pub(super) fn check_no_alarm(&self) -> Checked {
        (self.server().standalone().losses.streams_lost())
            .map_or(Ok(()), |it| violation("a false alarm", it))
    }

    /// Checks how many losses `proglog verify` would find.
    pub(super) fn check_losses(&self, count: usize) -> Checked {
        let runtime = self.server().runtime();
        let _entered = runtime.enter();
        match find_losses(&home(&self.disk, DIRECTORY)) {
            Ok(found) if found.len() == count => Ok(()),
            found => violation("a command finds the wrong losses", format!("{found:?}")),
        }
    }
}

#[test]
fn an_alarm_ends_when_a_file_returns_unless_the_server_went_on_without_it() {
    for file in ["state.json", "readers.json"] {
        for is_missed in [false, true] {
            let mut simulation = Simulation::new(super::plan::Plan::plain(), false);
            simulation.start().unwrap();
            let write_both = |simulation: &Simulation| {
                for call in [
                    Call::new("PUT", "/v1/stream/a".to_owned()),
                    Call::new("DELETE", "/v1/summary/a".to_owned()),
                    Call::new("PUT", "/v1/readers/r/a".to_owned())
                        .body(r#"{"offset":0}"#.to_owned()),
                ] {
                    assert!(simulation.ask(&call).is_success(), "{call}");
                }
            };
            let has_alarm = |simulation: &mut Simulation| {
                simulation.server().tidy();
                simulation.check_no_alarm().is_err()
            };
            write_both(&simulation);
            assert!(!has_alarm(&mut simulation));
            let path = directory(1).join(file);
            let content = simulation.disk.read(&path).unwrap();
            simulation.disk.remove_file(&path).unwrap();
            assert!(has_alarm(&mut simulation), "{file}");
            if is_missed {
                simulation.end_process();
                simulation.start().unwrap();
                write_both(&simulation);
            }
            simulation.disk.write(&path, &content).unwrap();
            assert_eq!(has_alarm(&mut simulation), is_missed, "{file}");
        }
    }
}

#[test]
fn a_damaged_catalog_does_not_bring_back_a_loss_that_has_ended() {
    for tenths in 1..10 {
        let mut simulation = Simulation::new(super::plan::Plan::plain(), false);
        simulation.start().unwrap();
        let summary = |method, query: &str| Call::new(method, format!("/v1/summary/a{query}"));
        let creation = Call::new("PUT", "/v1/stream/a".to_owned()).body("one".to_owned());
        let created = simulation.ask(&creation);
        let end = created.header(super::model::NEXT).unwrap();
        let removals = simulation
            .ask(&Call::new("GET", "/v1/removals/a".to_owned()))
            .json();
        let revision = removals["revision"].as_str().unwrap();
        let end = format!("?offset={end}&revision={revision}");
        let stored = simulation.ask(&summary("PUT", &end).body("all".to_owned()));
        assert!(stored.is_success(), "{stored}");
        simulation.server().tidy();
        let path = directory(1).join("summary");
        let content = simulation.disk.read(&path).unwrap();
        simulation.disk.remove_file(&path).unwrap();
        simulation.server().tidy();
        assert!(simulation.check_no_alarm().is_err());
        simulation.disk.write(&path, &content).unwrap();
        simulation.server().tidy();
        assert!(simulation.ask(&summary("DELETE", "")).is_success());
        simulation.shut_down(None).unwrap();
        let path = Path::new(DIRECTORY).join(crate::streams::standalone::catalog::FILE);
        let content = simulation.disk.read(&path).unwrap();
        let cut = &content[..content.len() * tenths / 10];
        simulation.disk.write(&path, cut).unwrap();
        simulation.start().unwrap();
        simulation.server().tidy();
        simulation.check_no_alarm().unwrap();
    }
}

#[test]
fn a_stream_without_its_settings_survives_a_conditional_deletion_and_returns_with_them() {
    let mut simulation = Simulation::new(super::plan::Plan::plain(), false);
    simulation.start().unwrap();
    let call = |method| Call::new(method, "/v1/stream/a".to_owned());
    assert!(
        simulation
            .ask(&call("PUT").body("one".to_owned()))
            .is_success()
    );
    simulation.shut_down(None).unwrap();
    let path = directory(1).join(CONFIG_FILE);
    let content = simulation.disk.read(&path).unwrap();
    simulation.disk.remove_file(&path).unwrap();
    simulation.start().unwrap();
    simulation.server().tidy();
    assert_eq!(simulation.ask(&call("GET")).status, 500);
    let deletion = call("DELETE").header("if-match", Some("0_9"));
    assert!(!simulation.ask(&deletion).is_success());
    simulation.disk.write(&path, &content).unwrap();
    simulation.server().tidy();
    assert_eq!(simulation.ask(&call("GET")).body, "one");
    let health = simulation.ask(&Call::new("GET", "/healthz".to_owned()));
    assert!(!health.body.contains("streams_"), "{health}");
}
