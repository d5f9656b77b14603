//! Locks (*claims*) stream names. A creation, removal or redaction locks only the names involved, so it delays no other
//! stream.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
};

use tokio::{sync::Notify, time::timeout};

use crate::{
    Home, Outcome, ServerError, limits::blocking::WAIT_MAX, lock, storage::home::directory_name,
};

#[derive(Default)]
pub(in crate::streams) struct Claims {
    /// The claimed names, encoded as for a directory.
    keys: Mutex<HashSet<String>>,
    released: Notify,
}

/// Holds names until it is dropped.
pub(in crate::streams) struct Claim {
    claims: Arc<Claims>,
    keys: HashSet<String>,
}

impl Claims {
    /// Claims all `names` atomically. While waiting, holds none of them and blocks no thread.
    pub(in crate::streams) async fn claim(
        self: &Arc<Self>,
        names: &[impl AsRef<str>],
    ) -> Outcome<Claim> {
        self.claim_keys(keys_of(names)).await
    }

    /// Waits until the name of the stream in this home is unclaimed.
    pub(in crate::streams) async fn wait_for(self: &Arc<Self>, home: &Home) {
        drop(self.claim_keys(key_of_home(home)).await);
    }

    async fn claim_keys(self: &Arc<Self>, mut keys: HashSet<String>) -> Outcome<Claim> {
        let mut claim = self.empty_claim();
        let claimed = async {
            loop {
                let released = self.released.notified();
                match claim.take(&mut keys) {
                    true => return claim,
                    false => released.await,
                }
            }
        };
        (timeout(WAIT_MAX, claimed).await).map_err(|_| ServerError::Busy)
    }

    /// Claims all these names, unless one is taken.
    pub(in crate::streams) fn try_claim(
        self: &Arc<Self>,
        names: &[impl AsRef<str>],
    ) -> Option<Claim> {
        let mut claim = self.empty_claim();
        claim.try_extend(names).then_some(claim)
    }

    /// Claims the name of the stream in this home, unless it is taken.
    pub(in crate::streams) fn try_claim_home(self: &Arc<Self>, home: &Home) -> Option<Claim> {
        let mut claim = self.empty_claim();
        claim.take(&mut key_of_home(home)).then_some(claim)
    }

    fn empty_claim(self: &Arc<Self>) -> Claim {
        let (claims, keys) = (Arc::clone(self), HashSet::new());
        Claim { claims, keys }
    }
}

impl Claim {
    /// Adds all these names, unless another claim has one.
    pub(in crate::streams) fn try_extend(&mut self, names: &[impl AsRef<str>]) -> bool {
        let mut keys = keys_of(names);
        keys.retain(|it| !self.keys.contains(it));
        self.take(&mut keys)
    }

    /// Moves the keys into this claim, unless one is taken.
    fn take(&mut self, keys: &mut HashSet<String>) -> bool {
        let mut taken = lock(&self.claims.keys);
        let is_free = taken.is_disjoint(keys);
        if is_free {
            taken.extend(keys.iter().cloned());
            self.keys.extend(keys.drain());
        }
        is_free
    }

    pub(in crate::streams) fn has(&self, name: &str) -> bool {
        self.keys.contains(&key(name))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut taken = lock(&self.claims.keys);
        self.keys.iter().for_each(|it| drop(taken.take(it)));
        drop(taken);
        if !self.keys.is_empty() {
            self.claims.released.notify_waiters();
        }
    }
}

fn key_of_home(home: &Home) -> HashSet<String> {
    let place = home.to_string();
    HashSet::from_iter(place.rsplit(['/', '\\']).next().map(str::to_owned))
}

fn keys_of(names: &[impl AsRef<str>]) -> HashSet<String> {
    names.iter().map(|it| key(it.as_ref())).collect()
}

fn key(name: &str) -> String {
    directory_name(name).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_claim_that_waits_holds_none_of_its_names() {
        let claims = Arc::<Claims>::default();
        let held = claims.try_claim(&["a"]);
        let mut both = Box::pin(claims.claim(&["a", "b"]));
        assert!(both.as_mut().now_or_never().is_none());
        assert!(claims.try_claim(&["b"]).is_some());
        drop(held);
        let _both = both.await.unwrap();
        assert!(claims.try_claim(&["b"]).is_none());
    }
}
