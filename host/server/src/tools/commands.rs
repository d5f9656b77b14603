//! Lets the command line work on streams in their storage, without a request to a server.

pub(crate) mod direct;
pub(crate) mod offline;
pub(crate) mod path;
mod read_only;
