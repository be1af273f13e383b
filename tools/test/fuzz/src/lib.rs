//! The fuzz targets. Each target decodes its input unchanged, and again with a corrected checksum, so that the fuzzer
//! also reaches the code after the checksum check. A decoded value must re-encode to the same bytes.
//!
//! A decoder fails its target if it panics, overflows, or accepts bytes that the encoder would not write.

mod connection;
mod kafka;
mod kafka_login;
mod tls;

pub use connection::peer_hello;

use bytes::Bytes;
use tidelog::config::Config;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::identity::{Identity, IdentityFile};
use tidelog::internal::snapshot::{CHUNK_HEADER_BYTES, SnapshotVerifier, VerifiedPart};
use tidelog::internal::wal_epochs::PeerEpochs;
use tidelog_consensus::{Reconfiguration, RestoredState, SnapshotPoint};
use tidelog_metadata::{Command, Core, Outcome, Query, QueryResponse, RESPONSE_BYTES_MAX};
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record::{Control, HEADER_BYTES};
use tidelog_types::{Generation, Index, NodeId, Position, PrincipalId, RecordHeader, u32_at};
use tidelog_wal::format::{BATCH_HEADER_BYTES, BatchHeader, Footer, SegmentHeader, footer_bytes};
use tidelog_wal::format::{CheckpointEnd, encode_summary, visit_summary};

/// A target's name, its function, and its relative cost: the number of rounds of `replay` that one execution counts
/// for.
pub type Target = (&'static str, fn(&[u8]), usize);

/// All targets.
pub const TARGETS: &[Target] = &[
    ("frame", frame, 1),
    ("record", record, 1),
    ("batch_header", batch_header, 1),
    ("footer", footer, 1),
    ("segment_header", segment_header, 1),
    ("identity", identity, 1),
    ("config", config, 1),
    ("checkpoint", checkpoint, 1),
    ("summary", summary, 1),
    ("snapshot", snapshot, 1),
    ("peer_files", peer_files, 1),
    ("consistent_core", consistent_core, 10),
    ("client_connection", connection::client_connection, 30),
    ("peer_connection", connection::peer_connection, 10),
    ("tls", tls::tls, 30),
    ("kafka_message", kafka::message, 10),
    ("kafka_batch", kafka::batch, 1),
    ("kafka_login", kafka_login::login, 30),
];

/// Returns `data` with the CRC of the range `checksummed` written at `crc_offset`, or `None` if `data` is too short.
fn with_valid_crc(data: &[u8], crc_offset: usize, checksummed: std::ops::Range<usize>) -> Option<Vec<u8>> {
    let mut bytes = data.to_vec();
    let crc = crc32c::crc32c(bytes.get(checksummed)?);
    bytes.get_mut(crc_offset..crc_offset + 4)?.copy_from_slice(&crc.to_le_bytes());
    Some(bytes)
}

fn decode_raw_and_with_valid_crc(
    data: &[u8],
    crc_offset: usize,
    checksummed: std::ops::Range<usize>,
    decode: impl Fn(&[u8]),
) {
    decode(data);
    if let Some(corrected) = with_valid_crc(data, crc_offset, checksummed) {
        decode(&corrected);
    }
}

/// Corrects the checksums in a sequence of frames: those of each header, of the metadata and of a request's payload.
fn fix_frame_checksums(data: &[u8]) -> Vec<u8> {
    use FrameKind::*;
    let mut bytes = data.to_vec();
    let mut unparsed = &mut bytes[..];
    while let Some(header_bytes) = unparsed.split_off_mut(..wire::HEADER_BYTES) {
        let crc = crc32c::crc32c(&header_bytes[4..]);
        header_bytes[..4].copy_from_slice(&crc.to_le_bytes());
        let Ok(Some(mut header)) = FrameHeader::decode(header_bytes) else { break };
        let Some(body) = unparsed.split_off_mut(..header.frame_bytes() - header_bytes.len()) else { break };
        let (meta, payload) = body.split_at_mut(header.meta_padded());
        let mut payload = &mut payload[..header.payload_len as usize];
        let envelope = match header.kind {
            Hello => &mut meta[..header.meta_len as usize],
            Admin => &mut *payload,
            _ => &mut [],
        };
        if let Some((crc, checksummed)) = envelope.split_first_chunk_mut() {
            *crc = crc32c::crc32c(checksummed).to_le_bytes();
        }
        header.meta_crc = crc32c::crc32c(meta);
        if matches!(header.kind, Read | Query)
            && let Some(policy) = payload.split_off_mut(..64)
        {
            // The payload begins with a 64-byte wait policy, which has its own checksum at byte 56.
            let crc = crc32c::crc32c(&policy[..56]);
            policy[56..60].copy_from_slice(&crc.to_le_bytes());
        }
        if matches!(header.kind, AppendRequest | AppendIf | AppendCoalesced | Command | Operate | Query) {
            // The low 32 bits of this field are the payload's checksum.
            header.fields[4] = header.fields[4] >> 32 << 32 | u64::from(crc32c::crc32c(payload));
        }
        header_bytes.copy_from_slice(&header.encode());
    }
    bytes
}

/// Decodes a wire frame's header, then runs all body decoders regardless of the frame's kind.
pub fn frame(data: &[u8]) {
    [data, &fix_frame_checksums(data)].into_iter().for_each(|data| {
        let Ok(Some(header)) = FrameHeader::decode(data) else { return };
        assert_eq!(header.encode(), data[..wire::HEADER_BYTES]);
        let unparsed = &data[wire::HEADER_BYTES..];
        let meta_padded = unparsed.get(..header.meta_padded()).unwrap_or(unparsed);
        let _ = header.check_meta(meta_padded);
        let meta = meta_padded.get(..header.meta_len as usize).unwrap_or(meta_padded);
        let payload = Bytes::copy_from_slice(unparsed.get(header.meta_padded()..).unwrap_or_default());
        let payload = payload.slice(..payload.len().min(header.payload_len as usize));
        let _ = wire::decode_request(&header, meta, payload.clone());
        let _ = wire::decode_records(&header, meta, payload.clone());
        let _ = wire::decode_status(&header, meta);
        wire::decode_appends(meta, payload.clone()).for_each(drop);
        let _ = wire::decode_fetched(meta);
        let _ = wire::FragmentHeader::decode(&header);
        let _ = wire::decode_shard_heartbeat(&header, meta);
        let _ = wire::decode_client_hello(&header, meta);
        let _ = wire::PeerHello::decode(&header, meta);
        let _ = wire::ServerHello::decode(&header, meta);
        let _ = wire::Rejection::decode(&header, meta);
        wire::decode_messages(meta).for_each(drop);
        wire::decode_responses(meta).for_each(drop);
        tidelog_types::record::records(&payload).for_each(drop);
    });
}

/// Fuzzes a record: its header, its header extension, and the batch in its payload.
pub fn record(data: &[u8]) {
    // Byte 14 has the flags. If either of its two lowest bits is set, an extension follows the header.
    let extended = data.get(14).is_some_and(|flags| flags & 3 != 0);
    let header_len = if extended { 2 * HEADER_BYTES } else { HEADER_BYTES };
    decode_raw_and_with_valid_crc(data, 0, 4..header_len, |data| {
        let _ = RecordHeader::decode_record(data);
        let Ok(header) = RecordHeader::decode(data) else { return };
        let mut reencoded = vec![0; header.header_bytes()];
        header.encode(&mut reencoded);
        assert_eq!(reencoded, data[..reencoded.len()]);
        let _ = (header.meta(), header.offsets(), header.record_bytes());
        let control = header.control();
        assert_eq!(
            control
                .extension()
                .and_then(|extension| Control::decode(header.kind, &extension))
                .unwrap_or_default(),
            control
        );
        let payload = &data[reencoded.len()..];
        let payload = payload.get(..header.payload_len as usize).unwrap_or(payload);
        let record_count = header.batch.records(payload).count();
        assert!(header.batch.check(payload).is_err() || record_count == header.batch.count as usize);
    });
}

/// Fuzzes the header of a WAL batch.
pub fn batch_header(data: &[u8]) {
    decode_raw_and_with_valid_crc(data, 4, 8..BATCH_HEADER_BYTES, |data| {
        let Ok(header) = BatchHeader::decode(data) else { return };
        let mut reencoded = [0; BATCH_HEADER_BYTES];
        assert_eq!(header.encode(&mut reencoded), header.crc);
        assert_eq!(reencoded, data[..reencoded.len()]);
    });
}

/// Fuzzes the footer of a WAL batch.
pub fn footer(data: &[u8]) {
    let read_count = |offset: usize| {
        data.get(offset..).and_then(<[u8]>::first_chunk).map_or(0, |b| u32::from_le_bytes(*b) as usize)
    };
    // The footer counts the spans of its own batch at byte 40, and those of its echo at byte 44.
    let spans = read_count(40).saturating_add(read_count(44)).min(data.len());
    decode_raw_and_with_valid_crc(data, 4, 8..footer_bytes(spans), |data| {
        let Ok(footer) = Footer::decode(data) else { return };
        let mut reencoded = Vec::new();
        footer.encode(&footer.current, &footer.echo, &mut reencoded);
        assert_eq!(reencoded, data[..reencoded.len()]);
        footer.current.iter().chain(&footer.echo).for_each(|span| {
            let _ = span.last();
        });
    });
}

/// Fuzzes a segment header, both as one page and as the two copies that a segment stores.
pub fn segment_header(data: &[u8]) {
    decode_raw_and_with_valid_crc(data, 4, 8..PAGE_BYTES, |data| {
        let _ = SegmentHeader::decode_either(data);
        let Ok(header) = SegmentHeader::decode(data) else { return };
        let mut reencoded = Box::new([0; PAGE_BYTES]);
        header.encode(&mut reencoded);
        assert_eq!(SegmentHeader::decode(&reencoded[..]), Ok(header));
        assert!(header.start() < header.end());
    });
}

/// Fuzzes the identity file, decoding the input both as a single page and as a file of two pages.
pub fn identity(data: &[u8]) {
    decode_raw_and_with_valid_crc(data, 8, 12..data.len().max(12), |data| {
        let _ = IdentityFile::decode(data);
        let Ok(identity) = Identity::decode(data) else { return };
        assert_eq!(Identity::decode(&identity.encode()), Ok(identity.clone()));
        assert_eq!(
            IdentityFile::decode(&identity.encode_file()),
            Ok(IdentityFile { identity, corruption: None })
        );
    });
}

/// Fuzzes a checkpoint's end record, the replica state that a checkpoint stores, and two payloads that share parts of
/// that encoding: a snapshot point and a membership change.
pub fn checkpoint(data: &[u8]) {
    if let Ok(end) = CheckpointEnd::decode(data) {
        assert_eq!(end.encode(), data);
    }
    if let Ok(replica) = RestoredState::load(data) {
        let mut saved = Vec::new();
        replica.save(&mut saved);
        assert_eq!(RestoredState::load(&saved).map(|decoded| decoded.last()), Ok(replica.last()));
    }
    if let Ok(snapshot_point) = SnapshotPoint::decode(data) {
        assert_eq!(
            SnapshotPoint::decode(&snapshot_point.encode()).map(|decoded| decoded.encode()),
            Ok(snapshot_point.encode())
        );
    }
    if let Ok(change) = Reconfiguration::decode(data) {
        assert_eq!(Reconfiguration::decode(&change.encode()), Ok(change));
    }
}

/// Fuzzes one chunk of a segment summary.
pub fn summary(data: &[u8]) {
    let mut spans = Vec::new();
    let mut decoded_spans = Vec::new();
    let Ok(header) = visit_summary(data, &mut |partition, span| spans.push((partition, [span]))) else {
        return;
    };
    for (_, chunk) in
        encode_summary(&header, spans.iter().map(|(partition, span)| (*partition, &span[..])), 512)
    {
        visit_summary(&chunk, &mut |partition, span| decoded_spans.push((partition, [span])))
            .expect("an encoded chunk can be decoded");
    }
    assert_eq!(decoded_spans, spans);
}

/// Fuzzes a snapshot file. Every 64 bytes of the input become the start of a zero-padded page, and a shorter remainder
/// becomes a truncated page.
pub fn snapshot(data: &[u8]) {
    let (page_prefixes, truncated_page) = data.as_chunks::<64>();
    let pages: Vec<_> = page_prefixes
        .iter()
        .flat_map(|prefix| [&prefix[..], &[0; PAGE_BYTES - 64]])
        .chain([truncated_page])
        .collect();
    let file = pages.concat();
    let mut verifier = SnapshotVerifier::default();
    let mut payload_bytes = 0;
    loop {
        let unparsed = &file[verifier.offset() as usize..];
        let _ = verifier.clone().verify_next(unparsed);
        // A chunk begins with this magic number, and has the length of its payload at byte 20.
        let is_chunk = unparsed.starts_with(b"TDSC") && unparsed.len() >= CHUNK_HEADER_BYTES;
        let end = if is_chunk { CHUNK_HEADER_BYTES + u32_at(unparsed, 20) as usize } else { PAGE_BYTES };
        match verifier.verify_next(&with_valid_crc(unparsed, 4, 8..end).unwrap_or_default()) {
            Ok(VerifiedPart::Header(_)) => {}
            Ok(VerifiedPart::Chunk(_, payload)) => payload_bytes += payload.len() as u64,
            Ok(VerifiedPart::End(totals)) => {
                return assert_eq!(totals.meta_bytes + totals.state_bytes, payload_bytes);
            }
            Err(_) => return,
        }
    }
}

/// Fuzzes the `peers` and `addresses` files.
pub fn peer_files(data: &[u8]) {
    let file = [data, &[0; PAGE_BYTES]].concat();
    decode_raw_and_with_valid_crc(&file, 8, 12..file.len(), |file| {
        let Some(peers) = PeerEpochs::decode(file) else { return };
        assert_eq!(PeerEpochs::decode(&peers.encode()), Some(peers));
    });
    decode_raw_and_with_valid_crc(&file, 8, 12..file.len(), |file| {
        let Some(address_book) = AddressBook::default().with_file(file) else { return };
        assert_eq!(AddressBook::default().with_file(&address_book.encode()), Some(address_book));
    });
}

/// Applies the input as a log of the consistent core. Each entry has an event byte, a length byte and a payload, which
/// is also used as a query. A node that restarts from snapshots must agree with a node that never restarts. The entire
/// input is also decoded as a snapshot. The two highest bits of the event byte select the author: none, or the client
/// `a` or `b`.
pub fn consistent_core(data: &[u8]) {
    let bootstrap = || Core::bootstrap(vec![[1, 2, 3].map(NodeId).to_vec(); 2], 3);
    let _ = (QueryResponse::decode(data), Outcome::decode(data));
    let _ = bootstrap().restore(&mut &data[..]);
    let mut never_restarted = bootstrap();
    let mut restarted = bootstrap();
    let mut unparsed = data;
    let mut position = Position::new(Index(0), Generation(1));
    while let [event, length, after_header @ ..] = unparsed {
        let (bytes, after_entry) = after_header.split_at(after_header.len().min(usize::from(*length)));
        let author = [None, Some("a"), Some("b"), None][usize::from(event >> 6)];
        let mut payload = Command::with_author(bytes, author.map_or(PrincipalId::NONE, PrincipalId::of));
        (unparsed, position.index) = (after_entry, position.index.next());
        match event % 8 {
            // An election.
            1 => position.generation.0 += 1,
            // A forced recovery from a lost quorum, which skips many generations.
            2 => position.generation.0 += 1 << 16,
            3 => payload = Command::Assign(never_restarted.assignments()).encode(),
            // A restart from a snapshot.
            4 => {
                let mut saved = std::mem::replace(&mut restarted, bootstrap()).save();
                restarted.restore(&mut saved).expect("a saved state can be restored");
            }
            _ => {}
        }
        let mut result = Vec::new();
        never_restarted.apply(position, &payload).encode(&mut result);
        assert_eq!(Outcome::decode(&result), Some(restarted.apply(position, &payload)));
        if let Some(query) = Query::decode(bytes) {
            let response = never_restarted.query(&query).map(|response| response.encode());
            assert!(response.as_ref().is_none_or(|response| response.len() <= RESPONSE_BYTES_MAX));
            assert_eq!(
                response.and_then(|response| QueryResponse::decode(&response)),
                restarted.query(&query)
            );
        }
    }
    assert_eq!(never_restarted, restarted);
}

/// Parses a configuration. An accepted one must survive a round trip through TOML.
pub fn config(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match Config::parse(text, "fuzz.toml") {
        Ok(config) => {
            let written = config.to_toml();
            let reparsed = Config::parse(&written, "again.toml").expect("a written configuration parses");
            assert_eq!(lines_without_comments(&reparsed.to_toml()), lines_without_comments(&written));
        }
        Err(error) => drop(error.to_string()),
    }
}

/// Returns the lines without their trailing comments, which say where each value comes from.
fn lines_without_comments(text: &str) -> Vec<&str> {
    text.lines().map(|line| line.rsplit_once(" # ").map_or(line, |(value, _)| value)).collect()
}
