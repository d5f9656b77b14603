//! The functions that the module exports. `docs/embed/module.md` describes them.
//!
//! Each function only converts numbers to the arguments of a [`Session`], and the result to a number. In the source
//! their names begin with `proglog_`, because `read`, `open` and `close` would replace functions of the C library. The
//! build removes this prefix.

use std::cell::RefCell;

use crate::{
    Failure, Input, Session,
    abi::{Span, Status, VERSION},
};

#[cfg(not(target_os = "unknown"))]
pub(crate) type Place = crate::Directories;
#[cfg(target_os = "unknown")]
pub(crate) type Place = crate::storage::browser::Browser;

thread_local! {
    static SESSION: RefCell<Session<Place>> = RefCell::new(Session::new(Place::default()));
}

/// Calls a function with the module's only session. Returns `None` if another call is running. That happens only if a
/// function imported by the module calls back into it.
pub(crate) fn with_session<T>(call: impl FnOnce(&mut Session<Place>) -> T) -> Option<T> {
    SESSION.with(|session| {
        session
            .try_borrow_mut()
            .ok()
            .map(|mut session| call(&mut session))
    })
}

fn number<T: From<i32>>(call: impl FnOnce(&mut Session<Place>) -> Result<T, Box<Failure>>) -> T {
    let result = with_session(|session| match call(session) {
        Ok(number) => number,
        Err(failure) => session.fail(failure).code().into(),
    });
    result.unwrap_or_else(|| Status::InvalidArgument.code().into())
}

fn status(call: impl FnOnce(&mut Session<Place>) -> Result<(), Box<Failure>>) -> i32 {
    number(|session| call(session).map(|()| 0))
}

fn packed(call: impl FnOnce(&mut Session<Place>) -> Result<&[u8], Box<Failure>>) -> i64 {
    number(|session| call(session).and_then(pack))
}

fn pack(bytes: &[u8]) -> Result<i64, Box<Failure>> {
    let ptr = u32::try_from(bytes.as_ptr().expose_provenance());
    let len = u32::try_from(bytes.len());
    let span = ptr.ok().zip(len.ok()).map(|(ptr, len)| Span { ptr, len });
    span.and_then(Span::pack).ok_or_else(|| {
        let message = format!("a result of {} bytes is too large to return", bytes.len());
        Failure::new(Status::TooLarge, message)
    })
}

fn buffer(ptr: i32, len: i32) -> Input<'static> {
    Input::Buffer(Span::from_args(ptr, len))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_abi_version() -> i32 {
    VERSION
}

#[unsafe(no_mangle)]
extern "C" fn proglog_alloc(len: i32) -> i32 {
    with_session(|session| session.buffers().alloc(len.cast_unsigned()))
        .flatten()
        .map_or(0, |buffer| buffer.ptr.cast_signed())
}

#[unsafe(no_mangle)]
extern "C" fn proglog_dealloc(ptr: i32, len: i32) -> i32 {
    status(|session| session.dealloc(Span::from_args(ptr, len)))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_open(
    name_ptr: i32,
    name_len: i32,
    flags: i32,
    segment_bytes_max: i64,
    index_bytes_max: i64,
    record_bytes_max: i64,
    initial_offset: i64,
) -> i32 {
    let name = buffer(name_ptr, name_len);
    number(|session| {
        session.open(
            name,
            flags,
            segment_bytes_max,
            index_bytes_max,
            record_bytes_max,
            initial_offset,
        )
    })
}

#[unsafe(no_mangle)]
extern "C" fn proglog_append(
    handle: i32,
    value_ptr: i32,
    value_len: i32,
    timestamp_ms: i64,
    promise: i32,
    expected: i64,
) -> i64 {
    let value = buffer(value_ptr, value_len);
    number(|session| session.append(handle, value, timestamp_ms, promise, expected))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_append_batch(
    handle: i32,
    ptr: i32,
    len: i32,
    promise: i32,
    expected: i64,
) -> i64 {
    number(|session| session.append_batch(handle, buffer(ptr, len), promise, expected))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_append_drafts(
    handle: i32,
    ptr: i32,
    len: i32,
    promise: i32,
    expected: i64,
) -> i64 {
    number(|session| session.append_drafts(handle, Span::from_args(ptr, len), promise, expected))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_append_verbatim(handle: i32, ptr: i32, len: i32, promise: i32) -> i32 {
    number(|session| session.append_verbatim(handle, buffer(ptr, len), promise))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_append_frames(handle: i32, ptr: i32, len: i32) -> i32 {
    status(|session| session.append_frames(handle, buffer(ptr, len)))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_producer_last(handle: i32, id_ptr: i32, id_len: i32) -> i64 {
    packed(|session| session.producer_last(handle, buffer(id_ptr, id_len)))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_read(handle: i32, offset: i64) -> i64 {
    packed(|session| session.read(handle, offset))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_read_batch(handle: i32, from: i64, bytes_max: i32) -> i64 {
    packed(|session| session.read_batch(handle, from, bytes_max))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_truncate_before(handle: i32, offset: i64) -> i32 {
    status(|session| session.truncate_before(handle, offset))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_truncate_after(handle: i32, offset: i64) -> i32 {
    status(|session| session.truncate_after(handle, offset))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_truncate_after_if(handle: i32, offset: i64, expected: i64) -> i32 {
    status(|session| session.truncate_after_if(handle, offset, expected))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_reset(handle: i32) -> i32 {
    status(|session| session.reset(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_skip_to(handle: i32, next: i64, cause: i32) -> i32 {
    status(|session| session.skip_to(handle, next, cause))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_compact(
    handle: i32,
    memory_bytes_max: i64,
    tombstones_kept_ms: i64,
    now_ms: i64,
) -> i64 {
    packed(|session| session.compact(handle, memory_bytes_max, tombstones_kept_ms, now_ms))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_enforce_retention(
    handle: i32,
    bytes_max: i64,
    age_max_ms: i64,
    now_ms: i64,
) -> i32 {
    status(|session| session.enforce_retention(handle, bytes_max, age_max_ms, now_ms))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_roll(handle: i32) -> i32 {
    status(|session| session.roll(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_retained_from(
    handle: i32,
    bytes_max: i64,
    age_max_ms: i64,
    now_ms: i64,
) -> i64 {
    number(|session| session.retained_from(handle, bytes_max, age_max_ms, now_ms))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_limit_disk(
    handle: i32,
    bytes_max: i64,
    age_max_ms: i64,
    now_ms: i64,
    how: i32,
) -> i64 {
    number(|session| session.limit_disk(handle, bytes_max, age_max_ms, now_ms, how))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_disk_bytes(handle: i32) -> i64 {
    number(|session| session.disk_bytes(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_compress(handle: i32) -> i32 {
    number(|session| session.compress(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_first_since(handle: i32, timestamp_ms: i64) -> i64 {
    number(|session| session.first_since(handle, timestamp_ms))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_redact(handle: i32, offset: i64) -> i32 {
    number(|session| session.redact(handle, offset))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_apply_gaps(handle: i32, ptr: i32, len: i32) -> i64 {
    number(|session| session.apply_gaps(handle, buffer(ptr, len)))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_open_consumer(handle: i32, name_ptr: i32, name_len: i32) -> i64 {
    packed(|session| session.open_consumer(handle, buffer(name_ptr, name_len)))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_commit(
    handle: i32,
    name_ptr: i32,
    name_len: i32,
    next: i64,
    passed: i64,
) -> i32 {
    status(|session| session.commit(handle, buffer(name_ptr, name_len), next, passed))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_sync_commits(handle: i32) -> i32 {
    status(|session| session.sync_commits(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_consumers(handle: i32) -> i64 {
    packed(|session| session.consumers(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_remove_consumer(handle: i32, name_ptr: i32, name_len: i32) -> i32 {
    number(|session| session.remove_consumer(handle, buffer(name_ptr, name_len)))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_check_position(handle: i32, offset: i64, checksum: i64) -> i32 {
    status(|session| session.check_position(handle, offset, checksum))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_sync(handle: i32) -> i32 {
    status(|session| session.sync(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_defer_syncs(handle: i32) -> i32 {
    status(|session| session.defer_syncs(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_begin_sync(handle: i32) -> i64 {
    number(|session| session.begin_sync(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_end_sync(handle: i32, errno: i32) -> i32 {
    status(|session| session.end_sync(handle, errno))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_refresh(handle: i32) -> i32 {
    status(|session| session.refresh(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_close(handle: i32) -> i32 {
    status(|session| session.close(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_lowest_offset(handle: i32) -> i64 {
    number(|session| session.lowest_offset(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_next_offset(handle: i32) -> i64 {
    number(|session| session.next_offset(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_durable_offset(handle: i32) -> i64 {
    number(|session| session.durable_offset(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_limitations(handle: i32) -> i32 {
    number(|session| session.limitations(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_locate(handle: i32, offset: i64) -> i64 {
    packed(|session| session.locate(handle, offset))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_recovery_report(handle: i32) -> i64 {
    packed(|session| session.recovery_report(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_verify(handle: i32) -> i64 {
    packed(|session| session.verify(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_segments(handle: i32) -> i64 {
    packed(|session| session.segments(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_begin(handle: i32, work: i32, a: i64, b: i64, c: i64) -> i32 {
    status(|session| session.begin(handle, work, [a, b, c]))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_step(handle: i32, work: i32) -> i64 {
    packed(|session| session.step(handle, work))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_last_error() -> i64 {
    with_session(|session| pack(session.last_error().as_bytes()).ok())
        .flatten()
        .unwrap_or_else(|| Status::InvalidArgument.code().into())
}

#[unsafe(no_mangle)]
extern "C" fn proglog_last_conflict() -> i64 {
    with_session(|session| pack(session.last_conflict()).ok())
        .flatten()
        .unwrap_or_else(|| Status::InvalidArgument.code().into())
}

#[unsafe(no_mangle)]
extern "C" fn proglog_replacements(handle: i32) -> i64 {
    number(|session| session.replacements(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_set_retention(bytes_max: i64, age_max_ms: i64) -> i64 {
    number(|session| session.set_retention(bytes_max, age_max_ms))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_retain(handle: i32, how: i32) -> i32 {
    number(|session| session.retain(handle, how))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_clock_ahead(handle: i32) -> i64 {
    number(|session| session.clock_ahead(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_close_idle_files(handle: i32) -> i32 {
    status(|session| session.close_idle_files(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_last_error_fields() -> i64 {
    packed(Session::last_error_fields)
}

#[unsafe(no_mangle)]
extern "C" fn proglog_append_awaited(
    handle: i32,
    ptr: i32,
    len: i32,
    promise: i32,
    expected: i64,
) -> i64 {
    number(|session| session.append_awaited(handle, buffer(ptr, len), promise, expected))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_reserve(handle: i32, bytes: i64) -> i32 {
    status(|session| session.reserve(handle, bytes))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_read_unchecked(handle: i32, from: i64, bytes_max: i32) -> i64 {
    packed(|session| session.read_unchecked(handle, from, bytes_max))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_stop_writing(handle: i32) -> i32 {
    status(|session| session.stop_writing(handle))
}

#[unsafe(no_mangle)]
extern "C" fn proglog_repair(
    name_ptr: i32,
    name_len: i32,
    flags: i32,
    segment_bytes_max: i64,
    index_bytes_max: i64,
    record_bytes_max: i64,
    initial_offset: i64,
) -> i64 {
    let numbers = [
        segment_bytes_max,
        index_bytes_max,
        record_bytes_max,
        initial_offset,
    ];
    packed(|session| session.repair(buffer(name_ptr, name_len), flags, numbers))
}
