//! Zero-copy sends: the buffers that are on loan to the network stack.
//!
//! `SENDMSG_ZC` completes twice. The first completion ends the send, so the connection's next one may begin. The second
//! one, the *notification*, comes when the peer has acknowledged the bytes. The kernel may read them until then, for
//! instance to retransmit them. A loan holds a reference to them for that time, so that no pool reuses their memory.

use crate::table::HandleTable;
use bytes::Bytes;
use io_uring::cqueue;
use tidelog_types::limits::PAGE_BYTES;

/// The most loans. Further sends copy.
pub(super) const LOANS_MAX: u16 = 64;
/// The most bytes on loan. A receiver that stops reading keeps them, after its sender has ceased to count them.
const LENT_BYTES_MAX: usize = 16 << 20;
/// A smaller send copies: it would save a few microseconds, and a notification may cost a wake-up.
const BYTES_MIN: usize = 64 << 10;
/// Marks the user data of a loan. Slots have smaller numbers.
const LOAN: u64 = 1 << 62;
/// `IORING_SEND_ZC_REPORT_USAGE`: the notification says whether the kernel had to copy after all.
pub(super) const REPORT_USAGE: u16 = 1 << 3;
/// `IORING_NOTIF_USAGE_ZC_COPIED`, in the result of a notification.
const COPIED: i32 = i32::MIN;

struct Loan {
    slot: u32,
    conn: u64,
    bytes: usize,
    _pieces: Vec<Bytes>,
}

/// The meaning of a completion of a zero-copy send.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct LoanOutcome {
    /// The slot of the send and its result, unless this is the notification. `EAGAIN` asks for a plain send instead.
    pub(super) sent: Option<(u32, i32)>,
    /// A connection on which zero-copy sends are of no use.
    pub(super) useless_on: Option<u64>,
}

/// The loans of a ring. Those that remain when it is dropped are leaked, because the kernel may still send them.
pub(super) struct Loans(HandleTable<Loan>);

impl Loans {
    /// Makes no loans unless the kernel `has_zero_copy`.
    pub(super) fn new(has_zero_copy: bool) -> Loans {
        Loans(HandleTable::new(if has_zero_copy { LOANS_MAX } else { 0 }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lends the `bytes` bytes of `pieces` for the send in `slot`. Returns the user data of its entry, or `None` if it
    /// should copy. A send of many small pieces copies too, because a packet holds only 17 of them.
    pub(super) fn lend(&mut self, slot: u32, conn: u64, pieces: &[Bytes], bytes: usize) -> Option<u64> {
        if bytes < BYTES_MIN.max(pieces.len() * PAGE_BYTES) || self.0.is_full() {
            return None;
        }
        if self.0.values().map(|loan| loan.bytes).sum::<usize>() + bytes > LENT_BYTES_MAX {
            return None;
        }
        self.0.insert(Loan { slot, conn, bytes, _pieces: pieces.to_vec() }).ok().map(|id| LOAN | id)
    }

    /// Whether `user_data` may come from [`Loans::lend`].
    pub(super) fn is_loan(user_data: u64) -> bool {
        user_data >= LOAN
    }

    /// Handles a completion, and ends the loan if it is the last one.
    pub(super) fn settle(&mut self, user_data: u64, result: i32, flags: u32) -> LoanOutcome {
        let id = user_data & !LOAN;
        let &Loan { slot, conn, .. } = self.0.get(id).expect("a loan lasts until its last completion");
        if !cqueue::more(flags) {
            self.0.remove(id);
        }
        if cqueue::notif(flags) {
            return LoanOutcome { sent: None, useless_on: (result & COPIED != 0).then_some(conn) };
        }
        // The pages count against the limit on locked memory, and early kernels do not know `REPORT_USAGE`.
        let is_declined = matches!(-result, libc::ENOMEM | libc::ENOBUFS | libc::EINVAL | libc::EOPNOTSUPP);
        let result = if is_declined { -libc::EAGAIN } else { result };
        LoanOutcome { sent: Some((slot, result)), useless_on: is_declined.then_some(conn) }
    }
}

impl Drop for Loans {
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

    fn large() -> [Bytes; 1] {
        [Bytes::from(vec![7; BYTES_MIN])]
    }

    #[test]
    fn the_bytes_are_held_until_the_notification_or_for_ever() {
        let (mut loans, pieces) = (Loans::new(true), large());
        for (result, useless_on) in [(0, None), (COPIED, Some(9))] {
            let loan = loans.lend(3, 9, &pieces, BYTES_MIN).unwrap();
            assert_eq!(loans.settle(loan, 100, MORE), LoanOutcome { sent: Some((3, 100)), useless_on: None });
            assert!(!pieces[0].is_unique());
            assert_eq!(loans.settle(loan, result, NOTIFICATION), LoanOutcome { sent: None, useless_on });
            assert!(pieces[0].is_unique());
        }
        loans.lend(3, 9, &pieces, BYTES_MIN).unwrap();
        drop(loans);
        assert!(!pieces[0].is_unique());
    }

    #[test]
    fn a_declined_send_is_repeated_and_a_failed_one_is_not() {
        let mut loans = Loans::new(true);
        for (errno, reported, useless_on) in [
            (libc::ENOMEM, libc::EAGAIN, Some(9)),
            (libc::ENOBUFS, libc::EAGAIN, Some(9)),
            (libc::EINVAL, libc::EAGAIN, Some(9)),
            (libc::EPIPE, libc::EPIPE, None),
        ] {
            let loan = loans.lend(3, 9, &large(), BYTES_MIN).unwrap();
            assert_eq!(loans.settle(loan, -errno, 0), LoanOutcome { sent: Some((3, -reported)), useless_on });
            assert!(loans.is_empty());
        }
    }

    #[test]
    fn only_so_many_large_sends_of_large_pieces_get_a_loan() {
        let (mut loans, pieces) = (Loans::new(true), large());
        let crumbs = vec![pieces[0].slice(..1024); BYTES_MIN / 1024];
        assert_eq!(loans.lend(0, 0, &crumbs, BYTES_MIN), None);
        assert_eq!(loans.lend(0, 0, &[pieces[0].slice(1..)], BYTES_MIN - 1), None);
        assert_eq!(Loans::new(false).lend(0, 0, &pieces, BYTES_MIN), None);
        let made = (0..1000).filter_map(|_| loans.lend(0, 0, &pieces, BYTES_MIN));
        assert_eq!(made.count(), usize::from(LOANS_MAX));
    }

    #[test]
    fn receivers_that_stop_reading_keep_a_bounded_number_of_bytes() {
        let (mut loans, pieces) = (Loans::new(true), [Bytes::from(vec![0; 3 << 20])]);
        assert_eq!((0..64).filter_map(|conn| loans.lend(0, conn, &pieces, 3 << 20)).count(), 5);
    }
}
