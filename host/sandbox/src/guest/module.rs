//! Loads the wasm module once per process.

use proglog::embed::system::{AddressShare, PerProcess};
use wasmtime::{Engine, InstancePre, Linker, Module};

use super::ticker::Ticker;
use crate::{lazy::TryLazy, wasi};

include!("wasm_config.rs");

/// The address space of a guest with [`Bounds::Reserved`], including a guard on each side.
const RESERVED_BYTES: u64 = (4 << 30) + (64 << 20);

/// The wasmtime engines, shared by all modules.
struct Runtime {
    reserved: Engine,
    checked: Engine,
}

impl Runtime {
    /// Returns the only runtime of the process, and starts it on the first call.
    fn get() -> Result<&'static Self, String> {
        static RUNTIME: TryLazy<Runtime> =
            TryLazy::new(|| Runtime::start().map_err(|e| format!("{e:#}")));
        RUNTIME.get()
    }

    fn start() -> anyhow::Result<Self> {
        let reserved = Engine::new(&wasm_config(Bounds::Reserved))?;
        let checked = Engine::new(&wasm_config(Bounds::Checked))?;
        Ok(Self { reserved, checked })
    }
}

/// Returns the ticker of the process, and starts it on the first call.
#[inline]
pub(crate) fn ticker() -> Result<&'static Ticker, String> {
    fn start() -> Result<Ticker, String> {
        let Runtime { reserved, checked } = Runtime::get()?;
        Ticker::start(vec![reserved.clone(), checked.clone()]).map_err(|e| e.to_string())
    }
    static TICKER: PerProcess<TryLazy<Ticker>> = PerProcess::new(|| TryLazy::new(start));
    TICKER.get().get()
}

/// A compiled guest that is ready to be instantiated. Cheap to clone.
#[derive(Clone)]
pub(crate) struct GuestModule {
    reserved: InstancePre<wasi::State>,
    /// The build for when address space is short. It is loaded only then.
    checked: Option<&'static TryLazy<InstancePre<wasi::State>>>,
}

impl GuestModule {
    /// Returns the proglog module, in the most optimized build that this processor supports.
    pub(crate) fn log() -> Result<&'static Self, String> {
        /// Loads one of the files that build.rs created.
        macro_rules! load {
            ($name:literal, $bounds:expr) => {
                // SAFETY: build.rs created these bytes with the compiler of the same wasmtime version.
                unsafe { load(include_bytes!(concat!(env!("OUT_DIR"), "/", $name)), $bounds) }
            };
        }
        static CHECKED: TryLazy<InstancePre<wasi::State>> =
            TryLazy::new(|| load!("proglog-checked.cwasm", Bounds::Checked));
        static MODULE: TryLazy<GuestModule> = TryLazy::new(|| {
            // Try the most optimized build first. wasmtime rejects any build that the processor cannot run. It also
            // rejects the empty placeholders that build.rs writes for skipped builds.
            let reserved = load!("proglog-v3.cwasm", Bounds::Reserved)
                .or_else(|_| load!("proglog-v2.cwasm", Bounds::Reserved))
                .or_else(|_| load!("proglog.cwasm", Bounds::Reserved))?;
            Ok(GuestModule {
                reserved,
                checked: Some(&CHECKED),
            })
        });
        MODULE.get()
    }

    /// Returns the build for one more guest, and the address space that the guest must hold while it lives.
    pub(crate) fn choose(&self) -> (&InstancePre<wasi::State>, Option<AddressShare>) {
        let share = AddressShare::take(RESERVED_BYTES);
        let checked = self.checked.filter(|_| share.is_none());
        (
            checked
                .and_then(|it| it.get().ok())
                .unwrap_or(&self.reserved),
            share,
        )
    }

    /// Loads a guest of the tests.
    ///
    /// # Safety
    ///
    /// As for [`load`].
    #[cfg(test)]
    pub(crate) unsafe fn load(compiled: &[u8]) -> Result<Self, String> {
        // SAFETY: the caller guarantees that the bytes come from wasmtime's compiler.
        let reserved = unsafe { load(compiled, Bounds::Reserved)? };
        Ok(Self {
            reserved,
            checked: None,
        })
    }
}

/// Loads a module that was compiled ahead of time.
///
/// # Safety
///
/// The bytes must come from wasmtime's compiler, because they contain machine code that will run.
unsafe fn load(compiled: &[u8], bounds: Bounds) -> Result<InstancePre<wasi::State>, String> {
    let runtime = Runtime::get()?;
    let engine = match bounds {
        Bounds::Reserved => &runtime.reserved,
        Bounds::Checked => &runtime.checked,
    };
    let load = || {
        // SAFETY: the caller guarantees that the bytes come from wasmtime's compiler.
        let module = unsafe { Module::deserialize(engine, compiled)? };
        let mut linker = Linker::new(engine);
        wasi::add_to_linker(&mut linker)?;
        linker.instantiate_pre(&module)
    };
    load().map_err(|e| format!("{e:#}"))
}
