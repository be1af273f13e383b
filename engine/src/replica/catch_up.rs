//! The transfer of log bases. A base goes to a follower whose next entries this log has removed, or to a replica that
//! lost entries which no replica keeps.
//!
//! A base is sent as one record, so that its checksums, partition and cluster are verified like those of entries. It
//! counts as bulk data in flight. [`tidelog_consensus::Base`] describes its content, and the receiving replica decides
//! whether to use it.

use super::{Context, PartitionReplica};
use crate::model::transport::PeerBody;
use bytes::Bytes;
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog_consensus::{Base, Entries, Member, Message, Repair};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::memory::Unused;
use tidelog_types::{Index, Monotonic, NodeId, RecordHeader, RecordKind};

/// Time between two requests for a base, each to another peer.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// A peer gets no more than one base in this time.
const GIVE_EVERY: Duration = Duration::from_millis(100);

/// The rate limits for requesting and sending bases.
#[derive(Debug, Default)]
pub(super) struct Bases {
    /// The earliest time of the next request. `turn` selects the peer to ask.
    ask_at: Monotonic,
    turn: usize,
    /// The time at which each requesting peer last got a base.
    given: BTreeMap<NodeId, Monotonic>,
}

impl Unused for Bases {
    const UNUSED: &Bases = &Bases { ask_at: Monotonic(0), turn: 0, given: BTreeMap::new() };
}

impl PartitionReplica {
    /// Sends a peer the base of this log, if it needs one.
    pub(super) fn pump_base(&mut self, cx: &mut Context<'_>, peer: NodeId) {
        if cx.transport.room(peer, self.id) == 0 {
            return;
        }
        let taken = self.replica.take_base(cx.clock, peer, bytes_max(cx));
        let (Some((message, base)), Some(to)) = (taken, self.replica.member_of(peer)) else { return };
        match &base {
            Some(base) => tracing::info!(
                partition = %self.id, %peer, first = %base.start().index.next(),
                "a follower needs entries that this log has removed: it is to begin behind them"
            ),
            None => tracing::debug!(partition = %self.id, %peer, "a follower needs a snapshot"),
        }
        let records = base.iter().map(|base| self.record_of(cx, base)).collect();
        if !self.send(cx, to, PeerBody::Raft(Message::Free(message)), records) {
            self.replica.peer_down(cx.clock, peer);
            self.replica.peer_up(cx.clock, peer);
        }
    }

    /// Whether only a base can repair this replica: it no longer knows the effect of removed entries, or no replica has
    /// its damaged entries.
    fn wants_base(&self) -> bool {
        let wanted = self.replica.base_wanted().is_some() && !self.is_alone();
        wanted && (!self.is_damaged() || self.hopeless().is_some())
    }

    /// The time of the next request for a base, if one is needed.
    pub(super) fn base_deadline(&self) -> Option<Monotonic> {
        self.wants_base().then_some(self.bases.ask_at)
    }

    /// Asks the next peer for a base, if one is needed.
    pub(super) fn seek_base(&mut self, cx: &mut Context<'_>) {
        let now = cx.clock.now;
        if now < self.bases.ask_at || !self.wants_base() {
            return;
        }
        self.bases.ask_at = now.after(ASK_EVERY);
        let helpers = self.replica.helpers();
        let removed = self.replica.base_wanted().unwrap_or(Index::ZERO);
        let turn = self.bases.turn.checked_rem(helpers.len()).unwrap_or(0);
        self.bases.turn = self.bases.turn.wrapping_add(1);
        if let Some(helper) = helpers.get(turn) {
            self.send(cx, *helper, PeerBody::Repair(Repair::FetchBase { removed }), Vec::new());
        }
    }

    /// Answers a peer's request for a base. A peer that gets none asks again.
    pub(super) fn give_base(&mut self, cx: &mut Context<'_>, to: Member, removed: Index) {
        let now = cx.clock.now;
        let late = self.bases.given.get(&to.node).is_none_or(|at| now.since(*at) >= GIVE_EVERY);
        if !late || cx.transport.room(to.node, self.id) == 0 {
            return;
        }
        self.bases.given.insert(to.node, now);
        if let Some(base) = self.replica.base(removed, bytes_max(cx)) {
            let record = self.record_of(cx, &base);
            self.send(cx, to, PeerBody::Repair(Repair::Base), vec![record]);
        }
    }

    /// Handles a base from a peer.
    pub(super) fn take_base(&mut self, cx: &mut Context<'_>, from: Member, came: Entries<'_>) {
        let Some(base) = came.base else { return };
        let damaged = self.replica.damaged_entries();
        if self.replica.recover(cx.clock, base, &mut cx.scratch.effects) {
            tracing::warn!(
                partition = %self.id, from = %from.node, first = %base.start().index.next(), damaged,
                "the log begins later: no replica has the damaged entries before that any more, and readers do not see them"
            );
        }
        self.settle(cx, super::log_writes::Source::None);
    }

    /// Releases the pins below `first`, where the log is about to begin. `snapshot` says that a snapshot precedes it.
    pub(super) fn release_pins_below(&self, first: Index, snapshot: bool) {
        let expired = self.marks.pins.begin_at(first, snapshot);
        if expired > 0 {
            tracing::warn!(partition = %self.id, expired, "pins were released: this replica was so far behind that its log begins later now");
        }
    }

    fn record_of(&self, cx: &Context<'_>, base: &Base) -> Bytes {
        let (payload, start) = (base.encode(), base.start());
        let header = RecordHeader {
            index: start.index,
            generation: start.generation,
            cluster: cx.cluster,
            payload_len: u32::try_from(payload.len()).expect("it was made to fit"),
            payload_crc: tidelog_types::checksum(&payload),
            ..RecordHeader::new(RecordKind::Base, self.id)
        };
        let mut record = vec![0; header.record_bytes()];
        header.encode(&mut record);
        let from = header.head_bytes();
        record[from..from + payload.len()].copy_from_slice(&payload);
        Bytes::from(record)
    }
}

/// The maximum size of a base. It must fit a batch of the receiver's WAL, which is configured like this one.
fn bytes_max(cx: &Context<'_>) -> usize {
    PAYLOAD_BYTES_MAX.min(cx.wal.message_bytes_max())
}
