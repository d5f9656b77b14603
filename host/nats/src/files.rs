//! A server's metadata files, such as `stream.json`, stored in one NATS stream.
//!
//! A file is split into parts. Part N is the latest message on the subject `{log}.{file}.N`, counting from 0. The
//! header of part 0 is the number of parts; any other text there means 1.

use std::sync::OnceLock;

use bytes::Bytes;
use proglog_engine::{
    catalog::LIFE_MAX,
    home::SUMMARY_FILE,
    joined::{is_lost_race, lost_race},
};
use serde_json::json;

use super::{
    NatsCluster,
    cluster::{Fault, WRONG_SEQUENCE},
    jet_stream::{JetStream, Term, number_for, token},
    message::Message,
    notices::{Notice, Notices, decoded},
};
use crate::{Error, ErrorKind, NOT_LOADED, Result, STREAMS, random};

/// The file that identifies the active server, as (log, file). No real log is named `/`.
pub(super) const OWNER: (&str, &str) = ("/", "server");
/// The file with the highest life that joined servers have issued or erased, as (log, file).
const LAST_LIFE: (&str, &str) = ("///", "life");
/// A dummy file, as (log, file). [`Files::confirm`] writes it to prove that a read was not stale.
const CONFIRMATION: (&str, &str) = ("//", "read");
/// A temporary file, as (log, file), with which [`Files::check_room`] tries a write.
const TRIAL: (&str, &str) = ("////", "room");
/// How many changed files are read one by one before a consumer fetches the rest in bulk.
const READ_SINGLY: usize = 4;

pub(super) struct Files {
    pub(super) cluster: NatsCluster,
    /// The name of the server's own log, at `/`.
    server: String,
    prefix: String,
    /// Created when the first file is written.
    stream: OnceLock<JetStream>,
    /// This server's id, as written to the [`OWNER`] file. Set by [`Files::take_over`].
    owner: OnceLock<String>,
}

impl Files {
    pub(super) fn new(cluster: NatsCluster, server: &str) -> Self {
        Self {
            cluster,
            server: server.to_owned(),
            prefix: format!("proglog.files.{}", token(server)),
            stream: OnceLock::new(),
            owner: OnceLock::new(),
        }
    }

    /// Becomes the active server, so that an earlier server can no longer change files.
    pub(super) fn take_over(&self) -> Result<()> {
        let id = self.owner.get().cloned().unwrap_or(random().to_string());
        self.write(OWNER.0, OWNER.1, id.as_bytes())?;
        self.owner.get_or_init(|| id);
        Ok(())
    }

    pub(super) fn is_taken_over(&self) -> bool {
        self.owner.get().is_some()
    }

    /// Fails if another server has become the active one.
    pub(super) fn check_in_charge(&self) -> Result<()> {
        let (log, file) = OWNER;
        if let Some(own) = self.owner.get()
            && self.read(log, file)?.is_some_and(|id| id != own.as_bytes())
        {
            let message = "another server has taken over these logs; send requests to that server";
            return Err(Error::new(ErrorKind::Locked, message));
        }
        Ok(())
    }

    pub(super) fn stream(&self) -> Result<Option<&JetStream>> {
        if self.stream.get().is_none()
            && let Some(found) = JetStream::find(&self.cluster, &self.prefix)?
        {
            self.stream.get_or_init(|| found);
        }
        Ok(self.stream.get())
    }

    /// Like [`Files::stream`], but fails if the server's streams have logs and no files. The server would seem to be empty.
    pub(super) fn expected_stream(&self) -> Result<Option<&JetStream>> {
        let Self {
            cluster, server, ..
        } = self;
        let logs = format!("proglog.log.{}/{STREAMS}/", token(server));
        // Look again at the end, because another server may have created its first stream meanwhile.
        if self.stream()?.is_none()
            && JetStream::exists_below(cluster, &logs)?
            && self.stream()?.is_none()
        {
            let message = format!(
                "NATS has logs below {cluster}/{server}/{STREAMS}/, but has lost the settings of these streams; {NOT_LOADED}, \
                 or export each log and use another name for the server"
            );
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        Ok(self.stream.get())
    }

    /// Returns the command with which an operator makes a server's log at `/` count as new. `None` if no server has used it.
    pub(super) fn command_to_forget_owner(&self) -> Result<Option<String>> {
        let owned = self.read(OWNER.0, OWNER.1)?.and(self.stream.get());
        Ok(owned.map(|stream| {
            let subject = stream.subject(&subject(OWNER.0, OWNER.1, 0));
            format!("nats stream purge {} --subject {subject}", stream.name)
        }))
    }

    /// Runs a query on the stream, with retries. Returns the default if no file was written yet.
    fn ask<T: Default>(&self, ask: impl Fn(&JetStream) -> Result<T, Fault>) -> Result<T> {
        let answer = self.stream()?.map(|it| self.cluster.retry(|| ask(it)));
        answer.unwrap_or_else(|| Ok(T::default()))
    }

    pub(super) fn read(&self, log: &str, file: &str) -> Result<Option<Vec<u8>>> {
        self.read_start(log, file, usize::MAX)
    }

    /// Reads enough parts of a file to cover its first `bytes` bytes.
    pub(super) fn read_start(
        &self,
        log: &str,
        file: &str,
        bytes: usize,
    ) -> Result<Option<Vec<u8>>> {
        self.ask(|stream| {
            let Some(first) = self.only(stream, &subject(log, file, 0))? else {
                return Ok(None);
            };
            let mut content = first.payload.to_vec();
            for part in 1..part_count(&first) {
                if content.len() >= bytes {
                    break;
                }
                match stream.only(&subject(log, file, part))? {
                    Some(more) if more.sequence == first.sequence + part => {
                        content.extend(more.payload)
                    }
                    _ => return Err(changing(file)),
                }
            }
            Ok(Some(content))
        })
    }

    /// Returns the only message on `subject`. On a joined server, also checks that the read was not stale.
    fn only(&self, stream: &JetStream, subject: &str) -> Result<Option<Message>, Fault> {
        let (term, found) = (stream.settled_term(), stream.only(subject)?);
        let sequence = found.as_ref().map_or(0, |it| it.sequence);
        self.confirm(stream, term, subject, sequence)?;
        Ok(found)
    }

    /// On a joined server, checks that a stale leader did not answer the read that found `subject` at `sequence`.
    /// `term` is the settled [`Term`] from before that read. If the term has changed, makes a write that is conditional
    /// on `sequence`, because a write needs a majority.
    fn confirm(
        &self,
        stream: &JetStream,
        term: Option<Term>,
        subject: &str,
        sequence: u64,
    ) -> Result<(), Fault> {
        if self.cluster.member.is_none() || stream.has_led_alone(term)? {
            return Ok(());
        }
        let messages = self.messages(CONFIRMATION.0, CONFIRMATION.1, b"1");
        match publish_if(stream, &messages, subject, sequence) {
            Err(fault) if fault.is(WRONG_SEQUENCE) => Err(changing(subject)),
            Err(Fault::Api(error)) => match Error::from(error) {
                // `Full` still confirms the sequence, because NATS checks the condition before the space.
                error if error.kind() == ErrorKind::Full => Ok(()),
                error => Err(error.into()),
            },
            published => published.map(drop),
        }
    }

    fn stream_to_write(&self) -> Result<&JetStream> {
        if let Some(stream) = self.expected_stream()? {
            return Ok(stream);
        }
        let (cluster, prefix) = (&self.cluster, &self.prefix);
        let config = json!({"max_msgs_per_subject": 1});
        let created = JetStream::create(cluster, prefix, number_for(cluster, prefix), config)?;
        Ok(self.stream.get_or_init(|| created))
    }

    fn messages(&self, log: &str, file: &str, content: &[u8]) -> Vec<Message> {
        let parts = content.chunks(self.cluster.payload_bytes_max());
        let header = parts.len().to_string();
        let message = |(bytes, part)| Message {
            sequence: 0,
            subject: subject(log, file, part),
            header: header.clone(),
            payload: Bytes::copy_from_slice(bytes),
        };
        parts.zip(0..).map(message).collect()
    }

    /// Fails if NATS has no room for these parts of a file. A single node would store those that fit, and each part replaces one
    /// of the old file.
    fn check_room(&self, stream: &JetStream, parts: &[Message]) -> Result<()> {
        let status = || self.cluster.retry(|| stream.status());
        if parts.len() < 2 || !status()?.is_single() {
            return Ok(());
        }
        let old = self.cluster.retry(|| stream.only(&parts[0].subject))?;
        let bytes = |part: &Message| part.payload.len() + part.subject.len();
        // The old file's parts are full, except for its last. Replacing a full one needs room only for a moment.
        let replaced = old.map_or(0, |it| part_count(&it).saturating_sub(1));
        let added: usize = parts
            .iter()
            .skip(usize::try_from(replaced).unwrap_or(0))
            .map(bytes)
            .sum();
        let zeros = vec![0; added.max(bytes(&parts[0]))];
        let trial = self.messages(TRIAL.0, TRIAL.1, &zeros);
        let published = self.cluster.retry(|| stream.publish_if(&trial, &[]));
        stream.purge(status()?.state.last_seq + 1, Some(&all_of(TRIAL.0)))?;
        published.map(drop)
    }

    /// Returns whether `log` is the server's own log, at `/`.
    pub(super) fn is_root(&self, log: &str) -> bool {
        log == self.server
    }

    fn announce(&self, log: &str) {
        Notices::of(&self.cluster, log).send(Notice::Metadata);
    }

    pub(super) fn write(&self, log: &str, file: &str, content: &[u8]) -> Result<()> {
        let (stream, messages) = (self.stream_to_write()?, self.messages(log, file, content));
        self.check_room(stream, &messages)?;
        let written = self.cluster.retry(|| {
            // Publish only if the file's sequence number is unchanged, so that a delayed attempt cannot replace a newer
            // version.
            let old = stream.only(&subject(log, file, 0))?;
            let old = old.map_or(0, |it| it.sequence);
            self.check_in_charge()?;
            let condition = ("Nats-Expected-Last-Subject-Sequence", &*old.to_string());
            match stream.publish_if(&messages, &[condition]) {
                Err(fault) if fault.is(WRONG_SEQUENCE) => Err(changing(file)),
                published => published,
            }
        })?;
        self.remove_old_parts(log, file, messages.len(), written);
        self.announce(log);
        Ok(())
    }

    /// Returns the version of a log's files: the highest sequence among their messages, or 0 if there are none.
    pub(super) fn version(&self, log: &str) -> Result<u64> {
        let last = self.ask(|stream| stream.last(&all_of(log)))?;
        Ok(last.map_or(0, |it| it.sequence))
    }

    /// Returns the number in [`LAST_LIFE`] and that file's version, with one request. A stale leader may answer it.
    pub(super) fn last_life(&self) -> Result<(u64, u64)> {
        let last = self.ask(|stream| stream.last(&all_of(LAST_LIFE.0)))?;
        let life = |it: &Message| {
            let life = serde_json::from_slice(&it.payload).ok();
            life.filter(|it| *it <= LIFE_MAX.0).unwrap_or(0)
        };
        Ok(last.map_or((0, 0), |it| (life(&it), it.sequence)))
    }

    /// Raises the number in [`LAST_LIFE`] to the life that `next` derives from it, and returns that life.
    pub(super) fn raise_last_life(&self, next: impl Fn(u64) -> u64) -> Result<u64> {
        let (log, file) = LAST_LIFE;
        // Each lost race means that another server has raised the number, so this loop ends soon.
        loop {
            let (stored, version) = self.last_life()?;
            let life = next(stored);
            // A life above the maximum comes from damage, and must not spread to other streams.
            if life <= stored || life > LIFE_MAX.0 {
                return Ok(life);
            }
            match self.write_if(log, file, life.to_string().as_bytes(), version) {
                Err(error) if is_lost_race(&error) => {}
                written => return written.map(|_| life),
            }
        }
    }

    /// Returns the JetStream sequence of `file`, if the file was written after `sequence`.
    pub(super) fn changed_after(
        &self,
        log: &str,
        file: &str,
        sequence: u64,
    ) -> Result<Option<u64>> {
        let subject = subject(log, file, 0);
        self.ask(|stream| {
            let (term, later) = (stream.settled_term(), stream.next(sequence + 1, &subject)?);
            let later = later.map(|it| it.sequence);
            match self.confirm(stream, term, &subject, later.unwrap_or(sequence)) {
                // Confirmation also fails if the file is older than `sequence`, so read its actual sequence.
                Err(Fault::Transient(_)) => {
                    let found = self.only(stream, &subject)?;
                    Ok(found.map(|it| it.sequence).filter(|&it| it > sequence))
                }
                confirmed => confirmed.map(|()| later),
            }
        })
    }

    /// Writes `file` if the log's files are still at `version`. Returns their new [version](Files::version).
    pub(super) fn write_if(
        &self,
        log: &str,
        file: &str,
        content: &[u8],
        version: u64,
    ) -> Result<u64> {
        let (stream, mut messages) = (self.stream_to_write()?, self.messages(log, file, content));
        let Some(last) = messages.last_mut() else {
            return Ok(version);
        };
        // Add a nonce, to recognize this write after a lost response or a refusal by a stale leader.
        last.header += &format!(" {}", random());
        let last = last.clone();
        self.check_room(stream, &messages)?;
        let written =
            self.cluster.retry(
                || match publish_if(stream, &messages, &all_of(log), version) {
                    Err(fault) if fault.is(WRONG_SEQUENCE) => {
                        // Check whether the write was stored anyway: the refusal may come from a stale leader.
                        if stream.last(&all_of(log))?.map_or(0, |it| it.sequence) == version {
                            return Err(changing(file));
                        }
                        let found = self.only(stream, &last.subject)?;
                        let found = found.filter(|it| it.header == last.header);
                        Ok(found.ok_or_else(lost_race)?.sequence)
                    }
                    published => published,
                },
            )?;
        self.remove_old_parts(log, file, messages.len(), written);
        self.announce(log);
        Ok(written)
    }

    /// Returns (sequence, log, content) for each log whose `file` was written after `sequence`, oldest first.
    pub(super) fn all_after(
        &self,
        sequence: u64,
        file: &str,
    ) -> Result<Vec<(u64, String, Vec<u8>)>> {
        let (filter, mut found) = (format!("*.{}.0", token(file)), Vec::new());
        let next = |found: &[Message]| found.last().map_or(sequence, |it| it.sequence) + 1;
        // Loop until the leader has no more messages, because the bulk read may stop early.
        while let Some(message) = self.ask(|stream| stream.next(next(&found), &filter))? {
            found.push(message);
            if found.len() == READ_SINGLY {
                found.extend(self.ask(|stream| Ok(stream.consume(next(&found), &filter)))?);
            }
        }
        let whole = |first: Message| {
            let log = log_in(&first.subject);
            let content = match part_count(&first) {
                1 => first.payload.to_vec(),
                _ => self.read(&log, file)?.unwrap_or_default(),
            };
            Ok((first.sequence, log, content))
        };
        found.into_iter().map(whole).collect()
    }

    /// Removes leftover parts of an older, longer version of `file`. The new one has `count` parts, up to `sequence`.
    fn remove_old_parts(&self, log: &str, file: &str, count: usize, sequence: u64) {
        // Purge only for a summary: other files are too small to justify an extra request per write.
        if file == SUMMARY_FILE
            && let Some(stream) = self.stream.get()
        {
            let parts = format!("{}.{}.*", token(log), token(file));
            // Ignore errors: the file is written, and its next write tries again.
            let _ = stream.purge((sequence + 1).saturating_sub(count as u64), Some(&parts));
        }
    }

    /// Returns the logs that have a file of this name.
    pub(super) fn logs_with(&self, file: &str) -> Result<Vec<String>> {
        let filter = format!("*.{}.0", token(file));
        let subjects = self.ask(|stream| stream.subjects(&filter))?;
        Ok(subjects.iter().map(|it| log_in(it)).collect())
    }

    /// Removes all files of a log.
    pub(super) fn remove(&self, log: &str) -> Result<()> {
        let Some(stream) = self.stream()? else {
            return Ok(());
        };
        let last = self.cluster.retry(|| stream.status())?.state.last_seq;
        self.check_in_charge()?;
        self.remove_below(log, last + 1)
    }

    /// Removes the files of `log` that were written before `sequence`.
    pub(super) fn remove_below(&self, log: &str, sequence: u64) -> Result<()> {
        (self.stream()?).map_or(Ok(()), |it| it.purge(sequence, Some(&all_of(log))))?;
        self.announce(log);
        Ok(())
    }
}

/// Publishes `messages` only if the stream's last message that matches `filter` is at `sequence`.
fn publish_if(
    stream: &JetStream,
    messages: &[Message],
    filter: &str,
    sequence: u64,
) -> Result<u64, Fault> {
    let (sequence, filter) = (sequence.to_string(), stream.subject(filter));
    let condition = [
        ("Nats-Expected-Last-Subject-Sequence", &*sequence),
        ("Nats-Expected-Last-Subject-Sequence-Subject", &*filter),
    ];
    stream.publish_if(messages, &condition)
}

fn part_count(first: &Message) -> u64 {
    first.header.parse().unwrap_or(1)
}

fn changing(file: &str) -> Fault {
    Fault::Transient(format!("{file} is changing"))
}

fn all_of(log: &str) -> String {
    format!("{}.>", token(log))
}

fn log_in(subject: &str) -> String {
    decoded(subject.split('.').next().unwrap_or_default())
}

fn subject(log: &str, file: &str, part: u64) -> String {
    format!("{}.{}.{part}", token(log), token(file))
}
