//! The streams in a server's memory, by their names.

use std::{
    collections::{BTreeSet, HashMap},
    ops::{Bound, Deref, Range},
    sync::Arc,
};

use super::Stream;

#[cfg(not(test))]
type NameHasher = std::hash::RandomState;
/// A fixed hasher, because the simulator needs the same iteration order in each run.
#[cfg(test)]
type NameHasher = std::hash::BuildHasherDefault<std::hash::DefaultHasher>;

/// Streams by name: a hash table for fast lookups, and sorted names for listings.
#[derive(Default)]
pub(super) struct Named {
    streams: HashMap<String, Arc<Stream>, NameHasher>,
    sorted: BTreeSet<Box<[u8]>>,
}

impl Named {
    pub(super) fn insert(&mut self, name: String, stream: Arc<Stream>) -> Option<Arc<Stream>> {
        self.sorted.insert(name.as_bytes().into());
        self.streams.insert(name, stream)
    }

    pub(super) fn get_or_insert(&mut self, name: String, stream: Arc<Stream>) -> &Arc<Stream> {
        self.sorted.insert(name.as_bytes().into());
        self.streams.entry(name).or_insert(stream)
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<Arc<Stream>> {
        self.sorted.remove(name.as_bytes());
        self.streams.remove(name)
    }

    /// Returns the first `count` streams whose names are in a range, which must not be empty.
    pub(super) fn range(&self, names: Range<&[u8]>, count: usize) -> Vec<Arc<Stream>> {
        let names = (Bound::Included(names.start), Bound::Excluded(names.end));
        let names = self.sorted.range::<[u8], _>(names).take(count);
        Vec::from_iter(names.filter_map(|it| self.streams.get(str::from_utf8(it).ok()?).cloned()))
    }
}

impl Deref for Named {
    type Target = HashMap<String, Arc<Stream>, NameHasher>;

    fn deref(&self) -> &Self::Target {
        &self.streams
    }
}
