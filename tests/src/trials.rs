//! Creates one test for each case on each subject, named `group::case::subject`.

use std::{process::ExitCode, sync::Arc};

use libtest_mimic::{Arguments, Trial};

use crate::subject::{Kind, SUBJECTS, Subject};

/// A test that runs on each of several subjects.
pub struct Case {
    name: String,
    on_directories: bool,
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
            on_directories: false,
            body: Box::new(body),
        }
    }

    /// Runs the case only on subjects with a directory in the file system.
    #[must_use]
    pub fn only_on_directories(mut self) -> Self {
        self.on_directories = true;
        self
    }

    fn runs_on(&self, kind: &Kind) -> bool {
        !self.on_directories || kind.open_directory().is_some()
    }
}

/// Creates a [`Case`] for each function, with the name of the function.
#[macro_export]
macro_rules! cases {
    ($($name:ident),* $(,)?) => { vec![$($crate::trials::Case::new(stringify!($name), $name)),*] };
}

/// Runs every case on all its subjects, with the command line options of `cargo test`. The cases come in named groups.
#[must_use]
pub fn main(groups: impl IntoIterator<Item = (&'static str, Vec<Case>)>) -> ExitCode {
    let mut trials = Vec::new();
    let cases = groups
        .into_iter()
        .flat_map(|(group, cases)| cases.into_iter().map(move |case| (group, case)));
    for (group, case) in cases {
        let case = Arc::new(case);
        for kind in SUBJECTS.iter().filter(|kind| case.runs_on(kind)) {
            let (name, case) = (
                format!("{group}::{}::{}", case.name, kind.name),
                Arc::clone(&case),
            );
            trials.push(Trial::test(name, move || {
                (case.body)(&*kind.subject());
                Ok(())
            }));
        }
    }
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}
