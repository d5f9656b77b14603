//! A minimal HTTP/1.1 and Redis client. It must use little CPU time, because it shares the cores with the server.

use std::{io::Write as _, str};

use anyhow::{Context, Result, ensure};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const BUFFER_BYTES_MIN: usize = 4 << 10;
const BUFFER_BYTES_MAX: usize = 256 << 10;

/// A connection to a port of 127.0.0.1.
pub struct Connection {
    socket: TcpStream,
    request: Vec<u8>,
    /// The header line with a token, if there is one.
    authorization: String,
    /// Extra header lines for the next request.
    headers: String,
    /// Holds received bytes. Those in `start..end` are not consumed yet.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// The head of the last HTTP answer.
    pub head: Head,
}

#[derive(Default)]
pub struct Head {
    pub status: u16,
    pub next_offset: String,
    pub is_up_to_date: bool,
    body_bytes: Option<usize>,
    is_chunked: bool,
}

/// The content type and the bytes of a request's body.
pub type Body<'a> = (&'a str, &'a [u8]);

impl Connection {
    pub async fn open(port: u16) -> Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;
        Ok(Self {
            socket,
            request: Vec::new(),
            authorization: String::new(),
            headers: String::new(),
            buffer: vec![0; BUFFER_BYTES_MIN],
            start: 0,
            end: 0,
            head: Head::default(),
        })
    }

    pub fn send_token(&mut self, token: &str) {
        self.authorization = format!("Authorization: Bearer {token}\r\n");
    }

    /// Adds a header to the next request.
    pub fn add_header(&mut self, name: &str, value: &str) {
        self.headers += &format!("{name}: {value}\r\n");
    }

    /// Sends an HTTP request such as `GET /healthz`, which must succeed. Returns the length of the answer's body.
    pub async fn ask(&mut self, request: &str, body: Option<Body<'_>>) -> Result<usize> {
        self.begin(request, body).await?;
        let mut bytes = 0;
        self.body(|piece| bytes += piece.len()).await?;
        Ok(bytes)
    }

    /// Sends an HTTP request, which must succeed, and reads only the response's status and headers.
    pub async fn begin(&mut self, request: &str, body: Option<Body<'_>>) -> Result<()> {
        self.request.clear();
        write!(self.request, "{request} HTTP/1.1\r\nHost: 127.0.0.1\r\n")?;
        self.request.extend(self.authorization.as_bytes());
        self.request.extend(self.headers.as_bytes());
        self.headers.clear();
        if let Some((content_type, bytes)) = body {
            write!(self.request, "Content-Type: {content_type}\r\n")?;
            write!(self.request, "Content-Length: {}\r\n", bytes.len())?;
        }
        self.request.extend(b"\r\n");
        self.request.extend(body.unwrap_or_default().1);
        self.socket.write_all(&self.request).await?;
        self.head = self.read_head().await?;
        let status = self.head.status;
        ensure!(
            status / 100 == 2,
            "{request}: {status} {}",
            self.text().await?
        );
        Ok(())
    }

    /// Passes the body of an HTTP answer to `take`, piece by piece as it arrives.
    pub async fn body(&mut self, mut take: impl FnMut(&[u8])) -> Result<()> {
        if !self.head.is_chunked {
            let bytes = match self.head.status {
                204 => 0,
                // An event stream may have no length. It then lasts until the connection closes.
                _ => self.head.body_bytes.unwrap_or(usize::MAX),
            };
            return self.bytes(bytes, &mut take).await;
        }
        loop {
            let bytes = usize::from_str_radix(self.line().await?, 16)?;
            self.bytes(bytes, &mut take).await?;
            self.line().await?;
            if bytes == 0 {
                return Ok(());
            }
        }
    }

    /// Returns the body of an HTTP answer.
    pub async fn text(&mut self) -> Result<String> {
        let mut text = Vec::new();
        self.body(|piece| text.extend(piece)).await?;
        Ok(String::from_utf8(text)?)
    }

    /// Sends a command to Redis, which must answer with a bulk string.
    pub async fn command(&mut self, words: &[&[u8]]) -> Result<()> {
        self.request.clear();
        write!(self.request, "*{}\r\n", words.len())?;
        for word in words {
            write!(self.request, "${}\r\n", word.len())?;
            self.request.extend(*word);
            self.request.extend(b"\r\n");
        }
        self.socket.write_all(&self.request).await?;
        let line = self.line().await?;
        let bytes = line.strip_prefix('$').and_then(|it| it.parse().ok());
        let bytes: usize = bytes.with_context(|| format!("Redis answers {line}"))?;
        self.bytes(bytes + 2, &mut |_| ()).await
    }

    async fn read_head(&mut self) -> Result<Head> {
        let status = self.line().await?.get(9..12).context("no status")?;
        let mut head = Head {
            status: status.parse()?,
            ..Head::default()
        };
        while let Some((name, value)) = self.line().await?.split_once(':') {
            if name.eq_ignore_ascii_case("content-length") {
                head.body_bytes = Some(value.trim().parse()?);
            } else if name.eq_ignore_ascii_case("stream-next-offset") {
                head.next_offset = value.trim().to_owned();
            }
            head.is_chunked |= name.eq_ignore_ascii_case("transfer-encoding");
            head.is_up_to_date |= name.eq_ignore_ascii_case("stream-up-to-date");
        }
        Ok(head)
    }

    async fn line(&mut self) -> Result<&str> {
        loop {
            if let Some(bytes) = memchr::memchr(b'\n', &self.buffer[self.start..self.end]) {
                let line = &self.buffer[self.start..][..bytes];
                self.start += bytes + 1;
                return Ok(str::from_utf8(line)?.trim_end());
            }
            self.receive().await?;
        }
    }

    async fn bytes(&mut self, mut left: usize, take: &mut impl FnMut(&[u8])) -> Result<()> {
        while left > 0 {
            if self.start == self.end {
                self.receive().await?;
            }
            let bytes = left.min(self.end - self.start);
            take(&self.buffer[self.start..][..bytes]);
            self.start += bytes;
            left -= bytes;
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<()> {
        if self.end == self.buffer.len() {
            self.buffer.resize(BUFFER_BYTES_MAX, 0);
        }
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
        let bytes = self.socket.read(&mut self.buffer[self.end..]).await?;
        ensure!(bytes > 0, "the server closed the connection");
        self.end += bytes;
        Ok(())
    }
}
