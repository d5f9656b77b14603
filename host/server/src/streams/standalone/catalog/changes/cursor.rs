//! The cursor of changes in a directory, and its text.

use std::fmt;

#[derive(Default)]
pub(super) struct Cursor {
    /// The run's id. Its complement if `seen` is not stored: the cursor is then unusable after this run.
    pub(super) run: u64,
    /// All changes up to this position were named.
    pub(super) position: u64,
    /// The highest position that any page has relied on.
    pub(super) seen: u64,
    /// Set during a reset.
    pub(super) pass: Option<Pass>,
}

pub(super) struct Pass {
    pub(super) round: Round,
    /// The catalog's position at the first page.
    pub(super) began: u64,
    /// Empty before the first page.
    pub(super) last_name: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Round {
    /// Names no removals.
    First,
    Further,
    /// Ends the reset, because the catalog has had all streams throughout.
    Last,
}

impl Pass {
    pub(super) fn new(round: Round, began: u64) -> Self {
        let last_name = Vec::new();
        Self {
            round,
            began,
            last_name,
        }
    }
}

impl Cursor {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let number = |text: &str| u64::from_str_radix(text, 16).ok();
        let parts = Vec::from_iter(text.split('-'));
        let ([run, position, began], rest) = parts.split_first_chunk()?;
        let (run, position, began) = (number(run)?, number(position)?, number(began)?);
        let pass = match rest {
            // A reset of version 0.4.0 has named the streams up to `position`.
            [] | [_] => (position < began).then(|| Pass::new(Round::First, began)),
            [_, round, name] => {
                let round = *[Round::First, Round::Further, Round::Last]
                    .get(round.parse::<usize>().ok()?)?;
                let byte = |at| u8::from_str_radix(name.get(at..at + 2)?, 16).ok();
                let last_name = (0..name.len())
                    .step_by(2)
                    .map(byte)
                    .collect::<Option<_>>()?;
                Some(Pass {
                    round,
                    began,
                    last_name,
                })
            }
            _ => return None,
        };
        let seen = number(rest.first().unwrap_or(&"0"))?
            .max(position)
            .max(began);
        Some(Self {
            run,
            position,
            seen,
            pass,
        })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-", self.run, self.position)?;
        match &self.pass {
            Some(pass) => {
                write!(f, "{:x}-{:x}-{}-", pass.began, self.seen, pass.round as u8)?;
                pass.last_name
                    .iter()
                    .try_for_each(|it| write!(f, "{it:02x}"))
            }
            None if self.seen > self.position => write!(f, "0-{:x}", self.seen),
            None => f.write_str("0"),
        }
    }
}
