// The settings with which the guest is compiled and run. Both build.rs and the library include this function, because
// wasmtime refuses a module that was compiled with other settings.

/// How the guest is kept within its memory.
#[derive(Clone, Copy)]
enum Bounds {
    /// By reserving all 4 GiB that it can address, which costs no time.
    Reserved,
    /// By a check of each access, which costs no address space.
    Checked,
}

fn wasm_config(bounds: Bounds) -> wasmtime::Config {
    let mut config = wasmtime::Config::new();
    config
        // Allows the host to stop a guest that does not return.
        .epoch_interruption(true)
        // Disable backtraces, which would show only addresses. The guest itself reports why it panicked.
        .wasm_backtrace(false)
        .generate_address_map(false)
        // Enable only the wasm features that the guest is built with.
        .wasm_simd(true)
        .wasm_relaxed_simd(false)
        .wasm_multi_memory(false)
        .wasm_memory64(false)
        .wasm_tail_call(false);
    if let Bounds::Checked = bounds {
        config.memory_reservation(0).memory_reservation_for_growth(4 << 20).memory_guard_size(64 << 10);
    }
    config
}
