//! The workloads that the benchmark runs against a server.

mod among;
mod ordinary;

use std::{
    cell::{Cell, RefCell},
    fs,
    future::pending,
    hash::{BuildHasher, RandomState},
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use futures_util::future::try_join_all;
use tokio::{
    task::{JoinSet, unconstrained},
    time::{interval, sleep},
};

use crate::{
    backend,
    chat::chat,
    client::Client,
    servers::{CHECKPOINTS, JOURNAL_BYTES, POLL, Server, Subject},
    tally::{Figure, Figures, Tally},
    wire::{Body, Connection},
};

const MESSAGE_BYTES: usize = 256;
const BYTES: &str = "application/octet-stream";
const JSON: &str = "application/json";
const MESSAGE: Body<'_> = (BYTES, &[b'x'; MESSAGE_BYTES]);
/// Lets readers count messages: this byte occurs once in each JSON message, and nowhere else in an event stream.
const MARK: u8 = b'#';
const BATCH_MESSAGES: usize = 100;
/// The total number of batches in the streams that catch-up readers read: 64 MB.
const CATCH_UP_BATCHES: usize = 2500;
const HANGING_CHECKS: usize = 500;
const EVENTS_A_SECOND: u32 = 50;

const TIME: Duration = Duration::from_secs(3);
/// Covers three checkpoints of the peer, which makes one every 3 s.
const THREE_CHECKPOINTS: Duration = Duration::from_secs(10);
/// The time limit for three journal checkpoints ("turnovers"). The report shows how many were completed.
const TURNOVERS_TIME_MAX: Duration = Duration::from_secs(90);

/// The workload. Each client waits for a response before it sends its next request.
#[derive(Clone, Copy)]
pub enum Work {
    /// Appends one message at a time, to streams chosen at random.
    Append {
        streams: usize,
    },
    /// Like `Append`, at random times and `rate` times a second.
    Ordinary {
        streams: usize,
        rate: f64,
    },
    /// Like `Append`, then kills and restarts proglog under that load, then restarts it with idle streams.
    AppendAndRestart {
        streams: usize,
    },
    /// Appends to random streams in two runs: first through random servers, then with each stream pinned to one server.
    AppendJoined {
        streams: usize,
    },
    /// Appends to random streams, while other requests of the same users wait for a backend that hangs.
    AppendBesideChecks {
        streams: usize,
    },
    /// Appends to random streams, each of which is the prefix of one live follower of changes.
    AppendFollowed {
        streams: usize,
    },
    /// Sends check requests directly to the backend, bypassing the server.
    AskBackend,
    /// Appends JSON arrays to streams chosen at random.
    AppendBatches {
        streams: usize,
        messages: usize,
    },
    Create {
        streams: usize,
    },
    /// Creates streams that take 30 small messages, are closed, and expire a second later.
    Chats,
    /// Each client repeatedly reads its share of the JSON streams from start to end.
    CatchUp {
        streams: usize,
    },
    /// Follows one stream's events, while one more client appends to it. The readers use the last server.
    Events,
    /// Appends records to the server's own log.
    AppendRecords,
    /// Reads random records of the server's own log.
    ReadRecords,
    /// Like `ReadRecords`, while one more client appends to that log.
    ReadBesideWriter,
    /// Creates `logs` extra logs on NATS, then appends records to the server's own log.
    AppendBesideLogs {
        logs: usize,
    },
    /// Fills PostgreSQL with streams, then measures startup, listing, creation, appends and failover.
    Among {
        streams: usize,
    },
}

impl Work {
    /// Returns the length of a turn in the paired mode, or `None` if the workload cannot be cut short.
    pub fn slice(self) -> Option<Duration> {
        match self {
            Self::Append { streams: 1 }
            | Self::AppendBatches { .. }
            | Self::CatchUp { .. }
            | Self::ReadBesideWriter => Some(Duration::from_secs(1)),
            // A server makes a checkpoint when it is resumed, so shorter turns would have more than a steady load has.
            Self::Append { streams: 10_000.. } => Some(4 * TIME),
            Self::Append { .. }
            | Self::AppendBesideChecks { .. }
            | Self::AskBackend
            | Self::Chats => Some(TIME),
            _ => None,
        }
    }
}

/// One measurement.
pub struct Load<'a> {
    pub server: &'a mut Server,
    pub clients: usize,
    /// Overrides the workload's default duration.
    pub time: Option<Duration>,
    /// How often the workload has run on this server. Only the first run prepares the streams.
    pub earlier_runs: u32,
}

impl Load<'_> {
    pub async fn run(&mut self, work: Work) -> Result<Figures> {
        match work {
            Work::Append { streams } => Ok(self.append(streams).await?.0),
            Work::AppendAndRestart { streams } => self.append_and_restart(streams).await,
            Work::AppendJoined { streams } => self.append_joined(streams).await,
            Work::AppendBesideChecks { streams } => self.append_beside_checks(streams).await,
            Work::AppendFollowed { streams } => self.append_followed(streams).await,
            Work::Ordinary { streams, rate } => self.append_ordinarily(streams, rate).await,
            Work::AskBackend => self.ask_backend().await,
            Work::AppendBatches { streams, messages } => {
                self.append_batches(streams, messages).await
            }
            Work::Create { streams } => self.create(streams).await,
            Work::Chats => self.chats().await,
            Work::CatchUp { streams } => self.catch_up(streams).await,
            Work::Events => self.events().await,
            Work::AppendRecords => self.append_records().await,
            Work::ReadRecords => self.read_records().await,
            Work::ReadBesideWriter => self.read_beside_writer().await,
            Work::AppendBesideLogs { logs } => self.append_beside_logs(logs).await,
            Work::Among { streams } => self.among(streams).await,
        }
    }

    async fn append(&self, streams: usize) -> Result<(Figures, Appends)> {
        self.prepare(streams, BYTES).await?;
        let mut clients = self.connect().await?;
        let appends = Appends::new(streams);
        let checkpoints = self
            .server
            .metric(CHECKPOINTS)
            .await?
            .filter(|_| streams > 1);
        let turnovers = Cell::new(None);
        let until = async {
            let Some(before) = checkpoints else {
                let puts_off = streams > 1 && self.server.subject == Subject::Peer;
                return self
                    .wait(if puts_off { THREE_CHECKPOINTS } else { TIME })
                    .await;
            };
            let began = Instant::now();
            loop {
                sleep(2 * POLL).await;
                let bytes = self.server.metric(JOURNAL_BYTES).await?.unwrap_or(0.0);
                appends
                    .journal_bytes_max
                    .set(bytes.max(appends.journal_bytes_max.get()));
                let count = self.server.metric(CHECKPOINTS).await?.unwrap_or(before) - before;
                turnovers.set(Some(count));
                let time = if count >= 3.0 {
                    TIME
                } else {
                    TURNOVERS_TIME_MAX
                };
                if began.elapsed() >= self.time.unwrap_or(time) {
                    return Ok(());
                }
            }
        };
        let request = async |client: &mut Client| appends.one(client).await;
        let mut figures = self.measure(&mut clients, request, until).await?;
        figures.extend(turnovers.get().map(|it| (Figure::Turnovers, it)));
        Ok((figures, appends))
    }

    async fn append_and_restart(&mut self, streams: usize) -> Result<Figures> {
        if !self.server.subject.is_proglog() {
            return Ok(self.append(streams).await?.0);
        }
        self.prepare(1, BYTES).await?;
        let empty_kib = self.idle_memory_kib().await?;
        let (mut figures, appends) = self.append(streams).await?;
        let memory_mib = self.server.process()?.memory_kib_max()? / 1024.0;
        self.kill_under(&appends).await?;
        let restart = self.restart(&appends).await?;
        let idle_bytes = (self.idle_memory_kib().await? - empty_kib) * 1024.0 / streams as f64;
        figures.extend([
            (Figure::MemoryMibMax, memory_mib),
            (Figure::RestartMs, restart.as_secs_f64() * 1e3),
            (Figure::IdleStreamBytes, idle_bytes),
        ]);
        Ok(figures)
    }

    /// Kills the server under load, when its journal reaches 90% of the largest size seen.
    async fn kill_under(&mut self, appends: &Appends) -> Result<()> {
        let mut clients = self.connect().await?;
        let is_killed = Cell::new(false);
        let request = async |client: &mut Client| match appends.one(client).await {
            Err(_) if is_killed.get() => Ok(None),
            answer => answer,
        };
        let kill = async {
            let (began, time_max) = (Instant::now(), self.time.unwrap_or(TURNOVERS_TIME_MAX / 3));
            let is_short = |bytes| bytes < 0.9 * appends.journal_bytes_max.get();
            sleep(POLL).await;
            while self
                .server
                .metric(JOURNAL_BYTES)
                .await?
                .is_some_and(is_short)
                && began.elapsed() < time_max
            {
                sleep(POLL).await;
            }
            is_killed.set(true);
            self.server.kill();
            Ok(())
        };
        Tally::begin().drive(&mut clients, request, kill).await
    }

    /// Returns the time it takes to start the server, read the most recently written stream in full, and append to it.
    async fn restart(&mut self, appends: &Appends) -> Result<Duration> {
        let (began, stream) = (Instant::now(), appends.last_stream.get());
        self.server.start_process().await?;
        let mut reader = Reader::open(self.server.port, stream).await?;
        let bytes = reader.rest().await?;
        let acknowledged = appends.counts[stream].get() * MESSAGE_BYTES;
        ensure!(
            bytes >= acknowledged,
            "s{stream} has {bytes} of {acknowledged} acknowledged bytes"
        );
        Client::Http(reader.http).append(stream, MESSAGE).await?;
        Ok(began.elapsed())
    }

    /// Returns the memory of the server after a clean stop, a start, and a read of one stream.
    async fn idle_memory_kib(&mut self) -> Result<f64> {
        self.server.empty_journal().await?;
        self.server.stop().await?;
        self.server.start_process().await?;
        Reader::open(self.server.port, 0).await?.next().await?;
        sleep(Duration::from_secs(1)).await;
        self.server.process()?.memory_kib()
    }

    async fn append_joined(&self, streams: usize) -> Result<Figures> {
        self.prepare(streams, BYTES).await?;
        let servers = self.server.subject.servers();
        let mut clients = Vec::new();
        for _ in 0..self.clients {
            clients.push(Client::open_many(self.server, servers).await?);
        }
        // Warm up every stream on every server, because a server opens a stream on first use.
        let opened = Cell::new(0);
        let open = async |client: &mut Vec<Client>| {
            let number = opened.replace(opened.get() + 1);
            if number >= streams * servers {
                return Ok(None);
            }
            let appended = client[number / streams].append(number % streams, MESSAGE);
            appended.await.map(|()| Some(1.0))
        };
        Tally::begin().drive(&mut clients, open, pending()).await?;
        let append = |by_name: bool| {
            async move |client: &mut Vec<Client>| {
                let stream = random(streams);
                let server = if by_name { stream } else { random(servers) };
                client[server % servers].append(stream, MESSAGE).await?;
                Ok(Some(1.0))
            }
        };
        let anywhere = self.measure(&mut clients, append(false), self.wait(TIME));
        let mut figures = anywhere.await?;
        if servers > 1 {
            let by_name = self.measure(&mut clients, append(true), self.wait(TIME));
            figures.insert(Figure::RateByName, by_name.await?[&Figure::Rate]);
        }
        Ok(figures)
    }

    async fn append_beside_checks(&self, streams: usize) -> Result<Figures> {
        let mut hanging = JoinSet::new();
        for user in (0..self.clients).cycle().take(HANGING_CHECKS) {
            hanging.spawn(backend::hang(self.server.connect(user).await?));
        }
        let (figures, _) = self.append(streams).await?;
        hanging.try_join_next().transpose()?.transpose()?;
        Ok(figures)
    }

    async fn append_followed(&self, streams: usize) -> Result<Figures> {
        // Use numbers of one length, so that no name begins with another.
        let first = 10_usize.pow(streams.ilog10() + 1);
        let (mut clients, mut followers) = (self.connect().await?, JoinSet::new());
        for stream in first..first + streams {
            clients[0].create(stream, BYTES).await?;
            let mut follower = self.server.connect(0).await?;
            let request = format!("GET /v1/changes?prefix=s{stream}&since=now&live=sse");
            follower.begin(&request, None).await?;
            followers.spawn(async move { follower.body(|_| ()).await });
        }
        let append = async |client: &mut Client| {
            client.append(first + random(streams), MESSAGE).await?;
            Ok(Some(1.0))
        };
        // The server may have closed the connections that were idle meanwhile.
        clients = self.connect().await?;
        let figures = self.measure(&mut clients, append, self.wait(TIME)).await?;
        ensure!(followers.try_join_next().is_none(), "a feed has ended");
        Ok(figures)
    }

    async fn ask_backend(&self) -> Result<Figures> {
        let open = |_| Connection::open(self.server.backend_port());
        let mut clients = try_join_all((0..self.clients).map(open)).await?;
        let ask = backend::asking(MESSAGE.1);
        // Discard the first run, which warms up the JIT compiler of Node.js.
        if self.earlier_runs == 0 {
            self.measure(&mut clients, &ask, self.wait(TIME)).await?;
        }
        self.measure(&mut clients, &ask, self.wait(TIME)).await
    }

    async fn append_batches(&self, streams: usize, messages: usize) -> Result<Figures> {
        self.prepare(streams, JSON).await?;
        let batch = json_batch(messages);
        let request = async |client: &mut Client| {
            client
                .append(random(streams), (JSON, batch.as_bytes()))
                .await?;
            Ok(Some(messages as f64))
        };
        self.measure(&mut self.connect().await?, request, self.wait(TIME))
            .await
    }

    async fn create(&self, streams: usize) -> Result<Figures> {
        self.settle().await?;
        let mut clients = self.connect().await?;
        let (before, tally) = (self.server.processor_seconds()?, Tally::begin());
        let until = self.wait(Duration::MAX);
        tally
            .drive(&mut clients, creating(streams, BYTES), until)
            .await?;
        self.server.empty_journal().await?;
        while self.server.subject.is_proglog()
            && self.stream_directories()? < tally.units() as usize
        {
            sleep(POLL).await;
        }
        Ok(tally.end(self.server.processor_seconds()? - before))
    }

    /// Runs long enough for most chats to be removed during the measurement.
    async fn chats(&self) -> Result<Figures> {
        self.settle().await?;
        let (mut clients, next) = (Vec::new(), Cell::new((self.earlier_runs as usize) << 20));
        for user in 0..self.clients {
            clients.push(self.server.connect(user).await?);
        }
        let request = async |http: &mut Connection| {
            chat(http, next.replace(next.get() + 1), 1).await?;
            Ok(Some(1.0))
        };
        self.measure(&mut clients, request, self.wait(THREE_CHECKPOINTS))
            .await
    }

    fn stream_directories(&self) -> Result<usize> {
        let entries = fs::read_dir(self.server.data().join("streams"))?.flatten();
        Ok(entries
            .filter(|it| it.file_name().as_encoded_bytes().starts_with(b"s"))
            .count())
    }

    async fn catch_up(&self, streams: usize) -> Result<Figures> {
        self.prepare(streams, JSON).await?;
        let (mut writer, batch) = (
            Client::Http(Connection::open(self.server.port).await?),
            json_batch(BATCH_MESSAGES),
        );
        let batches = CATCH_UP_BATCHES / streams;
        for at in (0..batches * streams).filter(|_| self.earlier_runs == 0) {
            writer
                .append(at / batches, (JSON, batch.as_bytes()))
                .await?;
        }
        self.settle().await?;
        let mut readers = Vec::new();
        for client in 0..self.clients {
            readers.push((Reader::open(self.server.port, client % streams).await?, 0));
        }
        let request = async |(reader, read): &mut (Reader, usize)| {
            let bytes = reader.next().await?;
            // Count each message and its separator. An array of n messages has n + 1 commas and brackets, so drop one.
            *read += bytes - 1;
            if reader.http.head.is_up_to_date {
                let expected = batches * (batch.len() - 1);
                ensure!(*read == expected, "read {read} bytes of {expected}");
                (reader.offset, *read) = ("-1".to_owned(), 0);
                reader.stream = (reader.stream + self.clients) % streams;
            }
            Ok(Some(bytes as f64 / f64::from(1 << 20)))
        };
        self.measure(&mut readers, request, self.wait(TIME)).await
    }

    /// Measures live delivery. Latency runs from just before an append is sent until a reader receives it.
    async fn events(&self) -> Result<Figures> {
        self.prepare(1, JSON).await?;
        let mut writer = Client::Http(Connection::open(self.server.port).await?);
        let mut readers = Vec::new();
        for _ in 0..self.clients {
            let last = self.server.port_of(self.server.subject.servers() - 1);
            let mut reader = Connection::open(last).await?;
            reader
                .begin("GET /v1/stream/s0?offset=-1&live=sse", None)
                .await?;
            readers.push(reader);
        }
        let messages =
            (self.time.unwrap_or(2 * TIME).as_secs_f64() * f64::from(EVENTS_A_SECOND)) as usize;
        let (message, sent) = (json_message(), RefCell::new(Vec::new()));
        let (before, tally) = (self.server.processor_seconds()?, Tally::begin());
        let follow = async |reader: &mut Connection| -> Result<()> {
            let mut received = 0;
            let take = |piece: &[u8]| {
                for _ in memchr::memchr_iter(MARK, piece) {
                    let sent = sent.borrow().get(received).copied();
                    tally.add(sent.expect("a message was delivered twice"), 1.0);
                    received += 1;
                }
            };
            reader.body(take).await?;
            bail!("the events ended after {received} messages")
        };
        let write = async {
            let mut ticks = interval(Duration::from_secs(1) / EVENTS_A_SECOND);
            for _ in 0..messages {
                ticks.tick().await;
                sent.borrow_mut().push(Instant::now());
                writer.append(0, (JSON, message.as_bytes())).await?;
            }
            while (tally.units() as usize) < messages * self.clients {
                sleep(Duration::from_millis(1)).await;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            failed = unconstrained(try_join_all(readers.iter_mut().map(follow))) => drop(failed?),
            written = write => written?,
        }
        Ok(tally.end(self.server.processor_seconds()? - before))
    }

    async fn append_records(&self) -> Result<Figures> {
        self.settle().await?;
        let request = async |client: &mut Client| client.append_record().await.map(|()| Some(1.0));
        self.measure(&mut self.connect().await?, request, self.wait(TIME))
            .await
    }

    async fn read_records(&self) -> Result<Figures> {
        let appended = self.append_records().await?;
        let records = (appended[&Figure::Rate] * appended[&Figure::Seconds]) as usize;
        let request = async |client: &mut Client| {
            client
                .read_record(random(records))
                .await
                .map(|()| Some(1.0))
        };
        self.measure(&mut self.connect().await?, request, self.wait(TIME))
            .await
    }

    async fn read_beside_writer(&self) -> Result<Figures> {
        const RECORDS: usize = 2000;
        let mut writer = Client::Http(Connection::open(self.server.port).await?);
        if self.earlier_runs == 0 {
            for _ in 0..RECORDS {
                writer.append_record().await?;
            }
        }
        self.settle().await?;
        let read = async |client: &mut Client| {
            client.read_record(random(RECORDS)).await?;
            Ok(Some(1.0))
        };
        let write = async {
            let began = Instant::now();
            while began.elapsed() < self.time.unwrap_or(TIME) {
                writer.append_record().await?;
            }
            Ok(())
        };
        self.measure(&mut self.connect().await?, read, write).await
    }

    async fn append_beside_logs(&self, logs: usize) -> Result<Figures> {
        let mut client = Client::open_many(self.server, 1).await?;
        let node = &self.server.nodes[0];
        let before_kib = node.memory_kib()?;
        let created = self
            .measure(&mut client, creating(logs, BYTES), pending())
            .await?;
        let each_kib = (node.memory_kib()? - before_kib) / logs as f64;
        let mut figures = self.append_records().await?;
        figures.extend([
            (Figure::CreationMs, 1e3 / created[&Figure::Rate]),
            (Figure::NodeKib, each_kib),
        ]);
        Ok(figures)
    }

    /// Creates streams before a measurement.
    async fn prepare(&self, streams: usize, content_type: &str) -> Result<()> {
        if self.earlier_runs > 0 {
            return Ok(());
        }
        let mut clients = Client::open_many(self.server, streams.min(64)).await?;
        Tally::begin()
            .drive(&mut clients, creating(streams, content_type), pending())
            .await?;
        self.settle().await
    }

    /// Drains the journal and syncs the disk, so that earlier work does not slow the measurement. Skips the sync if
    /// `self.time` is set, because syncing is slow while other programs write to the disk.
    async fn settle(&self) -> Result<()> {
        if self.earlier_runs > 0 {
            return Ok(());
        }
        self.server.empty_journal().await?;
        match self.time {
            Some(_) => Ok(()),
            None => self.server.sync_disk(),
        }
    }

    async fn connect(&self) -> Result<Vec<Client>> {
        Client::open_many(self.server, self.clients).await
    }

    async fn measure<C>(
        &self,
        clients: &mut [C],
        request: impl AsyncFn(&mut C) -> Result<Option<f64>>,
        until: impl Future<Output = Result<()>>,
    ) -> Result<Figures> {
        let nodes_before = self.server.node_seconds()?;
        let (before, tally) = (self.server.processor_seconds()?, Tally::begin());
        tally.drive(clients, request, until).await?;
        let node_us = (self.server.node_seconds()? - nodes_before) * 1e6 / tally.units();
        let mut figures = tally.end(self.server.processor_seconds()? - before);
        let server_us = figures[&Figure::ProcessorUs] - node_us;
        figures.extend([(Figure::ServerUs, server_us), (Figure::NodeUs, node_us)]);
        Ok(figures)
    }

    async fn wait(&self, time: Duration) -> Result<()> {
        sleep(self.time.unwrap_or(time)).await;
        Ok(())
    }
}

/// Appends to random streams, and remembers what was acknowledged.
struct Appends {
    /// The number of messages in each stream.
    counts: Vec<Cell<usize>>,
    last_stream: Cell<usize>,
    /// The largest journal size observed.
    journal_bytes_max: Cell<f64>,
}

impl Appends {
    fn new(streams: usize) -> Self {
        Self {
            counts: vec![Cell::new(0); streams],
            last_stream: Cell::new(0),
            journal_bytes_max: Cell::new(0.0),
        }
    }

    async fn one(&self, client: &mut Client) -> Result<Option<f64>> {
        let stream = random(self.counts.len());
        client.append(stream, MESSAGE).await?;
        self.counts[stream].set(self.counts[stream].get() + 1);
        self.last_stream.set(stream);
        Ok(Some(1.0))
    }
}

/// Reads a stream from its beginning.
struct Reader {
    http: Connection,
    stream: usize,
    offset: String,
}

impl Reader {
    async fn open(port: u16, stream: usize) -> Result<Self> {
        let (http, offset) = (Connection::open(port).await?, "-1".to_owned());
        Ok(Self {
            http,
            stream,
            offset,
        })
    }

    /// Reads to the stream's end, and returns the number of bytes.
    async fn rest(&mut self) -> Result<usize> {
        let mut bytes = self.next().await?;
        while !self.http.head.is_up_to_date {
            bytes += self.next().await?;
        }
        Ok(bytes)
    }

    /// Makes one request, and returns the length of its answer.
    async fn next(&mut self) -> Result<usize> {
        let request = format!("GET /v1/stream/s{}?offset={}", self.stream, self.offset);
        let bytes = self.http.ask(&request, None).await?;
        self.offset.clone_from(&self.http.head.next_offset);
        Ok(bytes)
    }
}

/// Returns a closure that creates one stream per call, until `streams` exist.
fn creating(
    streams: usize,
    content_type: &str,
) -> impl AsyncFn(&mut Client) -> Result<Option<f64>> {
    let next = Cell::new(0);
    async move |client| {
        let stream = next.replace(next.get() + 1);
        if stream >= streams {
            return Ok(None);
        }
        client.create(stream, content_type).await?;
        Ok(Some(1.0))
    }
}

fn json_message() -> String {
    let text = "x".repeat(MESSAGE_BYTES - r##"{"text":"#"}"##.len());
    format!(r#"{{"text":"{}{text}"}}"#, char::from(MARK))
}

fn json_batch(messages: usize) -> String {
    format!("[{}]", vec![json_message(); messages].join(","))
}

fn random(below: usize) -> usize {
    // Each `RandomState` has different keys, so the hash is a random number.
    RandomState::new().hash_one(()) as usize % below
}
