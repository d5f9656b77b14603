//! The state that a copy of a log needs besides the records. Sent as JSON in exports and by `/v1/effects`.

use std::fmt::Display;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use proglog::Offset;
use serde::{Deserialize, Serialize};

use crate::{
    Error, ErrorKind, Result,
    log::Redacted,
    metadata::state::{Effect, Refusal},
};

#[derive(Default)]
pub(crate) struct CopiedState {
    pub(crate) effects: Vec<Effect>,
    pub(crate) redacted: Redacted,
    pub(crate) refusals: Vec<Refusal>,
    pub(crate) summary: Option<(Offset, Vec<u8>)>,
}

/// An element of the JSON array: an effect, a range of redacted offsets, a refusal, or the summary.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct StateItem {
    #[serde(flatten)]
    effect: Effect,
    /// The bytes of the summary that ends at the effect's offset, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    summary: Option<String>,
    /// The start of a range of redacted offsets. The effect's offset is the last in the range.
    #[serde(skip_serializing_if = "Option::is_none")]
    redacted_from: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    refusal: Option<Box<Refusal>>,
}

impl CopiedState {
    pub(crate) fn into_list(self) -> Vec<StateItem> {
        let at = |offset| {
            let mut item = StateItem::default();
            item.effect.offset = offset;
            item
        };
        let mut all = Vec::from_iter(self.effects.into_iter().map(|effect| StateItem {
            effect,
            ..StateItem::default()
        }));
        all.extend(
            self.redacted
                .ranges()
                .iter()
                .map(|&(first, last)| StateItem {
                    redacted_from: Some(first),
                    ..at(Offset(last))
                }),
        );
        all.extend(self.refusals.into_iter().map(|it| StateItem {
            refusal: Some(it.into()),
            ..StateItem::default()
        }));
        all.extend(self.summary.map(|(offset, bytes)| StateItem {
            summary: Some(BASE64_STANDARD.encode(bytes)),
            ..at(offset)
        }));
        all
    }

    pub(crate) fn parse(json: &[u8]) -> Result<Self> {
        let invalid = |error: &dyn Display| {
            let message = format!("invalid effects: {error}");
            Error::new(ErrorKind::InvalidArgument, message)
        };
        let (mut this, mut redacted) = (Self::default(), Vec::new());
        let mut items: Vec<StateItem> = serde_json::from_slice(json).map_err(|it| invalid(&it))?;
        for it in &mut items {
            if let Some(text) = it.summary.take() {
                let bytes = BASE64_STANDARD.decode(text).map_err(|it| invalid(&it))?;
                this.summary = Some((it.effect.offset, bytes));
            }
            redacted.extend(it.redacted_from.map(|first| (first, it.effect.offset.0)));
            this.refusals.extend(it.refusal.take().map(|it| *it));
        }
        this.effects = items.into_iter().map(|it| it.effect).collect();
        this.redacted = redacted.into();
        Ok(this)
    }
}
