//! The formats that `proglog export` writes and `proglog import` reads.

mod decoder;
mod encoder;
mod item;
mod line;

pub(crate) use self::{
    decoder::{Bad, Decoder},
    encoder::Encoder,
    item::{Carried, Format, Item, continues, goes_on_with},
};
