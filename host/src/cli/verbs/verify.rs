//! `proglog verify`

use std::{
    io::{self, Write},
    num::NonZero,
    path::{Path, PathBuf},
    thread,
};

use clap::Args;
use proglog::{
    Offset,
    report::{Report, TornTail},
};
use proglog_server::metadata::{self, DamagedFile};
use serde::Serialize;

use crate::cli::{
    failure::{Done, Failure, exit_code},
    output::{
        findings::{print_findings, tail_note},
        note,
        progress::Progress,
        unless_closed, write_json,
    },
    target::{
        EngineArgs,
        directory::{indexes_without_store, lone_index_note},
    },
    text::{bytes, count, visible},
};

/// Check every byte of a log; exit with 1 if it is damaged
///
/// In a server's directory, this also checks all streams and the metadata files. It leaves out a stream that the server
/// removes meanwhile, and warns of stray logs: those below streams/ that are not streams. A snapshot must have exactly
/// the streams and files that its manifest lists.
///
/// The log is never changed. A torn tail or a bad index is reported as a note, not as damage: no acknowledged record is
/// lost, and the next append repairs the file.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog verify ./log
  proglog verify ./log --engine native --threads 4
  proglog verify ./log --json | jq '., .streams[]? | .segments[].damage[], .metadata[]?'")]
pub(crate) struct Verify {
    /// Log directory
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Number of segments to check in parallel [default: number of processors]
    ///
    /// The wasm engine checks one segment at a time.
    #[arg(long, value_name = "N", value_parser = parse_threads, allow_negative_numbers = true)]
    threads: Option<NonZero<usize>>,
    /// Print the report as JSON
    ///
    /// The report says whether the log is sound. For each segment, it has the number of records, the state of the index
    /// and the damage. `metadata` lists the other damaged files, such as that of the consumers, and `streams` has a report for each stream. A
    /// stream that could not be checked has an `error`. `missing` names the streams and files that should be there, and
    /// `unlisted` those in a snapshot that do not belong to it.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

#[derive(Default, Serialize)]
struct Verdict {
    /// The stream's directory. `None` for the main log.
    #[serde(skip_serializing_if = "Option::is_none")]
    directory: Option<String>,
    sound: bool,
    records: u64,
    damaged_records: u64,
    /// Why the stream could not be checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// The indexes whose stores are gone.
    #[serde(skip)]
    lone_indexes: Vec<Offset>,
    /// Segments that are not part of the log, because an earlier segment is incomplete. The next append removes them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    left_out: Vec<TornTail>,
    #[serde(flatten)]
    report: Report,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    metadata: Vec<DamagedFile>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    streams: Vec<Verdict>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unlisted: Vec<String>,
}

impl Verify {
    pub(crate) fn run(&self) -> Done {
        let target = &*self.engine.files(&self.dir)?;
        target.warn_if_stray();
        target.while_in_place(&|| self.verify_all(target.path()))
    }

    fn verify_all(&self, dir: &Path) -> Done {
        let mut verdict = self.verify(dir, false)?;
        let (directories, unwritten) = metadata::written_directories(dir, false)?;
        metadata::stray_warnings(dir).iter().for_each(|it| note(it));
        unwritten.iter().for_each(|it| note(&it.to_string()));
        verdict.sound &= unwritten.is_empty();
        let mut refusal = None;
        for directory in directories {
            // A newer format is not damage.
            if let Err(e) = proglog::storage::FsBackend::check_format(&directory) {
                refusal = Some(e);
                continue;
            }
            let verified = metadata::unless_removed(&directory, || self.verify(&directory, true));
            if let Some(stream) = verified.unwrap_or_else(|it| Some(unchecked(&directory, it))) {
                verdict.sound &= stream.sound;
                verdict.streams.push(stream);
            }
        }
        verdict.missing = metadata::missing_from_snapshot(dir)?;
        verdict.missing.extend(metadata::missing_from_server(dir)?);
        verdict.unlisted = metadata::unlisted_in_snapshot(dir)?;
        verdict.sound &= verdict.missing.is_empty() && verdict.unlisted.is_empty();
        match refusal {
            Some(e) if verdict.sound => return Err(e.into()),
            // Do not hide the damage of other streams.
            Some(e) => note(&e.to_string()),
            None => {}
        }
        let mut out = Vec::new();
        if self.json {
            write_json(&mut out, &verdict)?;
        } else {
            print(&mut out, &verdict)?;
            print_streams(&mut out, &verdict.streams)?;
            for missing in &verdict.missing {
                writeln!(out, "MISSING    {}", visible(missing.as_bytes()))?;
            }
            for path in &verdict.unlisted {
                let why = "is not in the snapshot's manifest, so a restore skips it; delete it if an older snapshot has left it";
                writeln!(out, "UNLISTED   {} {why}", visible(path.as_bytes()))?;
            }
        }
        // Ignore a broken pipe, so that the exit code still reports damage.
        unless_closed(io::stdout().write_all(&out))?;
        Ok(exit_code(!verdict.sound))
    }

    fn verify(&self, dir: &Path, is_stream: bool) -> Result<Verdict, Failure> {
        let log = match self.engine.directory(dir).open_without_waiting() {
            Err(failure) if indexes_without_store(dir).is_empty() => {
                return Err(failure.needing_log(dir));
            }
            opened => opened?,
        };
        let threads = self
            .threads
            .or_else(|| thread::available_parallelism().ok())
            .unwrap_or(NonZero::<usize>::MIN);
        let store_bytes = || Some(log.segments().ok()?.iter().map(|it| it.store_bytes).sum());
        let mut progress = Progress::of_log(false, store_bytes);
        let report = match log.bytes_read() {
            // This engine reports no progress per segment, so poll its count of bytes read instead.
            Some(before) => {
                let bytes_read = || log.bytes_read().unwrap_or(before) - before;
                progress.meanwhile(bytes_read, || log.verify())
            }
            None => log.verify_with(threads, &mut |segment| {
                progress.advance(segment.store_bytes);
            }),
        };
        progress.clear();
        let report = report?;
        let opened = log.recovery_report()?;
        log.close()?;
        let is_verified = |base| report.segments.iter().any(|segment| segment.base == base);
        let left_out = opened
            .torn_tails()
            .filter(|tail| !is_verified(tail.segment) && tail.bytes > 0);
        let mut metadata = DamagedFile::of_state(dir, &report.damaged_files);
        metadata.extend(metadata::verify(dir, is_stream)?);
        Ok(Verdict {
            directory: is_stream.then(|| dir.display().to_string()),
            sound: report.is_sound() && metadata.is_empty(),
            records: report.records(),
            damaged_records: report
                .damage()
                .map(proglog::report::Damage::offsets)
                .fold(0, u64::saturating_add),
            error: None,
            lone_indexes: indexes_without_store(dir),
            left_out: left_out.cloned().collect(),
            report,
            metadata,
            streams: Vec::new(),
            missing: Vec::new(),
            unlisted: Vec::new(),
        })
    }
}

/// Returns the verdict on a stream that could not be checked.
fn unchecked(directory: &Path, failure: Failure) -> Verdict {
    let lost = metadata::lost_files(directory);
    Verdict {
        directory: Some(directory.display().to_string()),
        error: Some(lost.map_or(failure.message, |it| it.reason)),
        ..Verdict::default()
    }
}

fn parse_threads(text: &str) -> Result<NonZero<usize>, String> {
    let number = text.parse();
    number.map_err(|_| "give a whole number, 1 or more".to_owned())
}

/// Prints the reports of the damaged streams, and a summary of all streams.
fn print_streams(out: &mut impl Write, streams: &[Verdict]) -> io::Result<()> {
    for stream in streams
        .iter()
        .filter(|it| !it.sound || !it.lone_indexes.is_empty())
    {
        writeln!(
            out,
            "stream     {}",
            visible(stream.directory.as_deref().unwrap_or_default().as_bytes())
        )?;
        print(out, stream)?;
    }
    let (all, records) = (
        count(streams.len() as u64, "stream"),
        streams.iter().map(|it| it.records).sum(),
    );
    match streams.iter().filter(|it| !it.sound).count() {
        _ if streams.is_empty() => Ok(()),
        0 => writeln!(out, "sound      {} in {all}", count(records, "record")),
        damaged => writeln!(out, "damaged    {damaged} of {all}"),
    }
}

fn print(out: &mut impl Write, verdict: &Verdict) -> io::Result<()> {
    if let Some(error) = &verdict.error {
        return writeln!(out, "DAMAGED    {}", visible(error.as_bytes()));
    }
    for base in &verdict.lone_indexes {
        writeln!(out, "note       {}", lone_index_note(*base))?;
    }
    let segments = &verdict.report.segments;
    print_findings(out, &verdict.report)?;
    for damaged in &verdict.metadata {
        writeln!(out, "DAMAGED    {}", visible(damaged.reason.as_bytes()))?;
    }
    for tail in &verdict.left_out {
        writeln!(out, "note       {}", tail_note(tail))?;
    }
    let unchecked: u64 = segments
        .iter()
        .map(|segment| segment.unchecked_records)
        .sum();
    if unchecked > 0 {
        writeln!(
            out,
            "note       {} without a checksum",
            count(unchecked, "record")
        )?;
    }
    let stores = segments.iter().map(|segment| segment.store_bytes).sum();
    let place = format!(
        "in {}, {}",
        count(segments.len() as u64, "segment"),
        bytes(stores)
    );
    if verdict.report.is_sound() && verdict.metadata.is_empty() {
        let records = count(verdict.records, "record");
        writeln!(out, "sound      {records} {place}")
    } else {
        let lost = count(verdict.damaged_records, "record");
        let left = count(verdict.records, "sound record");
        let files = match verdict.metadata.len() {
            0 => String::new(),
            files => format!(", {} damaged", count(files as u64, "metadata file")),
        };
        writeln!(out, "damaged    {lost} lost{files}; {left} {place}")
    }
}
