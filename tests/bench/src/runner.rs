//! Runs the measurements of all rows, in rounds. Each measurement is a separate process. Before it starts, everything
//! that earlier ones have written is on the disk.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read as _},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};

use crate::{
    rows::{Contender, OTHER_COMMIT, Row},
    stats::shuffled,
    subject::Group,
    workload::Data,
};

/// The prefix with which a measurement's process prints its result.
pub const NUMBER: &str = "number ";
const TIMEOUT: Duration = Duration::from_secs(240);
/// A contender whose measurement takes longer than this is measured only twice, unless the run is paired.
const SLOW: Duration = Duration::from_secs(4);

/// How long the contenders of a row take turns.
#[derive(Clone, Copy)]
pub enum Length {
    Rounds(usize),
    /// As many rounds as fit into this time.
    Paired(Duration),
}

pub struct Runner {
    directory: PathBuf,
    quick: bool,
    length: Length,
    /// The program that measures [`OTHER_COMMIT`].
    against: Option<PathBuf>,
    /// The logs prepared for measurements: each one's directory, and the result of creating it.
    made: BTreeMap<PathBuf, Result<(), String>>,
}

/// The results of a row. Each contender has one number per round, or the reason why it could not be measured.
pub struct Outcome {
    pub row: Row,
    pub numbers: Vec<Result<Vec<f64>, String>>,
}

impl Outcome {
    pub fn of(&self, name: &str) -> Option<&[f64]> {
        let at = self.row.contenders.iter().position(|c| c.name == name)?;
        self.numbers[at].as_deref().ok()
    }
}

impl Runner {
    pub fn new(
        directory: PathBuf,
        quick: bool,
        length: Length,
        against: Option<PathBuf>,
    ) -> Result<Self> {
        remove(&directory)?;
        fs::create_dir_all(directory.join("data"))?;
        // Empty the page cache, because the logs of 10 GiB need the memory. Ignore errors: only root on Linux can do
        // this.
        let _ = fs::write("/proc/sys/vm/drop_caches", "1");
        Ok(Self {
            directory,
            quick,
            length,
            against,
            made: BTreeMap::new(),
        })
    }

    /// Measures every contender of a row once per round. Each round has another order.
    pub fn run(&mut self, row: Row) -> Outcome {
        let (length, began) = (self.length, Instant::now());
        let has_round = |round: &usize| match length {
            _ if row.once => *round == 0,
            Length::Rounds(rounds) => *round < rounds,
            Length::Paired(time) => *round < 3 || began.elapsed() < time,
        };
        let mut numbers = vec![Ok(Vec::new()); row.contenders.len()];
        let mut slow = vec![false; row.contenders.len()];
        for round in (0..).take_while(has_round) {
            if numbers.iter().all(Result::is_err) {
                break;
            }
            for at in shuffled(row.contenders.len()) {
                let Ok(of_contender) = &mut numbers[at] else {
                    continue;
                };
                if round >= 2 && slow[at] && matches!(length, Length::Rounds(_)) {
                    continue;
                }
                let start = Instant::now();
                match self.measure(&row, &row.contenders[at]) {
                    Ok(number) => of_contender.push(number),
                    Err(e) => numbers[at] = Err(format!("{e:#}")),
                }
                slow[at] |= round > 0 && start.elapsed() > SLOW;
            }
        }
        Outcome { row, numbers }
    }

    fn measure(&mut self, row: &Row, contender: &Contender) -> Result<f64> {
        let data = contender.workload.data();
        let directory = match data {
            Data::Fresh => self.fresh()?,
            Data::Closed { .. } | Data::Grown { .. } | Data::Segments { .. } | Data::Small { .. } => {
                self.made(row, contender, data)?
            }
            Data::Killed(_) => {
                let made = self.made(row, contender, data)?;
                let fresh = self.fresh()?;
                copy(&made, &fresh)?;
                fresh
            }
        };
        if let Data::Grown { .. } = data {
            // Remove the other logs from the page cache, because two logs of 10 GiB do not fit into it.
            for (other, made) in &self.made {
                if *other != directory && made.is_ok() {
                    forget_cached(other)?;
                }
            }
        }
        settle(&self.directory)?;
        let output = self.run_process("measure", row, contender, &directory)?;
        remove(&self.directory.join("fresh"))?;
        let number = output.lines().find_map(|line| line.strip_prefix(NUMBER));
        Ok(number.context("no number")?.trim().parse()?)
    }

    /// Makes an empty directory for a measurement.
    fn fresh(&self) -> Result<PathBuf> {
        let path = self.directory.join("fresh");
        remove(&path)?;
        fs::create_dir(&path)?;
        Ok(path)
    }

    /// Returns the directory of the log that a measurement needs. Makes the log if it does not exist yet.
    fn made(&mut self, row: &Row, contender: &Contender, data: Data) -> Result<PathBuf> {
        // The recovery floors have no log of their own: they read proglog's.
        let of = if matches!(data, Data::Killed(_)) && contender.kind.group == Group::Floor {
            "proglog"
        } else {
            contender.kind.name
        };
        let path = self.data_path(of, data);
        if !self.made.contains_key(&path) {
            fs::create_dir(&path)?;
            let filler = row.contenders.iter().find(|c| c.kind.name == of);
            let filler = filler.filter(|_| contender.kind.name != of);
            let made = self.run_process("fill", row, filler.unwrap_or(contender), &path);
            let made = made.and_then(|_| {
                settle(&path)?;
                forget_cached(&path)
            });
            let made = made.map_err(|e| format!("{e:#}"));
            self.made.insert(path.clone(), made);
        }
        match &self.made[&path] {
            Ok(()) => Ok(path),
            Err(e) => Err(anyhow!("its log could not be made: {e}")),
        }
    }

    fn data_path(&self, name: &str, data: Data) -> PathBuf {
        let what = format!("{name} {data:?}");
        let slug = what.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        self.directory.join("data").join(slug)
    }

    /// Removes the logs that no later row needs.
    pub fn forget_all_but(&mut self, later: &[Row]) -> Result<()> {
        let contenders = || later.iter().flat_map(|row| &row.contenders);
        let needed: Vec<PathBuf> = contenders()
            .map(|c| self.data_path(c.kind.name, c.workload.data()))
            .collect();
        let unneeded: Vec<PathBuf> = self
            .made
            .keys()
            .filter(|p| !needed.contains(p))
            .cloned()
            .collect();
        for path in unneeded {
            remove(&path)?;
            self.made.remove(&path);
        }
        Ok(())
    }

    pub fn finish(self) -> Result<()> {
        remove(&self.directory)
    }

    /// Runs this program as a child, with `what` set to `measure` or `fill`. Returns the child's output.
    fn run_process(
        &self,
        what: &str,
        row: &Row,
        contender: &Contender,
        directory: &Path,
    ) -> Result<String> {
        let (program, name) = match &self.against {
            Some(other) if contender.name == OTHER_COMMIT => {
                (other.clone(), row.contenders[0].name)
            }
            _ => (std::env::current_exe()?, contender.name),
        };
        let mut command = Command::new(program);
        command.args([what, row.id, name]).arg(directory);
        if self.quick {
            command.arg("--quick");
        }
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let killed = matches!(contender.workload.data(), Data::Killed(_)) && what == "fill";
        wait(child, killed)
    }
}

/// Waits for `child` and returns its output. Set `killed` if it kills itself, so that its exit is not an error.
fn wait(mut child: Child, killed: bool) -> Result<String> {
    let read = |mut from: Box<dyn io::Read + Send>| {
        thread::spawn(move || {
            let mut text = Vec::new();
            from.read_to_end(&mut text).map(|_| text)
        })
    };
    let stdout = read(Box::new(child.stdout.take().context("no stdout")?));
    let stderr = read(Box::new(child.stderr.take().context("no stderr")?));
    let start = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if start.elapsed() > TIMEOUT {
            child.kill()?;
            child.wait()?;
            bail!("not done after {} s", TIMEOUT.as_secs());
        }
        thread::sleep(Duration::from_millis(1));
    };
    let text = |reader: thread::JoinHandle<io::Result<Vec<u8>>>| -> Result<String> {
        let text = reader.join().ok().context("a reader panicked")??;
        Ok(String::from_utf8_lossy(&text).into_owned())
    };
    let (stdout, stderr) = (text(stdout)?, text(stderr)?);
    let as_asked = status.success() || (killed && status.code().is_none());
    if !as_asked {
        let lines: Vec<&str> = stderr
            .lines()
            .filter(|line| !line.trim().is_empty())
            .collect();
        let said = lines.iter().find(|line| line.starts_with("Error: "));
        let said = said.or(lines.last()).copied().unwrap_or("no word");
        bail!("{}", said.trim_start_matches("Error: "));
    }
    Ok(stdout)
}

/// Writes all buffered data to the disk, so that this work does not slow down the next measurement.
pub fn settle(directory: &Path) -> Result<()> {
    let directory = File::open(directory)?;
    // SAFETY: the descriptor is open for as long as `directory` lives.
    let code = unsafe { libc::syncfs(directory.as_raw_fd()) };
    ensure!(code == 0, "syncfs: {}", io::Error::last_os_error());
    Ok(())
}

/// Evicts the files from the page cache, so that reading caches them again in folios (groups of pages) of the kernel's
/// readahead size. Writing leaves folios of other sizes, which would skew the read speed.
fn forget_cached(directory: &Path) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            forget_cached(&path)?;
            continue;
        }
        let file = File::open(path)?;
        // SAFETY: the descriptor is open for as long as `file` lives; the advice changes no byte.
        let code =
            unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
        ensure!(code == 0, "posix_fadvise: {code}");
    }
    Ok(())
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(e).with_context(|| path.display().to_string())
        }
        _ => Ok(()),
    }
}

/// Copies a directory, and keeps the holes in its files.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp")
        .args(["--archive", "--sparse=auto"])
        .arg(from.join("."))
        .arg(to)
        .status()?;
    ensure!(status.success(), "cp failed");
    Ok(())
}
