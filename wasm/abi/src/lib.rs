//! The binary interface (ABI) between the module and its caller.
//!
//! Both builds of the module export their `memory` and the functions that `docs/embed/module.md` describes. In the source
//! their names begin with `proglog_`, which the build removes. These types encode their arguments and results.
//!
//! The crate `proglog-wasm` implements the functions. A host needs only this crate to call them.

mod entry;
mod error_fields;

use std::{io, num::NonZero};

use proglog::{Durability, Error, Gap, GapCause, Offset, Options, report::Location};

pub use self::{
    entry::{Entry, decode_entries, entry_bytes, put_entry, times},
    error_fields::ErrorFields,
};

/// The version of this interface, which `abi_version` returns.
pub const VERSION: i32 = 3;

/// Maximum size of a buffer from `alloc`: 1 GiB.
pub const BUFFER_BYTES_MAX: u32 = 1 << 30;

/// Maximum memory that `compact` uses for keys, in bytes: a quarter of the 4 GiB address space.
pub const COMPACT_MEMORY_BYTES_MAX: u64 = 1 << 30;

/// Added to the argument `how` of `limit_disk`, it also removes what all consumers have committed.
pub const REMOVE_CONSUMED: i32 = 4;

/// The reason why a call failed, returned as a negative number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
pub enum Status {
    /// An argument is invalid, such as an unknown handle, an address outside a buffer, or text that is not UTF-8.
    InvalidArgument = -1,
    /// No record has the offset.
    OffsetOutOfRange = -2,
    /// The record is damaged.
    Corrupt = -3,
    /// An earlier write or sync failed.
    Poisoned = -4,
    /// Another handle has the log open for writing.
    Locked = -5,
    /// The log was opened read-only.
    ReadOnly = -6,
    /// The log was closed.
    Closed = -7,
    /// The record or batch, or the result, is too large.
    TooLarge = -8,
    /// The index is full.
    IndexFull = -9,
    /// A file operation failed.
    Io = -10,
    /// For hosts to report that `alloc` returned 0. Other exports report a lack of memory as [`Status::Io`].
    OutOfMemory = -11,
    /// The next record would not get the expected offset.
    Conflict = -12,
    /// The producer's sequence is not higher than its last one.
    SequenceConflict = -13,
    /// The offset was removed on purpose.
    Gap = -14,
    /// There is no space left for the files, either on the disk or in the quota.
    StorageFull = -15,
}

impl Status {
    const ALL: [Self; 15] = [
        Self::InvalidArgument,
        Self::OffsetOutOfRange,
        Self::Corrupt,
        Self::Poisoned,
        Self::Locked,
        Self::ReadOnly,
        Self::Closed,
        Self::TooLarge,
        Self::IndexFull,
        Self::Io,
        Self::OutOfMemory,
        Self::Conflict,
        Self::SequenceConflict,
        Self::Gap,
        Self::StorageFull,
    ];

    /// Returns the status for an error of the log.
    #[must_use]
    pub fn of(error: &Error) -> Self {
        match error {
            Error::InvalidArgument(_) => Self::InvalidArgument,
            Error::OffsetOutOfRange { .. } | Error::Truncated { .. } => Self::OffsetOutOfRange,
            Error::Corrupt { .. } => Self::Corrupt,
            Error::Gap { .. } | Error::DestinationLost { .. } => Self::Gap,
            Error::Poisoned { .. } => Self::Poisoned,
            Error::Locked { .. } | Error::Journaled { .. } | Error::ConsumerInUse { .. } => {
                Self::Locked
            }
            Error::ReadOnly => Self::ReadOnly,
            Error::Closed => Self::Closed,
            Error::TooLarge { .. } => Self::TooLarge,
            Error::IndexFull { .. } => Self::IndexFull,
            Error::Conflict { .. } => Self::Conflict,
            Error::SequenceConflict { .. } => Self::SequenceConflict,
            Error::Io { source, .. } if is_storage_full(source) => Self::StorageFull,
            // Also covers errors that may be added in later versions.
            _ => Self::Io,
        }
    }

    /// Returns the status in the result of a call, or `None` if the result is not a status.
    #[must_use]
    pub fn from_result(result: i64) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|status| i64::from(status.code()) == result)
    }

    /// Returns the number that a call returns for this status.
    #[must_use]
    pub const fn code(self) -> i32 {
        self as i32
    }

    /// Returns the name of the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::InvalidArgument => "InvalidArgument",
            Self::OffsetOutOfRange => "OffsetOutOfRange",
            Self::Corrupt => "Corrupt",
            Self::Poisoned => "Poisoned",
            Self::Locked => "Locked",
            Self::ReadOnly => "ReadOnly",
            Self::Closed => "Closed",
            Self::TooLarge => "TooLarge",
            Self::IndexFull => "IndexFull",
            Self::Io => "Io",
            Self::OutOfMemory => "OutOfMemory",
            Self::Conflict => "Conflict",
            Self::SequenceConflict => "SequenceConflict",
            Self::Gap => "Gap",
            Self::StorageFull => "StorageFull",
        }
    }
}

/// A long-running operation, done in steps. A log runs at most one of each kind, and never compacts during a redaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
pub enum Work {
    /// Like `compact`, with the same arguments and result.
    Compact = 0,
    /// Like `redact` of the offset `a`. The result is `true` or `false`.
    Redact = 1,
    /// Like `verify`.
    Verify = 2,
    /// Loads the producers, so that the first append with a producer does not have to. The result is `null`.
    FindProducers = 3,
}

impl Work {
    /// Returns the work with this number.
    #[must_use]
    pub fn decode(number: i32) -> Option<Self> {
        let all = [
            Self::Compact,
            Self::Redact,
            Self::Verify,
            Self::FindProducers,
        ];
        all.into_iter().find(|&work| work as i32 == number)
    }
}

/// Returns whether `error` is reported as [`Status::StorageFull`].
#[must_use]
pub fn is_storage_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// The details of a conflict that made the log refuse an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// The details of a [`Status::Conflict`].
    Offset {
        /// The offset that was expected.
        expected: Offset,
        /// The offset that the next record would get.
        next_offset: Offset,
    },
    /// The details of a [`Status::SequenceConflict`].
    Sequence {
        /// The sequence of the producer's last record.
        last_sequence: u64,
        /// The offset of the producer's last record.
        last_offset: Offset,
    },
}

impl Conflict {
    /// Returns the details of `error`, if it is a conflict.
    #[must_use]
    pub fn of(error: &Error) -> Option<Self> {
        match *error {
            Error::Conflict {
                expected,
                next_offset,
            } => Some(Self::Offset {
                expected,
                next_offset,
            }),
            Error::SequenceConflict {
                last_sequence,
                last_offset,
                ..
            } => Some(Self::Sequence {
                last_sequence,
                last_offset,
            }),
            _ => None,
        }
    }

    /// Returns the two numbers in the order of the fields.
    #[must_use]
    pub fn numbers(self) -> [u64; 2] {
        match self {
            Self::Offset {
                expected,
                next_offset,
            } => [expected.0, next_offset.0],
            Self::Sequence {
                last_sequence,
                last_offset,
            } => [last_sequence, last_offset.0],
        }
    }

    /// Encodes the result of `last_conflict`.
    #[must_use]
    pub fn encode(self) -> [u8; 16] {
        let [first, second] = self.numbers();
        (u128::from(second) << 64 | u128::from(first)).to_le_bytes()
    }

    /// Decodes the bytes from `last_conflict` after a call that failed with `status`. Returns `None` if `status` is not
    /// a conflict, or if the length of `bytes` is not 16.
    #[must_use]
    pub fn decode(status: Status, bytes: &[u8]) -> Option<Self> {
        let [first, second] = pair(bytes)?;
        match status {
            Status::Conflict => Some(Self::Offset {
                expected: Offset(first),
                next_offset: Offset(second),
            }),
            Status::SequenceConflict => Some(Self::Sequence {
                last_sequence: first,
                last_offset: Offset(second),
            }),
            _ => None,
        }
    }
}

/// Decodes two little-endian `u64` values. Returns `None` if the length of `bytes` is not 16.
#[must_use]
pub fn pair(bytes: &[u8]) -> Option<[u64; 2]> {
    match bytes.as_chunks::<8>() {
        (&[first, second], []) => Some([first, second].map(u64::from_le_bytes)),
        _ => None,
    }
}

/// A range of bytes in the module's memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// The address of the first byte.
    pub ptr: u32,
    /// The number of bytes.
    pub len: u32,
}

impl Span {
    /// Returns the span that two arguments of a call describe.
    #[must_use]
    pub const fn from_args(ptr: i32, len: i32) -> Self {
        Self {
            ptr: ptr.cast_unsigned(),
            len: len.cast_unsigned(),
        }
    }

    /// Returns `len << 32 | ptr`, which is never negative. `None` if the span has 2 GiB or more.
    #[must_use]
    pub fn pack(self) -> Option<i64> {
        let len = i32::try_from(self.len).ok()?;
        Some(i64::from(len) << 32 | i64::from(self.ptr))
    }

    /// Returns the span in the result of a call, or `None` if the result is a status.
    #[must_use]
    pub fn unpack(result: i64) -> Option<Self> {
        let len = u32::try_from(result >> 32).ok()?;
        let ptr = u32::try_from(result & i64::from(u32::MAX)).ok()?;
        Some(Self { ptr, len })
    }
}

/// The flags of `open`. Bit 0 is read-only. Bits 1 and 2 are the durability: 0 is synced, 1 written, 2 buffered. Bit 3
/// is [`Flags::COMPRESS`], bit 4 [`Flags::QUEUE`], and bits 8 to 30 are [limits](Flags::limits), which `encode` and `decode` do not handle. All
/// other bits must be 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flags {
    /// Whether to open the log for reading only. This is possible even while a writer has it open.
    pub read_only: bool,
    /// The durability that appends wait for.
    pub durability: Durability,
}

impl Flags {
    /// The bit that makes `close` compress sealed segments, as a log with [`Options::compress`](Options::compress()) does.
    pub const COMPRESS: i32 = 1 << 3;
    /// The bit that sets [`Retention::remove_consumed`](proglog::Retention::remove_consumed()).
    pub const QUEUE: i32 = 1 << 4;
    /// The bits that [`Flags::limits`] uses.
    pub const LIMITS: i32 = 0x7fff_ff00;

    /// Returns the bits that carry two more options. Bits 8 to 15 are `open_segments_max`. Bits 16 to 30 are
    /// `prepare_bytes_max` in whole KiB, plus 1. For each, 0 selects the default.
    #[must_use]
    pub fn limits(options: &Options) -> i32 {
        let prepare = i16::try_from(options.prepare_bytes_max / 1024 + 1).unwrap_or(i16::MAX);
        i32::from(options.open_segments_max.get()) << 8 | i32::from(prepare) << 16
    }

    /// Sets the options that [`Flags::limits`] has encoded in `flags`.
    pub fn apply_limits(flags: i32, options: &mut Options) {
        let [_, segments, prepare @ ..] = flags.to_le_bytes();
        if let Some(segments) = NonZero::new(segments) {
            options.open_segments_max = segments;
        }
        if let Some(kib) = u16::from_le_bytes(prepare).checked_sub(1) {
            options.prepare_bytes_max = u64::from(kib) * 1024;
        }
    }

    /// Returns the argument for `open`.
    #[must_use]
    pub const fn encode(self) -> i32 {
        let durability = match self.durability {
            Durability::Synced => 0,
            Durability::Written => 1,
            Durability::Buffered => 2,
        };
        self.read_only as i32 | durability << 1
    }

    /// Decodes the argument of `open`. Returns `None` if an unknown bit is set.
    #[must_use]
    pub const fn decode(flags: i32) -> Option<Self> {
        let durability = match flags >> 1 {
            0 => Durability::Synced,
            1 => Durability::Written,
            2 => Durability::Buffered,
            _ => return None,
        };
        Some(Self {
            read_only: flags & 1 == 1,
            durability,
        })
    }
}

/// The argument `promise` of an append: 0 is the durability that the log was opened with, 1 is synced, 2 written, 3
/// buffered. Add 4 if the records are [copied](proglog::AppendOptions::copied()).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Promise {
    /// The durability that the append waits for. `None` is the one that the log was opened with.
    pub durability: Option<Durability>,
    /// See [`AppendOptions::copied`](proglog::AppendOptions::copied()).
    pub copied: bool,
}

impl Promise {
    const COPIED: i32 = 4;

    /// Returns the argument for an append.
    #[must_use]
    pub const fn encode(self) -> i32 {
        let durability = match self.durability {
            None => 0,
            Some(Durability::Synced) => 1,
            Some(Durability::Written) => 2,
            Some(Durability::Buffered) => 3,
        };
        if self.copied {
            durability | Self::COPIED
        } else {
            durability
        }
    }

    /// Decodes the argument of an append. Returns `None` if it is invalid.
    #[must_use]
    pub const fn decode(promise: i32) -> Option<Self> {
        let durability = match promise & !Self::COPIED {
            0 => None,
            1 => Some(Durability::Synced),
            2 => Some(Durability::Written),
            3 => Some(Durability::Buffered),
            _ => return None,
        };
        Some(Self {
            durability,
            copied: promise & Self::COPIED != 0,
        })
    }
}

/// The argument `expected` of an append: the offset that its first record must get, or -1 for any offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expected(pub Option<Offset>);

impl Expected {
    /// Returns the argument for an append. An offset above `i64::MAX` becomes `i64::MAX`, an offset that no record in a
    /// module can have.
    #[must_use]
    pub fn encode(self) -> i64 {
        self.0
            .map_or(-1, |offset| i64::try_from(offset.0).unwrap_or(i64::MAX))
    }

    /// Decodes the argument of an append. Returns `None` if it is invalid.
    #[must_use]
    pub fn decode(expected: i64) -> Option<Self> {
        match u64::try_from(expected) {
            Ok(offset) => Some(Self(Some(Offset(offset)))),
            Err(_) => (expected == -1).then_some(Self(None)),
        }
    }
}

/// Encodes the result of `locate`.
#[must_use]
pub fn place_bytes(place: Location) -> Vec<u8> {
    let mut numbers = vec![place.segment.0, place.position];
    if let Some(gap) = place.gap {
        numbers.extend([gap.first.0, gap.last.0, u64::from(gap.cause.code())]);
    }
    numbers.into_iter().flat_map(u64::to_le_bytes).collect()
}

/// Decodes the bytes from `locate`. Returns `None` if they are invalid.
#[must_use]
pub fn place_of(bytes: &[u8]) -> Option<Location> {
    let (numbers, []) = bytes.as_chunks::<8>() else {
        return None;
    };
    let (&[segment, position], gap) = numbers.split_first_chunk()?;
    let (segment, position) = (
        Offset(u64::from_le_bytes(segment)),
        u64::from_le_bytes(position),
    );
    let gap = match *gap {
        [] => None,
        [first, last, cause] => {
            let [first, last] = [first, last].map(|offset| Offset(u64::from_le_bytes(offset)));
            let cause = u32::try_from(u64::from_le_bytes(cause)).ok()?;
            Some(Gap::of(first..=last, GapCause::of(cause))?)
        }
        _ => return None,
    };
    Some(Location {
        segment,
        position,
        gap,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_comes_back_and_no_other_bytes_are_one() {
        let gap = Gap::of(Offset(3)..=Offset(9), GapCause::Compacted);
        for gap in [None, gap] {
            let (segment, position) = (Offset(2), 1 << 40);
            let place = Location {
                segment,
                position,
                gap,
            };
            let mut bytes = place_bytes(place);
            assert_eq!(place_of(&bytes), Some(place));
            for end in 0..bytes.len() {
                let is_place = gap.is_some() && end == 16;
                assert_eq!(place_of(&bytes[..end]).is_some(), is_place, "{end}");
            }
            bytes.push(0);
            assert_eq!(place_of(&bytes), None);
        }
        for (first, last, cause) in [(9, 3, 1), (3, u64::MAX, 1), (3, 9, 1 << 32)] {
            let numbers = [2, 7, first, last, cause].map(u64::to_le_bytes);
            assert_eq!(place_of(numbers.as_flattened()), None);
        }
    }

    #[test]
    fn spans_and_statuses_share_a_result() {
        let span = Span {
            ptr: 0xffff_fff0,
            len: 16,
        };
        assert_eq!(Span::unpack(span.pack().unwrap()), Some(span));
        assert_eq!(
            Span {
                ptr: 0,
                len: 1 << 31
            }
            .pack(),
            None
        );
        for status in Status::ALL {
            let result = i64::from(status.code());
            assert_eq!(Status::from_result(result), Some(status));
            assert_eq!(Span::unpack(result), None);
        }
        assert_eq!(Status::from_result(-16), None);
        assert_eq!(Status::from_result(0), None);
    }

    #[test]
    fn flags_come_back_and_unknown_bits_are_refused() {
        for durability in [
            Durability::Synced,
            Durability::Written,
            Durability::Buffered,
        ] {
            for read_only in [false, true] {
                let flags = Flags {
                    read_only,
                    durability,
                };
                assert_eq!(Flags::decode(flags.encode()), Some(flags));
            }
        }
        for flags in [6, 7, 8, 1 << 30, -1, i32::MIN] {
            assert_eq!(Flags::decode(flags), None, "{flags}");
        }
        for promise in 0..8 {
            assert_eq!(Promise::decode(promise).unwrap().encode(), promise);
        }
        for promise in [-1, 8, i32::MIN, i32::MAX] {
            assert_eq!(Promise::decode(promise), None, "{promise}");
        }
        for expected in [-1, 0, 1, i64::MAX] {
            assert_eq!(Expected::decode(expected).unwrap().encode(), expected);
        }
        for expected in [-2, i64::MIN] {
            assert_eq!(Expected::decode(expected), None, "{expected}");
        }
        assert_eq!(Expected(Some(Offset(u64::MAX))).encode(), i64::MAX);
    }

    #[test]
    fn limits_are_decoded_and_never_rounded_up() {
        for (bytes, expected) in [(0, 0), (1023, 0), (5000, 4096), (u64::MAX, 32_766 << 10)] {
            let options = Options::new().open_segments_max(NonZero::<u8>::MAX);
            let flags = Flags::limits(&options.prepare_bytes_max(bytes));
            assert_eq!(flags & !Flags::LIMITS, 0);
            let mut decoded = Options::new();
            for flags in [flags, 0] {
                Flags::apply_limits(flags, &mut decoded);
                assert_eq!(decoded.open_segments_max.get(), u8::MAX);
                assert_eq!(decoded.prepare_bytes_max, expected);
            }
        }
    }

    #[test]
    fn conflicts_come_back() {
        for (status, conflict) in [
            (
                Status::Conflict,
                Conflict::Offset {
                    expected: Offset(1),
                    next_offset: Offset(u64::MAX),
                },
            ),
            (
                Status::SequenceConflict,
                Conflict::Sequence {
                    last_sequence: u64::MAX,
                    last_offset: Offset(1),
                },
            ),
        ] {
            let bytes = conflict.encode();
            assert_eq!(Conflict::decode(status, &bytes), Some(conflict));
            assert_eq!(Conflict::decode(status, &bytes[1..]), None);
            assert_eq!(Conflict::decode(Status::Io, &bytes), None);
        }
    }
}
