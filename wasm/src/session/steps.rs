//! Runs long operations in steps, so that the host can make other calls in between.

use std::{
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use proglog::Log;

use super::{Failure, Held, OpenLog, Session, compaction, invalid, json, not_open, offset_arg};
use crate::{Storage, abi::Work};

/// Unfinished work. Each poll is a step, and the result is JSON.
pub(super) type Begun = (Work, Pin<Box<dyn Future<Output = Json>>>);
type Json = Result<Vec<u8>, Box<Failure>>;

impl<S: Storage> Session<S> {
    /// Begins long [`Work`], which [`Session::step`] carries out.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or conflicting work is still in progress.
    pub fn begin(
        &mut self,
        handle: i32,
        work: i32,
        [a, b, c]: [i64; 3],
    ) -> Result<(), Box<Failure>> {
        let (open, work) = self.working(handle, work)?;
        if open.place_of(work).is_some() {
            return Err(invalid(
                "that work has already begun; call step until it ends",
            ));
        }
        if let Work::Compact | Work::Redact = work {
            open.to_rewrite()?;
        }
        if work == Work::Redact {
            open.to_redact.set(Some(a));
        }
        let (log, to_redact) = (open.log.clone(), Rc::clone(&open.to_redact));
        let steps = async move {
            match work {
                Work::Compact => json(&log.compact_in_steps(&compaction(a, b, c)?).await?),
                // The offset may belong to a new record by now. From the first step on, the log itself watches for that.
                Work::Redact if to_redact.get().is_none() => json(&false),
                Work::Redact => json(&log.redact_in_steps(offset_arg(a)?).await?),
                Work::Verify => json(&log.verify_in_steps().await?),
                Work::FindProducers => json(&log.find_producers_in_steps().await?),
            }
        };
        open.begun.push((work, Box::pin(steps)));
        Ok(())
    }

    /// Runs a step of the work. Returns no bytes while steps are left, and then the result as JSON.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error, which ends the work.
    pub fn step(&mut self, handle: i32, work: i32) -> Result<&[u8], Box<Failure>> {
        let (open, work) = self.working(handle, work)?;
        let place = open.place_of(work);
        let place = place.ok_or_else(|| invalid("that work has not begun; call begin"))?;
        let steps = open.begun[place].1.as_mut();
        let json = match steps.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Pending => Vec::new(),
            Poll::Ready(json) => {
                drop(open.begun.swap_remove(place));
                json?
            }
        };
        Ok(self.hold(Held::Bytes(json)))
    }

    fn working(&mut self, handle: i32, work: i32) -> Result<(&mut OpenLog<S>, Work), Box<Failure>> {
        // Refuse in a browser, to keep its module small. A page makes one call at a time, so it needs no steps.
        let work = Work::decode(work).filter(|_| !cfg!(target_os = "unknown"));
        let work = work.ok_or_else(|| invalid("this module has no such work"))?;
        let open = self.logs.iter_mut().find(|open| open.handle == handle);
        Ok((open.ok_or_else(|| not_open(handle))?, work))
    }
}

impl<S: Storage> OpenLog<S> {
    /// Returns the log for an operation that rewrites segments. Fails while a compaction or redaction is in progress.
    pub(super) fn to_rewrite(&self) -> Result<&Log<S::Backend>, Box<Failure>> {
        match self.place_of(Work::Compact).or(self.place_of(Work::Redact)) {
            Some(_) => Err(invalid(
                "a compaction or a redaction is unfinished; call step until it ends",
            )),
            None => Ok(&self.log),
        }
    }

    fn place_of(&self, work: Work) -> Option<usize> {
        self.begun.iter().position(|(begun, _)| *begun == work)
    }
}
