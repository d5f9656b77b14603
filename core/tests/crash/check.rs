//! Checks a log after a simulated kill or power cut.

use std::collections::BTreeMap;

use proglog::{
    Durability, Error, Gap, Log, Offset, Record,
    embed::Compressed,
    report::IndexState,
    storage::{Access, Backend, BackendFile},
};

use crate::{
    held::{Held, Sent, Stopped},
    sabotage::Disk,
    workload::{ALPHABET, COMPRESSING_SEEDS, Random, Step, Workload},
};

/// How the process was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum How {
    Killed,
    PowerCut,
}

/// Reopens the log on `disk` several times after a crash, and runs all checks. `chance` seeds the further steps and
/// power cuts that the checks perform.
pub(crate) fn check(
    disk: &Disk,
    workload: Workload,
    stopped: &Stopped,
    how: How,
    chance: u64,
) -> Result<(), String> {
    gaps_are_vouched_for(disk)?;
    opens_as_by_a_scan(disk, workload)?;
    let found = opens(disk, workload, stopped, how)?;
    opens_again(disk, workload, &found)?;
    goes_on(&disk.power_cut(chance), workload, &found)?;
    is_sent_again(&disk.killed(), workload, stopped, &found)?;
    stops_again(disk, workload, found, chance)
}

/// If a store begins with a gap that starts before the segment's base, checks that the index has an entry for the gap.
/// That entry prevents reuse of the offsets if the gap frame is lost.
fn gaps_are_vouched_for(disk: &Disk) -> Result<(), String> {
    let files = disk.files();
    for (name, store) in &files {
        let Some(base) = name.strip_suffix(".store") else {
            continue;
        };
        let length = store
            .first_chunk()
            .map_or(0, |bytes| u64::from_be_bytes(*bytes));
        let frame = store.get(..8 + length as usize);
        let gap = frame.and_then(Gap::from_frame);
        let index = files.get(&format!("{base}.index"));
        let index = index.or_else(|| files.get(&format!("{base}.index.next")));
        if gap.is_some_and(|gap| gap.first.to_string() != base)
            && !index.is_some_and(|index| index.starts_with(&[0; 12]))
        {
            return Err(format!(
                "{name} begins with {gap:?}, but its index is {index:?}"
            ));
        }
    }
    Ok(())
}

/// If the last segment opens without a scan, a scan must find the same records and leave the same stores.
fn opens_as_by_a_scan(disk: &Disk, workload: Workload) -> Result<(), String> {
    let files = disk.files();
    let bases = files
        .keys()
        .filter_map(|name| name.trim_end_matches(".next").strip_suffix(".store"));
    let Some(last) = bases.filter_map(|base| base.parse::<u64>().ok()).max() else {
        return Ok(());
    };
    let name = format!("{last}.index");
    // Skip an empty index: the byte added below would make the earlier segments count as sealed.
    let is_begun = files.get(&name).is_some_and(|index| !index.is_empty());
    // A compressed segment is never scanned.
    let is_compressed = Compressed::open(&disk.killed(), Offset(last)).is_ok_and(|it| it.is_some());
    if !is_begun || is_compressed || was_scanned(&open(&disk.killed(), workload)?, last) {
        return Ok(());
    }
    let longer = disk.killed();
    let index = longer.inner.open(&name, Access::Write).expect("an index");
    let bytes = index.len().expect("a length");
    // With one more byte, the segment looks as if it was not closed, so the log scans it.
    index.set_len(bytes + 1).expect("one more byte");
    index.sync().expect("a sync");
    let [found, found_by_scan] = [(disk.killed(), false), (longer, true)].map(|(disk, scans)| {
        let reader = Log::open_read_only_on(disk.clone(), workload.options());
        let reader = reader.map_err(|e| format!("it failed to open read-only: {e}"))?;
        let to_be_read = (held_by(&reader)?, reader.durable_offset());
        let log = open(&disk, workload)?;
        if [&reader, &log].map(|log| was_scanned(log, last)) != [scans; 2] {
            return Err(format!(
                "{name} has {bytes} bytes, but the log was not opened as expected, scanned: {scans}"
            ));
        }
        let to_be_written = (held_by(&log)?, log.durable_offset());
        disk.kill(log);
        let mut stores = disk.files();
        stores.retain(|name, _| name.ends_with(".store"));
        Ok((to_be_read, to_be_written, stores))
    });
    let (found, found_by_scan) = (found?, found_by_scan?);
    if found != found_by_scan {
        return Err(format!(
            "found {found:?}, but a scan found {found_by_scan:?}"
        ));
    }
    Ok(())
}

/// Returns whether the log scanned its last segment when it was opened. `last` is the base offset of that segment.
fn was_scanned(log: &Log<Disk>, last: u64) -> bool {
    let scanned = log.recovery_report().segments;
    scanned.last().is_some_and(|segment| segment.base.0 == last)
}

/// Opens the log for the first time after the stop. It must hold a prefix of the appended records, in whole batches,
/// with every record that was promised to be durable, and without damage.
fn opens(disk: &Disk, workload: Workload, stopped: &Stopped, how: How) -> Result<Held, String> {
    let log = open(disk, workload)?;
    let found = held_by(&log)?;
    let kept = match (how, stopped.durability) {
        // A kill must not lose any acknowledged record.
        (How::Killed, Durability::Synced | Durability::Written) => stopped.held.next(),
        _ => stopped.durable,
    };
    if !stopped.may_hold(&found, kept) {
        let lengths: Vec<_> = found.lengths();
        return Err(format!(
            "{stopped:?}; {kept} promised; now the log begins at {} and has values of {lengths:?} bytes: {:?}",
            found.lowest,
            log.recovery_report()
        ));
    }
    let mut held = stopped.held.clone();
    let found_next = found.next();
    held.ends.retain(|&end| end < found_next);
    held.ends.push(found_next);
    (held.lowest, held.values) = (found.lowest, found.values);
    held.sent.extend(stopped.sending.clone());
    // An interrupted reset may have forgotten all producers.
    let is_reset = matches!(stopped.in_step, Some(Step::Reset));
    held.sent
        .retain(|sent| !is_reset && sent.next() <= found_next);
    sound(&log, disk)?;
    disk.kill(log);
    Ok(held)
}

/// Opens the log a second time. This must not change a byte of its files.
fn opens_again(disk: &Disk, workload: Workload, found: &Held) -> Result<(), String> {
    let files = disk.files();
    let disk = disk.killed();
    let log = open(&disk, workload)?;
    same(&log, found, "the second opening")?;
    disk.kill(log);
    let again = disk.files();
    if again != files {
        let changed = files
            .keys()
            .chain(again.keys())
            .find(|&name| files.get(name) != again.get(name));
        return Err(format!("the second opening changed {changed:?}"));
    }
    Ok(())
}

/// Checks that the recovered log still holds `found` after a second power cut, and accepts appends.
fn goes_on(disk: &Disk, workload: Workload, found: &Held) -> Result<(), String> {
    let log = open(disk, workload)?;
    same(&log, found, "an opening after another power cut")?;
    let offset = log.append("after").map_err(|e| e.to_string())?;
    if offset.0 != found.next() {
        return Err(format!("an append got {offset}, not {}", found.next()));
    }
    disk.kill(log);
    let disk = disk.power_cut(2);
    let log = open(&disk, workload)?;
    let mut after = found.clone();
    after.values.push(Some(b"after".to_vec()));
    if workload.retained_bytes().is_some() {
        let lowest = log.lowest_offset().0.clamp(after.lowest, offset.0);
        after.values.drain(..(lowest - after.lowest) as usize);
        after.lowest = lowest;
    }
    same(&log, &after, "an opening after an append")?;
    sound(&log, &disk)?;
    disk.kill(log);
    Ok(())
}

/// Lets the producers send all their batches again. Batches that the log has, or has removed, must not be appended
/// again. Those that it has lost or truncated must be appended in order.
fn is_sent_again(
    disk: &Disk,
    workload: Workload,
    stopped: &Stopped,
    found: &Held,
) -> Result<(), String> {
    let sent = stopped.held.sent.iter().chain(&stopped.sending);
    let mut sent: Vec<Sent> = sent.cloned().collect();
    match stopped.in_step {
        Some(Step::Reset) => sent.retain(|sent| sent.first >= found.next()),
        // The interrupted truncation may have left a part of a batch.
        Some(Step::TruncateAfter(_)) => {
            sent.retain(|sent| sent.next() <= found.next() || sent.first >= found.next());
        }
        _ => {}
    }
    let mut held = found.clone();
    let mut offsets = Vec::new();
    for round in ["sent again", "sent a third time"] {
        let log = open(disk, workload)?;
        for (n, batch) in sent.iter().enumerate() {
            let first = match offsets.get(n) {
                Some(&first) => first,
                None if batch.next() <= found.next() => batch.first,
                None => {
                    let first = held.next();
                    held.append(&batch.values);
                    first
                }
            };
            if offsets.len() == n {
                offsets.push(first);
            }
            let later = &sent[n + 1..];
            let is_remembered = later
                .iter()
                .filter(|later| later.producer == batch.producer);
            let is_remembered = is_remembered.count() < 16;
            match batch.append(&log) {
                Ok(appended) if appended.start.0 == first => {}
                Err(Error::SequenceConflict { .. }) if !is_remembered => {}
                appended => {
                    return Err(format!("{batch:?} {round} gave {appended:?}, not {first}"));
                }
            }
        }
        if workload.retained_bytes().is_some() {
            let lowest = log.lowest_offset().0.clamp(held.lowest, held.next());
            held.values.drain(..(lowest - held.lowest) as usize);
            held.lowest = lowest;
        }
        same(&log, &held, round)?;
        disk.kill(log);
    }
    Ok(())
}

/// Runs some more steps with a random durability, cuts power and checks the log again.
fn stops_again(disk: &Disk, workload: Workload, found: Held, chance: u64) -> Result<(), String> {
    let mut random = Random(chance);
    let durability = [
        Durability::Written,
        Durability::Buffered,
        Durability::Synced,
    ][random.below(3) as usize];
    let more = match workload {
        // The options depend on the seed modulo 12, so keep that part of the seed.
        Workload::Seeded(seed) => {
            let first = seed - seed % COMPRESSING_SEEDS;
            Workload::Seeded(first + seed % 12 + 12 * random.below(1 << 20))
        }
        Workload::Short { .. } => {
            let number = random.below((ALPHABET.len() as u64).pow(2));
            Workload::Short { steps: 2, number }
        }
    };
    let stopped = more.run(disk, found, durability)?;
    if stopped.in_step.is_some() {
        return Err(format!("a step failed after the recovery: {stopped:?}"));
    }
    let disk = disk.power_cut(chance);
    opens(&disk, workload, &stopped, How::PowerCut)
        .and_then(|found| is_sent_again(&disk, workload, &stopped, &found))
        .map_err(|e| format!("after another power cut: {e}"))
}

fn open(disk: &Disk, workload: Workload) -> Result<Log<Disk>, String> {
    Log::open_on(disk.clone(), workload.options()).map_err(|e| format!("it failed to open: {e}"))
}

/// Reads all records with a scan, and each of them again by its offset.
fn held_by(log: &Log<Disk>) -> Result<Held, String> {
    let mut held = Held {
        lowest: log.lowest_offset().0,
        ..Held::default()
    };
    for record in log.scan(..) {
        let record = record.map_err(|e| format!("{e}: {:?}", log.recovery_report()))?;
        let read = log.read(record.offset()).map_err(|e| e.to_string())?;
        gaps_to(log, &mut held, record.offset().0)?;
        if record.offset().0 != held.next() || read.value() != record.value() {
            return Err(format!(
                "a read of {} differs from the scan",
                record.offset()
            ));
        }
        held.values.push(Some(record.value().to_vec()));
    }
    gaps_to(log, &mut held, log.next_offset().0)?;
    if log.next_offset() != Offset(held.next()) {
        return Err(format!(
            "the scan found {} offsets, but the log ends at {}",
            held.values.len(),
            log.next_offset()
        ));
    }
    Ok(held)
}

/// Extends `held` up to `next` with the offsets that the scan skipped. Fails unless each of them is in a gap.
fn gaps_to(log: &Log<Disk>, held: &mut Held, next: u64) -> Result<(), String> {
    while held.next() < next {
        match log.read(Offset(held.next())) {
            Err(Error::Gap { .. }) => held.values.push(None),
            read => return Err(format!("the scan skipped {}: {read:?}", held.next())),
        }
    }
    Ok(())
}

fn same(log: &Log<Disk>, held: &Held, when: &str) -> Result<(), String> {
    let found = held_by(log)?;
    if (found.lowest, &found.values) == (held.lowest, &held.values) {
        return Ok(());
    }
    Err(format!(
        "{when} found {}..{}, not {}..{}, or other values: {:?}",
        found.lowest,
        found.next(),
        held.lowest,
        held.next(),
        log.recovery_report()
    ))
}

fn sound(log: &Log<Disk>, disk: &Disk) -> Result<(), String> {
    let report = log.verify().map_err(|e| e.to_string())?;
    if !report.is_sound() || !log.recovery_report().is_sound() {
        return Err(format!("damage: {report:?}"));
    }
    // Check for an index left over from another store. Reads tolerate a wrong index, so no other check would notice.
    let files = disk.files();
    let mut segments = report.segments.iter();
    match segments.find(|segment| {
        // A compressed store does not use its index.
        let is_plain = || matches!(Compressed::open(disk, segment.base), Ok(None));
        segment.index == IndexState::Disagrees
            && is_plain()
            && is_of_another_store(&files, segment.base)
    }) {
        Some(segment) => Err(format!("a wrong index: {segment:?}")),
        None => Ok(()),
    }
}

/// Returns whether the index of segment `base` has an entry, even a partial one, that does not match the store.
fn is_of_another_store(files: &BTreeMap<String, Vec<u8>>, base: Offset) -> bool {
    let file = |kind| files.get(&format!("{base}.{kind}")).map_or(&[][..], |f| f);
    let (store, mut position, mut right) = (file("store"), 0, Vec::new());
    while let Some(length) = store[position..].first_chunk()
        && let Some(frame) = store[position..].get(..8 + u64::from_be_bytes(*length) as usize)
        && let Some(next) = Gap::from_frame(frame).map(|gap| gap.next()).or_else(|| {
            let record = Record::from_frame(frame.to_vec().into()).ok();
            record.map(|record| record.offset().next())
        })
    {
        while (right.len() as u64) < next.0.saturating_sub(base.0) * 12 {
            right.extend((right.len() as u32 / 12).to_be_bytes());
            right.extend((position as u64).to_be_bytes());
        }
        position += frame.len();
    }
    let index = file("index");
    let agreeing = index.iter().zip(&right).take_while(|(a, b)| a == b).count();
    index[agreeing..].iter().any(|&byte| byte != 0)
}
