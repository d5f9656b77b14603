//! Systems that lack something: address space, executable memory, syncs of directories, or renames onto open files.
#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::path::{Path, PathBuf};

use proglog_harness::{Server, piped};
use tempfile::tempdir;

use crate::program::{printed, proglog, run, serve, stderr};

/// The limits are in KiB. The first is that of a Raspberry Pi, where 128 sandboxes could reserve their 4 GiB.
#[test]
fn a_server_works_in_little_address_space() {
    for limit in [512 << 20, 3 << 20, 512 << 10] {
        let directory = tempdir().unwrap();
        let mut shell = piped("sh");
        let script =
            format!(r#"ulimit -v {limit} && exec "$0" serve --listen 127.0.0.1:0 --dir "$1""#);
        shell
            .args(["-c", &script, env!("CARGO_BIN_EXE_proglog")])
            .arg(directory.path());
        let server = Server::start(shell);
        // The journal takes no message of this size, so each stream opens its sandbox.
        let message = format!("[{:?}]", "x".repeat(100_000));
        for number in 0..140 {
            server.ok(&format!("PUT /v1/stream/{number}"), "");
            server.ok(&format!("POST /v1/stream/{number}"), &message);
        }
        // This one makes its sandbox's memory move.
        server.ok("POST /v1/stream/139", &format!("{:?}", "x".repeat(8 << 20)));
        assert!(server.ok("GET /v1/stream/138", "") == message);
    }
}

/// wasmtime's own messages recommend this variable. It is the only one that changes a setting of its engines.
#[test]
fn the_wasm_engine_starts_whatever_wasmtime_is_told_about_backtraces() {
    let directory = tempdir().unwrap();
    let mut append = proglog("wasm", "append", &[&directory.path()]);
    append.env("WASMTIME_BACKTRACE_DETAILS", "1");
    assert!(printed(append, b"paid\n").starts_with(b"appended 0..=0"));
}

/// A service with `MemoryDenyWriteExecute=yes` has this restriction.
#[test]
fn an_engine_that_cannot_start_names_the_one_that_can() {
    const DENY: &str = "
        #include <sys/prctl.h>
        #include <unistd.h>
        __attribute__((constructor)) void deny(void) {
            if (prctl(65 /* PR_SET_MDWE */, 1L, 0L, 0L, 0L)) _exit(77);
        }";
    let directory = tempdir().unwrap();
    let library = compile(DENY, directory.path());
    let append = |engine| {
        let mut command = piped(env!("CARGO_BIN_EXE_proglog"));
        command
            .args(["append", "log", "--engine", engine])
            .current_dir(&directory);
        command.env("LD_PRELOAD", &library).output().unwrap()
    };
    let output = append("wasm");
    if output.status.code() == Some(77) {
        return proglog_harness::skip("Linux 6.3");
    }
    assert_eq!(output.status.code(), Some(4), "{output:?}");
    assert!(stderr(&output).contains("--engine native"), "{output:?}");
    assert!(append("native").status.success());
}

#[test]
fn a_server_and_its_backups_work_where_directories_cannot_be_synced() {
    const REFUSE: &str = "
        #include <errno.h>
        #include <sys/stat.h>
        #include <unistd.h>
        int fsync(int fd) {
            struct stat found;
            if (fstat(fd, &found) || !S_ISDIR(found.st_mode)) return fdatasync(fd);
            errno = ENOTSUP;
            return -1;
        }";
    let directory = tempdir().unwrap();
    let library = compile(REFUSE, directory.path());
    let mut command = serve("wasm", &directory.path().join("data"), &[]);
    command.env("LD_PRELOAD", &library);
    let server = Server::start(command);
    server.ok("PUT /v1/stream/chat", "1");
    server.ok("POST /v1/stream/chat", "2");
    server.stop();
    for words in [
        "snapshot data copy",
        "restore copy --dir data",
        "export data/streams/chat file",
    ] {
        let mut command = piped(env!("CARGO_BIN_EXE_proglog"));
        command
            .args(words.split(' '))
            .current_dir(&directory)
            .env("LD_PRELOAD", &library);
        let output = run(command, b"");
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn a_stream_whose_store_windows_was_replacing_is_whole() {
    let directory = tempdir().unwrap();
    let start = |name| Server::start(serve("wasm", &directory.path().join(name), &[]));
    let server = start("data");
    server.ok("PUT /v1/stream/chat", "[1,2]");
    server.stop();
    let store = directory.path().join("data/streams/chat/0.store");
    for (words, served) in [
        ("verify data", "data"),
        ("repair data", "data"),
        ("snapshot data copy", "copy"),
    ] {
        if store.exists() {
            std::fs::rename(&store, store.with_extension("store.next")).unwrap();
        }
        let mut command = piped(env!("CARGO_BIN_EXE_proglog"));
        command.args(words.split(' ')).current_dir(&directory);
        printed(command, b"");
        let server = start(served);
        assert_eq!(server.ok("GET /v1/stream/chat", ""), "[1,2]", "{words}");
        assert!(!server.stop().contains("0.store"), "{words}");
    }
    let server = start("data");
    server.ok("POST /v1/stream/chat", "3");
    assert_eq!(server.ok("GET /v1/stream/chat", ""), "[1,2,3]");
}

/// Compiles C code into a shared library, and returns its path.
fn compile(source: &str, directory: &Path) -> PathBuf {
    let (library, mut cc) = (directory.join("preloaded.so"), piped("cc"));
    cc.args(["-shared", "-fPIC", "-x", "c", "-", "-o"])
        .arg(&library);
    printed(cc, source.as_bytes());
    library
}
