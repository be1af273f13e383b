//! [`Session`] holds the partitions that one connection fetches, and implements Kafka's fetch sessions (KIP-227). It
//! does no I/O.
//!
//! A *full* request lists all partitions, and its response reports all of them. With epoch 0 it also opens a session.
//! An *incremental* request names that session, and lists only the partitions to add, change or forget. Its response
//! omits the partitions about which there is nothing new to say. Even a client without a session keeps its
//! partitions between requests, so that it need not subscribe to them again.
//!
//! A partition is *due* unless it is known to be idle: its last outcome had no error, the consumer is at its end, and
//! it has not been marked since. Only due partitions are visited, so the cost of an incremental request does not depend
//! on the idle ones.
//!
//! Unlike in Kafka, a session belongs to its connection. It therefore ends with the connection, and no other client can
//! use or close it. A broker may evict a session at any time, so clients respond to that with a full request.

use crate::subscriptions::Slot;
use crate::wire::messages::fetch;
use crate::wire::{Code, Topic, flatten};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidelog_types::Offsets;

/// The epochs of a full request that opens a session, and of one that does not.
const INITIAL_EPOCH: i32 = 0;
const FINAL_EPOCH: i32 = -1;
/// Estimates of the memory for a partition, including its subscription, and for a topic without its name.
const PARTITION_BYTES: usize = 384;
const TOPIC_BYTES: usize = 256;

/// The partitions of a connection. `R` is the caller's state for reading one of them.
pub(super) struct Session<R> {
    /// The session's ID and the epoch of its next request, or `None` if the client has no session.
    id_and_epoch: Option<(i32, i32)>,
    slots: BTreeMap<Rc<str>, BTreeMap<i32, Slot>>,
    /// The values are boxed, because the nodes of a map that is filled in ascending order stay half empty.
    partitions: BTreeMap<Slot, Box<Partition<R>>>,
    due: BTreeSet<Slot>,
    /// The highest rank so far. A partition's first rank is also its slot, so slots are never reused.
    last_rank: u64,
    topic_bytes: usize,
    is_incremental: bool,
    is_retained: bool,
}

pub(super) struct Partition<R> {
    pub(super) topic: Rc<str>,
    pub(super) index: i32,
    /// The offset and the limit from the last request that listed the partition. Only the client advances the offset.
    pub(super) offset: i64,
    pub(super) max_bytes: i32,
    pub(super) reader: Option<R>,
    /// Partitions are served in ascending order of their ranks.
    rank: u64,
    last_reported: Result<Offsets, Code>,
}

/// The result of visiting a partition.
pub(super) struct Outcome {
    /// The partition's start and end offsets.
    pub(super) bounds: Result<Offsets, Code>,
    pub(super) records: Vec<u8>,
    /// The broker from which the consumer should fetch the partition from now on.
    pub(super) redirect: Option<i32>,
}

impl Outcome {
    pub(super) fn without_records(bounds: Result<Offsets, Code>) -> Outcome {
        Outcome { bounds, records: Vec::new(), redirect: None }
    }
}

impl<R> Session<R> {
    pub(super) fn new() -> Session<R> {
        Session {
            id_and_epoch: None,
            slots: BTreeMap::new(),
            partitions: BTreeMap::new(),
            due: BTreeSet::new(),
            last_rank: 0,
            topic_bytes: 0,
            is_incremental: false,
            is_retained: false,
        }
    }

    /// Applies a request, or returns the error code for its response. `try_retain` decides whether the given number of
    /// bytes may be kept after the response. If not, the client gets no session, or loses it.
    pub(super) fn begin(
        &mut self,
        request: &fetch::Request,
        random: impl FnOnce() -> u32,
        try_retain: impl FnOnce(usize) -> bool,
    ) -> Result<(), Code> {
        self.is_incremental = ![INITIAL_EPOCH, FINAL_EPOCH].contains(&request.session_epoch);
        let id_and_epoch = if self.is_incremental {
            let (id, epoch) = self
                .id_and_epoch
                .filter(|(id, _)| *id == request.session)
                .ok_or(Code::FETCH_SESSION_ID_NOT_FOUND)?;
            if epoch != request.session_epoch {
                return Err(Code::INVALID_FETCH_SESSION_EPOCH);
            }
            self.update(&request.topics, 0);
            flatten(&request.forgotten_topics).for_each(|(topic, index)| self.remove(topic, *index));
            // As in Kafka, a session ends with its last partition.
            (!self.is_empty()).then_some((id, epoch.checked_add(1).unwrap_or(1)))
        } else {
            self.replace(&request.topics);
            // The ID 0 stands for no session.
            let new_id = || 1 + (random() % i32::MAX.cast_unsigned()).cast_signed();
            (request.session_epoch == INITIAL_EPOCH).then(|| (new_id(), 1))
        };
        self.is_retained = try_retain(self.topic_bytes + self.partitions.len() * PARTITION_BYTES);
        self.id_and_epoch = id_and_epoch.filter(|_| self.is_retained);
        if self.is_incremental && !self.is_retained {
            self.clear();
            return Err(Code::FETCH_SESSION_ID_NOT_FOUND);
        }
        Ok(())
    }

    /// Makes the listed partitions the only ones, in the order of the list.
    fn replace(&mut self, topics: &[Topic<fetch::Partition>]) {
        let first_rank = self.last_rank + 1;
        self.update(topics, first_rank);
        let unlisted = self.partitions.values().filter(|partition| partition.rank < first_rank);
        for (topic, index) in
            Vec::from_iter(unlisted.map(|partition| (Rc::clone(&partition.topic), partition.index)))
        {
            self.remove(&topic, index);
        }
    }

    /// Adds or changes the listed partitions. New ones go to the end of the order, and so do those with a rank below
    /// `rank_min`. As in Kafka, a partition that is listed twice has its first position and its last values.
    fn update(&mut self, topics: &[Topic<fetch::Partition>], rank_min: u64) {
        for topic in topics.iter().filter(|topic| !topic.partitions.is_empty()) {
            let known_name = self.slots.get_key_value(&*topic.name).map(|(name, _)| Rc::clone(name));
            let name = known_name.unwrap_or_else(|| {
                self.topic_bytes += TOPIC_BYTES + topic.name.len();
                Rc::from(&*topic.name)
            });
            let slots = self.slots.entry(Rc::clone(&name)).or_default();
            for &fetch::Partition { index, offset, max_bytes, .. } in &topic.partitions {
                self.last_rank += 1;
                let rank = self.last_rank;
                let slot = *slots.entry(index).or_insert(Slot(rank));
                let partition = self.partitions.entry(slot).or_insert_with(|| {
                    self.due.insert(slot);
                    let topic = Rc::clone(&name);
                    let last_reported = Err(Code::NOT_LEADER);
                    Box::new(Partition { topic, index, offset, max_bytes, reader: None, rank, last_reported })
                });
                if partition.offset != offset {
                    self.due.insert(slot);
                }
                if partition.rank < rank_min {
                    partition.rank = rank;
                }
                (partition.offset, partition.max_bytes) = (offset, max_bytes);
            }
        }
    }

    fn remove(&mut self, topic: &str, index: i32) {
        let Some(slots) = self.slots.get_mut(topic) else { return };
        let Some(slot) = slots.remove(&index) else { return };
        if slots.is_empty() {
            self.slots.remove(topic);
            self.topic_bytes -= TOPIC_BYTES + topic.len();
        }
        self.partitions.remove(&slot);
        self.due.remove(&slot);
    }

    fn clear(&mut self) {
        *self = Session { last_rank: self.last_rank, ..Session::new() };
    }

    pub(super) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Whether the partitions of the current request are kept after its response.
    pub(super) fn is_retained(&self) -> bool {
        self.is_retained
    }

    /// Returns the partition in a slot that [`Self::take_due`] has returned during the current request.
    pub(super) fn partition(&mut self, slot: Slot) -> &mut Partition<R> {
        self.partitions.get_mut(&slot).expect("partitions are removed only between requests")
    }

    /// Makes a partition due, unless it has been removed.
    pub(super) fn mark(&mut self, slot: Slot) {
        if self.partitions.contains_key(&slot) {
            self.due.insert(slot);
        }
    }

    pub(super) fn mark_all(&mut self) {
        self.due = self.partitions.keys().copied().collect();
    }

    /// The readers of all partitions that have one.
    pub(super) fn readers(&mut self) -> impl Iterator<Item = (Slot, &mut R)> {
        self.partitions.iter_mut().filter_map(|(slot, partition)| Some((*slot, partition.reader.as_mut()?)))
    }

    /// The topics and indexes of the due partitions.
    pub(super) fn due(&self) -> impl ExactSizeIterator<Item = (&str, i32)> {
        self.due.iter().map(|slot| (&*self.partitions[slot].topic, self.partitions[slot].index))
    }

    /// Returns the due partitions in the order in which to serve them. [`Self::finish`] needs an outcome for each.
    pub(super) fn take_due(&mut self) -> Vec<Slot> {
        let mut slots = Vec::from_iter(std::mem::take(&mut self.due));
        slots.sort_by_cached_key(|slot| self.partitions[slot].rank);
        slots
    }

    /// Ends the request, and builds its response from the outcomes of the partitions that were visited.
    pub(super) fn finish(&mut self, mut outcomes: BTreeMap<Slot, Outcome>) -> fetch::Response {
        let mut ranked_slots = if self.is_incremental {
            Vec::from_iter(outcomes.keys().map(|slot| (self.partitions[slot].rank, *slot)))
        } else {
            Vec::from_iter(self.partitions.iter().map(|(slot, partition)| (partition.rank, *slot)))
        };
        ranked_slots.sort_unstable();
        let mut topics = Vec::new();
        for (_, slot) in ranked_slots {
            let Some(partition) = self.partitions.get_mut(&slot) else { continue };
            let idle = || Outcome::without_records(partition.last_reported);
            let Outcome { bounds, records, redirect } = outcomes.remove(&slot).unwrap_or_else(idle);
            let has_changed = std::mem::replace(&mut partition.last_reported, bounds) != bounds;
            if !bounds.is_ok_and(|bounds| bounds.end.0.cast_signed() == partition.offset) {
                self.due.insert(slot);
            }
            // A client cannot reorder the partitions of its session, so Kafka moves those that have returned records
            // to the end. Otherwise the first ones could fill every response.
            if self.is_incremental && !records.is_empty() {
                self.last_rank += 1;
                partition.rank = self.last_rank;
            }
            if !self.is_incremental
                || has_changed
                || bounds.is_err()
                || !records.is_empty()
                || redirect.is_some()
            {
                push(
                    &mut topics,
                    &partition.topic,
                    partition_data(partition.index, Outcome { bounds, records, redirect }),
                );
            }
        }
        let session = self.id_and_epoch.map_or(0, |(id, _)| id);
        if !self.is_retained {
            self.clear();
        }
        fetch::Response { session, topics, ..Default::default() }
    }
}

/// Appends a partition to a response. Only adjacent partitions share a topic's entry, which preserves their order.
fn push(topics: &mut Vec<Topic<fetch::PartitionData>>, topic: &str, data: fetch::PartitionData) {
    match topics.last_mut() {
        Some(last) if last.name == topic => last.partitions.push(data),
        _ => topics.push(Topic { name: topic.into(), partitions: vec![data] }),
    }
}

fn partition_data(index: i32, outcome: Outcome) -> fetch::PartitionData {
    match outcome.bounds {
        Ok(Offsets { start, end }) => fetch::PartitionData {
            index,
            start_offset: start.0.cast_signed(),
            high_watermark: end.0.cast_signed(),
            last_stable_offset: end.0.cast_signed(),
            preferred_replica: outcome.redirect.unwrap_or(-1),
            records: outcome.records.into(),
            ..Default::default()
        },
        // Clients follow a redirect only if it comes without an error.
        Err(_) if let Some(preferred_replica) = outcome.redirect => {
            fetch::PartitionData { index, preferred_replica, ..Default::default() }
        }
        Err(code) => fetch::PartitionData { index, code, ..Default::default() },
    }
}

#[cfg(test)]
mod tests;
