//! The files that a server keeps beside a log, such as `stream.json`, and the functions with which `proglog verify` and
//! `proglog repair` check and repair them.

pub(crate) mod checkpoint;
pub(crate) mod config;
pub(crate) mod gaps;
pub(crate) mod lives;
pub(crate) mod lost;
pub(crate) mod manifest;
pub mod positions;
pub(crate) mod revision;
pub(crate) mod seal;
pub(crate) mod state;
pub(crate) mod summary;

// These tools have their public paths in this module.
pub use crate::tools::commands::offline::{Removal, remove_records};
pub use crate::tools::verify::{
    DamagedFile, copy, has_summary, lost_files, repair, repair_files, stream_directories,
    unless_removed, verify,
};
pub use crate::tools::verify::{
    accept_losses, check_servable, check_writable, has_file, has_streams, is_foreign_index,
    missing_from_server, missing_from_snapshot, stray_warnings, unlisted_in_snapshot,
    with_manifest, written_directories,
};
pub use crate::{
    metadata::summary::check_truncation,
    storage::files::is_metadata_name,
    streams::standalone::catalog::mark_changed,
    tools::commands::{
        direct::DirectStreams,
        offline::{
            Truncation, check_not_closed, exchange_positions, export_effects, import_effects,
            is_stream, last_sent, redact_record, stream_home, stream_name, summary_offset,
            takes_only_json, tombstone_seconds, unescape,
        },
        path::StreamPath,
    },
};
