use super::*;
use proptest::prelude::*;

fn sample() -> RecordHeader {
    RecordHeader {
        index: Index(17),
        generation: Generation(2),
        prev_generation: Generation(1),
        timestamp: ReplicatedMs(1_700_000_000_000),
        cluster: 0xdead_beef,
        payload_len: 5,
        payload_crc: crc32c::crc32c(b"hello"),
        extension: Some(Extension { a: 9, b: 4, ..Extension::default() }),
        ..RecordHeader::new(RecordKind::Data, PartitionId(3))
    }
}

fn encoded() -> Vec<u8> {
    let header = sample();
    let mut bytes = vec![0; header.record_bytes()];
    header.encode(&mut bytes);
    bytes[128..133].copy_from_slice(b"hello");
    bytes
}

#[test]
fn round_trip() {
    let bytes = encoded();
    assert_eq!(bytes.len(), 192);
    let (header, payload) = RecordHeader::decode_record(&bytes).unwrap();
    assert_eq!((header, payload), (sample(), &b"hello"[..]));
    let again =
        RecordHeader { payload_len: 5, ..RecordHeader::of_meta(&header.meta(), PartitionId(3), 0xdead_beef) };
    assert_eq!(again, header);
}

#[test]
fn a_log_start_carries_its_first_index() {
    let header = RecordHeader {
        index: Index(90),
        generation: Generation(2),
        prev_generation: Generation(2),
        extension: Some(Extension { a: 71, ..Extension::default() }),
        ..RecordHeader::new(RecordKind::LogStart, PartitionId(3))
    };
    let meta = header.meta();
    assert_eq!((meta.log_start, meta.session, meta.session_key), (Some(Index(71)), None, None));
    assert_eq!(RecordHeader::of_meta(&meta, PartitionId(3), 0), header);
}

#[test]
fn a_session_opening_carries_its_key_and_its_expiry() {
    let extension = Extension { a: 7, b: 1 << 60, fence_resource: [3_600_000, 0], ..Extension::default() };
    let header = RecordHeader {
        index: Index(90),
        extension: Some(extension),
        ..RecordHeader::new(RecordKind::SessionOpen, PartitionId(3))
    };
    let meta = header.meta();
    assert_eq!(meta.session_key, Some(SessionKey(1 << 124 | 7)));
    assert_eq!(meta.session_expiry_ms, 3_600_000);
    assert_eq!(RecordHeader::of_meta(&meta, PartitionId(3), 0), header);
}

#[test]
fn every_flipped_bit_is_noticed() {
    let good = encoded();
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(RecordHeader::decode_record(&bad).is_err(), "bit {bit}");
    }
}

#[test]
fn a_walk_ends_at_the_first_error() {
    let mut bytes = encoded();
    bytes.extend(encoded());
    bytes.extend(encoded());
    bytes[192 + 130] ^= 1;
    let walked: Vec<_> = records(&bytes).collect();
    assert_eq!(walked.len(), 2);
    assert!(walked[0].is_ok());
    assert!(matches!(walked[1], Err(RecordError::PayloadChecksum { .. })));
}

proptest! {
    #[test]
    fn any_bytes_give_a_verdict(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        let _ = RecordHeader::decode_record(&bytes);
    }

    #[test]
    fn any_header_comes_back(partition: u64, index: u64, generation: u64, prev: u64, ts: u64, cluster: u32, len in 0u32..(2 << 20), crc: u32, ext: bool, a: u64, b: u64) {
        let header = RecordHeader {
            index: Index(index), generation: Generation(generation), prev_generation: Generation(prev),
            timestamp: ReplicatedMs(ts), cluster, payload_len: len, payload_crc: crc,
            extension: ext.then_some(Extension { a, b, ..Extension::default() }),
            ..RecordHeader::new(RecordKind::Data, PartitionId(partition))
        };
        let mut bytes = [0u8; 128];
        header.encode(&mut bytes);
        prop_assert_eq!(RecordHeader::decode(&bytes[..header.head_bytes()]), Ok(header));
    }
}

#[test]
fn a_fence_has_all_bits_of_its_resource() {
    let fence = Fence { resource: ResourceId::named(5 << 64), token: 9 };
    let meta = EntryMeta { fence: Some(fence), ..RecordHeader::new(RecordKind::Data, PartitionId(1)).meta() };
    let mut bytes = [0; 2 * HEADER_BYTES];
    RecordHeader::of_meta(&meta, PartitionId(1), 0).encode(&mut bytes);
    assert_eq!(bytes[80..104], *[0, 1 << 63 | 5, 9].map(u64::to_le_bytes).as_flattened());
    assert_eq!(RecordHeader::decode(&bytes).unwrap().fence(), Some(fence));
}
