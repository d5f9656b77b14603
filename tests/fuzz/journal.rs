//! Fuzzes journal replay. Each part of the input is an entry: its key, a newline, and its value. An empty input part
//! starts a new part of the journal.

use std::{fs, path::Path};

use proglog::{Log, NewRecord, Offset, storage::MemoryBackend};

use crate::{
    input::{SEAL, contents, halves, has_any, join, options, sealed, split},
    server::{ID, Server, sample_directory, sample_records},
};

/// The flag that appends the input's last part to the journal as a torn tail.
const TORN: u8 = 2;

fn entry(kind: char, name: &str, value: &[u8]) -> Vec<u8> {
    let id = if kind == 'V' { 0 } else { ID };
    [format!("{kind}{id:016x}{name}\n").as_bytes(), value].concat()
}

fn frames(first: u64, values: &[&str]) -> Vec<u8> {
    let log = Log::open_on(MemoryBackend::new(), options().initial_offset(first)).unwrap();
    log.append_batch(values.iter().copied()).unwrap();
    log.read_batch(Offset(first), 1000)
        .unwrap()
        .as_bytes()
        .to_vec()
}

/// Returns a journal entry that creates the stream `name` with the configuration of the sample stream `s`.
fn creation(server: &Path, name: &str) -> Vec<u8> {
    let config = fs::read_to_string(server.join("streams/s/stream.json")).unwrap();
    entry(
        'D',
        name,
        config.replace("\"s\"", &format!("\"{name}\"")).as_bytes(),
    )
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let root = sample_directory();
    let [old, new] = ["s", "new"].map(|it| creation(root.path(), it));
    let append = |name, first| entry('F', name, &frames(first, &["a", "b"]));
    vec![
        join(SEAL, &[append("s", 3)]),
        join(
            SEAL,
            &[
                new.clone(),
                append("new", 0),
                Vec::new(),
                append("new", 0),
                append("new", 2),
            ],
        ),
        join(
            SEAL,
            &[old, append("s", 2), append("s", 7), append("gone", 0)],
        ),
        join(SEAL, &[append("s", 3), entry('V', "s", b""), new]),
        join(SEAL | TORN, &[append("s", 3), frames(1, &["torn"])]),
    ]
}

/// Checks that the server either replays the acknowledged entries, whatever follows them, or rejects the journal
/// without deleting it. Streams must lose no records, and a second restart must not change them.
pub(crate) fn check(input: &[u8]) {
    let (flags, mut parts) = split(input);
    let root = sample_directory();
    let tail = (flags & TORN != 0).then(|| parts.pop()).flatten();
    let own = [
        creation(root.path(), "kept"),
        entry('F', "kept", &frames(0, &["kept"])),
    ];
    parts.splice(..0, own.iter().map(Vec::as_slice));
    let journal = root.path().join("streams/.journal");
    let mut last = journal.clone();
    for (entries, number) in parts.split(|it| it.is_empty()).zip(1..) {
        let files = MemoryBackend::new();
        let log = Log::open_on(files.clone(), options().segment_bytes_max(1 << 20)).unwrap();
        for (key, value) in entries.iter().map(|it| halves(it, "\n")) {
            log.append(NewRecord::new(&sealed(flags, value)).key(key))
                .unwrap();
        }
        log.close().unwrap();
        last = journal.join(format!("{number}"));
        fs::create_dir_all(&last).unwrap();
        for (name, content) in contents(&files) {
            fs::write(last.join(name), content).unwrap();
        }
    }
    let store = last.join("0.store");
    let tail = sealed(flags, tail.unwrap_or_default());
    fs::write(&store, [fs::read(&store).unwrap(), tail].concat()).unwrap();

    let Ok(server) = Server::start(root.path(), Default::default()) else {
        return assert!(journal.join("1/0.store").exists());
    };
    let contents = server.contents();
    if !has_any(input, &["kept", "other"]) {
        assert!(
            contents["kept"].as_ref().unwrap().contains("a2VwdA=="),
            "{contents:?}"
        );
        assert_eq!(contents["other"], sample_records("other"));
    }
    if has_any(
        input,
        &[
            "ttl",
            "expires",
            "retain",
            "cutting",
            "redacting",
            "true",
            "\\u",
        ],
    ) {
        return drop(server.stop());
    }
    if let Some(Ok(records)) = contents.get("s") {
        assert!(
            records.starts_with(&sample_records("s").unwrap()),
            "{records}"
        );
    }
    let _ = server.stop();
    let server = Server::start(root.path(), Default::default()).unwrap();
    for (name, records) in contents.into_iter().filter(|it| it.1.is_ok()) {
        assert_eq!(server.records(&name), records, "{name} after a restart");
    }
    let _ = server.stop();
}
