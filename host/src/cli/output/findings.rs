//! Describes the findings of recovery and verification.

use std::{
    io::{self, Write},
    path::Path,
};

use proglog::report::{Damage, IndexState, Report, TornTail};

use crate::cli::{
    text::{count, visible},
    url::url_in,
};

/// Prints everything in a report that is unusual: bad indexes, torn tails, damage and gaps.
pub(crate) fn print_findings(out: &mut impl Write, report: &Report) -> io::Result<()> {
    for segment in &report.segments {
        if let Some(state) = index_note(segment.index) {
            let base = segment.base;
            writeln!(out, "note       segment {base}: its index {state}")?;
        }
    }
    for tail in report.torn_tails() {
        writeln!(out, "note       {}", tail_note(tail))?;
    }
    for damage in report.damage() {
        writeln!(out, "DAMAGED    {}", damage_note(damage))?;
    }
    let gaps = report.gaps();
    for (offsets, what) in [
        (gaps.compacted, "compacted"),
        (gaps.skipped, "left out when the log was written"),
        (gaps.redacted, "redacted"),
        (gaps.lost, "given up as lost"),
        (gaps.other, "removed for a reason unknown to this version"),
    ] {
        if offsets > 0 {
            writeln!(out, "note       {} {what}", count(offsets, "offset"))?;
        }
    }
    for lost in &gaps.lost_stretches {
        writeln!(out, "note       lost {}..={}", lost.first, lost.last)?;
    }
    Ok(())
}

fn index_note(state: IndexState) -> Option<&'static str> {
    match state {
        IndexState::Sound => None,
        IndexState::Unfinished => Some("is incomplete; the next append will complete it"),
        IndexState::Missing => Some("is missing; the next append will rebuild it"),
        // Do not promise a rebuild: a sealed segment's index is kept if it shows that records are missing.
        IndexState::Disagrees => Some("does not match its store; records are read from the store"),
        IndexState::Needed => Some(
            "has the only intact table of its compressed store; keep it, and run `proglog repair`",
        ),
        _ => Some("is in a state unknown to this version"),
    }
}

/// Describes one of the [`Report::damaged_files`] that opening a log finds.
pub(crate) fn lost_file_note(name: &str) -> String {
    let name = visible(name.as_bytes());
    format!("this snapshot is incomplete, as its file {name} shows; run `proglog verify` on it")
}

pub(crate) fn tail_note(tail: &TornTail) -> String {
    let (segment, position, bytes) = (tail.segment, tail.position, count(tail.bytes, "byte"));
    let mut note = format!(
        "segment {segment} ends with {bytes} that belong to no acknowledged record (position {position}"
    );
    if tail.zeros {
        note.push_str(", all zeros");
    }
    if tail.records > 0 {
        note.push_str(", including ");
        note.push_str(&count(tail.records, "record"));
        note.push_str(" from an unfinished batch or beyond an unwritten region");
    }
    note + if tail.sealed {
        "); they stay in the file"
    } else if tail.position == 0 && tail.records > 0 {
        "); the next append will remove them. If this is a copy, it is not complete: copy the log again"
    } else {
        "); the next append will remove them"
    }
}

pub(crate) fn damage_note(damage: &Damage) -> String {
    let (segment, first, last) = (damage.segment, damage.first, damage.last);
    let (bytes, reason) = (count(damage.bytes, "byte"), damage.reason);
    let place = format!("position {}, {bytes}", damage.position);
    match damage.bytes_only {
        true => format!(
            "segment {segment}, before offset {first}, {place} that belong to no record; no record is lost"
        ),
        false => format!("segment {segment}, offsets {first}..={last}, {place}: {reason}"),
    }
}

/// Returns the advice to verify a damaged log.
pub(crate) fn verify_advice(log: &Path) -> String {
    match url_in(log) {
        Some(_) => "`proglog verify` on the server's directory lists what is damaged".to_owned(),
        None if !log.exists() => "`proglog export --skip-damaged` lists what is damaged".to_owned(),
        None => format!("`proglog verify {}` lists what is damaged", log.display()),
    }
}
