//! A browser's `FileSystemSyncAccessHandle` (<https://fs.spec.whatwg.org/#api-filesystemsyncaccesshandle>), or another
//! JavaScript object with the same methods.

use std::{fmt, io};

use js_sys::{JsString, Object, Reflect};
use wasm_bindgen::{
    JsCast,
    prelude::{JsValue, wasm_bindgen},
};

use super::Handle;

#[wasm_bindgen]
extern "C" {
    /// An open file in the origin private file system.
    #[wasm_bindgen(typescript_type = "FileSystemSyncAccessHandle")]
    pub type SyncAccessHandle;

    #[wasm_bindgen(method, catch, js_name = getSize)]
    fn js_size(this: &SyncAccessHandle) -> Result<f64, JsValue>;

    #[wasm_bindgen(method, catch, js_name = read)]
    fn js_read(this: &SyncAccessHandle, buffer: &mut [u8], options: &At) -> Result<f64, JsValue>;

    #[wasm_bindgen(method, catch, js_name = write)]
    fn js_write(this: &SyncAccessHandle, bytes: &[u8], options: &At) -> Result<f64, JsValue>;

    #[wasm_bindgen(method, catch, js_name = truncate)]
    fn js_truncate(this: &SyncAccessHandle, bytes: f64) -> Result<(), JsValue>;

    #[wasm_bindgen(method, catch, js_name = flush)]
    fn js_flush(this: &SyncAccessHandle) -> Result<(), JsValue>;

    #[wasm_bindgen(method, catch, js_name = close)]
    fn js_close(this: &SyncAccessHandle) -> Result<(), JsValue>;

    /// The position for a read or write.
    type At;

    #[wasm_bindgen(method, setter)]
    fn set_at(this: &At, position: f64);
}

thread_local! {
    /// A reusable options object for reads and writes, which never overlap.
    static AT: At = Object::new().unchecked_into();
}

impl fmt::Debug for SyncAccessHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SyncAccessHandle")
    }
}

impl Handle for SyncAccessHandle {
    fn len(&self) -> io::Result<u64> {
        self.js_size().map(whole).map_err(failed)
    }

    fn read(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let asked = buffer.len();
        counted(at(position, |at| self.js_read(buffer, at))?, asked)
    }

    fn write(&self, bytes: &[u8], position: u64) -> io::Result<usize> {
        counted(at(position, |at| self.js_write(bytes, at))?, bytes.len())
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.js_truncate(number(bytes)?).map_err(failed)
    }

    fn flush(&self) -> io::Result<()> {
        self.js_flush().map_err(failed)
    }

    fn close(&self) {
        // Closing fails only if the handle is closed already.
        let _ = self.js_close();
    }
}

fn at(position: u64, call: impl FnOnce(&At) -> Result<f64, JsValue>) -> io::Result<f64> {
    let position = number(position)?;
    AT.with(|at| {
        at.set_at(position);
        call(at).map_err(failed)
    })
}

/// Validates the byte count of a read or write. When a write exceeds the quota, Chromium does not throw, but returns a
/// negative error code cast to an unsigned number.
fn counted(bytes: f64, asked: usize) -> io::Result<usize> {
    /// Chromium's `base::File::FILE_ERROR_NO_SPACE`.
    const NO_SPACE: i32 = -8;
    let bytes = whole(bytes);
    match usize::try_from(bytes) {
        Ok(bytes) if bytes <= asked => Ok(bytes),
        _ if bytes == u64::from(NO_SPACE.cast_unsigned()) => Err(io::Error::new(
            io::ErrorKind::QuotaExceeded,
            "the browser provides no more space",
        )),
        _ => Err(io::Error::other(format!(
            "the browser reported {bytes} bytes, but was asked for {asked}"
        ))),
    }
}

/// Converts a number for JavaScript, which represents all integers up to 2^53 exactly.
fn number(number: u64) -> io::Result<f64> {
    if number > 1 << 53 {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    #[allow(clippy::cast_precision_loss, reason = "it is no larger than 2^53")]
    Ok(number as f64)
}

/// Converts a count from JavaScript.
#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a count is a whole number; anything else is cut to one"
)]
pub(crate) fn whole(number: f64) -> u64 {
    number as u64
}

fn failed(thrown: JsValue) -> io::Error {
    let text = |name: &str| {
        let text = Reflect::get(&thrown, &name.into()).ok()?;
        text.dyn_ref::<JsString>().map(String::from)
    };
    let name = text("name").unwrap_or_default();
    let kind = match name.as_str() {
        "QuotaExceededError" => io::ErrorKind::QuotaExceeded,
        "NoModificationAllowedError" => io::ErrorKind::ResourceBusy,
        _ => io::ErrorKind::Other,
    };
    let message = text("message").unwrap_or_default();
    io::Error::new(kind, format!("{name}: {message}"))
}
