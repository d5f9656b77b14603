//! `proglog tail`

use std::{
    fs,
    io::{self, IsTerminal},
    path::PathBuf,
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use clap::Args;
use proglog::{Next, Offset, Record};
use proglog_engine::{Engine, ErrorKind};
use proglog_follow::{Identity, identity};
use proglog_server::journal::ask_for_checkpoint;

use crate::cli::{
    failure::{Done, Failure},
    options::{parse_number, parse_offset, parse_time},
    output::{
        note,
        records::{OutputArgs, RecordWriter, note_removed, with_advice},
    },
    signals::Stopped,
    system::is_closed,
    target::{EngineArgs, Target, directory::removed},
};

/// How often `--follow` asks a stream's server for a checkpoint.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// How often `--follow` checks whether the output is still open and the directory still exists.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of records that `--follow` prints before it checks the output and the directory again.
const RECORDS_UNCHECKED_MAX: u32 = 4096;

/// Print the last records; with --follow, also new ones as they arrive
///
/// The command stops before a damaged record, with exit code 1.
///
/// With --follow, the command continues when another process removes records, and reports that on standard error. If the
/// log was truncated, reset or restored, it continues at the first offset whose record may have been replaced. With a
/// stream's URL, it may instead tell you to read the earlier records again.
///
/// In the directory of a stream, --follow prints records when the server has written them there: up to 20 seconds after
/// their append while many streams are busy. With the stream's URL, it prints them at once.
///
/// With --follow, the exit code is 4 if the directory is removed or replaced.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog tail ./log -n 3
  proglog tail ./log --from 0 > all.txt
  proglog tail ./log -n 0 --follow --json
  proglog tail http://localhost:8080/v1/stream/orders --since 1h --follow")]
pub(crate) struct Tail {
    /// Log directory, or the URL of a log
    ///
    /// Of a server, this covers only the log at /. A stream is DIR/streams/NAME, or URL/v1/stream/NAME.
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Number of records to print
    ///
    /// Removed records do not count, and neither does an empty last record that only closes a stream.
    #[arg(
        short = 'n',
        long,
        default_value = "10",
        value_name = "N",
        value_parser = parse_count,
        conflicts_with = "from"
    )]
    count: u64,
    /// Print all records from this offset on
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset)]
    from: Option<Offset>,
    /// Print all records since this time: an age such as `90m` or `7d`, or a UTC time such as `2026-12-31 23:59:59`
    ///
    /// The command starts at the first record whose timestamp is at or after this time.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with_all = ["from", "count"])]
    since: Option<u64>,
    /// Keep printing new records as they arrive
    ///
    /// Ctrl-C, SIGTERM or a closed output end the command, with exit code 0.
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    engine: EngineArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

impl Tail {
    pub(crate) fn run(&self) -> Done {
        let target = &*self.engine.target(&self.dir)?;
        target.while_in_place(&|| self.print(target))
    }

    fn print(&self, target: &dyn Target) -> Done {
        let directory = fs::metadata(target.path()).ok().as_ref().map(identity);
        let log = target.open_without_waiting()?;
        let from = match (self.from, self.since) {
            (Some(offset), _) => offset,
            (None, Some(time_ms)) => log.first_since(time_ms)?,
            (None, None) => first_of_last(&*log, self.count, self.output.skip_damaged)?,
        };
        // Read the offset to get the log's error, because a scan that skips damage would just be empty.
        if self.output.skip_damaged && from > log.next_offset()? {
            log.read(from)?;
        }
        let mut writer = RecordWriter::new(self.output);
        let mut next = from;
        if self.follow {
            // Let the subscription catch up too, because it only notices a cut of records that it has read itself.
            // It handles every failure except a wrong start, which it would mistake for a truncation.
            if let Err(error) = log.read_batch(from, 1)
                && error.kind() == ErrorKind::OffsetOutOfRange
            {
                return Err(error.into());
            }
        } else {
            let copied = writer.copy(&*log, &mut next, u64::MAX);
            copied.map_err(|failure| with_advice(failure, target.path()))?;
        }
        // Spare a script that gets records the note and its request.
        if io::stderr().is_terminal() || next == Offset(0) && log.next_offset()? == next {
            target.note_streams();
        }
        if self.follow {
            self.follow(target, &*log, next, &mut writer, directory)?;
        }
        log.close()?;
        Ok(ExitCode::SUCCESS)
    }

    /// Prints new records until a signal arrives, the output is closed or the log is gone.
    fn follow(
        &self,
        target: &dyn Target,
        log: &dyn Engine,
        next: Offset,
        writer: &mut RecordWriter,
        directory: Option<Identity>,
    ) -> Result<(), Failure> {
        // No wake-up callback is needed, because the loop below polls `stopped`.
        let stopped = Stopped::listen(|| ())?;
        let check_directory = || {
            if !target.capabilities().has_files
                || fs::metadata(target.path()).ok().as_ref().map(identity) == directory
            {
                return Ok(());
            }
            Err(removed(target.path()))
        };
        let (mut subscription, mut asked) = (log.subscribe(next), Instant::now());
        while stopped.exit().is_none() && !is_closed(&io::stdout()) {
            if asked.elapsed() > ASK_INTERVAL && directory.is_some() {
                ask_for_checkpoint(target.path());
                asked = Instant::now();
            }
            // Keep the offset here, because a subscription may already be past the damage that it reports.
            let mut next = subscription.offset();
            let mut found = subscription.next_timeout(POLL_INTERVAL);
            // Check the directory explicitly: the engine reports no error while it still has the removed files open.
            check_directory()?;
            let mut records = 0;
            while let Ok(Next::Record(record)) = &found {
                writer.write(record)?;
                next = record.offset().next();
                records += 1;
                found = match records < RECORDS_UNCHECKED_MAX {
                    true => subscription.next_timeout(Duration::ZERO),
                    false => Ok(Next::NotYet),
                };
            }
            writer.flush()?;
            match found {
                Ok(Next::Ended) => break,
                Ok(_) => {}
                Err(e) => {
                    check_directory()?;
                    if e.kind() == ErrorKind::Corrupt && self.output.skip_damaged {
                        // Copy only the first sound record. The subscription handles outages and cuts after it.
                        writer.copy(log, &mut next, 1)?;
                        subscription.seek(next.max(subscription.offset()));
                        continue;
                    }
                    if e.kind() != ErrorKind::OffsetOutOfRange {
                        return Err(with_advice(e.into(), target.path()));
                    }
                    let cut = e.truncated_to().filter(|_| target.capabilities().has_files);
                    let next = resume_offset(log, subscription.offset(), cut);
                    check_directory()?;
                    let next = next?;
                    if next == subscription.offset() && target.capabilities().has_server {
                        note(&format!(
                            "the log was truncated and has grown again; continuing at {next}, so read the earlier records again"
                        ));
                    }
                    subscription.seek(next);
                }
            }
        }
        Ok(())
    }
}

/// Parses the number of records. Refuses `+N`, which Unix `tail` reads as "from line N on".
fn parse_count(text: &str) -> Result<u64, String> {
    match text.starts_with('+') {
        true => Err("to begin at a record, give its offset as --from, the first being 0".into()),
        false => parse_number(text),
    }
}

/// Returns the offset at which the last `count` records begin, like the server's `last` query parameter.
fn first_of_last(log: &dyn Engine, count: u64, skip_damaged: bool) -> Result<Offset, Failure> {
    let only_closes = |record: &Record<&[u8]>| {
        record.value().is_empty() && record.headers().any(|(name, _)| name == ":closed")
    };
    let offsets = log.lowest_offset()?..log.next_offset()?;
    Ok(proglog_server::first_of_last(
        log,
        offsets,
        count,
        |record| record.map_or(!skip_damaged, |it| !only_closes(it)),
    )?)
}

/// Returns the offset to resume from when `next` is out of range because either end of the log was truncated. `cut` is
/// the first offset that may have been replaced, if the subscription has reported one.
fn resume_offset(log: &dyn Engine, next: Offset, cut: Option<Offset>) -> Result<Offset, Failure> {
    let mut end = log.next_offset()?;
    if next > end {
        // A truncation may still be running: it removes one segment at a time. Wait, then check again.
        thread::sleep(POLL_INTERVAL);
        log.refresh()?;
        end = end.min(log.next_offset()?);
    }
    let (end, lowest) = (cut.map_or(end, |cut| cut.min(end)), log.lowest_offset()?);
    if next > end {
        note(&format!(
            "the log was truncated to offset {end} before record {next} was read; continuing at {end}"
        ));
        return Ok(end.max(lowest));
    }
    if next < lowest {
        note_removed(next, lowest);
    }
    Ok(next.max(lowest))
}
