//! The streams of a single server.

pub(crate) mod catalog;
mod first_files;
mod lookup;
pub(crate) mod removal;
mod replay;
mod tidy;
