//! Kills a server while clients append to many streams through its journal. Each stream must then have all messages of
//! its clients, once and in their order.
//!
//! `PROGLOG_KILL_ROUNDS` is the number of kills (default: 3), `PROGLOG_KILL_STREAMS` the number of streams (default:
//! 200), and `PROGLOG_SEED` the seed of the times between the kills.

use std::{thread, time::Duration};

use proglog_harness::eventually;
use rustix::process::Signal;

use crate::{
    crowd::{Crowd, counted, next_random, stored},
    program::on_both_engines,
    served::Site,
};

on_both_engines!(what_was_answered_is_there_once_after_many_kills);

fn what_was_answered_is_there_once_after_many_kills(engine: &str) {
    let streams = proglog_seeds::variable("KILL", "STREAMS").unwrap_or(300);
    let mut random = proglog_seeds::first();
    // Allow fewer file descriptors than there are streams.
    let mut site = Site::new(engine, &["--descriptors-max", "128"]);
    let journal = site.file(".journal", "");
    let clients = (streams / 150).clamp(8, 48);
    let acknowledged = Crowd::during(&mut site, clients, streams, |site, crowd| {
        for round in 0..proglog_seeds::variable("KILL", "ROUNDS").unwrap_or(3) {
            // Spread the kills around a checkpoint, which starts after a second if it is asked for, or later with many streams.
            eventually("the journal", || {
                (site.metric("journal_bytes") > 0).then_some(())
            });
            proglog_server::journal::ask_for_checkpoint(&site.file("s0", ""));
            let ms = next_random(&mut random) % (1500 + streams / 2);
            thread::sleep(Duration::from_millis(ms));
            eventually("the journal", || {
                (site.metric("journal_bytes") > 0).then_some(())
            });
            assert_eq!(site.metric("damage_found_total"), 0);
            crowd.move_on(site, |site| {
                site.end(Signal::KILL);
                if round % 3 == 1 {
                    let (code, printed) = site.run("checkpoint", &[&site.dir]);
                    assert!(code == 0 && !journal.exists(), "{code}: {printed}");
                }
                site.start();
            });
        }
    });
    let messages: u64 = acknowledged.values().flat_map(|it| it.values()).sum();
    println!("{messages} messages in {} streams", acknowledged.len());
    assert!(messages > 0);
    for (stream, clients) in &acknowledged {
        let served: Vec<String> = serde_json::from_str(&site.read(&format!("s{stream}"))).unwrap();
        assert_eq!(&counted(&served), clients, "s{stream}");
    }
    assert_eq!(site.metric("damage_found_total"), 0);

    // A clean shutdown leaves only the streams' logs, and no journal.
    let logged = site.end(Signal::TERM);
    assert!(
        logged.lines().all(|it| it.contains("replayed the journal")),
        "{logged}"
    );
    assert!(!journal.exists());
    for (stream, clients) in &acknowledged {
        let stored = stored(&site.dir, &format!("s{stream}"));
        assert_eq!(&counted(&stored), clients, "s{stream}");
    }
    let (code, printed) = site.run("verify", &[&site.dir]);
    assert_eq!(code, 0, "{printed}");
}
