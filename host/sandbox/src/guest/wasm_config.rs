// The settings with which the guest is compiled and run. Both build.rs and the library include this function, because
// wasmtime refuses a module that was compiled with other settings.
//
// Three of wasmtime's defaults follow its Cargo features, which a program's own dependency on wasmtime can enable for the
// library, but not for build.rs. So no setting may be left to such a default.

/// How the guest is kept within its memory.
#[derive(Clone, Copy)]
enum Bounds {
    /// By reserving all 4 GiB that it can address, which costs no time.
    Reserved,
    /// By a check of each access, which costs no address space.
    Checked,
}

/// Stands in for the setters that exist only with a Cargo feature. Where wasmtime has the method, Rust prefers that one.
/// Where it has not, the wasm feature is off anyway. Enabling the Cargo features instead would slow every build.
#[allow(dead_code, reason = "unused if the Cargo features are enabled")]
trait OptionalSetters {
    fn wasm_threads(&mut self, _: bool) -> &mut Self {
        self
    }

    fn wasm_component_model(&mut self, _: bool) -> &mut Self {
        self
    }
}

impl OptionalSetters for wasmtime::Config {}

fn wasm_config(bounds: Bounds) -> wasmtime::Config {
    // Leave `macos_use_mach_ports` on, although signals would survive a fork. The setting is one for the process, and
    // wasmtime panics on a mismatch, so any engine with default settings in the same program would then panic.
    let mut config = wasmtime::Config::new();
    config
        // Allows the host to stop a guest that does not return.
        .epoch_interruption(true)
        // Disable backtraces, which would show only addresses. The guest itself reports why it panicked.
        .wasm_backtrace(false)
        // The default reads an environment variable.
        .wasm_backtrace_details(wasmtime::WasmBacktraceDetails::Disable)
        .generate_address_map(false)
        // No setter turns off the types that the feature `gc` adds, so both builds enable it. The guest uses none.
        .collector(wasmtime::Collector::Null)
        // Enable only the wasm features that the guest is built with.
        .wasm_simd(true)
        .wasm_threads(false)
        .wasm_component_model(false)
        .wasm_relaxed_simd(false)
        .wasm_multi_memory(false)
        .wasm_memory64(false)
        .wasm_tail_call(false);
    if let Bounds::Checked = bounds {
        config.memory_reservation(0).memory_reservation_for_growth(4 << 20).memory_guard_size(64 << 10);
    }
    config
}
