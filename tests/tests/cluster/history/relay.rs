//! A TCP proxy that simulates network faults.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

/// While a relay is cut, it keeps its connections open but forwards nothing, as in a network partition. The delayed
/// requests arrive when the partition heals.
pub(super) struct Relay {
    pub(super) port: u16,
    faults: Arc<Faults>,
}

#[derive(Default)]
struct Faults {
    is_cut: AtomicBool,
    is_lossy: AtomicBool,
}

impl Relay {
    /// Relays to a port of 127.0.0.1.
    pub(super) fn to(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let faults = Arc::<Faults>::default();
        let shared = Arc::clone(&faults);
        thread::spawn(move || {
            let mut rng = proglog_seeds::rng();
            for near in listener.incoming().flatten() {
                if let Ok(far) = TcpStream::connect(("127.0.0.1", target)) {
                    let (near, far) = (Arc::new(near), Arc::new(far));
                    for (from, to, is_answer) in
                        [(near.clone(), far.clone(), false), (far, near, true)]
                    {
                        let (faults, rng) = (Arc::clone(&shared), rng.fork());
                        thread::spawn(move || pass_on(&from, &to, &faults, is_answer, rng));
                    }
                }
            }
        });
        Self { port, faults }
    }

    pub(super) fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    pub(super) fn cut(&self, is_cut: bool) {
        self.faults.is_cut.store(is_cut, SeqCst);
    }

    /// While `is_lossy`, the relay sometimes closes a connection instead of forwarding a response.
    pub(super) fn lose_answers(&self, is_lossy: bool) {
        self.faults.is_lossy.store(is_lossy, SeqCst);
    }
}

fn pass_on(
    mut from: &TcpStream,
    mut to: &TcpStream,
    faults: &Faults,
    is_answer: bool,
    mut rng: fastrand::Rng,
) {
    let _ = to.set_nodelay(true);
    let mut buffer = vec![0; 64 << 10];
    loop {
        let bytes = from.read(&mut buffer).unwrap_or(0);
        while faults.is_cut.load(SeqCst) {
            thread::sleep(Duration::from_millis(20));
        }
        let is_lost = is_answer && faults.is_lossy.load(SeqCst) && rng.u8(..25) == 0;
        if bytes == 0 || is_lost || to.write_all(&buffer[..bytes]).is_err() {
            let _ = to.shutdown(Shutdown::Write);
            return;
        }
    }
}
