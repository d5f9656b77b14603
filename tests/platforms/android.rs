//! Opens a log twice. `run` links the Android build of this program against musl, whose file calls are alike.

use proglog::{
    Error, Log, Options, Result,
    storage::{FileAccess, FsBackend},
};

fn main() -> Result<()> {
    let directory = std::env::args().nth(1).expect("a directory");
    let open = || {
        // Use no maps, because the two C libraries ask for the page size by different numbers.
        let files = FsBackend::open(&directory)?.file_access(FileAccess::Calls);
        Log::open_on(files, Options::new())
    };
    let log = open()?;
    log.append("paid")?;
    assert!(matches!(open(), Err(Error::Locked { .. })));
    log.snapshot(format!("{directory}-copy"))?;
    log.close()?;
    open()?.close()
}
