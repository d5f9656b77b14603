//! A message of a NATS stream, with the parts that proglog uses.

use bytes::Bytes;

/// A message of the stream. `subject` omits the stream's prefix.
#[derive(Clone)]
pub(super) struct Message {
    pub(super) sequence: u64,
    pub(super) subject: String,
    /// The value of the `Proglog` header. Empty if another program published the message.
    pub(super) header: String,
    pub(super) payload: Bytes,
}
