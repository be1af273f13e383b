//! Tests of the record encoding. A record has a header of 64 bytes, an optional *extension* of 64 more, a payload, and
//! padding up to a multiple of 64 bytes. The extension holds seven numbers whose meaning depends on the record's kind,
//! and the generation of the previous entry if that differs.

use super::*;
use proptest::prelude::*;

fn sample_header() -> RecordHeader {
    RecordHeader {
        index: Index(17),
        generation: Generation(2),
        prev_generation: Generation(1),
        timestamp: ReplicatedMs(1_700_000_000_000),
        cluster: 0xdead_beef,
        payload_len: 5,
        payload_crc: crc32c::crc32c(b"hello"),
        // Session 9, sequence number 4.
        extension: Some(Extension([9, 4, 0, 0, 0, 0, 0])),
        offset: Offset(40),
        ..RecordHeader::new(RecordKind::Data, PartitionId(3))
    }
}

/// The sample record, with the payload "hello" after its header and extension.
fn encoded_sample() -> Vec<u8> {
    let header = sample_header();
    let mut bytes = vec![0; header.record_bytes()];
    header.encode(&mut bytes);
    bytes[128..133].copy_from_slice(b"hello");
    bytes
}

#[test]
fn record_round_trips() {
    let bytes = encoded_sample();
    assert_eq!(bytes.len(), 192);
    let (header, payload) = RecordHeader::decode_record(&bytes).unwrap();
    assert_eq!((header, payload), (sample_header(), &b"hello"[..]));
    let rebuilt =
        RecordHeader { payload_len: 5, ..RecordHeader::of_meta(&header.meta(), PartitionId(3), 0xdead_beef) };
    assert_eq!(rebuilt, header);
}

/// A control entry changes the state of a log (its sessions, its start, its settings and so on). It stores its
/// arguments in the extension.
#[test]
fn control_entries_round_trip_through_extension() {
    let key = SessionKey(1 << 124 | 7);
    let name = "x".repeat(40).parse::<crate::CursorName>().unwrap().pack();
    // Retention by age, retention by size, quota, maximum record size, and flags.
    let settings = LogSettings::from_words([1, 2, 3, 4, 1]).unwrap();
    for control in [
        Control::Session {
            key,
            expiry_ms: 3_600_000,
            terms: SessionTerms::random(8),
            evicts: Some(SessionId(4)),
        },
        Control::SessionClose(SessionId(5)),
        Control::ClearAlarm,
        Control::Skip { first: Index(3), last: Index(4) },
        Control::AcquireWriter { key, expiry_ms: 1, token: u64::MAX, window: 9 },
        Control::LogStart { index: Index(71), offset: Offset(900), prefix: crate::Prefix::None },
        Control::Seal,
        Control::Import(Import::Gap { end: Offset(7) }),
        Control::Import(Import::SnapshotStart { end: Offset(7), chunks: 2 }),
        Control::Import(Import::SnapshotChunk { number: 1 }),
        Control::Delete,
        Control::Settings { version: 1 << 48, settings },
        Control::Cursor { name, offset: Some(Offset::ZERO), expiry_ms: 5, token: 6 },
        Control::Cursor { name, offset: None, expiry_ms: 0, token: 0 },
    ] {
        let kind = control.kind().unwrap();
        let meta = EntryMeta { control, record_bytes: 128, ..RecordHeader::new(kind, PartitionId(3)).meta() };
        let mut bytes = [0; 2 * HEADER_BYTES];
        RecordHeader::of_meta(&meta, PartitionId(3), 0).encode(&mut bytes);
        assert_eq!(RecordHeader::decode(&bytes).unwrap().meta(), meta);
    }
}

#[test]
fn only_first_entry_of_generation_stores_prev_generation() {
    let first_of_generation = RecordHeader { extension: None, ..sample_header() };
    let later_entry = RecordHeader { prev_generation: first_of_generation.generation, ..first_of_generation };
    assert_eq!((first_of_generation.header_bytes(), later_entry.header_bytes()), (128, 64));
}

#[test]
fn decode_detects_every_bit_flip() {
    let intact = encoded_sample();
    for bit in 0..intact.len() * 8 {
        let mut corrupt = intact.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert!(RecordHeader::decode_record(&corrupt).is_err(), "bit {bit}");
    }
}

#[test]
fn record_iterator_stops_at_first_error() {
    let mut bytes = encoded_sample();
    bytes.extend(encoded_sample());
    bytes.extend(encoded_sample());
    // Corrupt the payload of the second record.
    bytes[192 + 130] ^= 1;
    let results: Vec<_> = records(&bytes).collect();
    assert_eq!(results.len(), 2);
    assert!(results[0].is_ok());
    assert!(matches!(results[1], Err(RecordError::PayloadChecksum { .. })));
}

proptest! {
    #[test]
    fn decode_never_panics_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        let _ = RecordHeader::decode_record(&bytes);
    }

    #[test]
    fn arbitrary_header_round_trips(partition: u64, index: u64, generation: u64, prev_generation: Option<u64>, timestamp: u64, cluster: u32, payload_len in 0u32..(2 << 20), crc: u32, has_extension: bool, first_word: u64, second_word: u64) {
        let header = RecordHeader {
            index: Index(index), generation: Generation(generation), prev_generation: Generation(prev_generation.unwrap_or(generation)),
            timestamp: ReplicatedMs(timestamp), cluster, payload_len, payload_crc: crc,
            extension: has_extension.then_some(Extension([first_word, second_word, 0, 0, 0, 0, first_word])),
            offset: Offset(second_word), batch: BatchHead::framed(crc),
            ..RecordHeader::new(RecordKind::Data, PartitionId(partition))
        };
        let mut bytes = [0u8; 128];
        header.encode(&mut bytes);
        prop_assert_eq!(RecordHeader::decode(&bytes[..header.header_bytes()]), Ok(header));
    }
}

#[test]
fn fence_preserves_all_resource_id_bits() {
    let fence = Fence { resource: ResourceId::named(5 << 64), token: 9 };
    let meta = EntryMeta { fence: Some(fence), ..RecordHeader::new(RecordKind::Data, PartitionId(1)).meta() };
    let mut bytes = [0; 2 * HEADER_BYTES];
    RecordHeader::of_meta(&meta, PartitionId(1), 0).encode(&mut bytes);
    // The low half of the id, its high half (whose top bit marks a named resource), and the token.
    assert_eq!(bytes[80..104], *[0, 1 << 63 | 5, 9].map(u64::to_le_bytes).as_flattened());
    assert_eq!(RecordHeader::decode(&bytes).unwrap().fence(), Some(fence));
}

/// A `TrustedHeader` reads the fields of an already verified record without validating them again.
#[test]
fn trusted_header_agrees_with_decoder() {
    // The entry has generation 5, so the header is extended for a previous generation of 4, for the numbers, or for
    // both.
    for (prev_generation, extension) in
        [(5, None), (4, None), (5, Some(Extension([1; 7]))), (4, Some(Extension([1; 7])))]
    {
        let partition = PartitionId(3);
        let position = Position::new(Index(9), Generation(5));
        let header = RecordHeader {
            index: position.index,
            generation: position.generation,
            prev_generation: Generation(prev_generation),
            extension,
            ..RecordHeader::new(RecordKind::Data, partition)
        };
        let record = header.with_payload(b"hello");
        let trusted = TrustedHeader::at(&record).unwrap();
        assert_eq!((&record[trusted.payload()], trusted.record_bytes()), (&b"hello"[..], record.len()));
        assert_eq!(trusted.prev_generation(), Some(RecordHeader::decode(&record).unwrap().prev_generation));
        assert!(trusted.is_entry_at(partition, position) && !trusted.is_entry_at(PartitionId(4), position));
        let control_record = RecordHeader { kind: RecordKind::HardState, ..header }.with_payload(b"");
        assert!(!TrustedHeader::at(&control_record).unwrap().is_entry_at(partition, position));
    }
}
