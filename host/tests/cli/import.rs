//! `proglog import --resume` continues only with the input that the log was imported from. An import that fails leaves
//! no new files behind.

use std::{fs, path::Path};

use proglog::{Clock, GapCause, Header, Log, NewRecord, Offset, Options, maintain::Compaction};
use serde_json::{Value, json};

use crate::program::{NewLog, files, json_lines, on_both_engines, proglog, run, stderr};

on_both_engines!(
    whatever_differs_from_the_log_is_refused,
    what_the_log_does_not_say_otherwise_is_passed_over,
    what_lies_below_the_log_is_reported,
    records_that_the_input_leaves_out_are_reported,
    batches_are_compared,
    a_failed_import_leaves_no_log_behind,
    a_producer_without_an_id_is_refused,
    offsets_beyond_the_wasm_engines_are_reported,
    it_takes_files_as_people_save_them,
    it_names_json_that_is_spread_over_lines,
    it_can_give_new_offsets,
);

/// Writes a log with single records, a batch and two gaps: the offsets 4 and 5 were skipped, 7 and 8 were lost.
fn source(dir: &Path) {
    let options = Options::new().clock(Clock::NONE).segment_bytes_max(120);
    let log = Log::open(dir, options).unwrap();
    let headers = [Header::new("a", "1"), Header::new("b", "2")];
    log.append(NewRecord::new("zero").key("k").timestamp_ms(5))
        .unwrap();
    let batch = (1..=3).map(|n| {
        NewRecord::new("of a batch")
            .headers(&headers)
            .timestamp_ms(6)
            .producer("p", n)
    });
    log.append_batch(batch).unwrap();
    log.skip_to(Offset(6)).unwrap();
    log.append(NewRecord::new("six").key("k")).unwrap();
    log.skip_to_because(Offset(9), GapCause::Lost).unwrap();
    for value in ["nine", "ten"] {
        log.append(value).unwrap();
    }
    log.close().unwrap();
}

fn exported(engine: &str, dir: &Path) -> Vec<Value> {
    let output = run(proglog(engine, "export", &[&dir]), b"");
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    json_lines(&output.stdout)
}

fn as_input(lines: &[Value]) -> Vec<u8> {
    let lines = lines.iter().map(|line| format!("{line}\n"));
    lines.collect::<String>().into_bytes()
}

/// Imports `lines` into `dir` with the extra `args`. Returns the exit code, standard output and standard error.
fn import(engine: &str, dir: &Path, args: &[&str], lines: &[Value]) -> (i32, String, String) {
    let mut import = proglog(engine, "import", &[&dir]);
    import.args(args);
    let output = run(import, &as_input(lines));
    let told = String::from_utf8(output.stdout.clone()).unwrap();
    (output.status.code().unwrap(), told, stderr(&output))
}

fn line_of(lines: &[Value], offset: u64) -> usize {
    let is_it = |line: &Value| line["offset"] == offset || line["gap"]["first"] == offset;
    lines.iter().position(is_it).unwrap()
}

fn whatever_differs_from_the_log_is_refused(engine: &str) {
    let log = NewLog::new(engine);
    source(&log.dir);
    let copy = log.path().join("copy");
    let lines = exported(engine, &log.dir);
    assert_eq!(import(engine, &copy, &[], &lines).0, 0);
    let before = files(&copy);
    let gap = |first: u64, last: u64, cause: &str| json!({ "gap": { "first": first, "last": last, "cause": cause } });
    let changes: [(u64, &str, Value, &str); 12] = [
        (
            0,
            "value",
            json!("eA=="),
            "record 0 has a different value in the log",
        ),
        (
            0,
            "key",
            json!("eA=="),
            "record 0 has a different key in the log",
        ),
        (
            0,
            "timestamp_ms",
            json!(4),
            "record 0 has a different timestamp_ms in the log",
        ),
        (
            2,
            "headers",
            json!([]),
            "record 2 has a different set of headers in the log",
        ),
        (
            2,
            "producer",
            json!({ "id": "cA==", "sequence": 7 }),
            "record 2 has a different producer in the log",
        ),
        // The input ends the batch too early, or gives it too few records.
        (
            1,
            "batch_remaining",
            json!(0),
            "record 1 has batch_remaining 0 and batch_records 0, but 2 and 0 in the log",
        ),
        (
            3,
            "batch_records",
            json!(2),
            "record 3 has batch_remaining 0 and batch_records 2, but 0 and 3 in the log",
        ),
        (
            4,
            "gap",
            gap(4, 5, "lost")["gap"].clone(),
            "record 4 was left out in the log, but was lost in the input",
        ),
        (
            7,
            "gap",
            gap(7, 8, "compacted")["gap"].clone(),
            "record 7 was lost in the log, but was compacted in the input",
        ),
        (
            4,
            "gap",
            gap(4, 6, "skipped")["gap"].clone(),
            "the log has record 6, which was left out in the input",
        ),
        (
            7,
            "gap",
            gap(7, 7, "lost")["gap"].clone(),
            "record 8 was lost in the log",
        ),
        (
            6,
            "key",
            json!(null),
            "record 6 has a different key in the log",
        ),
    ];
    for (offset, field, value, what) in changes {
        let mut changed = lines.clone();
        let at = line_of(&changed, offset);
        changed[at][field] = value.clone();
        if what.contains("the log has record 6") {
            changed.remove(line_of(&lines, 6));
        }
        if what.contains("record 8") {
            changed.insert(at + 1, json!({ "offset": 8, "value": "" }));
        }
        let (exit, told, error) = import(engine, &copy, &["--resume"], &changed);
        assert_eq!(exit, 4, "{offset} {field} {value}: {told}{error}");
        let told = format!(
            "does not match the log: {what}; give the input that the log was imported from; nothing was imported\n"
        );
        assert!(error.ends_with(&told), "{field}: {error}");
        assert_eq!(error.lines().count(), 1, "{error}");
        assert_eq!(files(&copy), before, "{field}");
    }
    // If a record differs from the log's, new records after it are not imported either.
    let mut longer = lines.clone();
    longer[0]["value"] = json!("eA==");
    longer.push(json!({ "offset": 11, "value": "" }));
    assert_eq!(import(engine, &copy, &["--resume"], &longer).0, 4);
    assert_eq!(files(&copy), before);
}

fn what_the_log_does_not_say_otherwise_is_passed_over(engine: &str) {
    let log = NewLog::new(engine);
    source(&log.dir);
    let lines = exported(engine, &log.dir);
    // The input may have fewer records than the log, and the log may have been compacted since.
    for (compacts, keep) in [(false, lines.len()), (false, 2), (true, lines.len())] {
        let copy = log.path().join(format!("{compacts}-{keep}"));
        assert_eq!(import(engine, &copy, &[], &lines).0, 0);
        if compacts {
            let writer = Log::open(&copy, Options::new().segment_bytes_max(1)).unwrap();
            writer.append("the next").unwrap();
            writer.compact(&Compaction::new()).unwrap();
            assert!(writer.read(Offset(0)).is_err());
            writer.close().unwrap();
        }
        let kept = &lines[..keep];
        let (exit, told, error) = import(engine, &copy, &["--resume", "--cut-batch"], kept);
        let records = kept.iter().filter(|line| line["gap"].is_null()).count();
        let noun = if records == 1 { "record" } else { "records" };
        assert_eq!((exit, &*error), (0, ""));
        assert_eq!(
            told,
            format!("imported nothing; skipped {records} {noun} already in the log\n")
        );
    }
}

fn what_lies_below_the_log_is_reported(engine: &str) {
    let log = NewLog::new(engine);
    source(&log.dir);
    let mut lines = exported(engine, &log.dir);
    let copy = log.path().join("copy");
    let whole = ["--segment-bytes-max", "120"];
    assert_eq!(import(engine, &copy, &whole, &lines).0, 0);
    let writer = Log::open(&copy, Options::new()).unwrap();
    writer.truncate_before(Offset(4)).unwrap();
    assert_eq!(writer.lowest_offset(), Offset(4));
    writer.close().unwrap();

    lines.push(json!({ "offset": 11, "value": "" }));
    let (exit, told, error) = import(engine, &copy, &["--resume", "--json"], &lines);
    assert_eq!(exit, 0, "{error}");
    let summary = json!({
        "first": 11, "last": 11, "records": 1, "absent": 0, "passed_over": 7, "not_compared": 4,
    });
    assert_eq!(json_lines(told.as_bytes()), [summary]);
    let (_, told, _) = import(engine, &copy, &["--resume"], &lines);
    let expected = "imported nothing; skipped 4 records already in the log; skipped 4 records below the log's lowest \
                    offset, without comparing\n";
    assert_eq!(told, expected);

    // After this truncation, the log and the input have no record in common that could be compared.
    let writer = Log::open(&copy, Options::new()).unwrap();
    writer.truncate_before(Offset(12)).unwrap();
    writer.close().unwrap();
    let before = files(&copy);
    lines.push(json!({ "offset": 12, "value": "" }));
    for keep in [3, lines.len()] {
        let (exit, told, error) = import(engine, &copy, &["--resume"], &lines[..keep]);
        assert_eq!(exit, 4, "{told}");
        let said = "and everything before it cannot be compared with the log, which now begins at 12; give an input that \
                    goes beyond that offset, or use --append with one that continues the log; nothing was imported\n";
        assert!(error.ends_with(said), "{error}");
        assert_eq!(files(&copy), before);
    }
    let rest = &lines[lines.len() - 1..];
    assert_eq!(import(engine, &copy, &["--append"], rest).0, 0);
}

fn records_that_the_input_leaves_out_are_reported(engine: &str) {
    let log = NewLog::new(engine);
    source(&log.dir);
    let lines = exported(engine, &log.dir);
    let damaged = json!({ "damaged": { "first": 9, "last": 9 } });
    for (offset, marked) in [(6, None), (9, None), (9, Some(damaged))] {
        let copy = log.path().join(format!("{offset}-{}", marked.is_some()));
        assert_eq!(import(engine, &copy, &[], &lines).0, 0);
        let before = files(&copy);
        let mut fewer = lines.clone();
        let at = line_of(&fewer, offset);
        fewer.splice(at..=at, marked);
        let (exit, told, error) = import(engine, &copy, &["--resume"], &fewer);
        assert_eq!(exit, 4, "{told}");
        let said = format!(
            "comes after record {offset}, which the log has and the input does not; give an input"
        );
        assert!(error.contains(&said), "{error}");
        let (exit, told, error) = import(engine, &copy, &["--resume", "--keep-gaps"], &fewer);
        let said =
            format!("proglog: record {offset}: missing from the input, and kept in the log\n");
        assert_eq!((exit, error), (0, said));
        assert_eq!(
            told,
            "imported nothing; skipped 6 records already in the log\n"
        );
        assert_eq!(files(&copy), before);
    }
}

fn batches_are_compared(engine: &str) {
    let log = NewLog::new(engine);
    let writer = Log::open(&log.dir, Options::new().clock(Clock::NONE)).unwrap();
    for batch in [&["a", "b", "c"][..], &["d"], &["e", "f"]] {
        writer.append_batch(batch.iter().copied()).unwrap();
    }
    writer.close().unwrap();
    let lines = exported(engine, &log.dir);

    // Strip the batch fields, so that the lines look like the output of `proglog read --json`.
    let mut lone = lines.clone();
    for line in &mut lone {
        let line = line.as_object_mut().unwrap();
        line.retain(|name, _| !name.starts_with("batch_"));
    }
    let copy = log.path().join("lone");
    assert_eq!(import(engine, &copy, &[], &lone).0, 0);
    let (exit, _, error) = import(engine, &copy, &["--resume"], &lines);
    let said = "record 0 has batch_remaining 2 and batch_records 0, but 0 and 0 in the log; if it was imported with \
                --cut-batch, use that option again;";
    assert_eq!((exit, error.contains(said)), (4, true), "{error}");
    assert_eq!(import(engine, &copy, &["--resume"], &lone).0, 0);
    // The reverse fails too: the log has batches, and the input does not.
    for args in [&["--resume"][..], &["--resume", "--cut-batch"]] {
        let (exit, _, error) = import(engine, &log.dir, args, &lone);
        let said = "record 0 has batch_remaining 0 and batch_records 0, but 2 and 0 in the log; give the input";
        assert_eq!((exit, error.contains(said)), (4, true), "{error}");
    }

    // `--cut-batch` makes a batch of the first two records. `--resume` continues after them, so that the original batch
    // is now in two parts.
    let copy = log.path().join("parts");
    assert_eq!(import(engine, &copy, &["--cut-batch"], &lines[..2]).0, 0);
    let (exit, told, error) = import(engine, &copy, &["--resume"], &lines);
    assert_eq!(exit, 0, "{error}");
    assert_eq!(
        told,
        "imported 2..=5 (4 records); skipped 2 records already in the log\n"
    );
    let (exit, _, error) = import(engine, &copy, &["--resume"], &lines);
    assert_eq!(
        (exit, error.contains("if it was imported with --cut-batch")),
        (4, true),
        "{error}"
    );
    assert_eq!(
        import(engine, &copy, &["--resume", "--cut-batch"], &lines).0,
        0
    );

    // After a truncation within a batch, `--resume` appends the rest of the batch.
    let copy = log.path().join("truncated");
    assert_eq!(import(engine, &copy, &[], &lines).0, 0);
    let writer = Log::open(&copy, Options::new()).unwrap();
    writer.truncate_after(Offset(1)).unwrap();
    writer.close().unwrap();
    let (exit, told, error) = import(engine, &copy, &["--resume"], &lines);
    assert_eq!(exit, 0, "{error}");
    assert_eq!(
        told,
        "imported 2..=5 (4 records); skipped 2 records already in the log\n"
    );

    // If an input begins within a batch, the rest of that batch is imported as a batch of its own. The same input then
    // matches the log.
    let copy = log.path().join("from");
    assert_eq!(import(engine, &copy, &[], &lines[1..]).0, 0);
    let (exit, told, error) = import(engine, &copy, &["--resume"], &lines[1..]);
    assert_eq!((exit, &*error), (0, ""));
    assert_eq!(
        told,
        "imported nothing; skipped 5 records already in the log\n"
    );

    // An input that ends within a batch still matches the log.
    let (exit, told, error) = import(engine, &log.dir, &["--resume"], &lines[..2]);
    assert_eq!(
        (exit, &*told),
        (
            0,
            "imported nothing; skipped 2 records already in the log\n"
        ),
        "{error}"
    );
}

/// A failed import removes the log that it created, but keeps an existing directory and its files.
fn a_failed_import_leaves_no_log_behind(engine: &str) {
    let record = |offset: u64| json!({ "offset": offset, "value": "eA==" });
    let cut = json!({ "offset": 3, "value": "", "batch_remaining": 1 });
    let large = json!({ "offset": 3, "value": "A".repeat(400) });
    let gap = json!({ "gap": { "first": 1, "last": 2, "cause": "skipped" } });
    let damaged = json!({ "damaged": { "first": 1, "last": 2 } });
    let inputs: [&[Value]; 6] = [
        std::slice::from_ref(&cut),
        &[cut.clone(), record(9)],
        std::slice::from_ref(&large),
        &[damaged],
        &[gap.clone(), record(0)],
        &[json!("no record")],
    ];
    for lines in inputs {
        let log = NewLog::new(engine);
        let deep = log.path().join("a/b");
        let args = ["--record-bytes-max", "64"];
        let (exit, _, error) = import(engine, &deep, &args, lines);
        assert_eq!(exit, 4, "{lines:?}");
        assert!(error.contains("nothing was imported"), "{error}");
        assert!(!log.path().join("a").exists(), "{lines:?}: {error}");

        fs::create_dir(&log.dir).unwrap();
        fs::write(log.dir.join("mine"), "").unwrap();
        assert_eq!(import(engine, &log.dir, &args, lines).0, 4);
        assert_eq!(files(&log.dir), [("mine".to_owned(), vec![])]);
        // A log that existed before stays too, even an empty one.
        log.append(&["--initial-offset", "3"], b"");
        let before = files(&log.dir);
        assert_eq!(
            import(
                engine,
                &log.dir,
                &["--append"],
                &[large.clone(), cut.clone()]
            )
            .0,
            4
        );
        let names =
            |files: &[(String, Vec<u8>)]| files.iter().map(|f| f.0.clone()).collect::<Vec<_>>();
        assert_eq!(names(&files(&log.dir)), names(&before));
    }
    // Records that were imported before the failure stay.
    let log = NewLog::new(engine);
    assert_eq!(import(engine, &log.dir, &[], &[gap, record(3), cut]).0, 4);
    assert_eq!(log.info()["next_offset"], json!(4));
}

fn a_producer_without_an_id_is_refused(engine: &str) {
    for id in ["", "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=="] {
        let log = NewLog::new(engine);
        let line = json!({ "offset": 0, "value": "", "producer": { "id": id, "sequence": 7 } });
        let (exit, _, error) = import(engine, &log.dir, &[], &[line]);
        assert_eq!(exit, 4);
        let said = "line 1 of the input is invalid: the `id` of a `producer` has ";
        assert!(error.contains(said), "{error}");
        assert!(
            error.contains(" bytes; it must have 1 to 32; nothing"),
            "{error}"
        );
        assert!(!log.dir.exists());
    }
}

fn offsets_beyond_the_wasm_engines_are_reported(engine: &str) {
    const LAST: u64 = i64::MAX as u64 - 1;
    for offsets in [[LAST + 1, LAST + 2], [LAST, LAST + 1]] {
        let log = NewLog::new(engine);
        let lines = offsets.map(|offset| json!({ "offset": offset, "value": "" }));
        let (exit, told, error) = import(engine, &log.dir, &[], &lines);
        if engine == "native" {
            assert_eq!((exit, &*error), (0, ""), "{told}");
            continue;
        }
        assert_eq!(exit, 4);
        let beyond = offsets.iter().find(|&&offset| offset > LAST).unwrap();
        let said = format!(
            "has the offset {beyond}, but the wasm engine supports offsets up to {LAST}; use --engine native; "
        );
        assert!(error.contains(&said), "{error}");
        assert_eq!(log.dir.exists(), offsets[0] == LAST);
    }
}

fn it_takes_files_as_people_save_them(engine: &str) {
    let line = "{\"offset\":0,\"value\":\"b25l\"}\r\n";
    let utf_16: Vec<u8> = format!("\u{feff}{line}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut gzip, line.as_bytes()).unwrap();
    let marked = format!("\u{feff}{line}").into_bytes();
    for input in [line.as_bytes(), &marked, &utf_16, &gzip.finish().unwrap()] {
        let log = NewLog::new(engine);
        let told = run(log.verb("import", &[]), input);
        assert_eq!(told.stdout, b"imported 0..=0 (1 record)\n", "{told:?}");
        assert_eq!(log.all(&[]), b"one\n");
    }
}

fn it_names_json_that_is_spread_over_lines(engine: &str) {
    let log = NewLog::new(engine);
    for (input, named) in [
        ("[\n  {\n", "a JSON array"),
        ("[{\"offset\":0,\"value\":\"\"}]", "`jq -c '.[]' FILE`"),
        ("{\n  \"offset\": 0,\n", "`jq -c . FILE`"),
    ] {
        let told = run(log.verb("import", &[]), input.as_bytes());
        assert_eq!(told.status.code(), Some(4));
        assert!(stderr(&told).contains(named), "{}", stderr(&told));
    }
}

fn it_can_give_new_offsets(engine: &str) {
    let other = NewLog::new(engine);
    other.append(&["--initial-offset", "7", "--key", "k"], b"c\nd\n");
    let exported = run(other.verb("export", &[]), b"").stdout;
    let log = NewLog::new(engine);
    for expected in [
        "imported 0..=1 (2 records) to a new log\n",
        "imported 2..=3 (2 records)\n",
    ] {
        let told = run(log.verb("import", &[&"--renumber"]), &exported);
        assert_eq!(String::from_utf8(told.stdout).unwrap(), expected);
    }
    assert_eq!(log.all(&["--keys"]), b"\"k\"  c\n\"k\"  d\n".repeat(2));
    // An export that was cut short is still noticed.
    let cut = exported
        .split_inclusive(|&byte| byte == b'\n')
        .next()
        .unwrap();
    let told = run(log.verb("import", &[&"--renumber", &"--cut-batch"]), cut);
    assert!(stderr(&told).contains("goes on to 8"), "{}", stderr(&told));
}

#[test]
fn renumbered_records_move_no_producer_back_and_close_no_stream() {
    let log = NewLog::new("native");
    let send = |lines: &str| {
        run(
            log.verb("append", &[&"--producer-id", &"p"]),
            lines.as_bytes(),
        )
    };
    send("a\n");
    let exported = run(log.verb("export", &[]), b"").stdout;
    send("a\nb\n");
    let closed = r#"{"offset":1,"value":"Yw==","headers":[{"name":":closed","value":""},{"name":":path","value":""}]}"#;
    let input = [&exported, closed.as_bytes(), b"\nnot a record\n"].concat();
    let told = run(log.verb("import", &[&"--renumber"]), &input);
    assert!(
        stderr(&told).contains("without its first 2 records"),
        "{told:?}"
    );
    assert!(send("a\nb\nd\n").status.success());
    assert_eq!(log.all(&[]), b"a\nb\na\nc\nd\n");
    let all = String::from_utf8(log.all(&["--json"])).unwrap();
    assert!(all.contains(":path") && !all.contains(":closed"), "{all}");
}

#[test]
fn an_error_says_how_the_input_was_coded() {
    let log = NewLog::new("native");
    let told = run(log.verb("import", &[]), b"\xff\xfea\0\n\0");
    assert!(
        stderr(&told).contains("line 1 of the input (UTF-16 text) is invalid"),
        "{told:?}"
    );
}

#[test]
fn the_default_index_has_room_for_a_servers_largest_batch() {
    let help = run(proglog("native", "import", &[&"-h"]), b"").stdout;
    assert!(String::from_utf8(help).unwrap().contains("12M]"));
}

#[test]
fn a_later_export_in_one_input_does_not_lower_a_producers_sequence() {
    let append = |log: &NewLog, sequence, lines: &[u8]| {
        let args = ["--producer-id", "p", "--producer-sequence", sequence];
        let mut command = log.verb("append", &[]);
        command.args(args);
        assert!(run(command, lines).status.success());
    };
    let [newer, older] = ["native"; 2].map(NewLog::new);
    append(&newer, "1", b"b\n");
    append(&older, "0", b"a\n");
    for format in ["--format=ndjson", "--format=binary"] {
        let all = NewLog::new("native");
        let exports = [&newer, &older].map(|it| run(it.verb("export", &[&format]), b"").stdout);
        let empty = run(newer.verb("export", &[&format, &"--from=1"]), b"").stdout;
        let import = all.verb("import", &[&"--renumber", &format]);
        assert!(
            run(import, &[empty, exports.concat()].concat())
                .status
                .success()
        );
        append(&all, "1", b"b\n");
        assert_eq!(all.all(&[]), b"b\na\n");
    }
}
