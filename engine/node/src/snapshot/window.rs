//! The sliding window of a snapshot transfer, as its sender sees it.
//!
//! The receiver's request names the offset up to which it has the file, so it also acknowledges everything before that
//! offset. The sender then sends further chunks ahead of the requests, which keeps a link with a long round trip busy.
//! The window starts with a single chunk and grows with each acknowledgement, so little is wasted on a receiver that
//! has chosen another peer. A request that acknowledges nothing new means that a chunk was lost, and the sender goes
//! back to its offset.

/// The most bytes that are sent ahead of the receiver's requests. That covers the bandwidth-delay product of a link
/// with 1 Gbit/s and a round trip of 80 ms.
pub(super) const AHEAD_BYTES_MAX: u64 = 12 << 20;
/// The number of repeated requests that are ignored because the chunks may still be in the channel's queue. The number
/// is limited, because the queue may hold other data of the partition instead, and a lost chunk must be resent before
/// the receiver tries another peer.
const IGNORED_REPEATS_MAX: u32 = 8;

/// The window's limit and the state of the channel at the time of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct SendConditions {
    /// The limit of the window.
    pub(super) ahead_bytes_max: u64,
    /// Whether data of the partition is still waiting in the channel to the receiver.
    pub(super) is_queued: bool,
}

/// The part of a file that was sent but not acknowledged.
#[derive(Debug, Default)]
pub(super) struct TransferWindow {
    acked: u64,
    sent: u64,
    /// A chunk may begin up to this far after `acked`.
    ahead_bytes: u64,
    ignored_repeats: u32,
}

impl TransferWindow {
    /// Handles a request from a receiver that has the file up to `offset`.
    pub(super) fn on_request(&mut self, offset: u64, conditions: SendConditions) {
        if self.acked < offset && offset <= self.sent {
            self.ahead_bytes = (self.ahead_bytes + 2 * (offset - self.acked)).min(conditions.ahead_bytes_max);
            (self.acked, self.ignored_repeats) = (offset, 0);
        } else if offset == self.acked && conditions.is_queued && self.ignored_repeats < IGNORED_REPEATS_MAX {
            self.ignored_repeats += 1;
        } else {
            *self = TransferWindow { acked: offset, sent: offset, ..TransferWindow::default() };
        }
    }

    /// The offset of the next chunk, if it may be sent now.
    pub(super) fn next_offset(&self) -> Option<u64> {
        (self.sent - self.acked <= self.ahead_bytes).then_some(self.sent)
    }

    /// Whether everything that was sent is acknowledged, so that the receiver is waiting for the next chunk.
    pub(super) fn is_empty(&self) -> bool {
        self.sent == self.acked
    }

    /// Records that the file was sent up to `end`.
    pub(super) fn on_sent(&mut self, end: u64) {
        self.sent = end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONDITIONS: SendConditions = SendConditions { ahead_bytes_max: 40, is_queued: false };

    /// Handles a request, and returns the offsets of the chunks of ten bytes that are sent because of it.
    fn request(window: &mut TransferWindow, offset: u64, conditions: SendConditions) -> Vec<u64> {
        window.on_request(offset, conditions);
        std::iter::from_fn(|| window.next_offset().inspect(|offset| window.on_sent(offset + 10))).collect()
    }

    #[test]
    fn window_grows_to_its_limit_and_restarts_after_a_loss() {
        let mut window = TransferWindow::default();
        let sent = [0, 10, 20, 30, 30].map(|offset| request(&mut window, offset, CONDITIONS));
        assert_eq!(sent, [&[0][..], &[10, 20, 30], &[40, 50, 60], &[70], &[30]]);
    }

    #[test]
    fn queued_chunk_is_not_sent_again_at_once() {
        let mut window = TransferWindow::default();
        let conditions = SendConditions { is_queued: true, ..CONDITIONS };
        assert_eq!(request(&mut window, 0, CONDITIONS), [0]);
        assert!((0..IGNORED_REPEATS_MAX).all(|_| request(&mut window, 0, conditions).is_empty()));
        assert_eq!(request(&mut window, 0, conditions), [0]);
    }
}
