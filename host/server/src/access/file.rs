//! The tokens file: one line of JSON for each token, with its hash and its rights.

use std::{
    collections::HashMap,
    fs::OpenOptions,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use hex::FromHex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{
    Caller, Right, Rights,
    caller::Anchor,
    source::{Address, Parsed, Reloaded, read_file},
};
use crate::{limits::quota::TENANT_PREFIX, sha256};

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

/// Like [`Token`], with a field for every right. Adding fields to that public type would break its users.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Line {
    name: String,
    #[serde(flatten)]
    rights: Rights,
    sha256: String,
}

type Hash = [u8; 32];

/// The valid lines of a tokens file.
#[derive(Default)]
pub(super) struct Lines {
    by_hash: HashMap<Hash, Arc<Caller>>,
    by_tenant: HashMap<Arc<str>, Vec<Arc<Caller>>>,
}

impl Lines {
    pub(super) fn open(file: PathBuf) -> Result<Arc<Reloaded<Self>>, String> {
        let parse = |bytes: &[u8], before: &Self| Ok(before.replaced_by(bytes));
        Reloaded::open(Address::file(&file), "tokens", parse)
    }

    pub(super) fn find(&self, token: &[u8]) -> Option<Arc<Caller>> {
        // The lookup's timing depends only on the hash, so it does not reveal the token.
        let hash: Hash = Sha256::digest(token).into();
        self.by_hash.get(&hash).cloned()
    }

    /// Returns all tokens of `tenant`. There are several while an operator rotates a token.
    pub(super) fn of_tenant(&self, tenant: &str) -> &[Arc<Caller>] {
        self.by_tenant.get(tenant).map_or(&[], |it| it)
    }

    /// Parses the file's new content. Revokes the tokens that are gone, have another name, or have lost a right.
    fn replaced_by(&self, bytes: &[u8]) -> Parsed<Self> {
        let (lines, flaw) = parse(bytes);
        let mut content = Self::default();
        for (hash, Line { name, rights, .. }) in lines {
            let before = self.by_hash.get(&hash).filter(|it| {
                it.name == name && (it.rights == rights || it.rights.beyond(&rights).is_none())
            });
            let caller = Caller {
                tenant: format!("{TENANT_PREFIX}{name}").into(),
                name,
                rights,
                unmet_rules: Vec::new(),
                user: None,
                expires_ms: None,
                is_fit_for_url: false,
                anchor: before.map_or_else(|| Anchor::new(hash), |it| Arc::clone(&it.anchor)),
            };
            content.by_hash.insert(hash, Arc::new(caller));
        }
        for caller in content.by_hash.values() {
            let same_name = content.by_tenant.entry(Arc::clone(&caller.tenant));
            same_name.or_default().push(Arc::clone(caller));
        }
        for (hash, old) in &self.by_hash {
            if (content.by_hash.get(hash)).is_none_or(|it| !Arc::ptr_eq(&it.anchor, &old.anchor)) {
                old.anchor.revoke();
            }
        }
        Parsed {
            count: content.by_hash.len(),
            content,
            flaw,
        }
    }
}

pub(super) fn add(
    file: &Path,
    token: &Token,
    further: &Rights,
    may_share_name: bool,
) -> Result<(), String> {
    let name = file.display();
    let bytes = match file.exists() {
        true => read_file(file, "tokens")?,
        false => Vec::new(),
    };
    let (present, flaw) = parse(&bytes);
    // Refuse a file with only invalid lines: it is probably not a tokens file.
    if let Some(flaw) = flaw.filter(|_| present.is_empty()) {
        return Err(format!("{name}, {flaw}"));
    }
    if !may_share_name && present.iter().any(|(_, other)| other.name == token.name) {
        let who = &token.name;
        return Err(format!(
            "{name} already has a token for {who}; choose another name, or replace the token: give --another, and \
             delete the old line later, which also ends its short-lived tokens"
        ));
    }
    let (token, mut rights) = (token.clone(), further.clone());
    rights.add(Right::Read, token.read);
    rights.add(Right::Append, token.append);
    rights.add(Right::Admin, token.admin);
    let line = Line {
        name: token.name,
        rights,
        sha256: token.sha256,
    };
    // An editor may have left the last line without a newline.
    let is_unfinished = bytes.last().is_some_and(|&it| it != b'\n');
    let newline = if is_unfinished { "\n" } else { "" };
    let write = || -> io::Result<()> {
        let line = serde_json::to_string(&line)?;
        match proglog::storage::FsBackend::create_file(file, 0o666) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let mut file = OpenOptions::new().create(true).append(true).open(file)?;
        file.write_all(format!("{newline}{line}\n").as_bytes())?;
        proglog::embed::system::sync_all(&file)
    };
    write().map_err(|error| format!("could not write to {name}: {error}"))
}

/// Returns the valid lines, and a message about the first invalid one.
fn parse(bytes: &[u8]) -> (Vec<(Hash, Line)>, Option<String>) {
    let (mut lines, mut flaw) = (Vec::new(), None);
    let numbered = bytes.split(|&it| it == b'\n').zip(1..);
    for (line, number) in numbered.filter(|(line, _)| !line.trim_ascii().is_empty()) {
        match parse_line(line.trim_ascii()) {
            Ok(line) => lines.push(line),
            Err(reason) => drop(flaw.get_or_insert_with(|| {
                format!(
                    "line {number}: {reason}; fix the line, or generate it with `proglog token`"
                )
            })),
        }
    }
    (lines, flaw)
}

fn parse_line(line: &[u8]) -> Result<(Hash, Line), String> {
    // Check before parsing: serde's error would quote the line, which may be a token pasted by mistake.
    if !line.starts_with(b"{") {
        return Err("it is not a JSON object".to_owned());
    }
    let line: Line = serde_json::from_slice(line).map_err(|error| {
        // Drop serde's position, whose line number is always 1.
        let reason = error.to_string();
        let reason = reason.split(" at line ").next();
        reason.unwrap_or_default().to_owned()
    })?;
    let hash = Hash::from_hex(&line.sha256).ok();
    match hash.filter(|it| hex::encode(it) == line.sha256) {
        Some(hash) => Ok((hash, line)),
        None => Err("`sha256` must be 64 lower-case hexadecimal digits".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(rights: &str) -> String {
        let sha256 = Token::hash("secret");
        format!(r#"{{"name":"till",{rights},"sha256":"{sha256}"}}"#)
    }

    #[test]
    fn a_line_that_is_wrong_is_named() {
        assert_eq!(
            Token::hash("secret"),
            "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b"
        );
        let good = line(r#""append":["orders"]"#);
        let (lines, flaw) = parse(format!("\n{good}\r\n").as_bytes());
        assert_eq!((lines.len(), flaw), (1, None));
        assert_eq!(serde_json::to_string(&lines[0].1).unwrap(), good);
        for bad in [
            b"till".to_vec(),
            b"\"secret\"".to_vec(),
            b"{\"name\":\"J\xfcrgen\"}".to_vec(),
            good.replace("append", "write").into(),
            good.replace("2b", "2B").into(),
            good.replace("5b\"", "\"").into(),
        ] {
            let (lines, flaw) = parse(&[good.as_bytes(), &bad, good.as_bytes()].join(&b'\n'));
            let flaw = flaw.unwrap();
            assert_eq!(lines.len(), 2);
            assert!(flaw.starts_with("line 2: "), "{flaw}");
            assert!(
                !flaw.contains("line 1") && !flaw.contains("secret"),
                "{flaw}"
            );
        }
    }

    #[test]
    fn a_token_is_revoked_when_it_loses_a_right_but_not_when_it_gains_one() {
        let next = |before: &Lines, rights| before.replaced_by(line(rights).as_bytes()).content;
        let first = next(&Lines::default(), r#""read":["a/b"]"#);
        let caller = first.find(b"secret").unwrap();
        let wider = next(&first, r#""admin":["a/*"]"#);
        assert!(caller.check().is_ok());
        let narrower = next(&wider, r#""read":["a/*"]"#);
        assert!(caller.check().is_err());
        assert!(narrower.find(b"secret").unwrap().check().is_ok());
    }
}
