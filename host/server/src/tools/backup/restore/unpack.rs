//! Unpacks a tar archive that may be cut short or forged. Only files, directories and hard links among them are accepted.

use std::{
    cell::Cell,
    fmt::Display,
    fs,
    io::{self, BufReader, Read, Seek, SeekFrom, Write},
    path::{Component, Path, PathBuf},
};

use proglog::{
    embed::system::{MOVES_OPEN_FILES, entry_path},
    storage::FsBackend,
};
use proglog_engine::home::{CONFIG_FILE, STREAMS};
use tar::{Archive, Entry, EntryType};

use super::staging::no_room;
use crate::{
    Error, ErrorKind, Result,
    limits::reserve::Space,
    storage::home::disk::{Disk, failed},
    system,
    tools::backup::snapshot::archive::{BUFFER_BYTES, SHARED},
};

/// Limits what precedes a file's content, because long names and pax records are read into memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// The space left free for the restore's marker file and directories.
const LEFT_FREE: Space = Space {
    bytes: 64 << 10,
    inodes: 4,
};

/// Unpacks into the empty directory `to`, and syncs nothing. With `only`, skips the streams in other directories.
/// Calls `make_room` if a file does not fit. If that does not help, reads on to tell how much room is needed.
pub(super) fn unpack(
    disk: &dyn Disk,
    input: &mut dyn Read,
    to: &Path,
    only: Option<&str>,
    make_room: &dyn Fn() -> Result<()>,
) -> Result<()> {
    let (allowed, mut buffer) = (Cell::new(HEADER_BYTES_MAX), vec![0; BUFFER_BYTES]);
    let mut archive = Archive::new(Input {
        bytes: BufReader::new(input),
        allowed: &allowed,
    });
    let (mut needed, mut room, mut is_one_stream) = (LEFT_FREE, None, only.is_some());
    for entry in archive.entries().map_err(unreadable)? {
        let mut entry = entry.map_err(unreadable)?;
        allowed.set(u64::MAX);
        let name = inside(&entry.path().map_err(unreadable)?)?;
        is_one_stream |= name == Path::new(CONFIG_FILE);
        let stream = name
            .strip_prefix(STREAMS)
            .ok()
            .and_then(|it| it.iter().next());
        if only.zip(stream).is_none_or(|(only, it)| it == only) || is_shared(&mut entry) {
            let bytes = entry.size().saturating_add(LEFT_FREE.bytes);
            // The streams may be on another mount.
            let place = stream.map(|_| to.join(STREAMS)).filter(|it| it.exists());
            let free = || disk.space(place.as_deref().unwrap_or(to)).free;
            let fits = || free().covers(Space { bytes, ..LEFT_FREE });
            if room.is_none() && !fits() && !make_room().map(|()| fits())? {
                room = Some(Space {
                    bytes: free().bytes.saturating_add(needed.bytes - LEFT_FREE.bytes),
                    inodes: free()
                        .inodes
                        .saturating_add(needed.inodes - LEFT_FREE.inodes),
                });
            }
            let blocks = entry.size().checked_next_multiple_of(4096);
            needed.bytes = needed.bytes.saturating_add(blocks.unwrap_or(u64::MAX));
            needed.inodes += 1;
            if room.is_none() {
                create(&mut entry, to, &name, &mut buffer)?;
            }
        }
        io::copy(&mut entry, &mut io::sink()).map_err(unreadable)?;
        allowed.set(HEADER_BYTES_MAX);
    }
    if let Some(room) = room {
        return Err(no_room(needed, room, is_one_stream));
    }
    // The end mark has a second block of zeros. Read any padding too, so that the sender does not fail.
    let (mut rest, mut end) = (
        archive.into_inner().bytes.take(HEADER_BYTES_MAX),
        Vec::new(),
    );
    match rest.read_to_end(&mut end).map_err(unreadable)? {
        ..512 => Err(unreadable(io::ErrorKind::UnexpectedEof.into())),
        _ if end.iter().any(|&it| it != 0) => Err(refused("has bytes after its end")),
        _ => Ok(()),
    }
}

fn create(
    entry: &mut Entry<'_, impl Read>,
    to: &Path,
    name: &Path,
    buffer: &mut [u8],
) -> Result<()> {
    let path = name
        .iter()
        .fold(to.to_owned(), |path, it| entry_path(&path, it));
    let kind = entry.header().entry_type();
    let unwritable = |error| unwritable(&path, &error);
    let directory = path.parent().filter(|_| !kind.is_dir()).unwrap_or(&path);
    FsBackend::create_directories(directory).map_err(unwritable)?;
    match kind {
        // Root gives new files to the owner of their directory. Ignore errors: other users cannot give it away.
        EntryType::Directory if path == to && system::is_root() => {
            let [user, group] =
                [entry.header().uid(), entry.header().gid()].map(|it| it.ok()?.try_into().ok());
            let _ = system::set_owner(to, user, group);
            Ok(())
        }
        EntryType::Directory => Ok(()),
        EntryType::Link => {
            let first = to.join(inside(
                &entry.link_name().map_err(unreadable)?.unwrap_or_default(),
            )?);
            if !first.is_file() {
                return Err(refused(format!("links {name:?} to no unpacked file")));
            }
            if MOVES_OPEN_FILES && fs::hard_link(&first, &path).is_ok() {
                return Ok(());
            }
            let mut file = FsBackend::create_file(&path, 0o666).map_err(unwritable)?;
            fs::File::open(first)
                .and_then(|mut it| io::copy(&mut it, &mut file))
                .map(drop)
                .map_err(unwritable)
        }
        EntryType::Regular => {
            let mode = entry.header().mode().map_err(unreadable)? & 0o666 | 0o600;
            let mut file = FsBackend::create_file(&path, mode).map_err(unwritable)?;
            // The gaps of a compacted log take no space in its index.
            let (has_holes, mut end) = (name.extension().is_some_and(|it| it == "index"), 0);
            let buffer = if has_holes {
                &mut buffer[..4096]
            } else {
                buffer
            };
            while let bytes @ 1.. = entry.read(buffer).map_err(unreadable)? {
                end += bytes as u64;
                let written = match has_holes && buffer[..bytes].iter().all(|&it| it == 0) {
                    true => file.seek(SeekFrom::Start(end)).map(drop),
                    false => file.write_all(&buffer[..bytes]),
                };
                written.map_err(unwritable)?;
            }
            file.set_len(end).map_err(unwritable)
        }
        _ => Err(refused(format!(
            "has {name:?}, which is a symbolic link or a special file"
        ))),
    }
}

fn is_shared(entry: &mut Entry<'_, impl Read>) -> bool {
    let mut records = entry
        .pax_extensions()
        .ok()
        .flatten()
        .into_iter()
        .flatten()
        .flatten();
    records.any(|it| it.key() == Ok(SHARED.0) && it.value_bytes() == SHARED.1)
}

/// Returns a relative path without `.`, or fails if it could leave its directory.
fn inside(path: &Path) -> Result<PathBuf> {
    let parts = path.components().filter(|it| *it != Component::CurDir);
    let name = |part| match part {
        Component::Normal(name) if !system::has_drive(name) => Ok(name),
        _ => Err(refused(format!(
            "has the path {path:?}, which leaves the directory"
        ))),
    };
    parts.map(name).collect()
}

fn refused(why: impl Display) -> Error {
    let message = format!(
        "the archive {why}; nothing was restored; give all that `proglog snapshot DIR -` wrote, uncompressed"
    );
    Error::new(ErrorKind::Corrupt, message)
}

/// Leaves out the parser's message, which quotes the input.
fn unreadable(error: io::Error) -> Error {
    match error.kind() {
        _ if error.raw_os_error().is_some() => Error::new(
            ErrorKind::Io,
            format!("could not read the archive: {error}; nothing was restored"),
        ),
        io::ErrorKind::UnexpectedEof => refused("was cut short"),
        _ => refused("is damaged, or is no tar archive"),
    }
}

fn unwritable(path: &Path, error: &io::Error) -> Error {
    let message = format!("{}; nothing was restored", failed("write", path, error));
    Error::new(ErrorKind::Io, message)
}

/// Fails at the end of the input, which the parser would take for the end of the archive.
struct Input<'a> {
    bytes: BufReader<&'a mut dyn Read>,
    allowed: &'a Cell<u64>,
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.bytes.read_exact(buffer)?;
        let left = self.allowed.get().checked_sub(buffer.len() as u64);
        self.allowed.set(left.ok_or(io::ErrorKind::InvalidData)?);
        Ok(buffer.len())
    }
}
