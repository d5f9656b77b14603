//! Runs a command in a pseudoterminal.
#![allow(unsafe_code, reason = "the standard library has no pseudoterminals")]

use std::{
    fs::File,
    io::{self, Read, Write},
    os::fd::FromRawFd,
    process::Command,
    ptr::null_mut,
};

/// Runs a command with a terminal as its standard input and standard error. Types a line when the command has shown
/// `prompt`, and waits until the command ends.
pub(crate) fn answer_prompt(mut command: Command, prompt: &str, line: &str) {
    let (mut user, terminal) = open();
    command.stdin(terminal.try_clone().unwrap());
    let child = command.stderr(terminal).spawn().unwrap();
    // Close this process's copies of the terminal, so that reading fails if the command ends without a prompt.
    drop(command);
    let (mut shown, mut buffer) = (String::new(), [0; 1024]);
    while !shown.contains(prompt) {
        let count = user.read(&mut buffer).unwrap_or(0);
        assert!(count > 0, "no prompt in {shown:?}");
        shown += &String::from_utf8_lossy(&buffer[..count]);
    }
    writeln!(user, "{line}").unwrap();
    // On macOS a process cannot exit before its output was read. On Linux the read ends with an error.
    std::thread::spawn(move || io::copy(&mut user, &mut io::sink()));
    child.wait_with_output().unwrap();
}

/// Returns the user's and the program's side of a new terminal.
fn open() -> (File, File) {
    let (mut user, mut program) = (0, 0);
    // SAFETY: the first two pointers are valid for writes, and the others are optional.
    let status = unsafe {
        libc::openpty(
            &raw mut user,
            &raw mut program,
            null_mut(),
            null_mut(),
            null_mut(),
        )
    };
    assert_eq!(status, 0, "{}", io::Error::last_os_error());
    // SAFETY: `openpty` has opened both descriptors, and nothing else owns them.
    let sides = unsafe { [File::from_raw_fd(user), File::from_raw_fd(program)] };
    // Unlike the originals, the duplicates are not inherited by the programs that other tests start.
    sides.map(|it| it.try_clone().unwrap()).into()
}
