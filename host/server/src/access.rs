//! The tokens of a server, and their rights.

mod caller;

use std::{
    collections::HashMap,
    fmt::Write as _,
    fs::{File, OpenOptions},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, RwLock},
};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

pub(crate) use self::caller::{Caller, while_valid};

/// A permission to use a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    Read,
    Append,
    /// Includes the other rights, and allows creation and deletion.
    Admin,
}

/// A log of the server.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LogName<'a> {
    /// The log at `/`.
    Root,
    Stream(&'a str),
}

/// One line of a tokens file: a token's hash and, for each right, the logs that the right applies to.
///
/// Each entry is a stream's name or a pattern. `orders/*` means all streams whose names begin with `orders/`, `/` means
/// the log at `/`, and `*` means all logs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// The name of the token's owner, shown in error messages.
    pub name: String,
    /// The logs that the token may read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub read: Vec<String>,
    /// The logs that the token may append to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub append: Vec<String>,
    /// The logs that the token may read, append to, create and delete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub admin: Vec<String>,
    /// The SHA-256 of the token, as 64 lower-case hexadecimal digits.
    pub sha256: String,
}

impl Token {
    /// Returns the hash of a token for [`sha256`](Self::sha256).
    #[must_use]
    pub fn hash(token: &str) -> String {
        sha256(token.as_bytes())
    }
}

/// For each right, the patterns of the logs that it applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Rights {
    read: Vec<String>,
    append: Vec<String>,
    admin: Vec<String>,
}

impl Rights {
    fn allow(&self, right: Right, log: LogName<'_>) -> bool {
        let given = match right {
            Right::Read => &self.read,
            Right::Append => &self.append,
            Right::Admin => &self.admin,
        };
        let mut patterns = given.iter().chain(&self.admin);
        patterns.any(|pattern| covers(pattern, log))
    }

    fn mention(&self, stream: &str) -> bool {
        let mut patterns = self.read.iter().chain(&self.append).chain(&self.admin);
        patterns.any(|pattern| covers(pattern, LogName::Stream(stream)))
    }
}

/// Returns the SHA-256 of some bytes, as hexadecimal digits.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    let digest = Sha256::digest(bytes);
    digest.iter().fold(String::new(), |mut digits, byte| {
        let _ = write!(digits, "{byte:02x}");
        digits
    })
}

fn covers(pattern: &str, log: LogName<'_>) -> bool {
    match (log, pattern.strip_suffix('*')) {
        (LogName::Root, _) => matches!(pattern, "/" | "*"),
        (LogName::Stream(name), Some(prefix)) => name.starts_with(prefix),
        (LogName::Stream(name), None) => name == pattern && name != "/",
    }
}

/// The tokens that a server accepts, loaded from a file with one line of JSON per [`Token`].
#[derive(Debug)]
pub struct Tokens {
    file: PathBuf,
    loaded: RwLock<LoadedTokens>,
}

#[derive(Debug)]
struct LoadedTokens {
    by_hash: HashMap<String, Arc<Caller>>,
    /// The text of the file when it was last read, or why it could not be read.
    text: Result<String, String>,
}

/// The largest size of a tokens file, in bytes.
const FILE_BYTES_MAX: u64 = 16 << 20;

impl Tokens {
    /// Reads a tokens file.
    ///
    /// # Errors
    ///
    /// Returns a message if the file cannot be read, or if a line is invalid.
    pub fn open(file: PathBuf) -> Result<Self, String> {
        let text = read(&file)?;
        let tokens = parse(&text).collect::<Result<_, _>>();
        let tokens = tokens.map_err(|error| format!("{}, {error}", file.display()))?;
        let by_hash = index(tokens, &HashMap::new());
        let text = Ok(text);
        let loaded = RwLock::new(LoadedTokens { by_hash, text });
        Ok(Self { file, loaded })
    }

    /// Reads the file again. If the file has changed, returns a message for the operator. Invalid lines give no rights.
    /// If the file cannot be read at all, the earlier tokens stay valid, because an editor may be replacing the file.
    pub fn reload(&self) -> Option<String> {
        let text = read(&self.file);
        let mut loaded = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
        if text == loaded.text {
            return None;
        }
        let message = match &text {
            Ok(text) => {
                let (tokens, errors): (Vec<_>, Vec<_>) = parse(text).partition(Result::is_ok);
                loaded.by_hash = index(tokens.into_iter().flatten().collect(), &loaded.by_hash);
                let (name, count) = (self.file.display(), loaded.by_hash.len());
                match errors.into_iter().find_map(Result::err) {
                    None => format!("read {name} again: {count} tokens are valid"),
                    Some(error) => format!("{name}, {error}; {count} tokens are valid"),
                }
            }
            Err(error) => format!("{error}; the previous tokens remain valid"),
        };
        loaded.text = text;
        Some(message)
    }

    pub(crate) fn find(&self, token: &str) -> Option<Arc<Caller>> {
        // The lookup's timing depends only on the hash, so it does not reveal the token.
        let sha256 = Token::hash(token);
        let loaded = self.loaded.read().unwrap_or_else(PoisonError::into_inner);
        loaded.by_hash.get(&sha256).cloned()
    }

    /// Adds a line to a tokens file, and creates the file if it is missing.
    ///
    /// # Errors
    ///
    /// Returns a message if the file has an invalid line or a token of the same name, or cannot be read or written.
    pub fn add(file: &Path, token: &Token) -> Result<(), String> {
        let name = file.display();
        let text = if file.exists() {
            read(file)?
        } else {
            String::new()
        };
        let present: Result<Vec<Token>, _> = parse(&text).collect();
        let present = present.map_err(|error| format!("{name}, {error}"))?;
        if present.iter().any(|other| other.name == token.name) {
            let who = &token.name;
            return Err(format!(
                "{name} already has a token for {who}; delete its line first, or choose another name"
            ));
        }
        // An editor may have left the last line without a newline.
        let is_unfinished = !text.is_empty() && !text.ends_with('\n');
        let newline = if is_unfinished { "\n" } else { "" };
        let write = || -> io::Result<()> {
            let line = serde_json::to_string(token)?;
            let mut file = OpenOptions::new().create(true).append(true).open(file)?;
            file.write_all(format!("{newline}{line}\n").as_bytes())?;
            file.sync_all()
        };
        write().map_err(|error| format!("could not write to {name}: {error}"))
    }
}

/// Indexes tokens by their hashes. Revokes those of `before` that are gone or have other rights.
fn index(
    tokens: Vec<Token>,
    before: &HashMap<String, Arc<Caller>>,
) -> HashMap<String, Arc<Caller>> {
    let entry = |token: Token| {
        let rights = Rights {
            read: token.read,
            append: token.append,
            admin: token.admin,
        };
        let same = before.get(&token.sha256).filter(|it| it.rights == rights);
        let caller = Caller {
            tenant: format!("token:{}", token.name).into(),
            name: token.name,
            revocation: same
                .map(|it| Arc::clone(&it.revocation))
                .unwrap_or_default(),
            rights,
            user: None,
            expires_ms: None,
        };
        (token.sha256, Arc::new(caller))
    };
    let now: HashMap<_, _> = tokens.into_iter().map(entry).collect();
    for (sha256, old) in before {
        if now.get(sha256).is_none_or(|it| it.rights != old.rights) {
            old.revocation.revoke();
        }
    }
    now
}

fn read(file: &Path) -> Result<String, String> {
    let mut text = String::new();
    let read =
        File::open(file).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
    let name = file.display();
    match read {
        Ok(bytes) if bytes as u64 > FILE_BYTES_MAX => Err(format!(
            "{name} is larger than 16 MiB; use a file created by `proglog token`"
        )),
        Ok(_) => Ok(text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(format!(
            "could not read the tokens in {name}: {error}; create the file with `proglog token`"
        )),
        Err(error) => Err(format!("could not read the tokens in {name}: {error}")),
    }
}

/// Parses the lines of a tokens file. Each error message includes the line number.
fn parse(text: &str) -> impl Iterator<Item = Result<Token, String>> {
    let lines = text.lines().zip(1..);
    let lines = lines.filter(|(line, _)| !line.trim().is_empty());
    lines.map(|(line, number)| {
        let is_digit = |digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
        let reason = match serde_json::from_str::<Token>(line) {
            Ok(token) if token.sha256.len() == 64 && token.sha256.bytes().all(is_digit) => {
                return Ok(token);
            }
            Ok(_) => "`sha256` must be 64 lower-case hexadecimal digits".to_owned(),
            Err(error) => error.to_string(),
        };
        // Drop serde's position, whose line number is always 1.
        let reason = reason.split(" at line ").next().unwrap_or_default();
        Err(format!(
            "line {number}: {reason}; fix the line, or generate it with `proglog token`"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_covers_a_name_a_prefix_or_everything() {
        let orders = LogName::Stream("shop/orders");
        for (pattern, own, stream) in [
            ("*", true, true),
            ("/", true, false),
            ("shop/orders", false, true),
            ("shop/*", false, true),
            ("shop", false, false),
            ("shop/orders/*", false, false),
            ("", false, false),
        ] {
            assert_eq!(covers(pattern, LogName::Root), own, "{pattern}");
            assert_eq!(covers(pattern, orders), stream, "{pattern}");
        }
        assert!(!covers("/", LogName::Stream("/")));
    }

    #[test]
    fn a_line_that_is_wrong_is_named() {
        let sha256 = Token::hash("secret");
        assert_eq!(
            sha256,
            "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b"
        );
        let good = format!(r#"{{"name":"till","append":["orders"],"sha256":"{sha256}"}}"#);
        assert!(parse(&format!("\n{good}\n")).eq([Ok(serde_json::from_str(&good).unwrap())]));
        for bad in [
            "till".to_owned(),
            good.replace("append", "write"),
            good.replace("2b", "2B"),
        ] {
            let text = format!("{good}\n{bad}");
            let error = parse(&text).last().unwrap().unwrap_err();
            assert!(
                error.starts_with("line 2: ") && !error.contains("line 1"),
                "{error}"
            );
        }
    }
}
