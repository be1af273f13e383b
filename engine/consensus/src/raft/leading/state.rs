//! The state that exists only while a replica leads, and the values that a quorum of its peers has reached.

use super::transfers::{StallTransfer, Transfers};
use crate::raft::effects::Effects;
use crate::raft::membership::{Member, Membership, PerNode};
use crate::raft::progress::Progress;
use crate::raft::read_index::ReadIndexQueue;
use crate::raft::replicated_time::Timestamps;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, ReplicatedMs};

/// The state that only a leader has.
#[derive(Clone, Debug)]
pub(in crate::raft) struct Leader {
    /// The index of the leader's first entry, normally its no-op. Entries from here on belong to its own generation.
    pub(super) generation_start: Index,
    /// The replication progress of each peer.
    pub(super) progress: PerNode<Progress>,
    /// The size in bytes of each uncommitted entry of this generation, in log order.
    pub(super) uncommitted_sizes: VecDeque<u32>,
    pub(super) uncommitted_bytes: u64,
    timestamps: Timestamps,
    pub(super) reads: ReadIndexQueue,
    /// Rejections of client requests that are deferred like linearizable reads, until the entries that they are based
    /// on can no longer change.
    pub(super) rejections: ReadIndexQueue,

    /// The number of the latest heartbeat round.
    pub(super) round: u64,
    /// The start time of the latest round, if no input has arrived since, which means that its messages are still
    /// unsent.
    pub(super) unsent_round_started_at: Option<Monotonic>,
    /// A sample of rounds with their send times. Any round was sent no earlier than the last sample at or before it.
    pub(super) round_samples: VecDeque<(u64, Monotonic)>,
    pub(super) heartbeat_deadline: Monotonic,
    /// The time from which the next round goes to every peer, including those that shard heartbeats cover.
    pub(super) full_round_due_at: Monotonic,
    /// The start of the grace period: check-quorum measures the peers' silence from this time at the earliest.
    pub(super) grace_start: Monotonic,
    /// The end of a process pause that `handle_pause` has not handled yet.
    pub(super) pending_pause: Option<Monotonic>,
    /// The end of the last process pause that restarted the grace period.
    last_excused_pause: Option<Monotonic>,
    /// The attempts to transfer leadership because the local disk has stalled.
    pub(super) stall_transfer: StallTransfer,
    /// The index of the committed configuration for which `finalize_configuration` has done its work.
    finalized_configuration: Option<Index>,
    /// The planned leadership transfers.
    pub(super) transfers: Transfers,
    /// Set once a leadership transfer has begun in this generation. From then on, no [lease](super::Lease) is valid.
    pub(super) transfer_started: bool,
}

impl Leader {
    /// Begins a leadership at `now`. The first heartbeat is due after the interval `heartbeat`.
    pub(in crate::raft) fn new(
        generation_start: Index,
        progress: PerNode<Progress>,
        now: Monotonic,
        heartbeat: Duration,
    ) -> Leader {
        Leader {
            generation_start,
            progress,
            uncommitted_sizes: VecDeque::new(),
            uncommitted_bytes: 0,
            timestamps: Timestamps::default(),
            reads: ReadIndexQueue::default(),
            rejections: ReadIndexQueue::default(),
            round: 0,
            unsent_round_started_at: None,
            round_samples: VecDeque::new(),
            heartbeat_deadline: now.after(heartbeat),
            full_round_due_at: now,
            grace_start: now,
            pending_pause: None,
            last_excused_pause: None,
            stall_transfer: StallTransfer::default(),
            finalized_configuration: None,
            transfers: Transfers::default(),
            transfer_started: false,
        }
    }

    /// Returns the progress of each peer.
    #[inline]
    pub(in crate::raft) fn progress(&self) -> &[(Member, Progress)] {
        self.progress.as_slice()
    }

    /// Returns the progress of the peer `node`.
    #[inline]
    pub(in crate::raft) fn progress_of(&self, node: NodeId) -> Option<&Progress> {
        self.progress.get(node)
    }

    #[inline]
    pub(in crate::raft) fn progress_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        self.progress.get_mut(node)
    }

    /// Replicates to the peers of `membership` from now on. A new peer is first assumed to have the log up to `last`.
    pub(in crate::raft) fn set_peers(&mut self, membership: &Membership, last: Index, now: Monotonic) {
        self.progress.set_members(membership.peer_members(), |_| Progress::new(last, now, None));
    }

    /// Records that the channel to `node` broke, so that the messages in flight are lost.
    pub(in crate::raft) fn peer_down(&mut self, node: NodeId) {
        if let Some(progress) = self.progress.get_mut(node) {
            progress.on_channel_down();
        }
        self.transfers.peer_down(node);
    }

    /// Whether an entry of this generation is committed. Until then, a leader does not know what its predecessors
    /// committed.
    #[inline]
    pub(in crate::raft) fn has_committed_own_entry(&self, high_water: Index) -> bool {
        high_water >= self.generation_start
    }

    /// Counts an entry that the leader has appended against the limits on uncommitted entries.
    #[inline]
    pub(in crate::raft) fn count_uncommitted(&mut self, record_bytes: u32) {
        self.uncommitted_sizes.push_back(record_bytes);
        self.uncommitted_bytes += u64::from(record_bytes);
    }

    /// Records that the follow-up work for the committed configuration at `index` begins. Returns false if it has begun
    /// before.
    #[inline]
    pub(in crate::raft) fn begin_finalizing(&mut self, index: Index) -> bool {
        let is_new = self.finalized_configuration != Some(index);
        if is_new {
            self.finalized_configuration = Some(index);
        }
        is_new
    }

    /// Returns the time at which the next heartbeat is due, unless the leader is quiet.
    #[inline]
    pub(in crate::raft) fn heartbeat_deadline(&self) -> Monotonic {
        self.heartbeat_deadline
    }

    /// Moves the next heartbeat to `until`.
    #[inline]
    pub(in crate::raft) fn defer_heartbeat(&mut self, until: Monotonic) {
        self.heartbeat_deadline = until;
    }

    /// Records that a pause of this process has ended at `now`.
    pub(in crate::raft) fn record_pause(&mut self, now: Monotonic) {
        self.pending_pause = Some(now);
    }

    /// Records that input has arrived. A round that began before the input may already have been sent, so it cannot
    /// confirm later reads.
    #[inline]
    pub(in crate::raft) fn mark_round_sent(&mut self) {
        self.unsent_round_started_at = None;
    }

    /// Whether reads or deferred rejections are waiting for a quorum to confirm the leadership.
    #[inline]
    pub(in crate::raft) fn awaits_confirmation(&self) -> bool {
        !self.reads.is_empty() || !self.rejections.is_empty()
    }

    /// Rejects the waiting reads and deferred rejections, because the leadership has ended.
    pub(in crate::raft) fn reject_waiting(&mut self, effects: &mut Effects) {
        self.reads.reject_all(effects);
        self.rejections.reject_all(effects);
    }

    /// Returns the target of the planned transfer in progress.
    #[inline]
    pub(in crate::raft) fn transfer_target(&self) -> Option<NodeId> {
        self.transfers.target()
    }

    /// Returns the follower that is requested to campaign because the local disk has stalled.
    #[inline]
    pub(in crate::raft) fn stall_transfer_target(&self) -> Option<NodeId> {
        self.stall_transfer.target()
    }

    /// Frees the unused memory of queues.
    pub(in crate::raft) fn shrink(&mut self) {
        self.uncommitted_sizes.shrink_to_fit();
        self.round_samples.shrink_to_fit();
        self.progress.iter_mut().for_each(|(_, peer)| peer.shrink());
    }

    /// Returns the timestamp for a new entry whose predecessor has the timestamp `last_timestamp`.
    #[inline]
    pub(in crate::raft) fn assign_timestamp(
        &mut self,
        clock: Clock,
        last_timestamp: ReplicatedMs,
        membership: &Membership,
    ) -> ReplicatedMs {
        let Leader { timestamps, progress, .. } = self;
        timestamps.timestamp(clock, last_timestamp, membership, |peer| progress.get(peer)?.clock_report)
    }

    /// Returns the highest value that a majority has reached. `local` is this node's value, and `peer_value` returns a
    /// peer's.
    pub(super) fn quorum_value<T: Ord + Copy + Default>(
        &self,
        membership: &Membership,
        local: T,
        peer_value: impl Fn(&Progress) -> T,
    ) -> T {
        membership.majority_value(local, |peer| self.progress.get(peer).map_or(T::default(), &peer_value))
    }

    /// Returns the first round that is sent after the current input. Messages are sent at the end of an event-loop
    /// tick, so a round that began in this tick qualifies.
    fn next_round(&self, clock: Clock) -> u64 {
        if self.unsent_round_started_at == Some(clock.now) { self.round } else { self.round + 1 }
    }

    /// Releases the reads and deferred rejections for which a quorum has confirmed the leadership.
    pub(super) fn release_confirmed(
        &mut self,
        committed: (Generation, Index),
        membership: &Membership,
        effects: &mut Effects,
    ) {
        if !self.awaits_confirmation() {
            return;
        }
        let confirmed = (self.confirmed_round(membership), self.confirmed_shard_heartbeat(membership));
        self.reads.release_confirmed(confirmed, committed, effects);
        self.rejections.release_confirmed(confirmed, committed, effects);
    }

    /// Handles a pause of this process by restarting the grace period, so that check-quorum does not blame the peers
    /// for the silence. It runs after the input that arrived during the pause. A pause is not excused if no quorum has
    /// responded to anything sent since the previous pause, because otherwise a partitioned leader that is paused
    /// repeatedly would lead forever.
    pub(super) fn handle_pause(&mut self, now: Monotonic, membership: &Membership) {
        if let Some(pause_end) = self.pending_pause.take()
            && self
                .last_excused_pause
                .is_none_or(|previous| self.last_quorum_contact(now, membership) >= previous)
        {
            (self.grace_start, self.last_excused_pause) = (pause_end, Some(pause_end));
        }
    }

    /// Returns the latest round to which a quorum, including the leader, has responded.
    pub(super) fn confirmed_round(&self, membership: &Membership) -> u64 {
        self.quorum_value(membership, self.round, Progress::counted_round)
    }

    /// Returns the latest time at which a quorum, including the leader, certainly followed this leader. That is the
    /// send time of the messages to which the quorum responded.
    pub(super) fn last_quorum_contact(&self, now: Monotonic, membership: &Membership) -> Monotonic {
        self.quorum_value(membership, now, Progress::counted_contact)
    }

    /// Returns the latest shard heartbeat to which a quorum, including the leader, responded while following this
    /// leader.
    fn confirmed_shard_heartbeat(&self, membership: &Membership) -> u64 {
        // The leader needs no shard heartbeat from itself, so it counts as having confirmed all of them.
        self.quorum_value(membership, u64::MAX, |peer| {
            if peer.lost_entry.is_some() { 0 } else { peer.shard_heartbeat }
        })
    }

    /// Whether the leader and the followers that respond to shard heartbeats form a quorum. The leader's own value is
    /// `true`.
    pub(super) fn has_shard_heartbeat_quorum(&self, membership: &Membership) -> bool {
        self.quorum_value(membership, true, |peer| {
            peer.has_shard_heartbeats && peer.is_following && !peer.is_down() && peer.lost_entry.is_none()
        })
    }

    /// Returns the round and the shard heartbeat that can each confirm the leadership for a request that arrives now.
    /// The shard heartbeat is 0 if only the round can.
    pub(super) fn next_confirmation(
        &self,
        clock: Clock,
        membership: &Membership,
        next_shard_heartbeat: u64,
    ) -> (u64, u64) {
        let by_shard_heartbeats =
            !membership.peers().is_empty() && self.has_shard_heartbeat_quorum(membership);
        (self.next_round(clock), if by_shard_heartbeats { next_shard_heartbeat } else { 0 })
    }

    /// Returns the time until which a quorum has promised not to vote for another candidate. The leader's own promise
    /// never ends.
    pub(super) fn lease_expiry(&self, membership: &Membership) -> Monotonic {
        self.quorum_value(membership, Monotonic(u64::MAX), Progress::lease_promised_until)
    }
}
