//! Renders whole records: as frames, or as lines of JSON.

use proglog::{Gap, Record};

use super::RecordJson;
use crate::{
    Outcome, ServerError,
    log::{Bounds, Format, Stored},
    streams::without_state,
};

/// The formats of whole records.
#[derive(Clone, Copy)]
pub(super) enum Records {
    Frames,
    /// A line of JSON for each record.
    Lines,
}

impl Format for Records {
    fn name(self) -> &'static str {
        match self {
            Self::Frames => "frames",
            Self::Lines => "lines of records",
        }
    }

    fn add_record(
        self,
        record: &Record<&[u8]>,
        bounds: &Bounds,
        body: &mut Vec<u8>,
    ) -> Outcome<()> {
        let plain = match record.offset() < bounds.inherited_below {
            true => without_state(&record.to_record())?,
            false => None,
        };
        match self {
            Self::Frames => {
                body.extend_from_slice(plain.as_ref().map_or(record.frame(), Record::frame));
            }
            Self::Lines => {
                let record = RecordJson::from(&plain.unwrap_or_else(|| record.to_record()));
                serde_json::to_writer(&mut *body, &record).map_err(|_| ServerError::Bug)?;
                body.push(b'\n');
            }
        }
        Ok(())
    }

    fn add_gap(self, gap: Gap, body: &mut Vec<u8>) {
        if let Self::Frames = self {
            Stored.add_gap(gap, body);
        }
    }
}
