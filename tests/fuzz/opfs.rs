//! Fuzzes the OPFS manifest. The input's parts are the data file, and then up to three copies of the manifest.

use std::{cell::RefCell, collections::BTreeMap, io, rc::Rc};

use proglog::{
    Log,
    storage::{Access, Backend, BackendFile},
};
use proglog_wasm::opfs::{Extent, Handle, Manifest, Opfs, Place, data_number};
use xxhash_rust::xxh3::xxh3_64;

use crate::input::{SEAL, contents, join, options, sample_log, split};

const BLOCK_BYTES: usize = 4 << 10;
/// A manifest may claim terabytes of zeros. Only this much of a file is compared.
const COMPARED_BYTES: usize = 2 * BLOCK_BYTES;

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let store = contents(&sample_log())
        .into_iter()
        .find(|it| it.0 == "0.store");
    let store = store.unwrap().1;
    let place = |bytes: usize, extents: &[(u32, u32)]| Place {
        bytes: bytes as u64,
        extents: Vec::from_iter(
            extents
                .iter()
                .map(|&(start, blocks)| Extent { start, blocks }),
        ),
    };
    let current = Manifest {
        generation: 5,
        data: Some(0),
        numbered: vec![("other".into(), 1)],
        files: vec![
            ("0.store".into(), place(store.len(), &[(0, 1)])),
            ("0.index".into(), place(0, &[(4, 2), (2, 1)])),
        ],
    };
    let first_version = Manifest {
        numbered: vec![
            ("0.store".into(), 0),
            ("0.index".into(), 1),
            ("lost".into(), 2),
        ],
        ..Manifest::default()
    };
    let last = Manifest {
        generation: u64::MAX - 1,
        ..current.clone()
    };
    // Strip the checksum, because `check` adds it again.
    let [current, first_version, last] = [current, first_version, last].map(|manifest| {
        let mut bytes = manifest.encode();
        bytes.truncate(bytes.iter().rposition(|&it| it != 0).unwrap() + 1 - 8);
        assert_eq!(Manifest::decode(&copy_of(SEAL, &bytes)), Some(manifest));
        bytes
    });
    vec![
        join(SEAL, &[&store, &current]),
        join(SEAL, &[&store, &first_version]),
        join(SEAL, &[&store, &last]),
        join(SEAL, &[&store, &first_version, &current, &current]),
        join(0, &[store, copy_of(SEAL, &current)]),
    ]
}

fn copy_of(flags: u8, bytes: &[u8]) -> Vec<u8> {
    let checksum = xxh3_64(bytes).to_be_bytes();
    [bytes, if flags & SEAL == 0 { &[] } else { &checksum }].concat()
}

/// Checks that a manifest survives a round trip, and that a new file persists without changing other files.
pub(crate) fn check(input: &[u8]) {
    let (flags, parts) = split(input);
    let copies = [1, 2, 3].map(|at| {
        parts
            .get(at)
            .map(|it| copy_of(flags, it))
            .unwrap_or_default()
    });
    for manifest in copies.iter().filter_map(|it| Manifest::decode(it)) {
        assert_eq!(Manifest::decode(&manifest.encode()), Some(manifest));
    }
    let (copies, data) = (copies.map(|it| Sparse::of(&it)), Sparse::of(parts[0]));
    let open = || -> io::Result<_> {
        let numbers = [0, 1];
        data_number(&copies, &numbers)?;
        let files = Opfs::open("log", copies.clone(), data.clone(), &numbers)?;
        for number in files.numbered() {
            files.adopt(number, &Sparse::of(b"of version 1"))?;
        }
        Ok(files)
    };
    let Ok(files) = open() else { return };
    let (mut expected, content) = (starts(&files), vec![7; COMPARED_BYTES]);
    let add = || {
        let file = files.open("added", Access::Create)?;
        file.write_at(&content, 0)?;
        file.sync()?;
        files.sync_directory()
    };
    if expected.contains_key("added") || add().is_err() {
        return;
    }
    expected.insert("added".into(), content);
    let files = open().unwrap();
    assert_eq!(starts(&files), expected);

    if expected
        .keys()
        .all(|it| files.file_bytes(it).unwrap() < 1 << 20)
        && let Ok(log) = Log::open_on(files, options().prepare_bytes_max(0))
        && let Ok(offset) = log.append("appended")
        && log.close().is_ok()
    {
        let log = Log::open_read_only_on(open().unwrap(), options()).unwrap();
        assert_eq!(log.read(offset).unwrap().value(), b"appended");
    }
}

/// Returns the first bytes of each file. Pads them with zeros, so that an unclosed file's trailing zeros do not matter.
fn starts(files: &Opfs<Sparse>) -> BTreeMap<String, Vec<u8>> {
    let start = |name: String| {
        let file = files.open(&name, Access::Read).unwrap();
        let (mut bytes, mut read) = (vec![0; COMPARED_BYTES], 0);
        while read < bytes.len()
            && let more @ 1.. = file.read_at(&mut bytes[read..], read as u64).unwrap()
        {
            read += more;
        }
        (name, bytes)
    };
    files.list().unwrap().into_iter().map(start).collect()
}

/// A mock OPFS file. It stores only the blocks that were written.
#[derive(Clone, Debug, Default)]
struct Sparse(Rc<RefCell<(u64, Blocks)>>);

type Blocks = BTreeMap<u64, Vec<u8>>;

impl Sparse {
    /// The browser's quota.
    const BLOCKS_MAX: usize = 1024;

    fn of(mut bytes: &[u8]) -> Self {
        let file = Self::default();
        while !bytes.is_empty() {
            bytes = &bytes[file.write(bytes, file.len().unwrap()).unwrap()..];
        }
        file
    }
}

/// Returns the number of the block that contains a position, and the position within that block.
fn block_of(position: u64) -> (u64, usize) {
    let bytes = BLOCK_BYTES as u64;
    (position / bytes, usize::try_from(position % bytes).unwrap())
}

impl Handle for Sparse {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.borrow().0)
    }

    fn read(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let ((length, blocks), (block, at)) = (&*self.0.borrow(), block_of(position));
        let left = usize::try_from(length.saturating_sub(position)).unwrap_or(usize::MAX);
        let bytes = buffer.len().min(BLOCK_BYTES - at).min(left);
        match blocks.get(&block) {
            Some(block) => buffer[..bytes].copy_from_slice(&block[at..at + bytes]),
            None => buffer[..bytes].fill(0),
        }
        Ok(bytes)
    }

    fn write(&self, bytes: &[u8], position: u64) -> io::Result<usize> {
        let ((length, blocks), (block, at)) = (&mut *self.0.borrow_mut(), block_of(position));
        if blocks.len() >= Self::BLOCKS_MAX {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        let bytes = &bytes[..bytes.len().min(BLOCK_BYTES - at)];
        let block = blocks.entry(block).or_insert_with(|| vec![0; BLOCK_BYTES]);
        block[at..at + bytes.len()].copy_from_slice(bytes);
        *length = (*length).max(position + bytes.len() as u64);
        Ok(bytes.len())
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        let ((length, blocks), (last, at)) = (&mut *self.0.borrow_mut(), block_of(bytes));
        blocks.retain(|&block, _| block <= last);
        blocks.entry(last).and_modify(|it| it[at..].fill(0));
        *length = bytes;
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    fn close(&self) {}
}
