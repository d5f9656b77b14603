//! Appends a value to a log and reads it, with the component and none of proglog's crates.
//!
//! ```sh
//! cargo run --release -- proglog_component.wasm DIRECTORY VALUE
//! ```

use std::{
    env,
    fs::{File, TryLockError},
    path::Path,
};

use anyhow::{Result, bail, ensure};
use wasmtime::{
    Engine, Store,
    component::{Component, HasSelf, Linker, Resource, ResourceTable, bindgen},
};
use wasmtime_wasi::{DirPerms, FilePerms, WasiCtx, WasiCtxView, WasiView};

bindgen!({ path: "../../proglog.wit", imports: { default: trappable } });

fn main() -> Result<()> {
    let [_, component, directory, value] = &Vec::from_iter(env::args())[..] else {
        bail!("give the component, the log's directory and a value");
    };
    ensure!(
        Path::new(directory).is_relative(),
        "give the log's directory as a path below the current one"
    );

    let engine = Engine::default();
    let mut linker = Linker::<Host>::new(&engine);
    wasmtime_wasi::p2::add_to_linker_sync(&mut linker)?;
    Proglog::add_to_linker::<_, HasSelf<_>>(&mut linker, |host| host)?;
    // The component reaches only this directory, under the same path as this program.
    let wasi = WasiCtx::builder()
        .preopened_dir(".", ".", DirPerms::all(), FilePerms::all())?
        .build();
    let table = ResourceTable::new();
    let mut store = Store::new(&engine, Host { wasi, table });
    let component = Component::from_file(&engine, component)?;
    let instance = Proglog::instantiate(&mut store, &component, &linker)?;
    let logs = instance.proglog_log_logs().log();

    // The outer error of a call is a trap, and the inner one is the log's.
    let log = logs.call_open(&mut store, directory, None)??;
    let offset = logs.call_append(&mut store, log, value.as_bytes())??;
    let record = logs.call_read(&mut store, log, offset)??;
    println!("{offset} {}", String::from_utf8_lossy(&record.value));
    logs.call_close(&mut store, log)??;
    log.resource_drop(&mut store)
}

struct Host {
    wasi: WasiCtx,
    /// WASI's resources, and the locked directories.
    table: ResourceTable,
}

impl ProglogImports for Host {
    fn lock(&mut self, directory: String) -> Result<Option<u32>> {
        let directory = File::open(directory)?;
        match directory.try_lock() {
            Ok(()) => Ok(Some(self.table.push(directory)?.rep())),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error.into()),
        }
    }

    fn unlock(&mut self, lock: u32) -> Result<()> {
        let directory = self.table.delete(Resource::<File>::new_own(lock))?;
        Ok(directory.unlock()?)
    }
}

impl WasiView for Host {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView {
            ctx: &mut self.wasi,
            table: &mut self.table,
        }
    }
}
