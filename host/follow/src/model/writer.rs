//! Simulates a program that writes a log file, and operators who rotate, replace, move or delete that file.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    fs::{self, File},
    io::Write,
    os::unix::fs::{FileExt, symlink},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use fastrand::Rng;
use flate2::{Compression, write::GzEncoder};

/// The first line of every part, for some writers. It makes different files begin with the same content.
const BANNER: &str = "starting";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Scheme {
    /// `app.log.1` is the newest part: logrotate, Python's `RotatingFileHandler`, Docker.
    Numbered,
    /// Like `Numbered`, but rotated by copying and truncating.
    Copied,
    /// Like `Copied`, but the writer continues at its old position, which leaves a hole.
    CopiedWithHole,
    /// Like `Numbered`, but the parts are in logrotate's `olddir`.
    Subdirectory,
    /// `app.1.log` is the newest part: logback's fixed window.
    Window,
    /// `app-1.log` is the oldest part: log4j.
    Rising,
    /// `app.2026-12-25.10.log`: logback and log4j.
    DateAndCounter,
    /// `app-12-30-2026-1.log`: log4j's example.
    MonthFirst,
    /// `app.log.2026-12-25_23`: Python's `TimedRotatingFileHandler`.
    Timed,
    /// `app.log.20261225-235959`: the kubelet.
    Kubelet,
    /// `app.log` is a link to `app-2026-12-25.log`.
    Link,
    /// The directory is a link that each deployment switches.
    Deployment,
}

const SCHEMES: [Scheme; 12] = [
    Scheme::Numbered,
    Scheme::Copied,
    Scheme::CopiedWithHole,
    Scheme::Subdirectory,
    Scheme::Window,
    Scheme::Rising,
    Scheme::DateAndCounter,
    Scheme::MonthFirst,
    Scheme::Timed,
    Scheme::Kubelet,
    Scheme::Link,
    Scheme::Deployment,
];

/// The way in which a file is written and rotated.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) scheme: Scheme,
    /// A part is compressed after this many further rotations. `None` disables compression.
    pub(super) compression_delay: Option<usize>,
    pub(super) keeps_times: bool,
    pub(super) has_banner: bool,
}

impl Setup {
    pub(super) fn random(random: &mut Rng) -> Self {
        Self {
            scheme: SCHEMES[random.usize(..SCHEMES.len())],
            compression_delay: [None, Some(0), Some(1)][random.usize(..3)],
            keeps_times: random.bool(),
            has_banner: random.bool(),
        }
    }
}

pub(super) struct Writer {
    number: usize,
    directory: PathBuf,
    is_pattern: bool,
    setup: Setup,
    /// The release before the last deployment, with its parts and its position.
    previous: Option<(PathBuf, Vec<PathBuf>, u64)>,
    /// The paths of the rotated parts, oldest first, without `.gz`.
    parts: Vec<PathBuf>,
    position: u64,
    /// The second half of a line that is half written.
    rest: String,
    written: Vec<String>,
    /// The lines that were written to a rotated part after its successor was begun. They may arrive in any order.
    late: Vec<String>,
    /// The indexes in `written` of the lines whose part was deleted before it was rotated.
    destroyed: HashSet<usize>,
    /// The indexes of the lines whose part the follower cannot recognize. It may skip them if it warns.
    unrecognized: HashSet<usize>,
    /// The index of the current part's first line.
    first: usize,
    /// Whether the current file is from before a rollback. Until the follower reads it, only its content identifies it.
    is_resumed: bool,
    /// The index of the first line since a resumed file was emptied. If that file is rotated unread, it is skipped.
    emptied_at: Option<usize>,
    pub(super) was_destroyed: bool,
    /// All lines that the log has ever had.
    pub(super) appended: Vec<String>,
    /// The text so far of each split line, keyed by the sequence of its latest piece.
    pub(super) pieces: HashMap<u64, String>,
}

/// Sleeps until the file system's clock has advanced.
pub(super) fn tick() {
    thread::sleep(Duration::from_millis(11));
}

fn compressed(path: &Path) -> PathBuf {
    path.with_added_extension("gz")
}

impl Writer {
    pub(super) fn new(root: &Path, number: usize, is_pattern: bool, setup: Setup) -> Self {
        let mut this = Self {
            number,
            directory: root.join(format!("w{number}")),
            is_pattern,
            setup,
            previous: None,
            parts: Vec::new(),
            position: 0,
            rest: String::new(),
            written: Vec::new(),
            late: Vec::new(),
            destroyed: HashSet::new(),
            unrecognized: HashSet::new(),
            first: 0,
            is_resumed: false,
            emptied_at: None,
            was_destroyed: false,
            appended: Vec::new(),
            pieces: HashMap::new(),
        };
        match setup.scheme {
            Scheme::Deployment => this.deploy(),
            _ => fs::create_dir_all(this.directory.join("old")).unwrap(),
        }
        if setup.scheme == Scheme::Link {
            symlink(this.name(0), this.path()).unwrap();
        }
        this.begin_part();
        this.add_line(10);
        this
    }

    pub(super) fn path(&self) -> PathBuf {
        self.directory.join("app.log")
    }

    /// Returns whether a text mentions one of this writer's files.
    pub(super) fn owns(&self, text: &str) -> bool {
        text.contains(&format!("/w{}", self.number))
    }

    /// Returns the name of part `n`. Depending on the scheme, part 0 is the newest or the oldest.
    fn name(&self, n: usize) -> String {
        match self.setup.scheme {
            Scheme::Numbered | Scheme::Copied | Scheme::CopiedWithHole | Scheme::Deployment => {
                format!("app.log.{}", n + 1)
            }
            Scheme::Subdirectory => format!("old/app.log.{}", n + 1),
            Scheme::Window => format!("app.{}.log", n + 1),
            Scheme::Rising => format!("app-{}.log", n + 8),
            Scheme::DateAndCounter if n < 3 => format!("app.2026-12-25.{}.log", n + 8),
            Scheme::DateAndCounter => format!("app.2026-12-26.{}.log", n - 3),
            Scheme::MonthFirst if n < 3 => format!("app-12-31-2026-{}.log", n + 8),
            Scheme::MonthFirst => format!("app-01-01-2027-{}.log", n - 2),
            Scheme::Timed => format!(
                "app.log.2026-12-{}_{:02}",
                25 + (n + 22) / 24,
                (n + 22) % 24
            ),
            Scheme::Kubelet => format!("app.log.20261225-2359{n:02}"),
            Scheme::Link => format!("app-2026-12-{:02}.log", n + 1),
        }
    }

    fn add(&mut self, text: &str) {
        let file = File::options().write(true).open(self.path()).unwrap();
        file.write_all_at(text.as_bytes(), self.position).unwrap();
        self.position += text.len() as u64;
    }

    fn new_line(&mut self, bytes: usize) -> String {
        let line = format!(
            "{}-{} {}",
            self.number,
            self.written.len(),
            "é".repeat(bytes / 2)
        );
        self.written.push(line.clone());
        line + "\n"
    }

    fn add_line(&mut self, bytes: usize) {
        let line = self.new_line(bytes);
        self.add(&line);
    }

    fn end_line(&mut self) {
        let rest = std::mem::take(&mut self.rest);
        if !rest.is_empty() {
            self.add(&rest);
        }
    }

    fn begin_part(&mut self) {
        File::create(self.path()).unwrap();
        self.first = self.written.len();
        if self.setup.scheme != Scheme::CopiedWithHole {
            self.position = 0;
        }
        if self.setup.has_banner {
            // A long banner exceeds the bytes that a mark hashes, so only file times can tell compressed parts apart.
            let has_times = self.setup.keeps_times || self.setup.compression_delay.is_none();
            let is_long = self.setup.scheme == Scheme::Copied && has_times;
            let banner = BANNER.repeat(if is_long { 300 } else { 1 });
            self.add(&format!("{banner}\n"));
            self.written.push(banner);
        }
    }

    /// Ends the part with a unique line. Parts with exactly the same content cannot be told apart.
    pub(super) fn finish(&mut self) {
        self.end_line();
        self.add_line(0);
    }

    pub(super) fn write(&mut self, line_bytes: &[usize], adds_half_line: bool) {
        self.end_line();
        for &bytes in line_bytes {
            self.add_line(bytes);
        }
        if adds_half_line {
            let line = self.new_line(0);
            self.add(&line[..2]);
            self.rest = line[2..].to_owned();
        }
        // Simulate other programs that write similarly named files in the same directory.
        for name in ["app.8080.log", "app-500.log", "app.log.4711"] {
            let other = File::options()
                .append(true)
                .create(true)
                .open(self.directory.join(name));
            other
                .unwrap()
                .write_all(format!("{BANNER}\nof another program\n").as_bytes())
                .unwrap();
        }
    }

    pub(super) fn write_late(&mut self) {
        use Scheme::{Copied, CopiedWithHole, Deployment};
        let is_renamed = !matches!(self.setup.scheme, Copied | CopiedWithHole | Deployment);
        let part = self.parts.last().filter(|_| is_renamed);
        if let Some(Ok(mut file)) =
            part.map(|it| File::options().append(true).open(self.directory.join(it)))
        {
            let line = format!("late-{}", self.late.len());
            file.write_all(format!("{line}\n").as_bytes()).unwrap();
            self.late.push(line);
            tick();
        }
    }

    fn deploy(&mut self) {
        let release = format!("releases/w{}-{}", self.number, self.written.len());
        fs::create_dir_all(self.directory.with_file_name(&release)).unwrap();
        let _ = fs::remove_file(&self.directory);
        symlink(release, &self.directory).unwrap();
    }

    pub(super) fn rotate(&mut self, reopens_late: bool) {
        use Scheme::{Copied, CopiedWithHole, Deployment, Link, Numbered, Subdirectory, Window};
        self.finish();
        tick();
        let (count, scheme) = (self.parts.len(), self.setup.scheme);
        let is_shifted = matches!(
            scheme,
            Numbered | Copied | CopiedWithHole | Subdirectory | Window | Deployment
        );
        for at in (0..count).filter(|_| is_shifted) {
            let (old, new) = (self.directory.join(&self.parts[at]), self.name(count - at));
            let to = self.directory.join(&new);
            (fs::rename(&old, &to).or_else(|_| fs::rename(compressed(&old), compressed(&to))))
                .unwrap();
            self.parts[at] = new.into();
        }
        self.parts
            .push(self.name(if is_shifted { 0 } else { count }).into());
        let part = self.directory.join(&self.parts[count]);
        match scheme {
            Copied | CopiedWithHole => drop(fs::copy(self.path(), &part).unwrap()),
            Link => {
                fs::remove_file(self.path()).unwrap();
                symlink(self.name(count + 1), self.path()).unwrap();
            }
            _ => fs::rename(self.path(), &part).unwrap(),
        }
        if !matches!(scheme, Copied | CopiedWithHole) && reopens_late {
            // Simulate a writer that has not reopened the path yet, and still writes to the rotated part.
            let line = self.new_line(10);
            File::options()
                .append(true)
                .open(&part)
                .unwrap()
                .write_all(line.as_bytes())
                .unwrap();
        }
        tick();
        if let Some(first) = self.emptied_at.take().filter(|&it| !self.is_appended(it)) {
            self.unrecognized.extend(first..self.written.len());
        }
        self.is_resumed = false;
        self.begin_part();
        if let Some(at) = self
            .setup
            .compression_delay
            .and_then(|delay| count.checked_sub(delay))
        {
            self.compress(&self.directory.join(&self.parts[at]));
        }
        tick();
    }

    fn is_appended(&self, line: usize) -> bool {
        self.appended.contains(&self.written[line])
    }

    fn compress(&self, path: &Path) {
        let mut encoder =
            GzEncoder::new(File::create(compressed(path)).unwrap(), Compression::fast());
        encoder.write_all(&fs::read(path).unwrap()).unwrap();
        let file = encoder.finish().unwrap();
        if self.setup.keeps_times {
            file.set_modified(fs::metadata(path).unwrap().modified().unwrap())
                .unwrap();
        }
        fs::remove_file(path).unwrap();
    }

    /// Returns whether the parts are named like other programs' files, so that only their content identifies them.
    fn is_named_like_workers(&self) -> bool {
        matches!(self.setup.scheme, Scheme::Window | Scheme::Rising)
            && self.setup.compression_delay != Some(0)
    }

    /// Replaces the file with a longer copy, like rsync or like an editor that keeps a backup.
    pub(super) fn replace(&mut self, keeps_backup: bool) {
        if self.setup.has_banner && self.is_named_like_workers() {
            return;
        }
        let (path, new) = (
            fs::canonicalize(self.path()).unwrap(),
            self.directory.join(".new"),
        );
        fs::copy(&path, &new).unwrap();
        if keeps_backup {
            fs::rename(&path, self.directory.join("app.log~")).unwrap();
        }
        fs::rename(&new, path).unwrap();
        self.finish();
        tick();
    }

    /// Deletes or empties the file, with any lines that were not appended yet.
    pub(super) fn destroy(&mut self, deletes: bool) {
        if self.setup.has_banner || self.is_named_like_workers() {
            return;
        }
        self.finish();
        self.destroyed.extend(self.first..self.written.len());
        self.was_destroyed = true;
        self.is_resumed &= !deletes && !self.is_appended(self.first);
        self.emptied_at = self.is_resumed.then_some(self.written.len());
        if deletes {
            fs::remove_file(fs::canonicalize(self.path()).unwrap()).unwrap();
        }
        tick();
        self.begin_part();
        self.add_line(700);
    }

    pub(super) fn can_move(&self) -> bool {
        self.setup.scheme == Scheme::Deployment || self.is_pattern
    }

    /// Renames the directory. For `Deployment`, instead points the symlink at a new release or at the previous one.
    pub(super) fn move_directory(&mut self, rolls_back: bool) {
        self.finish();
        if self.setup.scheme == Scheme::Deployment {
            tick();
            self.is_resumed = rolls_back && self.previous.is_some();
            self.emptied_at = None;
            let release = fs::read_link(&self.directory).unwrap();
            let left = (release, std::mem::take(&mut self.parts), self.position);
            if let Some((release, parts, position)) =
                self.previous.replace(left).filter(|_| rolls_back)
            {
                fs::remove_file(&self.directory).unwrap();
                symlink(release, &self.directory).unwrap();
                (self.parts, self.position, self.first) = (parts, position, self.written.len());
                self.finish();
                tick();
                return;
            }
            self.deploy();
            self.begin_part();
            self.finish();
            tick();
            return;
        }
        let new = self.directory.with_added_extension("moved");
        fs::rename(&self.directory, &new).unwrap();
        self.directory = new;
    }

    /// Compares the appended lines with the written ones.
    pub(super) fn check(&self, may_repeat: bool, is_loss_noted: bool, is_skip_noted: bool) {
        // Lines can repeat, so track every possible alignment of `appended` with `written`. Each is a pair of indexes
        // into `written`: the next expected line, and the first line not yet seen.
        let mut readings = BTreeSet::from([(0, 0)]);
        let is_destroyed = |at: usize| {
            self.destroyed.contains(&at) || is_skip_noted && self.unrecognized.contains(&at)
        };
        // Only destroyed lines may be missing. If the follower had begun to read their part, a note is required too.
        let may_skip = |from: usize, to: usize| {
            (from..to).all(is_destroyed)
                && (is_loss_noted || may_repeat || from == 0 || !is_destroyed(from - 1))
        };
        for line in &self.late {
            let times = self.appended.iter().filter(|it| *it == line).count();
            assert!(
                times == 1 || may_repeat && times > 1 || self.was_destroyed && times == 0,
                "writer {}: {line} is there {times} times",
                self.number
            );
        }
        for (number, line) in self.appended.iter().enumerate() {
            if self.late.contains(line) {
                continue;
            }
            // Allow half a line from the end of a replaced file: its second half was lost with the replacement.
            if is_loss_noted && *line == format!("{}-", self.number) {
                continue;
            }
            let places = (0..self.written.len()).filter(|&at| self.written[at] == *line);
            let steps =
                places.flat_map(|at| readings.iter().map(move |&(next, end)| (at, next, end)));
            let allowed = steps.filter(|&(at, next, end)| {
                at == next || at <= end && may_repeat || at > end && may_skip(end, at)
            });
            readings = allowed
                .map(|(at, _, end)| (at + 1, end.max(at + 1)))
                .collect();
            assert!(
                !readings.is_empty(),
                "writer {}: line {number} is out of place",
                self.number
            );
        }
        let is_complete = readings.iter().any(|it| it.1 == self.written.len());
        assert!(
            is_complete,
            "writer {}: the last lines are missing",
            self.number
        );
    }

    pub(super) fn progress(&self) -> String {
        format!("{}/{}", self.appended.len(), self.written.len())
    }

    pub(super) fn describe(&self) -> String {
        let Self {
            number,
            is_pattern,
            setup,
            ..
        } = self;
        let lines: Vec<_> = self
            .appended
            .iter()
            .filter_map(|it| it.split(' ').next())
            .collect();
        format!("writer {number}: {setup:?}, pattern {is_pattern}; appended {lines:?}")
    }
}
