//! Golden tests for the worked examples in `docs/internals/formats`. The encoders must produce exactly these bytes, and
//! a small decoder, which was written from the documents and shares no code with the crate, must read the documented
//! values from them.

use tidelog_types::{
    Generation, Incarnation, Index, Lsn, NodeId, Offset, PartitionId, RecordHeader, RecordKind, ReplicatedMs,
    Sequence, SessionId, SessionRef, ShardId, record::Extension,
};
use tidelog_wal::format::{
    BatchHeader, Boundary, CheckpointEnd, ChunkLocation, Footer, SegmentHeader, SummaryHeader, SummarySpan,
    encode_summary, visit_summary,
};

use crate::worked::{assert_matches_example, crc, example, read_le};

const RECORD: &str = include_str!("../../../../docs/internals/formats/record.md");
const BATCH: &str = include_str!("../../../../docs/internals/formats/batch.md");
const SEGMENT: &str = include_str!("../../../../docs/internals/formats/segment.md");
const CHECKPOINT: &str = include_str!("../../../../docs/internals/formats/checkpoint.md");
const SUMMARY: &str = include_str!("../../../../docs/internals/formats/summary.md");

/// The example entry. It belongs to a client session, which deduplicates retries, so the extension of its header holds
/// the session id 4 and the sequence number 9.
fn session_entry() -> (RecordHeader, Vec<u8>) {
    let payload = b"hello".to_vec();
    let header = RecordHeader {
        index: Index(7),
        generation: Generation(2),
        prev_generation: Generation(1),
        offset: Offset(5),
        timestamp: ReplicatedMs(1_790_000_000_000),
        cluster: 0xc1a5_7e12,
        payload_len: 5,
        payload_crc: crc32c::crc32c(&payload),
        extension: Some(Extension([4, 9, 0, 0, 0, 0, 0])),
        ..RecordHeader::new(RecordKind::Data, PartitionId(3))
    };
    (header, payload)
}

fn hard_state() -> RecordHeader {
    RecordHeader {
        cluster: 0xc1a5_7e12,
        ..RecordHeader::hard_state(PartitionId(3), Generation(2), Some(NodeId(1)))
    }
}

/// Decodes the record at the start of `bytes` using only record.md. Returns its fields by name, its payload and its
/// length.
fn decode_record(bytes: &[u8]) -> (Vec<(&'static str, u64)>, Vec<u8>, usize) {
    // A header has 64 bytes, and an extension of 64 more if any flag is set. Records are padded to multiples of 64.
    let extended = read_le(bytes, 14, 1) != 0;
    let header_len = if extended { 128 } else { 64 };
    let payload_len = read_le(bytes, 8, 4) as usize;
    assert_eq!(read_le(bytes, 0, 4), u64::from(crc(&bytes[4..header_len])), "header_crc");
    assert_eq!(
        read_le(bytes, 4, 4),
        u64::from(crc(&bytes[header_len..header_len + payload_len])),
        "payload_crc"
    );
    let mut fields = vec![
        ("kind", read_le(bytes, 12, 1)),
        ("version", read_le(bytes, 13, 1)),
        ("flags", read_le(bytes, 14, 1)),
        ("partition", read_le(bytes, 16, 8)),
        ("index", read_le(bytes, 24, 8)),
        ("generation", read_le(bytes, 32, 8)),
        ("offset", read_le(bytes, 40, 8)),
        ("timestamp", read_le(bytes, 48, 8)),
        ("cluster", read_le(bytes, 56, 4)),
        ("format", read_le(bytes, 15, 1)),
        ("count", read_le(bytes, 60, 4)),
    ];
    if extended {
        fields.push(("session_id", read_le(bytes, 64, 8)));
        fields.push(("sequence", read_le(bytes, 72, 8)));
        fields.push(("prev_generation", read_le(bytes, 120, 8)));
    }
    (
        fields,
        bytes[header_len..header_len + payload_len].to_vec(),
        (header_len + payload_len).div_ceil(64) * 64,
    )
}

#[test]
fn record_matches_documented_example() {
    let (header, payload) = session_entry();
    assert_matches_example(RECORD, 0, &header.with_payload(&payload));

    let (fields, payload, len) = decode_record(&example(RECORD, 0));
    assert_eq!(len, 192);
    assert_eq!(payload, b"hello");
    assert_eq!(
        fields,
        [
            ("kind", 2),
            ("version", 2),
            ("flags", 3),
            ("partition", 3),
            ("index", 7),
            ("generation", 2),
            ("offset", 5),
            ("timestamp", 1_790_000_000_000),
            ("cluster", 0xc1a5_7e12),
            ("format", 0),
            ("count", 1),
            ("session_id", 4),
            ("sequence", 9),
            ("prev_generation", 1),
        ]
    );
    let (header, _) = RecordHeader::decode_record(&example(RECORD, 0)).unwrap();
    assert_eq!(header.session(), Some(SessionRef { session: SessionId(4), sequence: Sequence(9) }));
}

/// The record that stands in for entries whose bytes are lost (kind 74).
#[test]
fn lost_record_matches_documented_example() {
    let header = RecordHeader {
        index: Index(7),
        generation: Generation(2),
        // This kind of record stores the number of lost entries in its timestamp field.
        timestamp: ReplicatedMs(3),
        cluster: 0xc1a5_7e12,
        ..RecordHeader::new(RecordKind::Lost, PartitionId(3))
    };
    assert_matches_example(RECORD, 1, &header.with_payload(&[]));

    let (fields, payload, len) = decode_record(&example(RECORD, 1));
    assert_eq!((payload.len(), len), (0, 64));
    assert_eq!(
        fields,
        [
            ("kind", 74),
            ("version", 2),
            ("flags", 0),
            ("partition", 3),
            ("index", 7),
            ("generation", 2),
            ("offset", 0),
            ("timestamp", 3),
            ("cluster", 0xc1a5_7e12),
            ("format", 0),
            ("count", 0),
        ]
    );
    let bytes = example(RECORD, 1);
    let (decoded, payload) = RecordHeader::decode_record(&bytes).unwrap();
    assert_eq!((decoded, payload.len()), (header, 0));
}

#[test]
fn segment_header_matches_documented_example() {
    let header = SegmentHeader {
        shard: ShardId(0),
        incarnation: Incarnation(0x1122_3344_5566_7788),
        node: NodeId(1),
        segment_seq: 3,
        base: Lsn(0x80_0000),
        bytes: 0x40_0000,
        epoch: 2,
        prev_epoch_end: Lsn(0x3000),
        recycled: false,
        durable: Lsn(0x40_4000),
    };
    let mut page = [0; 4096];
    header.encode(&mut page);
    assert_matches_example(SEGMENT, 0, &page);

    let bytes = example(SEGMENT, 0);
    assert_eq!(&bytes[0..4], b"TLsg");
    assert_eq!(read_le(&bytes, 4, 4), u64::from(crc(&bytes[8..4096])));
    // The offsets of the eight-byte fields, in the order of `header` above.
    let fields: Vec<_> =
        [16, 24, 32, 40, 48, 56, 64, 80].iter().map(|offset| read_le(&bytes, *offset, 8)).collect();
    assert_eq!((read_le(&bytes, 8, 4), read_le(&bytes, 12, 4)), (3, 0), "version, shard");
    assert_eq!(fields, [0x1122_3344_5566_7788, 1, 3, 0x80_0000, 0x40_0000, 2, 0x3000, 0x40_4000]);
    assert!(bytes[72..80].iter().chain(&bytes[88..]).all(|byte| *byte == 0));
}

/// A checkpoint is stored as chunks. Its end record lists the chunks.
#[test]
fn checkpoint_end_matches_documented_example() {
    let end = CheckpointEnd {
        incarnation: Incarnation(0x1122_3344_5566_7788),
        epoch: 2,
        lsn: Lsn(0x2000),
        end_batch: Lsn(0x4000),
        bytes: 300,
        crc: 0xdead_beef,
        chunks: vec![ChunkLocation { lsn: Lsn(0x2080), len: 300 }],
    };
    assert_matches_example(CHECKPOINT, 0, &end.encode());
    assert_eq!(CheckpointEnd::decode(&example(CHECKPOINT, 0)), Ok(end));
    let bytes = example(CHECKPOINT, 0);
    // The incarnation, epoch, LSN, end batch, length, and the first chunk's LSN.
    let u64_fields: Vec<_> =
        [8, 16, 24, 32, 40, 56].iter().map(|offset| read_le(&bytes, *offset, 8)).collect();
    assert_eq!(u64_fields, [0x1122_3344_5566_7788, 2, 0x2000, 0x4000, 300, 0x2080]);
    assert_eq!(
        (read_le(&bytes, 0, 4), read_le(&bytes, 4, 4), read_le(&bytes, 64, 4)),
        (1, 1, 300),
        "version, number of chunks, length of the first chunk"
    );
}

#[test]
fn summary_matches_documented_example() {
    let header = SummaryHeader {
        incarnation: Incarnation(0x1122_3344_5566_7788),
        segment_seq: 2,
        base: Lsn(0x40_0000),
        chunk: 0,
        chunk_count: 1,
    };
    let span = SummarySpan {
        first: Index(7),
        count: 3,
        generation: Generation(2),
        offset: 0x2080,
        bytes: 192,
        record_bytes: 192,
        is_contiguous: true,
        before: Boundary { offset: Offset(5), time: ReplicatedMs(1000) },
        record_time: tidelog_types::RecordMs(1002),
    };
    let spans = [span];
    let groups = [(PartitionId(3), spans.as_slice())];
    let chunk_bytes_max = 1000;
    let chunks = encode_summary(&header, groups.into_iter(), chunk_bytes_max);
    assert_eq!(chunks.len(), 1);
    let (_, encoded) = &chunks[0];
    assert_matches_example(SUMMARY, 0, encoded);
    let mut decoded_spans = Vec::new();
    let decoded_header =
        visit_summary(&example(SUMMARY, 0), &mut |partition, span| decoded_spans.push((partition, span)));
    assert_eq!((decoded_header, decoded_spans), (Ok(header), vec![(PartitionId(3), span)]));
}

#[test]
fn batch_matches_documented_example() {
    let bytes = example(BATCH, 0);
    assert_eq!(bytes.len(), 8192);
    assert_eq!(&bytes[0..4], b"TLba");
    assert_eq!(read_le(&bytes, 4, 4), u64::from(crc(&bytes[8..128])));
    assert_eq!(
        (read_le(&bytes, 8, 2), read_le(&bytes, 10, 2), read_le(&bytes, 12, 4)),
        (1, 128, 0),
        "version, header_len, flags"
    );
    // store_id, segment_seq, epoch, lsn, batch_seq, prev_lsn, durable_lsn and checkpoint_lsn.
    let u64_fields: Vec<_> = (16..80).step_by(8).map(|offset| read_le(&bytes, offset, 8)).collect();
    assert_eq!(u64_fields, [0x1122_3344_5566_7788, 2, 2, 0x40_4000, 6, 0x40_2000, 0x40_3000, 0]);
    let u32_fields: Vec<_> = (80..104).step_by(4).map(|offset| read_le(&bytes, offset, 4)).collect();
    let total_len = u32_fields[0];
    let footer_offset = u32_fields[1] as usize;
    let record_count = u32_fields[2];
    let records_crc = u32_fields[3];
    assert_eq!((total_len, footer_offset, record_count, u32_fields[5]), (8192, 4096, 2, 0)); // the last field is reserved
    assert_eq!(read_le(&bytes, 104, 8), 1_790_000_000_123, "wall_ms");

    let mut offset = 128;
    let mut headers = Vec::new();
    let mut records = Vec::new();
    for _ in 0..record_count {
        let (fields, payload, len) = decode_record(&bytes[offset..]);
        headers.extend_from_slice(&bytes[offset..offset + 64]);
        let (_, kind) = fields[0];
        let (_, index) = fields[4];
        records.push((offset, kind, index, payload));
        offset += len;
    }
    assert_eq!(records_crc, u64::from(crc(&headers)));
    // A hard state (kind 64), whose index field holds the vote, and a data entry (kind 2).
    assert_eq!(records, [(128, 64, 1, vec![]), (192, 2, 7, b"hello".to_vec())]);

    // The footer lists the batch's own records as spans, and then *echoes* the spans of the batch before it.
    assert_eq!(&bytes[footer_offset..footer_offset + 4], b"TLfo");
    let own_spans = read_le(&bytes, footer_offset + 40, 4) as usize;
    let echo_spans = read_le(&bytes, footer_offset + 44, 4) as usize;
    let end = footer_offset + 64 + 40 * (own_spans + echo_spans);
    assert_eq!(read_le(&bytes, footer_offset + 4, 4), u64::from(crc(&bytes[footer_offset + 8..end])));
    assert_eq!(read_le(&bytes, footer_offset + 8, 8), 0x1122_3344_5566_7788, "store_id");
    assert_eq!(
        (
            read_le(&bytes, footer_offset + 16, 8),
            read_le(&bytes, footer_offset + 24, 8),
            read_le(&bytes, footer_offset + 32, 8)
        ),
        (2, 0x40_4000, 6),
        "segment_seq, lsn, batch_seq"
    );
    assert_eq!(read_le(&bytes, footer_offset + 48, 8), 5, "echo_batch_seq");
    assert_eq!(read_le(&bytes, footer_offset + 56, 4), read_le(&bytes, 4, 4), "header_crc");
    // Returns a span as ([partition, generation, index], count, offset in the batch, kind).
    let span = |n: usize| {
        let offset = footer_offset + 64 + 40 * n;
        let u64_fields: Vec<_> =
            [0, 8, 16].iter().map(|field_offset| read_le(&bytes, offset + field_offset, 8)).collect();
        (
            u64_fields,
            read_le(&bytes, offset + 24, 4),
            read_le(&bytes, offset + 28, 4),
            read_le(&bytes, offset + 32, 1),
        )
    };
    assert_eq!((own_spans, echo_spans), (2, 1));
    assert_eq!(span(0), (vec![3, 2, 1], 1, 128, 64), "own: the hard state");
    assert_eq!(span(1), (vec![3, 2, 7], 1, 192, 2), "own: the entry");
    assert_eq!(span(2), (vec![3, 1, 6], 1, 128, 2), "echo: the entry of the batch before");
    assert!(bytes[end..].iter().all(|byte| *byte == 0));

    // The crate's own decoder reads the same values.
    let header = BatchHeader::decode(&bytes).unwrap();
    let footer = Footer::decode(&bytes[header.footer_offset as usize..]).unwrap();
    assert_eq!((header.lsn, footer.lsn, footer.current.len()), (Lsn(0x40_4000), header.lsn, 2));
    assert_eq!(hard_state().with_payload(&[]), bytes[128..192]);
}
