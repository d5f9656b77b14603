//! The streams in a server's memory, by their names.

use std::{collections::HashMap, hash::BuildHasher, ops::Deref, sync::Arc};

use proglog_engine::numbers::StreamId;

use crate::{Home, streams::Stream};

#[cfg(not(test))]
type NameHasher = std::hash::RandomState;
/// A fixed hasher, because the simulator needs the same iteration order in each run.
#[cfg(test)]
type NameHasher = std::hash::BuildHasherDefault<std::hash::DefaultHasher>;

const TICKETS: usize = 256;

pub(in crate::streams) struct Named {
    streams: HashMap<String, Arc<Stream>, NameHasher>,
    /// The ids of the streams that are being created or brought back. Their files may exist, but are not durable yet.
    building: HashMap<String, StreamId>,
    /// Counters of the changes to both maps, each for a share of the names.
    tickets: [u32; TICKETS],
}

impl Named {
    pub(in crate::streams) fn new() -> Self {
        Self {
            streams: HashMap::default(),
            building: HashMap::new(),
            tickets: [0; TICKETS],
        }
    }

    pub(in crate::streams) fn insert(&mut self, stream: &Arc<Stream>) {
        let name = &stream.config.name;
        self.set_building(name, None);
        self.streams.insert(name.clone(), Arc::clone(stream));
    }

    pub(in crate::streams) fn remove(&mut self, name: &str) -> Option<Arc<Stream>> {
        self.set_building(name, None);
        self.streams.remove(name)
    }

    pub(in crate::streams) fn has(&self, stream: &Arc<Stream>) -> bool {
        (self.get(&stream.config.name)).is_some_and(|it| Arc::ptr_eq(it, stream))
    }

    /// Hides a name's files from requests while it has an id, until its stream is inserted.
    pub(in crate::streams) fn set_building(&mut self, name: &str, id: Option<StreamId>) {
        let ticket = &mut self.tickets[share(self.streams.hasher(), name)];
        *ticket = ticket.wrapping_add(1);
        match id {
            Some(id) => self.building.insert(name.to_owned(), id),
            None => self.building.remove(name),
        };
    }

    pub(in crate::streams) fn building(&self, name: &str) -> Option<StreamId> {
        self.building.get(name).copied()
    }

    /// Returns whether a stream is being built in this temporary home.
    pub(in crate::streams) fn is_building(&self, home: &Home) -> bool {
        let place = home.to_string();
        (self.building.values())
            .any(|id| place.ends_with(&format!("{}{id:016x}", crate::storage::home::UNFINISHED)))
    }

    /// Returns a number that changes when a stream of this name is built, inserted or removed.
    pub(in crate::streams) fn ticket(&self, name: &str) -> u32 {
        self.tickets[share(self.streams.hasher(), name)]
    }

    /// Frees the memory of a table that many streams have left.
    pub(in crate::streams) fn shrink(&mut self) {
        self.streams.shrink_to(4 * self.streams.len());
    }
}

fn share(hasher: &NameHasher, name: &str) -> usize {
    usize::from(hasher.hash_one(name).to_le_bytes()[0])
}

impl Deref for Named {
    type Target = HashMap<String, Arc<Stream>, NameHasher>;

    fn deref(&self) -> &Self::Target {
        &self.streams
    }
}
