//! Turns the figures of all rounds into tables and plots.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use anyhow::Result;

use crate::{
    rows::{Goal, Line, Row},
    servers::Subject,
    stats::Spread,
    svg::{self, Bar},
    tally::{Figure, Figures},
};

/// The columns of the details table.
const DETAILS: [(&str, Figure); 7] = [
    ("a second", Figure::Rate),
    ("slowest second", Figure::SlowestSecond),
    ("p50, ms", Figure::P50Ms),
    ("p99, ms", Figure::P99Ms),
    ("processor, µs each", Figure::ProcessorUs),
    ("seconds", Figure::Seconds),
    ("checkpoints", Figure::Turnovers),
];

pub struct Report<'a> {
    pub rows: Vec<Measured<'a>>,
    pub base: Subject,
}

pub struct Measured<'a> {
    pub row: &'a Row,
    /// The figures of each round, by subject and by this row or its baseline. A failed measurement has no figures.
    pub rounds: BTreeMap<(&'static str, Subject), Vec<Figures>>,
}

impl Report<'_> {
    pub fn tables(&self) -> String {
        format!("{}\n{}", markdown(&self.goals(), 1), self.details())
    }

    /// Writes `README.md` into `directory`, with the tables and a plot of each row's first line.
    pub fn write(&self, directory: &Path) -> Result<()> {
        fs::create_dir_all(directory)?;
        let mut text = self.tables();
        for measured in &self.rows {
            if let Some(line) = measured.row.lines.first() {
                let name = format!("{}.svg", measured.row.id);
                fs::write(directory.join(&name), measured.plot(line))?;
                text += &format!("\n![{}]({name})\n", line.title);
            }
        }
        Ok(fs::write(directory.join("README.md"), text)?)
    }

    /// Returns the table with a column for each subject.
    fn goals(&self) -> Vec<Vec<String>> {
        let rows = self.rows.iter().map(|it| it.row);
        let subjects = BTreeSet::from_iter(rows.flat_map(|it| it.subjects.iter().copied()));
        let has_other = subjects.contains(&Subject::Other);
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
        head.extend(has_other.then(|| "wasm to other".to_owned()));
        head.extend(["goal", "met"].map(str::to_owned));
        let mut table = vec![head];
        for measured in &self.rows {
            for line in &measured.row.lines {
                let mut cells = vec![line.title.to_owned()];
                cells.extend(subjects.iter().map(|it| measured.cell(*it, line.figure)));
                let other = (measured.row.id, Subject::Other);
                let gain = has_other.then(|| measured.advantage(line.figure, Subject::Wasm, other));
                let ratios = judged.iter().map(|it| measured.ratio(line, *it, self.base));
                let texts = ratios.chain(gain).map(|it| it.map(Spread::ratio_text));
                cells.extend(texts.map(Option::unwrap_or_default));
                cells.extend([
                    goal_text(line.goal),
                    measured.verdict(line, &judged, self.base).to_owned(),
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
        for measured in &self.rows {
            for subject in &measured.row.subjects {
                let mut cells = vec![measured.row.id.to_owned(), subject.name().to_owned()];
                cells.extend(DETAILS.map(|(_, figure)| measured.cell(*subject, figure)));
                table.push(cells);
            }
        }
        markdown(&table, 2)
    }
}

impl Measured<'_> {
    fn plot(&self, line: &Line) -> String {
        let bar = |subject: &Subject| {
            let spread = self.spread(*subject, line.figure)?;
            Some(Bar {
                name: subject.name(),
                class: if subject.is_proglog() {
                    "proglog"
                } else {
                    "peer"
                },
                spread,
                number: number(spread.middle),
            })
        };
        let bars: Vec<Bar<'_>> = (self.row.subjects.iter().filter(|it| **it != Subject::Other))
            .filter_map(bar)
            .collect();
        let most = bars.iter().map(|it| it.spread.high).fold(0.0, f64::max);
        let better = if line.figure == Figure::Rate {
            "more"
        } else {
            "less"
        };
        svg::draw(&format!("{} ({better} is better)", line.title), &bars, most)
    }

    /// Returns the text of the "met" column. It is empty if no engine fails the goal but a figure is missing.
    fn verdict(&self, line: &Line, engines: &[Subject], base: Subject) -> &'static str {
        let is_met = |engine: &Subject| match line.goal {
            Goal::None => None,
            Goal::AtMost(most) => Some(self.spread(*engine, line.figure)?.middle <= most),
            Goal::Ratio(least) | Goal::RatioToRow(least, _) | Goal::RatioToSubject(least, _) => {
                Some(self.ratio(line, *engine, base)?.middle >= least)
            }
        };
        let is_judged = |it: &&Subject| self.row.subjects.contains(it) && **it != Subject::Other;
        let measured = engines.iter().filter(is_judged);
        let verdicts: Vec<Option<bool>> = measured.map(is_met).collect();
        if verdicts.contains(&Some(false)) {
            "**no**"
        } else if verdicts.is_empty() || verdicts.contains(&None) {
            ""
        } else {
            "yes"
        }
    }

    /// Compares a subject with the line's baseline, which by default is `base`.
    fn ratio(&self, line: &Line, subject: Subject, base: Subject) -> Option<Spread> {
        let baseline = match line.goal {
            Goal::RatioToRow(_, id) => (id, subject),
            Goal::RatioToSubject(_, other) => (self.row.id, other),
            _ => (self.row.id, base),
        };
        self.advantage(line.figure, subject, baseline)
    }

    /// Compares a subject with another, round by round. A ratio above 1 means that `subject` is better.
    fn advantage(
        &self,
        figure: Figure,
        subject: Subject,
        (id, other): (&'static str, Subject),
    ) -> Option<Spread> {
        let own = self.numbers(self.row.id, subject, figure)?;
        let other = self.numbers(id, other, figure)?;
        match figure {
            Figure::Rate => Spread::of_ratio(&own, &other),
            _ => Spread::of_ratio(&other, &own),
        }
    }

    fn cell(&self, subject: Subject, figure: Figure) -> String {
        let mut rounds = self
            .rounds
            .get(&(self.row.id, subject))
            .into_iter()
            .flatten();
        match self.spread(subject, figure) {
            Some(spread) => number(spread.middle),
            None if rounds.any(Figures::is_empty) => "failed".to_owned(),
            None => String::new(),
        }
    }

    fn spread(&self, subject: Subject, figure: Figure) -> Option<Spread> {
        Spread::of(&self.numbers(self.row.id, subject, figure)?)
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
