//! The newest results of a shard's state machines, for the retries of sessions.
//!
//! Every replica keeps them, so a new leader has those of its predecessor. They are in no snapshot and on no disk.

use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use tidelog_protocol::NoResult;
use tidelog_types::{Generation, Index, PartitionId, Position};

const BYTES_MAX: usize = 16 << 20;
/// The memory of a result beside its bytes.
const ENTRY_BYTES: usize = 160;

type Key = (PartitionId, Index, Generation);

#[derive(Default)]
pub(crate) struct KeptResults {
    results: BTreeMap<Key, Result<Box<[u8]>, NoResult>>,
    /// The keys and their costs, the oldest first.
    order: VecDeque<(Key, usize)>,
    bytes: usize,
}

impl KeptResults {
    /// `None` stands for a result that is too large.
    pub(crate) fn keep(&mut self, partition: PartitionId, entry: Position, result: Option<&[u8]>) {
        let (key, cost) =
            ((partition, entry.index, entry.generation), ENTRY_BYTES + result.map_or(0, <[u8]>::len));
        if self.results.insert(key, result.map(Box::from).ok_or(NoResult::TooLarge)).is_none() {
            self.order.push_back((key, cost));
            self.bytes += cost;
        }
        while let Some((oldest, cost)) = self.order.pop_front_if(|_| self.bytes > BYTES_MAX) {
            self.results.remove(&oldest);
            self.bytes -= cost;
        }
    }

    pub(crate) fn get(&self, partition: PartitionId, entry: Position) -> Result<Bytes, NoResult> {
        self.results
            .get(&(partition, entry.index, entry.generation))
            .ok_or(NoResult::Forgotten)?
            .clone()
            .map(Bytes::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_16_mib_of_results_are_kept() {
        let (mut kept, at) = (KeptResults::default(), |index| Position::new(Index(index), Generation(1)));
        (0..=1024)
            .for_each(|index| kept.keep(PartitionId(1), at(index), Some(&[7; (16 << 10) - ENTRY_BYTES])));
        let found = [(1, 0), (1, 1), (2, 1)]
            .map(|(partition, index)| kept.get(PartitionId(partition), at(index)).err());
        assert_eq!(found, [Some(NoResult::Forgotten), None, Some(NoResult::Forgotten)]);
    }
}
