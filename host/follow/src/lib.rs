//! Appends each line of growing files to a log once: `proglog append --follow` and `--resume`. This crate is internal
//! to the command line. Parsing, joining and filtering lines are non-goals.
//!
//! # The promise
//!
//! Every line of a file is appended once and in order, even if the follower or the log's server is killed, and
//! regardless of how the file is rotated meanwhile. If the remaining files make that impossible, a *note* (a warning)
//! names the file and says that lines may be missing or repeated. If there is a sign of a loss, the command continues,
//! but fails when it ends. Only *late lines*, which are written to a part after its successor was begun, arrive out of
//! order. `docs/cli/files.md` lists the few undetectable losses.
//! Two more are too rare for the manual: the intermediate target of a link that is switched twice while the command is stopped, if the
//! first target was followed through another link; and the rest of a `copytruncate` copy, if the file is refilled with the same lines and
//! then renamed or deleted before the next read.
//!
//! # Positions
//!
//! A followed path is a sequence of *parts*, one for each rotation. Its records have a producer, whose sequence encodes
//! the part number and the byte position after the line. So a position is stored atomically with its lines, the log
//! refuses duplicates, and the machine with the files keeps no state. Only an acknowledged batch moves a position, so
//! every step can be repeated.
//!
//! The last record of a batch has a *mark*, a fingerprint of the part: its inode, its times, and hashes of its first
//! kilobyte and of the kilobyte before the position. A position is used only in a file that matches those hashes, and
//! so has the *marked content*. [`proglog_server::positions`] keeps a checkpoint of sequences and marks, which outlives
//! retention. Sequences, marks and producer ids are persisted, so their formats must stay compatible.
//!
//! # A step of one file
//!
//! 1. If the open part still has the marked content, read the lines after the position.
//! 2. At its end, stop if it is still the file at the path. Otherwise wait until it is quiet: its writer may not have
//!    reopened the path yet.
//! 3. Find the marked part: by its inode under any name, then by its content among the files that are named like
//!    rotations, also compressed and in subdirectories.
//! 4. Choose the next part. The marked part's name reveals the naming scheme; names and times give the order. A name
//!    only makes a file a candidate: it may be a backup, or another program's file.
//! 5. Check that no part was skipped between the two. No list of naming schemes is complete, so each anomaly gets a
//!    note: a marked part that is gone, an unused counter, a time in which another file had the path, or a file of any
//!    name that was written between the two.
//! 6. Read the lines, and list the directory again. If it has changed, a rotation was under way: begin again.
//!
//! # The modules
//!
//! | layer | modules |
//! |---|---|
//! | the loop | `session`, `settings`, `context`; `watcher` sleeps until a file changes |
//! | all files | `follower` takes turns and shares a sync; `pattern` finds the files; `stored` gives them their positions |
//! | one file | `followed_file` takes the steps above, and its `previous` reads late lines; `former` remembers a link's earlier targets; `notes` |
//! | its parts | `family` (steps 3 to 5), `name`, `order`, `mark`; `last_lines` finds a position that has no mark |
//! | bytes | `lines`, `part`, `listing`, `paths`, `coded`; `destination` is the log |
//!
//! # Tests
//!
//! `model.rs` rotates real files by many schemes and kills the follower between any two steps. `make logrotate`
//! runs the real logrotate.

mod coded;
mod context;
mod destination;
mod family;
mod followed_file;
mod follower;
mod former;
mod last_lines;
mod lines;
mod listing;
mod mark;
#[cfg(all(test, unix))]
mod model;
mod name;
mod notes;
mod order;
mod part;
mod paths;
mod pattern;
mod session;
mod settings;
mod stored;
mod system;
mod watcher;

pub use coded::{Coding, has_cr_line_ends, is_text, recognize};
pub use destination::Destination;
pub use part::{Identity, identity};
pub use paths::is_of_log;
pub use session::{Caller, Session};
pub use settings::Settings;
pub use watcher::Waker;
