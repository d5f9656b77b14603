//! Finds the environment variables behind options, so that errors and warnings can mention them.

use std::env;

use clap::Command;
use strsim::damerau_levenshtein as distance;

use crate::cli::cluster::Cluster;

const PREFIX: &str = "PROGLOG_";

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
    let mut words = words.iter().flat_map(|it| it.splitn(2, '='));
    words.find(|it| it.strip_prefix("--") == Some(option))?;
    Some(words.next().unwrap_or_default().to_owned())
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
        if is_read
            && words()
                .any(|it| it.strip_prefix("--") == Some(&option) || it == value && !it.is_empty())
        {
            named += &format!("; the value comes from {name}");
        }
    }
    named
}

/// Returns a warning for each unknown `PROGLOG_` variable whose name resembles an unset option of `verb`.
pub(crate) fn misspelled(verb: &Command) -> Vec<String> {
    let options: Vec<_> = verb
        .get_arguments()
        .filter_map(|it| it.get_env().and(it.get_long()))
        .collect();
    let unknown = in_force().filter(|it| !options.iter().any(|own| variable_of(own) == it.0));
    let warning = |(name, option, _): (String, String, _)| {
        let alike = options.iter().filter(|own| resembles(&option, own));
        let own = alike.min_by_key(|own| distance(&option, own))?;
        let is_given = typed(own).is_some() || env::var_os(variable_of(own)).is_some();
        (!is_given).then(|| {
            format!(
                "{name} is not a variable of the server, and has no effect; did you mean {}?",
                variable_of(own)
            )
        })
    };
    unknown.filter_map(warning).collect()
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
            ("token", "tokens"),
            ("tokenfile", "tokens"),
            ("jwt-secret", "jwt-secret-file"),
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
