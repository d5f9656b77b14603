//! Makes calls that change files fail, by replacing functions of the C library in this process.
#![allow(unsafe_code, reason = "replaces functions of the C library")]

use std::{
    ffi::{c_char, c_int, c_void},
    ops::Range,
    sync::Mutex,
};

use proglog_engine::lock;

/// The number of calls so far, and the numbers of those that fail.
static CALLS: Mutex<(u64, Range<u64>)> = Mutex::new((0, 0..0));

/// Runs `work`, and fails its changes with these numbers. Also returns whether it has reached the first of them.
pub(crate) fn failing<T>(numbers: Range<u64>, work: impl FnOnce() -> T) -> (T, bool) {
    let first = numbers.start;
    *lock(&CALLS) = (0, numbers);
    let result = work();
    let (count, _) = std::mem::take(&mut *lock(&CALLS));
    (result, count > first)
}

unsafe extern "C" {
    safe fn __errno_location() -> *mut c_int;
    fn dlsym(handle: isize, name: *const c_char) -> *const c_void;
}

/// Counts a call, and sets `errno` if it fails.
fn fails() -> bool {
    let (count, numbers) = &mut *lock(&CALLS);
    let fails = numbers.contains(count);
    *count += 1;
    if fails {
        // SAFETY: the C library returns a valid pointer to this thread's `errno`.
        unsafe { *__errno_location() = rustix::io::Errno::IO.raw_os_error() };
    }
    fails
}

macro_rules! replace {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty, if $is_change:expr;)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            const RTLD_NEXT: isize = -1;
            type Replaced = unsafe extern "C" fn($($type),*) -> $result;
            if $is_change && fails() {
                return -1;
            }
            // SAFETY: the C library's function has this type, and gets the caller's arguments.
            unsafe {
                let found = dlsym(RTLD_NEXT, concat!(stringify!($name), "\0").as_ptr().cast());
                std::mem::transmute::<*const c_void, Replaced>(found)($($argument),*)
            }
        }
    )*};
}

type Name = *const c_char;
const O_CREAT: c_int = rustix::fs::OFlags::CREATE.bits().cast_signed();

replace! {
    fn open64(path: Name, flags: c_int, mode: u32) -> c_int, if flags & O_CREAT != 0;
    fn write(file: c_int, bytes: *const c_void, count: usize) -> isize, if file > 2;
    fn pwrite64(file: c_int, bytes: *const c_void, count: usize, at: i64) -> isize, if true;
    fn ftruncate64(file: c_int, bytes: i64) -> c_int, if true;
    fn mkdir(path: Name, mode: u32) -> c_int, if true;
    fn rmdir(path: Name) -> c_int, if true;
    fn rename(from: Name, to: Name) -> c_int, if true;
    fn unlink(path: Name) -> c_int, if true;
    fn unlinkat(directory: c_int, path: Name, flags: c_int) -> c_int, if true;
    fn linkat(old: c_int, from: Name, new: c_int, to: Name, flags: c_int) -> c_int, if true;
}

/// Syncs nothing, to save time. The server's simulator tests power cuts.
#[unsafe(no_mangle)]
extern "C" fn fsync(_file: c_int) -> c_int {
    -c_int::from(fails())
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    fsync(file)
}
