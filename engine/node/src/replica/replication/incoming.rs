//! The records that arrive from a peer: their verification, and how many of them the WAL accepts now.
//!
//! An append is split to fit the WAL's growing batch. On a full disk, only two kinds of entries are accepted: those
//! with reserved space, and those that lead to a new log start or a deletion, which frees space.
//!
//! Instead of entries, a message may carry a snapshot point.

use crate::model::transport::PeerBody;
use crate::replica::apply::MachineView;
use crate::replica::retention::{Retainer, RetentionView};
use crate::replica::write::count_up_to_deletion;
use bytes::Bytes;
use tidelog_consensus::{
    Append, Entries, ImmediateMessage, Message, Reconfiguration, Replica, SnapshotPoint, StateTransfer,
};
use tidelog_types::{EntryMeta, Index, NodeId, PartitionId, RecordKind, record};

/// The maximum number of entries with reserved space that are accepted from one message.
const RESERVED_ENTRIES_MAX: usize = 64;

/// The verified content of a message's records. The buffers are reused, so that a message allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct Headers {
    metas: Vec<EntryMeta>,
    /// The decoded payloads of the membership changes among the entries.
    changes: Vec<(Index, Reconfiguration)>,
    /// The snapshot point, if the message carries one instead of entries.
    snapshot_point: Option<Box<SnapshotPoint>>,
}

impl Headers {
    /// Verifies the records of a message from `from`, and returns what the protocol may see of them. Returns `None` if
    /// the message must be dropped. If the replica's state machine is waiting for a peer's snapshot, an append is first
    /// truncated to its committed entries, because no commit may depend on a replica that cannot rebuild the state.
    #[inline]
    pub(crate) fn verify(
        &mut self,
        machine: MachineView<'_>,
        cluster_tag: u32,
        from: NodeId,
        body: &mut PeerBody,
        records: &mut Bytes,
    ) -> Option<Entries<'_>> {
        let replica = machine.replica;
        if !self.parse((cluster_tag, replica.partition()), from, records) {
            return None;
        }
        if machine.is_missing_state() {
            truncate_to_accepted(replica, body, records, &mut self.metas);
        } else if self.snapshot_point.is_some()
            && machine.applier.machine().is_some()
            && (machine.is_restoring() || replica.status().snapshot_mark_pending)
        {
            // A snapshot point must not overtake a restore or a pending snapshot mark. The leader will resend it.
            return None;
        }
        Some(Entries {
            metas: &self.metas,
            changes: &self.changes,
            snapshot_point: self.snapshot_point.as_deref(),
        })
    }

    /// Verifies each record and collects its header. Returns whether all records are valid for this partition.
    fn parse(&mut self, (cluster, id): (u32, PartitionId), from: NodeId, records: &[u8]) -> bool {
        let Headers { metas, changes, snapshot_point } = self;
        metas.clear();
        changes.clear();
        *snapshot_point = None;
        for record in record::records(records) {
            match record {
                Ok((_, header, payload)) if header.partition == id && header.cluster == cluster => {
                    if header.kind == RecordKind::SnapshotPoint {
                        *snapshot_point = SnapshotPoint::decode(payload)
                            .ok()
                            .filter(|snapshot_point| snapshot_point.start() == header.position())
                            .map(Box::new);
                        if snapshot_point.is_none() {
                            tracing::warn!(partition = %id, %from, "cannot decode the snapshot point; message dropped");
                            return false;
                        }
                        continue;
                    }
                    if header.kind == RecordKind::Data
                        && let Err(error) = header.batch.check_stored(payload)
                    {
                        tracing::warn!(partition = %id, %from, %error, "dropped a peer's append message with an invalid batch");
                        return false;
                    }
                    metas.push(header.meta());
                    if header.kind == RecordKind::Configuration {
                        // The replica rejects the entry if its content cannot be decoded.
                        changes.extend(
                            Reconfiguration::decode(payload).ok().map(|change| (header.index, change)),
                        );
                    }
                }
                Ok((_, header, _)) => {
                    tracing::warn!(partition = %id, %from, found = %header.partition, "dropped a peer's append message with a record of another partition or cluster");
                    return false;
                }
                Err(error) => {
                    tracing::warn!(partition = %id, %from, %error, "dropped a peer's append message with an invalid record");
                    return false;
                }
            }
        }
        true
    }
}

/// Truncates an append to the entries that a replica [accepts](StateTransfer::accepted_count) while it is missing its
/// state. The leader resends the others.
fn truncate_to_accepted(
    replica: &Replica,
    message: &mut PeerBody,
    records: &mut Bytes,
    metas: &mut Vec<EntryMeta>,
) {
    if let PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append))) = message
        && append.count == metas.len() as u64
    {
        metas.truncate(StateTransfer::accepted_count(replica, append, metas));
        records.truncate(metas.iter().map(|meta| meta.record_bytes as usize).sum());
        append.count = metas.len() as u64;
    }
}

/// Splits the leading entries `metas`, which take `bytes`, off an append. Returns them as an append of their own, or
/// `None` if `metas` is empty. `append` and `records` become the remainder.
pub(crate) fn split_append(
    append: &mut Append,
    records: &mut Bytes,
    metas: &[EntryMeta],
    bytes: usize,
) -> Option<(Append, Bytes)> {
    let last = metas.last()?;
    let count = metas.len() as u64;
    let first_part = Append { count, ..append.clone() };
    append.prev = last.position;
    append.count = append.count.saturating_sub(count);
    Some((first_part, records.split_to(bytes)))
}

/// Returns how many leading entries of an append a full disk accepts. The leader resends the others when there is room.
/// `room_bytes` is the number of record bytes that the WAL has reserved for entries that free space.
pub(crate) fn count_for_full_disk(
    (retainer, view): (&Retainer, RetentionView<'_>),
    append: &Append,
    records: &[u8],
    metas: &[EntryMeta],
    room_bytes: usize,
) -> usize {
    // A message whose count differs from the entries that it carries is malformed, so no part of it is accepted.
    if append.count != metas.len() as u64 {
        return 0;
    }
    let reserved_entries =
        metas.iter().take(RESERVED_ENTRIES_MAX).take_while(|meta| meta.kind.has_reserved_space());
    let count_to_log_start = retainer.count_up_to_log_start(view, metas, append.frees_space, room_bytes);
    let count_to_deletion =
        count_up_to_deletion(view.replica.partition(), records, metas, append.frees_space, room_bytes);
    reserved_entries.count().max(count_to_log_start).max(count_to_deletion)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{entry_range, header, replica};
    use tidelog_types::Generation;

    #[test]
    fn replica_without_state_accepts_only_committed_entries() {
        let append = |count| {
            let generation = Generation(1);
            let prev = header(4).position();
            let append =
                Append { generation, prev, count, high_water: Index(6), round: 1, frees_space: false };
            PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append)))
        };
        let mut message = append(4);
        let mut records = entry_range(5, 8).buffers.remove(0);
        let mut metas = (5..=8).map(|index| header(index).meta()).collect();
        // The message carries the entries 5 to 8, of which 5 and 6 are committed.
        truncate_to_accepted(&replica(3, Default::default()), &mut message, &mut records, &mut metas);
        assert_eq!((message, records, metas.len()), (append(2), entry_range(5, 6).buffers.remove(0), 2));
    }

    #[test]
    fn remainder_of_split_append_follows_the_first_part() {
        let append = |prev, count| {
            let generation = Generation(1);
            let prev = header(prev).position();
            Append { generation, prev, count, high_water: Index(4), round: 1, frees_space: false }
        };
        let encoded = |first, last| entry_range(first, last).buffers.remove(0);
        let mut remainder = append(4, 3);
        let mut records = encoded(5, 7);
        assert_eq!(split_append(&mut remainder, &mut records, &[], 0), None);
        let first_part = split_append(&mut remainder, &mut records, &[header(5).meta()], encoded(5, 5).len());
        assert_eq!(first_part, Some((append(4, 1), encoded(5, 5))));
        assert_eq!((remainder, records), (append(5, 2), encoded(6, 7)));
    }
}
