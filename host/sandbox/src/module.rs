//! Loads the wasm module once per process.

use std::sync::LazyLock;

use wasmtime::{Engine, InstancePre, Linker, Module};

use super::{ticker::Ticker, wasi};

include!("wasm_config.rs");

/// The wasmtime engine and its ticker, shared by all modules.
pub(super) struct Runtime {
    engine: Engine,
    pub(super) ticker: Ticker,
}

impl Runtime {
    /// Returns the only runtime of the process, and starts it on the first call.
    pub(super) fn get() -> Result<&'static Self, String> {
        static RUNTIME: LazyLock<anyhow::Result<Runtime>> = LazyLock::new(Runtime::start);
        RUNTIME.as_ref().map_err(|e| format!("{e:#}"))
    }

    fn start() -> anyhow::Result<Self> {
        let engine = Engine::new(&wasm_config())?;
        let ticker = Ticker::start(engine.clone())?;
        Ok(Self { engine, ticker })
    }
}

/// A compiled guest that is ready to be instantiated. Cheap to clone.
#[derive(Clone)]
pub(super) struct GuestModule {
    pub(super) instance: InstancePre<wasi::State>,
}

impl GuestModule {
    /// Returns the proglog module, in the most optimized build that this processor supports.
    pub(super) fn log() -> Result<&'static Self, String> {
        /// Loads one of the files that build.rs created.
        macro_rules! load {
            ($name:literal) => {
                // SAFETY: build.rs created these bytes with the compiler of the same wasmtime version.
                unsafe { GuestModule::load(include_bytes!(concat!(env!("OUT_DIR"), "/", $name))) }
            };
        }
        static MODULE: LazyLock<Result<GuestModule, String>> = LazyLock::new(|| {
            // Try the most optimized build first. wasmtime rejects any build that the processor cannot run. It also
            // rejects the empty placeholders that build.rs writes for skipped builds.
            load!("proglog-v3.cwasm")
                .or_else(|_| load!("proglog-v2.cwasm"))
                .or_else(|_| load!("proglog.cwasm"))
        });
        MODULE.as_ref().map_err(Clone::clone)
    }

    /// Loads a module that was compiled ahead of time.
    ///
    /// # Safety
    ///
    /// The bytes must come from wasmtime's compiler, because they contain machine code that will run.
    pub(super) unsafe fn load(compiled: &[u8]) -> Result<Self, String> {
        let load = || -> anyhow::Result<Self> {
            let engine = &Runtime::get().map_err(anyhow::Error::msg)?.engine;
            // SAFETY: the caller guarantees that the bytes come from wasmtime's compiler.
            let module = unsafe { Module::deserialize(engine, compiled)? };
            let mut linker = Linker::new(engine);
            wasi::add_to_linker(&mut linker)?;
            Ok(Self {
                instance: linker.instantiate_pre(&module)?,
            })
        };
        load().map_err(|e| format!("{e:#}"))
    }
}
