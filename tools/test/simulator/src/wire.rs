//! The part of the wire format (`docs/formats/wire.md`) that the simulated network needs in order to drop and duplicate
//! complete frames.

/// Returns the length of the frame at the start of a stream, or `None` until its header is complete.
pub(crate) fn frame_length(stream: &[u8]) -> Option<usize> {
    let padded_length_at = |offset: usize| {
        let bytes = stream.get(offset..)?.first_chunk()?;
        usize::try_from(u32::from_le_bytes(*bytes)).ok().map(|len| len.next_multiple_of(64))
    };
    (stream.len() >= 64).then_some(())?;
    Some(64 + padded_length_at(12)? + padded_length_at(20)?)
}

/// Whether a frame is a shard heartbeat which reports that a replica's role has ended, or that the sender's WAL is
/// closed.
///
/// The simulated network must not drop such a frame. The protocol retransmits its other messages, because a full queue
/// can drop them. This report is sent only once: no queue drops it, and TCP loses it only together with the connection,
/// which ends all roles anyway.
pub(crate) fn reports_role_end(frame: &[u8]) -> bool {
    let word = |at: usize| frame.get(at..at + 8).is_some_and(|word| word != [0; 8]);
    frame.get(9) == Some(&7) && (word(64 + 32) || !word(40))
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
        frame[9] = 7;
        assert!(reports_role_end(&frame), "the WAL is closed");
        frame[40] = 1;
        assert!(!reports_role_end(&frame));
        frame[96] = 1;
        assert!(reports_role_end(&frame));
    }

    #[test]
    fn frame_length_includes_padded_metadata_and_payload() {
        let mut frame = vec![0u8; 64];
        assert_eq!(frame_length(&frame[..63]), None);
        assert_eq!(frame_length(&frame), Some(64));
        frame[12] = 3;
        frame[20] = 65;
        assert_eq!(frame_length(&frame), Some(64 + 64 + 128));
    }
}
