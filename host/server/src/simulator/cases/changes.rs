//! The feed of changes across crashes.

use std::collections::BTreeSet;

use super::{A, B, text_call};
use crate::simulator::{client::Call, simulation::Simulation};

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
