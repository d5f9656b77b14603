//! A stream's *summary*: an application's state up to an offset, which replaces the records below it.
//!
//! The file `summary` has a line of JSON, then the application's bytes. A rename stores it, and deleting it *withdraws*
//! it. The records that it replaces are removed after the rename. A redaction withdraws it before erasing a record.

use proglog::{GapCause, Offset};
use serde::{Deserialize, Serialize};

use crate::{
    Engine, Error, ErrorKind, Home, Result, log::Summary, metrics::METRICS, random, sha256,
};

pub(crate) const FILE: &str = proglog_engine::home::SUMMARY_FILE;
const LEFTOVER: &str = "summary.new";
const VERSION: u32 = 1;
/// The first line is shorter than this.
const LINE_BYTES_MAX: usize = 256;

/// The first line of the file.
#[derive(Serialize, Deserialize)]
struct Heading {
    version: u32,
    id: u64,
    offset: Offset,
    bytes: u64,
    sha256: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    without: Option<Offset>,
}

/// Parses the file or a prefix of it into the summary's metadata, the expected SHA-256, and the application's bytes.
pub(crate) fn parse<'a>(home: &Home, content: &'a [u8]) -> Result<(Summary, String, &'a [u8])> {
    let mut parts = content.splitn(2, |&it| it == b'\n');
    let line: Heading = home.parse_json(FILE, parts.next().unwrap_or_default())?;
    let summary = Summary {
        id: line.id,
        offset: Some(line.offset),
        bytes: line.bytes,
        without: line.without,
    };
    match line.version {
        VERSION => Ok((summary, line.sha256, parts.next().unwrap_or_default())),
        version => Err(home.damaged(FILE, &format!("it has the unknown version {version}"))),
    }
}

/// Describes the summary in a home, without reading its bytes.
pub(crate) fn describe(home: &Home) -> Result<Option<Summary>> {
    const DAMAGED: Summary = Summary {
        id: u64::MAX,
        offset: None,
        bytes: 0,
        without: None,
    };
    let start = home.backend.read_start(FILE, LINE_BYTES_MAX)?;
    Ok(start.map(|it| parse(home, &it).map_or(DAMAGED, |it| it.0)))
}

/// Reads and verifies the summary in a home. Damage is logged, counted, and returned as an error.
pub(crate) fn read(home: &Home) -> Result<Option<(Summary, Vec<u8>)>> {
    let Some(mut content) = home.backend.read(FILE)? else {
        return Ok(None);
    };
    let verified = parse(home, &content).and_then(|(summary, hash, bytes)| {
        match summary.bytes == bytes.len() as u64 && hash == sha256(bytes) {
            true => Ok((summary, content.len() - bytes.len())),
            false => Err(home.damaged(FILE, &"its checksum does not match")),
        }
    });
    let (summary, start) = verified.inspect_err(|it| METRICS.report_damage("metadata", it))?;
    content.drain(..start);
    Ok(Some((summary, content)))
}

/// Returns a new summary, and the content of its file.
pub(crate) fn encode(
    home: &Home,
    offset: Offset,
    bytes: &[u8],
    without: Option<Offset>,
) -> Result<(Summary, Vec<u8>)> {
    let line = Heading {
        version: VERSION,
        id: random(),
        offset,
        bytes: bytes.len() as u64,
        sha256: sha256(bytes),
        without,
    };
    let json = home.seal(FILE, &line)?;
    Ok((parse(home, &json)?.0, [&json, &b"\n"[..], bytes].concat()))
}

/// Returns the content of a file with the same state as `summary` at another offset, or `None` if the summary in `home` was
/// replaced. A closing record has no message, so the state before it is also the state after it.
pub(crate) fn moved(home: &Home, summary: &Summary, offset: Offset) -> Result<Option<Vec<u8>>> {
    let found = read(home)?.filter(|it| it.0 == *summary);
    let encoded = found.map(|(_, bytes)| encode(home, offset, &bytes, summary.without));
    Ok(encoded.transpose()?.map(|it| it.1))
}

/// Removes the file of a summary that lies below the `lowest` offset. Fails as a lost race if the files change meanwhile,
/// because another server may have stored a newer summary.
pub(crate) fn erase_below(home: &Home, lowest: Offset) -> Result<()> {
    let Some(joined) = home.joined() else {
        return home.backend.remove(FILE);
    };
    let version = joined.version()?;
    match describe(home)?.and_then(|it| it.offset) {
        Some(offset) if offset < lowest => joined.remove_if(FILE, version),
        _ => Ok(()),
    }
}

/// Returns whether a summary may contain the record at `offset`. Never true for a redacted record: the redaction
/// withdrew any older summary, and newer summaries were made without the record.
pub(crate) fn may_contain(summary: &Summary, log: &dyn Engine, offset: Offset) -> bool {
    summary.covers(offset) && summary.without != Some(offset) && !is_redacted(log, offset)
}

pub(crate) fn is_redacted(log: &dyn Engine, offset: Offset) -> bool {
    let gap = log.locate(offset).ok().and_then(|it| it.gap);
    gap.is_some_and(|it| it.cause == GapCause::Redacted)
}

/// Removes the temporary file of an interrupted summary write.
pub(crate) fn remove_leftover(home: &Home) -> Result<()> {
    match home.backend.path().is_some() && home.backend.read_start(LEFTOVER, 0)?.is_some() {
        true => home.backend.remove(LEFTOVER),
        false => Ok(()),
    }
}

/// Fails if removing the records above `last` would withdraw the summary that ends at `summary`, although that is the
/// only copy of the state below `lowest`.
///
/// # Errors
///
/// [`ErrorKind::Conflict`], with what to do.
pub fn check_truncation(summary: Option<Offset>, lowest: Offset, last: Offset) -> Result<()> {
    match summary {
        Some(end) if lowest > Offset(0) && (lowest..end).contains(&last.next()) => {
            let message = format!(
                "this would delete the stream's summary, the only copy of the state below offset {lowest}; keep the records below {end}, \
                 or accept the loss with keep_state=false"
            );
            Err(Error::new(ErrorKind::Conflict, message))
        }
        _ => Ok(()),
    }
}

/// Syncs the directory, so that even a failed write or withdrawal has a durable outcome. `remove` does the sync.
pub(crate) fn settle(home: &Home) -> Result<()> {
    (home.backend.path()).map_or(Ok(()), |_| home.backend.remove(LEFTOVER))
}

/// Backs up a summary whose records the log has lost, because it may be the only remaining copy of their data.
pub(crate) fn set_aside(home: &Home) -> Result<()> {
    const COPY: &str = "summary.damaged-0";
    let message = format!("the log ends before the offset of its summary, which is kept in {COPY}");
    METRICS.report_damage(&home.to_string(), &Error::new(ErrorKind::Corrupt, message));
    (home.backend.read(FILE)?).map_or(Ok(()), |it| home.backend.write(COPY, &it))
}
