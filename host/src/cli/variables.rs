//! Finds the environment variables behind options, so that errors and warnings can mention them.

use std::env;

use clap::Command;
use strsim::damerau_levenshtein as distance;

use crate::cli::cluster::Cluster;

pub(crate) const PREFIX: &str = "PROGLOG_";
/// The options that only tune a server. No default of theirs opens it, or decides where and how long records are kept.
const TUNING: &str = "log-format log-level cache-seconds catch-up-bytes-max body-bytes-max header-bytes-max readers-max \
                      memory-max descriptors-max postgres-timeout postgres-connections nats-timeout nats-cache-bytes";
/// The variables that are no options: secrets, and those of clients and of the build.
const OTHERS: &str = "jwt-secret check-secret token url ca cert key bin modules modules-bin seed test-file test-seconds-max";

/// Returns the environment variable for `option`: `memory-max` gives `PROGLOG_MEMORY_MAX`.
pub(crate) fn variable_of(option: &str) -> String {
    format!("{PREFIX}{}", option.replace('-', "_").to_uppercase())
}

pub(crate) fn arguments() -> Vec<String> {
    env::args_os()
        .map(|it| it.to_string_lossy().into_owned())
        .collect()
}

pub(crate) fn is_server() -> bool {
    env::args_os().nth(1).is_some_and(|it| it == "serve")
}

/// Returns the word after `--option` on the command line, or "" if nothing follows. `None` if the option is absent.
pub(crate) fn typed(option: &str) -> Option<String> {
    let words = arguments();
    let mut words = words.iter().flat_map(|it| {
        let is_option = it.starts_with("--") && !it.starts_with("---");
        it.splitn(if is_option { 2 } else { 1 }, '=')
    });
    words.find(|it| it.strip_prefix("--") == Some(option))?;
    Some(words.next().unwrap_or_default().to_owned())
}

/// Returns the name by which an option is given: its own, or its variable's.
pub(crate) fn given(option: &str) -> Option<String> {
    let variable = Some(variable_of(option)).filter(|it| env::var_os(it).is_some());
    typed(option).map(|_| format!("--{option}")).or(variable)
}

/// Returns whether an option's value is an empty variable.
pub(crate) fn is_empty(option: &str) -> bool {
    env::var_os(variable_of(option)).is_some_and(|it| it.is_empty()) && typed(option).is_none()
}

/// Returns whether an option's variable is empty, and may be. Any other could be a secret that is missing.
pub(crate) fn counts_as_unset(option: &str) -> bool {
    TUNING.split(' ').any(|it| it == option) && is_empty(option)
}

/// Returns the end of an error message about an empty variable.
pub(crate) fn empty_advice(name: &str) -> String {
    format!("; {name} is empty: give it a value, or remove it")
}

/// Returns the name, option and value of each `PROGLOG_` variable that the command line does not override.
fn in_force() -> impl Iterator<Item = (String, String, String)> {
    env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        let option = name
            .to_uppercase()
            .strip_prefix(PREFIX)?
            .replace('_', "-")
            .to_lowercase();
        typed(&option)
            .is_none()
            .then(|| (name, option, value.to_string_lossy().into_owned()))
    })
}

/// If `message` mentions an option or value that came from an environment variable, appends that variable's name.
pub(crate) fn with_variables(message: &str) -> String {
    let words = || {
        message
            .split([' ', '\'', '`', ';', ','])
            .map(|it| it.trim_end_matches(':'))
    };
    let mut named = message.to_owned();
    for (name, option, value) in in_force().filter(|it| !message.contains(&it.0)) {
        let is_read = is_server()
            || Cluster::of_option(&option).is_some()
            || matches!(&*option, "ca" | "cert" | "key");
        // Other commands print many offsets and counts, which a number matches by chance.
        let is_telling = !value.is_empty() && (is_server() || value.parse::<u64>().is_err());
        if is_read
            && words().any(|it| it.strip_prefix("--") == Some(&option) || it == value && is_telling)
        {
            named += &match value.is_empty() {
                true => empty_advice(&name),
                false => format!("; the value comes from {name}"),
            };
        }
    }
    named
}

/// Returns each `PROGLOG_` variable that `verb` does not read, and any unset one that it resembles.
pub(crate) fn unknown(verb: &Command) -> Vec<(String, Option<String>)> {
    let options = Vec::from_iter(
        verb.get_arguments()
            .filter_map(|it| it.get_long())
            .filter(|it| *it != "help"),
    );
    let is_known = |name: &str| {
        options
            .iter()
            .copied()
            .chain(OTHERS.split(' '))
            .any(|it| variable_of(it) == name)
    };
    // Kubernetes sets these for each service whose name begins with `proglog`.
    let is_of_service = |name: &str, value: &str| {
        name.contains("_SERVICE_") || name.contains("_PORT_") || value.starts_with("tcp://")
    };
    let meant = |option: &str| {
        let own = match option {
            "postgres-password" => return Some("PGPASSWORD".to_owned()),
            "host" | "port" => "listen",
            _ => options
                .iter()
                .copied()
                .filter(|own| resembles(option, own))
                .min_by_key(|own| distance(option, own))?,
        };
        given(own).is_none().then(|| variable_of(own))
    };
    let unknown = in_force().filter(|it| !is_known(&it.0) && !is_of_service(&it.0, &it.2));
    unknown
        .map(|(name, option, _)| (name, meant(&option)))
        .collect()
}

/// Returns whether `name` looks like a misspelling of `option`: a typo, different word endings, or reordered, extra or
/// missing words.
fn resembles(name: &str, option: &str) -> bool {
    let is_alike = |one: &str, two: &str| {
        one.len().min(two.len()) > 1
            && (one.starts_with(two)
                || two.starts_with(one)
                || one.get(..5).is_some_and(|it| two.starts_with(it))
                || one.len() > 3 && distance(one, two) < 2)
    };
    let has_words = |all: &str, of: &str| {
        of.split('-')
            .all(|word| all.split('-').any(|it| is_alike(it, word)))
    };
    distance(name, option) <= option.len().min(8) / 3
        || has_words(name, option)
        || has_words(option, name) && (name.contains('-') || option.starts_with(name))
}

#[cfg(test)]
mod tests {
    use super::resembles;

    #[test]
    fn near_names_resemble_an_option_and_those_of_kubernetes_do_not() {
        for (name, option) in [
            ("tokens-file", "tokens"),
            ("tokenfile", "tokens"),
            ("jwt-secrets", "jwt-secret-file"),
            ("max-memory", "memory-max"),
            ("allowed-origins", "allow-origin"),
            ("loglevel", "log-level"),
            ("data-dir", "dir"),
        ] {
            assert!(resembles(name, option), "{name}");
        }
        for name in ["port", "service-host", "port-8080-tcp-addr", "url", "key"] {
            for option in ["dir", "allow-host", "nats-url", "tls-key", "join", "listen"] {
                assert!(!resembles(name, option), "{name} {option}");
            }
        }
    }
}
