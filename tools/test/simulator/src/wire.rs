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
/// In a shard heartbeat, the offset of the number of roles (as leader or follower of a partition) that have ended.
const ENDED_ROLES_AT: usize = HEADER_BYTES + 32;

/// Returns the length of the frame at the start of a stream, or `None` until its header is complete.
pub(crate) fn frame_length(stream: &[u8]) -> Option<usize> {
    let padded_length_at = |offset: usize| {
        let bytes = stream.get(offset..)?.first_chunk()?;
        usize::try_from(u32::from_le_bytes(*bytes)).ok().map(|len| len.next_multiple_of(HEADER_BYTES))
    };
    (stream.len() >= HEADER_BYTES).then_some(())?;
    Some(HEADER_BYTES + padded_length_at(METADATA_LEN_AT)? + padded_length_at(PAYLOAD_LEN_AT)?)
}

/// Whether a frame is a shard heartbeat which reports that a replica's role has ended, or that the sender's WAL is
/// closed.
///
/// The simulated network must not drop such a frame. The protocol retransmits its other messages, because a full queue
/// can drop them. This report is sent only once: no queue drops it, and TCP loses it only together with the connection,
/// which ends all roles anyway.
pub(crate) fn reports_role_end(frame: &[u8]) -> bool {
    let is_nonzero_at = |at: usize| frame.get(at..at + 8).is_some_and(|word| word != [0; 8]);
    frame.get(KIND_AT) == Some(&KIND_SHARD_HEARTBEAT)
        && (is_nonzero_at(ENDED_ROLES_AT) || !is_nonzero_at(WAL_EPOCH_AT))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test for seed 171998017: a follower stayed quiesced, because the network dropped the report that its
    /// leader's role had ended.
    #[test]
    fn only_role_ending_shard_heartbeats_are_protected() {
        let mut frame = vec![0u8; 128];
        assert!(!reports_role_end(&frame));
        frame[KIND_AT] = KIND_SHARD_HEARTBEAT;
        assert!(reports_role_end(&frame), "the WAL is closed");
        frame[WAL_EPOCH_AT] = 1;
        assert!(!reports_role_end(&frame));
        frame[ENDED_ROLES_AT] = 1;
        assert!(reports_role_end(&frame));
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
