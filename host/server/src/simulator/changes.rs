//! A backend that follows `/v1/changes`, and reads only the streams that it names. Also spoils the catalog.

use std::{collections::BTreeMap, path::Path};

use fastrand::Rng;
use serde_json::Value;

use super::{
    audit::Depth,
    client::{Answer, Call},
    clock::{DAY_MS, START_MS},
    model::{NAMES, NEXT},
    plan::{one_in, pick},
    reading::LINES,
    request::{Name, ROOT, path},
    server::DIRECTORY,
    simulation::{Checked, Simulation, violation},
};
use crate::{
    metadata::seal::FILE as SEAL_FILE, storage::home::disk::Disk,
    streams::standalone::catalog::FILE,
};

/// Enough pages to be up to date.
pub(super) const PAGES_MAX: usize = 40;

#[derive(Default)]
pub(super) struct Backend {
    cursor: Option<String>,
    /// When the backend was last up to date.
    asked_ms: u64,
    copies: BTreeMap<Name, Copy>,
    /// The streams that a running reset has not named yet.
    unnamed: Vec<Name>,
    is_resetting: bool,
    /// Whether anything has happened since the last page that may make its cursor unusable.
    pub(super) may_reset: bool,
    /// An earlier content of the catalog's file.
    old_catalog: Option<Vec<u8>>,
}

#[derive(Default)]
struct Copy {
    /// The last change that named the stream.
    change: Value,
    /// The offset from which to read on.
    next: Option<String>,
    records: BTreeMap<u64, String>,
    /// Whether a read has met damage.
    is_partial: bool,
}

impl Simulation {
    /// Handles up to `pages` pages. Once the backend is up to date, its copies must equal the streams.
    pub(super) fn follow_changes(&mut self, random: &mut Rng, pages: usize) -> Checked {
        if self.plan.has_expiry {
            // An expired stream is named when it is removed.
            self.tidy(random, None)?;
        }
        let began_earlier = self.backend.is_resetting;
        for _ in 0..pages {
            let since = self
                .backend
                .cursor
                .as_ref()
                .map(|it| format!("&since={it}"));
            let limit = pick(random, &[1, 2, 100]);
            let call = Call::new(
                "GET",
                format!(
                    "/v1/changes?limit={limit}{}",
                    since.as_deref().unwrap_or("")
                ),
            );
            let answer = self.ask(&call);
            self.note(format_args!("{call} -> {}", answer.body.trim()));
            let (page, backend) = (answer.json(), &mut self.backend);
            if answer.status != 200 {
                return violation("the changes cannot be read", answer);
            } else if page["reset"] == true {
                // The server forgets removals after a week, by its own clock.
                let is_old = self.time.has_jumped
                    || self.time.now_ms - backend.asked_ms.max(START_MS) > 6 * DAY_MS;
                if since.is_some() && !backend.may_reset && !is_old {
                    return violation("a cursor is refused without a reason", answer);
                }
                backend.is_resetting = true;
                backend.unnamed = backend.copies.keys().copied().collect();
            }
            backend.cursor = page["cursor"].as_str().map(str::to_owned);
            backend.may_reset = self.disk.volume().is_nearly_full();
            if page["upToDate"] == true {
                backend.asked_ms = self.time.now_ms;
            }
            for change in page["changes"].as_array().unwrap() {
                self.handle(change);
            }
            if page["upToDate"] == true {
                let backend = &mut self.backend;
                (backend.unnamed.drain(..)).for_each(|it| drop(backend.copies.remove(&it)));
                // A reset can end before it names the changes made during its second pass, so ask again.
                if std::mem::take(&mut backend.is_resetting) && began_earlier {
                    continue;
                }
                (0..NAMES)
                    .filter(|&it| it != ROOT)
                    .try_for_each(|it| self.check_copy(it))?;
                return self.settle(None, |_, _| Depth::Nothing);
            }
        }
        match pages {
            PAGES_MAX => violation("the changes never end", ""),
            _ => Ok(()),
        }
    }

    /// Sends a request. A backend asks for all streams in the middle of it.
    pub(super) fn ask_beside_changes(&mut self, call: &Call) -> Checked<Answer> {
        let (server, changes) = (self.server(), Call::new("GET", "/v1/changes".to_owned()));
        if !self.plan.has_backend {
            return Ok(server.finish(server.begin(call)));
        }
        let begun = server.begin_both([call, &changes], fastrand::usize(..3));
        let [answer, page] = begun.map(|it| server.finish(it));
        match page.status == 200 || self.is_failing() {
            true => Ok(answer),
            false => violation("the changes cannot be read", page),
        }
    }

    fn handle(&mut self, change: &Value) {
        let is_named = |&it: &Name| {
            path("stream", it) == format!("/v1/stream/{}", change["stream"].as_str().unwrap())
        };
        let Some(name) = (0..NAMES).find(is_named) else {
            // `churn` has made and deleted it.
            return assert!(change["removal"].is_string());
        };
        self.backend.unnamed.retain(|&it| it != name);
        let copy = self.backend.copies.remove(&name);
        if change["removal"].is_null() {
            let copy =
                copy.filter(|it| it.change["revision"] == change["revision"] && !it.is_partial);
            let mut copy = self.read_on(name, copy.unwrap_or_default());
            copy.records
                .retain(|&it, _| Some(it) >= change["lowestOffset"].as_u64());
            copy.change = change.clone();
            self.backend.copies.insert(name, copy);
        }
    }

    fn read_on(&mut self, name: Name, mut copy: Copy) -> Copy {
        let now_ms = self.time.now_ms;
        self.update(name, |log| log.used_ms.1 = now_ms);
        loop {
            let query = copy
                .next
                .as_ref()
                .map_or(String::new(), |it| format!("?offset={it}"));
            let answer = self.ask(
                &Call::new("GET", path("records", name) + &query).header("accept", Some(LINES)),
            );
            if answer.status != 200 {
                copy.is_partial = true;
                return match copy.next {
                    Some(_) => self.read_on(name, Copy::default()),
                    None => copy,
                };
            }
            let offset = |line: &str| {
                serde_json::from_str::<Value>(line).unwrap()["offset"]
                    .as_u64()
                    .unwrap()
            };
            copy.records
                .extend(answer.body.lines().map(|it| (offset(it), it.to_owned())));
            let next = answer.header(NEXT).map(str::to_owned);
            if std::mem::replace(&mut copy.next, next) == copy.next {
                return copy;
            }
        }
    }

    fn check_copy(&mut self, name: Name) -> Checked {
        // Damage that a server has not met is no change.
        if self.model().logs[name]
            .as_ref()
            .is_some_and(|it| it.has_damage() || it.has_damaged_config)
        {
            return Ok(());
        }
        let head = self.ask(&Call::new("HEAD", path("stream", name)));
        let stream = (head.status == 200).then(|| self.read_on(name, Copy::default()));
        let copy = self.backend.copies.get(&name);
        let end = copy.and_then(|it| it.change["streamNextOffset"].as_str());
        if end != head.header(NEXT).filter(|_| stream.is_some()) {
            return violation(
                "the changes lack a stream's end",
                format_args!("{end:?}, not {head}"),
            );
        }
        let [copy, stream] = [copy, stream.as_ref()].map(|it| it.map(|it| &it.records));
        match copy == stream {
            true => Ok(()),
            false => violation(
                "a follower of the changes has other records",
                format_args!("{copy:?}\nnot {stream:?}"),
            ),
        }
    }

    /// Ends the server, and then loses, damages or outdates its catalog.
    pub(super) fn spoil_catalog(&mut self, random: &mut Rng) -> Checked {
        self.tidy(random, None)?;
        let [file, seal] = [FILE, SEAL_FILE].map(|it| Path::new(DIRECTORY).join(it));
        let Ok(mut content) = self.disk.read(&file) else {
            return Ok(());
        };
        let Some(old) = self.backend.old_catalog.take() else {
            self.backend.old_catalog = Some(content);
            return Ok(());
        };
        let is_killed = one_in(random, 2);
        match is_killed {
            true => self.end_process(),
            false => self.shut_down(None)?,
        }
        content = self.disk.read(&file).unwrap_or(content);
        let (at, what) = (
            random.usize(..content.len()),
            pick(random, &["lost", "cut", "flipped", "old", "unsealed"]),
        );
        self.note(format_args!("killed: {is_killed}; the catalog is {what}"));
        content[at] ^= 1 << random.u8(..8);
        let spoiled = match what {
            "lost" => self.disk.remove_file(&file),
            "cut" => self.disk.write(&file, &content[..at.max(1)]),
            "flipped" => self.disk.write(&file, &content),
            "old" => self.disk.write(&file, &old),
            _ => self.disk.remove_file(&seal).or(Ok(())),
        };
        spoiled.unwrap();
        self.disk.sync_directory(DIRECTORY.as_ref()).unwrap();
        self.backend.may_reset |= what != "unsealed";
        self.start_and_settle(|log| log.written)
    }
}
