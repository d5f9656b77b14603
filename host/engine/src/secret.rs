//! Reads tokens, keys and certificates from a file, or from an environment variable.
//!
//! The path `$NAME` stands for the variable of that name. So a message that shows the path never shows the secret.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use serde_json::{Deserializer, Value};

const PEM: &str = "-----BEGIN";
const KEY_CHARS_MIN: usize = 64;

/// Returns the path that stands for a variable, or else the existing file that it names. `None` if it is not set.
pub fn of_variable(name: &str) -> Option<PathBuf> {
    let file = PathBuf::from(env::var_os(name)?);
    Some(match file.exists() && !is_plain(name) {
        true => file,
        false => format!("${name}").into(),
    })
}

/// If `value` is no path, but the PEM text of a variable, returns the path that stands for that variable.
pub fn of_pem(value: &str) -> Option<PathBuf> {
    // A key may also have lost its first line, or be wrapped in base64, which has no dots.
    let is_key = value.contains(PEM)
        || value.len() >= KEY_CHARS_MIN && !value.contains('.') && !Path::new(value).exists();
    let (name, _) = env::vars_os().find(|it| it.1 == value && is_key)?;
    of_variable(name.to_str()?)
}

/// Reads a file, or the variable that the path stands for.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_variable(path).unwrap_or_else(|| fs::read(path))
}

/// Returns `None` unless the path stands for a variable. That has the content, or the name of a file.
pub fn read_variable(path: &Path) -> Option<io::Result<Vec<u8>>> {
    let name = path.to_str()?.strip_prefix('$')?;
    let value = env::var(name).ok()?;
    let explain = |error: io::Error| {
        let message =
            format!("its value is neither a readable file ({error}) nor a file's content");
        io::Error::new(error.kind(), message)
    };
    // Many platforms keep a variable on one line, so restore the line breaks.
    Some(if is_plain(name) {
        Ok(value.into())
    } else if value.contains(PEM) {
        Ok(value.replace("\\n", "\n").into())
    } else if value.trim_start().starts_with('{') {
        let objects = Deserializer::from_str(&value).into_iter::<Value>();
        let lines: Result<String, _> = objects.map(|it| it.map(|it| format!("{it}\n"))).collect();
        Ok(lines.unwrap_or(value).into())
    } else {
        fs::read(value).map_err(explain)
    })
}

/// Returns whether a variable always has the secret itself, because that looks like the name of a file.
fn is_plain(name: &str) -> bool {
    name.ends_with("_SECRET")
}
