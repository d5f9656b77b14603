//! Remembers verified JWTs, because checking a signature takes longer than the rest of a request.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    mem,
    sync::{Arc, PoisonError, RwLock},
};

use super::Caller;

/// The size limit of each of the cache's two generations. When the newer one is full, the older one is dropped.
const GENERATION_BYTES_MAX: usize = 8 << 20;
/// The estimated memory overhead per cache entry and per pattern, excluding their text.
const ENTRY_BYTES: usize = 400;
const PATTERN_BYTES: usize = 64;
/// How many trailing bytes of a token are hashed for the cache key. They are part of the signature.
const HASHED_BYTES: usize = 32;

#[derive(Default)]
pub(super) struct Cache {
    hasher: RandomState,
    generations: RwLock<[Generation; 2]>,
}

#[derive(Default)]
struct Generation {
    entries: HashMap<u64, (Box<str>, Arc<Caller>)>,
    bytes: usize,
}

impl Cache {
    /// Returns the cached caller for `token`, without checking for expiry or revocation.
    pub(super) fn get(&self, token: &[u8]) -> Option<Arc<Caller>> {
        let key = self.key(token);
        let generations = (self.generations.read()).unwrap_or_else(PoisonError::into_inner);
        let (known, caller) = generations.iter().find_map(|it| it.entries.get(&key))?;
        // No constant-time comparison is needed: only a client that already has the signature gets this far.
        (known.as_bytes() == token).then(|| Arc::clone(caller))
    }

    pub(super) fn insert(&self, token: &str, caller: &Arc<Caller>) {
        let patterns = caller.rights.patterns().map(|(_, it)| it);
        let unmet = caller.unmet_rules.iter();
        let texts = patterns.chain(unmet.flat_map(|it| [&*it.rule, &it.reason]));
        let bytes: usize = texts.map(|it| it.len() + PATTERN_BYTES).sum();
        let bytes = bytes + ENTRY_BYTES + token.len() + caller.name.len() + caller.tenant.len();
        if bytes > GENERATION_BYTES_MAX {
            return;
        }
        let (key, entry) = (
            self.key(token.as_bytes()),
            (token.into(), Arc::clone(caller)),
        );
        let mut generations = (self.generations.write()).unwrap_or_else(PoisonError::into_inner);
        let [newer, older] = &mut *generations;
        let is_full = newer.bytes + bytes > GENERATION_BYTES_MAX;
        let dropped = is_full.then(|| mem::replace(older, mem::take(newer)));
        newer.bytes += bytes;
        newer.entries.insert(key, entry);
        // Free the old entries only after releasing the lock.
        drop((generations, dropped));
    }

    fn key(&self, token: &[u8]) -> u64 {
        (self.hasher).hash_one(&token[token.len().saturating_sub(HASHED_BYTES)..])
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Rights, caller::Anchor},
        *,
    };

    #[test]
    fn only_the_same_token_is_found_and_old_ones_are_dropped() {
        let caller = Arc::new(Caller {
            name: String::new(),
            rights: Rights::default(),
            unmet_rules: Vec::new(),
            tenant: "".into(),
            user: None,
            expires_ms: None,
            is_fit_for_url: false,
            anchor: Anchor::new([0; 32]),
        });
        let (cache, token) = (Cache::default(), |n: usize| format!("{n:08000}"));
        for n in 0..3000 {
            cache.insert(&token(n), &caller);
        }
        let found = (0..3000).filter(|&n| cache.get(token(n).as_bytes()).is_some());
        let found: Vec<_> = found.collect();
        assert!(found.ends_with(&Vec::from_iter(2100..3000)));
        assert!(found.len() * 8000 < 2 * GENERATION_BYTES_MAX);
        let same_signature = token(2999).replacen('0', "1", 1);
        assert!(cache.get(same_signature.as_bytes()).is_none());
    }
}
