//! The component for wasm32-wasip2, whose interface is `proglog.wit`. It converts that interface's types to the
//! arguments of a [`Session`], and takes the directory's lock from the host.

use std::{
    cell::RefCell,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use proglog::{Header, Offset, Record, format::Frames, storage::FsBackend};

use self::bindings::exports::proglog::log::logs::{self as wit, Error};
use crate::{
    Failure, Input, Session, Storage,
    abi::{self, Conflict, Expected, Flags, Status},
};

#[allow(
    unsafe_code,
    missing_docs,
    unreachable_pub,
    clippy::all,
    clippy::cast_possible_truncation,
    clippy::undocumented_unsafe_blocks,
    reason = "generated code"
)]
mod bindings {
    use super::Component;
    wit_bindgen::generate!({ path: "proglog.wit" });
    export!(Component);
}

struct Component;

impl wit::Guest for Component {
    type Log = Log;
}

/// A log, until it is closed.
struct Log(RefCell<Option<Open>>);

struct Open {
    session: Session<LockedDirectory>,
    handle: i32,
}

type Outcome<T> = Result<T, Box<Failure>>;

impl Log {
    fn call<T>(
        &self,
        call: impl FnOnce(&mut Session<LockedDirectory>, i32) -> Outcome<T>,
    ) -> Result<T, Error> {
        let mut open = self.0.borrow_mut();
        let Open { session, handle } = open.as_mut().ok_or_else(closed)?;
        session.refresh(*handle)?;
        Ok(call(session, *handle)?)
    }
}

impl wit::GuestLog for Log {
    fn open(directory: String, options: Option<wit::Options>) -> Result<wit::Log, Error> {
        let flags = Flags {
            read_only: options.is_some_and(|it| it.read_only),
            durability: match options.map(|it| it.durability) {
                None | Some(wit::Durability::Synced) => proglog::Durability::Synced,
                Some(wit::Durability::Written) => proglog::Durability::Written,
                Some(wit::Durability::Buffered) => proglog::Durability::Buffered,
            },
        };
        let limit = |of: fn(wit::Options) -> Option<u64>| match options.and_then(of) {
            // To the session, 0 means the default.
            None => Ok(0),
            Some(0) => Err(Failure::new(
                Status::InvalidArgument,
                "a limit is 0; give a higher one, or none for the default",
            )),
            Some(bytes) => signed(bytes),
        };
        let mut session = Session::new(LockedDirectory::default());
        let handle = session.open(
            Input::Bytes(directory.as_bytes()),
            flags.encode(),
            limit(|it| it.segment_bytes_max)?,
            limit(|it| it.index_bytes_max)?,
            limit(|it| it.record_bytes_max)?,
            signed(options.and_then(|it| it.initial_offset).unwrap_or(0))?,
        )?;
        Ok(wit::Log::new(Self(Some(Open { session, handle }).into())))
    }

    fn append(&self, value: Vec<u8>) -> Result<u64, Error> {
        let (value, now_ms) = (Input::Bytes(&value), signed(now_ms())?);
        self.call(|session, log| session.append(log, value, now_ms, 0, Expected(None).encode()))
            .map(i64::cast_unsigned)
    }

    fn append_batch(
        &self,
        records: Vec<wit::NewRecord>,
        expected_offset: Option<u64>,
    ) -> Result<u64, Error> {
        let (mut entries, now_ms) = (Vec::new(), now_ms());
        for new in records {
            let headers = new.headers.into_iter();
            let headers = Vec::from_iter(headers.map(|it| Header::new(it.name, it.value)));
            let mut record = proglog::NewRecord::new(&new.value).headers(&headers);
            record.key = new.key.as_deref().unwrap_or_default();
            (record.timestamp_ms, record.appended_ms) = (new.timestamp_ms, new.appended_ms);
            if let Some(producer) = &new.producer {
                record = record.producer(&producer.id, producer.sequence);
            }
            abi::put_entry(&record, now_ms, &mut entries);
        }
        let expected = Expected(expected_offset.map(Offset)).encode();
        self.call(|session, log| session.append_batch(log, Input::Bytes(&entries), 0, expected))
            .map(i64::cast_unsigned)
    }

    fn read(&self, offset: u64) -> Result<wit::StoredRecord, Error> {
        let records = self.call(|session, log| session.read(log, signed(offset)?).map(decode))?;
        let missing = || Error::Corrupt(format!("record {offset} cannot be decoded"));
        records.into_iter().next().ok_or_else(missing)
    }

    fn scan(&self, start: u64, bytes_max: u32) -> Result<wit::Page, Error> {
        let bytes_max = i32::try_from(bytes_max).unwrap_or(i32::MAX);
        let records = self.call(|session, log| {
            (session.read_batch(log, signed(start)?, bytes_max)).map(decode)
        })?;
        let next = records.last().map_or(start, |it| it.offset + 1);
        Ok(wit::Page { records, next })
    }

    fn offsets(&self) -> Result<wit::Offsets, Error> {
        self.call(|session, log| {
            Ok(wit::Offsets {
                lowest: session.lowest_offset(log)?.cast_unsigned(),
                next: session.next_offset(log)?.cast_unsigned(),
                durable: session.durable_offset(log)?.cast_unsigned(),
            })
        })
    }

    fn truncate_before(&self, offset: u64) -> Result<(), Error> {
        self.call(|session, log| session.truncate_before(log, signed(offset)?))
    }

    fn truncate_after(&self, offset: u64) -> Result<(), Error> {
        self.call(|session, log| session.truncate_after(log, signed(offset)?))
    }

    fn sync(&self) -> Result<(), Error> {
        self.call(Session::sync)
    }

    fn close(&self) -> Result<(), Error> {
        let mut open = self.0.take().ok_or_else(closed)?;
        Ok(open.session.close(open.handle)?)
    }
}

/// The directory of one log, and the host's lock on it if the log is writable.
#[derive(Default)]
struct LockedDirectory(Option<u32>);

impl Storage for LockedDirectory {
    type Backend = FsBackend;

    fn open(&mut self, name: &str, read_only: bool) -> proglog::Result<FsBackend> {
        let (path, directory) = (Path::new(name), name.to_owned());
        if path.join("proglog.unfinished").exists() {
            return Err(proglog::Error::InvalidArgument(format!(
                "{name} is an unfinished copy; wait for the command that writes it, or run that command again"
            )));
        }
        if read_only {
            return FsBackend::open_read_only(path);
        }
        // A server locks a stream's directory only while the stream is in use, and its journal may be out of reach.
        if path.join("stream.json").exists() || path.join("../.journal").exists() {
            return Err(proglog::Error::InvalidArgument(format!(
                "{name} is a stream of a server; append through the server, or open it read-only"
            )));
        }
        FsBackend::make_directory(path)?;
        self.0 = Some(bindings::lock(name).ok_or(proglog::Error::Locked { directory })?);
        let files = FsBackend::open_locked_by_host(path)?;
        match proglog::storage::Backend::limitations(&files).first() {
            Some(limitation) => Err(proglog::Error::InvalidArgument(limitation.to_string())),
            None => Ok(files),
        }
    }
}

impl Drop for LockedDirectory {
    fn drop(&mut self) {
        if let Some(lock) = self.0 {
            bindings::unlock(lock);
        }
    }
}

/// Returns the records among frames that the log has checked.
fn decode(frames: &[u8]) -> Vec<wit::StoredRecord> {
    let stored = |record: Record| wit::StoredRecord {
        offset: record.offset().0,
        value: record.value().to_vec(),
        key: record.key().map(<[u8]>::to_vec),
        headers: Vec::from_iter(record.headers().map(|(name, value)| wit::Header {
            name: name.to_owned(),
            value: value.to_vec(),
        })),
        timestamp_ms: record.timestamp_ms(),
        appended_ms: record.appended_ms(),
        producer: record.producer().map(|it| wit::Producer {
            id: it.id.to_vec(),
            sequence: it.sequence,
        }),
    };
    Frames::new(frames.to_vec()).flatten().map(stored).collect()
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |it| u64::try_from(it.as_millis()).unwrap_or(0))
}

fn signed(number: u64) -> Outcome<i64> {
    i64::try_from(number).map_err(|_| {
        let message = format!("{number} is too high; give at most {}", i64::MAX);
        Failure::new(Status::InvalidArgument, message)
    })
}

fn closed() -> Error {
    Error::Closed(proglog::Error::Closed.to_string())
}

impl From<Box<Failure>> for Error {
    fn from(failure: Box<Failure>) -> Self {
        let message = failure.message;
        match (failure.conflict, failure.status) {
            (Some(Conflict::Offset { next_offset, .. }), _) => Self::Conflict(wit::Conflict {
                message,
                next_offset: next_offset.0,
            }),
            (
                Some(Conflict::Sequence {
                    last_sequence,
                    last_offset,
                }),
                _,
            ) => Self::SequenceConflict(wit::SequenceConflict {
                message,
                last_sequence,
                last_offset: last_offset.0,
            }),
            (_, Status::InvalidArgument) => Self::InvalidArgument(message),
            (_, Status::OffsetOutOfRange) => Self::OffsetOutOfRange(message),
            (_, Status::Gap) => Self::Gap(message),
            (_, Status::Corrupt) => Self::Corrupt(message),
            (_, Status::TooLarge | Status::OutOfMemory) => Self::TooLarge(message),
            (_, Status::Locked) => Self::Locked(message),
            (_, Status::ReadOnly) => Self::ReadOnly(message),
            (_, Status::Closed) => Self::Closed(message),
            (_, Status::Poisoned) => Self::Poisoned(message),
            (_, Status::StorageFull) => Self::StorageFull(message),
            _ => Self::Io(message),
        }
    }
}

/// Replaces the C library's function, which it calls only if it runs out of memory. That one imports `exit-with-code`,
/// which hosts of WASI before 0.2.12 lack.
#[expect(unsafe_code, reason = "replaces a function of the C library")]
#[unsafe(no_mangle)]
extern "C" fn _Exit(_code: i32) -> ! {
    std::process::abort()
}
