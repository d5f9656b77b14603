//! Runs long operations in steps, so that the host can make other calls in between.

use std::{
    pin::Pin,
    task::{Context, Poll, Waker},
};

use proglog::Log;

use super::{Failure, Held, OpenLog, Session, compaction, invalid, json, not_open, offset_arg};
use crate::{Storage, abi::Work};

/// Unfinished work. Each poll is a step, and the result is JSON.
pub(super) type Begun = (Work, Steps);
type Steps = Pin<Box<dyn Future<Output = Json>>>;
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
        let log = open.log.clone();
        let steps: Steps = match work {
            Work::Compact => {
                Box::pin(async move { json(&log.compact_in_steps(&compaction(a, b, c)?).await?) })
            }
            Work::Redact => {
                // Watch for truncations from now on. By the first step, the offset may belong to a new record.
                let redaction = offset_arg(a).map(|offset| log.redact_in_steps(offset));
                Box::pin(async move { json(&redaction?.await?) })
            }
            Work::Verify => Box::pin(async move { json(&log.verify_in_steps().await?) }),
            Work::FindProducers => {
                Box::pin(async move { json(&log.find_producers_in_steps().await?) })
            }
        };
        open.begun.push((work, steps));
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
