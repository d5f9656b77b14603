// The settings with which the guest is compiled and run. Both build.rs and the library include this function, because
// wasmtime refuses a module that was compiled with other settings.

fn wasm_config() -> wasmtime::Config {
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
    config
}
