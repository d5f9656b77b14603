//! `.ci/fuzz` links the fuzz targets with this crate.

pub use libfuzzer_sys::*;
