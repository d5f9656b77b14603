//! An outbox takes events, is shipped, trimmed, cut, restored and made anew, and is stopped at every operation of its
//! own disk and of the destination's. Afterwards it takes more events and is shipped again. No event may arrive twice or
//! out of order, and each must arrive unless it was removed on purpose, or was not durable.
//!
//! The outbox is also closed during deliveries. Every other one has a disk that is smaller than a segment.

use std::{
    cell::Cell,
    collections::{BTreeSet, HashMap},
    io,
    ops::Range,
};

use fastrand::Rng;
use proglog::{
    Durability, Error, Log, Offset, Options, Result,
    ship::{Delivery, Destination, Shipment},
    storage::{Access, Backend, BackendFile},
    testing::{Fault, FaultBackend, FaultFile},
};

const STEPS: usize = 14;
/// Space for the cursor, the margin that appends leave, and ten events.
const SMALL_DISK_BYTES: u64 = 104 << 10;
const FAULTS: [Fault; 3] = [Fault::Half, Fault::Error, Fault::Full];

fn open(disk: &FaultBackend) -> Result<Log<FaultBackend>> {
    let options = Options::new().segment_bytes_max(300);
    Log::open_on(disk.clone(), options.durability(Durability::Buffered))
}

/// A disk that holds this many bytes.
#[derive(Clone, Debug)]
pub(crate) struct Limited(pub(crate) FaultBackend, pub(crate) u64);

#[derive(Debug)]
pub(crate) struct LimitedFile(FaultFile, Limited);

impl Backend for Limited {
    type File = LimitedFile;

    fn name(&self) -> String {
        self.0.name()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str, access: Access) -> io::Result<LimitedFile> {
        Ok(LimitedFile(self.0.open(name, access)?, self.clone()))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.0.sync_directory()
    }

    fn available_bytes(&self) -> io::Result<Option<u64>> {
        let bytes_of = |name: &String| self.0.open(name, Access::Read)?.len();
        let used: io::Result<u64> = self.list()?.iter().map(bytes_of).sum();
        Ok(Some(self.1.saturating_sub(used?)))
    }
}

impl BackendFile for LimitedFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.0.read_at(buffer, position)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let more = (position + bytes.len() as u64).saturating_sub(self.len()?);
        if Some(more) > self.1.available_bytes()? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.0.write_at(bytes, position)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn sync_and_compare(&self, bytes: Range<u64>) -> io::Result<bool> {
        self.0.sync_and_compare(bytes)
    }
}

/// A destination that calls a function during each delivery.
struct Watched<'a>(Log<FaultBackend>, &'a dyn Fn() -> Result<()>);

impl Destination for Watched<'_> {
    type Error = Error;

    fn deliver(&self, shipment: &Shipment<'_>) -> Result<Delivery> {
        let delivery = self.0.deliver(shipment)?;
        (self.1)().map(|()| delivery)
    }
}

/// The two disks, and what the program knows. An event is a number, which rises with each.
#[derive(Clone)]
struct World {
    outbox: FaultBackend,
    orders: FaultBackend,
    backup: FaultBackend,
    taken: u64,
    /// The events that must arrive.
    owed: BTreeSet<u64>,
    /// The key of each event that a closure got. `None` if the events go to `orders`.
    keys: Option<HashMap<u64, String>>,
    /// Whether the outbox was ever shipped, and so has an identity that a backup can keep.
    is_shipped: bool,
    is_small: bool,
}

impl World {
    fn open(&self) -> Result<Log<Limited>> {
        let (options, bytes) = match self.is_small {
            true => (Options::new(), SMALL_DISK_BYTES),
            false => (Options::new().segment_bytes_max(300), u64::MAX),
        };
        Log::open_on(
            Limited(self.outbox.clone(), bytes),
            options.durability(Durability::Buffered),
        )
    }

    fn take(&mut self, outbox: &Log<Limited>, count: u64, how: Durability) -> Result<()> {
        let events = self.taken..self.taken + count;
        self.taken = events.end;
        let digits = if self.is_small { 6000 } else { 60 };
        let values = Vec::from_iter(events.clone().map(|it| format!("{it:0digits$}")));
        match outbox.append_batch_with(&values, how) {
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::StorageFull => {
                self.ship(outbox)?;
                outbox.append_batch_with(&values, how)?
            }
            appended => appended?,
        };
        self.owed
            .extend(events.filter(|_| how == Durability::Synced));
        Ok(())
    }

    fn ship(&mut self, outbox: &Log<Limited>) -> Result<()> {
        self.ship_and(outbox, &|| Ok(()))
    }

    /// Closes the outbox during a delivery, or after the last one, and opens it again.
    fn ship_and_close(&mut self, outbox: Log<Limited>, delivery: u64) -> Result<Log<Limited>> {
        let (waiting, begun) = (outbox.undelivered()?, Cell::new(0));
        let shipped = self.ship_and(&outbox, &|| {
            let n = begun.replace(begun.get() + 1);
            assert!(n <= delivery, "a delivery after the close");
            if n == delivery {
                outbox.clone().close()?;
            }
            Ok(())
        });
        if !matches!(shipped, Err(Error::Closed)) {
            shipped?;
        }
        outbox.close()?;
        let outbox = self.open()?;
        assert!(outbox.undelivered()? <= waiting.saturating_sub(delivery));
        Ok(outbox)
    }

    fn ship_and(&mut self, outbox: &Log<Limited>, during: &dyn Fn() -> Result<()>) -> Result<()> {
        match &mut self.keys {
            None => outbox.ship_to(&Watched(open(&self.orders)?, during))?,
            Some(keys) => outbox.ship_with(|key, record| {
                let event = event_in(record.value());
                assert_eq!(keys.entry(event).or_insert_with(|| key.into()), key);
                during()
            })?,
        };
        self.is_shipped = true;
        Ok(())
    }

    /// Gives up the undelivered events that the outbox is about to lose on purpose.
    fn give_up(&mut self, goes: impl Fn(u64) -> bool) {
        let arrived = BTreeSet::from_iter(self.arrived());
        self.owed.retain(|&it| arrived.contains(&it) || !goes(it));
    }

    fn arrived(&self) -> Vec<u64> {
        match &self.keys {
            Some(keys) => keys.keys().copied().collect(),
            None => {
                // Look at a copy of what is durable, so as not to count as operations.
                let orders = open(&self.orders.power_cut(0)).unwrap();
                let events = orders.scan(..).map(|it| event_in(it.unwrap().value()));
                events.collect()
            }
        }
    }

    /// Runs a workload until its first error. Only the first outbox's disk can fail.
    fn run(&mut self, seed: u64) -> Result<()> {
        let mut random = Rng::with_seed(seed);
        let mut outbox = self.open()?;
        for _ in 0..STEPS {
            match random.u8(..12) {
                0..3 => self.take(&outbox, random.u64(1..4), Durability::Synced)?,
                3 => self.take(&outbox, 1, Durability::Buffered)?,
                4..7 => self.ship(&outbox)?,
                7 => {
                    outbox.close()?;
                    if self.is_shipped {
                        self.backup = self.outbox.killed();
                    }
                    outbox = self.open()?;
                }
                8 => {
                    let Some(last) = outbox.scan(..).rev().nth(1).transpose()? else {
                        continue;
                    };
                    self.give_up(|it| it > event_in(last.value()));
                    outbox.truncate_after(last.offset())?;
                }
                9..11 => outbox = self.ship_and_close(outbox, random.u64(..3))?,
                _ => {
                    self.give_up(|_| true);
                    outbox.reset()?;
                    assert_eq!(outbox.next_offset(), Offset(0));
                }
            }
        }
        outbox.close()
    }

    /// Goes on in each way in which a program may find its disks after a stop.
    fn check_each_sequel(&self, chance: u64) {
        let cut = |disk: &FaultBackend, seed| disk.power_cut(chance * 4 + seed);
        let killed = || self.orders.killed();
        let sequels = [
            ("killed", self.outbox.killed(), killed()),
            ("power cut", cut(&self.outbox, 0), cut(&self.orders, 1)),
            ("power cut", cut(&self.outbox, 2), killed()),
            ("made anew", FaultBackend::new(), killed()),
            ("restored", self.backup.killed(), cut(&self.orders, 3)),
        ];
        for (how, outbox, orders) in sequels {
            outbox.heal();
            orders.heal();
            let mut world = Self {
                outbox,
                orders,
                ..self.clone()
            };
            if matches!(how, "made anew" | "restored") {
                world.give_up(|_| true);
            }
            world.check(how);
        }
    }

    fn check(&mut self, how: &str) {
        // Take more events than were ever shipped from one offset on, in an opening that ships only if it is full.
        let outbox = match self.open() {
            // After a failed sync, recovery needs space for a copy of the store, or else a restart.
            Err(Error::Io { action: "sync", .. }) if self.is_small && how == "killed" => {
                self.outbox = self.outbox.power_cut(0);
                self.open().unwrap()
            }
            opened => opened.unwrap(),
        };
        self.take(&outbox, 4, Durability::Synced).unwrap();
        outbox.close().unwrap();
        let outbox = self.open().unwrap();
        let before = self.arrived();
        self.ship(&outbox).unwrap();
        let arrived = self.arrived();
        let distinct = BTreeSet::from_iter(arrived.iter().copied());
        assert_eq!(distinct.len(), arrived.len(), "{how}: {arrived:?}");
        assert!(
            self.owed.is_subset(&distinct),
            "{how}: {arrived:?}, not {:?}",
            self.owed
        );
        match &self.keys {
            Some(keys) => assert_eq!(
                BTreeSet::from_iter(keys.values()).len(),
                keys.len(),
                "{how}"
            ),
            // A restore can bring back events that a cut had removed, so only the new ones need be in order.
            None => assert!(arrived[before.len()..].is_sorted(), "{how}: {arrived:?}"),
        }
        assert!(
            self.is_small || outbox.segments().len() == 1,
            "{how}: delivered segments stay"
        );
    }
}

pub(crate) fn event_in(value: &[u8]) -> u64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

/// Returns the number of stops.
pub(crate) fn search(seed: u64) -> u64 {
    let new = || World {
        outbox: FaultBackend::new(),
        orders: FaultBackend::new(),
        backup: FaultBackend::new(),
        taken: 0,
        owed: BTreeSet::new(),
        keys: seed.is_multiple_of(3).then(HashMap::new),
        is_shipped: false,
        is_small: seed.is_multiple_of(2),
    };
    let mut whole = new();
    whole.run(seed).unwrap();
    let (own, all) = (
        whole.outbox.operations(),
        whole.outbox.operations() + whole.orders.operations(),
    );
    for stop in 0..all {
        // The test's output is shown only if it fails. Its last line then names the case.
        println!("PROGLOG_SEED={seed}, stop {stop}");
        let (mut world, fault) = (new(), FAULTS[(seed + stop) as usize % FAULTS.len()]);
        match stop.checked_sub(own) {
            None => world.outbox.fail(stop, fault),
            Some(stop) => world.orders.fail(stop, fault),
        }
        let _stopped = world.run(seed);
        world.check_each_sequel(stop);
    }
    all
}
