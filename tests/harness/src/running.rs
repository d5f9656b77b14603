//! A child process of a test.

use std::{
    borrow::BorrowMut,
    ffi::OsStr,
    io::{BufRead, BufReader, Read, Write},
    process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio},
    thread,
};

/// Returns a command with pipes for its input, its output and its errors.
pub fn piped(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// A running program. Dropping it kills the program.
pub struct Running {
    child: Child,
    /// The program's standard input. Set it to `None` to end the input.
    pub stdin: Option<ChildStdin>,
    stdout: Option<BufReader<ChildStdout>>,
    stderr: Option<BufReader<ChildStderr>>,
}

impl Running {
    /// Starts a command, usually one from [`piped`].
    pub fn start(mut command: impl BorrowMut<Command>) -> Self {
        let mut child = command.borrow_mut().spawn().unwrap();
        Self {
            stdin: child.stdin.take(),
            stdout: child.stdout.take().map(BufReader::new),
            stderr: child.stderr.take().map(BufReader::new),
            child,
        }
    }

    /// Writes to standard input.
    pub fn write(&mut self, input: &[u8]) {
        self.stdin.as_mut().unwrap().write_all(input).unwrap();
    }

    /// Waits for the next line on standard output, and returns it with its newline.
    pub fn line(&mut self) -> String {
        next_line(self.stdout.as_mut().unwrap())
    }

    /// Waits for the next line on standard error, and returns it with its newline.
    pub fn error_line(&mut self) -> String {
        next_line(self.stderr.as_mut().unwrap())
    }

    /// Copies standard error to the test's output from now on, so that a full pipe never blocks the program.
    pub fn print_errors(&mut self) {
        let lines = self.stderr.take().unwrap().lines().map_while(Result::ok);
        thread::spawn(|| lines.for_each(|line| println!("{line}")));
    }

    /// Closes the pipe that the program writes its standard output to.
    pub fn close_stdout(&mut self) {
        self.stdout = None;
    }

    /// Takes the pipes of standard input, output and error.
    pub fn pipes(&mut self) -> (ChildStdin, BufReader<ChildStdout>, BufReader<ChildStderr>) {
        let (stdout, stderr) = (self.stdout.take().unwrap(), self.stderr.take().unwrap());
        (self.stdin.take().unwrap(), stdout, stderr)
    }

    /// Returns the id of the process.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal to the process.
    #[cfg(unix)]
    pub fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, signal).unwrap();
    }

    /// Returns the exit status if the program has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Kills the program with `kill -9`, and waits until it has ended.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Waits until the program ends. Returns its exit code, and the rest of its standard output and standard error.
    pub fn end(mut self) -> (Option<i32>, String, String) {
        let (stdout, stderr) = (self.stdout.take(), self.stderr.take());
        let (out, err) = thread::scope(|scope| {
            let err = scope.spawn(|| rest(stderr));
            (rest(stdout), err.join().unwrap())
        });
        (self.child.wait().unwrap().code(), out, err)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn next_line(pipe: &mut impl BufRead) -> String {
    let mut line = String::new();
    pipe.read_line(&mut line).unwrap();
    line
}

fn rest(pipe: Option<impl Read>) -> String {
    pipe.map_or_else(String::new, |it| std::io::read_to_string(it).unwrap())
}
