//! Appends a value to a log and reads it, with the plain module and none of proglog's crates.
//!
//! ```sh
//! cargo run -- proglog_wasi.wasm DIRECTORY VALUE
//! ```

use std::{env, fs, fs::File};

use anyhow::{Context, Result, bail};
use prost::Message;
use wasi_common::{
    WasiCtx,
    sync::{Dir, WasiCtxBuilder, add_to_linker},
};
use wasmtime::{Engine, Instance, Linker, Module, Store, WasmParams, WasmResults};

/// A frame is eight bytes of length, and then this message. `core/proto/log.proto` has its other fields.
#[derive(Message)]
struct Record {
    #[prost(bytes, tag = "1")]
    value: Vec<u8>,
}

fn main() -> Result<()> {
    let [_, module, path, value] = &Vec::from_iter(env::args())[..] else {
        bail!("give the module, the log's directory and a value");
    };
    fs::create_dir_all(path)?;
    File::open(format!("{path}/.."))?.sync_all()?;
    let directory = File::open(path)?;
    // The host's first duty: keep out other writers.
    (directory.try_lock()).context("another writer has the log open")?;

    let engine = Engine::default();
    let mut linker = Linker::new(&engine);
    add_to_linker(&mut linker, |wasi| wasi)?;
    // The second duty: let the module sync the directory, which wasmtime would refuse. Files get `fd_datasync`.
    let (to_sync, io_error) = (directory.try_clone()?, 29);
    let fd_sync = move |_fd: i32| to_sync.sync_all().map_or(io_error, |()| 0);
    (linker.allow_shadowing(true)).func_wrap("wasi_snapshot_preview1", "fd_sync", fd_sync)?;
    let preopened = Dir::from_std_file(directory.try_clone()?);
    let wasi = WasiCtxBuilder::new()
        .preopened_dir(preopened, "/log")?
        .build();
    let mut store = Store::new(&engine, wasi);
    let instance = linker.instantiate(&mut store, &Module::from_file(&engine, module)?)?;
    let mut guest = Guest { store, instance };

    let (name, name_len) = guest.put(b"/log")?;
    let log: i32 = guest.call("open", (name, name_len, 0, 0_i64, 0_i64, 0_i64, 0_i64))?;
    let (ptr, len) = guest.put(value.as_bytes())?;
    let (no_timestamp, synced, any_offset) = (0_i64, 1, -1_i64);
    let offset: i64 = guest.call("append", (log, ptr, len, no_timestamp, synced, any_offset))?;
    guest.call::<_, i32>("dealloc", (ptr, len))?;
    let frame = guest.call("read", (log, offset))?;
    let record = Record::decode(&guest.unpack(frame)?[8..])?;
    println!("{offset} {}", String::from_utf8_lossy(&record.value));
    guest.call::<_, i32>("close", log)?;
    Ok(())
}

struct Guest {
    store: Store<WasiCtx>,
    instance: Instance,
}

impl Guest {
    /// Calls an export. A negative result is an error.
    fn call<P: WasmParams, R: WasmResults + Copy + Into<i64>>(
        &mut self,
        name: &str,
        arguments: P,
    ) -> Result<R> {
        let result: R = self.call_unchecked(name, arguments)?;
        if result.into() < 0 {
            let message = self.call_unchecked("last_error", ())?;
            bail!("{}", String::from_utf8_lossy(&self.unpack(message)?));
        }
        Ok(result)
    }

    fn call_unchecked<P: WasmParams, R: WasmResults>(
        &mut self,
        name: &str,
        arguments: P,
    ) -> Result<R> {
        let function = self.instance.get_typed_func(&mut self.store, name)?;
        function.call(&mut self.store, arguments)
    }

    /// Copies bytes into the module. Returns their address and length.
    fn put(&mut self, bytes: &[u8]) -> Result<(u32, u32)> {
        let len = u32::try_from(bytes.len())?;
        let ptr: u32 = self.call_unchecked("alloc", len)?;
        anyhow::ensure!(ptr != 0, "the module has no memory for {len} bytes");
        self.memory()?.write(&mut self.store, ptr as usize, bytes)?;
        Ok((ptr, len))
    }

    /// Copies a packed result out of the module.
    fn unpack(&mut self, packed: i64) -> Result<Vec<u8>> {
        let (ptr, mut bytes) = (packed as u32 as usize, vec![0; (packed >> 32) as usize]);
        self.memory()?.read(&self.store, ptr, &mut bytes)?;
        Ok(bytes)
    }

    fn memory(&mut self) -> Result<wasmtime::Memory> {
        (self.instance.get_memory(&mut self.store, "memory")).context("the module has no memory")
    }
}
