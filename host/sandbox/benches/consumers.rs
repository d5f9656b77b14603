//! Measures how often consumers commit, alone and beside a thread that makes synced appends.
//!
//! `cargo bench --package proglog-sandbox --bench consumers`. The logs are in `target/tmp`.

use std::{
    thread,
    time::{Duration, Instant},
};

const TURN: Duration = Duration::from_secs(1);
const ROUNDS: usize = 5;
/// Enough that no consumer reaches the end during a turn.
const BACKLOG: usize = 200_000;

/// Repeats `step` for one turn, and returns how often it ran in a second.
fn rate(mut step: impl FnMut()) -> f64 {
    let (began, mut count) = (Instant::now(), 0_u32);
    while began.elapsed() < TURN {
        step();
        count += 1;
    }
    f64::from(count) / began.elapsed().as_secs_f64()
}

/// Makes a function that returns the appends and the commits per second. Each consumer has its own thread.
macro_rules! turn_of {
    ($log:ty) => {
        |consumers: usize, appends: bool| {
            let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
            let log = <$log>::open(&directory, proglog::Options::new()).unwrap();
            log.append_batch(vec![&[7; 100]; BACKLOG]).unwrap();
            let consumers = (0..consumers).map(|n| log.consumer(&n.to_string()).unwrap());
            let consumers = Vec::from_iter(consumers);
            thread::scope(|scope| {
                let threads = Vec::from_iter(consumers.into_iter().map(|mut consumer| {
                    scope.spawn(move || {
                        rate(|| {
                            assert!(matches!(consumer.try_next(), Ok(proglog::Next::Record(_))));
                            consumer.commit().unwrap();
                        })
                    })
                }));
                let appended = appends.then(|| rate(|| _ = log.append(&[7; 100]).unwrap()));
                let commits = threads.into_iter().map(|it| it.join().unwrap());
                [appended.unwrap_or(0.0), commits.sum::<f64>().abs()]
            })
        }
    };
}

type Turn = fn(usize, bool) -> [f64; 2];

fn main() {
    let engines: [(&str, Turn); 2] = [
        ("native", turn_of!(proglog::Log)),
        ("sandbox", turn_of!(proglog_sandbox::sandboxed::Log)),
    ];
    println!("engine   consumers  appends/s  commits/s");
    for (engine, turn) in engines {
        let rows = [(0, true), (1, false), (1, true), (100, false), (100, true)];
        let rounds =
            [(); ROUNDS].map(|()| rows.map(|(consumers, appends)| turn(consumers, appends)));
        for (row, (consumers, _)) in rows.into_iter().enumerate() {
            let [appends, commits] = [0, 1].map(|column| {
                let mut rates = rounds.map(|it| it[row][column]);
                rates.sort_by(f64::total_cmp);
                rates[ROUNDS / 2]
            });
            println!("{engine:<8} {consumers:>9} {appends:>10.0} {commits:>10.0}");
        }
    }
}
