//! Measures proglog through the host's engines: as native code, and as a wasm module in a sandbox.

use std::ops::Range;

use anyhow::{Result, anyhow};
use proglog::{
    Log, NewRecord, Offset,
    storage::{FileAccess, FsBackend},
};
use proglog_engine::{Engine, native::NativeLog};

use crate::{
    proglog::{compressing, follow, options},
    subject::{Group, Kind, Promise, Subject},
    values::{self, Seen, Values},
};

const fn kept(promise: Promise) -> &'static str {
    match promise {
        Promise::Buffered => "nothing",
        Promise::Written => "kill -9",
        Promise::Synced => "power cut",
    }
}

/// The native engine, limited like the wasm engine: it uses system calls for its files, because a sandbox cannot map
/// them into memory, and the log has no background thread.
pub const NATIVE: Kind = Kind {
    name: "native engine, no threads",
    group: Group::Floor,
    open: |setup| {
        let files = FsBackend::open(&setup.directory)?.file_access(FileAccess::Calls);
        Ok(Box::new(Hosted(Box::new(Log::open_on(
            files,
            options(setup),
        )?))))
    },
    kept,
};

/// The native engine with its default settings: system calls for its files, and background threads.
pub const NATIVE_THREADED: Kind = Kind {
    name: "native engine",
    group: Group::Floor,
    open: |setup| hosted(NativeLog::open(&setup.directory, options(setup))),
    kept,
};

pub const WASM: Kind = Kind {
    name: "wasm engine",
    group: Group::Proglog,
    open: |setup| {
        let log = proglog_sandbox::sandboxed::Log::open(&setup.directory, options(setup))?;
        Ok(Box::new(crate::proglog::Library { log, keeps: false }))
    },
    kept,
};

pub const WASM_COMPRESSED: Kind = Kind {
    name: "wasm engine, compressed",
    open: |setup| {
        let log = proglog_sandbox::sandboxed::Log::open(&setup.directory, compressing(setup)?)?;
        Ok(Box::new(crate::proglog::Library { log, keeps: false }))
    },
    ..WASM
};

struct Hosted(Box<dyn Engine>);

fn hosted(opened: proglog_engine::Result<impl Engine + 'static>) -> Result<Box<dyn Subject>> {
    let engine = opened.map_err(|e| anyhow!("{e}"))?;
    Ok(Box::new(Hosted(Box::new(engine))))
}

impl Subject for Hosted {
    fn append(&mut self, value: &[u8]) -> Result<()> {
        self.append_shared(value)
    }

    fn append_shared(&self, value: &[u8]) -> Result<()> {
        let appended = self.0.append_batch(&[NewRecord::new(value)]);
        appended.map(drop).map_err(|e| anyhow!("{e}"))
    }

    fn append_batch(&mut self, values: &Values, range: Range<u64>) -> Result<()> {
        self.append_batch_shared(values, range)
    }

    fn append_batch_shared(&self, values: &Values, range: Range<u64>) -> Result<()> {
        let records: Vec<NewRecord<'_>> = values.range(range).map(NewRecord::new).collect();
        let appended = self.0.append_batch(&records);
        appended.map(drop).map_err(|e| anyhow!("{e}"))
    }

    fn sync(&mut self) -> Result<()> {
        self.0.sync().map_err(|e| anyhow!("{e}"))
    }

    fn scan(&self) -> Result<Seen> {
        let mut seen = Seen::default();
        for record in self.0.scan(Offset(0)) {
            seen.add(record.map_err(|e| anyhow!("{e}"))?.value());
        }
        Ok(seen)
    }

    fn read(&self, n: u64) -> Result<u64> {
        let record = self.0.read(Offset(n)).map_err(|e| anyhow!("{e}"))?;
        Ok(values::fold(record.value()))
    }

    fn follow(&self, records: u64, receive: &mut dyn FnMut(&[u8])) -> Result<()> {
        let mut subscription = self.0.subscribe(Offset(0));
        follow(records, receive, |timeout| {
            subscription
                .next_timeout(timeout)
                .map_err(|e| anyhow!("{e}"))
        })
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.0.close().map_err(|e| anyhow!("{e}"))
    }
}
