//! A backend that keeps a copy of all streams, and reads only those that `/v1/changes` names.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{Run, WALL_MS};
use crate::{
    lock,
    simulator::{
        client::{Answer, Call},
        joined::model::NEXT_OFFSET,
        simulation::violation,
    },
};

pub(in crate::simulator::joined) const WRONG_COPY: &str =
    "a follower's copy differs from the streams";
const WRONG_END: &str = "a change differs from its unchanged stream";
/// Without faults, a follower is up to date after this many pages.
const PAGES_MAX: usize = 30;

#[derive(Clone, Default)]
pub(super) struct Follower {
    cursor: String,
    is_resetting: bool,
    copies: BTreeMap<String, StreamCopy>,
}

#[derive(Clone, Default)]
struct StreamCopy {
    revision: Value,
    offset: Option<String>,
    messages: Vec<Value>,
}

impl Run {
    /// Handles one page. Returns whether it was empty and up to date.
    pub(super) fn follow(&self, server: usize, follower: &mut Follower) -> bool {
        let is_quiet = self.handle_page(server, follower);
        if self.script().is_killed(server) {
            self.restart(server);
        }
        is_quiet == Some(true)
    }

    /// Follows until nothing changes any more, and compares the copies with the model.
    pub(super) fn check_follower(&self, follower: &mut Follower) {
        let has_caught_up = (0..PAGES_MAX).any(|page| self.follow(page % 2, follower));
        let script = &mut *self.script();
        let streams = script.history.streams().iter().map(|(name, stream)| {
            let messages = stream.slots[..stream.end()].iter();
            (*name, Vec::from_iter(messages.filter_map(|it| it.value)))
        });
        let copies = (follower.copies.iter()).map(|(name, it)| (name, &it.messages));
        let (streams, copies) = (
            json!(BTreeMap::from_iter(streams)),
            json!(BTreeMap::from_iter(copies)),
        );
        if !has_caught_up {
            script.check(violation("a follower never catches up", ""));
        } else if copies != streams {
            script.check(violation(WRONG_COPY, format!("{copies}, not {streams}")));
        }
    }

    /// Accepts a page only if the streams still are as it says. What a read sees beyond that could be lost without a reset.
    fn handle_page(&self, server: usize, follower: &mut Follower) -> Option<bool> {
        let (limit, since) = (self.script().random.u8(1..4), &follower.cursor);
        let before = self.last_change();
        let page = self.get(server, format!("/v1/changes?limit={limit}&since={since}"));
        if let Some(page) = page.as_ref().filter(|it| !it.is_success()) {
            self.script()
                .check(violation("a page of changes fails", page));
        }
        let page = page.filter(Answer::is_success)?.json();
        let (mut next, changes) = (follower.clone(), page["changes"].as_array().unwrap());
        if page["reset"] == true {
            next.copies.clear();
        }
        // A change that came and went between two requests would pass the comparison.
        let lost_commits = std::mem::take(&mut self.script().chances.lost_commits);
        let differs = changes.iter().find_map(|change| {
            let agrees = self.update_copy(server, &mut next, change);
            (agrees != Some(true)).then_some((change, agrees))
        });
        self.script().chances.lost_commits = lost_commits;
        if let Some((change, agrees)) = differs {
            if agrees.is_some() && before == self.last_change() {
                self.script().check(violation(WRONG_END, change));
            }
            return None;
        }
        next.cursor = page["cursor"].as_str().unwrap().to_owned();
        let was_resetting = next.is_resetting || page["reset"] == true;
        next.is_resetting = was_resetting && page["upToDate"] == false;
        *follower = next;
        // A reset can end before it has named all changes.
        Some(changes.is_empty() && page["upToDate"] == true && !was_resetting)
    }

    /// Returns whether the stream agrees with `change`, or `None` after a failure.
    fn update_copy(&self, server: usize, follower: &mut Follower, change: &Value) -> Option<bool> {
        let name = change["stream"].as_str().unwrap();
        let copy = follower.copies.remove(name);
        if change["removal"].is_string() {
            return Some(true);
        }
        let mut copy = (copy.filter(|it| it.revision == change["revision"])).unwrap_or_default();
        let offset = copy.offset.as_deref().unwrap_or("-1");
        let read = self.get(server, format!("/v1/stream/{name}?offset={offset}"))?;
        let removals = self.get(server, format!("/v1/removals/{name}"))?;
        copy.messages
            .extend(read.json().as_array().into_iter().flatten().cloned());
        copy.offset = read.header(NEXT_OFFSET).map(str::to_owned);
        copy.revision = removals.json()["revision"].clone();
        let agrees = copy.offset.as_deref() == change["streamNextOffset"].as_str()
            && copy.revision == change["revision"]
            && read.header("stream-closed").is_some() == (change["streamClosed"] == true);
        follower.copies.insert(name.to_owned(), copy);
        Some(agrees)
    }

    /// Returns a value that differs after any change of a stream, and after lost commits.
    fn last_change(&self) -> (u64, usize) {
        let database = lock(&self.database);
        (database.era, database.changes().len())
    }

    /// Returns `None` if the server is killed, or the storage does not answer.
    fn get(&self, server: usize, uri: String) -> Option<Answer> {
        let process = lock(&self.servers[server]);
        let process = process.as_ref()?;
        WALL_MS.set(lock(&self.database).now_ms);
        self.script().statements = 0;
        self.script().note(format_args!("{server} gets {uri}"));
        let answer = process.finish(process.begin(&Call::new("GET", uri)));
        let script = &mut *self.script();
        script.note(format_args!("{server} answers {answer}"));
        (!script.is_killed(server) && answer.status != 503).then_some(answer)
    }
}
