//! Knows which options and variables may have a secret, and keeps their values out of messages.

use std::{
    env,
    path::{Path, PathBuf},
};

use proglog_engine::secret;

use crate::cli::variables::{PREFIX, given, typed, variable_of};

/// The options that name a file with tokens, keys or certificates.
pub(crate) const FILE_OPTIONS: [&str; 12] = [
    "tokens",
    "jwks",
    "jwt-secret-file",
    "check-secret-file",
    "tls-cert",
    "tls-key",
    "tls-client-ca",
    "nats-credentials",
    "nats-ca",
    "nats-cert",
    "nats-key",
    "postgres-password-file",
];
/// Shorter words are not hidden, because they also occur in the text around them.
const HIDDEN_BYTES_MIN: usize = 8;
/// Any variable may have a misplaced token if it has this many characters of base64 in a row.
const TOKEN_BYTES_MIN: usize = 24;

/// Returns the path for one of the [`FILE_OPTIONS`] whose value comes from a variable: see [`secret`].
pub(crate) fn path_of(option: &str) -> Option<PathBuf> {
    let variable = variable_of(option);
    let is_needed = match option {
        "jwt-secret-file" => given("jwt-issuer").is_some() && given("jwks").is_none(),
        "check-secret-file" => given("check").is_some(),
        _ => false,
    };
    match env::var(&variable) {
        _ if typed(option).is_some() || !FILE_OPTIONS.contains(&option) => None,
        Err(env::VarError::NotPresent) if is_needed => {
            secret::of_variable(variable.strip_suffix("_FILE")?)
        }
        Ok(url)
            if option == "jwks" && url.contains("://") && !url.trim_start().starts_with('{') =>
        {
            None
        }
        Ok(value) if !value.is_empty() || option == "jwks" => secret::of_variable(&variable),
        _ => None,
    }
}

/// Replaces what may be a secret in the wrong place: given for the name of its file, or in another option's variable.
pub(crate) fn hidden(message: &str) -> String {
    let variables = env::vars_os().filter(|it| {
        it.0.to_str()
            .is_some_and(|it| it.starts_with(PREFIX) && it != "PROGLOG_DIR")
    });
    let values = variables
        .filter_map(|it| it.1.into_string().ok())
        .filter(|it| has_token(it));
    let mut message = message.to_owned();
    for value in values.chain(FILE_OPTIONS.into_iter().filter_map(typed)) {
        for word in value.split(|it: char| it.is_whitespace() || it == ',') {
            if word.len() >= HIDDEN_BYTES_MIN && message.contains(word) && !is_place(&value) {
                message = message.replace(word, "…");
            }
        }
    }
    message
}

fn has_token(value: &str) -> bool {
    let mut runs = value.split(|it: char| !it.is_ascii_alphanumeric() && !"+/-_".contains(it));
    runs.any(|it| it.len() >= TOKEN_BYTES_MIN) || value.contains("password=")
}

/// Returns whether a value is a URL, a file's usual name, or a path that begins in an existing directory.
fn is_place(value: &str) -> bool {
    let path = Path::new(value);
    value.contains("://")
        || path.extension().is_some_and(|it| {
            ["pem", "crt", "key", "json", "creds", "txt"]
                .iter()
                .any(|known| it == *known)
        })
        || path
            .ancestors()
            .any(|it| it.parent().is_some() && it.exists())
}
