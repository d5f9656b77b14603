//! Sequences that the search rarely reaches.

use super::{
    run,
    step::{
        Step::{self, CatchUp, Destroy, KillFollower, Replace, Round, Store, Write, WriteLate},
        Stop,
    },
    writer::{Scheme, Setup},
};

/// After a rotation, the file has only its banner, with which all its parts begin.
const COPIED: Setup = Setup {
    scheme: Scheme::Copied,
    compression_delay: None,
    keeps_times: true,
    has_banner: true,
};
/// After a rotation, the file is empty.
const DEPLOYED: Setup = Setup {
    scheme: Scheme::Deployment,
    has_banner: false,
    ..COPIED
};

const ROTATE: Step = Step::Rotate {
    reopens_late: false,
};
const MOVE: Step = Step::Move { rolls_back: false };
const ROLL_BACK: Step = Step::Move { rolls_back: true };

fn write() -> Step {
    Write {
        line_bytes: vec![10],
        adds_half_line: false,
    }
}

/// Runs the steps with a follower that closes its file after each round, and with one that keeps it open.
fn check(setup: Setup, steps: &[Step]) {
    for descriptors in [0, 2] {
        run(&[setup], true, |world| {
            world.descriptors = descriptors;
            for step in steps {
                world.step(0, step);
            }
        });
    }
}

#[test]
fn a_file_that_is_truncated_refilled_and_replaced_loses_no_line() {
    for keeps_backup in [false, true] {
        let replace = Replace { keeps_backup };
        check(COPIED, &[ROTATE, CatchUp, ROTATE, write(), replace]);
    }
}

#[test]
fn a_copy_is_finished_although_it_begins_with_all_of_the_replaced_file() {
    for keeps_backup in [false, true] {
        let replace = Replace { keeps_backup };
        // The first round finishes the rotated part, and the second stops in the middle of the new banner.
        check(COPIED, &[CatchUp, ROTATE, Round, Round, ROTATE, replace]);
    }
}

#[test]
fn another_programs_file_with_the_same_first_line_is_not_taken_for_a_copy() {
    let setup = Setup {
        scheme: Scheme::Rising,
        compression_delay: Some(0),
        ..COPIED
    };
    let replace = Replace {
        keeps_backup: false,
    };
    check(setup, &[ROTATE, CatchUp, write(), replace]);
}

#[test]
fn a_release_of_which_only_rotated_parts_were_read_is_finished_after_a_rollback() {
    check(
        DEPLOYED,
        &[CatchUp, MOVE, ROTATE, CatchUp, Store, ROLL_BACK],
    );
}

#[test]
fn a_file_that_is_copied_and_truncated_after_its_directory_has_moved_is_still_read() {
    check(COPIED, &[ROTATE, CatchUp, Store, MOVE, ROTATE]);
}

#[test]
fn a_release_that_was_read_is_not_read_again_after_a_rollback_and_a_kill() {
    let kill = KillFollower(Stop::Nowhere);
    check(
        DEPLOYED,
        &[MOVE, CatchUp, Store, ROLL_BACK, ROTATE, CatchUp, kill],
    );
}

#[test]
fn a_release_is_finished_although_the_next_one_has_a_part_from_between_its_own() {
    check(
        DEPLOYED,
        &[
            CatchUp,
            MOVE,
            ROTATE,
            write(),
            CatchUp,
            Store,
            ROLL_BACK,
            ROTATE,
            CatchUp,
            Store,
            ROLL_BACK,
        ],
    );
}

#[test]
fn a_note_tells_of_a_release_that_is_emptied_and_rotated_unread_after_a_rollback() {
    let empty = Destroy { deletes: false };
    run(&[DEPLOYED], false, |world| {
        for step in [CatchUp, MOVE, CatchUp, Store, ROLL_BACK, empty, ROTATE] {
            world.step(0, &step);
        }
        world.writers[0].finish();
        world.catch_up();
        let is_noted = |it: &String| it.contains("its lines are missing");
        assert!(world.notes.iter().any(is_noted), "{:?}", world.notes);
    });
}

#[test]
fn late_lines_are_found_in_a_compressed_part_that_begins_like_the_next() {
    let setup = Setup {
        scheme: Scheme::Numbered,
        compression_delay: Some(1),
        ..COPIED
    };
    let kill = KillFollower(Stop::Nowhere);
    check(
        setup,
        &[ROTATE, CatchUp, WriteLate, kill, WriteLate, ROTATE, ROTATE],
    );
}
