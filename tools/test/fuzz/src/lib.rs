//! The fuzz targets. Each decodes its input as it is, and again with a corrected checksum, so that the fields behind
//! the checksum are reached too. A decoded value must encode to the same bytes again.
//!
//! A decoder fails its target if it panics, overflows, or accepts bytes that the encoder would not write.

mod connection;
mod kafka;
mod tls;

pub use connection::peer_hello;

use bytes::Bytes;
use tidelog::config::Config;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::identity::{Identity, IdentityFile};
use tidelog::internal::openings::PeerOpenings;
use tidelog::internal::snapshot::{CHUNK_HEAD_BYTES, SnapshotVerifier, VerifiedPiece};
use tidelog_consensus::{Base, Reconfiguration, RestoredState};
use tidelog_metadata::{ANSWER_BYTES_MAX, Answer, Command, Core, Outcome, Query};
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record::{Control, HEADER_BYTES};
use tidelog_types::{Generation, Index, NodeId, Position, PrincipalId, RecordHeader, u32_at};
use tidelog_wal::format::{BATCH_HEADER_BYTES, BatchHeader, Footer, SegmentHeader, footer_bytes};
use tidelog_wal::format::{CheckpointEnd, encode_summary, visit_summary};

/// A target's name, its function, and the number of rounds of `replay` that one of its executions counts for.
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
];

/// Returns `data` with the checksum of `covered` written at `at`, or `None` if `data` is too short.
fn mended(data: &[u8], at: usize, covered: std::ops::Range<usize>) -> Option<Vec<u8>> {
    let mut bytes = data.to_vec();
    let crc = crc32c::crc32c(bytes.get(covered)?);
    bytes.get_mut(at..at + 4)?.copy_from_slice(&crc.to_le_bytes());
    Some(bytes)
}

fn both(data: &[u8], at: usize, covered: std::ops::Range<usize>, decode: impl Fn(&[u8])) {
    decode(data);
    if let Some(mended) = mended(data, at, covered) {
        decode(&mended);
    }
}

/// Corrects the checksums of consecutive frames: those of the header, of the metadata and of a request's payload.
fn mend_frames(data: &[u8]) -> Vec<u8> {
    use FrameKind::*;
    let mut bytes = data.to_vec();
    let mut rest = &mut bytes[..];
    while let Some(head) = rest.split_off_mut(..wire::HEADER_BYTES) {
        let crc = crc32c::crc32c(&head[4..]);
        head[..4].copy_from_slice(&crc.to_le_bytes());
        let Ok(Some(mut header)) = FrameHeader::decode(head) else { break };
        let Some(body) = rest.split_off_mut(..header.frame_bytes() - head.len()) else { break };
        let (meta, payload) = body.split_at_mut(header.meta_padded());
        let mut payload = &mut payload[..header.payload_len as usize];
        let envelope = match header.kind {
            Hello => &mut meta[..header.meta_len as usize],
            Admin => &mut *payload,
            _ => &mut [],
        };
        if let Some((crc, covered)) = envelope.split_first_chunk_mut() {
            *crc = crc32c::crc32c(covered).to_le_bytes();
        }
        header.meta_crc = crc32c::crc32c(meta);
        if matches!(header.kind, Read | Query)
            && let Some(policy) = payload.split_off_mut(..64)
        {
            let crc = crc32c::crc32c(&policy[..56]);
            policy[56..60].copy_from_slice(&crc.to_le_bytes());
        }
        if matches!(header.kind, AppendRequest | AppendIf | AppendRun | Command | Operate | Query) {
            header.fields[4] = header.fields[4] >> 32 << 32 | u64::from(crc32c::crc32c(payload));
        }
        head.copy_from_slice(&header.encode());
    }
    bytes
}

/// Decodes a wire frame's header, then runs all body decoders regardless of the frame's kind.
pub fn frame(data: &[u8]) {
    [data, &mend_frames(data)].into_iter().for_each(|data| {
        let Ok(Some(header)) = FrameHeader::decode(data) else { return };
        assert_eq!(header.encode(), data[..wire::HEADER_BYTES]);
        let rest = &data[wire::HEADER_BYTES..];
        let meta_padded = rest.get(..header.meta_padded()).unwrap_or(rest);
        let _ = header.check_meta(meta_padded);
        let meta = meta_padded.get(..header.meta_len as usize).unwrap_or(meta_padded);
        let payload = Bytes::copy_from_slice(rest.get(header.meta_padded()..).unwrap_or_default());
        let payload = payload.slice(..payload.len().min(header.payload_len as usize));
        let _ = wire::decode_request(&header, meta, payload.clone());
        let _ = wire::decode_records(&header, meta, payload.clone());
        let _ = wire::decode_status(&header, meta);
        wire::decode_appends(meta, payload.clone()).for_each(drop);
        let _ = wire::decode_fetched(meta);
        let _ = wire::decode_shard_heartbeat(&header, meta);
        let _ = wire::decode_client_hello(&header, meta);
        let _ = wire::PeerHello::decode(&header, meta);
        let _ = wire::ServerHello::decode(&header, meta);
        let _ = wire::Refusal::decode(&header, meta);
        wire::decode_messages(meta).for_each(drop);
        wire::answers(meta).for_each(drop);
        tidelog_types::record::records(&payload).for_each(drop);
    });
}

/// A record: header, extension, and the batch in its payload.
pub fn record(data: &[u8]) {
    let extended = data.get(14).is_some_and(|flags| flags & 3 != 0);
    let head = if extended { 2 * HEADER_BYTES } else { HEADER_BYTES };
    both(data, 0, 4..head, |data| {
        let _ = RecordHeader::decode_record(data);
        let Ok(header) = RecordHeader::decode(data) else { return };
        let mut again = vec![0; header.head_bytes()];
        header.encode(&mut again);
        assert_eq!(again, data[..again.len()]);
        let _ = (header.meta(), header.offsets(), header.record_bytes());
        let control = header.control();
        assert_eq!(
            control.extension().and_then(|again| Control::decode(header.kind, &again)).unwrap_or_default(),
            control
        );
        let payload = &data[again.len()..];
        let payload = payload.get(..header.payload_len as usize).unwrap_or(payload);
        let found = header.batch.records(payload).count();
        assert!(header.batch.check(payload).is_err() || found == header.batch.count as usize);
    });
}

/// A batch's header.
pub fn batch_header(data: &[u8]) {
    both(data, 4, 8..BATCH_HEADER_BYTES, |data| {
        let Ok(header) = BatchHeader::decode(data) else { return };
        let mut again = [0; BATCH_HEADER_BYTES];
        assert_eq!(header.encode(&mut again), header.crc);
        assert_eq!(again, data[..again.len()]);
    });
}

/// A batch's footer.
pub fn footer(data: &[u8]) {
    let count = |at: usize| {
        data.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |b| u32::from_le_bytes(*b) as usize)
    };
    let spans = count(40).saturating_add(count(44)).min(data.len());
    both(data, 4, 8..footer_bytes(spans), |data| {
        let Ok(footer) = Footer::decode(data) else { return };
        let mut again = Vec::new();
        footer.encode(&footer.own, &footer.echo, &mut again);
        assert_eq!(again, data[..again.len()]);
        footer.own.iter().chain(&footer.echo).for_each(|span| {
            let _ = span.last();
        });
    });
}

/// A segment's header, and its two copies.
pub fn segment_header(data: &[u8]) {
    both(data, 4, 8..PAGE_BYTES, |data| {
        let _ = SegmentHeader::decode_either(data);
        let Ok(header) = SegmentHeader::decode(data) else { return };
        let mut again = Box::new([0; PAGE_BYTES]);
        header.encode(&mut again);
        assert_eq!(SegmentHeader::decode(&again[..]), Ok(header));
        assert!(header.start() < header.end());
    });
}

/// The identity file: its bytes as a page, and as a file of two.
pub fn identity(data: &[u8]) {
    both(data, 8, 12..data.len().max(12), |data| {
        let _ = IdentityFile::decode(data);
        let Ok(identity) = Identity::decode(data) else { return };
        assert_eq!(Identity::decode(&identity.encode()), Ok(identity.clone()));
        assert_eq!(IdentityFile::decode(&identity.encode_file()), Ok(IdentityFile { identity, flaw: None }));
    });
}

/// The end of a checkpoint, a replica's state in it, and the two payloads that share its parts: a base and a change of members.
pub fn checkpoint(data: &[u8]) {
    if let Ok(end) = CheckpointEnd::decode(data) {
        assert_eq!(end.encode(), data);
    }
    if let Ok(replica) = RestoredState::load(data) {
        let mut saved = Vec::new();
        replica.save(&mut saved);
        assert_eq!(RestoredState::load(&saved).map(|again| again.last()), Ok(replica.last()));
    }
    if let Ok(base) = Base::decode(data) {
        assert_eq!(Base::decode(&base.encode()).map(|again| again.encode()), Ok(base.encode()));
    }
    if let Ok(change) = Reconfiguration::decode(data) {
        assert_eq!(Reconfiguration::decode(&change.encode()), Ok(change));
    }
}

/// A piece of a segment's summary.
pub fn summary(data: &[u8]) {
    let (mut spans, mut again) = (Vec::new(), Vec::new());
    let Ok(head) = visit_summary(data, &mut |partition, span| spans.push((partition, [span]))) else {
        return;
    };
    for (_, piece) in
        encode_summary(&head, spans.iter().map(|(partition, span)| (*partition, &span[..])), 512)
    {
        visit_summary(&piece, &mut |partition, span| again.push((partition, [span]))).expect("a valid piece");
    }
    assert_eq!(again, spans);
}

/// A snapshot file. Each 64 bytes of the input are the beginning of a page, and a shorter rest is a page that is cut.
pub fn snapshot(data: &[u8]) {
    let (heads, cut) = data.as_chunks::<64>();
    let pages: Vec<_> =
        heads.iter().flat_map(|head| [&head[..], &[0; PAGE_BYTES - 64]]).chain([cut]).collect();
    let (file, mut walk, mut payload_bytes) = (pages.concat(), SnapshotVerifier::default(), 0);
    loop {
        let rest = &file[walk.at() as usize..];
        let _ = walk.clone().take(rest);
        let is_chunk = rest.starts_with(b"TDSC") && rest.len() >= CHUNK_HEAD_BYTES;
        let end = if is_chunk { CHUNK_HEAD_BYTES + u32_at(rest, 20) as usize } else { PAGE_BYTES };
        match walk.take(&mended(rest, 4, 8..end).unwrap_or_default()) {
            Ok(VerifiedPiece::Header(_)) => {}
            Ok(VerifiedPiece::Chunk(_, payload)) => payload_bytes += payload.len() as u64,
            Ok(VerifiedPiece::End(totals)) => {
                return assert_eq!(totals.base_bytes + totals.state_bytes, payload_bytes);
            }
            Err(_) => return,
        }
    }
}

/// The files `peers` and `addresses`.
pub fn peer_files(data: &[u8]) {
    let file = [data, &[0; PAGE_BYTES]].concat();
    both(&file, 8, 12..file.len(), |file| {
        let Some(peers) = PeerOpenings::decode(file) else { return };
        assert_eq!(PeerOpenings::decode(&peers.encode()), Some(peers));
    });
    both(&file, 8, 12..file.len(), |file| {
        let Some(book) = AddressBook::default().with_file(file) else { return };
        assert_eq!(AddressBook::default().with_file(&book.encode()), Some(book));
    });
}

/// Applies a log of the consistent core. Each entry has an event byte, a length byte and a payload, which also serves
/// as a query. A node that restarts from snapshots must agree with one that never does. The whole input is also read as
/// a snapshot. The highest bits of the event choose the author: none, or the client `a` or `b`.
pub fn consistent_core(data: &[u8]) {
    let bootstrap = || Core::bootstrap(vec![[1, 2, 3].map(NodeId).to_vec(); 2], 3);
    let _ = (Answer::decode(data), Outcome::decode(data));
    let _ = bootstrap().restore(&mut &data[..]);
    let (mut steady, mut restarted, mut rest) = (bootstrap(), bootstrap(), data);
    let mut at = Position::new(Index(0), Generation(1));
    while let [event, length, more @ ..] = rest {
        let (bytes, later) = more.split_at(more.len().min(usize::from(*length)));
        let author = [None, Some("a"), Some("b"), None][usize::from(event >> 6)];
        let mut payload = Command::with_author(bytes, author.map_or(PrincipalId::NONE, PrincipalId::of));
        (rest, at.index) = (later, at.index.next());
        match event % 8 {
            1 => at.generation.0 += 1,
            2 => at.generation.0 += 1 << 16,
            3 => payload = Command::Assign(steady.assignments()).encode(),
            4 => {
                let mut saved = std::mem::replace(&mut restarted, bootstrap()).save();
                restarted.restore(&mut saved).expect("a saved state is taken");
            }
            _ => {}
        }
        let mut result = Vec::new();
        steady.apply(at, &payload).encode(&mut result);
        assert_eq!(Outcome::decode(&result), Some(restarted.apply(at, &payload)));
        if let Some(query) = Query::decode(bytes) {
            let answer = steady.answer(&query).map(|answer| answer.encode());
            assert!(answer.as_ref().is_none_or(|answer| answer.len() <= ANSWER_BYTES_MAX));
            assert_eq!(answer.and_then(|answer| Answer::decode(&answer)), restarted.answer(&query));
        }
    }
    assert_eq!(steady, restarted);
}

/// Parses a configuration. An accepted one must survive a round trip through TOML.
pub fn config(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match Config::parse(text, "fuzz.toml") {
        Ok(config) => {
            let written = config.to_toml();
            let again = Config::parse(&written, "again.toml").expect("what is written is a configuration");
            assert_eq!(values(&again.to_toml()), values(&written));
        }
        Err(error) => drop(error.to_string()),
    }
}

/// Returns the lines without their trailing comments, which say where each value comes from.
fn values(text: &str) -> Vec<&str> {
    text.lines().map(|line| line.rsplit_once(" # ").map_or(line, |(value, _)| value)).collect()
}
