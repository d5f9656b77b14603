//! The JavaScript class `Directory`, which manages a log's files in the origin private file system. The log itself has
//! no class: browsers use it through the same [exports](crate::abi) as other hosts.

use std::io;

use js_sys::{Error, Reflect, Uint8Array};
use proglog::{
    embed::FileKind,
    storage::{Access, Backend, BackendFile},
};
use wasm_bindgen::prelude::{JsValue, wasm_bindgen};

use crate::{
    abi::{self, Status},
    exports::with_session,
    opfs::{self, COPIES, Opfs, SyncAccessHandle, whole},
};

type Result<T, E = JsValue> = std::result::Result<T, E>;

/// A virtual directory that stores all files of a log inside one browser file, the data file. Until `close` is called,
/// opening a log with this directory's name uses these files. A failed call throws an `Error` whose `kind` names the
/// reason, such as "Corrupt".
#[wasm_bindgen]
pub struct Directory {
    name: String,
    files: Opfs<SyncAccessHandle>,
}

#[wasm_bindgen]
impl Directory {
    /// Returns the number that names the data file. The caller creates that file if it is missing. `copies` are the
    /// three open manifest files, and `numbers` are the numeric names of all other files.
    ///
    /// # Errors
    ///
    /// Throws "Corrupt" if all copies of the manifest are damaged.
    #[wasm_bindgen(js_name = dataNumber)]
    pub fn data_number(name: &str, copies: Vec<SyncAccessHandle>, numbers: &[u32]) -> Result<u32> {
        opfs::data_number(&three(copies)?, numbers).map_err(|e| failed(name, &e))
    }

    /// Opens the directory. `data` is the open data file.
    ///
    /// # Errors
    ///
    /// Throws "Corrupt" if all copies of the manifest are damaged, and "Locked" if `name` is already open.
    #[wasm_bindgen(constructor)]
    pub fn new(
        name: &str,
        copies: Vec<SyncAccessHandle>,
        data: SyncAccessHandle,
        numbers: &[u32],
    ) -> Result<Directory> {
        let files = Opfs::open(name, three(copies)?, data, numbers);
        let files = files.map_err(|e| failed(name, &e))?;
        let shared = files.clone();
        let added = with_session(|session| session.storage().add(name, shared));
        if added != Some(true) {
            let message = format!("the log \"{name}\" is already open here; close it first");
            return Err(thrown(Status::Locked, &message));
        }
        let name = name.to_owned();
        Ok(Self { name, files })
    }

    /// Returns the numbers of the files in format version 1. Pass each to `adopt` before opening the log.
    pub fn numbered(&self) -> Vec<u32> {
        self.files.numbered()
    }

    /// Migrates the version 1 file `number` by copying it from `handle` into the data file. Closes `handle`.
    ///
    /// # Errors
    ///
    /// Throws if there is no space for the copy, or if the browser fails.
    pub fn adopt(&self, number: u32, handle: &SyncAccessHandle) -> Result<()> {
        let adopted = self.files.adopt(number, handle);
        adopted.map_err(|e| self.failed(&e))
    }

    /// Returns the numbers of the files to delete.
    #[wasm_bindgen(js_name = takeUnneeded)]
    pub fn take_unneeded(&self) -> Vec<u32> {
        self.files.take_unneeded()
    }

    /// Returns the names of the log's files.
    ///
    /// # Errors
    ///
    /// Never throws.
    pub fn names(&self) -> Result<Vec<String>> {
        self.files.list().map_err(|e| self.failed(&e))
    }

    /// Returns whether a copy of the log has the file with this name.
    #[wasm_bindgen(js_name = isCopied)]
    pub fn is_copied(&self, name: &str) -> bool {
        FileKind::of(name).is_some_and(FileKind::is_copied)
    }

    /// Returns whether a file with this name holds bytes that a repair has kept.
    #[wasm_bindgen(js_name = isSetAside)]
    pub fn is_set_aside(&self, name: &str) -> bool {
        matches!(FileKind::of(name), Some(FileKind::SetAside))
    }

    /// Returns the size of a file in bytes.
    ///
    /// # Errors
    ///
    /// Throws if there is no such file, or if the browser fails.
    #[wasm_bindgen(js_name = fileBytes)]
    pub fn file_bytes(&self, name: &str) -> Result<f64> {
        let bytes = self.files.file_bytes(name).map_err(|e| self.failed(&e))?;
        #[allow(
            clippy::cast_precision_loss,
            reason = "a browser has no file of 2^53 bytes"
        )]
        Ok(bytes as f64)
    }

    /// Reads bytes of a file. Returns fewer than asked for only at the end of the file.
    ///
    /// # Errors
    ///
    /// Throws if there is no such file, or if the browser fails.
    #[wasm_bindgen(js_name = readFile)]
    pub fn read_file(&self, name: &str, position: f64, bytes: usize) -> Result<Uint8Array> {
        let position = whole(position);
        let read = || -> io::Result<Uint8Array> {
            let file = self.files.open(name, Access::Read)?;
            let left = usize::try_from(file.len()?.saturating_sub(position)).unwrap_or(usize::MAX);
            let mut buffer = vec![0; bytes.min(left)];
            let mut read = 0;
            while read < buffer.len() {
                match file.read_at(&mut buffer[read..], position + read as u64)? {
                    0 => break,
                    part => read += part,
                }
            }
            Ok(Uint8Array::from(&buffer[..read]))
        };
        read().map_err(|e| self.failed(&e))
    }

    /// Writes to a new file, which stays invisible until `finishImport`.
    ///
    /// # Errors
    ///
    /// Throws if the name is taken, or if the browser fails.
    #[wasm_bindgen(js_name = importFile)]
    pub fn import_file(&self, name: &str, bytes: &[u8], position: f64) -> Result<()> {
        let position = whole(position);
        let file = self.files.import(name);
        let written = file.and_then(|file| file.write_at(bytes, position));
        written.map_err(|e| self.failed(&e))
    }

    /// Adds all imported files to the directory, atomically and durably.
    ///
    /// # Errors
    ///
    /// Throws if the browser fails.
    #[wasm_bindgen(js_name = finishImport)]
    pub fn finish_import(&self) -> Result<()> {
        self.files.finish_import().map_err(|e| self.failed(&e))
    }

    /// Durably overwrites the bytes of removed records with zeros.
    ///
    /// # Errors
    ///
    /// Throws if the browser fails.
    pub fn erase(&self) -> Result<()> {
        self.files.erase().map_err(|e| self.failed(&e))
    }

    /// Like `erase`, but only samples a large unused space to see whether that is needed.
    ///
    /// # Errors
    ///
    /// Throws if the browser fails.
    #[wasm_bindgen(js_name = eraseLeftovers)]
    pub fn erase_leftovers(&self) -> Result<()> {
        self.files.erase_leftovers().map_err(|e| self.failed(&e))
    }

    /// Closes all files. Close the log first.
    pub fn close(&self) {
        with_session(|session| session.storage().remove(&self.name));
        self.files.close();
    }

    fn failed(&self, error: &io::Error) -> JsValue {
        failed(&self.name, error)
    }
}

fn three(copies: Vec<SyncAccessHandle>) -> Result<[SyncAccessHandle; COPIES]> {
    let what = "give the three copies of the manifest";
    let copies = copies.try_into();
    copies.map_err(|_| thrown(Status::InvalidArgument, what))
}

fn failed(name: &str, error: &io::Error) -> JsValue {
    let status = match error.kind() {
        io::ErrorKind::InvalidData => Status::Corrupt,
        io::ErrorKind::InvalidInput => Status::InvalidArgument,
        _ if abi::is_storage_full(error) => Status::StorageFull,
        _ => Status::Io,
    };
    let message = format!("the files of \"{name}\": {error}");
    thrown(status, &message)
}

fn thrown(status: Status, message: &str) -> JsValue {
    let error = Error::new(message);
    // Setting a property of a new object cannot fail.
    let _ = Reflect::set(&error, &"kind".into(), &status.name().into());
    error.into()
}
