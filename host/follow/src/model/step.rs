//! The steps of a run, and their chances in the search.

use fastrand::Rng;

#[derive(Debug)]
pub(super) enum Step {
    /// Also writes to other programs' files in the same directory.
    Write {
        line_bytes: Vec<usize>,
        adds_half_line: bool,
    },
    /// Writes a line to the newest rotated part, as an old process does.
    WriteLate,
    Rotate {
        reopens_late: bool,
    },
    Replace {
        keeps_backup: bool,
    },
    Destroy {
        deletes: bool,
    },
    /// Renames the directory, or switches its link to another release.
    Move {
        rolls_back: bool,
    },
    Round,
    CatchUp,
    KillFollower(Stop),
    /// Interrupts a round as [`Stop::Unanswered`] does.
    KillServer {
        arrives: [bool; 2],
    },
    /// Stores the positions, and ends the follower.
    Quit,
    Store,
    Retain,
}

/// Where a round of appends is interrupted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Stop {
    Nowhere,
    BeforeOpening,
    /// Before the follower gets any answer. `arrives` says for each batch whether it was appended.
    Unanswered {
        arrives: [bool; 2],
    },
}

impl Step {
    /// Returns a random step, after the steps that must precede it.
    pub(super) fn choose(random: &mut Rng, can_move: bool) -> Vec<Self> {
        let arrives = [(); 2].map(|()| random.u8(..4) > 0);
        let step = match random.u8(..100) {
            0..6 => Self::WriteLate,
            6..30 => Self::Write {
                line_bytes: (0..random.usize(1..5))
                    .map(|_| [0, 10, 10, 100, 700, 700, 5000][random.usize(..7)])
                    .collect(),
                adds_half_line: random.u8(..3) == 0,
            },
            30..48 => Self::Rotate {
                reopens_late: random.bool(),
            },
            48..53 => Self::Replace {
                keeps_backup: random.bool(),
            },
            53..55 => Self::Destroy {
                deletes: random.bool(),
            },
            55..58 if can_move => {
                // Store the positions before the move, because only they record a file's old path.
                let store = if random.bool() {
                    Self::Quit
                } else {
                    Self::Store
                };
                let rolls_back = random.u8(..4) > 0;
                return vec![Self::CatchUp, store, Self::Move { rolls_back }];
            }
            55..74 => Self::Round,
            74..79 => Self::CatchUp,
            79..86 => {
                let stops = [
                    Stop::Nowhere,
                    Stop::BeforeOpening,
                    Stop::Unanswered { arrives },
                ];
                Self::KillFollower(stops[random.usize(..3)])
            }
            86..90 => Self::KillServer { arrives },
            90..93 => Self::Quit,
            93..95 => Self::Store,
            _ => Self::Retain,
        };
        vec![step]
    }
}
