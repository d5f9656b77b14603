//! What an operator does to a running server: brings back a deleted stream, or changes a stream's retention.

use fastrand::Rng;
use proglog::Durability;

use super::{
    audit::Depth,
    client::Call,
    faults::Outage,
    log::Log,
    plan::pick,
    request::{Change, Name, ROOT, Request, path},
    simulation::{Checked, Simulation, violation},
};

impl Simulation {
    /// Returns a stream that only this step will change, after making its records durable.
    pub(super) fn steady(&mut self, name: Name) -> Checked<Option<Log>> {
        let is_steady = |it: &&Log| {
            !(it.settings.retains()
                || it.settings.expires()
                || it.settings.compacts
                || it.has_damage())
        };
        if name == ROOT || self.model().live(name).filter(is_steady).is_none() {
            return Ok(None);
        }
        self.append_synced(name)?;
        self.settle(None, |_, _| Depth::Existence)?;
        self.look_at(name, Depth::Records)?;
        Ok(self.model().live(name).cloned())
    }

    /// Deletes a stream, perhaps ends the server, and checks that the stream comes back whole.
    pub(super) fn undelete(&mut self, random: &mut Rng, name: Name) -> Checked {
        let Some(mut log) = self.steady(name)? else {
            return Ok(());
        };
        let change = Change::Delete;
        self.send(&[Request { name, change }])?;
        self.serve_readers(true)?;
        match random.u8(..5) {
            0 => self.crash(Outage::PowerCut(random.u64(..1 << 32)), None)?,
            1 => self.stop(None)?,
            _ => {}
        }
        let call = Call::new("POST", path("removed", name));
        if self.plan.has_backend && self.ask(&call).status == 200 {
            // Delete it once more, while the catalog lacks its end.
            self.ask_beside_changes(&Call::new("DELETE", path("stream", name)))?;
        }
        let answer = self.ask_beside_changes(&call)?;
        self.note(format_args!("{call} -> {answer}"));
        if answer.status != 200 {
            return violation("a deleted stream does not come back", answer);
        }
        log.confirm(Durability::Synced);
        (self.models.iter_mut()).for_each(|it| it.logs[name] = Some(log.clone()));
        if random.bool() {
            self.crash(Outage::PowerCut(random.u64(..1 << 32)), None)?;
        }
        self.settle(None, |_, _| Depth::Existence)?;
        self.look_at(name, Depth::Records)
    }

    /// Sets an age limit that no record reaches, so that all else must stay as it is.
    pub(super) fn configure(&mut self, name: Name) -> Checked {
        let is_steady =
            |it: &Log| !(it.settings.retains() || it.settings.expires() || it.has_damage());
        if name == ROOT || !self.model().live(name).is_some_and(is_steady) {
            return Ok(());
        }
        self.check_settings(name)?;
        let seconds = (1 << 34) + u64::from(self.next_number());
        let call = Call::new("PATCH", path("settings", name))
            .body(format!("{{\"retain_seconds\":{seconds}}}"));
        let answer = self.ask(&call);
        self.note(format_args!("{call} -> {answer}"));
        self.update(name, |log| log.retain_seconds = Some(seconds));
        self.check_settings(name)
    }

    /// Sets a size limit, and takes it back. It must remove what its dry run has announced, and never the newest message.
    pub(super) fn limit_size(&mut self, random: &mut Rng, name: Name) -> Checked {
        let Some(log) = self.steady(name)? else {
            return Ok(());
        };
        let bytes = pick(random, &["1", "200", "700"]);
        let [announced, ..] =
            [(bytes, true), (bytes, false), ("null", false)].map(|(bytes, is_dry)| {
                let body = format!(r#"{{"retain_bytes":{bytes},"dry_run":{is_dry}}}"#);
                let call = Call::new("PATCH", path("settings", name)).body(body);
                let answer = self.ask(&call);
                self.note(format_args!("{call} -> {answer}"));
                answer.json()["removes"]["now"].as_u64().unwrap()
            });
        let lowest = log.lowest + usize::try_from(announced).unwrap();
        let info = self.ask(&Call::new("GET", path("info", name)));
        if info.json()["lowest_offset"] != lowest || announced > 0 && lowest >= log.end() {
            return violation("a new size limit removes the wrong records", info);
        }
        self.update(name, |log| log.removable = lowest);
        self.look_at(name, Depth::Records)
    }

    pub(super) fn check_settings(&mut self, name: Name) -> Checked {
        let Some(seconds) = self.model().live(name).and_then(|it| it.retain_seconds) else {
            return Ok(());
        };
        let answer = self.ask(&Call::new("GET", path("settings", name)));
        match answer.json()["retain_seconds"] == seconds {
            true => Ok(()),
            false => violation("a changed retention is lost", answer),
        }
    }
}
