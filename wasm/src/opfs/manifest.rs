//! The manifest lists a log's files, and says where in the data file each of them is. There are three copies of it, and
//! at least one is always whole.

use std::{collections::BinaryHeap, io};

use proglog::{embed::COMPRESSED_FORMAT, format::FORMAT_FILE};
use xxhash_rust::xxh3::xxh3_64;

/// The number of manifest copies, each in its own file. The last flushed copy survives a power cut, and is not
/// overwritten until another copy is flushed. Meanwhile, writes alternate between the other two copies, so that one of
/// those stays intact if the process is killed during a write.
pub const COPIES: usize = 3;

/// The first bytes of an encoded manifest. The format version follows.
const MAGIC: [u8; 7] = *b"proglog";
/// The old format version, which stored each file of the log as a separate, numbered browser file.
const VERSION_OF_NUMBERS: u8 = 1;
const VERSION: u8 = 2;
const CHECKSUM_BYTES: usize = size_of::<u64>();
/// The block size of the data file. Manifests are padded to a multiple of it, so that most manifest updates need no new
/// space, and succeed on a full disk.
pub(super) const BLOCK_BYTES: u64 = 4 << 10;
/// Maximum size of an encoded manifest in bytes, enough for about a million files.
pub(super) const BYTES_MAX: u64 = 64 << 20;
/// Maximum length of a file's name in bytes.
pub(super) const NAME_BYTES_MAX: usize = u8::MAX as usize;

/// The files of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// Increases with each change. Of two copies, the one with the higher generation is the later.
    pub generation: u64,
    /// The number of the data file. `None` in a manifest of version 1.
    pub data: Option<u32>,
    /// The names and numbers of files that are still stored as separate browser files, as in version 1.
    pub numbered: Vec<(String, u32)>,
    /// Files in the data file.
    pub files: Vec<(String, Place)>,
}

/// The place of a file in the data file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// The length of the file in bytes. The file may end in zeros that were never written.
    pub bytes: u64,
    /// The blocks that contain the file, in order.
    pub extents: Vec<Extent>,
}

impl Place {
    /// Returns a place that covers the first `bytes` bytes of the data file.
    pub(super) fn whole(bytes: u64) -> io::Result<Self> {
        let blocks = u32::try_from(bytes.div_ceil(BLOCK_BYTES));
        let blocks = blocks.map_err(|_| io::ErrorKind::FileTooLarge)?;
        let extents = vec![Extent { start: 0, blocks }];
        Ok(Self { bytes, extents })
    }
}

/// Consecutive blocks of the data file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Extent {
    /// The number of the first block.
    pub start: u32,
    /// The number of blocks.
    pub blocks: u32,
}

impl Extent {
    /// Returns the number of the block after the last one.
    pub(super) fn end(self) -> u32 {
        self.start.saturating_add(self.blocks)
    }

    /// Returns the blocks below the number `block`, if there are any, and the others. The extent must end above it.
    pub(super) fn split_at(self, block: u32) -> (Option<Self>, Self) {
        let start = block.max(self.start);
        let between = |start, end| Self {
            start,
            blocks: end - start,
        };
        let below = (start > self.start).then(|| between(self.start, start));
        (below, between(start, self.end()))
    }

    pub(super) fn bytes(self) -> u64 {
        u64::from(self.blocks) * BLOCK_BYTES
    }
}

impl Manifest {
    /// Encodes the manifest with a checksum, padded to whole blocks.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        let version = self.data.map_or(VERSION_OF_NUMBERS, |_| VERSION);
        bytes.push(version);
        bytes.extend(self.generation.to_be_bytes());
        if let Some(data) = self.data {
            bytes.extend(data.to_be_bytes());
        }
        bytes.extend((self.numbered.len() as u64).to_be_bytes());
        for (name, number) in &self.numbered {
            bytes.extend(number.to_be_bytes());
            push_name(&mut bytes, name);
        }
        if version == VERSION {
            bytes.extend((self.files.len() as u64).to_be_bytes());
            for (name, place) in &self.files {
                push_name(&mut bytes, name);
                bytes.extend(place.bytes.to_be_bytes());
                bytes.extend((place.extents.len() as u64).to_be_bytes());
                for extent in &place.extents {
                    bytes.extend(extent.start.to_be_bytes());
                    bytes.extend(extent.blocks.to_be_bytes());
                }
            }
        }
        bytes.extend(xxh3_64(&bytes).to_be_bytes());
        let blocks = (bytes.len() as u64).div_ceil(BLOCK_BYTES);
        bytes.resize(
            usize::try_from(blocks * BLOCK_BYTES).unwrap_or(bytes.len()),
            0,
        );
        bytes
    }

    /// Decodes a manifest, and ignores any bytes after it. Returns `None` if it is incomplete or damaged.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes.strip_prefix(&MAGIC)?;
        let [version] = take(&mut rest)?;
        let mut manifest = Self {
            generation: number(&mut rest)?,
            ..Self::default()
        };
        if version == VERSION {
            manifest.data = Some(u32::from_be_bytes(take(&mut rest)?));
        } else if version != VERSION_OF_NUMBERS {
            return None;
        }
        for _ in 0..number(&mut rest)? {
            let number = u32::from_be_bytes(take(&mut rest)?);
            manifest.numbered.push((take_name(&mut rest)?, number));
        }
        if version == VERSION {
            for _ in 0..number(&mut rest)? {
                let name = take_name(&mut rest)?;
                let bytes = number(&mut rest)?;
                let mut extents = Vec::new();
                for _ in 0..number(&mut rest)? {
                    let start = u32::from_be_bytes(take(&mut rest)?);
                    let blocks = u32::from_be_bytes(take(&mut rest)?);
                    // Drop empty extents. One that lies inside another file's blocks could sort last, and be mistaken
                    // for the end of the used space.
                    if blocks > 0 {
                        extents.push(Extent { start, blocks });
                    }
                }
                manifest.files.push((name, Place { bytes, extents }));
            }
        }
        let covered = &bytes[..bytes.len() - rest.len()];
        let checksum: [u8; CHECKSUM_BYTES] = take(&mut rest)?;
        let is_whole = xxh3_64(covered) == u64::from_be_bytes(checksum) && manifest.is_valid();
        is_whole.then_some(manifest)
    }

    /// Returns whether each file fits into its blocks, and no two files have the same block.
    fn is_valid(&self) -> bool {
        let places = || self.files.iter().map(|(_, place)| place);
        let extents = sorted(places().flat_map(|place| place.extents.iter().copied()));
        let mut end = 0;
        extents.iter().all(|extent| {
            let is_free = extent.start >= end && extent.start.checked_add(extent.blocks).is_some();
            end = extent.end();
            is_free
        }) && places().all(|place| place.bytes <= capacity(&place.extents))
    }
}

/// Returns how many bytes fit into these blocks.
pub(super) fn capacity(extents: &[Extent]) -> u64 {
    extents.iter().map(|extent| extent.bytes()).sum()
}

/// Sorts extents by position. Uses a heap sort, because `sort` would add ten times as much code to the browser's
/// module.
pub(super) fn sorted(all: impl Iterator<Item = Extent>) -> Vec<Extent> {
    all.collect::<BinaryHeap<_>>().into_sorted_vec()
}

fn push_name(bytes: &mut Vec<u8>, name: &str) {
    let length = name.len().min(NAME_BYTES_MAX);
    bytes.push(length.to_le_bytes()[0]);
    bytes.extend(&name.as_bytes()[..length]);
}

fn take_name(rest: &mut &[u8]) -> Option<String> {
    let [length] = take(rest)?;
    let (name, after) = rest.split_at_checked(length.into())?;
    *rest = after;
    Some(std::str::from_utf8(name).ok()?.to_owned())
}

fn number(rest: &mut &[u8]) -> Option<u64> {
    take(rest).map(u64::from_be_bytes)
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(*taken)
}

/// The result of [`find`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// There is no manifest yet, because the directory is new.
    Nothing,
    /// The latest manifest, and the copy that contains it.
    Manifest {
        /// The index of the copy.
        copy: usize,
        /// The latest manifest.
        manifest: Manifest,
    },
}

/// Finds the latest manifest in the copies. `has_files` tells whether the directory has other files.
///
/// # Errors
///
/// [`io::ErrorKind::InvalidData`] if all copies are damaged or empty, and the directory is not new.
/// [`io::ErrorKind::Unsupported`] if a copy or the log has a newer format.
pub fn find(copies: &[Vec<u8>; COPIES], has_files: bool) -> io::Result<Found> {
    // One copy is enough: the others may be out of date, and opening would overwrite it with one of them.
    if copies.iter().any(|bytes| has_newer_version(bytes)) {
        return Err(newer_format());
    }
    let whole = copies.iter().enumerate().filter_map(|(copy, bytes)| {
        let manifest = Manifest::decode(bytes)?;
        Some(Found::Manifest { copy, manifest })
    });
    let latest = whole.max_by_key(|found| match found {
        Found::Manifest { manifest, .. } => manifest.generation,
        Found::Nothing => 0,
    });
    if let Some(latest) = latest {
        // The core checks this too, but opening the directory already writes and removes files.
        if let Found::Manifest { manifest, .. } = &latest
            && (manifest.files.iter())
                .any(|(name, it)| name == FORMAT_FILE && it.bytes != COMPRESSED_FORMAT.len() as u64)
        {
            return Err(newer_format());
        }
        return Ok(latest);
    }
    // Treat the directory as new if its first manifest write never finished. Then there is at most one non-empty copy
    // and no other file, because the first copy is flushed before anything else is written.
    let begun = copies.iter().filter(|bytes| !bytes.is_empty()).count();
    if begun <= 1 && !has_files {
        return Ok(Found::Nothing);
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        "all three copies of the manifest are damaged, so the log's files cannot be identified; they were not changed: \
         restore an export, or delete the log",
    ))
}

/// Returns whether a copy has a newer version. If a known version would make it whole, only that byte is damaged.
fn has_newer_version(bytes: &[u8]) -> bool {
    let Some([version, rest @ ..]) = bytes.strip_prefix(&MAGIC) else {
        return false;
    };
    let is_whole_as = |known| Manifest::decode(&[&MAGIC[..], &[known], rest].concat()).is_some();
    *version > VERSION && !(VERSION_OF_NUMBERS..=VERSION).any(is_whole_as)
}

fn newer_format() -> io::Error {
    let why = "they have a newer format; upgrade proglog";
    io::Error::new(io::ErrorKind::Unsupported, why)
}
