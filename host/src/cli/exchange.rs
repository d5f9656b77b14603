//! The formats that `proglog export` writes and `proglog import` reads.

mod decoder;
mod encoder;
mod item;
mod line;

pub(crate) use self::{
    decoder::{Decoder, Rejection},
    encoder::{Encoder, Marker},
    item::{CopiedRecord, Format, Item, continues, continues_batch, is_whole_batch},
};
