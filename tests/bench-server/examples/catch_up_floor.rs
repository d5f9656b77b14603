//! The baseline for catch-up reads: the minimum work of a server that verifies each record, without HTTP or parsing.
//!
//! 16 connections on 127.0.0.1 send a cached file of 290-byte frames again and again, and one thread receives. Linux
//! only.

use std::{
    fs::{self, File},
    hint::black_box,
    io::{self, Seek, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::FileExt,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tokio::{io::AsyncReadExt, runtime::Builder};
use xxhash_rust::xxh3::xxh3_64;

const CONNECTIONS: usize = 16;
const FRAME_BYTES: usize = 290;
const VALUE_BYTES: usize = 256;
/// Small enough to stay in the processor's cache.
const PIECE_BYTES: usize = 340 * FRAME_BYTES;
const PIECES: usize = 750;
const TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq)]
enum Work {
    SendFile,
    Copy,
    Verify,
}

fn main() -> io::Result<()> {
    let path = std::env::temp_dir().join(format!("catch-up-floor-{}", std::process::id()));
    fs::write(&path, vec![7; PIECES * PIECE_BYTES])?;
    let mut first = None;
    for (title, work) in [
        ("sendfile, as the peer does", Work::SendFile),
        (
            "read, take the values out of their frames, send",
            Work::Copy,
        ),
        ("also compute each frame's checksum", Work::Verify),
    ] {
        let rate = measure(&path, work)?;
        let ratio = rate / *first.get_or_insert(rate);
        println!("{rate:6.0} MiB a second, {ratio:.2}: {title}");
    }
    fs::remove_file(path)
}

fn measure(path: &Path, work: Work) -> io::Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    thread::scope(|scope| {
        let mut readers = Vec::new();
        for _ in 0..CONNECTIONS {
            let reader = TcpStream::connect(listener.local_addr()?)?;
            reader.set_nonblocking(true)?;
            readers.push(reader);
            let (socket, file) = (listener.accept()?.0, File::open(path)?);
            // The thread ends with an error when its reader disconnects.
            scope.spawn(move || send(file, socket, work));
        }
        let runtime = Builder::new_current_thread().enable_io().build()?;
        let began = Instant::now();
        let receive = async |reader| {
            let mut reader = tokio::net::TcpStream::from_std(reader)?;
            let (mut buffer, mut bytes) = (vec![0; 256 << 10], 0);
            while began.elapsed() < TIME {
                bytes += reader.read(&mut buffer).await?;
            }
            Ok(bytes)
        };
        let received = runtime.block_on(join_all(readers.into_iter().map(receive)));
        let bytes = received.into_iter().sum::<io::Result<usize>>()?;
        Ok(bytes as f64 / f64::from(1 << 20) / began.elapsed().as_secs_f64())
    })
}

fn send(mut file: File, mut socket: TcpStream, work: Work) -> io::Result<()> {
    let (mut piece, mut values) = (vec![0; PIECE_BYTES], Vec::new());
    loop {
        if work == Work::SendFile {
            while rustix::fs::sendfile(&socket, &file, None, PIECES * PIECE_BYTES)? > 0 {}
            file.rewind()?;
            continue;
        }
        for at in 0..PIECES {
            file.read_exact_at(&mut piece, (at * PIECE_BYTES) as u64)?;
            values.clear();
            for frame in piece.chunks(FRAME_BYTES) {
                if work == Work::Verify {
                    black_box(xxh3_64(black_box(&frame[..FRAME_BYTES - 9])));
                }
                values.extend_from_slice(&frame[..VALUE_BYTES]);
            }
            socket.write_all(&values)?;
        }
    }
}
