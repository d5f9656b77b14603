//! `positions.json`: how far `proglog append --follow` has read each file. The command line uses this module.
//!
//! A position is stored atomically with its lines: each followed file is a producer, whose sequence is the position.
//! The last record of each batch also has the header [`MARK_HEADER`]. `positions.json`, the *checkpoint*, adds each
//! file's path. Without a server, it also preserves positions after their records are removed. A position is [in
//! doubt](FilePosition::is_in_doubt) only if records are removed before a server or the checkpoint has seen them.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use proglog::{Offset, Record};
use proglog_engine::numbers::FilesVersion;
use serde::{Deserialize, Serialize};

pub use crate::metadata::state::MARK_HEADER;
use crate::{
    Engine, Error, ErrorKind, Home, Result,
    log::{
        flush,
        intact::{fingerprint_before, read_sound},
    },
    metadata::state::{NO_HEADERS, State, replay},
};

pub(crate) const FILE: &str = "positions.json";
const POSITION_BYTES_MAX: usize = 16 << 10;
/// Beyond this size, the files that have been idle longest are forgotten. Each change rewrites the whole checkpoint.
const CHECKPOINT_BYTES_MAX: usize = 16 << 20;
/// The approximate size of a position in JSON, excluding its strings.
const POSITION_OVERHEAD_BYTES: usize = 140;
const FORMER_OVERHEAD_BYTES: usize = 50;
/// The length in base64 of the key with which a user's producer ids begin.
const USER_KEY_CHARS: usize = 24;

/// How far one followed file was appended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FilePosition {
    /// The producer of the file's records.
    pub id: String,
    /// The base64 producer id in the records, if a user's namespace makes it differ from `id`. Only in the checkpoint.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stored_id: String,
    /// The sequence of the file's last record, or 0.
    pub sequence: u64,
    /// The offset of the file's last record.
    pub offset: Option<Offset>,
    /// The last record's [`MARK_HEADER`]. Empty if the header is missing, as in logs from the first release.
    pub mark: String,
    /// The name of the follower's machine. If the file is known only from records, this is `None` and the paths are
    /// empty.
    pub origin: Option<String>,
    /// The absolute path by which the file is followed.
    pub path: String,
    /// The file's path without symbolic links, if that differs.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub target: String,
    /// An id of the file's directory that survives a move. 0 if unknown.
    pub directory: u64,
    /// Whether a follower may append lines before it next updates the checkpoint.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_open: bool,
    /// Whether the file no longer exists, and was read to its end.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_gone: bool,
    /// Whether the position may be too low, because records were removed or redacted before they were scanned.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_in_doubt: bool,
    /// If `path` is a symbolic link, the read positions in its earlier targets, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<FormerTarget>,
}

/// A file that a followed symbolic link used to point to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FormerTarget {
    /// The file's path without symbolic links.
    pub target: String,
    /// The read position in this file, in bytes.
    pub position: u64,
    /// The follower's fingerprint of the bytes that were read.
    pub mark: String,
}

/// The request of a follower.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FollowerRequest {
    /// Positions to store. If the log's records show a different position, that one is used.
    pub files: Vec<FilePosition>,
    /// The machines whose positions to return. Unless the list is empty, positions without an origin are returned too.
    pub origins: Vec<String>,
    /// Whether the follower is starting, or does not know whether its last append has succeeded.
    pub is_loading: bool,
}

/// The response to a follower.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Response {
    /// The positions for the requested `origins`, plus any stored position that is ahead of the one in the request.
    pub files: Vec<FilePosition>,
    /// If set, files older than this time may have been appended even though they have no stored position.
    pub incomplete_ms: Option<u64>,
    /// Whether the log is a stream that takes only JSON.
    pub is_json: bool,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Positions {
    /// Sorted by [key](FilePosition::key).
    files: Vec<FilePosition>,
    incomplete_ms: Option<u64>,
    /// The records below this offset are included.
    end: Offset,
    /// The hash of the record before `end`, used to detect that the log was cut or replaced.
    last: Option<String>,
}

type Files = BTreeMap<String, FilePosition>;

/// Brings the checkpoint in `home` up to date, stores the request's positions durably, and answers the request. The
/// caller must be the log's writer. `state` is the producer state that a server has saved.
///
/// # Errors
///
/// [`ErrorKind::InvalidArgument`] for an invalid position, and the errors of reading the log and writing the file.
pub(crate) fn exchange(
    log: &dyn Engine,
    state: Option<&State>,
    home: &Home,
    request: FollowerRequest,
    now_ms: u64,
) -> Result<Response> {
    let end = log.next_offset()?;
    if log.durable_offset()? < end {
        flush(log)?;
    }
    let (response, changed) = update(log, state, end, home, request, now_ms, &|id| {
        Some(id.into())
    })?;
    if let Some(changed) = changed {
        home.write_json(FILE, &changed)?;
    }
    Ok(response)
}

/// Implements [`exchange`] for the durable records below `end`. Also returns the checkpoint if it changed. `state` is
/// the server's producer state. `stored_id` maps a follower's producer id to its form in records.
pub(crate) fn update(
    log: &dyn Engine,
    state: Option<&State>,
    end: Offset,
    home: &Home,
    request: FollowerRequest,
    now_ms: u64,
    stored_id: &dyn Fn(&str) -> Option<Vec<u8>>,
) -> Result<(Response, Option<Positions>)> {
    let key_of = |id: &str| Some(key(&stored_id(id)?));
    for file in &request.files {
        file.check(key_of(&file.id).is_some())?;
    }
    let stored = read(home)?;
    let is_new = stored.is_none();
    let stored = stored.unwrap_or_default();
    let by_key = |it: &FilePosition| (it.key().to_owned(), it.clone());
    let mut files: Files = stored.files.iter().map(by_key).collect();
    let mut from = stored.end;
    let (last, mut cut) = (fingerprint_before(log, from)?, BTreeSet::new());
    if from > end || last.is_some() && stored.last.is_some() && last != stored.last {
        from = log.lowest_offset()?;
        let is_in_doubt = from > Offset(0) && state.is_none_or(|it| it.unseen_below > Offset(0));
        cut = forget_cut(log, end, is_in_doubt, &mut files)?;
    }
    // Scan the records that neither the checkpoint nor `state` covers.
    let unseen = from..state.map_or(end, |it| it.unseen_below);
    let mut found = State::default();
    let is_overtaken = from < log.lowest_offset()?.min(unseen.end);
    let absent_below = replay(log, unseen, NO_HEADERS, |it| found.remember(it))?.absent_below;
    if let Some(state) = state.filter(|it| !it.is_full()) {
        // Rewind positions that are ahead of `state`. This detects a cut even after its offsets were reused.
        let lasts = state
            .record_producers()
            .map(|(id, last)| (key(&id), last.offset));
        let lasts = BTreeMap::from_iter(lasts);
        for (key, file) in &mut files {
            if file.offset >= Some(state.unseen_below) && lasts.get(key).copied() < file.offset {
                file.rewind(false);
            }
        }
    }
    for state in [&found].into_iter().chain(state) {
        note(log, state, end, &mut files)?;
    }
    // Mark positions as in doubt if removed records may have held later lines of the file.
    for (key, file) in files.iter_mut().filter(|it| it.1.offset < absent_below) {
        file.is_in_doubt |= file.is_open || file.origin.is_none() || cut.contains(key);
    }
    let is_loading = request.is_loading;
    let (mut ahead, mut unreadable) = (BTreeMap::new(), BTreeMap::new());
    // Read each record only once, however many positions name it.
    let mut is_unreadable = |offset: Offset| {
        Ok(match unreadable.entry(offset) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(new) => *new.insert(offset < end && read_sound(log, offset)?.is_none()),
        })
    };
    for mut sent in request.files {
        let key = key_of(&sent.id).unwrap_or_default();
        sent.stored_id = Some(key.clone())
            .filter(|it| *it != sent.id)
            .unwrap_or_default();
        let (file, sequence) = (files.entry(key).or_default(), sent.sequence);
        file.merge(sent, &mut is_unreadable, is_loading)?;
        if !is_loading && file.sequence > sequence {
            ahead.insert(file.id.clone(), file.clone());
        }
    }
    let mut files: Vec<_> = files.into_values().collect();
    let is_incomplete = forget_idle(&mut files) || is_new && is_overtaken;
    let incomplete_ms = is_incomplete.then_some(now_ms).or(stored.incomplete_ms);
    let origins = BTreeSet::from_iter(request.origins);
    let is_asked = |it: &&FilePosition| match &it.origin {
        Some(origin) => origins.contains(origin),
        None => !origins.is_empty(),
    };
    let mut answered = Vec::from_iter(ahead.into_values());
    answered.extend(files.iter().filter(is_asked).cloned());
    // Return only the files in the caller's namespace.
    answered.retain(|it| key_of(&it.id).as_deref() == Some(it.key()));
    answered.iter_mut().for_each(|it| it.stored_id.clear());
    let checkpoint = Positions {
        files,
        incomplete_ms,
        end,
        last: fingerprint_before(log, end)?,
    };
    let response = Response {
        files: answered,
        incomplete_ms,
        is_json: false,
    };
    let is_changed = checkpoint != stored;
    Ok((response, is_changed.then_some(checkpoint)))
}

/// Marks the positions from `end` on as cut, before their offsets are reused. Otherwise the cut would go unnoticed if
/// the new records were removed before the next [`update`].
pub(crate) fn note_cut(home: &Home, end: Offset) -> Result<()> {
    note_cut_if(home, end, home.version()?).map(drop)
}

/// Like [`note_cut`], but conditional on the metadata `version`. Returns whether `positions.json` was changed.
pub(crate) fn note_cut_if(home: &Home, end: Offset, version: FilesVersion) -> Result<bool> {
    const BEYOND: Offset = Offset(u64::MAX);
    let Some(mut stored) = read(home)? else {
        return Ok(false);
    };
    let mut is_changed = false;
    let offsets = stored.files.iter_mut().flat_map(|it| &mut it.offset);
    for offset in offsets.filter(|it| (end..BEYOND).contains(it)) {
        (*offset, stored.end, is_changed) = (BEYOND, BEYOND, true);
    }
    if is_changed {
        home.write_json_if(FILE, &stored, version)?;
    }
    Ok(is_changed)
}

fn read(home: &Home) -> Result<Option<Positions>> {
    match home.read_json(FILE) {
        // Treat a damaged file as missing, so that positions are rebuilt from the log. `read_json` has logged it.
        Err(error) if error.kind() == ErrorKind::Corrupt => Ok(None),
        stored => stored,
    }
}

impl FilePosition {
    /// Identifies the producer of the file's records.
    fn key(&self) -> &str {
        if self.stored_id.is_empty() {
            &self.id
        } else {
            &self.stored_id
        }
    }

    /// Identifies the user who follows the file. Empty if the follower is no user.
    fn user(&self) -> &str {
        self.stored_id.get(..USER_KEY_CHARS).unwrap_or_default()
    }

    /// Forgets a position whose record was cut.
    fn rewind(&mut self, is_in_doubt: bool) {
        (self.sequence, self.offset, self.mark) = (0, None, String::new());
        (self.is_in_doubt, self.is_gone) = (is_in_doubt, false);
    }

    fn bytes(&self) -> usize {
        let origin = self.origin.as_ref().map_or(0, String::len);
        let texts = self.id.len() + self.mark.len() + origin + self.path.len() + self.target.len();
        let former = self.former.iter();
        let former = former.map(|it| FORMER_OVERHEAD_BYTES + it.target.len() + it.mark.len());
        POSITION_OVERHEAD_BYTES + texts + former.sum::<usize>()
    }

    fn check(&self, is_allowed: bool) -> Result<()> {
        if is_allowed && file_id(self.id.as_bytes()).is_some() && self.bytes() <= POSITION_BYTES_MAX
        {
            return Ok(());
        }
        let message = format!(
            "a position needs the id of a followed file, and may have up to {POSITION_BYTES_MAX} bytes; send \
             positions as `proglog append --follow` does"
        );
        Err(Error::new(ErrorKind::InvalidArgument, message))
    }

    /// Merges the follower's position `sent` into this one. Accepts a higher sequence only if its record is removed or
    /// damaged, because the scan of the log would have found a readable record.
    fn merge(
        &mut self,
        sent: Self,
        is_unreadable: impl FnOnce(Offset) -> Result<bool>,
        is_loading: bool,
    ) -> Result<()> {
        let is_taken = match sent.offset {
            _ if sent.sequence <= self.sequence => sent.sequence == self.sequence,
            Some(offset) => is_unreadable(offset)?,
            None => false,
        };
        let known = std::mem::replace(self, sent);
        self.is_in_doubt |= is_loading && known.is_in_doubt;
        if !is_taken {
            (self.sequence, self.offset, self.mark) = (known.sequence, known.offset, known.mark);
            self.is_in_doubt = known.is_in_doubt;
        }
        Ok(())
    }
}

/// Returns `id` as text if it looks like a followed file's producer id, which ends with `#` and 12 hexadecimal digits.
fn file_id(id: &[u8]) -> Option<&str> {
    let (name, hash) = id.split_last_chunk::<12>().filter(|_| id.len() <= 32)?;
    let is_of_file = name.ends_with(b"#") && hash.iter().all(u8::is_ascii_hexdigit);
    str::from_utf8(id).ok().filter(|_| is_of_file)
}

fn key(producer: &[u8]) -> String {
    file_id(producer).map_or_else(|| BASE64_STANDARD.encode(producer), str::to_owned)
}

/// Updates `files` with each producer's last record in `state`, if that record is below `end`.
fn note(log: &dyn Engine, state: &State, end: Offset, files: &mut Files) -> Result<()> {
    for (producer, last) in state.record_producers() {
        let (key, id) = (key(&producer), file_id(&producer));
        let known = files.get(&key);
        let is_followed = known.is_some() || id.is_some() || !last.mark.is_empty();
        // After a cut, another record of the file may have the same offset.
        let is_later = known.is_none_or(|it| {
            it.offset < Some(last.offset)
                || it.offset == Some(last.offset) && it.sequence != last.seq
        });
        if is_followed
            && is_later
            && last.offset < end
            && !is_cut(log, &key, last.seq, last.offset)?
        {
            let file = files.entry(key.clone()).or_insert_with(|| FilePosition {
                id: id.unwrap_or_default().to_owned(),
                stored_id: if id.is_none() { key } else { String::new() },
                ..FilePosition::default()
            });
            (file.sequence, file.offset, file.mark) =
                (last.seq, Some(last.offset), last.mark.clone());
            (file.is_in_doubt, file.is_gone) = (false, false);
        }
    }
    Ok(())
}

/// Forgets the positions whose records were cut from the end of the log, so that their lines are appended again.
/// Returns their keys.
fn forget_cut(
    log: &dyn Engine,
    end: Offset,
    is_in_doubt: bool,
    files: &mut Files,
) -> Result<BTreeSet<String>> {
    let mut cut = BTreeSet::new();
    for file in files.values_mut() {
        let Some(offset) = file.offset else { continue };
        if offset >= end || is_cut(log, file.key(), file.sequence, offset)? {
            file.rewind(is_in_doubt);
            cut.insert(file.key().to_owned());
        }
    }
    Ok(cut)
}

/// Returns whether another record has taken the offset of a file's record.
fn is_cut(log: &dyn Engine, file_key: &str, sequence: u64, offset: Offset) -> Result<bool> {
    let is_same = |record: Record| {
        (record.producer()).is_some_and(|it| key(it.id) == file_key && it.sequence == sequence)
    };
    Ok(!read_sound(log, offset)?.is_none_or(is_same))
}

/// Evicts idle files to stay within [`CHECKPOINT_BYTES_MAX`]. Returns whether an evicted file may still exist.
fn forget_idle(files: &mut Vec<FilePosition>) -> bool {
    let mut bytes: usize = files.iter().map(FilePosition::bytes).sum();
    let mut is_missed = false;
    if bytes > CHECKPOINT_BYTES_MAX {
        files.sort_by_key(|it| std::cmp::Reverse((!it.is_gone, it.is_open, it.offset)));
        // Rank each file by its user's running total, so that the user who stores the most loses files first.
        let mut totals = BTreeMap::<String, usize>::new();
        let mut ranked = Vec::from_iter(files.drain(..).map(|file| {
            let total = totals.entry(file.user().to_owned()).or_default();
            *total += file.bytes();
            (*total, file)
        }));
        ranked.sort_by_key(|it| it.0);
        files.extend(ranked.into_iter().map(|it| it.1));
        while let Some(file) = files.pop_if(|_| bytes > CHECKPOINT_BYTES_MAX) {
            bytes -= file.bytes();
            is_missed |= !file.is_gone;
        }
        files.sort_by(|a, b| a.key().cmp(b.key()));
    }
    is_missed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_displace_the_positions_of_others() {
        let file = |user: &str, number: u32| FilePosition {
            stored_id: key(format!("~{user:_<16}:{number:012}").as_bytes()),
            path: "x".repeat(16_000),
            is_open: user == "bob",
            ..FilePosition::default()
        };
        let mut files = vec![file("ada", 0)];
        files.extend((0..1100).map(|it| file("bob", it)));
        assert!(forget_idle(&mut files));
        assert!(files.len() == 1039 && files.contains(&file("ada", 0)));
    }
}
