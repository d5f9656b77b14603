//! Receives the records of [`proglog::Log::ship_to`], through the route that the npm package's `syncTo` uses.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use proglog::{
    Gap, GapCause, ProducerLast, Record,
    format::Frame,
    ship::{Delivery, Destination, Receipt, Shipment, SourceId},
};
use ureq::http::Method;

use super::{RemoteLog, lacking};
use crate::{Error, ErrorKind, Result};

/// The token needs only the right `append`. If the server refuses a batch, those before it are delivered, and the error
/// names its offsets.
impl Destination for RemoteLog {
    type Error = Error;

    fn deliver(&self, shipment: &Shipment<'_>) -> Result<Delivery> {
        self.send(shipment.source, shipment.batches, shipment.after)
    }
}

impl RemoteLog {
    fn send(
        &self,
        source: SourceId,
        batches: &[Vec<Record>],
        after: Option<Receipt>,
    ) -> Result<Delivery> {
        let mut content_type = "application/octet-stream".to_owned();
        if let Some(Receipt { source, last, .. }) = after {
            let (id, sequence, offset) = (in_url(source), last.sequence, last.offset);
            content_type += &format!("; after={id}.{sequence}.{offset}");
        }
        let path = match self.connection.is_for_stream() {
            true => format!("v1/producers/{}{}", in_url(source), self.connection.name),
            false => format!("producers/{}/records", in_url(source)),
        };
        let records = || batches.iter().flatten().map(|it| it.offset());
        let answer = (self.connection).json_at(Method::POST, &path, content_type, &frames(batches));
        let error = match answer {
            Ok(ProducerLast { sequence, .. }) if records().any(|it| it.0 > sequence) => {
                return Err(lacking("acknowledgement of the last record"));
            }
            Ok(last) => return Ok(Delivery::Stored(last)),
            Err(error) if error.server_kind() == Some("producer_gap") => return Ok(Delivery::Lost),
            Err(error) => error,
        };
        let refuses_records = matches!(error.status(), Some(400 | 409 | 413))
            && error.kind() != ErrorKind::Closed
            && error.retry_after().is_none();
        match (records().next(), records().next_back()) {
            // Find the refused batch by halving. A proxy may also just take smaller requests.
            _ if refuses_records && batches.len() > 1 => {
                let (first, second) = batches.split_at(batches.len() / 2);
                match self.send(source, first, after)? {
                    Delivery::Stored(last) => {
                        self.send(source, second, Some(Receipt::new(source, last)))
                    }
                    lost => Ok(lost),
                }
            }
            (Some(first), Some(last)) if refuses_records => {
                let offsets = crate::outage::describe_offsets(&(first..last.next()));
                Err(error.with_advice(&format!(
                    "the server refuses {offsets} of the outbox; ship again after a `redact`, or after raising its limit"
                )))
            }
            _ => Err(error),
        }
    }
}

fn in_url(source: SourceId) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(source.0)
}

fn frames(batches: &[Vec<Record>]) -> Vec<u8> {
    let records = || batches.iter().flatten();
    let mut frames = Vec::from_iter(records().map(Record::frame)).concat();
    // The server takes only whole batches, so tell it if the end of the last one was removed.
    let removed = |it: &Record| Gap::of(it.offset().next()..=it.batch_last(), GapCause::Skipped);
    if let Some(gap) = records().next_back().and_then(removed) {
        frames.extend_from_slice(&Frame::Gap(gap).bytes());
    }
    frames
}
