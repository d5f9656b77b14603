//! Writes a snapshot as a tar archive, one log after the other. Unpacked, it is a snapshot like any other.
//!
//! The manifest's sign comes first, and the manifest last. After a failure, the archive also lacks tar's end mark.

use std::{
    cell::RefCell,
    collections::HashMap,
    fs,
    io::{self, BufWriter, Read, Write},
    ops::Range,
    path::Path,
    time::UNIX_EPOCH,
};

use proglog::{BackendFile, FsFile, Offset};
use proglog_engine::home::STREAMS;
use tar::{Builder, EntryType, Header};

use super::{
    CopiedStreams, Selected,
    held::{HeldFile, HeldLog},
    log::{Full, LogCopy, Target},
};
use crate::{
    EngineKind, Error, ErrorKind, Home, Result,
    home::{
        CONFIG_FILE, SharedStores, Version,
        disk::{FileSystem, failed},
    },
    streams::{
        clock,
        copies::backlog::{check_server, wait_for_stream},
        metadata::{
            checkpoint,
            manifest::{self, SIGN, archived::Listing},
        },
        sole::removal::files::completed_trace,
    },
};

/// The pax record of a store to which later entries may link.
pub(crate) const SHARED: (&str, &[u8]) = ("comment", b"shared");
pub(crate) const BUFFER_BYTES: usize = 256 << 10;

/// The result of [`write_archive`].
#[derive(Debug)]
pub struct Archived {
    /// The offsets of the directory's own log.
    pub offsets: Range<Offset>,
    /// The size of each of that log's stores.
    pub store_bytes: Vec<u64>,
    /// The streams, and any damage.
    pub copied: CopiedStreams,
}

/// Like [`snapshot`](super::snapshot), but writes an archive to `out`, and nothing to any disk. Keeps the files of one
/// log open at a time. Calls `progress(done, total)` after each stream.
pub fn write_archive(
    from: &Path,
    out: &mut dyn Write,
    progress: &dyn Fn(u64, u64),
) -> Result<Archived> {
    check_server(from)?;
    wait_for_stream(from)?;
    let source = Home::directory(EngineKind::Native, from);
    let mut lacked =
        manifest::lacks(&source)?.filter(|it| !it.is_empty() || !from.join(CONFIG_FILE).exists());
    if [STREAMS, clock::FILE]
        .iter()
        .any(|it| from.join(it).exists())
    {
        lacked.get_or_insert_default();
    }
    let mut archive = Archive {
        tar: Builder::new(Output(Some(BufWriter::with_capacity(BUFFER_BYTES, out)))),
        root: from,
        listing: lacked.is_some().then(Listing::default),
        first_names: HashMap::new(),
        damaged: Vec::new(),
    };
    let ((), mut root) = hold(from, |it| it.copy())?;
    let stores = root.files.iter().filter(|it| it.0.ends_with(".store"));
    let store_bytes = Vec::from_iter(stores.map(|it| it.1.bytes()));
    let offsets = root.lowest..root.end.unwrap_or_default();
    // This file comes after the streams, because it must name those that are removed meanwhile.
    let clock = root.files.remove(clock::FILE);
    archive.add_log("", root)?;

    let Selected {
        streams,
        damaged,
        unwritten,
    } = Selected::of(&source, lacked.as_mut())?;
    archive.damaged.extend(
        damaged
            .into_iter()
            .chain(unwritten.into_iter().map(super::not_copied)),
    );
    if from.join(STREAMS).is_dir() {
        archive.add_directory("streams/").map_err(unwritable)?;
    }
    let mut copied = 0;
    for (path, done) in streams.iter().filter_map(|it| it.backend.path()).zip(1..) {
        if let (Some(damage), held) = hold(path, |it| it.copy_stream())? {
            archive.damaged.extend(damage);
            archive.add_log(
                &path.file_name().unwrap_or_default().to_string_lossy(),
                held,
            )?;
            copied += 1;
        }
        progress(done, streams.len() as u64);
    }
    if let Some(clock) = completed_trace(&source)?.map(HeldFile::Bytes).or(clock) {
        archive
            .listing
            .iter_mut()
            .for_each(|it| it.add_to_root(clock::FILE, clock.bytes()));
        archive.add_file(clock::FILE, clock).map_err(unwritable)?;
    }
    if let Some((listing, lacked)) = archive.listing.take().zip(lacked) {
        let content = HeldFile::Bytes(listing.content(&source, lacked)?);
        archive
            .add_file(manifest::FILE, content)
            .map_err(unwritable)?;
    }
    archive
        .tar
        .finish()
        .and_then(|()| archive.tar.get_mut().flush())
        .map_err(unwritable)?;
    let copied = CopiedStreams {
        streams: copied,
        damaged: std::mem::take(&mut archive.damaged),
    };
    Ok(Archived {
        offsets,
        store_bytes,
        copied,
    })
}

fn hold<T>(from: &Path, copy: impl FnOnce(&LogCopy<'_>) -> Result<T>) -> Result<(T, HeldLog)> {
    let held = RefCell::default();
    let outcome = copy(&LogCopy {
        disk: &FileSystem(EngineKind::Native),
        home: Home::directory(EngineKind::Native, from),
        from,
        to: Target::Held(&held),
        syncs: false,
        has_sign: false,
        full: &Full::new(),
        shared: &SharedStores::default(),
        room: None,
    })?;
    Ok((outcome, held.into_inner()))
}

fn unwritable(error: io::Error) -> Error {
    Error::new(
        ErrorKind::Io,
        format!("could not write the archive: {error}; it is incomplete"),
    )
}

struct Archive<'a> {
    tar: Builder<Output<'a>>,
    root: &'a Path,
    /// Set if the archive gets a manifest.
    listing: Option<Listing>,
    /// The path in the archive of each store that forks may share.
    first_names: HashMap<Version, String>,
    damaged: Vec<Error>,
}

impl Archive<'_> {
    /// `name` is that of a directory in `streams/`, or empty for the top directory.
    fn add_log(&mut self, name: &str, mut log: HeldLog) -> Result<()> {
        let directory = match name {
            "" => "./".to_owned(),
            name => format!("{STREAMS}/{name}/"),
        };
        if let Some(listing) = &mut self.listing {
            let state = match log.files.get(checkpoint::FILE) {
                Some(HeldFile::Bytes(content)) => Some(&content[..]),
                _ => None,
            };
            listing.add(
                name,
                log.files.iter().map(|it| (it.0.clone(), it.1.bytes())),
                log.end,
                state,
            );
            log.files
                .insert(SIGN.to_owned(), HeldFile::Bytes(Vec::new()));
        }
        self.add_directory(&directory).map_err(unwritable)?;
        let mut files = log.files.into_iter();
        files
            .try_for_each(|(name, file)| self.add_file(&format!("{directory}{name}"), file))
            .map_err(unwritable)
    }

    fn add_directory(&mut self, path: &str) -> io::Result<()> {
        let mut header = self.header(path, EntryType::Directory, 0);
        self.tar.append_data(&mut header, path, io::empty())
    }

    fn add_file(&mut self, path: &str, file: HeldFile) -> io::Result<()> {
        let mut header = self.header(path, EntryType::Regular, file.bytes());
        let (file, bytes, shared) = match file {
            HeldFile::Bytes(content) => {
                return self.tar.append_data(&mut header, path, &content[..]);
            }
            HeldFile::Open {
                file,
                bytes,
                shared,
            } => (file, bytes, shared),
        };
        if let Some(version) = shared {
            if let Some(first) = self.first_names.get(&version) {
                let mut header = self.header(path, EntryType::Link, 0);
                return self.tar.append_link(&mut header, path, first);
            }
            self.first_names.insert(version, path.to_owned());
            self.tar.append_pax_extensions([SHARED])?;
        }
        let mut content = Salvaged {
            file,
            position: 0,
            failure: None,
        };
        self.tar
            .append_data(&mut header, path, (&mut content).take(bytes))?;
        // An index is rebuilt from its store.
        if let Some(error) = content.failure.filter(|_| !path.ends_with(".index")) {
            let message = failed("read", &self.root.join(path), &error).to_string();
            self.damaged.push(Error::new(ErrorKind::Corrupt, message));
        }
        Ok(())
    }

    /// Takes the owner, the mode and the time from the original. If that is missing, takes those of its directory.
    fn header(&self, path: &str, kind: EntryType, bytes: u64) -> Header {
        let found = self
            .root
            .join(path)
            .ancestors()
            .find_map(|it| fs::metadata(it).ok());
        let time = found
            .as_ref()
            .and_then(|it| it.modified().ok()?.duration_since(UNIX_EPOCH).ok());
        let access = found.as_ref().and_then(crate::system::access_of);
        let (mut header, (user, group, mode)) =
            (Header::new_gnu(), access.unwrap_or((0, 0, 0o700)));
        header.set_entry_type(kind);
        header.set_size(bytes);
        header.set_mtime(time.unwrap_or_default().as_secs());
        header.set_uid(user.into());
        header.set_gid(group.into());
        header.set_mode(mode & if kind.is_dir() { 0o777 } else { 0o666 });
        header
    }
}

impl Drop for Archive<'_> {
    /// Closes the output before the builder is dropped, which would add the end mark to an incomplete archive.
    fn drop(&mut self) {
        self.tar.get_mut().0 = None;
    }
}

struct Output<'a>(Option<BufWriter<&'a mut dyn Write>>);

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .as_mut()
            .ok_or(io::ErrorKind::BrokenPipe)?
            .write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), Write::flush)
    }
}

/// Reads a file, with zeros for the blocks that cannot be read, because its size is already in the archive.
struct Salvaged {
    file: FsFile,
    position: u64,
    failure: Option<io::Error>,
}

impl Read for Salvaged {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let block = buffer.len().min(4096);
        let read = self.file.read_at(buffer, self.position);
        let bytes = match read.or_else(|_| self.file.read_at(&mut buffer[..block], self.position)) {
            Ok(bytes) if bytes > 0 || block == 0 => bytes,
            read => {
                self.failure
                    .get_or_insert(read.err().unwrap_or(io::ErrorKind::UnexpectedEof.into()));
                buffer[..block].fill(0);
                block
            }
        };
        self.position += bytes as u64;
        Ok(bytes)
    }
}
