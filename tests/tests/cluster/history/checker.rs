//! Decides whether one server without faults could have given the answers in a history (linearizability).

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    time::Duration,
};

/// The `Stream-TTL` of the streams whose names begin with `brief`.
pub(super) const TTL: Duration = Duration::from_secs(1);

/// A request, including its retries, and the outcome that the client saw. Message values are unique in a history.
#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) stream: String,
    pub(super) server: usize,
    pub(super) began: Duration,
    /// `Duration::MAX` if the outcome is unknown: the request may take effect at any later time.
    pub(super) ended: Duration,
    pub(super) did: Did,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Did {
    /// `expected` is the offset in `If-Match`. `offset` is the message's offset, if the response had it.
    Append {
        value: u64,
        expected: Option<u64>,
        offset: Option<u64>,
    },
    /// A conditional append got 412: the stream no longer ended at `expected`.
    Mismatch {
        value: u64,
        expected: u64,
    },
    /// A read returned `values`, which end before offset `next`. `from` is `None` for a read from the start. `is_end`
    /// is set if the read reached the end of the stream.
    Read {
        from: Option<u64>,
        values: Vec<u64>,
        next: u64,
        is_end: bool,
    },
    Trim {
        before: u64,
    },
    /// Created the stream with this message.
    Create(u64),
    /// A creation was refused because the stream exists.
    Exists,
    Delete,
    /// The stream was not found.
    Miss,
}

impl Event {
    pub(super) fn is_certain(&self) -> bool {
        self.ended < Duration::MAX
    }
}

/// Returns the first violation in each stream. A stream named `lasting*` must never be deleted, and `history` must
/// include a read of each of its messages. Any other stream may have at most 128 events.
pub(super) fn violations(history: &[Event]) -> Vec<String> {
    let mut streams: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
    for event in history {
        streams.entry(&event.stream).or_default().push(event);
    }
    let check = |(name, mut events): (&str, Vec<&Event>)| {
        events.sort_by_key(|it| it.began);
        let checked = match name.starts_with("lasting") {
            true => check_lasting(&events),
            false => check_lives(events, name.starts_with("brief")),
        };
        Some(format!("{name}: {}", checked.err()?))
    };
    streams.into_iter().filter_map(check).collect()
}

/// Returns the offset of each message that was read.
fn offsets_of(events: &[&Event]) -> Result<HashMap<u64, u64>, String> {
    let (mut offsets, mut order) = (HashMap::new(), HashMap::new());
    for event in events {
        let Did::Read { values, next, .. } = &event.did else {
            continue;
        };
        for (&value, offset) in values.iter().rev().zip((0..*next).rev()) {
            let first = *offsets.entry(value).or_insert(offset);
            if first != offset {
                let sent = events
                    .iter()
                    .find(|it| matches!(it.did, Did::Append { value: sent, .. } if sent == value));
                return Err(format!(
                    "{value} is there twice, at {first} and {offset}: {sent:?}"
                ));
            }
            let other = *order.entry(offset).or_insert(value);
            if other != value {
                return Err(format!("readers got {other} and {value} at {offset}"));
            }
        }
    }
    Ok(offsets)
}

/// Checks a stream that is never removed. Its message order fixes the request order, so no search is needed.
fn check_lasting(events: &[&Event]) -> Result<(), String> {
    let offsets = offsets_of(events)?;
    let mut unsent: HashSet<_> = offsets.keys().collect();
    let trims = Vec::from_iter(events.iter().filter_map(|it| match it.did {
        Did::Trim { before } => Some((it.began, before)),
        _ => None,
    }));
    // Each entry is `(event, before, after)`: the stream's end offset was at most `before` when the event began, and at
    // least `after` when it finished.
    let mut ends = Vec::new();
    for &event in events {
        let wrong = |what: &str| Err(format!("{what}: {event:?}"));
        let (before, after) = match event.did {
            Did::Append {
                value,
                expected,
                offset,
            } => match offsets.get(&value) {
                None if event.is_certain() => return wrong("an acknowledged append is lost"),
                None => continue,
                Some(&found) if expected.is_some_and(|it| it != found) => {
                    return wrong(&format!("If-Match has let an append pass at {found}"));
                }
                Some(&found) if offset.is_some_and(|it| it != found) => {
                    return wrong(&format!("the message is at {found}"));
                }
                Some(&found) => {
                    unsent.remove(&value);
                    (found, found + 1)
                }
            },
            Did::Mismatch { expected, .. } => (u64::MAX, expected + 1),
            Did::Read {
                from,
                ref values,
                next,
                is_end,
            } => {
                let trimmed = trims.iter().filter(|it| it.0 < event.ended).map(|it| it.1);
                let first = next.checked_sub(values.len() as u64);
                match from {
                    Some(_) if first != from => return wrong("a read begins elsewhere"),
                    None if first.is_none_or(|it| it > trimmed.max().unwrap_or(0)) => {
                        return wrong("messages are gone that nobody has trimmed");
                    }
                    _ => (if is_end { next } else { u64::MAX }, next),
                }
            }
            Did::Trim { .. } => continue,
            _ => return wrong("a live stream was removed"),
        };
        ends.push((event, before, after));
    }
    if let Some(value) = unsent.iter().next() {
        return Err(format!("{value} is there, but was refused or never sent"));
    }
    let mut by_end = ends.clone();
    by_end.sort_by_key(|(event, ..)| event.ended);
    let (mut finished, mut furthest) = (by_end.into_iter().peekable(), None);
    for (event, before, _) in ends {
        while let Some((earlier, _, after)) = finished.next_if(|it| it.0.ended < event.began) {
            if furthest.is_none_or(|(_, end)| end < after) {
                furthest = Some((earlier, after));
            }
        }
        if let Some((earlier, end)) = furthest.filter(|&(_, end)| end > before) {
            return Err(format!(
                "the end went back from {end} to {before}: {earlier:?}, and then {event:?}"
            ));
        }
    }
    Ok(())
}

/// A stream's messages and a lower bound on the time of its last use, or `None` if the stream does not exist.
type Life = Option<(Vec<u64>, Duration)>;

/// Searches for a valid sequential order of the events (Wing and Gong's algorithm, with Lowe's cache).
fn check_lives(mut events: Vec<&Event>, expires: bool) -> Result<(), String> {
    let is_read = |value: &u64| {
        let has =
            |it: &&Event| matches!(&it.did, Did::Read { values, .. } if values.contains(value));
        events.iter().any(has)
    };
    // Ignore appends with an unknown outcome whose value nobody read: they cannot affect any response.
    let is_idle = |it: &Event| matches!(&it.did, Did::Append { value, .. } if !it.is_certain() && !is_read(value));
    events = events.iter().copied().filter(|it| !is_idle(it)).collect();
    assert!(events.len() <= 128);
    let mut open: Vec<(u128, Life)> = vec![(0, None)];
    let mut tried = HashSet::new();
    while let Some((done, life)) = open.pop() {
        if !tried.insert((done, life.clone())) {
            continue;
        }
        let left = events.iter().zip(0..).filter(|(_, n)| done >> n & 1 == 0);
        let first_end = left.clone().map(|(it, _)| it.ended).min();
        let Some(deadline) = first_end.filter(|&it| it < Duration::MAX) else {
            return Ok(());
        };
        if expires && life.as_ref().is_some_and(|it| it.1 + TTL <= deadline) {
            open.push((done, None));
        }
        for (event, n) in left.filter(|(it, _)| it.began <= deadline) {
            let now = if expires { event.began } else { Duration::ZERO };
            open.extend(after(&event.did, life.clone(), now).map(|life| (done | 1 << n, life)));
        }
    }
    let lines = events.iter().map(|it| {
        let (began, ended) = (it.began, it.is_certain().then_some(it.ended));
        format!(
            "\n  {began:.3?} to {ended:.3?}, server {}: {:?}",
            it.server, it.did
        )
    });
    Err(format!("no order explains {}", String::from_iter(lines)))
}

/// Applies `did` to the stream state `life`. Returns `None` if that outcome is impossible in that state.
fn after(did: &Did, life: Life, now: Duration) -> Option<Life> {
    Some(match (did, life) {
        (Did::Create(value), None) => Some((vec![*value], now)),
        (Did::Miss, None) | (Did::Delete, Some(_)) => None,
        (Did::Exists, life @ Some(_)) => life,
        (Did::Append { value, .. }, Some((values, used))) => {
            Some(([&values[..], &[*value]].concat(), used.max(now)))
        }
        (Did::Read { values: read, .. }, Some((values, used))) if *read == values => {
            Some((values, used.max(now)))
        }
        _ => return None,
    })
}

#[test]
fn each_kind_of_violation_is_found() {
    let append = |value, expected| Did::Append {
        value,
        expected,
        offset: None,
    };
    let read = |values: &[u64], next| Did::Read {
        from: None,
        values: values.to_vec(),
        next,
        is_end: true,
    };
    let mismatch = |value, expected| Did::Mismatch { value, expected };
    let (one, two) = (|| append(1, None), || append(2, None));
    #[rustfmt::skip]
    let histories = [
        ("lasting", vec![one(), append(2, Some(1)), mismatch(3, 1), read(&[1, 2], 2), Did::Trim { before: 1 }, read(&[2], 2)], ""),
        ("lasting", vec![one(), read(&[], 0)], "lost"),
        ("lasting", vec![one(), read(&[1, 1], 2)], "twice"),
        ("lasting", vec![one(), read(&[1], 1), read(&[2], 1)], "readers got"),
        ("lasting", vec![one(), read(&[], 0), read(&[1], 1)], "went back"),
        ("lasting", vec![one(), two(), read(&[2, 1], 2)], "went back"),
        ("lasting", vec![one(), append(2, Some(0)), read(&[1, 2], 2)], "If-Match"),
        ("lasting", vec![mismatch(2, 0), one(), read(&[1], 1)], "went back"),
        ("lasting", vec![one(), mismatch(2, 0), read(&[1, 2], 2)], "refused"),
        ("lasting", vec![one(), read(&[1], 1), read(&[], 1)], "gone"),
        ("churn", vec![Did::Create(1), Did::Delete, Did::Miss, Did::Create(2), read(&[2], 1)], ""),
        ("churn", vec![Did::Create(1), Did::Delete, Did::Create(2), Did::Miss], "no order"),
        ("churn", vec![Did::Create(1), Did::Create(2)], "no order"),
        ("brief", vec![Did::Create(1), Did::Exists, Did::Exists, Did::Miss], ""),
        ("brief", vec![Did::Create(1), Did::Exists, two(), Did::Miss], "no order"),
    ];
    for (stream, deeds, expected) in histories {
        let event = |(did, number)| Event {
            stream: stream.to_owned(),
            server: 0,
            began: TTL / 3 * number,
            ended: TTL / 3 * number + TTL / 10,
            did,
        };
        let history = Vec::from_iter(deeds.into_iter().zip(0..).map(event));
        let found = violations(&history).concat();
        let is_right = found.contains(expected) && found.is_empty() == expected.is_empty();
        assert!(is_right, "{history:?}: {found}");
    }
}
