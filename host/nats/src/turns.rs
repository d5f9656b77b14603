//! Keeps a joined server from losing every race for a log.
//!
//! A server that publishes continuously would win every race, because only it knows the log's current end. So a server
//! that loses announces a ticket number, and servers with higher numbers wait for it, as in Lamport's bakery algorithm.
//! Data safety does not depend on turns: a lost notice only causes a race, or a short wait.

use std::{
    collections::HashMap,
    mem,
    sync::{Arc, Condvar, Mutex, PoisonError},
    time::{Duration, Instant},
};

use crate::{
    jet_stream::JetStream,
    lock,
    notices::{Notice, Notices, Watch},
};

/// A ticket is ignored after this time, because its server may have died.
const TICKET_VALID: Duration = Duration::from_millis(500);

pub(super) struct Turns {
    notices: Notices,
    member: u64,
    heard: Arc<(Mutex<Heard>, Condvar)>,
    _watch: Option<Watch>,
}

#[derive(Default)]
struct Heard {
    /// The highest sequence that other servers have announced since the last [`Turns::take_sequence`].
    sequence: u64,
    /// The tickets of other servers, and when they expire.
    tickets: HashMap<u64, (u64, Instant)>,
    highest_ticket: u64,
    own_ticket: Option<u64>,
}

impl Turns {
    pub(super) fn new(stream: &JetStream, member: u64) -> Self {
        let (notices, heard) = (Notices::of_stream(stream), Arc::default());
        let shared: Arc<(Mutex<Heard>, Condvar)> = Arc::clone(&heard);
        let _watch = notices.watch(false, move |_, sender, notice| {
            let heard = &mut *lock(&shared.0);
            match notice {
                Notice::Published(sequence) => heard.sequence = heard.sequence.max(sequence),
                Notice::Waiting(ticket) => {
                    heard.highest_ticket = heard.highest_ticket.max(ticket);
                    (heard.tickets).insert(sender, (ticket, Instant::now() + TICKET_VALID));
                }
                Notice::Done => {
                    heard.tickets.remove(&sender);
                    shared.1.notify_all();
                }
                Notice::Metadata => {}
            }
        });
        Self {
            notices,
            member,
            heard,
            _watch,
        }
    }

    /// Returns the highest sequence that other servers have announced since the last call, or 0.
    pub(super) fn take_sequence(&self) -> u64 {
        mem::take(&mut lock(&self.heard.0).sequence)
    }

    /// Waits for this server's turn. Returns at once if `has_lost` is false and no other server holds a ticket.
    pub(super) fn begin(&self, has_lost: bool) {
        let mut heard = lock(&self.heard.0);
        heard.tickets.retain(|_, it| it.1 > Instant::now());
        if !has_lost && heard.tickets.is_empty() {
            return;
        }
        let next = heard.highest_ticket.saturating_add(1);
        let own = *heard.own_ticket.get_or_insert(next);
        heard.highest_ticket = heard.highest_ticket.max(own);
        drop(heard);
        self.notices.send(Notice::Waiting(own));
        let (mut heard, began) = (lock(&self.heard.0), Instant::now());
        while let Some(expires) = (heard.tickets.iter())
            .filter(|&(&member, it)| (it.0, member) < (own, self.member))
            .map(|(_, it)| it.1.min(began + 4 * TICKET_VALID))
            .max()
            && let Some(left) = expires.checked_duration_since(Instant::now())
        {
            let woken = self.heard.1.wait_timeout(heard, left);
            heard = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    pub(super) fn end(&self) {
        let had_ticket = lock(&self.heard.0).own_ticket.take().is_some();
        if had_ticket {
            self.notices.send(Notice::Done);
        }
    }
}
