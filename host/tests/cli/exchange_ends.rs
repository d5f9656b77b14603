//! An export says where it ends, so that an import notices when the export was cut short.

use proglog::{GapCause, Log, Offset, Options};
use serde_json::{Value, json};

use crate::exports::{Take, damaged_log, exported, frames};
use crate::program::{
    NewLog, flip_a_bit, json_lines, on_both_engines, printed, proglog, run, stderr,
};

on_both_engines!(
    an_export_that_fails_fails_the_import,
    an_export_that_is_cut_fails_the_import,
    each_export_says_where_it_ends,
    an_emptied_log_is_copied,
    an_export_without_records_differs_from_a_failed_one,
    exports_in_a_row_are_one_input,
);

/// Exports the log and imports the output. Returns the exit code and the standard error of the import.
fn piped(log: &NewLog, args: &[&str], copy: &str) -> (Option<i32>, String) {
    let format = if args.contains(&"binary") {
        "binary"
    } else {
        "ndjson"
    };
    let mut export = log.verb("export", &[]);
    let exported = run(export.args(args).take(), b"").stdout;
    let copy = log.path().join(copy);
    let import = proglog(log.engine(), "import", &[&copy, &"--format", &format]);
    let output = run(import, &exported);
    (output.status.code(), stderr(&output))
}

fn an_export_that_fails_fails_the_import(engine: &str) {
    let log = damaged_log(engine);
    let (exit, told) = piped(&log, &[], "json");
    assert_eq!(exit, Some(4));
    assert_eq!(
        told,
        "proglog: the input ends after record 0, but its first line says that it goes on to 5: the export failed or \
         was cut short; export again; records 0..=0 were imported; --resume continues at 1\n"
    );
    let (exit, told) = piped(&log, &["--format", "binary"], "binary");
    assert_eq!(exit, Some(4));
    assert!(
        told.contains("frame 2 of the input, after record 0, is invalid: the frame is cut short"),
        "{told}"
    );
    // The import fails too if the export stopped before its first record.
    for format in ["ndjson", "binary"] {
        let (exit, told) = piped(&log, &["--from", "4", "--format", format], "nothing");
        assert_eq!(
            (exit, told.contains("nothing was imported")),
            (Some(4), true),
            "{told}"
        );
        assert!(!log.path().join("nothing").exists());
    }
}

fn an_export_that_is_cut_fails_the_import(engine: &str) {
    let log = NewLog::new(engine);
    log.append(&[], b"a\nb\nc\n");
    log.append(&[], b"d");
    let input = exported(&log, &[]).stdout;
    let lines: Vec<_> = input.split_inclusive(|&byte| byte == b'\n').collect();
    for (kept, args, imported) in [
        (1, &[][..], 0),
        (2, &["--cut-batch"], 2),
        (3, &[], 3),
        (3, &["--keep-gaps"], 3),
        (4, &[], 4),
    ] {
        let copy = log.path().join(format!("{kept}{}", args.len()));
        let import = |more: &[&str], input: &[u8]| {
            let mut import = proglog(engine, "import", &[&copy, &"--json"]);
            run(import.args(more).take(), input)
        };
        let output = import(args, &lines[..kept].concat());
        let exit = if kept < 4 { 4 } else { 0 };
        assert_eq!(output.status.code(), Some(exit), "{}", stderr(&output));
        assert_eq!(json_lines(&output.stdout)[0]["records"], json!(imported));
        if kept < 4 {
            let told = stderr(&output);
            assert!(told.contains(r#""kind":"bad_input""#), "{told}");
        }
        let output = import(&["--resume", "--cut-batch"], &input);
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    }
}

/// The first line of a JSON export has the key `export_end`: the offset after the last exported one.
fn each_export_says_where_it_ends(engine: &str) {
    let log = NewLog::new(engine);
    let writer = Log::open(&log.dir, Options::new()).unwrap();
    writer.skip_to_because(Offset(3), GapCause::Lost).unwrap();
    for value in ["three", "four", "five"] {
        writer.append(value).unwrap();
    }
    writer.skip_to(Offset(9)).unwrap();
    writer.close().unwrap();
    flip_a_bit(&log.dir.join("0.store"), b"three");
    // These exports begin with a gap, a record or damage, and end with a record or a gap.
    for (args, end) in [
        ("--skip-damaged", 9),
        ("--from 4", 9),
        ("--from 3 --skip-damaged", 9),
        ("--from 4 --to 4", 5),
        ("--from 4 --to 7", 8),
    ] {
        let args: Vec<_> = args.split(' ').collect();
        let output = run(log.verb("export", &[]).args(&args).take(), b"").stdout;
        let lines: Vec<_> = output.split(|&byte| byte == b'\n').collect();
        let ends: Vec<_> = lines[..lines.len() - 1]
            .iter()
            .map(|line| serde_json::from_slice::<Value>(line).unwrap()["export_end"].as_u64())
            .collect();
        assert_eq!(ends[0], Some(end), "{args:?}");
        assert!(ends[1..].iter().all(Option::is_none), "{args:?}");
        let (exit, told) = piped(&log, &args, &args.concat());
        let is_refused = args.contains(&"--skip-damaged");
        assert_eq!(exit, Some(if is_refused { 4 } else { 0 }), "{told}");
    }
    let (exit, told) = piped(&log, &["--from", "9"], "copy");
    assert!(exit == Some(0) && told.contains("is empty"), "{told}");
}

/// The copy of an emptied log has the same next offset as the original.
fn an_emptied_log_is_copied(engine: &str) {
    let log = NewLog::new(engine);
    log.append(&[], b"a\nb\n");
    run(log.verb("truncate", &[&"--before", &"2"]), b"");
    let line = exported(&log, &[]).stdout;
    assert_eq!(line, b"{\"export_begin\":2,\"export_end\":2}\n");
    assert_eq!(exported(&log, &["--format", "binary"]).stdout, line);
    let copy = log.path().join("copy");
    for args in [&[][..], &["--resume"], &["--append"]] {
        let mut import = proglog(engine, "import", &[&copy]);
        let output = run(import.args(args).take(), &line);
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        assert!(stderr(&output).contains("the next record will be 2"));
    }
    let append = proglog(engine, "append", &[&copy]);
    assert_eq!(printed(append, b"c"), b"appended 2..=2 (1 record)\n");
    let output = run(proglog(engine, "import", &[&copy, &"--append"]), &line);
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
}

fn an_export_without_records_differs_from_a_failed_one(engine: &str) {
    for format in ["ndjson", "binary"] {
        let log = NewLog::new(engine);
        let copy = log.path().join("copy");
        let copied = |from: &str| {
            let export = run(
                log.verb("export", &[&"--format", &format, &"--from", &from]),
                b"",
            );
            let import = proglog(
                engine,
                "import",
                &[&copy, &"--format", &format, &"--append"],
            );
            run(import, &export.stdout).status.code()
        };
        assert_eq!((copied("0"), copy.exists()), (Some(4), false), "{format}");
        log.append(&[], b"");
        assert_eq!((copied("0"), copy.exists()), (Some(0), true), "{format}");
        log.append(&[], b"a\nb\n");
        // The second run finds no new records, and the third export fails.
        assert_eq!(["0", "2", "3"].map(copied), [0, 0, 4].map(Some), "{format}");
        assert_eq!(printed(proglog(engine, "tail", &[&copy]), b""), b"a\nb\n");
    }
}

fn exports_in_a_row_are_one_input(engine: &str) {
    let log = NewLog::new(engine);
    for line in ["a", "b", "c", "d", "e"] {
        log.append(&[], line.as_bytes());
    }
    for format in ["ndjson", "binary"] {
        let part =
            |from, to| exported(&log, &["--from", from, "--to", to, "--format", format]).stdout;
        let copy = log.path().join(format);
        let import = proglog(engine, "import", &[&copy, &"--format", &format]);
        let whole = [part("0", "1"), part("2", "2"), part("3", "4")].concat();
        assert_eq!(printed(import, &whole), b"imported 0..=4 (5 records)\n");
        assert_eq!(frames(&copy), frames(&log.dir));
    }
}
