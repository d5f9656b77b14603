//! Limits what the server and each tenant may use: memory, file descriptors, threads, disk space and requests.

pub(crate) mod blocking;
pub(crate) mod budget;
pub(crate) mod quota;
pub(crate) mod reserve;
pub(crate) mod tenant;
