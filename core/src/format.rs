pub(crate) mod block;
mod entry;
mod frame;
pub(crate) mod record;
pub(crate) mod table;

pub(crate) use self::entry::{ENTRY, encode_entry};
pub(crate) use self::frame::{
    CHECKSUM, CHECKSUM_BYTES, Check, FRAME_BYTES_MIN, FrameRow, FrameToWrite, Framed,
    GAP_FRAME_BYTES_MAX, GAP_FRAME_BYTES_MIN, LENGTH_BYTES, Layout, RECORD_BYTES_LIMIT, Times,
    checksum_matches, claimed_bytes, encode_gap, fields_bytes, frame_bytes, frame_bytes_max,
    has_checksum, is_field_tag, parse_frame, parse_framed, parse_gap, parse_in_order,
};
pub use self::{
    entry::{ENTRY_BYTES, decode_entry},
    record::{Frame, Frames},
};
pub use crate::file_names::{FORMAT_FILE, INDEX_SUFFIX, STORE_SUFFIX, base_in_name};
