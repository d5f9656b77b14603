//! `proglog completions`

use std::{
    io::{self, Write},
    process::ExitCode,
};

use clap::{Args, Command};
use clap_complete::{Shell, generate};

use crate::cli::failure::Done;

/// A bash wrapper that drops option suggestions for an empty word, so that bash completes file names instead. The
/// function that clap generates would suggest only options.
const BASH_FILES: &str = r#"
_proglog_or_files() {
    _proglog "$@"
    if [[ -z $2 ]]; then
        local word words=("${COMPREPLY[@]}")
        COMPREPLY=()
        for word in "${words[@]}"; do
            [[ $word == -* ]] || COMPREPLY+=("$word")
        done
    fi
}
"#;

/// Print a completion script for your shell
///
/// Save the script where your shell looks for completions, or source it. After an update of proglog, print it again.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog completions bash > ~/.local/share/bash-completion/completions/proglog
  proglog completions zsh > ~/.zfunc/_proglog    # in a directory of $fpath
  proglog completions fish > ~/.config/fish/completions/proglog.fish
  source <(proglog completions bash)             # for the current shell only")]
pub(crate) struct Completions {
    /// Shell to print the script for
    #[arg(value_enum)]
    shell: Shell,
}

impl Completions {
    pub(crate) fn run(&self, mut command: Command) -> Done {
        // Write to memory first, because `generate` panics if a write fails.
        let mut script = Vec::new();
        generate(self.shell, &mut command, "proglog", &mut script);
        if self.shell == Shell::Bash {
            let with_files = "complete -F _proglog_or_files ";
            let generated = String::from_utf8_lossy(&script);
            script = generated
                .replace("complete -F _proglog ", with_files)
                .into();
            script.extend_from_slice(BASH_FILES.as_bytes());
        }
        io::stdout().write_all(&script)?;
        Ok(ExitCode::SUCCESS)
    }
}
