//! Subscriptions beside appends, removals and close.

use std::{panic, sync::Arc};

use super::*;
use crate::{
    Next, Subscription,
    log::shared::subscribers::{Sleeper, Waiting},
};

type Receive = fn(&Log<FaultBackend>, &mut Subscription<FaultBackend>) -> Result<Record>;

/// Two subscriptions wait for two records. The log stays open, because closing it would make up for a lost wake-up.
fn receive_appends(receive: Receive) {
    let (log, _) = open(any(&[1, 100]));
    let readers = [(); 2].map(|()| {
        spawn(&log, move |log| {
            let mut subscription = log.subscribe(Offset(0));
            values((0..2).map(|_| receive(&log, &mut subscription)))
        })
    });
    let writer = spawn(&log, |log| log.append_with("a", any_durability()));
    log.append_with("b", any_durability()).unwrap();
    writer.join().unwrap().unwrap();
    for received in readers.map(|reader| reader.join().unwrap()) {
        assert_eq!(received, values(log.scan(..)));
    }
}

#[test]
fn appends_wake_all_subscriptions() {
    explore(|| receive_appends(|_, subscription| subscription.next().unwrap()));
}

#[test]
fn a_planted_lost_wake_up_is_found() {
    /// Like `Subscription::next`, but does not check for records again after registering its waker.
    const FAULTY: Receive = |log, subscription| loop {
        if let Next::Record(record) = subscription.try_next()? {
            return Ok(record);
        }
        let sleeper = Sleeper::new();
        let _waiting = Waiting::begin(log.shared.status.subscribers(), Arc::clone(&sleeper).into());
        sleeper.sleep(None);
    };
    let failure = |seed| {
        let run = || {
            explore_seed(&mut fastrand::Rng::with_seed(seed), || {
                receive_appends(FAULTY)
            })
        };
        Some((
            seed,
            panic::catch_unwind(run)
                .err()?
                .downcast::<String>()
                .unwrap(),
        ))
    };
    // The limit leaves room for an unlucky `PROGLOG_SEED`.
    let (seed, message) = proglog_seeds::take(5 * ROUNDS)
        .find_map(failure)
        .expect("no schedule lost the wake-up");
    assert!(message.starts_with("deadlock"), "{message}");
    assert!(failure(seed).is_some(), "seed {seed} does not repeat it");
}

#[test]
fn close_ends_a_subscription_after_the_last_record() {
    explore(|| {
        let (log, disk) = open(any(&[1, 100]));
        let subscription = log.subscribe(Offset(0));
        let reader = thread::spawn(|| values(subscription));
        let writers = ["a", "b"]
            .map(|it| spawn(&log, move |log| (it, log.append_with(it, any_durability()))));
        log.close().unwrap();
        let appends = writers.map(|writer| writer.join().unwrap());
        let received = reader.join().unwrap();
        let reopened = after_power_cut(&disk);
        assert_has_acknowledged(&reopened, &appends);
        assert_eq!(received, values(reopened.scan(..)));
    });
}

#[test]
fn a_subscription_learns_of_every_truncated_record() {
    explore(|| {
        let (log, _) = open(any(&[1, 2, 100]));
        for record in ["a", "b", "c"] {
            log.append_with(record, any_durability()).unwrap();
        }
        let mut subscription = log.subscribe(Offset(0));
        let reader = thread::spawn(move || {
            let mut copy = Vec::new();
            while copy.last().is_none_or(|it| it != "last") {
                match subscription.next().unwrap() {
                    Err(Error::Truncated { next, .. }) => {
                        copy.truncate(next.0.try_into().unwrap());
                        subscription.seek(next);
                    }
                    record => copy.push(value(record)),
                }
            }
            copy
        });
        match any(&[None, Some(0), Some(1)]) {
            None => log.reset().unwrap(),
            Some(offset) => log.truncate_after(Offset(offset)).unwrap(),
        }
        for record in ["new", "last"] {
            log.append_with(record, any_durability()).unwrap();
        }
        assert_eq!(reader.join().unwrap(), values(log.scan(..)));
    });
}
