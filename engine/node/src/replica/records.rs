//! The encoding and the size of WAL records, which the log writer, replication, repair and retention all need.

use bytes::Bytes;
use tidelog_consensus::SnapshotPoint;
use tidelog_types::limits::RECORD_ALIGN;
use tidelog_types::{EntryMeta, PartitionId, RecordHeader, RecordKind};

/// Encodes a record.
pub(super) fn encode_record(header: &RecordHeader, payload: &[u8]) -> Bytes {
    let mut record = vec![0; header.record_bytes()];
    header.encode(&mut record);
    record[header.header_bytes()..][..payload.len()].copy_from_slice(payload);
    Bytes::from(record)
}

/// Encodes a snapshot point as the record that carries it to a peer. `cluster` is the cluster's tag, which every record
/// carries.
pub(super) fn snapshot_point_record(cluster: u32, id: PartitionId, snapshot_point: &SnapshotPoint) -> Bytes {
    let payload = snapshot_point.encode();
    let start = snapshot_point.start();
    let header = RecordHeader {
        index: start.index,
        generation: start.generation,
        cluster,
        payload_len: u32::try_from(payload.len()).expect("a snapshot point is pruned to fit in one record"),
        payload_crc: tidelog_types::checksum(&payload),
        ..RecordHeader::new(RecordKind::SnapshotPoint, id)
    };
    encode_record(&header, &payload)
}

/// Returns how many of the entries, and how many record bytes, are guaranteed to fit in a WAL batch that has room for
/// a payload of `room_bytes` bytes.
pub(super) fn fitting_prefix(metas: &[EntryMeta], room_bytes: usize) -> (usize, usize) {
    let mut fitting_bytes = 0;
    let mut needed_bytes = 0;
    for (count, meta) in metas.iter().enumerate() {
        let record_bytes = meta.record_bytes as usize;
        // The batch's footer has a span for each range of entries of one generation, so a change of generation needs
        // room for another span.
        needed_bytes += record_bytes
            + if meta.prev_generation == meta.position.generation { 0 } else { 2 * RECORD_ALIGN };
        if needed_bytes > room_bytes {
            return (count, fitting_bytes);
        }
        fitting_bytes += record_bytes;
    }
    (metas.len(), fitting_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::header;

    #[test]
    fn generation_change_needs_extra_room() {
        let metas = [1, 2, 3].map(|index| header(index).meta());
        let record_bytes = metas[1].record_bytes as usize;
        assert_eq!(fitting_prefix(&metas[1..], 2 * record_bytes), (2, 2 * record_bytes));
        assert_eq!(
            fitting_prefix(&metas, metas[0].record_bytes as usize),
            (0, 0),
            "entry 1 begins a generation"
        );
    }
}
