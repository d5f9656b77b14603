//! The changes that a workload makes to a log and to its model.

use fastrand::Rng;
use proglog::{GapCause, Offset, maintain::Compaction};
use proglog_engine::{Engine, Error, ErrorKind, Result};
use proglog_tests::{
    model::{Model, Outcome},
    script::Session,
    vector::{Data, Number, Operation, RecordToAppend},
};
use serde::Serialize;
use serde_json::Value;

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Change {
    Do(Operation),
    Redact(u64),
    SkipTo(u64),
    Compact { memory_bytes_max: u64, active: u64 },
}

impl Change {
    pub(super) fn random(rng: &mut Rng, model: &Model, log: &dyn Engine) -> Self {
        let (offset, next) = (random_offset(rng, model), model.next());
        match rng.u8(0..32) {
            0..7 => Self::Do(Operation::Append(random_record(rng))),
            7..16 => {
                let records = (0..rng.usize(1..7)).map(|_| random_record(rng));
                Self::Do(Operation::AppendBatch(records.collect()))
            }
            16..18 => Self::Do(Operation::TruncateBefore(Number(offset))),
            18..21 => Self::Do(Operation::TruncateAfter(Number(offset))),
            21 => Self::Do(Operation::Reset),
            22..24 => Self::Do(Operation::Sync),
            24..27 => Self::Redact(offset),
            27..30 => Self::SkipTo(pick(
                rng,
                [offset, next + 1, next + 3, next + 4097, next + (1 << 40)],
            )),
            _ => Self::Compact {
                memory_bytes_max: pick(rng, [0, u64::MAX]),
                active: log.segments().unwrap().last().unwrap().base.0,
            },
        }
    }

    pub(super) fn perform(&self, log: &dyn Engine) -> Result<Option<Value>> {
        match *self {
            Self::Do(ref operation) => return Session::perform_on(log, operation),
            Self::Redact(offset) => _ = log.redact(Offset(offset))?,
            Self::SkipTo(next) => log.skip_to_because(Offset(next), GapCause::Skipped)?,
            Self::Compact {
                memory_bytes_max, ..
            } => {
                let compaction = Compaction::new().memory_bytes_max(memory_bytes_max);
                if let Some(failed) = log.compact(&compaction)?.left_alone.first() {
                    return Err(Error::new(ErrorKind::Io, format!("{failed:?}")));
                }
            }
        }
        Ok(None)
    }

    /// Makes the change in the model. `lowest` is the log's lowest offset afterwards, if the log has made the change.
    pub(super) fn predict(&self, model: &mut Model, lowest: Option<u64>) -> Outcome {
        match *self {
            // Only whole segments are removed, so the log may keep more than it has to.
            Self::Do(Operation::TruncateBefore(Number(offset))) if offset <= model.next() => {
                model.begin_at(lowest.map_or(offset, |lowest| lowest.min(offset)));
            }
            Self::Do(ref operation) => return model.perform(operation),
            Self::Redact(offset) => return model.redact(offset),
            Self::SkipTo(next) => return model.skip_to(next),
            Self::Compact { active, .. } => model.compact(active),
        }
        Ok(None)
    }

    pub(super) fn truncates_the_end(&self) -> bool {
        matches!(
            self,
            Self::Do(Operation::TruncateAfter(_) | Operation::Reset)
        )
    }
}

/// Returns the offset of a record or of an end of the log, or an offset near it.
pub(super) fn random_offset(rng: &mut Rng, model: &Model) -> u64 {
    let mut offsets = vec![model.lowest(), model.next()];
    offsets.extend(model.contents().frames.keys());
    let offset = rng.choice(offsets).unwrap();
    offset.saturating_add_signed(pick(rng, [-2, -1, 0, 0, 0, 0, 1, 2]))
}

/// Returns a record whose frame does not depend on earlier records. There are few keys, so that compaction has work.
fn random_record(rng: &mut Rng) -> RecordToAppend {
    let length = pick(rng, [0, 3, 3, 3, 10, 30, 200, 5000]);
    RecordToAppend {
        key: Data(pick(rng, ["", "", "a", "b"]).into()),
        ..RecordToAppend::new(rng.alphanumeric().to_string().repeat(length))
    }
}

pub(super) fn pick<T, const N: usize>(rng: &mut Rng, choices: [T; N]) -> T {
    rng.choice(choices).unwrap()
}
