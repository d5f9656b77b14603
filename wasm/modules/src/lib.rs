//! The modules compiled from `proglog-wasm`: one for WASI hosts, and one for browsers with the JavaScript that loads
//! it. They are in a crate of their own, so that the npm package can be built without compiling wasmtime.
//!
//! ```
//! assert_eq!(&proglog_modules::guest_wasm()[..4], b"\0asm");
//! ```

/// Returns the module for WASI hosts (wasm32-wasip1). `docs/embed/module.md` describes its exports.
#[must_use]
pub fn guest_wasm() -> &'static [u8] {
    include_bytes!(concat!(env!("OUT_DIR"), "/proglog.wasm"))
}

/// Returns the module for browsers, which [`browser_js`] loads. It adds wasm-bindgen's exports to the WASI module's.
#[cfg(feature = "browser")]
#[must_use]
pub fn browser_wasm() -> &'static [u8] {
    include_bytes!(concat!(env!("OUT_DIR"), "/pkg/proglog_bg.wasm"))
}

/// Returns the ES module that loads [`browser_wasm`]. It looks for the file `proglog_bg.wasm` in its own directory.
#[cfg(feature = "browser")]
#[must_use]
pub fn browser_js() -> &'static str {
    include_str!(concat!(env!("OUT_DIR"), "/pkg/proglog.js"))
}
