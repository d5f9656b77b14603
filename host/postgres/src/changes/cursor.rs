//! The cursor of changes, and its text.

/// Limits a cursor's length. Further running transactions only make the next pass repeat some names.
const RUNNING_MAX: usize = 200;
/// No cluster reaches this transaction id, so sums of such ids cannot overflow.
const XID_MAX: u64 = 1 << 60;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Cursor {
    pub(super) witness: Witness,
    pub(super) progress: Progress,
}

/// A row of `proglog.witnesses`, committed after its cursor's page was read. The write-ahead log is lost only from its
/// end, so while this row or a later one of its series exists, no commit that the page saw is lost, and no id reused.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Witness {
    pub(super) epoch: u64,
    /// The `xid` of the first witness since the epoch began, or since `proglog.reset_cursors`.
    pub(super) series: u64,
    pub(super) xid: u64,
}

/// The default is the beginning of a reset.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Progress {
    /// The changes that this snapshot sees were named. `None` in a reset's first pass.
    pub(super) seen: Option<Snapshot>,
    /// An unfinished pass: the snapshot of its first page, and its last name.
    pub(super) pass: Option<(Snapshot, Vec<u8>)>,
    /// Whether this is the second pass of a reset, which ends it.
    pub(super) is_second: bool,
}

/// Sees the transactions below `next_xid`, except the `running` ones.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Snapshot {
    pub(super) next_xid: u64,
    /// Ascending.
    pub(super) running: Vec<u64>,
}

impl Cursor {
    pub(super) fn text(&self) -> String {
        let (
            Witness { epoch, series, xid },
            Progress {
                seen,
                pass,
                is_second,
            },
        ) = (self.witness, &self.progress);
        let seen = seen.as_ref().map(Snapshot::text).unwrap_or_default();
        let pass = pass.as_ref().map(|(snapshot, name)| {
            let name = String::from_iter(name.iter().map(|it| format!("{it:02x}")));
            format!(".{}.{name}", snapshot.text())
        });
        let pass = pass.unwrap_or_default();
        let second = if *is_second { "_" } else { "" };
        format!("{epoch:x}.{series:x}.{xid:x}.{seen}{pass}{second}")
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let parts = Vec::from_iter(text.trim_end_matches('_').split('.'));
        let ([epoch, series, xid, seen], pass) = parts.split_first_chunk()?;
        let pass = match pass {
            [] => None,
            [snapshot, name] => {
                let byte = |at| u8::from_str_radix(name.get(at..at + 2)?, 16).ok();
                let name: Option<_> = (0..name.len()).step_by(2).map(byte).collect();
                Some((Snapshot::parse(snapshot)?, name?))
            }
            _ => return None,
        };
        let seen = match seen.is_empty() && pass.is_some() {
            true => None,
            false => Some(Snapshot::parse(seen)?),
        };
        let witness = Witness {
            epoch: u64::from_str_radix(epoch, 16).ok()?,
            series: parse_xid(series)?,
            xid: parse_xid(xid)?,
        };
        // A witness is younger than its snapshots. A snapshot of the future would hide changes.
        let mut snapshots = seen.iter().chain(pass.iter().map(|it| &it.0));
        let is_possible = snapshots.all(|it| it.next_xid <= witness.xid);
        let progress = Progress {
            seen,
            pass,
            is_second: text.ends_with('_'),
        };
        is_possible.then_some(Self { witness, progress })
    }
}

impl Snapshot {
    /// Returns a snapshot that fits into a cursor, and sees no more than this one.
    pub(super) fn shortened(&self) -> Self {
        Self {
            next_xid: *self.running.get(RUNNING_MAX).unwrap_or(&self.next_xid),
            running: self.running.iter().copied().take(RUNNING_MAX).collect(),
        }
    }

    pub(super) fn sees(&self, xid: u64) -> bool {
        xid < self.next_xid && !self.running.contains(&xid)
    }

    pub(super) fn sees_all(&self, xids: &[u64]) -> bool {
        xids.iter().all(|&it| self.sees(it))
    }

    /// Returns whether this sees every transaction that `other` sees.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.next_xid >= other.next_xid && !self.running.iter().any(|&it| other.sees(it))
    }

    pub(super) fn text(&self) -> String {
        let distances = self.running.iter().map(|it| self.next_xid - it);
        let distances = String::from_iter(distances.map(|it| format!("-{it:x}")));
        format!("{:x}{distances}", self.next_xid)
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split('-').map(parse_xid);
        let next_xid = numbers.next()??;
        let running: Option<Vec<_>> = numbers.map(|it| next_xid.checked_sub(it?)).collect();
        let running = running.filter(|it| it.len() <= RUNNING_MAX)?;
        Some(Self { next_xid, running })
    }
}

fn parse_xid(text: &str) -> Option<u64> {
    let xid = u64::from_str_radix(text, 16).ok();
    xid.filter(|it| *it < XID_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_stays_short_and_sees_no_running_transaction() {
        let snapshot = Snapshot {
            next_xid: 9000,
            running: (1000..6000).collect(),
        }
        .shortened();
        assert_eq!((snapshot.next_xid, snapshot.running.len()), (1200, 200));
        let cursor = Cursor {
            witness: Witness {
                epoch: u64::MAX,
                series: 7,
                xid: 9000,
            },
            progress: Progress {
                seen: None,
                pass: Some((snapshot, "é/1".into())),
                is_second: true,
            },
        };
        assert!(cursor.text().len() < 700);
        assert_eq!(Cursor::parse(&cursor.text()), Some(cursor));
    }

    #[test]
    fn impossible_cursors_are_refused() {
        assert!(Cursor::parse("1.2.9.8-1.9.61").is_some());
        for text in [
            "",
            "1.2.9.",
            "1.2.9.a",
            "1.2.9.8-9",
            "1.2.9.8.9",
            "1.2.9.8.9.6",
            "1.2.9.8.9.6é1",
            "1.2.ffffffffffffffff.8",
        ] {
            assert_eq!(Cursor::parse(text), None, "{text}");
        }
    }
}
