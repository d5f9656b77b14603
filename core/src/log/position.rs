//! A reader's place in a log, for programs that store it themselves.

use std::{fmt, str::FromStr};

use crate::{Error, GapCause, Log, Offset, Record, Result, Subscription, storage::Backend};

/// The place after a record: the next offset, and that record's checksum. Unlike an offset alone, it shows that the log
/// was truncated or restored, even if the log has grown past it again.
///
/// Store it as text, together with the record's effect, and pass it to [`Log::resume`] in the next run. The text has at
/// most 37 ASCII characters. If the log can keep the place for you, use [`Log::consumer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Position {
    offset: Offset,
    checksum: u64,
}

impl Position {
    /// Returns the position after `record`.
    #[must_use]
    pub fn after(record: &Record<impl AsRef<[u8]>>) -> Self {
        let checksum = record.frame().last_chunk().copied().unwrap_or_default();
        Self::new(record.offset().next(), u64::from_be_bytes(checksum))
    }

    /// Returns the offset at which a reader continues.
    #[must_use]
    pub fn offset(self) -> Offset {
        self.offset
    }

    internal! {
        /// Creates a position from its parts.
        #[must_use]
        pub fn new(offset: Offset, checksum: u64) -> Self {
            Self { offset, checksum }
        }
    }

    /// Returns the last eight bytes of the record's frame.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[must_use]
    pub fn checksum(self) -> u64 {
        self.checksum
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.offset.0, self.checksum)
    }
}

impl FromStr for Position {
    type Err = Error;

    /// Ignores white space around the text, such as a file's last line feed.
    fn from_str(text: &str) -> Result<Self> {
        let parse = |text: &str| {
            let (offset, checksum) = text.split_once('-')?;
            let offset = Offset(offset.parse().ok().filter(|&it| it > 0)?);
            let position = Self::new(offset, u64::from_str_radix(checksum, 16).ok()?);
            (position.to_string() == text).then_some(position)
        };
        parse(text.trim()).ok_or_else(|| {
            let start = String::from_iter(text.chars().take(60));
            Error::InvalidArgument(format!(
                "{start:?} is not a position; give the text of one, such as 7-00c0ffee00c0ffee"
            ))
        })
    }
}

/// # Resuming at a position
impl<B: Backend> Log<B> {
    /// Subscribes to the records from `position` on, if the log still has the record before it. This also works on a
    /// log that was opened read-only.
    ///
    /// # Errors
    ///
    /// * [`Error::Truncated`]: the log was truncated or restored, and lacks that record or has another in its place. A
    ///   position cannot tell how many records were replaced, so `next` is the lowest offset.
    /// * [`Error::OffsetOutOfRange`], [`Error::Gap`] or [`Error::Corrupt`]: that record was removed or is damaged, so the
    ///   position cannot be checked. If you trust it, [subscribe](Log::subscribe) at [`Position::offset`].
    /// * [`Error::Io`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, Log, Offset, Options, Position, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// let saved = Position::after(&log.read(Offset(1))?).to_string();
    /// assert_eq!(log.resume(saved.parse()?)?.offset(), Offset(2));
    ///
    /// log.truncate_after(Offset(0))?;
    /// log.append_batch(["c", "d"])?;
    /// assert!(matches!(log.resume(saved.parse()?), Err(Error::Truncated { .. })));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn resume(&self, position: Position) -> Result<Subscription<B>> {
        self.refresh()?;
        // Subscribe first, so that the subscription reports a truncation that follows the check.
        let subscription = self.subscribe(position.offset);
        self.check_position(position).map(|()| subscription)
    }

    internal! {
        /// Fails like [`Log::resume`].
        pub fn check_position(&self, position: Position) -> Result<()> {
            let Position { offset, .. } = position;
            let last = Offset(offset.0.saturating_sub(1));
            match self.read(last) {
                Ok(record) if Position::after(&record) == position => Ok(()),
                Err(e @ Error::OffsetOutOfRange { lowest, .. }) if last < lowest => Err(e),
                Ok(_)
                | Err(Error::OffsetOutOfRange { .. } | Error::Gap { cause: GapCause::Skipped, .. }) => {
                    let next = self.lowest_offset().min(last);
                    Err(Error::Truncated { offset, next })
                }
                Err(e) => Err(e),
            }
        }
    }
}
