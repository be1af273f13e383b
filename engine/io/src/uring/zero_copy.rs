//! Zero-copy sends: keeps buffers alive for as long as the network stack may read them.
//!
//! `SENDMSG_ZC` completes twice. The first completion ends the send, so that the connection's next send may start. The
//! second, the *notification*, arrives when the peer has acknowledged the bytes. Until then the kernel may read them,
//! for example to retransmit them. This module holds a reference to the buffers for that time, so that no pool reuses
//! their memory.

use crate::table::HandleTable;
use bytes::Bytes;
use io_uring::cqueue;
use tidelog_types::limits::PAGE_BYTES;

/// Maximum number of zero-copy sends that await their notification. Beyond that, sends are ordinary, copying sends.
pub(super) const ZERO_COPY_SENDS_MAX: u16 = 64;
/// Maximum bytes held for zero-copy sends. The limit is needed because a receiver that stops reading keeps these bytes
/// alive, even though the send has completed and its caller no longer counts them against any memory limit.
const PINNED_BYTES_MAX: usize = 16 << 20;
/// Smaller sends copy, because zero-copy would save only a few microseconds and its notification may cost a wake-up.
const BYTES_MIN: usize = 64 << 10;
/// The bit that marks the user data of a zero-copy send. The user data of ordinary operations is smaller.
const ZERO_COPY_BIT: u64 = 1 << 62;
/// `IORING_SEND_ZC_REPORT_USAGE`: the notification says whether the kernel had to copy after all.
pub(super) const REPORT_USAGE: u16 = 1 << 3;
/// `IORING_NOTIF_USAGE_ZC_COPIED`, in the result of a notification.
const COPIED: i32 = i32::MIN;

/// A zero-copy send whose buffers the kernel may still read.
struct ZeroCopySend {
    /// The index of the slot in which the backend stores the send operation until its first completion.
    slot: u32,
    conn: u64,
    bytes: usize,
    _buffers: Vec<Bytes>,
}

/// The interpretation of one completion of a zero-copy send.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct ZeroCopyOutcome {
    /// The send's slot and result, or `None` if this is the notification. A result of `EAGAIN` means that the send must
    /// be repeated as an ordinary send.
    pub(super) send_result: Option<(u32, i32)>,
    /// The connection on which to disable zero-copy, because the kernel copied the data or declined the send.
    pub(super) conn_to_disable: Option<u64>,
}

/// The zero-copy sends of a ring that the kernel has not released yet. Any that remain on drop are leaked, because the
/// kernel may still send their bytes.
pub(super) struct ZeroCopySends(HandleTable<ZeroCopySend>);

impl ZeroCopySends {
    /// Creates an empty set. If `has_zero_copy` is false, it declines every send.
    pub(super) fn new(has_zero_copy: bool) -> ZeroCopySends {
        ZeroCopySends(HandleTable::new(if has_zero_copy { ZERO_COPY_SENDS_MAX } else { 0 }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts a zero-copy send for `slot`, holding on to `buffers`, which total `bytes` bytes. Returns the user data
    /// for its ring entry, or `None` if the send should copy. A send whose buffers average less than a page copies too,
    /// because each buffer becomes a fragment of a packet, and a packet holds only 17 fragments.
    pub(super) fn begin(&mut self, slot: u32, conn: u64, buffers: &[Bytes], bytes: usize) -> Option<u64> {
        if bytes < BYTES_MIN.max(buffers.len() * PAGE_BYTES) || self.0.is_full() {
            return None;
        }
        if self.0.values().map(|send| send.bytes).sum::<usize>() + bytes > PINNED_BYTES_MAX {
            return None;
        }
        self.0
            .insert(ZeroCopySend { slot, conn, bytes, _buffers: buffers.to_vec() })
            .ok()
            .map(|id| ZERO_COPY_BIT | id)
    }

    /// Whether `user_data` is in the range of the values that [`ZeroCopySends::begin`] returns.
    pub(super) fn is_zero_copy_send(user_data: u64) -> bool {
        user_data >= ZERO_COPY_BIT
    }

    /// Handles a completion, and releases the buffers if it is the send's last one.
    pub(super) fn on_completion(&mut self, user_data: u64, result: i32, flags: u32) -> ZeroCopyOutcome {
        let id = user_data & !ZERO_COPY_BIT;
        let &ZeroCopySend { slot, conn, .. } =
            self.0.get(id).expect("a zero-copy send is tracked until its last completion");
        if !cqueue::more(flags) {
            self.0.remove(id);
        }
        if cqueue::notif(flags) {
            return ZeroCopyOutcome {
                send_result: None,
                conn_to_disable: (result & COPIED != 0).then_some(conn),
            };
        }
        // The kernel can decline because the pages count against the limit on locked memory, or because it is too old
        // to know `REPORT_USAGE`.
        let is_declined = matches!(-result, libc::ENOMEM | libc::ENOBUFS | libc::EINVAL | libc::EOPNOTSUPP);
        let result = if is_declined { -libc::EAGAIN } else { result };
        ZeroCopyOutcome { send_result: Some((slot, result)), conn_to_disable: is_declined.then_some(conn) }
    }
}

impl Drop for ZeroCopySends {
    fn drop(&mut self) {
        if !self.is_empty() {
            std::mem::forget(std::mem::replace(&mut self.0, HandleTable::new(0)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `IORING_CQE_F_MORE` and `IORING_CQE_F_NOTIF`.
    const MORE: u32 = 1 << 1;
    const NOTIFICATION: u32 = 1 << 3;
    const NO_FLAGS: u32 = 0;
    /// An arbitrary slot index, connection id and result of a successful send.
    const SLOT: u32 = 3;
    const CONN: u64 = 9;
    const SENT_BYTES: i32 = 100;

    fn large_buffers() -> [Bytes; 1] {
        [Bytes::from(vec![7; BYTES_MIN])]
    }

    #[test]
    fn buffers_are_held_until_notification_or_leaked() {
        let mut sends = ZeroCopySends::new(true);
        let buffers = large_buffers();
        for (notification_result, conn_to_disable) in [(0, None), (COPIED, Some(CONN))] {
            let user_data = sends.begin(SLOT, CONN, &buffers, BYTES_MIN).unwrap();
            assert_eq!(
                sends.on_completion(user_data, SENT_BYTES, MORE),
                ZeroCopyOutcome { send_result: Some((SLOT, SENT_BYTES)), conn_to_disable: None }
            );
            assert!(!buffers[0].is_unique());
            assert_eq!(
                sends.on_completion(user_data, notification_result, NOTIFICATION),
                ZeroCopyOutcome { send_result: None, conn_to_disable }
            );
            assert!(buffers[0].is_unique());
        }
        sends.begin(SLOT, CONN, &buffers, BYTES_MIN).unwrap();
        drop(sends);
        assert!(!buffers[0].is_unique());
    }

    #[test]
    fn declined_send_is_retried_but_failed_send_is_not() {
        let mut sends = ZeroCopySends::new(true);
        for (errno, reported_errno, conn_to_disable) in [
            (libc::ENOMEM, libc::EAGAIN, Some(CONN)),
            (libc::ENOBUFS, libc::EAGAIN, Some(CONN)),
            (libc::EINVAL, libc::EAGAIN, Some(CONN)),
            (libc::EPIPE, libc::EPIPE, None),
        ] {
            let user_data = sends.begin(SLOT, CONN, &large_buffers(), BYTES_MIN).unwrap();
            assert_eq!(
                sends.on_completion(user_data, -errno, NO_FLAGS),
                ZeroCopyOutcome { send_result: Some((SLOT, -reported_errno)), conn_to_disable }
            );
            assert!(sends.is_empty());
        }
    }

    #[test]
    fn zero_copy_requires_large_buffers_and_free_capacity() {
        let mut sends = ZeroCopySends::new(true);
        let buffers = large_buffers();
        let small_buffers = vec![buffers[0].slice(..1024); BYTES_MIN / 1024];
        assert_eq!(sends.begin(SLOT, CONN, &small_buffers, BYTES_MIN), None);
        assert_eq!(sends.begin(SLOT, CONN, &[buffers[0].slice(1..)], BYTES_MIN - 1), None);
        // A kernel without zero-copy support.
        assert_eq!(ZeroCopySends::new(false).begin(SLOT, CONN, &buffers, BYTES_MIN), None);
        let started = (0..1000).filter_map(|_| sends.begin(SLOT, CONN, &buffers, BYTES_MIN));
        assert_eq!(started.count(), usize::from(ZERO_COPY_SENDS_MAX));
    }

    #[test]
    fn stuck_receivers_pin_bounded_memory() {
        const SEND_BYTES: usize = 3 << 20;
        let mut sends = ZeroCopySends::new(true);
        let buffers = [Bytes::from(vec![0; SEND_BYTES])];
        let started = (0..64).filter_map(|conn| sends.begin(SLOT, conn, &buffers, SEND_BYTES));
        assert_eq!(started.count(), 5, "five sends of 3 MiB fit into `PINNED_BYTES_MAX`");
    }
}
