//! The part of `docs/formats/wire.md` that the world needs to drop and repeat whole frames.

/// Length of the frame at the start of a stream, once its header is there.
pub(crate) fn frame_length(stream: &[u8]) -> Option<usize> {
    let at = |offset: usize| {
        let bytes = stream.get(offset..)?.first_chunk()?;
        usize::try_from(u32::from_le_bytes(*bytes)).ok().map(|len| len.next_multiple_of(64))
    };
    (stream.len() >= 64).then_some(())?;
    Some(64 + at(12)? + at(20)?)
}

/// Whether a frame is a shard heartbeat that reports the end of a role, or that its sender's WAL is closed.
///
/// The world must not drop it. The protocol repeats its other messages, because a full queue can drop them. This report
/// is sent once: no queue drops it, and TCP loses it only with the channel, which ends all roles.
pub(crate) fn ends_a_role(frame: &[u8]) -> bool {
    let word = |at: usize| frame.get(at..at + 8).is_some_and(|word| word != [0; 8]);
    frame.get(9) == Some(&7) && (word(64 + 32) || !word(40))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression, seed 171998017: a follower stayed quiesced, because the world dropped the end of its leader's role.
    #[test]
    fn only_a_shard_heartbeat_that_ends_a_role_is_kept() {
        let mut frame = vec![0u8; 128];
        assert!(!ends_a_role(&frame));
        frame[9] = 7;
        assert!(ends_a_role(&frame), "the WAL is closed");
        frame[40] = 1;
        assert!(!ends_a_role(&frame));
        frame[96] = 1;
        assert!(ends_a_role(&frame));
    }

    #[test]
    fn header_metadata_and_payload_are_counted_with_their_padding() {
        let mut frame = vec![0u8; 64];
        assert_eq!(frame_length(&frame[..63]), None);
        assert_eq!(frame_length(&frame), Some(64));
        frame[12] = 3;
        frame[20] = 65;
        assert_eq!(frame_length(&frame), Some(64 + 64 + 128));
    }
}
