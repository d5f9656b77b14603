//! `stream.json`: a stream's settings, its lives (generations of offsets), and its unfinished operations.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use proglog::{Offset, Options, Retention};
use proglog_engine::{
    numbers::{Binding, Life, StreamId},
    wire::{milliseconds, time_of},
};
use serde::{Deserialize, Serialize};

use crate::{
    Error, ErrorKind, Home, Mode, Result,
    log::Lives,
    random,
    storage::home::{CONFIG_FILE, NAME_CHARS_MAX, directory_name},
    streams::clock::ServerClock,
};

const VERSION: u32 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Config {
    /// The version of this file's format.
    version: u32,
    pub(crate) name: String,
    /// A random number. It distinguishes the stream from others that had the same name before.
    pub(crate) id: StreamId,
    pub(crate) content_type: String,
    /// The tenant that created the stream. `None` if the server had no tokens then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<OwnerKey>,
    #[serde(flatten)]
    pub(crate) expiry: Expiry,
    #[serde(flatten)]
    pub(crate) retention: StreamRetention,
    /// The retention that the creating request gave, if a default or a change has made `retention` differ from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) created_retention: Option<Box<StreamRetention>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fork: Option<Box<Fork>>,
    /// The first stream in the line of sources, if this fork was brought back without its source.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ancestor: Option<StreamId>,
    /// Whether the stream was deleted while it had forks. Its name can be reused once the forks are deleted too.
    #[serde(default)]
    pub(crate) is_deleted: bool,
    /// When the stream got `is_deleted`. Its records are kept from then on, as those of any removed stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) removed_ms: Option<u64>,
    /// Whether the records of a stream with `is_deleted` were given up. In a directory, only this file is left then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_erased: bool,
    /// Whether a repair has rebuilt this file. If so, `id` and `fork` may no longer link the stream to its source and
    /// its forks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) was_repaired: bool,
    /// The offset where a fork's own records begin. Set only if the fork was truncated below its fork offset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) own_start: Option<Offset>,
    /// The first record to remove. Set only while a cut (a truncation of the log's end) is in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cutting: Option<Box<Intent>>,
    /// The record that is being redacted in the stream and its forks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) redacting: Option<Box<Intent>>,
    /// The resumed redactions that wait for the repair of some forks, each with the ids of those.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) waiting_redactions: Vec<(Intent, BTreeSet<StreamId>)>,
    /// On joined servers, identifies the log and storage era of the latest life. A mismatch starts a new life.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) binding: Option<Binding>,
    #[serde(default)]
    pub(crate) lives: Lives,
}

/// The key of a tenant. All streams of an account share one allocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub(crate) struct OwnerKey(pub(crate) Arc<str>);

impl From<String> for OwnerKey {
    fn from(key: String) -> Self {
        Self(key.into())
    }
}

impl From<OwnerKey> for String {
    fn from(owner: OwnerKey) -> Self {
        (*owner.0).to_owned()
    }
}

/// A pending multi-step operation. Storing the intent commits the operation: after a crash, recovery finishes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Intent {
    pub(crate) offset: Offset,
    /// The fingerprint of the record at `offset`. If the log has a different record there, the operation has finished
    /// and the offset was reused.
    pub(crate) record: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Expiry {
    /// The stream expires this many seconds after its last use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ttl_seconds: Option<u64>,
    /// A time in RFC 3339, as the client wrote it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires_at: Option<String>,
}

/// The stream's settings for retention and automatic compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamRetention {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retain_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retain_seconds: Option<u64>,
    /// How long compaction keeps tombstones. `None` disables automatic compaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) compact_tombstone_seconds: Option<u64>,
}

impl StreamRetention {
    pub(crate) const TOMBSTONE_SECONDS_DEFAULT: u64 = 24 * 60 * 60;

    pub(crate) fn of_log(&self) -> Retention {
        let mut retention = Retention::new();
        retention.bytes_max = self.retain_bytes;
        retention.age_max = self.retain_seconds.map(Duration::from_secs);
        retention
    }
}

/// The source of a fork's first records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fork {
    /// The name and the id of the source.
    pub(crate) from: String,
    pub(crate) id: StreamId,
    /// The fork inherits the source's records below this offset.
    pub(crate) offset: Offset,
    /// How much the fork inherits beyond `offset`: a number of bytes of the next message or, for a JSON stream, a
    /// number of values.
    pub(crate) sub_offset: u64,
    /// The life numbers of the messages inherited through `sub_offset`, as `(in the fork, in the source)`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sub_offset_lives: Option<(Life, Life)>,
}

impl Config {
    pub(crate) fn new(name: &str, content_type: &str) -> Self {
        Self {
            version: VERSION,
            name: name.to_owned(),
            id: StreamId(random()),
            content_type: content_type.to_owned(),
            ..Self::default()
        }
    }

    /// Reads the file of a stream. Returns `None` if this is not the home of a stream. Fails if its log has a newer
    /// format, so that the stream is neither served, nor expired, nor deleted.
    pub(crate) fn read(home: &Home) -> Result<Option<Self>> {
        home.check_format()?;
        Self::checked(home.read_json(CONFIG_FILE)?, home)
    }

    /// Reads a file that a checkpoint may have been writing. Returns `None` if it is missing or incomplete.
    pub(crate) fn read_if_whole(home: &Home) -> Result<Option<Self>> {
        home.check_format()?;
        let content = home.backend.read(CONFIG_FILE)?;
        content.map_or(Ok(None), |it| Self::parse(&it, home))
    }

    /// Returns `None` if the content is damaged.
    pub(crate) fn parse(content: &[u8], home: &Home) -> Result<Option<Self>> {
        Self::checked(home.parse_json(CONFIG_FILE, content).ok(), home)
    }

    fn checked(config: Option<Self>, home: &Home) -> Result<Option<Self>> {
        match config {
            Some(Self { version, .. }) if version != VERSION => {
                let message = format!(
                    "{CONFIG_FILE} in {home} has version {version}, and this program reads version {VERSION}; upgrade proglog"
                );
                Err(Error::new(ErrorKind::Io, message))
            }
            Some(mut config) if config.lives.latest() == Life(0) => {
                // A file from an older version or from a repair has no lives. Derive a life number from the id, lower
                // than any number from the clock.
                config
                    .lives
                    .begin(Life(1 + config.id.0 % 1_000_000_000), Offset(0));
                Ok(Some(config))
            }
            config => Ok(config),
        }
    }

    /// Like [`Config::read`], but reports the file as damaged if it is missing even though the log has records.
    pub(crate) fn of_log(home: &Home) -> Result<Option<Self>> {
        let next = || {
            home.open(Mode::Read, Options::new().as_stored())?
                .next_offset()
        };
        match Self::read(home)? {
            None if home.backend.path().is_some() && next().is_ok_and(|it| it > Offset(0)) => {
                Err(home.damaged(CONFIG_FILE, &"it is missing"))
            }
            None if home.backend.path().is_some() => home.check_finished().map(|()| None),
            config => Ok(config),
        }
    }

    /// Returns the configuration and home of each stream in `homes`. Skips removed streams.
    pub(crate) fn all(homes: Vec<Home>) -> Result<Vec<(Self, Home)>> {
        let mut all = Vec::new();
        for home in homes {
            if !home.backend.is_discarded()? {
                all.extend(Self::read(&home)?.map(|config| (config, home)));
            }
        }
        Ok(all)
    }

    /// Returns the file's content for a copy of the stream, or `None` if it is unchanged. Clears the binding, so that
    /// joined servers restart the copy's time to live.
    pub(crate) fn content_for_copy(content: &[u8], home: &Home) -> Option<Vec<u8>> {
        let mut config = Self::parse(content, home).ok()??;
        config.binding.take()?;
        home.seal(CONFIG_FILE, &config).ok()
    }

    pub(crate) fn content(&self, home: &Home) -> Result<Arc<[u8]>> {
        home.seal(CONFIG_FILE, self).map(Arc::from)
    }

    pub(crate) fn write(&self, home: &Home) -> Result<()> {
        home.write_json(CONFIG_FILE, self).map(drop)
    }

    /// Returns the JSON of the fields that a catalog needs. It lacks the name and the id, so many streams can share it.
    pub(crate) fn template(&self) -> String {
        let template = Self {
            name: String::new(),
            id: StreamId(0),
            created_retention: None,
            own_start: None,
            cutting: None,
            binding: None,
            lives: Lives::default(),
            ..self.clone()
        };
        serde_json::to_string(&template).unwrap_or_default()
    }

    /// Returns the content of a configuration with the settings of a [template](Config::template).
    pub(crate) fn from_template(template: &str, name: &str, id: StreamId) -> Vec<u8> {
        let own = format!(r#""name":{},"id":{id},"#, serde_json::Value::from(name));
        template.replacen(r#""name":"","id":0,"#, &own, 1).into()
    }

    /// Starts a new life (a generation of offsets) at the end of the log, completing any pending truncation.
    pub(crate) fn begin_life(&mut self, clock: &ServerClock, end: Offset) {
        self.begin_issued_life(clock.next_life(self.lives.latest()), end);
    }

    /// Like [`Config::begin_life`], with a life that exceeds the stream's others.
    pub(crate) fn begin_issued_life(&mut self, life: Life, end: Offset) {
        self.lives.begin(life, end);
        self.cutting = None;
        if end < self.own_start() {
            self.own_start = Some(end);
        }
    }

    /// Changes the retention, and remembers the one with which the stream was created.
    pub(crate) fn set_retention(&mut self, retention: StreamRetention) {
        let before = std::mem::replace(&mut self.retention, retention);
        let created = self.created_retention.take().unwrap_or(before.into());
        self.created_retention = Some(created).filter(|it| **it != self.retention);
    }

    /// Returns the offset at which the stream's own records begin. In a fork, earlier records came from the source.
    pub(crate) fn own_start(&self) -> Offset {
        self.own_start
            .or(self.fork.as_ref().map(|fork| fork.offset))
            .unwrap_or_default()
    }

    /// Returns the offsets of the messages that a fork inherited through [`Fork::sub_offset`].
    pub(crate) fn sub_offsets(&self) -> Range<Offset> {
        let Some(fork) = &self.fork else {
            return Offset(0)..Offset(0);
        };
        let messages = if self.is_json() {
            fork.sub_offset
        } else {
            fork.sub_offset.min(1)
        };
        fork.offset..fork.offset.plus(messages)
    }

    pub(crate) fn has_unfinished_redaction(&self) -> bool {
        self.redacting.is_some() || !self.waiting_redactions.is_empty()
    }

    pub(crate) fn is_json(&self) -> bool {
        media_type(&self.content_type) == "application/json"
    }
}

impl Expiry {
    pub(crate) const NEVER: Self = Self {
        ttl_seconds: None,
        expires_at: None,
    };

    /// Returns `expires_at` in milliseconds since 1970.
    pub(crate) fn at_ms(&self) -> Option<u64> {
        time_of(self.expires_at.as_ref()?).map(milliseconds)
    }
}

/// Returns the type without its parameters, in lower case.
pub(crate) fn media_type(content_type: &str) -> String {
    let media_type = content_type.split(';').next().unwrap_or_default();
    media_type.trim().to_ascii_lowercase()
}

/// Returns whether the Durable Streams protocol reserves a name.
pub(crate) fn is_reserved(name: &str) -> bool {
    name.split('/').next() == Some("__ds")
}

/// Returns the home of a server's stream.
pub(crate) fn home_of(server: &Home, name: &str) -> Result<Home> {
    let encoded = directory_name(name).ok_or_else(|| {
        let message = format!("a stream's name must have 1 to {NAME_CHARS_MAX} characters");
        Error::new(ErrorKind::InvalidArgument, message)
    })?;
    Ok(Home::of(server.backend.stream(&encoded)))
}

#[cfg(test)]
mod tests {
    use super::media_type;

    #[test]
    fn parameters_and_case_of_a_type_make_no_difference() {
        assert_eq!(media_type("Text/Plain; charset=utf-8"), "text/plain");
    }
}
