//! Watches subjects on the first node, as `nats sub` does.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    sync::mpsc::{Receiver, channel},
    thread,
};

use crate::nodes::Nodes;

pub(crate) struct Observer {
    socket: TcpStream,
    /// The subject of each message, and `None` for each answer to a ping.
    seen: Receiver<Option<String>>,
}

impl Observer {
    pub(crate) fn of(nodes: &Nodes, subjects: &str) -> Self {
        Self::answering(nodes, subjects, |_, _| None)
    }

    /// Like `of`, but also replies to a request if `answer(subject, payload)` returns `Some`.
    pub(crate) fn answering(
        nodes: &Nodes,
        subjects: &str,
        mut answer: impl FnMut(&str, &[u8]) -> Option<String> + Send + 'static,
    ) -> Self {
        let mut socket = TcpStream::connect(("127.0.0.1", nodes.0[0].port)).unwrap();
        socket.set_nodelay(true).unwrap();
        write!(
            socket,
            "CONNECT {{\"verbose\":false}}\r\nSUB {subjects} 1\r\n"
        )
        .unwrap();
        let (mut input, (report, seen)) = (BufReader::new(socket.try_clone().unwrap()), channel());
        thread::spawn(move || {
            loop {
                let mut line = String::new();
                input.read_line(&mut line).ok().filter(|&bytes| bytes > 0)?;
                match Vec::from_iter(line.split_whitespace())[..] {
                    ["MSG", subject, _, ref inbox @ .., bytes] => {
                        let mut payload = vec![0; bytes.parse().ok()?];
                        input.read_exact(&mut payload).ok()?;
                        if let ([inbox], Some(text)) = (inbox, answer(subject, &payload)) {
                            let reply = format!("PUB {inbox} {}\r\n{text}\r\n", text.len());
                            input.get_mut().write_all(reply.as_bytes()).ok()?;
                        }
                        report.send(Some(subject.to_owned())).ok()?;
                    }
                    ["PONG"] => report.send(None).ok()?,
                    ["PING"] => input.get_mut().write_all(b"PONG\r\n").ok()?,
                    ["-ERR", ..] => return Some(()),
                    _ => {}
                }
            }
        });
        let mut observer = Self { socket, seen };
        observer.subjects();
        observer
    }

    /// Returns the subjects of the messages since the last call.
    pub(crate) fn subjects(&mut self) -> Vec<String> {
        self.socket.write_all(b"PING\r\n").unwrap();
        std::iter::from_fn(|| self.seen.recv().unwrap()).collect()
    }
}
