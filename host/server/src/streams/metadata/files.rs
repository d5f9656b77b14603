//! The table of metadata files that a server keeps beside its logs. Used for copying, `verify` and `repair`.
//!
//! It omits the files that are never copied. The server recreates `gaps.json`, its catalog and the spare space, and
//! `signing-key.json` is left out so that a backup cannot sign tokens. Only joined servers use `forks.json` and
//! `removed.json`. The first to start on a copy rebuilds them, from the forks' configurations and the server's clock.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use super::{checkpoint, seal, summary};
use crate::{
    Home, Result,
    home::CONFIG_FILE,
    positions,
    served::{Position, READERS_FILE},
    streams::{Config, clock},
};

pub(crate) struct CopiedFile {
    pub(crate) name: &'static str,
    /// Whether the file is server-wide. Such a file exists only beside the log at `/`.
    pub(crate) is_of_server: bool,
    /// Fails if the file with this name is damaged.
    pub(crate) check: fn(&Home, &str) -> Result<()>,
    /// Describes the data that a repair of the file loses.
    pub(crate) loses: &'static str,
}

/// All metadata files, starting with `stream.json`.
pub(crate) const METADATA_FILES: [CopiedFile; 7] = [
    CopiedFile {
        name: CONFIG_FILE,
        is_of_server: false,
        check: |home, _| Config::of_log(home).map(drop),
        loses: "nothing if only one byte is wrong; otherwise the stream's expiry and retention, perhaps its content \
                type, and the offsets that clients hold",
    },
    CopiedFile {
        name: checkpoint::FILE,
        is_of_server: false,
        check: parses::<checkpoint::Checkpoint>,
        loses: "the state of producers whose last records were removed; their retries will be appended as duplicates",
    },
    CopiedFile {
        name: summary::FILE,
        is_of_server: false,
        check: |home, _| summary::read(home).map(drop),
        loses: "the stream's summary, and with it the state of the records that it has replaced",
    },
    CopiedFile {
        name: READERS_FILE,
        is_of_server: false,
        check: parses::<BTreeMap<String, Position>>,
        loses: "the positions of named readers; they begin again at the lowest offset",
    },
    CopiedFile {
        name: positions::FILE,
        is_of_server: false,
        check: parses::<positions::Positions>,
        loses: "the positions of followed files whose records were removed; those files are appended again",
    },
    CopiedFile {
        name: clock::FILE,
        is_of_server: true,
        check: parses::<clock::ClockFile>,
        loses: "the names of the latest removed streams, and the last trusted time; at its next start, the server recovers it from the streams' last records",
    },
    CopiedFile {
        name: seal::FILE,
        is_of_server: true,
        check: parses::<seal::Seal>,
        loses: "when the streams were last used; every time to live begins again",
    },
];

fn parses<T: DeserializeOwned>(home: &Home, file: &str) -> Result<()> {
    home.read_json::<T>(file).map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proglog::{CopyOwner, Unfinished};

    use super::*;

    /// The core has its own list of the files in a copy. Checks that this list includes every metadata file.
    #[test]
    fn an_interrupted_copy_with_every_file_is_replaced() {
        let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for name in (METADATA_FILES.map(|it| it.name).iter()).chain(&[CopyOwner::MARK]) {
            fs::write(to.path().join(name), "").unwrap();
        }
        Unfinished::begin(&from, &to).unwrap().finish().unwrap();
        assert_eq!(fs::read_dir(&to).unwrap().count(), 0);
    }
}
