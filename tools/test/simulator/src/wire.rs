//! The part of the wire format (`docs/internals/formats/wire.md`) that the simulated network needs in order to drop and
//! duplicate complete frames.

/// The length of a frame's header. The metadata and the payload after it are each padded to a multiple of this length.
const HEADER_BYTES: usize = 64;
/// The offsets of fields in the header.
const KIND_AT: usize = 9;
const METADATA_LEN_AT: usize = 12;
const PAYLOAD_LEN_AT: usize = 20;

const KIND_SHARD_HEARTBEAT: u8 = 7;
/// In a shard heartbeat, the offset of the sender's WAL epoch, which is 0 if its WAL is closed.
const WAL_EPOCH_AT: usize = 40;
/// The length of the metadata of a shard heartbeat that lists no ended role and no watermark.
const PLAIN_HEARTBEAT_METADATA_BYTES: u32 = 40;

/// Returns the length of the frame at the start of a stream, or `None` until its header is complete.
pub(crate) fn frame_length(stream: &[u8]) -> Option<usize> {
    let padded_length_at = |offset: usize| {
        let bytes = stream.get(offset..)?.first_chunk()?;
        usize::try_from(u32::from_le_bytes(*bytes)).ok().map(|len| len.next_multiple_of(HEADER_BYTES))
    };
    (stream.len() >= HEADER_BYTES).then_some(())?;
    Some(HEADER_BYTES + padded_length_at(METADATA_LEN_AT)? + padded_length_at(PAYLOAD_LEN_AT)?)
}

/// Whether a frame is a shard heartbeat which reports that a replica's role has ended, that a watermark has risen, or that
/// the sender's WAL is closed.
///
/// The simulated network must not drop such a frame. The protocol retransmits its other messages, because a full queue
/// can drop them. These reports are sent only once: no queue drops them, and TCP loses them only together with the
/// connection, after which the partitions send their own heartbeats.
pub(crate) fn is_sent_only_once(frame: &[u8]) -> bool {
    let metadata_len = frame.get(METADATA_LEN_AT..).and_then(|rest| rest.first_chunk().copied());
    let has_lists = metadata_len.is_some_and(|len| u32::from_le_bytes(len) > PLAIN_HEARTBEAT_METADATA_BYTES);
    let is_wal_closed = frame.get(WAL_EPOCH_AT..WAL_EPOCH_AT + 8) == Some(&[0; 8]);
    frame.get(KIND_AT) == Some(&KIND_SHARD_HEARTBEAT) && (has_lists || is_wal_closed)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test for seeds 171998017 and 4762: a follower stayed quiesced or kept an old high-water mark, because the
    /// network dropped the only report of the change.
    #[test]
    fn only_shard_heartbeats_that_report_a_change_are_protected() {
        let mut frame = vec![0u8; 128];
        assert!(!is_sent_only_once(&frame));
        (frame[KIND_AT], frame[METADATA_LEN_AT]) = (KIND_SHARD_HEARTBEAT, 40);
        assert!(is_sent_only_once(&frame), "the WAL is closed");
        frame[WAL_EPOCH_AT] = 1;
        assert!(!is_sent_only_once(&frame));
        frame[METADATA_LEN_AT] = 56;
        assert!(is_sent_only_once(&frame));
    }

    #[test]
    fn frame_length_includes_padded_metadata_and_payload() {
        let mut frame = vec![0u8; 64];
        assert_eq!(frame_length(&frame[..63]), None);
        assert_eq!(frame_length(&frame), Some(64));
        frame[METADATA_LEN_AT] = 3;
        frame[PAYLOAD_LEN_AT] = 65;
        assert_eq!(frame_length(&frame), Some(64 + 64 + 128));
    }
}
