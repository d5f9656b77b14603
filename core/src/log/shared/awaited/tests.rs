//! A crash search that mixes awaited appends with other calls. The seed, and no thread, decides when the sealer works.

use std::sync::Arc;

use fastrand::Rng;

use super::{Outcome, Queued};
use crate::{
    AppendOptions, Clock, Durability, Log, NewRecord, Offset, Options, Result,
    storage::fault::{Fault, FaultBackend},
    sync::lock,
};

const STEPS: u8 = 16;

/// What the log would hold if each call had taken effect at once.
#[derive(Default)]
struct Model {
    values: Vec<Vec<u8>>,
    /// This many values must survive a power cut.
    durable: usize,
    /// The offset of the first awaited append that has failed.
    failed: Option<usize>,
    /// The awaited appends that have not ended, and their offsets.
    awaited: Vec<(Arc<Outcome>, usize, Durability)>,
}

impl Model {
    fn step(&mut self, log: &mut Log<FaultBackend>, number: u8, rng: &mut Rng) -> Result<()> {
        let (value, next) = (vec![number + 1; rng.usize(1..600)], self.values.len());
        let durability = [
            Durability::Synced,
            Durability::Written,
            Durability::Buffered,
        ][rng.usize(..3)];
        // End by closing and reopening, so that every workload reaches the disk.
        match if number == STEPS { 13 } else { rng.u8(..14) } {
            0..7 => {
                let outcome = Arc::default();
                let append = Queued::new(&[NewRecord::new(&value)], durability.into(), &outcome);
                log.shared.awaited.queue.push(append);
                self.awaited.push((outcome, next, durability));
                self.values.push(value);
            }
            7 => log.shared.append_queued_async().unwrap(),
            8 => log.shared.finish_queued_async().unwrap(),
            9 => {
                // A failed awaited append stops only the awaited ones after it.
                let in_place = AppendOptions::from(durability).expected_next_offset(next as u64);
                self.values.push(value.clone());
                assert_eq!(log.append_with(&value, in_place)?, Offset(next as u64));
            }
            10 => {
                log.sync()?;
                self.note_results();
                assert!(self.awaited.is_empty(), "an append was overtaken");
                self.durable = self.failed.unwrap_or(next);
            }
            11 | 12 => {
                let kept = rng.usize(..=next);
                let cut = match kept.checked_sub(1) {
                    Some(last) => log.truncate_after(Offset(last as u64)),
                    None => log.reset(),
                };
                self.note_results();
                assert!(self.awaited.is_empty(), "a cut has overtaken an append");
                self.durable = self.durable.min(kept);
                cut?;
                self.values.truncate(kept);
            }
            _ => {
                log.clone().close()?;
                self.note_results();
                assert!(self.awaited.is_empty(), "an append was overtaken");
                self.durable = self.failed.unwrap_or(next);
                *log = Log::open_on(log.shared.directory.backend().clone(), options())?;
            }
        }
        Ok(())
    }

    fn note_results(&mut self) {
        self.awaited.retain(|(outcome, offset, durability)| {
            let result = lock(outcome).result.take();
            if let Some(Ok(offsets)) = &result {
                assert_eq!(offsets.start, Offset(*offset as u64));
                if *durability == Durability::Synced {
                    self.durable = self.durable.max(offset + 1);
                }
            }
            if let Some(Err(_)) = result {
                self.failed.get_or_insert(*offset);
            }
            result.is_none()
        });
    }

    fn check(&self, disk: FaultBackend, stop: u64) {
        let log = Log::open_on(disk, options()).unwrap();
        let found = Vec::from_iter(log.scan(..).map(|it| it.unwrap().value().to_vec()));
        assert!(
            self.values.starts_with(&found),
            "stop {stop}: wrong records"
        );
        assert!(found.len() >= self.durable, "stop {stop}: lost records");
    }
}

fn options() -> Options {
    Options::new().clock(Clock::NONE).segment_bytes_max(1500)
}

/// Runs the steps until the operation `stop` fails, and checks what a crash leaves. Returns whether it was reached.
fn run(mut rng: Rng, stop: u64) -> bool {
    let (disk, mut model) = (FaultBackend::new(), Model::default());
    let mut log = Log::open_on(disk.clone(), options()).unwrap();
    let failing = disk.operations() + stop;
    disk.fail(failing, Fault::Half);
    for number in 0..=STEPS {
        let stepped = model.step(&mut log, number, &mut rng);
        model.note_results();
        if disk.operations() > failing {
            break;
        }
        stepped.unwrap();
        assert_eq!(model.failed, None);
    }
    model.check(disk.killed(), stop);
    (0..3).for_each(|_| model.check(disk.power_cut(rng.u64(..)), stop));
    disk.operations() > failing
}

#[test]
fn awaited_appends_keep_their_place_among_syncs_cuts_and_closes_at_every_stop() {
    proglog_seeds::for_each("AWAITED", 100, |rng| {
        let stops = (0..).take_while(|&stop| run(rng.clone(), stop)).count();
        assert!(stops > 0);
    });
}
