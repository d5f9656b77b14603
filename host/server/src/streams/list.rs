//! Finds one page of the list of streams in the catalog.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use proglog::Offset;
use proglog_engine::catalog::{End, Entry};

use super::{
    Ownership, Stream, Streams, accounts::stored_bytes, checks::Checker,
    standalone::catalog::Stage, stream::Details,
};
use crate::{
    Outcome, ServerError,
    access::Caller,
    lock,
    log::{Bounds, Need, intact::store_bytes, limit_engine_memory},
    metadata::config::{Config, Expiry},
};

/// Bounds on the entries per read. With a delimiter, reads are small, because most entries may collapse into one group.
const READ_MAX: usize = 1000;
const READ_MIN: usize = 32;
/// How many logs one page may open to check for expiry. Any further streams are listed unchecked.
const OPENED_MAX: usize = 16;

pub(crate) struct Selection {
    pub(crate) prefix: String,
    pub(crate) after: String,
    /// Groups names that contain this text after the prefix. A *group* is listed once, as the name up to and including
    /// the delimiter.
    pub(crate) delimiter: Option<String>,
    pub(crate) limit: usize,
    pub(crate) caller: Option<Arc<Caller>>,
}

/// A stream's configuration, and its end if the catalog knows that.
pub(crate) type Listed = Arc<(Config, Option<End>)>;
/// Has `None` for each group.
type Page = BTreeMap<String, Option<Listed>>;
/// A name, with its configuration if clients can use the stream.
type Candidate = (String, Option<Listed>);

impl Streams {
    /// Returns the first selected streams that clients can use, and whether there are more.
    pub(crate) fn list(&self, selection: &Selection) -> Outcome<(Page, bool)> {
        let (mut page, limit, mut opened) = (Page::new(), selection.limit, 0);
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.loader.load_catalog(Stage::Listed)?,
            Ownership::Clustered(joined) => joined.catalog().refresh()?,
        }
        let mut from = selection.past(&selection.after);
        if selection.after.is_empty() {
            // Include the empty name, under which a catalog lists damaged streams.
            from.clear();
        }
        for names in readable(&selection.prefix, selection.caller.as_deref()) {
            from = from.max(names.start);
            while from < names.end && page.len() <= limit {
                let count = match selection.delimiter {
                    Some(_) => READ_MIN,
                    None => (limit - page.len()).clamp(READ_MIN, READ_MAX) + 1,
                };
                let found = self.candidates(&from[..]..&names.end[..], count, &mut opened)?;
                let is_last = found.len() < count;
                for (name, config) in found {
                    from = from.max(followed_by(&name, 0));
                    if config.is_some() && page.len() <= limit && selection.includes(&name) {
                        let group = selection.group_of(&name);
                        page.insert(
                            group.unwrap_or(&name).to_owned(),
                            config.filter(|_| group.is_none()),
                        );
                        from = from.max(selection.past(&name));
                    }
                }
                if is_last {
                    break;
                }
            }
        }
        let has_more = page.len() > limit && page.pop_last().is_some();
        Ok((page, has_more))
    }

    fn candidates(
        &self,
        names: Range<&[u8]>,
        count: usize,
        opened: &mut usize,
    ) -> Outcome<Vec<Candidate>> {
        let candidate = |entry: Entry| {
            let config = self
                .checker()
                .config_in(&entry)
                .filter(|it| !self.has_ended(&entry, it, opened));
            (entry.name, config.map(|it| Arc::new((it, entry.end))))
        };
        Ok(self
            .checker()
            .catalog()
            .list(names, count)?
            .into_iter()
            .map(candidate)
            .collect())
    }

    /// Returns whether a stream is deleted or has expired.
    fn has_ended(&self, entry: &Entry, config: &Config, opened: &mut usize) -> bool {
        match entry.log {
            _ if config.is_deleted => true,
            Some(log) => {
                log.has_ended || self.checker().known_time_left(config, log) == Some(Duration::ZERO)
            }
            None if entry.is_due && config.expiry != Expiry::default() && *opened < OPENED_MAX => {
                *opened += 1;
                let found = self.get_confirmed(&config.name, Need::end());
                if let Err(ServerError::Log(_)) = found {
                    // Open no more logs: each might wait for the same outage.
                    *opened = OPENED_MAX;
                }
                matches!(found, Err(ServerError::NoSuchStream | ServerError::Deleted))
            }
            None => false,
        }
    }
}

impl Stream {
    /// Returns the bounds and details, from the cache if the log is unchanged. Does not extend the time to live.
    pub(crate) fn details(&self) -> Outcome<(Bounds, Details)> {
        let as_of = |it: &Bounds| (it.lowest..it.next, it.revision);
        let (log, last) = (self.log(), lock(&self.details).clone());
        if let Some((bounds, last)) = log.known_bounds().zip(last)
            && last.as_of == as_of(&bounds)
        {
            return Ok((bounds, *last));
        }
        let found = log.inspect_anyway(|engine, bounds| {
            let last = bounds.next.0.checked_sub(1);
            let details = Details {
                bytes: store_bytes(engine)?,
                appended_ms: last.and_then(|it| engine.read(Offset(it)).ok()?.appended_ms()),
                as_of: as_of(&bounds),
            };
            *lock(&self.details) = Some(Box::new(details.clone()));
            Ok((bounds, details))
        });
        limit_engine_memory(&log);
        found
    }
}

impl Streams {
    /// Returns the approximate size of a stream's records and summary. In a directory, opens no log for writing.
    pub(crate) fn bytes_of(&self, name: &str) -> Outcome<u64> {
        let stream = self.get_confirmed(name, Need::end())?;
        let bounds = match stream.known_bounds() {
            Some(bounds) => bounds,
            None if stream.awake_log().is_none() => {
                return Ok(stored_bytes(self.home(), stream.file.home())?);
            }
            None => stream.log().current_bounds()?,
        };
        Ok(bounds.bytes + bounds.summary.map_or(0, |it| it.bytes))
    }
}

impl Selection {
    fn includes(&self, name: &str) -> bool {
        name.starts_with(&self.prefix)
            && *self.group_of(name).unwrap_or(name) > *self.after
            && self.caller.as_ref().is_none_or(|it| it.knows(name))
    }

    fn group_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        let delimiter = self.delimiter.as_ref()?;
        let (_, rest) = name.strip_prefix(&self.prefix)?.split_once(delimiter)?;
        Some(&name[..name.len() - rest.len()])
    }

    /// Returns the smallest key that sorts after a name and its group.
    fn past(&self, name: &str) -> Vec<u8> {
        (self.group_of(name)).map_or_else(|| followed_by(name, 0), |it| starting_with(it).end)
    }
}

/// Returns the ranges of the names that have the prefix and that the caller may read. They are sorted, and do not overlap.
pub(crate) fn readable(prefix: &str, caller: Option<&Caller>) -> Vec<Range<Vec<u8>>> {
    let all = starting_with(prefix);
    let Some(caller) = caller else {
        return vec![all];
    };
    let mut ranges = Vec::from_iter(caller.readable().map(|pattern| {
        let exact = || pattern.into()..followed_by(pattern, 0);
        let names = pattern.strip_suffix('*').map_or_else(exact, starting_with);
        names.start.max(all.start.clone())..names.end.min(all.end.clone())
    }));
    ranges.retain(|it| !it.is_empty());
    // Two patterns never overlap in part, so sort the wider one first, and drop those inside it.
    ranges.sort_by(|a, b| (&a.start, &b.end).cmp(&(&b.start, &a.end)));
    ranges.dedup_by(|later, wider| later.start < wider.end);
    ranges
}

fn starting_with(prefix: &str) -> Range<Vec<u8>> {
    // 0xFF never occurs in UTF-8, so this bound sorts after every name with the prefix.
    prefix.into()..followed_by(prefix, u8::MAX)
}

fn followed_by(text: &str, byte: u8) -> Vec<u8> {
    [text.as_bytes(), &[byte]].concat()
}
