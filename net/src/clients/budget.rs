//! The memory that all clients of a shard may use.
//!
//! One bound has three shares, so that no kind of request takes the memory that the others need. Large
//! requests that are arriving may hold a quarter of the bound, reads and their answers half, and everything
//! together the whole. One request of each share is always accepted when nothing else of that share is in
//! flight. A bound that is too small therefore slows clients down and never stops them. The server
//! decides which client goes on first.

use crate::wire::{FrameHeader, FrameKind, requests_in, waits_long};
use tidelog_protocol::{RUN_APPENDS_MAX, STATUS_CHARGE};
use tidelog_types::Import;
use tidelog_types::limits::{APPEND_BYTES_MAX, RESULT_BYTES_MAX};

/// Least bytes that an answer counts for.
pub(crate) const ANSWER_BYTES: usize = 64;

/// The share for reads is enough for at least this many connections.
const READERS_MIN: usize = 16;

/// Bytes that a connection holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ClientMemory {
    /// The buffer of a large request that is arriving.
    pub(crate) upload: usize,
    /// Reads and their answers.
    pub(crate) reads: usize,
    /// All other requests and answers.
    pub(crate) others: usize,
}

impl ClientMemory {
    pub(crate) fn all(self) -> usize {
        self.upload + self.reads + self.others
    }
}

/// The share in which a request is counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Share {
    Reads,
    Others,
}

/// The share of a request, and the bytes that it counts for until its answer was sent.
pub(crate) fn cost(header: &FrameHeader) -> (Share, usize) {
    match header.kind {
        FrameKind::Read if waits_long(header) => (Share::Others, ANSWER_BYTES),
        FrameKind::Read => {
            let wanted = usize::try_from(header.fields[4] & 0xffff_ffff).unwrap_or(usize::MAX);
            (Share::Reads, ANSWER_BYTES + wanted.clamp(1, APPEND_BYTES_MAX))
        }
        FrameKind::Export => (Share::Reads, ANSWER_BYTES + Import::PIECE_BYTES),
        FrameKind::Status => (Share::Reads, ANSWER_BYTES + STATUS_CHARGE),
        FrameKind::Query | FrameKind::Routes | FrameKind::Operate => {
            (Share::Others, ANSWER_BYTES + header.payload_len as usize + RESULT_BYTES_MAX)
        }
        _ => (
            Share::Others,
            ANSWER_BYTES * requests_in(header).min(RUN_APPENDS_MAX) + header.payload_len as usize,
        ),
    }
}

/// The memory of all clients of a shard.
#[derive(Debug)]
pub(crate) struct Budget {
    bytes_max: usize,
    held: ClientMemory,
}

impl Budget {
    pub(crate) fn new(bytes_max: usize) -> Budget {
        Budget { bytes_max, held: ClientMemory::default() }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.held.all()
    }

    /// Returns the number of bytes still free under the bound.
    pub(crate) fn room(&self) -> usize {
        self.bytes_max.saturating_sub(self.held.all())
    }

    /// Records that a connection holds `now` instead of `before`.
    #[inline]
    pub(crate) fn change(&mut self, before: ClientMemory, now: ClientMemory) {
        let ClientMemory { upload, reads, others } = &mut self.held;
        *upload = *upload - before.upload + now.upload;
        *reads = *reads - before.reads + now.reads;
        *others = *others - before.others + now.others;
    }

    /// Whether there is memory for a request.
    pub(crate) fn takes(&self, share: Share, bytes: usize) -> bool {
        let fits = self.held.all() + bytes <= self.bytes_max;
        match share {
            Share::Reads => self.held.reads == 0 || fits && self.held.reads + bytes <= self.bytes_max / 2,
            Share::Others => self.held.others == 0 || fits,
        }
    }

    /// Whether a connection with `reads` bytes of reads may hold `bytes` more. One connection alone cannot
    /// use the whole share.
    pub(crate) fn admits_for_connection(&self, reads: usize, bytes: usize) -> bool {
        reads == 0 || reads + bytes <= self.bytes_max / 2 / READERS_MIN
    }

    /// Whether the buffer of a large request may grow from `before` to `now` bytes.
    pub(crate) fn takes_upload(&self, before: usize, now: usize) -> bool {
        self.held.upload - before + now <= self.bytes_max / 4
            && self.held.all() - before + now <= self.bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_share_takes_what_another_needs() {
        let mut budget = Budget::new(1000);
        let mut held = ClientMemory::default();
        let mut hold =
            |budget: &mut Budget, now: ClientMemory| budget.change(std::mem::replace(&mut held, now), now);
        assert!(
            budget.takes(Share::Reads, 5000) && budget.takes(Share::Others, 5000),
            "nothing else is in flight"
        );
        hold(&mut budget, ClientMemory { reads: 400, ..ClientMemory::default() });
        assert!(budget.takes(Share::Reads, 100) && !budget.takes(Share::Reads, 101));
        assert!(budget.takes_upload(0, 250) && !budget.takes_upload(0, 251));
        hold(&mut budget, ClientMemory { reads: 500, upload: 250, others: 0 });
        assert!(budget.takes(Share::Others, 250), "there is always room for what is small");
        hold(&mut budget, ClientMemory { reads: 500, upload: 250, others: 200 });
        assert!(budget.takes(Share::Others, 50) && !budget.takes(Share::Others, 51));
        assert!(budget.takes_upload(250, 250) && !budget.takes_upload(250, 251));
        hold(&mut budget, ClientMemory::default());
        assert_eq!(budget.bytes(), 0);
    }
}
