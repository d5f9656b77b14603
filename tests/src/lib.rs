//! The test suites that every implementation of the log must pass, and the code that they share.
//!
//! To add an implementation, add a line to [`subject::SUBJECTS`]. To add a script, add a file to `vectors/`.

pub mod damage;
pub mod model;
#[cfg(target_os = "linux")]
pub mod mounts;
pub mod program;
pub mod schema;
pub mod script;
pub mod subject;
pub mod trials;
pub mod vector;

pub use proglog_seeds as seeds;
