//! Writes a snapshot as a tar archive, one log after the other. Unpacked, it is a snapshot like any other.
//!
//! The manifest's sign comes first, and the manifest last. After a failure, the archive also lacks tar's end mark.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, File},
    io::{self, BufWriter, Read, Seek, SeekFrom, Write},
    ops::Range,
    path::Path,
    time::UNIX_EPOCH,
};

use proglog::{
    Offset,
    embed::{FileKind, HeldFile, HeldLog},
    format::{STORE_SUFFIX, base_in_name},
};
use proglog_engine::home::STREAMS;
use tar::{Builder, EntryType, Header};

use super::{
    Capture, CopiedStreams, Source,
    log::{Files, Output},
    times::Times,
};
use crate::{
    Error, ErrorKind, Result,
    metadata::{
        checkpoint,
        manifest::{self, SIGN, path_in},
    },
    storage::home::{Version, disk::failed, shared_version},
    streams::{clock, standalone::removal::files::completed_trace},
};

/// The pax record of a store to which later entries may link.
pub(crate) const SHARED: (&str, &[u8]) = ("comment", b"shared");
/// [`SHARED`] as it is stored, after its length.
const SHARED_RECORD: &[u8] = b"18 comment=shared\n";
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
    let mut capture = Capture::begin(from)?;
    capture.add_manifest();
    capture.skips_unwritten = true;
    let mut archive = Archive {
        tar: Builder::new(Pipe(Some(BufWriter::with_capacity(BUFFER_BYTES, out)))),
        root: from,
        first_names: HashMap::new(),
        clock: None,
        damaged: Vec::new(),
    };
    let mut root = ArchivedLog::default();
    capture.damage = capture.source.capture_log(&mut root)?;
    let held = root.held.as_ref();
    let (offsets, store_bytes) =
        (held.map(|it| (it.offsets.clone(), it.store_bytes.clone()))).unwrap_or_default();
    archive.add_log(&mut capture, "", root)?;
    let (mut copied, _) = capture.streams(|capture, streams| {
        if from.join(STREAMS).is_dir() {
            archive.add("streams/", EntryType::Directory, &[])?;
        }
        let mut outcomes = Vec::new();
        for (path, done) in streams.iter().zip(1..) {
            let mut log = ArchivedLog::default();
            if let Some(captured) =
                Source::on(&capture.source.disk, path).capture_stream(&mut log)?
            {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                archive.add_log(capture, &name, log)?;
                outcomes.push(Ok(captured));
            }
            progress(done, streams.len() as u64);
        }
        Ok(outcomes)
    })?;
    archive.finish(capture)?;
    copied.damaged.append(&mut archive.damaged);
    Ok(Archived {
        offsets,
        store_bytes,
        copied,
    })
}

fn unwritable(error: io::Error) -> Error {
    Error::new(
        ErrorKind::Io,
        format!("could not write the archive: {error}; it is incomplete"),
    )
}

/// One log on its way into the archive.
#[derive(Default)]
struct ArchivedLog {
    /// `None` if the log could not be opened.
    held: Option<HeldLog>,
    /// The remaining files.
    files: Option<Files>,
}

impl Output for ArchivedLog {
    fn add_segments(&mut self, log: &Source) -> Result<Offset> {
        Ok(self.held.insert(HeldLog::capture(&log.path)?).offsets.end)
    }

    fn complete(&mut self, _: &Source, files: Files, _: Times) -> Result<()> {
        self.files = Some(files);
        Ok(())
    }

    fn clear(&mut self) -> Result<()> {
        *self = Self::default();
        Ok(())
    }

    fn state_file(&self, name: &str) -> Option<Vec<u8>> {
        match self.held.as_ref()?.files.get(name)? {
            HeldFile::Bytes(content) => Some(content.clone()),
            HeldFile::Open { .. } => None,
        }
    }
}

/// A store or an index. It reads as zeros where the disk fails, because its size is already in the archive by then.
struct SegmentReader {
    file: File,
    position: u64,
    failure: Option<io::Error>,
}

impl Read for SegmentReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let block = buffer.len().min(4096);
        let mut read = |part: &mut [u8]| {
            (self.file.seek(SeekFrom::Start(self.position))).and_then(|_| self.file.read(part))
        };
        let bytes = match read(buffer).or_else(|_| read(&mut buffer[..block])) {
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

struct Archive<'a> {
    tar: Builder<Pipe<'a>>,
    root: &'a Path,
    /// The path in the archive of each store that forks may share.
    first_names: HashMap<Version, String>,
    /// `clock.json`, which comes after the streams, because it must name those that are removed meanwhile.
    clock: Option<Vec<u8>>,
    damaged: Vec<Error>,
}

impl Archive<'_> {
    /// `name` is that of a directory in `streams/`, or empty for the top directory.
    fn add_log(&mut self, capture: &mut Capture, name: &str, log: ArchivedLog) -> Result<()> {
        let path = |file: &str| path_in(name, file);
        let directory = if name.is_empty() { "./" } else { &path("") };
        self.add(directory, EntryType::Directory, &[])?;
        if capture.manifest.is_some() {
            self.add(&path(SIGN), EntryType::Regular, &[])?;
        }
        let (mut sizes, mut listed) = (BTreeMap::new(), HashMap::new());
        let end = log.held.as_ref().map(|it| it.offsets.end);
        let held = log.held.into_iter().flat_map(|it| it.files);
        let others = log.files.into_iter().flatten();
        for (file, held) in held.chain(others.map(|it| (it.0, HeldFile::Bytes(it.1)))) {
            let content = match held {
                HeldFile::Bytes(content) => content,
                HeldFile::Open {
                    file: open,
                    bytes,
                    is_sealed,
                } => {
                    let failure = self.add_segment(&path(&file), open, bytes, is_sealed);
                    // An index is rebuilt from its store.
                    if let Some(error) =
                        base_in_name(&file, STORE_SUFFIX).and(failure.map_err(unwritable)?)
                    {
                        let error = failed("read", &self.root.join(path(&file)), &error);
                        (self.damaged).push(Error::new(ErrorKind::Corrupt, error.to_string()));
                    }
                    sizes.insert(file, bytes);
                    continue;
                }
            };
            if path(&file) == clock::FILE {
                self.clock = Some(content);
                continue;
            }
            self.add(&path(&file), EntryType::Regular, &content)?;
            sizes.insert(file.clone(), content.len() as u64);
            if file == checkpoint::FILE || matches!(FileKind::of(&file), Some(FileKind::State(_))) {
                listed.insert(file, content);
            }
        }
        if let Some(manifest) = &mut capture.manifest {
            manifest.add(name, sizes, end, |it| listed.get(it).cloned());
        }
        Ok(())
    }

    fn finish(&mut self, capture: Capture) -> Result<()> {
        let (server, mut sizes) = (&capture.source.home, BTreeMap::new());
        if let Some(clock) = completed_trace(server)?.or(self.clock.take()) {
            self.add(clock::FILE, EntryType::Regular, &clock)?;
            sizes.insert(clock::FILE.to_owned(), clock.len() as u64);
        }
        if let Some(mut manifest) = capture.manifest {
            manifest.add("", sizes, None, |_| None);
            let content = server.seal(manifest::FILE, &manifest)?;
            self.add(manifest::FILE, EntryType::Regular, &content)?;
        }
        self.tar.finish().map_err(unwritable)?;
        self.tar.get_mut().flush().map_err(unwritable)
    }

    fn add(&mut self, path: &str, kind: EntryType, content: &[u8]) -> Result<()> {
        let mut header = self.header(path, kind, content.len() as u64);
        (self.tar.append_data(&mut header, path, content)).map_err(unwritable)
    }

    /// Adds the first `bytes` bytes of a file. Returns the error if some of them could not be read.
    fn add_segment(
        &mut self,
        path: &str,
        file: File,
        bytes: u64,
        is_sealed: bool,
    ) -> io::Result<Option<io::Error>> {
        if is_sealed && let Some(version) = shared_version(&file.metadata()?) {
            if let Some(first) = self.first_names.get(&version) {
                let mut header = self.header(path, EntryType::Link, 0);
                return self
                    .tar
                    .append_link(&mut header, path, first)
                    .map(|()| None);
            }
            self.first_names.insert(version, path.to_owned());
            // `append_pax_extensions` writes a header without a name, which BusyBox takes for the archive's end.
            let mut header = self.header(path, EntryType::XHeader, SHARED_RECORD.len() as u64);
            self.tar
                .append_data(&mut header, "PaxHeader", SHARED_RECORD)?;
        }
        let mut reader = SegmentReader {
            file,
            position: 0,
            failure: None,
        };
        let mut header = self.header(path, EntryType::Regular, bytes);
        self.tar
            .append_data(&mut header, path, (&mut reader).take(bytes))?;
        Ok(reader.failure)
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
        let (user, group, mode) = access.unwrap_or((0, 0, 0o700));
        let mut header = match kind {
            EntryType::XHeader => Header::new_ustar(),
            _ => Header::new_gnu(),
        };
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

struct Pipe<'a>(Option<BufWriter<&'a mut dyn Write>>);

impl Write for Pipe<'_> {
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
