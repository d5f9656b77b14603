//! Index entries, as they are stored.

/// Size of an entry in bytes. An entry is the offset minus the segment's base (u32) and the position (u64), both
/// big-endian.
pub(crate) const ENTRY: usize = size_of::<u32>() + size_of::<u64>();
/// The size of an index entry in bytes.
pub const ENTRY_BYTES: u64 = ENTRY as u64;
const _: () = assert!(ENTRY_BYTES == 12);

/// Encodes an entry as it is stored in the file. `offset` is the record's offset minus the segment's base.
#[inline]
pub(crate) fn encode_entry(offset: u32, position: u64) -> [u8; ENTRY] {
    let mut entry = [0; ENTRY];
    entry[..size_of::<u32>()].copy_from_slice(&offset.to_be_bytes());
    entry[size_of::<u32>()..].copy_from_slice(&position.to_be_bytes());
    entry
}

/// Decodes an index entry into the record's offset minus the segment's base, and its position in the store.
#[inline]
#[must_use]
pub fn decode_entry(entry: [u8; ENTRY]) -> (u32, u64) {
    let [a, b, c, d, position @ ..] = entry;
    (
        u32::from_be_bytes([a, b, c, d]),
        u64::from_be_bytes(position),
    )
}
