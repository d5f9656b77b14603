//! A server's metadata files, such as `stream.json`, stored in one NATS stream.
//!
//! A file is split into parts. Part N is the latest message on the subject `{log}.{file}.N`, counting from 0. The
//! message header holds the number of parts.

use std::sync::OnceLock;

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde_json::json;

use super::{
    NatsCluster,
    cluster::{Fault, WRONG_SEQUENCE},
    jet_stream::{JetStream, Message, token},
};
use crate::{Error, ErrorKind, Result, random};

/// The file that identifies the active server, as (log, file). No real log is named `/`.
const OWNER: (&str, &str) = ("/", "server");

pub(super) struct Files {
    pub(super) cluster: NatsCluster,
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

    pub(super) fn read(&self, log: &str, file: &str) -> Result<Option<Vec<u8>>> {
        let Some(stream) = self.stream()? else {
            return Ok(None);
        };
        self.cluster.retry(|| {
            let Some(first) = stream.only(&subject(log, file, 0))? else {
                return Ok(None);
            };
            let mut content = first.payload.to_vec();
            for part in 1..first.header.parse().unwrap_or(1) {
                match stream.only(&subject(log, file, part))? {
                    Some(more) if more.sequence == first.sequence + part => {
                        content.extend(more.payload)
                    }
                    _ => return Err(Fault::Transient(format!("{file} is changing"))),
                }
            }
            Ok(Some(content))
        })
    }

    pub(super) fn write(&self, log: &str, file: &str, content: &[u8]) -> Result<()> {
        let stream = match self.stream()? {
            Some(stream) => stream,
            None => {
                let config = json!({"max_msgs_per_subject": 1});
                let created = JetStream::create(&self.cluster, &self.prefix, config)?;
                self.stream.get_or_init(|| created)
            }
        };
        let parts = content.chunks(self.cluster.payload_bytes_max());
        let header = parts.len().to_string();
        let message = |(bytes, part)| Message {
            sequence: 0,
            subject: subject(log, file, part),
            header: header.clone(),
            payload: Bytes::copy_from_slice(bytes),
        };
        let messages: Vec<_> = parts.zip(0..).map(message).collect();
        self.cluster.retry(|| {
            // Publish only if the file's sequence number is unchanged, so that a delayed attempt cannot replace a newer
            // version.
            let old = stream
                .only(&subject(log, file, 0))?
                .map_or(0, |it| it.sequence);
            self.check_in_charge()?;
            match stream.publish(&messages, ("Nats-Expected-Last-Subject-Sequence", old)) {
                Err(fault) if fault.is(WRONG_SEQUENCE) => {
                    Err(Fault::Transient(format!("{file} is changing")))
                }
                published => published.map(drop),
            }
        })
    }

    /// Returns the logs that have a file of this name.
    pub(super) fn logs_with(&self, file: &str) -> Result<Vec<String>> {
        let Some(stream) = self.stream()? else {
            return Ok(Vec::new());
        };
        let filter = format!("*.{}.0", token(file));
        let subjects = self.cluster.retry(|| stream.subjects(&filter))?;
        let logs = subjects.iter().filter_map(|it| it.split('.').next());
        let decoded = |log| percent_decode_str(log).decode_utf8_lossy().into_owned();
        Ok(logs.map(decoded).collect())
    }

    /// Removes all files of a log.
    pub(super) fn remove(&self, log: &str) -> Result<()> {
        let Some(stream) = self.stream()? else {
            return Ok(());
        };
        let last = self.cluster.retry(|| stream.status())?.state.last_seq;
        self.check_in_charge()?;
        stream.purge(last + 1, Some(&format!("{}.>", token(log))))
    }
}

fn subject(log: &str, file: &str, part: u64) -> String {
    format!("{}.{}.{part}", token(log), token(file))
}
