//! Polls a connection again at once if it has woken itself.
//!
//! hyper passes a request's body through a channel within one task, which so wakes itself. Tokio treats that as a yield,
//! and wakes another thread to take the task over.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::SeqCst},
    },
    task::{Context, Poll, Wake, Waker},
};

const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

struct Relay {
    task: Waker,
    /// `IDLE`, or during a first poll `POLLING`, which a wake-up turns into `WOKEN`.
    state: AtomicU8,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let absorb = |state| (state != IDLE).then_some(WOKEN);
        if self.state.fetch_update(SeqCst, SeqCst, absorb).is_err() {
            self.task.wake_by_ref();
        }
    }
}

/// Runs `future`, which must stay in one task. A wake-up during the second poll yields as usual, so other tasks get their turns.
pub(super) async fn repolling(mut future: Pin<Box<dyn Future<Output = ()> + Send>>) {
    let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let relay = Arc::new(Relay {
        task,
        state: AtomicU8::new(IDLE),
    });
    let waker = Waker::from(Arc::clone(&relay));
    let poll = |_: &mut Context<'_>| {
        let cx = &mut Context::from_waker(&waker);
        relay.state.store(POLLING, SeqCst);
        match (future.as_mut().poll(cx), relay.state.swap(IDLE, SeqCst)) {
            (Poll::Pending, WOKEN) => future.as_mut().poll(cx),
            (polled, _) => polled,
        }
    };
    poll_fn(poll).await;
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn every_second_own_wake_up_reaches_the_runtime() {
        let (mut wakes, mut polls) = (0..5, 0);
        let mut waking = pin!(repolling(Box::pin(poll_fn(move |cx| {
            cx.waker().wake_by_ref();
            wakes.next().map_or(Poll::Ready(()), |_| Poll::Pending)
        }))));
        poll_fn(|cx| {
            polls += 1;
            waking.as_mut().poll(cx)
        })
        .await;
        assert_eq!(polls, 3);
    }
}
