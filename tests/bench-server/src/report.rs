//! Turns the figures of all rounds into tables and plots.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use anyhow::{Context, Result};

use crate::{
    rows::{Goal, Line, Row},
    servers::Subject,
    stats::Spread,
    svg::{self, Bar},
    tally::{Figure, Figures},
};

const DOCUMENT: &str = "docs/benchmarks.md";
const BEGIN: &str = "<!-- Written by `make bench-server`: begin -->\n";
const END: &str = "<!-- Written by `make bench-server`: end -->\n";
const PLOTS: &str = "tests/bench-server/plots";

/// The last columns of the goals table. They are printed, but not written to the document.
const GOAL_COLUMNS: [&str; 2] = ["goal", "met"];

/// The columns of the details table.
const DETAILS: [(&str, Figure); 7] = [
    ("a second", Figure::Rate),
    ("slowest second", Figure::SlowestSecond),
    ("p50, ms", Figure::P50Ms),
    ("p99, ms", Figure::P99Ms),
    ("processor, µs each", Figure::ProcessorUs),
    ("seconds", Figure::Seconds),
    ("turnovers", Figure::Turnovers),
];

pub struct Report<'a> {
    pub rows: &'a [Row],
    pub base: Subject,
    /// The figures of each round, by row and subject. A failed measurement has empty `Figures`.
    pub rounds: BTreeMap<(&'static str, Subject), Vec<Figures>>,
}

impl Report<'_> {
    pub fn tables(&self) -> String {
        format!("{}\n{}", markdown(&self.goals(), 1), self.details())
    }

    /// Writes the figures and ratios into the document, and draws a plot of each line that has a ratio as its goal.
    pub fn write(&self, root: &Path) -> Result<()> {
        let mut table = self.goals();
        for cells in &mut table {
            cells.truncate(cells.len() - GOAL_COLUMNS.len());
        }
        let mut text = markdown(&table, 1);
        fs::create_dir_all(root.join(PLOTS))?;
        for row in self.rows {
            for (index, line) in row.lines.iter().enumerate() {
                if matches!(line.goal, Goal::Ratio(_) | Goal::RatioToRow(..)) {
                    let path = format!("{PLOTS}/{}-{index}.svg", row.id);
                    fs::write(root.join(&path), self.plot(row, line))?;
                    text += &format!("\n![{}](../{path})\n", line.title);
                }
            }
        }
        let document = fs::read_to_string(root.join(DOCUMENT))?;
        let parts = document.split_once(BEGIN).zip(document.split_once(END));
        let ((before, _), (_, after)) =
            parts.with_context(|| format!("{DOCUMENT} lacks {BEGIN}"))?;
        let document = format!("{before}{BEGIN}\n{text}\n{END}{after}");
        Ok(fs::write(root.join(DOCUMENT), document)?)
    }

    /// Returns the table with a column for each subject.
    fn goals(&self) -> Vec<Vec<String>> {
        let subjects: BTreeSet<Subject> = self.rounds.keys().map(|(_, subject)| *subject).collect();
        let judged: Vec<Subject> = subjects
            .iter()
            .copied()
            .filter(|it| it.is_proglog() && *it != self.base)
            // In the PostgreSQL benchmark, the nats engine is shown only for comparison.
            .filter(|it| self.base != Subject::Postgres || matches!(it, Subject::OnPostgres(_)))
            .collect();
        let mut head = vec![String::new()];
        head.extend(subjects.iter().map(|it| it.name().to_owned()));
        head.extend(
            judged
                .iter()
                .map(|it| format!("{} to {}", it.name(), self.base.name())),
        );
        head.extend(GOAL_COLUMNS.map(str::to_owned));
        let mut table = vec![head];
        for row in self.rows {
            for line in &row.lines {
                let mut cells = vec![line.title.to_owned()];
                cells.extend(subjects.iter().map(|it| self.cell(row, *it, line.figure)));
                let ratios = judged.iter().map(|it| self.ratio(row, line, *it));
                cells.extend(ratios.map(|it| it.map(ratio_text).unwrap_or_default()));
                cells.extend([
                    goal_text(line.goal),
                    self.verdict(row, line, &judged).to_owned(),
                ]);
                table.push(cells);
            }
        }
        table
    }

    /// Returns the table with a line for each row and subject.
    fn details(&self) -> String {
        let head = ["row", "subject"]
            .into_iter()
            .chain(DETAILS.map(|(title, _)| title));
        let mut table = vec![head.map(str::to_owned).collect()];
        for row in self.rows {
            for subject in &row.subjects {
                let mut cells = vec![row.id.to_owned(), subject.name().to_owned()];
                cells.extend(DETAILS.map(|(_, figure)| self.cell(row, *subject, figure)));
                table.push(cells);
            }
        }
        markdown(&table, 2)
    }

    fn plot(&self, row: &Row, line: &Line) -> String {
        let bar = |subject: &Subject| {
            let spread = self.spread(row, *subject, line.figure)?;
            Some(Bar {
                name: subject.name(),
                class: if subject.is_proglog() {
                    "proglog"
                } else {
                    "peer"
                },
                spread,
                number: number(spread.median),
            })
        };
        let bars: Vec<Bar<'_>> = row.subjects.iter().filter_map(bar).collect();
        let most = bars.iter().map(|it| it.spread.max).fold(0.0, f64::max);
        let better = if line.figure == Figure::Rate {
            "more"
        } else {
            "less"
        };
        svg::draw(&format!("{} ({better} is better)", line.title), &bars, most)
    }

    /// Returns the text of the "met" column. It is empty if no engine fails the goal but a figure is missing.
    fn verdict(&self, row: &Row, line: &Line, engines: &[Subject]) -> &'static str {
        let is_met = |engine: &Subject| match line.goal {
            Goal::None => None,
            Goal::AtMost(most) => Some(self.spread(row, *engine, line.figure)?.median <= most),
            Goal::Ratio(least) | Goal::RatioToRow(least, _) | Goal::RatioToSubject(least, _) => {
                Some(self.ratio(row, line, *engine)?.median >= least)
            }
        };
        let measured = engines.iter().filter(|it| row.subjects.contains(it));
        let verdicts: Vec<Option<bool>> = measured.map(is_met).collect();
        if verdicts.contains(&Some(false)) {
            "**no**"
        } else if verdicts.is_empty() || verdicts.contains(&None) {
            ""
        } else {
            "yes"
        }
    }

    /// Compares a subject with the line's baseline, round by round. A ratio above 1 means that the subject is better.
    fn ratio(&self, row: &Row, line: &Line, subject: Subject) -> Option<Spread> {
        let own = self.numbers(row.id, subject, line.figure)?;
        let other = match line.goal {
            Goal::RatioToRow(_, id) => self.numbers(id, subject, line.figure)?,
            Goal::RatioToSubject(_, other) => self.numbers(row.id, other, line.figure)?,
            _ => self.numbers(row.id, self.base, line.figure)?,
        };
        match line.figure {
            Figure::Rate => Spread::of_ratio(&own, &other),
            _ => Spread::of_ratio(&other, &own),
        }
    }

    fn cell(&self, row: &Row, subject: Subject, figure: Figure) -> String {
        let mut rounds = self.rounds.get(&(row.id, subject)).into_iter().flatten();
        match self.spread(row, subject, figure) {
            Some(spread) => number(spread.median),
            None if rounds.any(Figures::is_empty) => "failed".to_owned(),
            None => String::new(),
        }
    }

    fn spread(&self, row: &Row, subject: Subject, figure: Figure) -> Option<Spread> {
        Spread::of(&self.numbers(row.id, subject, figure)?)
    }

    /// Returns the value of `figure` in each round, or `None` if a round lacks it.
    fn numbers(&self, id: &'static str, subject: Subject, figure: Figure) -> Option<Vec<f64>> {
        let rounds = self.rounds.get(&(id, subject))?;
        rounds.iter().map(|it| it.get(&figure).copied()).collect()
    }
}

fn goal_text(goal: Goal) -> String {
    match goal {
        Goal::None => String::new(),
        Goal::Ratio(least) => format!("≥ {least:.1}"),
        Goal::RatioToRow(least, id) => format!("≥ {least} of its own {id}"),
        Goal::RatioToSubject(least, other) => format!("≥ {least:.1} of {}", other.name()),
        Goal::AtMost(most) => format!("≤ {}", number(most)),
    }
}

fn ratio_text(Spread { median, min, max }: Spread) -> String {
    match min < max {
        true => format!("{median:.2} ({min:.2}–{max:.2})"),
        false => format!("{median:.2}"),
    }
}

/// Formats a number with at least three digits, unless it is whole or below 1.
pub fn number(number: f64) -> String {
    if number < 99.95 && number.fract() != 0.0 {
        return format!("{number:.*}", if number < 9.995 { 2 } else { 1 });
    }
    let mut text = format!("{number:.0}");
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}

/// Formats a table whose first line is its head. The first `left` columns are aligned left, the others right.
fn markdown(table: &[Vec<String>], left: usize) -> String {
    let rule = (0..table[0].len()).map(|column| if column < left { "|-" } else { "|-:" });
    let mut lines: Vec<String> = table
        .iter()
        .map(|cells| format!("| {} |\n", cells.join(" | ")))
        .collect();
    lines.insert(1, rule.chain(["|\n"]).collect());
    lines.concat()
}
