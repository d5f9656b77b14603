//! The JSON of a check: the question to the backend, and its answer.

use axum::BoxError;
use proglog::{NewRecord, Offset};
use proglog_engine::wire::{RecordView, without_bom};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, Value, to_raw_value};

use crate::{
    Outcome, ServerError,
    http::durable::parse_cursor,
    log::{Messages, Posted, Request, Verdict},
    metadata::state::is_reserved,
};

/// The backend's reason for a refusal is truncated to this length, because the stream stores it.
const REASON_BYTES_MAX: usize = 500;

#[derive(Serialize)]
pub(super) struct Question {
    #[serde(flatten)]
    pub(super) about: Value,
    pub(super) batches: Vec<Box<RawValue>>,
}

/// A batch's record count, and its records as JSON.
pub(crate) type Batch = (usize, Box<RawValue>);

pub(crate) fn batch_of<'a>(records: impl Iterator<Item = NewRecord<'a>>) -> Outcome<Batch> {
    let views = Vec::from_iter(records.map(|it| RecordView::posted(&it)));
    Ok((views.len(), to_raw_value(&views).or(Err(ServerError::Bug))?))
}

pub(crate) trait Checkable: Request {
    /// Returns the records after the first `known`, without the headers that the server has added.
    fn batches(&self, known: usize) -> Outcome<Vec<Batch>>;
}

impl Checkable for Messages {
    fn batches(&self, _: usize) -> Outcome<Vec<Batch>> {
        let messages = self.records().filter(|it| !it.value.is_empty());
        Ok(vec![batch_of(messages.map(|it| it.headers(&[])))?])
    }
}

impl Checkable for Posted {
    fn batches(&self, _: usize) -> Outcome<Vec<Batch>> {
        let records = self.records.iter().map(|record| {
            let given = (record.headers)
                .partition_point(|it| self.options.copied || !is_reserved(&it.name));
            record.as_new_record().headers(&record.headers[..given])
        });
        Ok(vec![batch_of(records)?])
    }
}

/// The backend's answer. Unknown keys are errors, because a misspelled `end` would silently drop that precondition.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `verdicts`")]
struct AnswerJson {
    verdicts: Vec<VerdictJson>,
    end: Option<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = r#"a verdict like {"ok":true}"#)]
struct VerdictJson {
    ok: bool,
    /// Raw JSON, so that a malformed reason, such as half a surrogate pair, cannot invalidate the verdict.
    reason: Option<Box<RawValue>>,
}

/// Parses the backend's answer. `sizes` has the record count of each batch that was sent.
pub(super) fn parse_verdict(body: &[u8], sizes: &[usize]) -> Result<Verdict, BoxError> {
    let AnswerJson { verdicts, end } = serde_json::from_slice(without_bom(body))
        .map_err(|error| format!("its answer is invalid: {error}"))?;
    if verdicts.len() != sizes.len() {
        return Err("its answer must have one verdict for each batch".into());
    }
    let accepted = verdicts.iter().take_while(|it| it.ok).count();
    let objection = verdicts.get(accepted).map(|it| {
        let json = it
            .reason
            .as_deref()
            .map_or("no reason was given", RawValue::get);
        let reason: String = serde_json::from_str(json).unwrap_or_else(|_| json.to_owned());
        let reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned();
        ServerError::Refused { reason, advice: "" }
    });
    let end = end.map(|end| {
        let cursor = end.as_str().and_then(|it| parse_cursor(it).ok());
        let end = cursor.or(end.as_u64().map(|it| Offset(it).into()));
        end.ok_or("its `end` is neither a number nor a Stream-Next-Offset")
    });
    Ok(Verdict {
        accepted: sizes[..accepted].iter().sum(),
        objection,
        end: end.transpose()?,
        ..Verdict::default()
    })
}
