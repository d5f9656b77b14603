//! Where logs and their files are kept: homes, the server's directory, and the table of its files.

pub(crate) mod directory;
pub(crate) mod files;
pub(crate) mod foreign;
pub(crate) mod home;
pub(crate) mod set_aside;
