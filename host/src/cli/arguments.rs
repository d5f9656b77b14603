//! Prepares the arguments for the parser: removes the spaces from lists, and replaces secrets by their variables' names.

use std::{env, ffi::OsString};

use clap::Command;

use crate::cli::{secrets, system::without_device, variables::typed};

/// Returns the program's arguments. A variable whose value needs a change becomes an option.
pub(crate) fn prepared(command: &Command) -> Vec<OsString> {
    let mut words = Vec::from_iter(env::args_os().map(without_device));
    let Some(verb) = words.get(1).and_then(|it| command.find_subcommand(it)) else {
        return words;
    };
    for option in verb.get_arguments() {
        let Some((name, variable)) = option.get_long().zip(option.get_env()) else {
            continue;
        };
        let mut value = secrets::path_of(name).map(|it| it.display().to_string());
        if option.get_value_delimiter().is_some() {
            tidy_typed(name, &mut words);
            value = env::var(variable)
                .ok()
                .filter(|_| typed(name).is_none())
                .map(|it| tidy(name, &it));
        }
        words.splice(2..2, value.map(|it| format!("--{name}={it}").into()));
    }
    words
}

fn tidy_typed(option: &str, words: &mut [OsString]) {
    let (flag, mut is_value) = (format!("--{option}"), false);
    for word in words {
        match word.to_str().map(|it| (it, it.split_once('='))) {
            Some((list, _)) if is_value => *word = tidy(option, list).into(),
            Some((_, Some((name, list)))) if name == flag => {
                *word = format!("{flag}={}", tidy(option, list)).into()
            }
            _ => {}
        }
        is_value = *word == *flag;
    }
}

/// Returns a list with only commas between its items. A stream's name may have spaces, but a pattern ends at its `*`.
fn tidy(option: &str, list: &str) -> String {
    let list = match option {
        "allow-origin" | "allow-host" | "nats-monitor" => list.replace(' ', ","),
        "stream-retain-bytes" | "stream-retain-age" | "check" => {
            list.replace(" =", "=").replace("= ", "=")
        }
        _ => list.replace("* ", "*,"),
    };
    Vec::from_iter(
        list.split([',', '\n'])
            .map(str::trim)
            .filter(|it| !it.is_empty()),
    )
    .join(",")
}
