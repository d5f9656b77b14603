//! The number of a record.

use std::{
    fmt,
    ops::{Add, AddAssign},
};

use serde::{Deserialize, Serialize};

/// The number of a record in its log. The first record has offset 0, or
/// [`Options::initial_offset`](crate::Options::initial_offset), and each later record has the next number.
///
/// An offset counts records. A byte's place in a store file is a *position*, which is a plain `u64`.
///
/// ```
/// use proglog::Offset;
/// assert_eq!(Offset(41).next(), Offset(42));
/// assert_eq!(Offset(40) + 2, Offset(42));
/// assert_eq!(Offset(42).to_string(), "42");
/// ```
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Offset(pub u64);

impl Offset {
    /// Returns the offset after this one. Saturates at `u64::MAX`, which no record can have.
    #[must_use]
    pub const fn next(self) -> Self {
        self.plus(1)
    }

    /// Returns `self + records`, saturating at `u64::MAX`.
    #[must_use]
    pub const fn plus(self, records: u64) -> Self {
        Self(self.0.saturating_add(records))
    }

    /// Returns `self - earlier`, saturating at 0.
    #[must_use]
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Adds a number of records like [`Offset::plus`], saturating at `u64::MAX`.
impl Add<u64> for Offset {
    type Output = Self;

    fn add(self, records: u64) -> Self {
        self.plus(records)
    }
}

impl AddAssign<u64> for Offset {
    fn add_assign(&mut self, records: u64) {
        *self = self.plus(records);
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<u64> for Offset {
    fn from(number: u64) -> Self {
        Self(number)
    }
}
