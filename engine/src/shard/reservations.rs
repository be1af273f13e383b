//! Room that callers have reserved for their appends, and callers who wait for some.
//!
//! The shard grants room at the end of a turn, when it knows what the batch and the partitions have taken in. The
//! callers of a partition are served in order of arrival. Other appends to the partition cannot use granted room. A
//! turn pays nothing for this while nobody reserves.

use super::open_wal::OpenWal;
use super::state::State;
use crate::mailbox::inbox::Command;
use crate::mailbox::reserve::{Ask, Lane, Reserved};
use crate::request::Request;
use std::collections::{BTreeMap, VecDeque};
use tidelog_api::backend::Line;
use tidelog_consensus::Replica;
use tidelog_types::PartitionId;
use tidelog_types::record::record_bytes;

/// The maximum bytes granted and not yet appended, over all partitions. It is as much as a batch takes at once.
const HELD_BYTES_MAX: u64 = 4 << 20;

/// The outstanding permits, and their bytes including record headers.
#[derive(Clone, Copy, Debug, Default)]
struct Held {
    permits: u64,
    bytes: u64,
}

/// The granted permits of a shard, and the callers that wait for one.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// Only partitions with waiting callers have a line.
    waiting: BTreeMap<PartitionId, Line<Ask>>,
    /// Those partitions. One that has got room goes last.
    turns: VecDeque<PartitionId>,
    /// Only partitions with outstanding permits have an entry.
    held: BTreeMap<PartitionId, Held>,
    held_bytes: u64,
    /// Queued appends that have permits.
    appends: VecDeque<(usize, Command)>,
    /// Whether the current request has a permit.
    lets_in: bool,
}

/// Bytes that a payload takes in the WAL.
fn cost(bytes: usize) -> u64 {
    record_bytes(bytes, true) as u64
}

impl Reservations {
    /// Whether appends with permits wait for their turn.
    pub(super) fn has_appends(&self) -> bool {
        !self.appends.is_empty()
    }

    /// Whether a request must be refused because the partition's room is reserved for others.
    pub(super) fn keep_out(&self, partition: PartitionId, request: &Request, replica: &Replica) -> bool {
        let Request::Append { batch, .. } = request else { return false };
        !self.held.is_empty()
            && !self.lets_in
            && self.held.get(&partition).is_some_and(|held| {
                replica.is_leader()
                    && !replica.has_room(held.permits + 1, held.bytes + cost(batch.payload().len()))
            })
    }

    /// The number of callers that wait for room.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.values().map(Line::len).sum()
    }

    fn hold(&mut self, partition: PartitionId, bytes: usize) {
        let held = self.held.entry(partition).or_default();
        held.permits += 1;
        held.bytes += cost(bytes);
        self.held_bytes += cost(bytes);
    }

    fn release(&mut self, partition: PartitionId, bytes: usize) {
        let held = self.held.get_mut(&partition).expect("a permit is released once, and was counted");
        held.permits -= 1;
        held.bytes -= cost(bytes);
        self.held_bytes -= cost(bytes);
        if held.permits == 0 {
            self.held.remove(&partition);
        }
    }

    /// Whether there is room for a caller. A caller whose append would be refused for another reason gets its permit,
    /// so that the append reports the error.
    fn has_room(&self, open: &OpenWal, partition: PartitionId, bytes: usize) -> bool {
        let Some(replica) = open.replicas.partitions.get(partition).map(|p| p.replica()) else { return true };
        if !replica.is_leader() {
            return true;
        }
        let held = self.held.get(&partition).copied().unwrap_or_default();
        !open.replicas.full
            && !open.has_enough()
            && (self.held_bytes == 0 || self.held_bytes + cost(bytes) <= HELD_BYTES_MAX)
            && replica.has_room(held.permits + 1, held.bytes + cost(bytes))
    }

    /// Takes the requests for room, the appends with permits, and the unused permits.
    pub(super) fn receive(&mut self, lane: &Lane) {
        // Checking for emptiness is cheaper than a failed receive, and the lane is usually empty.
        while !lane.arrived.is_empty() {
            let Ok(reserved) = lane.arrived.try_recv() else { break };
            match reserved {
                Reserved::Ask(ask) => self.queue(ask),
                Reserved::Append { bytes, command } => self.appends.push_back((bytes, command)),
                Reserved::Back { partition, bytes } => self.release(partition, bytes),
            }
        }
    }

    fn queue(&mut self, ask: Ask) {
        let (partition, _) = ask.wanted();
        let line = self.waiting.entry(partition).or_insert_with(|| {
            self.turns.push_back(partition);
            Line::new(Ask::is_gone)
        });
        line.push(ask);
    }

    /// Takes the next append that has a permit, if the growing batch has room. [`Self::keep_out`] lets requests in until
    /// this returns `None`.
    pub(super) fn next_append(&mut self, open: Option<&OpenWal>) -> Option<Command> {
        self.lets_in = false;
        let (_, first) = self.appends.front()?;
        if open.is_some_and(|open| open.has_enough_for(&first.request)) {
            return None;
        }
        let (bytes, command) = self.appends.pop_front()?;
        if let Some(partition) = command.request.partition() {
            self.release(partition, bytes);
        }
        self.lets_in = true;
        Some(command)
    }

    /// Grants the available room to the waiting callers.
    pub(super) fn grant(&mut self, state: &State, is_stopping: bool) {
        if self.waiting.is_empty() {
            return;
        }
        let mut served = Vec::new();
        for partition in std::mem::take(&mut self.turns) {
            let Some(mut line) = self.waiting.remove(&partition) else { continue };
            let before = line.len();
            while let Some(ask) = line.pop_if(|ask| match state.open() {
                _ if is_stopping => true,
                Some(open) => self.has_room(open, partition, ask.wanted().1),
                None => state.lacks_space().is_none(),
            }) {
                self.hold(partition, ask.wanted().1);
                ask.grant();
            }
            if !line.is_empty() {
                if line.len() < before {
                    served.push(partition)
                } else {
                    self.turns.push_back(partition)
                }
                self.waiting.insert(partition, line);
            }
        }
        self.turns.extend(served);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_io::{BackEnd, IoOptions, open_back_end};

    #[test]
    fn room_is_held_from_its_grant_until_the_permit_is_used_or_dropped() {
        let io = open_back_end(BackEnd::Blocking, &IoOptions::small()).unwrap();
        let (sender, commands) = crate::api::engine::commands(1, io.waker());
        let partition = sender.handles().replica(PartitionId(0));
        let [used, unused, gone] = [100, 200, 400].map(|bytes| partition.reserve(bytes));
        drop(gone);
        let mut reservations = Reservations::default();
        reservations.receive(&commands.lane);
        reservations.grant(&State::Unopened, false);
        assert_eq!(reservations.held_bytes, cost(100) + cost(200), "a caller that has left gets nothing");

        let _answer = used.wait().unwrap().append("less than reserved");
        drop(unused.wait().unwrap());
        reservations.receive(&commands.lane);
        assert_eq!(reservations.held_bytes, cost(100), "a queued append keeps its room");

        assert!(reservations.next_append(None).is_some() && reservations.lets_in);
        assert!(reservations.next_append(None).is_none() && !reservations.lets_in);
        assert_eq!((reservations.held_bytes, reservations.held.len()), (0, 0));
    }
}
