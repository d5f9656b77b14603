//! `proglog mirror`

use std::{
    cell::Cell,
    collections::BTreeSet,
    ops::ControlFlow,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use clap::{ArgGroup, Args};
use proglog_engine::ErrorKind;
use proglog_server::{EngineKind, Home, Mirrored, metadata::stray_warnings};

use crate::cli::{
    failure::{Done, Failure, exit, exit_code},
    options::SizeArgs,
    output::{note, print_result},
    signals::Stopped,
    system::set_file_limit,
    target::{EngineArgs, cluster::ClusterArgs},
    text::count,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Copy a log to PostgreSQL or NATS or back, and keep the copy up to date
///
/// The copy has the same records, offsets, batches and gaps, byte for byte. A server's streams and the positions of its
/// readers are copied too. The original may be in use. If the command is stopped or killed, run it again: it continues
/// where the copy ends. Until it has caught up once, all other commands and the server refuse the copy. While it copies,
/// it prints its progress and lag on standard error every two seconds.
///
/// A stream whose deletion the original has recorded is deleted in the copy too, and erased there once the original has
/// erased it. The copy keeps the streams that the original has lost, and the old records that the original has removed.
/// Redactions are repeated, except on NATS and in streams that only the copy has; the command warns of both.
/// If the copy is not a prefix of the original, the exit code is 6.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("direction").required(true)), after_help = "\
Examples:
  proglog mirror ./log --to postgres://app@10.0.0.7/app/log
  proglog mirror ./log --to nats://10.0.0.7/log --nats-assume-synced
  proglog mirror ./copy --from nats://10.0.0.7/log --follow")]
pub(crate) struct Mirror {
    /// Log directory
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Copy the directory to this log: postgres://HOST/DATABASE/NAME or nats://HOST/NAME
    ///
    /// With --postgres-url or --nats-url, the name is enough.
    #[arg(long, value_name = "URL", group = "direction")]
    to: Option<String>,
    /// Copy this log to the directory
    #[arg(long, value_name = "URL", group = "direction")]
    from: Option<String>,
    /// Keep copying new records, until Ctrl-C or SIGTERM
    ///
    /// The command waits while the cluster is unavailable. After Ctrl-C or SIGTERM, it copies the remaining records and exits.
    #[arg(short, long)]
    follow: bool,
    /// Print the summary as JSON
    ///
    /// The format is {"logs":1,"records":42,"lag":0}, where `lag` is the number of offsets not yet copied.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    sizes: SizeArgs,
    #[command(flatten)]
    clusters: ClusterArgs,
}

impl Mirror {
    pub(crate) fn run(&self) -> Done {
        set_file_limit(None);
        let mut mirror = self.open()?;
        let stopped = Stopped::listen(|| ())?;
        let mut reported = (Instant::now(), None);
        let (left_out, warned) = (Cell::new(0), Cell::new((0, false)));
        let mut report = |progress: Mirrored| {
            if reported.0.elapsed() >= REPORT_INTERVAL && reported.1 != Some(progress) {
                note(&describe(progress, left_out.get(), warned.get()));
                reported = (Instant::now(), Some(progress));
            }
            match stopped.exit() {
                Some(_) if !self.follow => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            }
        };
        let (mut is_failing, mut noted) = (false, BTreeSet::new());
        loop {
            let is_last = !self.follow || stopped.exit().is_some();
            let copied = match is_last {
                true => mirror.catch_up(&mut report),
                false => mirror.follow(&mut report),
            };
            let skipped = Vec::from_iter(mirror.skipped().map(ToString::to_string));
            let warnings = mirror.warnings();
            warned.set((warnings.len() as u64, mirror.may_keep_removed_data()));
            let notes = BTreeSet::from_iter(skipped.iter().cloned().chain(warnings));
            notes.difference(&noted).for_each(|it| note(it));
            let copied =
                copied.or_else(|it| skipped.contains(&it.to_string()).then_some(()).ok_or(it));
            left_out.set(skipped.len() as u64);
            noted = notes;
            match copied {
                Ok(()) if is_last => break,
                Ok(()) => {
                    is_failing = false;
                    let _ = report(mirror.progress());
                }
                Err(error) if is_last && (is_failing || !self.follow) => return Err(error.into()),
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    if !std::mem::replace(&mut is_failing, true) {
                        note(&format!("{error}; trying again until it works"));
                    }
                }
                Err(error) if is_failing => return Err(error.into()),
                // A log may have been compacted or truncated while it was read, so try once more.
                Err(_) => is_failing = true,
            }
            thread::sleep(POLL_INTERVAL);
        }
        for name in mirror.left_over()? {
            note(&format!(
                "the stream {name} exists only in the copy; delete it if it is not needed"
            ));
        }
        print_result(
            self.json,
            &mirror.progress(),
            &describe(mirror.progress(), left_out.get(), warned.get()),
        )?;
        let interrupted = stopped.exit().filter(|_| !self.follow);
        let differs = mirror.skipped().any(|it| it.kind() == ErrorKind::Conflict);
        let failed = interrupted.or(differs.then(|| exit::CONFLICT.into()));
        Ok(failed.unwrap_or(exit_code(left_out.get() > 0)))
    }

    fn open(&self) -> Result<proglog_server::Mirror, Failure> {
        let log = self
            .to
            .as_deref()
            .or(self.from.as_deref())
            .unwrap_or_default();
        let cluster = self.clusters.cluster_of(log).ok_or_else(|| {
            Failure::usage(
                "--to and --from take a log on NATS or in PostgreSQL; give nats://HOST:PORT/NAME, \
                 postgres://HOST/DATABASE/NAME, or a name with either --nats-url or --postgres-url",
            )
        })?;
        let (target, mut dir) = (EngineArgs::native().files(&self.dir)?, &*self.dir);
        if self.to.is_some() {
            target.require_log()?.close()?;
            dir = target.path();
            stray_warnings(dir).iter().for_each(|it| note(it));
        }
        let here = Home::directory(EngineKind::Native, dir);
        let (from, to) = match self.to {
            Some(_) => (here, self.clusters.home(cluster, log)?),
            None => (self.clusters.home_with_metadata(cluster, log)?, here),
        };
        Ok(proglog_server::Mirror::new(from, to, self.sizes.options()))
    }
}

fn describe(progress: Mirrored, left_out: u64, (warnings, keeps_removed): (u64, bool)) -> String {
    let caught_up = format!("caught up, with {}", count(warnings, "warning"));
    let lag = match progress.lag {
        0 if left_out > 0 => format!("{} left out", count(left_out, "stream")),
        0 if keeps_removed => caught_up,
        0 if warnings > 0 => format!("up to date; {caught_up}"),
        0 => "up to date".to_owned(),
        lag => format!("{} behind", count(lag, "offset")),
    };
    let records = count(progress.records, "record");
    let logs = count(progress.logs, "log");
    format!("mirrored {records} of {logs}; {lag}")
}
