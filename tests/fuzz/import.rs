//! Fuzzes `proglog import`. The input's flags choose the options, and its first part is the file to import.

use std::{fs, path::Path};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use proglog::{Log, Offset, Options, Record};
use serde_json::Value;
use tempfile::tempdir;

use crate::input::{SEAL, compressed, contents, join, sample_log, sealed, split};

const BINARY: u8 = 2;
const KEEP_GAPS: u8 = 4;
const CUT_BATCH: u8 = 8;
const RENUMBER: u8 = 16;

/// Runs the command line, and returns whether it has succeeded.
fn proglog(verb: &str, log: &Path, file: &Path, options: &[&str]) -> bool {
    let paths = [log, file].map(|it| it.to_str().unwrap());
    let arguments = [&[verb, "--engine", "native"], &paths[..], options].concat();
    #[cfg(fuzzing)]
    return crate::cli::run_arguments(&arguments) == std::process::ExitCode::SUCCESS;
    #[cfg(not(fuzzing))]
    {
        let path = proglog_harness::profile_directory().join("proglog");
        let mut program = proglog_harness::piped(path);
        let ended = program.args(arguments).output().unwrap().status;
        assert!(matches!(ended.code(), Some(0..=6)), "{ended}");
        ended.success()
    }
}

fn format(flags: u8) -> [&'static str; 2] {
    [
        "--format",
        if flags & BINARY == 0 {
            "ndjson"
        } else {
            "binary"
        },
    ]
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let log = tempdir().unwrap();
    for (name, content) in contents(&sample_log()) {
        fs::write(log.path().join(name), content).unwrap();
    }
    let [lines, frames] = [0, BINARY].map(|flags| {
        let file = log.path().join(format!("export-{flags}"));
        assert!(proglog("export", log.path(), &file, &format(flags)));
        fs::read(file).unwrap()
    });
    let [(_, gzip), (_, zstd)] = compressed(&lines);
    let text = format!("\u{feff}{}", str::from_utf8(&lines).unwrap());
    let rare = br#"{"export_begin":7,"export_end":7,"removed_effects":[{"offset":1}]}
{"damaged":{"first":7,"last":8}}
{"offset":11,"value":"","batch_remaining":1}"#;
    vec![
        join(0, &[&lines]),
        join(RENUMBER, &[&lines]),
        join(BINARY | SEAL, &[frames]),
        join(KEEP_GAPS | CUT_BATCH, &[rare]),
        join(0, &[gzip]),
        join(0, &[zstd]),
        join(
            0,
            &[Vec::from_iter(
                text.encode_utf16().flat_map(u16::to_le_bytes),
            )],
        ),
    ]
}

/// Checks that even a failed import leaves an undamaged log. After a successful one, the log must have each line's
/// value, `--resume` must add nothing, and a round trip through the other format must preserve the log.
pub(crate) fn check(input: &[u8]) {
    let (flags, parts) = split(input);
    let root = tempdir().unwrap();
    let [file, log, exported, copy] =
        ["input", "log", "exported", "copy"].map(|it| root.path().join(it));
    fs::write(&file, sealed(flags, parts[0])).unwrap();
    let mut options = format(flags).to_vec();
    options.extend((flags & CUT_BATCH != 0).then_some("--cut-batch"));
    match flags & RENUMBER {
        0 => options.extend((flags & KEEP_GAPS != 0).then_some("--keep-gaps")),
        _ => options.push("--renumber"),
    }
    let is_imported = proglog("import", &log, &file, &options);
    let Some(imported) = read(&log).filter(|_| is_imported) else {
        return;
    };
    if flags & (RENUMBER | BINARY) == 0 {
        let lines = parts[0].split(|&it| it == b'\n');
        for line in lines.filter_map(|it| serde_json::from_slice::<Value>(it).ok()) {
            if let Some((offset, value)) = line["offset"].as_u64().zip(line["value"].as_str()) {
                let mut records = imported.1.iter().map(|it| Record::first_in(it).unwrap());
                let record = records.find(|it| it.offset().0 == offset);
                assert_eq!(
                    record.unwrap().value(),
                    BASE64_STANDARD.decode(value).unwrap()
                );
            }
        }
    }
    if flags & RENUMBER == 0 {
        options.push("--resume");
        proglog("import", &log, &file, &options);
        assert_eq!(read(&log).as_ref(), Some(&imported), "after --resume");
    }
    if !imported.1.is_empty() {
        assert!(proglog("export", &log, &exported, &format(!flags)));
        assert!(proglog("import", &copy, &exported, &format(!flags)));
        assert_eq!(read(&copy), Some(imported));
    }
}

/// Returns the next offset and the records' frames of a log, if there is one.
fn read(log: &Path) -> Option<(Offset, Vec<Vec<u8>>)> {
    let log = (log.exists()).then(|| Log::open_read_only(log, Options::new()).unwrap())?;
    let report = log.verify().unwrap();
    assert!(report.is_sound(), "{report:?}");
    Some((
        log.next_offset(),
        log.scan(..)
            .map(|it| it.unwrap().frame().to_vec())
            .collect(),
    ))
}
