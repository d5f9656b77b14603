//! Stores a log's files in a browser's origin private file system.
//!
//! A log must create, rename and remove files immediately, in order and durably. A browser can do none of this: its
//! files can be opened, created and deleted only asynchronously, between calls into the module, and Chromium makes the
//! name of a new file durable only after half a minute or so, even if the file was flushed. So all files of a log are
//! stored inside one browser file, the *data file*, which is created together with the log. A [`Manifest`] says which
//! blocks of the data file belong to which file. Names are changed by a single write of the manifest.

mod file;
mod handle;
mod manifest;
mod state;
#[cfg(all(target_arch = "wasm32", target_os = "unknown"))]
mod sync_access;

use std::{
    cell::{RefCell, RefMut},
    fmt, io,
    rc::Rc,
};

use proglog::storage::{Access, Backend};

#[cfg(all(target_arch = "wasm32", target_os = "unknown"))]
pub use self::sync_access::SyncAccessHandle;
#[cfg(all(target_arch = "wasm32", target_os = "unknown"))]
pub(crate) use self::sync_access::whole;
pub use self::{
    file::OpfsFile,
    handle::Handle,
    manifest::{COPIES, Extent, Found, Manifest, Place, find},
};
use self::{
    file::Stored,
    handle::{read_all, write_all},
    manifest::{BYTES_MAX, NAME_BYTES_MAX},
    state::{Named, State},
};
use crate::abi::is_storage_full;

/// Maximum space preallocated with zeros after a log's records, in bytes. Appending into it does not change the file's
/// size, so a flush writes no metadata. In Chromium on ext4, that nearly halves the flush time.
const PREPARED_BYTES: u64 = 1 << 20;

/// Returns the number that names the data file. The caller creates that file if it is missing. `copies` are the open
/// manifest files, which are empty in a new directory. `numbers` are the numeric names of all other files.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidData`] if no copy of the manifest is whole, or an error if the files cannot be read
/// or written.
pub fn data_number<H: Handle>(copies: &[H; COPIES], numbers: &[u32]) -> io::Result<u32> {
    match find_in(copies, numbers)? {
        Found::Manifest { manifest, .. } if !is_new(&manifest, numbers) => {
            Ok(data_number_in(&manifest, numbers))
        }
        // An earlier worker may have written the first manifest without flushing it.
        Found::Manifest { .. } | Found::Nothing => {
            let manifest = Manifest {
                data: Some(0),
                ..Manifest::default()
            };
            write_all(&copies[0], &manifest.encode(), 0)?;
            copies[0].flush()?;
            Ok(0)
        }
    }
}

/// Returns whether a directory has nothing but its first manifest, which [`data_number`] makes durable.
fn is_new(manifest: &Manifest, numbers: &[u32]) -> bool {
    manifest.generation == 0 && manifest.data == Some(0) && numbers.is_empty()
}

fn data_number_in(manifest: &Manifest, numbers: &[u32]) -> u32 {
    // Version 1 had no data file. Reuse its oldest file, because a new file's name might not survive a power cut.
    let oldest = numbers.iter().min().copied();
    manifest.data.or(oldest).unwrap_or_default()
}

fn find_in<H: Handle>(copies: &[H; COPIES], numbers: &[u32]) -> io::Result<Found> {
    let mut bytes = [const { Vec::new() }; COPIES];
    for (copy, bytes) in copies.iter().zip(&mut bytes) {
        *bytes = read_all(copy, BYTES_MAX)?;
    }
    find(&bytes, !numbers.is_empty())
}

/// A directory with a log's files in the browser. Clones share the same directory.
pub struct Opfs<H: Handle> {
    name: Rc<str>,
    state: Rc<RefCell<State<H>>>,
}

impl<H: Handle> Clone for Opfs<H> {
    fn clone(&self) -> Self {
        Self {
            name: Rc::clone(&self.name),
            state: Rc::clone(&self.state),
        }
    }
}

impl<H: Handle> fmt::Debug for Opfs<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Opfs")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl<H: Handle> Opfs<H> {
    /// Opens the directory whose manifest is in the three open files `copies`. `data` is the open file whose number
    /// [`data_number`] returned, and `numbers` are the numbers of all files.
    ///
    /// # Errors
    ///
    /// Returns [`io::ErrorKind::InvalidData`] if no copy of the manifest is whole, or an error if the files cannot be
    /// read or written.
    pub fn open(name: &str, copies: [H; COPIES], data: H, numbers: &[u32]) -> io::Result<Self> {
        let Found::Manifest { copy, mut manifest } = find_in(&copies, numbers)? else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let is_durable = is_new(&manifest, numbers);
        let is_of_numbers = manifest.data.is_none();
        let data_number = data_number_in(&manifest, numbers);
        if is_of_numbers {
            match manifest
                .numbered
                .iter()
                .position(|(_, number)| *number == data_number)
            {
                Some(at) => {
                    let (name, _) = manifest.numbered.swap_remove(at);
                    manifest.files.push((name, Place::whole(data.len()?)?));
                }
                None => data.truncate(0)?,
            }
        }
        let is_there = |number: &u32| numbers.contains(number);
        // A power cut may have removed files that version 1 had just created. Treat them as empty: if they had records,
        // these are lost.
        let (numbered, lost): (Vec<_>, Vec<_>) = manifest
            .numbered
            .into_iter()
            .partition(|(_, number)| is_there(number));
        let lost = lost.into_iter().map(|(name, _)| (name, Place::default()));
        let files = manifest.files.into_iter().chain(lost);
        let is_unneeded = |number: &u32| {
            *number != data_number && !numbered.iter().any(|(_, named)| named == number)
        };
        let mut state = State {
            copies,
            data,
            data_number,
            generation: manifest.generation,
            durable: copy,
            latest: copy,
            unsynced: false,
            is_manifest_stale: false,
            failed_flushes: 0,
            has_unflushed_bytes: true,
            has_failed_write: false,
            // The last worker may have left some, unless the directory is new.
            has_unflushed_zeros: manifest.generation > 0,
            files: files
                .map(|(name, place)| (name, Stored::at(place)))
                .collect(),
            importing: Vec::new(),
            left_unsynced: Vec::new(),
            left: Vec::new(),
            is_erased: false,
            unneeded: numbers.iter().copied().filter(is_unneeded).collect(),
            numbered,
        };
        if !is_durable {
            // Make the loaded manifest durable. Its writer may have been killed, or a failed flush may have dropped it.
            let loaded = &state.copies[copy];
            match write_all(loaded, &read_all(loaded, BYTES_MAX)?, 0) {
                // The log must open on a full disk too.
                Err(e) if is_storage_full(&e) => {}
                written => written?,
            }
            loaded.flush()?;
        }
        if is_of_numbers {
            state.write_manifest()?;
            state.sync()?;
        }
        state.copy_manifest_to(1);
        state.copy_manifest_to(2);
        Ok(Self {
            name: name.into(),
            state: Rc::new(RefCell::new(state)),
        })
    }

    fn state(&self) -> RefMut<'_, State<H>> {
        self.state.borrow_mut()
    }

    /// Returns the numbers of files from version 1 of the format. Each must be passed to [`Opfs::adopt`] before the log
    /// is opened.
    #[must_use]
    pub fn numbered(&self) -> Vec<u32> {
        let state = self.state();
        state.numbered.iter().map(|(_, number)| *number).collect()
    }

    /// Durably copies the version 1 file `number` from `handle` into the data file, and closes `handle`. An interrupted
    /// migration continues with the remaining files at the next open.
    ///
    /// # Errors
    ///
    /// There is no space for the copy, or the browser returns another error. The original file must then be kept.
    pub fn adopt(&self, number: u32, handle: &H) -> io::Result<()> {
        let mut state = self.state();
        let named = state
            .numbered
            .iter()
            .position(|(_, named)| *named == number);
        let at = named.ok_or(io::ErrorKind::NotFound)?;
        let copied = handle.len().and_then(|bytes| {
            state.copy(bytes, |_, buffer, position| {
                handle::read(handle, buffer, position)
            })
        });
        handle.close();
        let copy = copied?;
        let (name, _) = state.numbered.swap_remove(at);
        state.files.push((name, copy));
        state.write_manifest()?;
        state.sync()?;
        state.unneeded.push(number);
        Ok(())
    }

    /// Takes the list of browser files that the caller can delete, identified by number.
    #[must_use]
    pub fn take_unneeded(&self) -> Vec<u32> {
        std::mem::take(&mut self.state().unneeded)
    }

    /// Returns the size of a file in bytes.
    ///
    /// # Errors
    ///
    /// No file has this name.
    pub fn file_bytes(&self, name: &str) -> io::Result<u64> {
        Ok(self.state().file(name)?.bytes.get())
    }

    /// Returns a file of a log that is being imported. The file stays invisible until [`Opfs::finish_import`].
    ///
    /// # Errors
    ///
    /// The name is too long or taken.
    pub fn import(&self, name: &str) -> io::Result<OpfsFile<H>> {
        let mut state = self.state();
        if state.file(name).is_ok() || name.len() > NAME_BYTES_MAX {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let begun = state.importing.iter().find(|(begun, _)| begun == name);
        let file = match begun {
            Some((_, file)) => Rc::clone(file),
            None => {
                let file = Rc::new(Stored::default());
                state.importing.push((name.to_owned(), Rc::clone(&file)));
                file
            }
        };
        Ok(OpfsFile::new(&self.state, file, state.failed_flushes))
    }

    /// Adds all imported files to the directory, atomically and durably.
    ///
    /// # Errors
    ///
    /// The browser returns an error.
    pub fn finish_import(&self) -> io::Result<()> {
        let mut state = self.state();
        state.flush_data_since(0)?;
        let imported = std::mem::take(&mut state.importing);
        state.change_names(|files| {
            files.extend(imported);
            Ok(None)
        })?;
        state.sync()
    }

    /// Durably overwrites the bytes of removed and shortened files with zeros. Otherwise they stay in the data file
    /// until their blocks are used again. Reads all unused blocks, unless none was freed since the last call. Leaves
    /// out removed files that are still open. First shortens the data file, so that other logs can use the space.
    ///
    /// # Errors
    ///
    /// The browser returns an error.
    pub fn erase(&self) -> io::Result<()> {
        let mut state = self.state();
        state.sync()?;
        // Ignore errors: a later call frees the space.
        let _ = state.give_back(false);
        state.erase()
    }

    /// Calls [`Opfs::erase`] if there is little unused space, or if a sample of it has old bytes. So the cost does not
    /// grow with space that is already erased, but a small remainder may be found only by a later call.
    ///
    /// # Errors
    ///
    /// The browser returns an error.
    pub fn erase_leftovers(&self) -> io::Result<()> {
        let mut state = self.state();
        if state.may_have_leftovers()? {
            state.erase()?;
        }
        Ok(())
    }

    /// Frees unused space, and closes all files. Every later call fails, because the browser rejects closed handles.
    pub fn close(&self) {
        let mut state = self.state();
        // Ignore errors: at worst some files keep trailing zeros, which the log trims when it is next opened.
        state.save_lengths();
        let saved = state.write_manifest().and_then(|()| state.sync());
        // If the quota is full, the log might not get the space back that it needs to continue.
        if saved.is_ok() && !state.has_failed_write {
            let _ = state.give_back(true);
        }
        state.data.close();
        state.copies.iter().for_each(H::close);
    }
}

impl<H: Handle> Backend for Opfs<H> {
    type File = OpfsFile<H>;

    fn name(&self) -> String {
        self.name.to_string()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.state();
        Ok(state.files.iter().map(|(name, _)| name.clone()).collect())
    }

    fn open(&self, name: &str, access: Access) -> io::Result<OpfsFile<H>> {
        let mut state = self.state();
        let found = state.file(name);
        if access != Access::Create || found.is_ok() {
            return Ok(OpfsFile::new(&self.state, found?, state.failed_flushes));
        }
        if name.len() > NAME_BYTES_MAX {
            return Err(io::ErrorKind::InvalidFilename.into());
        }
        let file = Rc::new(Stored::default());
        state.change_names(|files| {
            files.push((name.to_owned(), Rc::clone(&file)));
            Ok(None)
        })?;
        Ok(OpfsFile::new(&self.state, file, state.failed_flushes))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.state()
            .change_names(|files| take(files, name).map(Some))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.state().change_names(|files| {
            let file = take(files, from)?;
            let replaced = take(files, to).ok();
            files.push((to.to_owned(), file));
            Ok(replaced)
        })
    }

    /// Truncates the file. If it is open elsewhere, replaces it with a shorter one, so that readers keep the old data.
    fn cut(&self, name: &str, bytes: u64) -> io::Result<()> {
        let mut state = self.state();
        let file = state.file(name)?;
        // Two references (the directory's and this function's) mean that the file has no readers.
        if Rc::strong_count(&file) == 2 {
            state.set_len(&file, bytes)?;
            return state.sync();
        }
        let copy = state.shortened(&file, bytes)?;
        state.change_names(|files| {
            let replaced = take(files, name)?;
            files.push((name.to_owned(), copy));
            Ok(Some(replaced))
        })?;
        state.sync()
    }

    fn prepare_bytes(&self) -> u64 {
        PREPARED_BYTES
    }

    fn sync_directory(&self) -> io::Result<()> {
        let mut state = self.state();
        // If a power cut takes these files, the next opening creates them again. The first record's sync covers them.
        if state.is_new_log() {
            return Ok(());
        }
        state.sync()?;
        // Ignore errors: a later call frees the space.
        let _ = state.give_back(false);
        Ok(())
    }
}

fn take(files: &mut Vec<Named>, name: &str) -> io::Result<Rc<Stored>> {
    let at = files.iter().position(|(other, _)| other == name);
    Ok(files.swap_remove(at.ok_or(io::ErrorKind::NotFound)?).1)
}
