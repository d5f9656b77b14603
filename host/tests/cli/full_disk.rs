//! When the disk fills up, a command reports exactly the records that reached the log. `ulimit -f`, which limits the
//! size of files, simulates the full disk.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

use crate::program::{NewLog, json_lines, on_both_engines, printed, proglog, stderr};

on_both_engines!(
    a_buffered_append_reports_what_is_there,
    an_import_reports_what_is_there,
);

fn limited(engine: &str, verb: &str, log: &Path, input: &Path) -> Output {
    let mut limited = Command::new("sh");
    limited
        .args(["-c", "ulimit -f 1500; exec \"$0\" \"$@\""])
        .arg(env!("CARGO_BIN_EXE_proglog"))
        .args([verb, "--json", "--engine", engine])
        .args([log, input]);
    if verb == "append" {
        limited.args(["--durability", "buffered"]);
    }
    let output = limited.output().unwrap();
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    output
}

/// Checks that a summary matches the log, which begins at offset 0. Returns the number of records.
fn check(engine: &str, log: &Path, output: &Output) -> u64 {
    let summary = &json_lines(&output.stdout)[0];
    let info = printed(proglog(engine, "info", &[&log, &"--json"]), b"");
    let next = json_lines(&info)[0]["next_offset"].as_u64().unwrap();
    let last = next.checked_sub(1);
    assert_eq!(summary["last"].as_u64(), last, "{}", stderr(output));
    assert_eq!(summary["records"], next, "{}", stderr(output));
    if let Some(last) = last {
        // The last reported offset must hold a readable record.
        printed(proglog(engine, "read", &[&log, &last.to_string()]), b"");
    }
    next
}

fn a_buffered_append_reports_what_is_there(engine: &str) {
    let log = NewLog::new(engine);
    let input = log.path().join("lines");
    fs::write(&input, "a line of many\n".repeat(40_000)).unwrap();
    let records = check(
        engine,
        &log.dir,
        &limited(engine, "append", &log.dir, &input),
    );
    assert!((1..40_000).contains(&records), "{records}");
}

fn an_import_reports_what_is_there(engine: &str) {
    let log = NewLog::new(engine);
    log.append(&[], "a line of many\n".repeat(40_000).as_bytes());
    let input = log.path().join("export");
    printed(log.verb("export", &[&input]), b"");
    let copy = log.path().join("copy");
    let records = check(engine, &copy, &limited(engine, "import", &copy, &input));
    assert!((1..40_000).contains(&records), "{records}");
    // Without the size limit, the import can be resumed.
    printed(
        proglog(engine, "import", &[&copy, &input, &"--resume"]),
        b"",
    );
    let copied = printed(proglog(engine, "info", &[&copy, &"--json"]), b"");
    assert_eq!(json_lines(&copied)[0]["next_offset"], 40_000);
}
