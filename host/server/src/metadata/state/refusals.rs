//! The sequences that a backend has refused. They are remembered so that a retry still in flight is refused too.

use serde::{Deserialize, Serialize};

use super::{ProducerSeq, State};
use crate::ServerError;

/// The most refusals that a stream remembers, in total and per user.
const SENDERS_MAX: usize = 1000;
const SENDERS_PER_USER_MAX: usize = 16;

/// The latest refusal of each sender, oldest first.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Refusals(pub(crate) Vec<Refusal>);

/// Refuses all of a sender's sequences above `after`, up to `last`. The range starts that early because the refused
/// records may also have been sent under lower sequences, in requests that are still in flight.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Refusal {
    user: String,
    /// The epoch and the sequence of the sender's last stored request.
    after: Option<(u64, u64)>,
    last: ProducerSeq,
    reason: String,
}

impl Refusal {
    pub(crate) fn new(last: &ProducerSeq, user: &str, reason: &str, state: &State) -> Self {
        Self {
            user: user.to_owned(),
            after: state.senders.get(&last.id).map(|it| (it.epoch, it.seq)),
            last: last.clone(),
            reason: reason.to_owned(),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        (self.user.len() + self.last.id.len() + self.reason.len()) as u64
    }

    pub(crate) fn into_error(self) -> ServerError {
        let (reason, advice) = (self.reason, self.last.advice_after_refusal());
        ServerError::Refused { reason, advice }
    }
}

impl Refusals {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the refusal that covers any of a sender's records from `first` to `last`.
    pub(crate) fn find(&self, first: &ProducerSeq, last: &ProducerSeq) -> Option<&Refusal> {
        let mut own = self.0.iter().filter(|it| it.last.id == last.id);
        own.rfind(|it| it.after < Some(order(last)) && order(first) <= order(&it.last))
    }

    pub(crate) fn add(&mut self, new: Refusal) {
        let all = &mut self.0;
        // Keep refusals of higher sequences: a joined server may lag behind the file, and a cut rewinds a sender.
        all.retain(|it| it.last.id != new.last.id || order(&it.last) > order(&new.last));
        let mut of_user = (0..all.len()).filter(|&at| all[at].user == new.user);
        let oldest = of_user.nth_back(SENDERS_PER_USER_MAX - 1);
        if let Some(oldest) = oldest.or(all.len().checked_sub(SENDERS_MAX)) {
            all.remove(oldest);
        }
        all.push(new);
    }
}

fn order(request: &ProducerSeq) -> (u64, u64) {
    (request.epoch, request.seq)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(id: impl ToString, seq: u64) -> ProducerSeq {
        let id = id.to_string();
        ProducerSeq { id, epoch: 0, seq }
    }

    fn refuse(refusals: &mut Refusals, user: &str, last: &ProducerSeq) {
        refusals.add(Refusal::new(last, user, "no", &State::default()));
    }

    #[test]
    fn a_late_refusal_does_not_lift_a_later_one() {
        let (mut refusals, [early, late, next]) =
            (Refusals::default(), [3, 4, 5].map(|it| request("a", it)));
        refuse(&mut refusals, "ada", &late);
        refuse(&mut refusals, "ada", &early);
        assert_eq!(
            [early, late, next].map(|it| refusals.find(&it, &it).is_some()),
            [true, true, false]
        );
    }

    #[test]
    fn one_user_cannot_displace_the_refusals_of_others() {
        let (mut refusals, own) = (Refusals::default(), request("own", 0));
        refuse(&mut refusals, "ada", &own);
        (0..2000).for_each(|n| refuse(&mut refusals, "bob", &request(n, 0)));
        assert!(refusals.find(&own, &own).is_some());
        assert_eq!(refusals.0.len(), 1 + SENDERS_PER_USER_MAX);
        (0..2000).for_each(|n| refuse(&mut refusals, &n.to_string(), &request(n, 0)));
        assert_eq!(refusals.0.len(), SENDERS_MAX);
    }
}
