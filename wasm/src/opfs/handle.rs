//! An open file in the browser's storage.

use std::{fmt, io};

/// An open file with the functions of a browser's `FileSystemSyncAccessHandle`. Nobody else has the file open.
pub trait Handle: fmt::Debug {
    /// Returns the length of the file in bytes.
    ///
    /// # Errors
    ///
    /// The browser cannot return the length.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the file has no bytes.
    ///
    /// # Errors
    ///
    /// The browser cannot return the length.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Reads from `position` on, and returns the number of bytes read. This is 0 only at the end of the file.
    ///
    /// # Errors
    ///
    /// The bytes cannot be read.
    fn read(&self, buffer: &mut [u8], position: u64) -> io::Result<usize>;

    /// Writes at `position`, and returns the number of bytes written, which may be fewer than given. If `position` is
    /// after the end of the file, the space between is filled with zeros.
    ///
    /// # Errors
    ///
    /// The bytes cannot be written. The kind is [`io::ErrorKind::QuotaExceeded`] if there is no space.
    fn write(&self, bytes: &[u8], position: u64) -> io::Result<usize>;

    /// Shortens the file to `bytes` bytes, or extends it with zeros.
    ///
    /// # Errors
    ///
    /// The file cannot be resized. It then has either its old or its new length.
    fn truncate(&self, bytes: u64) -> io::Result<()>;

    /// Makes everything that was written durable.
    ///
    /// # Errors
    ///
    /// The flush fails. It is then unknown which of the written bytes are durable.
    fn flush(&self) -> io::Result<()>;

    /// Closes the file. No other function may be called afterwards.
    fn close(&self);
}

pub(super) fn write_all<H: Handle>(
    handle: &H,
    mut bytes: &[u8],
    mut position: u64,
) -> io::Result<()> {
    while !bytes.is_empty() {
        let written = write_some(handle, bytes, position)?;
        bytes = &bytes[written..];
        position += written as u64;
    }
    Ok(())
}

/// Writes at least one byte, and returns the number of bytes written.
pub(super) fn write_some<H: Handle>(handle: &H, bytes: &[u8], position: u64) -> io::Result<usize> {
    match at_most(handle.write(bytes, position)?, bytes.len())? {
        // A write of 0 bytes means that no space is left.
        0 => Err(io::ErrorKind::QuotaExceeded.into()),
        written => Ok(written),
    }
}

/// Like [`Handle::read`], but fails on a 0-byte read before the end of the file, which some browsers use for errors.
pub(super) fn read<H: Handle>(handle: &H, buffer: &mut [u8], position: u64) -> io::Result<usize> {
    let read = at_most(handle.read(buffer, position)?, buffer.len())?;
    if read == 0 && !buffer.is_empty() && position < handle.len()? {
        return Err(io::Error::other("the browser could not read the file"));
    }
    Ok(read)
}

/// Returns the byte count that a handle reported, or an error if it exceeds `asked`.
fn at_most(bytes: usize, asked: usize) -> io::Result<usize> {
    if bytes > asked {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(bytes)
}

/// Reads the whole file. Fails if it has more than `bytes_max` bytes.
pub(super) fn read_all<H: Handle>(handle: &H, bytes_max: u64) -> io::Result<Vec<u8>> {
    let length = handle.len()?;
    if length > bytes_max {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a file has {length} bytes, more than the {bytes_max} allowed"),
        ));
    }
    let mut bytes = Vec::new();
    let length = usize::try_from(length).map_err(|_| io::ErrorKind::OutOfMemory)?;
    bytes
        .try_reserve_exact(length)
        .map_err(|_| io::ErrorKind::OutOfMemory)?;
    bytes.resize(length, 0);
    let mut read = 0;
    while read < length {
        read += match self::read(handle, &mut bytes[read..], read as u64)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            part => part,
        };
    }
    Ok(bytes)
}
