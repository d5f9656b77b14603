//! Passes TCP connections on, unless it is cut.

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

/// While a relay is cut, its connections stay open and their bytes wait, as in a network that drops packets. So old
/// requests arrive late once it is mended.
pub(super) struct Relay {
    pub(super) port: u16,
    is_cut: Arc<AtomicBool>,
}

impl Relay {
    /// Relays to a port of 127.0.0.1.
    pub(super) fn to(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let is_cut = Arc::<AtomicBool>::default();
        let shared = Arc::clone(&is_cut);
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                if let Ok(far) = TcpStream::connect(("127.0.0.1", target)) {
                    let (near, far) = (Arc::new(near), Arc::new(far));
                    for (from, to) in [(near.clone(), far.clone()), (far, near)] {
                        let is_cut = Arc::clone(&shared);
                        thread::spawn(move || pass_on(&from, &to, &is_cut));
                    }
                }
            }
        });
        Self { port, is_cut }
    }

    pub(super) fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    pub(super) fn cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, SeqCst);
    }
}

fn pass_on(mut from: &TcpStream, mut to: &TcpStream, is_cut: &AtomicBool) {
    let _ = to.set_nodelay(true);
    let mut buffer = vec![0; 64 << 10];
    loop {
        let bytes = from.read(&mut buffer).unwrap_or(0);
        while is_cut.load(SeqCst) {
            thread::sleep(Duration::from_millis(20));
        }
        if bytes == 0 || to.write_all(&buffer[..bytes]).is_err() {
            let _ = to.shutdown(Shutdown::Write);
            return;
        }
    }
}
