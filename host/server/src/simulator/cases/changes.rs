//! The feed of changes across crashes.

use std::collections::BTreeSet;

use super::{A, B, text_call};
use crate::simulator::{
    client::Call, damage::directory, simulation::Simulation, volume::DiskFault,
};

#[test]
fn a_crash_between_two_pages_hides_no_stream_that_was_only_read() {
    for read in [A, B] {
        let mut simulation = Simulation::scripted(|_| ());
        let (mut cursor, mut named) = ("now".to_owned(), BTreeSet::new());
        let mut follow = |simulation: &Simulation, limit: u32| {
            let call = Call::new("GET", format!("/v1/changes?since={cursor}&limit={limit}"));
            let page = simulation.ask(&call).json();
            assert_eq!(page["reset"], false);
            cursor = page["cursor"].as_str().unwrap().to_owned();
            let changes = page["changes"].as_array().unwrap().iter();
            named.extend(changes.map(|it| it["stream"].as_str().unwrap().to_owned()));
        };
        follow(&simulation, 1);
        for name in [A, B] {
            assert!(simulation.ask(&text_call("PUT", name, "one")).is_success());
        }
        // The catalog now stores both streams without their ends. A read finds one, and moves its row in memory.
        simulation.restart_after_power_cut(0);
        simulation.server().tidy();
        assert!(simulation.ask(&text_call("GET", read, "")).is_success());
        follow(&simulation, 1);
        simulation.restart_after_power_cut(0);
        follow(&simulation, 100);
        assert_eq!(Vec::from_iter(named), ["a", "b"]);
    }
}

#[test]
fn a_stream_that_was_unreadable_is_named_again_after_a_restart() {
    for (is_killed, is_full, pages) in [
        (false, false, 1),
        (true, false, 1),
        (true, true, 1),
        (true, true, 2),
    ] {
        let mut simulation = Simulation::scripted(|_| ());
        assert_eq!(simulation.call("PUT", "one").0, 201);
        // The catalog now stores the stream without its end.
        simulation.restart_after_power_cut(0);
        simulation.server().tidy();
        simulation.disk.volume().unreadable = Some((directory(A).join("0.store"), 0..1));
        if is_full {
            (simulation.disk.volume()).strike(DiskFault::Full { free_bytes: 0 });
        }
        let mut next = "/v1/changes".to_owned();
        for number in 0..pages {
            let page = simulation.ask(&Call::new("GET", next)).json();
            assert!(
                number > 0 || page["changes"][0]["unreadable"] == true,
                "{page}"
            );
            next = format!("/v1/changes?since={}", page["cursor"].as_str().unwrap());
        }
        match is_killed {
            true => simulation.end_process(),
            false => simulation.shut_down(None).unwrap(),
        }
        simulation.disk.volume().unreadable = None;
        simulation.disk.volume().heal();
        simulation.start().unwrap();
        let next = simulation.ask(&Call::new("GET", next)).json();
        assert_eq!(next["reset"], is_full);
        assert!(next["changes"][0]["revision"].is_string(), "{next}");
    }
}
