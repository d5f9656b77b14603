//! Takes a stream or a file away behind the server's back. Each loss must be reported, and no removal on purpose.

use fastrand::Rng;

use super::{
    client::Call,
    damage::directory,
    plan::pick,
    request::{Name, path},
    server::{DIRECTORY, home},
    simulation::{Checked, Simulation, violation},
};
use crate::{home::disk::Disk, streams::sole::catalog::find_losses};

impl Simulation {
    pub(super) fn vanish(&mut self, random: &mut Rng, name: Name) -> Checked {
        // A deleted source does not wait for a fork that is lost.
        let Some(log) = self.steady(name)?.filter(|it| it.source.is_none()) else {
            return Ok(());
        };
        let info = self.ask(&Call::new("GET", path("info", name))).json();
        self.server().load_catalog();
        self.shut_down(None)?;
        let stream = directory(name);
        let mut names = self.disk.names(&stream).unwrap();
        let first = format!("{}.store", log.lowest);
        let has_second = info["segments"].as_array().unwrap().len() > 1;
        let is_repaired = names.iter().any(|it| it.contains(".damaged-"));
        match pick(random, &["", "state.json", "summary", &first]) {
            "" => {}
            one => names.retain(|it| {
                it == one
                    && !is_repaired
                    && (one != first || has_second)
                    && (one != "summary" || log.summary.is_some())
            }),
        }
        if !names.is_empty() {
            self.note(format_args!("{names:?} vanish from {stream:?}, and return"));
            let files = Vec::from_iter(
                names
                    .iter()
                    .map(|it| stream.join(it))
                    .map(|it| (self.disk.read(&it).unwrap(), it)),
            );
            files
                .iter()
                .for_each(|it| self.disk.remove_file(&it.1).unwrap());
            self.start()?;
            self.server().load_catalog();
            if self.check_no_alarm().is_ok() {
                return violation("a loss raises no alarm", "");
            }
            self.check_losses(1)?;
            self.shut_down(None)?;
            files
                .iter()
                .for_each(|it| self.disk.write(&it.1, &it.0).unwrap());
            self.disk.sync_directory(&stream).unwrap();
        }
        self.needs_tidy = true;
        self.start_and_settle(|log| log.synced)
    }

    pub(super) fn check_no_alarm(&self) -> Checked {
        (self.server().sole().streams_lost()).map_or(Ok(()), |it| violation("a false alarm", it))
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
