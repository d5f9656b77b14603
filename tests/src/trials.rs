//! Creates one test for each case on each subject, named `group::case::subject`.

use std::{
    env,
    process::{Command, ExitCode},
    sync::Arc,
};

use libtest_mimic::{Arguments, Failed, Trial};

use crate::subject::{Kind, SUBJECTS, Subject};

/// A test that runs on each of several subjects.
pub struct Case {
    name: String,
    kinds: Vec<Kind>,
    needs_own_process: bool,
    body: Body,
}

type Body = Box<dyn Fn(&dyn Subject) + Send + Sync>;

impl Case {
    /// Creates a case with this name. `body` fails by panicking.
    pub fn new(
        name: impl Into<String>,
        body: impl Fn(&dyn Subject) + Send + Sync + 'static,
    ) -> Self {
        Self {
            name: name.into(),
            kinds: SUBJECTS.to_vec(),
            needs_own_process: false,
            body: Box::new(body),
        }
    }

    /// Runs the case only on subjects with a directory in the file system.
    #[must_use]
    pub fn only_on_directories(mut self) -> Self {
        self.kinds.retain(|kind| kind.open_directory().is_some());
        self
    }

    /// Runs the case only on the subjects with these names.
    #[must_use]
    pub fn only_on(mut self, names: &[&str]) -> Self {
        self.kinds.retain(|kind| names.contains(&kind.name));
        assert_eq!(self.kinds.len(), names.len(), "an unknown subject");
        self
    }

    /// Runs the case on one more subject.
    #[must_use]
    pub fn also_on(mut self, kind: Kind) -> Self {
        self.kinds.push(kind);
        self
    }

    /// Runs each test of the case in a separate process, so that it can change the limits of that process.
    #[must_use]
    pub fn in_own_process(mut self) -> Self {
        self.needs_own_process = true;
        self
    }
}

/// Creates a [`Case`] for each function, with the name of the function.
#[macro_export]
macro_rules! cases {
    ($($name:ident),* $(,)?) => { vec![$($crate::trials::Case::new(stringify!($name), $name)),*] };
}

/// Runs every case on all its subjects, with the command line options of `cargo test`. The cases come in named groups.
pub fn main(groups: impl IntoIterator<Item = (&'static str, Vec<Case>)>) -> ExitCode {
    let arguments = Arguments::from_args();
    let is_alone = arguments.exact && arguments.filter.is_some();
    let mut trials = Vec::new();
    let cases = groups
        .into_iter()
        .flat_map(|(group, cases)| cases.into_iter().map(move |case| (group, case)));
    for (group, case) in cases {
        let case = Arc::new(case);
        for &kind in &case.kinds {
            let (name, case) = (
                format!("{group}::{}::{}", case.name, kind.name),
                Arc::clone(&case),
            );
            trials.push(Trial::test(name.clone(), move || {
                if case.needs_own_process && !is_alone {
                    return run_alone(&name);
                }
                (case.body)(&*kind.subject());
                Ok(())
            }));
        }
    }
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Runs one test of this program in a new process.
fn run_alone(name: &str) -> Result<(), Failed> {
    let output = Command::new(env::current_exe()?)
        .args(["--exact", name])
        .output()?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(format!("{}\n{errors}", output.status).into())
}
