//! Sequences that the random runs rarely reach. Each has one interruption, which is tried before every statement of its
//! request. The model checks all commits and answers.

use super::{
    Action::{self, Close, Cut, Delete, Read, Redact},
    DAY_MS,
    Interruption::{self, Kill, LostCommits, Race},
    Run, Server,
};

const CREATE: Action = Action::Create { expires: false };
const APPEND: Action = Action::Append {
    seq: None,
    if_match: None,
};
const FORK_OF_A: Action = Action::Fork {
    source: "a",
    at: None,
};

struct Case<'a> {
    run: &'a Run,
    /// The number of statements before the interruption.
    statements: u32,
    was_interrupted: bool,
}

impl Case<'_> {
    fn send(&self, server: usize, name: &'static str, action: Action) {
        self.run.script().statements = 0;
        self.run.send(server, name, vec![action]);
    }

    fn send_interrupted(
        &mut self,
        server: usize,
        name: &'static str,
        action: Action,
        by: Interruption,
    ) {
        self.run.script().planned = Some((self.statements, by));
        self.send(server, name, action);
        self.was_interrupted = self.run.script().planned.take().is_none();
    }
}

fn check(steps: impl Fn(&mut Case<'_>)) {
    for caches_frames in [false, true] {
        let interrupts = |&statements: &u32| {
            let mut was_interrupted = false;
            let (checked, trace) = Run::execute_with(0, None, |run| {
                run.script().is_burst = false;
                (0..2).for_each(|server| run.restart_with(server, caches_frames));
                let mut case = Case {
                    run,
                    statements,
                    was_interrupted,
                };
                steps(&mut case);
                was_interrupted = case.was_interrupted;
            });
            assert!(checked.is_ok(), "{trace}\n{checked:?}");
            was_interrupted
        };
        assert!((0..).take_while(interrupts).count() > 0);
    }
}

#[test]
fn an_interrupted_redaction_spares_a_later_record_at_its_offset() {
    check(|case| {
        case.send(0, "a", CREATE);
        case.send(0, "a", APPEND);
        case.send_interrupted(0, "a", Redact(1), Kill);
        case.send(1, "a", Cut(1));
        case.send(1, "a", APPEND);
        case.send(1, "b", FORK_OF_A);
        case.send(1, "a", Delete);
        case.run.pass(&mut case.run.script(), DAY_MS);
        case.run.work(1, "tidies", Server::tidy);
    });
}

#[test]
fn a_stream_whose_deletion_is_lost_keeps_its_records() {
    for commits in 1..=4 {
        check(|case| {
            case.send(0, "a", CREATE);
            case.send(0, "b", FORK_OF_A);
            case.send_interrupted(0, "a", Delete, LostCommits(commits));
            case.send(1, "a", Read(None));
        });
    }
}

#[test]
fn a_read_that_meets_an_erasure_reports_no_empty_stream() {
    check(|case| {
        case.send(0, "a", CREATE);
        case.send(0, "b", FORK_OF_A);
        case.send_interrupted(1, "a", Read(None), Race("a", Delete));
    });
}

#[test]
fn a_redaction_reaches_a_fork_whose_deletion_was_lost() {
    for commits in 1..=4 {
        check(|case| {
            case.send(0, "a", CREATE);
            case.send(0, "b", FORK_OF_A);
            case.send_interrupted(0, "b", Delete, LostCommits(commits));
            case.send(1, "a", Redact(0));
        });
    }
}

#[test]
fn a_stream_stays_closed_if_its_closing_record_is_redacted_during_a_read() {
    for must_reload in [false, true] {
        check(|case| {
            case.send(0, "a", CREATE);
            case.send(1, "a", Read(None));
            if must_reload {
                case.send(0, "a", Redact(0));
            }
            case.send(0, "a", Close);
            case.send_interrupted(1, "a", Read(None), Race("a", Redact(1)));
        });
    }
}

#[test]
fn a_fork_that_is_cut_into_its_inherited_records_remembers_later_producers() {
    let produce = |seq| Action::Append {
        seq: Some(seq),
        if_match: None,
    };
    check(|case| {
        case.send(0, "a", CREATE);
        case.send(0, "a", APPEND);
        case.send(0, "b", FORK_OF_A);
        case.send(0, "b", Cut(1));
        case.send(0, "b", produce(0));
        case.send_interrupted(1, "b", produce(1), Race("b", Read(None)));
    });
}
