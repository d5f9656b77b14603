//! The log as a wasm module.
//!
//! The build for wasm32-wasip1 keeps logs in the directories that its host preopens. The build for
//! wasm32-unknown-unknown keeps a log in a browser's [origin private file system](opfs) if JavaScript opened a
//! directory for it there, and otherwise in memory. Both export the functions of the [`abi`], and every host
//! calls these: wasmtime, Node.js and the browser. The browser's build also exports the JavaScript class `Directory`,
//! which manages a log's files. Built for wasm32-wasip2, this crate is a component with the interface `proglog.wit`
//! instead. Only tests build it natively: hosts depend on `proglog-abi`.

#[cfg(all(target_arch = "wasm32", target_os = "unknown"))]
mod bindgen;
mod buffers;
#[cfg(target_env = "p2")]
mod component;
#[cfg(all(target_arch = "wasm32", not(target_env = "p2")))]
#[allow(
    unsafe_code,
    reason = "an exported name is unsafe: it could be another library's"
)]
mod exports;
pub mod opfs;
mod session;
mod storage;

pub use buffers::Buffers;
pub use proglog_abi as abi;
pub use session::{Failure, Input, Session};
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub use storage::Directories;
pub use storage::{Memory, Storage};
