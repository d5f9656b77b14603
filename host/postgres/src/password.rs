//! Finds the password for a new connection.

use std::{fs, path::Path};

use proglog_engine::{Result, failed, secret};

use crate::{
    PostgresOptions,
    parameters::{Parameters, user_file},
};

/// `key` has the host, the port, the database and the user.
pub(crate) fn find(
    options: &PostgresOptions,
    parameters: &Parameters,
    key: [&str; 4],
) -> Result<Option<Vec<u8>>> {
    if let Some(file) = &options.password_file {
        let content = secret::read(file).map_err(|error| failed("read", file, &error))?;
        return Ok(lines(&content).next().map(<[u8]>::to_vec));
    } else if let Some(password) = parameters.bytes("password") {
        return Ok(Some(password.to_vec()));
    }
    let file = (parameters.path("passfile")).or_else(|| user_file(".pgpass", "pgpass.conf"));
    let content = file
        .filter(|it| is_private(it))
        .and_then(|it| fs::read(it).ok());
    Ok(lines(&content.unwrap_or_default()).find_map(|line| password_in(line, key)))
}

fn lines(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    content.split(|it| b"\r\n".contains(it))
}

/// Returns the password of a line `HOST:PORT:DATABASE:USER:PASSWORD`, if the other fields match `key` or are `*`.
fn password_in(line: &[u8], key: [&str; 4]) -> Option<Vec<u8>> {
    let mut bytes = line.iter();
    let mut field = || {
        let (is_any, mut text) = (bytes.as_slice().starts_with(b"*:"), Vec::new());
        while let Some(&byte) = bytes.next().filter(|it| **it != b':') {
            text.push(if byte == b'\\' {
                *bytes.next().unwrap_or(&byte)
            } else {
                byte
            });
        }
        (text, is_any)
    };
    let is_match = key.iter().all(|wanted| {
        let (text, is_any) = field();
        is_any || text == wanted.as_bytes()
    });
    is_match.then(|| field().0)
}

/// Like libpq, ignores a file that other users may read.
#[cfg(unix)]
fn is_private(file: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    fs::metadata(file).is_ok_and(|it| it.mode().trailing_zeros() >= 6)
}

#[cfg(not(unix))]
fn is_private(_: &Path) -> bool {
    true
}
