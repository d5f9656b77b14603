//! Formats the results as Markdown tables, and writes the report.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;

use crate::{
    judge::judge,
    plot,
    proglog::RESERVED,
    rows::{Check, Goal, Unit},
    runner::{Length, Outcome},
    stats::Spread,
    subject::Group,
    workload::Workload,
};

/// The settings and circumstances of a run.
pub struct Run {
    pub length: Length,
    pub seconds: u64,
    pub quick: bool,
    pub long: bool,
    pub directory: PathBuf,
    /// The load average before the run.
    pub load: String,
}

/// Writes `README.md` and the plots into `directory`.
pub fn write(directory: &Path, run: &Run, outcomes: &[Outcome]) -> Result<()> {
    fs::create_dir_all(directory)?;
    let mut text = head(run) + READING;
    for outcome in outcomes {
        text.push_str(&table(outcome));
        if let Some(svg) = plot::bars(outcome) {
            let name = format!("{}.svg", outcome.row.id);
            fs::write(directory.join(&name), svg)?;
            writeln!(text, "![{}]({name})\n", outcome.row.title)?;
        }
    }
    text.push_str(&goals(outcomes));
    Ok(fs::write(directory.join("README.md"), text)?)
}

const READING: &str = "\
## How to read the figures

Compare the ratios, not the numbers themselves: the speed of this machine changes by a third within minutes. Each
subject is measured once a round, and a ratio compares the means of the same rounds, with its 95 % confidence interval.
Other figures are medians, with their ranges.

* Each measurement is a new process, and most take 200 ms. Appends go to a new log. Reads come from the page cache,
  and their results are checked.
* The peers have the fastest settings that we found, without compression. Where one has no buffered appends, its
  records survive `kill -9`. A peer that cannot do a workload is left out.
* *Floors* are programs of a few lines that write or read each value with its length and checksum. Their file grows,
  unless it was *zero-filled* and synced, or *fallocated*, before the measurement. The pages of a mapped file are
  *populated* ahead of the writes, or cause *faults*.
* With *space reserved*, `Log::reserve` has prepared proglog's file: compare that with the zero-filled floors. With
  *no clock*, records have no timestamps. With *records kept*, a scan returns records instead of lending them.

## Results

";

fn head(run: &Run) -> String {
    let mut command = match run.length {
        Length::Rounds(rounds) => format!("make bench ROUNDS={rounds}"),
        Length::Paired(time) => format!("make bench PAIRED={}", time.as_secs()),
    };
    if run.quick {
        command.push_str(" QUICK=1");
    }
    if !run.long {
        command.push_str(" LONG=");
    }
    format!(
        "# Benchmarks\n\n\
         `{command}` wrote this page in {} min {} s. It compares proglog with other logs and databases, and with\n\
         *floors*, which do only what any log has to do.\n\n\
         | | |\n|-|-|\n\
         | machine | {} |\n| kernel | {} |\n| file system | {} |\n| compiler | {} |\n\
         | commit | {} |\n| date | {} |\n\
         | load average before | {} |\n\n",
        run.seconds / 60,
        run.seconds % 60,
        machine(),
        said("uname", &["-sr"]),
        file_system(&run.directory),
        said("rustc", &["--version"]),
        commit(),
        said("date", &["-u", "+%Y-%m-%d %H:%M UTC"]),
        run.load,
    )
}

fn machine() -> String {
    let of = |path, key: &str| {
        let text = fs::read_to_string(path).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix(key));
        line.map_or("?".to_owned(), |l| {
            l.trim_matches([':', ' ', '\t']).to_owned()
        })
    };
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let kib = of("/proc/meminfo", "MemTotal:");
    let kib: u64 = kib.trim_end_matches(" kB").parse().unwrap_or(0);
    let virtual_machine = of("/proc/cpuinfo", "flags").contains("hypervisor");
    format!(
        "{}, {cores} cores, {} GiB{}",
        of("/proc/cpuinfo", "model name"),
        (kib + (1 << 19)) >> 20,
        if virtual_machine { ", virtual" } else { "" }
    )
}

fn file_system(directory: &Path) -> String {
    let path = directory
        .parent()
        .unwrap_or(directory)
        .to_string_lossy()
        .into_owned();
    let of = said("df", &["--output=fstype,source", &path]);
    let line = of.lines().last().unwrap_or_default();
    line.split_whitespace().collect::<Vec<_>>().join(" on ")
}

fn commit() -> String {
    let commit = said("git", &["rev-parse", "--short=12", "HEAD"]);
    let changed = said("git", &["status", "--porcelain", "--untracked-files=no"]);
    if !changed.is_empty() {
        commit + ", with uncommitted changes"
    } else {
        commit
    }
}

fn said(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    output.map_or_else(
        |_| "?".to_owned(),
        |output| String::from_utf8_lossy(&output.stdout).trim().to_owned(),
    )
}

/// Returns a table of all goals with their results.
pub fn goals(outcomes: &[Outcome]) -> String {
    let mut text = "## Goals\n\n\
        | workload | goal | proglog | ratio (95 % interval) | compared with | met |\n|-|-|-|-|-|-|\n"
        .to_owned();
    let mut counts = [0; 2];
    for outcome in outcomes {
        for goal in &outcome.row.goals {
            let verdict = judge(goal, outcome);
            let own = contender_of(goal);
            let result = outcome.of(own).and_then(Spread::of);
            let result = result.map_or("-".to_owned(), |s| spread(s, outcome.row.unit));
            let ratio = match (verdict.to, verdict.spread) {
                (Some(_), Some(s)) => s.ratio_text(),
                _ => String::new(),
            };
            let met = match verdict.met {
                Some(met) => {
                    counts[usize::from(met)] += 1;
                    if met { "yes" } else { "**no**" }
                }
                None => "not measured",
            };
            let to = verdict.to.unwrap_or_default();
            let title = title(outcome, own);
            let _ = writeln!(
                text,
                "| {title} | {} | {result} | {ratio} | {to} | {met} |",
                goal.text
            );
        }
    }
    let [missed, met] = counts;
    let _ = writeln!(text, "\n{met} goals are met, {missed} are missed.\n");
    text
}

/// Returns the name of the contender that has to meet a goal.
fn contender_of(goal: &Goal) -> &'static str {
    match goal.check {
        Check::Ratio { own, .. } | Check::Slowdown { own, .. } | Check::Limit { own, .. } => own,
    }
}

fn title(outcome: &Outcome, contender: &str) -> String {
    match contender == RESERVED.name {
        true => format!("{}, space reserved", outcome.row.title),
        false => outcome.row.title.to_owned(),
    }
}

/// Compares `ours` with `theirs`, round by round. A ratio above 1 means that `ours` is better.
fn advantage(ours: &[f64], theirs: &[f64], unit: Unit) -> Option<Spread> {
    if unit.more_is_better() {
        Spread::of_ratio(ours, theirs)
    } else {
        Spread::of_ratio(theirs, ours)
    }
}

/// Returns the table of a row, with the reasons for missing numbers below it.
pub fn table(outcome: &Outcome) -> String {
    let row = &outcome.row;
    let with_kept = matches!(
        row.contenders[0].workload,
        Workload::Append { .. } | Workload::BatchSync | Workload::Synced { .. }
    );
    let own = row
        .contenders
        .iter()
        .find(|c| c.kind.group == Group::Proglog)
        .and_then(|c| Some((c.name, outcome.of(c.name)?)));
    let unit = match row.unit {
        Unit::Records => "records/s",
        Unit::MiB { .. } => "MiB/s",
        Unit::Milliseconds => "ms",
        Unit::Times => "× the payload",
        Unit::Memory => "MiB",
    };
    let mut text = format!("### {}\n\n| | {unit} |", row.title);
    let mut rule = "|-|-|".to_owned();
    if let Some((name, _)) = own {
        let _ = write!(text, " {name} is … × as good |");
        rule.push_str("-|");
    }
    if with_kept {
        text.push_str(" survives |");
        rule.push_str("-|");
    }
    let _ = writeln!(text, "\n{rule}");

    let mut reasons: Vec<(&str, &str)> = Vec::new();
    for (contender, numbers) in row.contenders.iter().zip(&outcome.numbers) {
        let name = match contender.kind.group {
            Group::Proglog => format!("**{}**", contender.name),
            Group::Floor => format!("*floor:* {}", contender.name),
            Group::Peer => contender.name.to_owned(),
        };
        let number = match numbers {
            Ok(numbers) => Spread::of(numbers).map_or("-".to_owned(), |s| spread(s, row.unit)),
            Err(reason) => {
                reasons.push((contender.name, reason));
                "-".to_owned()
            }
        };
        let _ = write!(text, "| {name} | {number} |");
        if let Some((own_name, ours)) = own {
            let theirs = numbers.as_ref().ok();
            let ratio = theirs.and_then(|theirs| advantage(ours, theirs, row.unit));
            let ratio = ratio.filter(|_| contender.name != own_name);
            let ratio = ratio.map_or(String::new(), Spread::ratio_text);
            let _ = write!(text, " {ratio} |");
        }
        if with_kept {
            let kept = numbers
                .as_ref()
                .map(|_| (contender.kind.kept)(contender.workload.promise()));
            let _ = write!(text, " {} |", kept.unwrap_or("-"));
        }
        text.push('\n');
    }
    if !reasons.is_empty() {
        text.push('\n');
        for (name, reason) in reasons {
            let _ = writeln!(text, "* {name}: {}", reason.trim_end_matches('.'));
        }
    }
    if !row.note.is_empty() {
        let _ = writeln!(text, "\n{}", row.note);
    }
    text.push('\n');
    text
}

/// Formats a median with its range.
fn spread(spread: Spread, unit: Unit) -> String {
    if spread.low == spread.high {
        return number(spread.middle, unit);
    }
    format!(
        "{} ({}–{})",
        number(spread.middle, unit),
        number(spread.low, unit),
        number(spread.high, unit)
    )
}

pub fn number(number: f64, unit: Unit) -> String {
    match unit {
        Unit::Records if number >= 999_500.0 => format!("{:.2} M", number / 1e6),
        Unit::Records if number >= 1e3 => format!("{:.1} k", number / 1e3),
        Unit::Records => format!("{number:.0}"),
        Unit::MiB { .. } => format!("{:.0}", shown(number, unit)),
        Unit::Milliseconds if number < 10.0 => format!("{number:.2}"),
        Unit::Milliseconds => format!("{number:.0}"),
        Unit::Times => format!("{number:.3}"),
        Unit::Memory => format!("{number:.1}"),
    }
}

/// Converts a measurement to `unit` for display. Only `Unit::MiB` needs converting, from records per second.
fn shown(number: f64, unit: Unit) -> f64 {
    match unit {
        Unit::MiB { value_bytes } => number * value_bytes as f64 / f64::from(1 << 20),
        _ => number,
    }
}
