//! Scripts: fixed sequences that the random runs reach too rarely, or never. This file has the steps that they share.
//!
//! The model checks each [`Change`] as in a random run. It does not see a plain [`Call`]. A script that fails prints its trace.

mod changes;
mod cuts;
mod deletion;
mod expiry;
mod failed_writes;
mod full_disk;
mod journal;
mod redaction;
mod retention;

use std::slice;

use proglog::Durability;

use super::{
    audit::Depth,
    client::{Answer, Call},
    damage::{directory, find_frame, sync_indexes},
    journal::JOURNAL,
    log::{Bookmark, Log, Marks, Producer, Settings, Slot, VALUE_BYTES},
    plan::Plan,
    reading::{Progress, Reader, Route},
    request::{Append, Change, Create, Fork, Name, ROOT, Request, path},
    simulation::Simulation,
    volume::DiskFault,
};
use crate::{log::JournalLimits, storage::home::disk::Disk};

const A: Name = 1;
const B: Name = 2;
const FULL: DiskFault = DiskFault::Full { free_bytes: 0 };
const ERROR: DiskFault = DiskFault::Once(proglog::testing::Fault::Error);

impl Plan {
    /// Uses the journal for everything.
    fn use_journal(&mut self) {
        self.journal = Some(JournalLimits {
            few_logs: 0,
            synced_singly_max: 0,
            ..JournalLimits::default()
        });
    }

    /// Gives each append a segment of its own.
    fn use_tiny_segments(&mut self) {
        self.segment_bytes = 40;
    }
}

impl Simulation {
    /// Starts a server with the plain plan, as `adjust` changes it.
    fn scripted(adjust: impl FnOnce(&mut Plan)) -> Self {
        // The server draws the ids of its streams.
        fastrand::seed(0);
        let mut plan = Plan::plain();
        adjust(&mut plan);
        let mut simulation = Self::new(plan, true);
        simulation.start().unwrap();
        simulation
    }

    /// Starts a server that uses the journal for everything.
    fn journaling() -> Self {
        let mut simulation = Self::scripted(|plan| {
            plan.use_journal();
            plan.index_bytes = 100;
        });
        simulation.open_journal();
        simulation
    }

    /// Creates unrelated streams to make the server open its journal.
    fn open_journal(&mut self) {
        for _ in 0..2 {
            let other = format!("/v1/stream/other-{}", self.next_number());
            assert_eq!(self.ask(&Call::new("PUT", other)).status, 201);
        }
        assert!(self.disk.identity(JOURNAL.as_ref()).is_some());
    }

    /// Sends a request to the stream `a`, and returns the status and the body of its answer.
    fn call(&self, method: &'static str, body: &str) -> (u16, String) {
        let answer = self.ask(&text_call(method, A, body));
        (answer.status, answer.body)
    }

    /// Sends a request that may fail. No audit follows, so the model may be left with several states.
    #[track_caller]
    fn attempt(&mut self, name: Name, change: Change) -> Answer {
        self.send(&[Request { name, change }]).unwrap().remove(0)
    }

    /// Sends a request that must succeed, and settles the model.
    #[track_caller]
    fn perform(&mut self, name: Name, change: Change) -> Answer {
        let request = Request { name, change };
        let answer = self.send(slice::from_ref(&request)).unwrap().remove(0);
        assert!(answer.is_success(), "{answer}");
        self.settle_after(&[request]).unwrap();
        self.advance(1);
        answer
    }

    /// Returns the creation of an empty stream, or of a fork at the end of `source`.
    fn creation(&mut self, source: Option<Name>) -> Change {
        Change::Create(Create {
            id: self.next_number(),
            at_ms: self.time.now_ms,
            settings: Settings::default(),
            fork: source.map(|source| Fork {
                source,
                at: None,
                messages: 0,
                value_bytes: VALUE_BYTES,
            }),
            slots: Vec::new(),
        })
    }

    /// Returns a durable append of one message, as `adjust` changes it.
    fn message(&mut self, name: Name, adjust: impl FnOnce(&mut Slot)) -> Change {
        let mut slots = self.slots(1, Marks::default(), Durability::Synced);
        adjust(&mut slots[0]);
        Change::Append(Append {
            as_records: name == ROOT || slots[0].key.is_some() || slots[0].marks.numbered.is_some(),
            slots,
            if_match: None,
            is_copied: false,
            after: None,
        })
    }

    /// Appends plain messages one by one. Creates the stream if it is missing.
    #[track_caller]
    fn fill(&mut self, name: Name, messages: usize) {
        if self.model().live(name).is_none() {
            let creation = self.creation(None);
            self.perform(name, creation);
        }
        for _ in 0..messages {
            self.post(name, |_| ());
        }
    }

    #[track_caller]
    fn post(&mut self, name: Name, adjust: impl FnOnce(&mut Slot)) {
        let message = self.message(name, adjust);
        self.perform(name, message);
    }

    #[track_caller]
    fn fork(&mut self, source: Name, name: Name) {
        let creation = self.creation(Some(source));
        self.perform(name, creation);
    }

    /// Reads a stream, and returns the answer. The model checks it only at the next [`Simulation::serve_readers`].
    fn read_from(&mut self, name: Name, offset: usize) -> Answer {
        let from = Bookmark::plain(offset);
        let call = Call::new(
            "GET",
            format!("{}?offset={}", path("stream", name), from.text),
        );
        let states = self
            .models
            .iter()
            .map(|it| it.logs[name].as_ref().map(Log::visible));
        self.readers.push(Reader {
            name,
            route: Route::CatchUp,
            from: vec![from],
            named: None,
            is_slow: false,
            began_ms: self.time.now_ms,
            states: states.collect(),
            has_met_fault: false,
            progress: Progress::Asking(self.server().begin(&call)),
            call: call.clone(),
        });
        self.advance(1);
        self.ask(&call)
    }

    /// Compares all logs with the model, and returns the state of one.
    #[track_caller]
    fn audit(&mut self, name: Name) -> &Log {
        self.settle(None, |_, _| Depth::Records).unwrap();
        self.model().live(name).unwrap()
    }

    /// Flips a bit in a record's checksum.
    fn damage_at(&mut self, name: Name, offset: usize) {
        let files = self.disk.volume().files(&directory(name)).unwrap();
        sync_indexes(&files);
        let (store, bytes) = find_frame(&files, offset).unwrap();
        self.flip_bit(&directory(name), &store, bytes.end - 1, 0);
        self.doubt_record(name, offset);
    }

    fn restart_after_power_cut(&mut self, seed: u64) {
        self.end_process();
        self.disk.volume().cut_power(seed);
        self.start().unwrap();
    }

    /// Restarts after the power cut that loses the most.
    fn restart_without_unsynced(&mut self) {
        self.note("a power cut loses all that is not synced");
        self.end_process();
        self.disk.volume().lose_unsynced();
        self.start().unwrap();
    }
}

fn text_call(method: &'static str, name: Name, body: &str) -> Call {
    let call = Call::new(method, path("stream", name)).body(body.to_owned());
    call.header("content-type", Some("text/plain"))
}

/// Gives a message `Producer-Id`, and this sequence.
fn produced(seq: u64) -> impl Fn(&mut Slot) {
    let (id, epoch) = (0, 0);
    move |slot| slot.marks.producer = Some(Producer { id, epoch, seq })
}

/// Lets `fault` strike each disk operation of `step` in turn, each time on a new server from `prepare`.
///
/// `check` gets the result of `step` while the fault is still in effect. It returns whether the script has reached the
/// situation that it is about, as at least one run must.
#[track_caller]
fn at_each_operation<T>(
    fault: DiskFault,
    prepare: impl Fn() -> Simulation,
    step: impl Fn(&mut Simulation) -> T,
    check: impl Fn(&mut Simulation, T) -> bool,
) {
    let mut is_reached = false;
    for operations in 0.. {
        let mut simulation = prepare();
        simulation.plan_fault(operations, fault);
        let result = step(&mut simulation);
        if simulation.disk.volume().has_planned_fault() {
            break;
        }
        is_reached |= check(&mut simulation, result);
    }
    assert!(is_reached, "no {fault:?} leads to the script's situation");
}
