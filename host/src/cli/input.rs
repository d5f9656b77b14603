//! Reads the input of `proglog append` and `proglog import`, and splits it into records.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, IsTerminal, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    sync::{Arc, OnceLock},
    thread,
    time::{Duration, Instant},
};

use proglog_follow::{Coding, Identity, identity, is_of_log, recognize};

use crate::cli::{
    failure::Failure,
    output::{
        files::{file_of, printed_files, regular_metadata},
        note,
        progress::Progress,
    },
    signals::Stopped,
};

/// The name of standard input on the command line.
const STDIN: &str = "-";
/// The size of one read, in bytes. At most `BLOCKS_WAITING` such blocks are read ahead.
const BLOCK_BYTES: usize = 256 << 10;
const BLOCKS_WAITING: usize = 4;
/// If no input arrives for this long, the records read so far are appended.
const PAUSE: Duration = Duration::from_millis(20);
/// They are also appended once shorter waits add up to this. Only waiting counts, so a fast input keeps its full batches.
const WAITED_MAX: Duration = Duration::from_millis(60);

/// Reads the input files in order, or standard input. Reading runs on a separate thread, so that [`Input::next`] can
/// time out or be interrupted.
pub(crate) struct Input {
    pieces: Receiver<Piece>,
    stop: SyncSender<Piece>,
    bytes: Option<u64>,
    is_terminal: bool,
    decoded: Decoded,
}

/// The encoding of the first file that was decoded.
type Decoded = Arc<OnceLock<Coding>>;

/// A block of input, or an event between blocks.
pub(crate) enum Piece {
    Bytes(Vec<u8>),
    /// Pending records have waited long enough. Never sent for regular files, so that their batches are deterministic.
    Pause,
    /// A file has ended, and another one follows.
    NextFile,
    End,
    /// Ctrl-C or SIGTERM was received.
    Stop,
    Failed(Failure),
}

impl Input {
    /// Opens files. `-` or an empty list means standard input. With `decode`, decompresses the files and converts
    /// UTF-16. Without `decode`, only prints a note if a file is compressed or UTF-16. Refuses the files
    /// that the command writes: its output, and those of the log in the directory `log`.
    pub(crate) fn open(paths: &[PathBuf], decode: bool, log: &Path) -> Result<Self, Failure> {
        let stdin = [PathBuf::from(STDIN)];
        let paths = if paths.is_empty() { &stdin } else { paths };
        // Check that all files exist before anything is appended.
        let sources = paths.iter().map(|path| Source::open(path));
        let sources: Vec<Source> = sources.collect::<Result<_, _>>()?;
        refuse_outputs(&sources, log)?;
        let bytes = sources.iter().map(|source| source.bytes).sum();
        let is_terminal = paths.contains(&stdin[0]) && io::stdin().is_terminal();
        let (sender, pieces) = sync_channel(BLOCKS_WAITING);
        let stop = sender.clone();
        let decoded = Decoded::default();
        let of_thread = Arc::clone(&decoded);
        thread::spawn(move || send_files(sources, decode, &of_thread, &sender));
        Ok(Self {
            pieces,
            stop,
            bytes,
            is_terminal,
            decoded,
        })
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress::new(!self.is_terminal, self.bytes)
    }

    /// Returns whether any source is not a regular file, and so cannot be read again.
    pub(crate) fn is_pipe(&self) -> bool {
        self.bytes.is_none()
    }

    /// Returns the encoding of the input, if it was decoded.
    pub(crate) fn coding(&self) -> Option<Coding> {
        self.decoded.get().copied()
    }

    /// Prints a hint, if the input is a terminal.
    pub(crate) fn prompt(&self, what: &str) {
        if self.is_terminal && io::stderr().is_terminal() {
            note(what);
        }
    }

    /// Waits for the next piece. A caller with pending records passes how long they have `waited` for more input, and
    /// gets [`Piece::Pause`] when they are due.
    pub(crate) fn next(&self, waited: Option<&mut Duration>) -> Piece {
        let Some(waited) = waited.filter(|_| self.is_pipe()) else {
            return self.pieces.recv().unwrap_or(Piece::End);
        };
        let (began, left) = (Instant::now(), WAITED_MAX.saturating_sub(*waited));
        match self.pieces.recv_timeout(PAUSE.min(left)) {
            Ok(piece) => {
                *waited += began.elapsed();
                piece
            }
            Err(RecvTimeoutError::Timeout) => {
                *waited = Duration::ZERO;
                Piece::Pause
            }
            Err(RecvTimeoutError::Disconnected) => Piece::End,
        }
    }

    /// Starts to listen for signals. A signal also ends a wait in [`Input::next`].
    pub(crate) fn listen_for_stop(&self) -> Result<Stopped, Failure> {
        let stop = self.stop.clone();
        // Ignore a full channel: `next` is not blocked then, so it needs no wake-up.
        Stopped::listen(move || drop(stop.try_send(Piece::Stop)))
    }
}

/// Returns the name of an input file for use in messages.
pub(crate) fn name_of(file: Option<&PathBuf>) -> String {
    let file = file.filter(|it| *it != Path::new(STDIN));
    file.map_or("the input".to_owned(), |it| it.display().to_string())
}

/// A file to read, or standard input.
struct Source {
    path: PathBuf,
    /// `None` for a regular file, which is reopened just before it is read, to stay below the limit on open files.
    reader: Option<Box<dyn Read + Send>>,
    /// The number of bytes to read. `None` unless the source is a regular file.
    bytes: Option<u64>,
    identity: Option<Identity>,
}

impl Source {
    fn open(path: &Path) -> Result<Self, Failure> {
        if path == Path::new(STDIN) {
            let file = file_of(&io::stdin()).ok();
            let found = file.as_ref().and_then(regular_metadata);
            let position = file.map_or(0, |mut it| it.stream_position().unwrap_or(0));
            return Ok(Self {
                path: "standard input".into(),
                bytes: found.as_ref().map(|it| it.len().saturating_sub(position)),
                identity: found.as_ref().map(identity),
                reader: Some(Box::new(io::stdin())),
            });
        }
        let failed = |error| Failure::io("open", path, &error);
        let file = File::open(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if path.to_string_lossy().contains('*') => failed(error)
                .context("a quoted pattern needs `append --follow` or `--resume`; otherwise remove the quotes"),
            // Add advice, because the user may have passed a record's text instead of a file name.
            io::ErrorKind::NotFound => {
                failed(error).context("give an existing file, or none for standard input")
            }
            _ => failed(error),
        })?;
        let found = file.metadata().map_err(failed)?;
        if found.is_dir() {
            let message = format!("{} is a directory; give a file", path.display());
            return Err(Failure::new("invalid_argument", message));
        }
        let bytes = found.is_file().then_some(found.len());
        Ok(Self {
            path: path.to_owned(),
            bytes,
            identity: bytes.map(|_| identity(&found)),
            reader: bytes.is_none().then(|| Box::new(file) as _),
        })
    }

    /// Returns a reader of the file, which decodes it if `decode` is set.
    fn decoded(&mut self, decode: bool, decoded: &Decoded) -> io::Result<Box<dyn Read + Send>> {
        let reader = match self.reader.take() {
            Some(reader) => reader,
            // Read a log's file only up to its original size: our own appends might otherwise grow it forever.
            None if is_of_log(&self.path) => {
                Box::new(File::open(&self.path)?.take(self.bytes.unwrap_or(0)))
            }
            None => Box::new(File::open(&self.path)?),
        };
        let (coding, reader) = recognize(reader)?;
        Ok(match (coding, decode) {
            (None, _) => Box::new(reader),
            (Some(coding), true) => {
                decoded.get_or_init(|| coding);
                match recognize(coding.decode(reader)?)? {
                    // Decode a second time, because the decompressed text may be UTF-16.
                    (Some(inner), reader) => inner.decode(reader)?,
                    (None, reader) => Box::new(reader),
                }
            }
            (Some(coding), false) => {
                let other = match coding {
                    Coding::Other(program) => format!("decode it with `{program}` first"),
                    _ => "use --decompress to decode it".to_owned(),
                };
                let (name, what) = (self.path.display(), coding.describe());
                note(&format!(
                    "{name} is {what}, and its bytes are appended as they are; {other}"
                ));
                Box::new(reader)
            }
        })
    }
}

fn refuse_outputs(sources: &[Source], log: &Path) -> Result<(), Failure> {
    let mut written = printed_files();
    let by_identity: HashMap<_, _> = sources
        .iter()
        .filter_map(|it| Some((it.identity?, &it.path)))
        .collect();
    let entries = fs::read_dir(log).into_iter().flatten().flatten();
    for entry in entries.filter(|_| !by_identity.is_empty()) {
        let found = entry.metadata().ok().as_ref().map(identity);
        written.extend(found.filter(|it| by_identity.contains_key(it) && is_of_log(&entry.path())));
    }
    let Some(path) = written.iter().find_map(|it| by_identity.get(it)) else {
        return Ok(());
    };
    let name = path.display();
    let message = format!("{name} is a file that this command writes; give another input");
    Err(Failure::usage(message))
}

fn send_files(sources: Vec<Source>, decode: bool, decoded: &Decoded, sender: &SyncSender<Piece>) {
    let files = sources.len();
    for (n, mut source) in sources.into_iter().enumerate() {
        let sent = source
            .decoded(decode, decoded)
            .and_then(|reader| send_blocks(reader, sender));
        let piece = match sent {
            Ok(()) if n + 1 == files => Piece::End,
            Ok(()) => Piece::NextFile,
            Err(error) => Piece::Failed(Failure::io("read", &source.path, &error)),
        };
        let is_last = !matches!(piece, Piece::NextFile);
        if sender.send(piece).is_err() || is_last {
            return;
        }
    }
}

/// Sends a whole file. Returns `Ok` early if the receiver was dropped; the caller detects that on its next send.
fn send_blocks(mut source: impl Read, sender: &SyncSender<Piece>) -> io::Result<()> {
    loop {
        let mut block = vec![0; BLOCK_BYTES];
        match source.read(&mut block) {
            Ok(0) => return Ok(()),
            Ok(bytes) => {
                block.truncate(bytes);
                if sender.send(Piece::Bytes(block)).is_err() {
                    return Ok(());
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Reads up to `bytes_max` bytes at a position. Returns fewer at the end of the file.
pub(crate) fn read_at(mut file: &File, position: u64, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(position))?;
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Splits bytes into records at each delimiter.
pub(crate) struct Records {
    delimiter: u8,
    keeps_delimiter: bool,
    /// The complete records, concatenated, followed by the unfinished record.
    bytes: Vec<u8>,
    /// The position in `bytes` where each whole record ends.
    ends: Vec<usize>,
}

impl Records {
    pub(crate) fn new(delimiter: u8, keeps_delimiter: bool) -> Self {
        Self {
            delimiter,
            keeps_delimiter,
            bytes: Vec::new(),
            ends: Vec::new(),
        }
    }

    /// Takes bytes up to and including the next delimiter. Returns how many were taken, and whether they completed a
    /// record.
    pub(crate) fn take(&mut self, bytes: &[u8]) -> (usize, bool) {
        let at = memchr::memchr(self.delimiter, bytes);
        self.bytes.extend_from_slice(
            &bytes[..at.map_or(bytes.len(), |at| at + usize::from(self.keeps_delimiter))],
        );
        if at.is_some() {
            self.ends.push(self.bytes.len());
        }
        (at.map_or(bytes.len(), |at| at + 1), at.is_some())
    }

    /// Makes a record of the bytes after the last delimiter, if there are any. Call this at the end of the input.
    pub(crate) fn finish(&mut self) {
        if !self.unfinished().is_empty() {
            self.ends.push(self.bytes.len());
        }
    }

    pub(crate) fn whole(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.ends
            .iter()
            .enumerate()
            .map(|(n, &end)| &self.bytes[self.start(n)..end])
    }

    /// Returns the number of whole records.
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the size of all whole records, in bytes.
    pub(crate) fn whole_bytes(&self) -> usize {
        self.start(self.ends.len())
    }

    /// Returns the bytes after the last delimiter.
    pub(crate) fn unfinished(&self) -> &[u8] {
        &self.bytes[self.whole_bytes()..]
    }

    /// Removes the first `records` whole records.
    pub(crate) fn drop_first(&mut self, records: usize) {
        let start = self.start(records);
        self.bytes.drain(..start);
        self.ends.drain(..records);
        for end in &mut self.ends {
            *end -= start;
        }
    }

    fn start(&self, record: usize) -> usize {
        record.checked_sub(1).map_or(0, |before| self.ends[before])
    }
}

#[cfg(test)]
mod tests {
    use super::Records;

    fn cut(delimiter: u8, pieces: &[&[u8]]) -> Vec<Vec<u8>> {
        let mut records = Records::new(delimiter, false);
        for mut piece in pieces.iter().copied() {
            while !piece.is_empty() {
                let (taken, _) = records.take(piece);
                piece = &piece[taken..];
            }
        }
        records.finish();
        records.whole().map(<[u8]>::to_vec).collect()
    }

    #[test]
    fn cuts_at_delimiters_wherever_the_pieces_end() {
        assert_eq!(
            cut(b'\n', &[b"a\nb", b"c\r\n", b"\n", b"d"]),
            [&b"a"[..], b"bc\r", b"", b"d"]
        );
        assert_eq!(cut(b'\n', &[b"a\n"]), [b"a"]);
        assert!(cut(b'\n', &[]).is_empty());
        assert_eq!(cut(b'\n', &[b"\n"]), [b""]);
        assert_eq!(cut(0, &[b"a\n\0\0b"]), [&b"a\n"[..], b"", b"b"]);
    }

    #[test]
    fn forgets_what_was_appended() {
        let mut records = Records::new(b'\n', false);
        records.take(b"one\n");
        records.take(b"two\n");
        records.take(b"thr");
        records.drop_first(1);
        assert_eq!(records.whole().collect::<Vec<_>>(), [b"two"]);
        assert_eq!(
            (records.whole_bytes(), records.unfinished()),
            (3, &b"thr"[..])
        );
        records.drop_first(1);
        records.take(b"ee\n");
        assert_eq!(records.whole().collect::<Vec<_>>(), [b"three"]);
    }
}
