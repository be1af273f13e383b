//! Planned leadership transfers: a leader brings a chosen voter up to date and requests it to campaign.
//!
//! | Stage | Appends | Ends when |
//! |---|---|---|
//! | catching up | are admitted | the target finishes a catch-up attempt within the election timeout divided by [`CATCH_UP_DIVISOR`] |
//! | final stage | are rejected as busy | everything is committed and durable at the target, which is then requested to campaign ([`ImmediateMessage::TransferLeadership`]); its vote request ends the leadership |
//!
//! A *catch-up attempt* ends when the target has acknowledged the entries that the log held when the attempt began. If
//! an attempt takes too long, another attempt follows.
//!
//! Each stage takes at most an election timeout. A transfer is aborted if a stage takes longer, or if the target
//! rejects it, disconnects or stops responding. The leader then admits appends again. In the final stage a leader
//! creates no entry of any kind, because the target could not be elected without that entry.
//!
//! Safety does not depend on any of this: the target needs its votes like any candidate, and the old leader
//! leads until the vote request arrives.
//!
//! # Transfers on a stalled disk
//! A hung disk reports no error. A leader on such a disk keeps sending heartbeats, even once its WAL has no room for
//! further appends. So the shard watches the age of the oldest write that is not durable, and reports it to the replica
//! ([`crate::Environment::disk`]). A replica with a stalled disk campaigns after all others. If it is the leader, and
//! the other voters with healthy disks form a majority, it requests the most up-to-date of them to campaign, and
//! remains leader until that voter's vote request arrives. The transfer writes nothing. Without such a majority the
//! replica remains leader, because no other replica would do better. Voters that the leader cannot reach count as
//! healthy if other nodes reach them ([`crate::Environment::has_cut_link`]).
//!
//! If the followers can commit entries without the leader's disk, the leader first tries a planned transfer, because
//! that leaves no append with an unknown outcome.

use super::{Leading, LeadingView};
use crate::raft::disk::DiskHealth;
use crate::raft::effects::{Effects, Outgoing};
use crate::raft::fitness::{Fitness, TransferCause};
use crate::raft::log::derived::DerivedState;
use crate::raft::membership::Member;
use crate::raft::message::ImmediateMessage;
use crate::raft::progress::Progress;
use crate::raft::transfer_error::TransferError;
use core::cmp::Reverse;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId};

/// The final stage begins once the target finishes a catch-up attempt within the election timeout divided by this. That
/// stage needs one more attempt and one more round trip, so it then fits into its own timeout. A stricter limit would
/// keep a leader under load from ever leaving a node whose network has become slow.
const CATCH_UP_DIVISOR: u32 = 2;
/// A peer's disk counts as healthy while its oldest pending write is younger than the stall timeout divided by this.
/// If a disk counted as healthy until it stalls, leadership would rotate among nodes whose disks are shared or equally
/// slow.
const HEALTHY_DISK_DIVISOR: u32 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TransferStage {
    /// The target must acknowledge the log up to `end`, the last index when the attempt began at `attempt_started_at`.
    CatchingUp { attempt_started_at: Monotonic, end: Index },
    /// The final stage, in which the leader creates no entries. `request_sent` is set once the target was requested to
    /// campaign.
    Final { request_sent: bool },
}

/// A transfer in progress.
#[derive(Clone, Debug)]
pub(super) struct Transfer {
    /// The transfer's number within this leadership, counted from 1. Rejections carry the number, so that a late
    /// rejection of an earlier transfer does not abort this transfer.
    number: u64,
    to: NodeId,
    stage: TransferStage,
    /// The time at which the current stage began.
    stage_started_at: Monotonic,
    /// Whether the channel to the target broke.
    channel_broken: bool,
}

/// The transfers of one leadership.
#[derive(Clone, Debug, Default)]
pub(super) struct Transfers {
    active: Option<Transfer>,
    /// The number of transfers begun.
    count: u64,
}

impl Transfers {
    /// Records that the channel to `node` broke.
    pub(super) fn peer_down(&mut self, node: NodeId) {
        if let Some(transfer) = self.active.as_mut().filter(|transfer| transfer.to == node) {
            transfer.channel_broken = true;
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Returns the target of the transfer in progress.
    #[inline]
    pub(super) fn target(&self) -> Option<NodeId> {
        self.active.as_ref().map(|transfer| transfer.to)
    }
}

/// A leader's attempt to transfer leadership because its disk has stalled.
#[derive(Clone, Debug, Default)]
pub(super) struct StallTransfer {
    /// The follower that is requested to campaign, and the time of the first request.
    to: Option<(NodeId, Monotonic)>,
    /// The followers that were requested earlier and did not campaign.
    tried_targets: Vec<NodeId>,
    /// Whether a planned transfer has been tried during this stall.
    has_tried_planned: bool,
}

impl StallTransfer {
    #[inline]
    pub(super) fn target(&self) -> Option<NodeId> {
        self.to.map(|(node, _)| node)
    }
}

impl<S: DerivedState> Leading<'_, S> {
    /// Begins a planned transfer to `to`, or to the fittest voter if that is `None`, and returns the target. If the
    /// same transfer is already in progress, it continues. Every planned transfer begins here.
    pub(in crate::raft) fn begin_transfer(
        &mut self,
        clock: Clock,
        cause: TransferCause,
        to: Option<NodeId>,
        effects: &mut Effects,
    ) -> Result<NodeId, TransferError> {
        if let Some(active_transfer) = &self.leader.transfers.active {
            let is_same_target = to.is_none_or(|to| to == active_transfer.to);
            return if is_same_target {
                Ok(active_transfer.to)
            } else {
                Err(TransferError::InProgress { to: active_transfer.to })
            };
        }
        to.into_iter().try_for_each(|to| self.view().check_transfer_target(clock, to))?;
        let is_candidate = |node| to.is_none_or(|to| to == node);
        let to =
            self.view().transfer_target(clock, cause, &is_candidate).ok_or(TransferError::NoCandidate)?;
        effects.transfer_begun = Some((to, cause));
        let end = self.log.last().index;
        self.leader.transfer_started = true;
        self.leader.transfers.count += 1;
        self.leader.transfers.active = Some(Transfer {
            number: self.leader.transfers.count,
            to,
            stage: TransferStage::CatchingUp { attempt_started_at: clock.now, end },
            stage_started_at: clock.now,
            channel_broken: false,
        });
        self.advance_transfer(clock, effects);
        Ok(to)
    }

    /// Aborts a transfer that has timed out, so that appends are rejected for at most an election timeout even if the
    /// next tick is late.
    #[inline]
    pub(in crate::raft) fn abort_expired_transfer(&mut self, clock: Clock, effects: &mut Effects) {
        if clock.now >= self.view().transfer_deadline() {
            self.advance_transfer(clock, effects);
        }
    }

    /// Advances or aborts the transfer, after input or at its deadline.
    #[inline]
    pub(in crate::raft) fn advance_transfer(&mut self, clock: Clock, effects: &mut Effects) {
        if self.leader.transfers.is_active() {
            self.reborrow().step_transfer(clock, effects);
        }
    }

    fn step_transfer(&mut self, clock: Clock, effects: &mut Effects) {
        let last = self.log.last().index;
        let committed = self.log.high_water();
        let now = clock.now;
        let timeout = self.settings.election_timeout;
        let generation = self.generation;
        let Some(transfer) = &mut self.leader.transfers.active else { return };
        let to = transfer.to;
        let timed_out = now.since(transfer.stage_started_at) >= timeout;
        let matched = self.leader.progress.get(to).map_or(Index::ZERO, Progress::counted_index);
        let failure = match &mut transfer.stage {
            _ if transfer.channel_broken => Some(TransferError::Disconnected(to)),
            TransferStage::CatchingUp { .. } if timed_out => Some(TransferError::TooSlow(to)),
            TransferStage::Final { .. } if timed_out => Some(TransferError::TimedOut(to)),
            TransferStage::CatchingUp { attempt_started_at, end } if matched >= *end => {
                if now.since(*attempt_started_at) <= timeout / CATCH_UP_DIVISOR {
                    (transfer.stage, transfer.stage_started_at) =
                        (TransferStage::Final { request_sent: false }, now);
                } else {
                    (*attempt_started_at, *end) = (now, last);
                }
                None
            }
            _ => None,
        };
        if let Some(reason) = failure {
            tidelog_types::Branch::TransferAborted.mark();
            self.leader.transfers.active = None;
            effects.transfer_aborted = Some(reason);
            return;
        }
        // Once everything is committed, no client of this leader is left without a response.
        if let TransferStage::Final { request_sent: request_sent @ false } = &mut transfer.stage
            && matched >= last
            && committed >= last
            && let Some(to) = self.membership.configuration().member(to)
        {
            *request_sent = true;
            let message = ImmediateMessage::TransferLeadership { generation, transfer: transfer.number };
            effects.send_now.push(Outgoing { to, message });
        }
    }

    /// Repeats the request to campaign with each heartbeat, because it may have been lost.
    pub(in crate::raft) fn resend_transfer_request(&mut self, clock: Clock, effects: &mut Effects) {
        if let Some(Transfer { stage: TransferStage::Final { request_sent }, .. }) =
            &mut self.leader.transfers.active
        {
            *request_sent = false;
        }
        self.advance_transfer(clock, effects);
    }

    /// Handles the target's rejection of the request to campaign.
    pub(in crate::raft) fn on_transfer_rejected(
        &mut self,
        from: NodeId,
        generation: Generation,
        number: u64,
        effects: &mut Effects,
    ) {
        let is_rejected_transfer = |transfer: &mut Transfer| transfer.to == from && transfer.number == number;
        if generation == self.generation
            && self.leader.transfers.active.take_if(is_rejected_transfer).is_some()
        {
            effects.transfer_aborted = Some(TransferError::Rejected(from));
            tidelog_types::Branch::TransferRejected.mark();
        }
    }

    /// Transfers leadership if the local disk has stalled and a transfer would help. This is called at each heartbeat,
    /// which repeats the request. The target has one election timeout to send its vote request; after that, another
    /// follower is tried.
    pub(in crate::raft) fn transfer_if_disk_stalled(&mut self, clock: Clock, effects: &mut Effects) {
        if self.leader.transfers.is_active() {
            return; // the planned transfer ends soon, and two targets would split the votes
        }
        let timeout = self.settings.election_timeout;
        let write_age_max = self.settings.stall_timeout / HEALTHY_DISK_DIVISOR;
        let is_local_disk_stalled = self.environment.disk.health == DiskHealth::Stalled;
        // While the local disk works, the list stays empty, so the majority check below ends any earlier attempt.
        let healthy_voters = self
            .leader
            .progress
            .iter()
            .filter(|(_, peer)| is_local_disk_stalled && peer.is_healthy(clock.now, timeout, write_age_max))
            .filter(|(to, _)| self.membership.configuration().is_voter(to.node));
        // Prefer the fittest peers, and among those the most up-to-date.
        let mut healthy_voters: Vec<_> = healthy_voters
            .map(|(node, peer)| (peer.fitness(clock.now), Reverse(peer.matched()), node.node))
            .collect();
        healthy_voters.sort_unstable();
        let is_healthy = |node: NodeId| healthy_voters.iter().any(|(_, _, peer)| *peer == node);
        // A voter at the other end of a cut link is of no use to this leader, but can elect a successor.
        let is_cut_off = |node: NodeId| {
            self.environment.has_cut_link && self.leader.progress.get(node).is_some_and(Progress::is_down)
        };
        if healthy_voters.is_empty()
            || !self.membership.configuration().has_majority(|node| is_healthy(node) || is_cut_off(node))
        {
            self.leader.stall_transfer = StallTransfer::default();
            return;
        }
        // Entries that wait for the local disk before they are sent would keep a planned transfer from finishing.
        let committed = self.log.high_water();
        let needs_local_disk =
            committed < self.log.last().index && committed <= self.durability.durable_index();
        let may_plan = !core::mem::replace(&mut self.leader.stall_transfer.has_tried_planned, true);
        let planned = (may_plan && !needs_local_disk)
            .then(|| self.begin_transfer(clock, TransferCause::DiskStalled, None, effects));
        if let Some(Ok(to)) = planned {
            self.leader.stall_transfer.tried_targets.push(to);
            return tidelog_types::Branch::StalledTransfer.mark();
        }
        let StallTransfer { to, mut tried_targets, has_tried_planned } =
            core::mem::take(&mut self.leader.stall_transfer);
        let is_still_pending =
            |(node, since): &(NodeId, Monotonic)| clock.now.since(*since) < timeout && is_healthy(*node);
        let to = to.filter(is_still_pending).or_else(|| {
            tried_targets.extend(to.map(|(node, _)| node));
            if healthy_voters.iter().all(|(_, _, node)| tried_targets.contains(node)) {
                tried_targets.clear();
            }
            let next_target = healthy_voters.iter().find(|(_, _, node)| !tried_targets.contains(node));
            effects.transfer_begun = next_target.map(|(_, _, node)| (*node, TransferCause::DiskStalled));
            next_target.map(|(_, _, node)| (*node, clock.now))
        });
        if let Some(to) = to.and_then(|(to, _)| self.membership.configuration().member(to)) {
            self.leader.transfer_started = true;
            let message = ImmediateMessage::TransferLeadership { generation: self.generation, transfer: 0 };
            effects.send_now.push(Outgoing { to, message });
            tidelog_types::Branch::StalledTransfer.mark();
        }
        self.leader.stall_transfer = StallTransfer { to, tried_targets, has_tried_planned };
    }
}

impl<S: DerivedState> LeadingView<'_, S> {
    /// Whether a transfer is in its final stage, in which the leader creates no entries.
    #[inline]
    pub fn is_in_final_transfer_stage(&self) -> bool {
        let is_final = |transfer: &Transfer| matches!(transfer.stage, TransferStage::Final { .. });
        self.leader.transfers.active.as_ref().is_some_and(is_final)
    }

    /// Returns the time at which the transfer must be checked even without input.
    #[inline]
    pub(in crate::raft) fn transfer_deadline(&self) -> Monotonic {
        match &self.leader.transfers.active {
            Some(transfer) if transfer.channel_broken => Monotonic(0),
            Some(transfer) => transfer.stage_started_at.after(self.settings.election_timeout),
            None => Monotonic(u64::MAX),
        }
    }

    /// Returns the fittest voter that `is_candidate`, could become the leader now, and is fit enough for `cause`. The
    /// partition id breaks ties, so that one node's leaderships are spread over all other nodes.
    pub fn transfer_target(
        &self,
        clock: Clock,
        cause: TransferCause,
        is_candidate: &dyn Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let own_fitness = Fitness::of_replica(self.log, self.environment);
        let peer_count = self.leader.progress().len() as u64;
        let tie_breaker =
            |slot: usize| (slot as u64 + self.partition.0 % peer_count.max(1)) % peer_count.max(1);
        let eligible_peers = self.leader.progress().iter().enumerate().filter(|(_, (peer, progress))| {
            is_candidate(peer.node)
                && cause.accepts(own_fitness, progress.fitness(clock.now))
                && self.check_transfer_target(clock, peer.node).is_ok()
        });
        let rank = |(slot, (_, peer)): &(usize, &(Member, Progress))| {
            (Reverse(peer.fitness(clock.now)), tie_breaker(*slot))
        };
        eligible_peers.max_by_key(rank).map(|(_, (peer, _))| peer.node)
    }

    /// Checks that a transfer to `node` may begin.
    fn check_transfer_target(&self, clock: Clock, node: NodeId) -> Result<(), TransferError> {
        let configuration = self.membership.configuration();
        if configuration.is_joint() || self.log.configured_at().index > self.log.high_water() {
            return Err(TransferError::MembershipChanging);
        }
        let progress = |node: NodeId| {
            self.leader.progress().iter().find(|(peer, _)| peer.node == node).map(|(_, progress)| progress)
        };
        let peer =
            progress(node).filter(|_| configuration.is_voter(node)).ok_or(TransferError::NotVoter(node))?;
        if !self.is_peer_healthy(clock, peer) {
            return Err(TransferError::Unsteady(node));
        }
        let entries = self.lag(peer);
        if peer.needs_removed_entries() || entries > self.settings.uncommitted_entries_max {
            return Err(TransferError::Behind { node, entries });
        }
        let can_vote = |voter: NodeId| match progress(voter) {
            Some(peer) => self.is_peer_healthy(clock, peer),
            None => voter == self.settings.node && self.environment.disk.health != DiskHealth::Stalled,
        };
        if configuration.has_majority(can_vote) { Ok(()) } else { Err(TransferError::NoQuorum) }
    }

    /// Whether a peer responds, and its disk completes writes.
    fn is_peer_healthy(&self, clock: Clock, peer: &Progress) -> bool {
        let write_age_max = self.settings.stall_timeout / HEALTHY_DISK_DIVISOR;
        !peer.is_down() && peer.is_healthy(clock.now, self.settings.election_timeout, write_age_max)
    }

    /// Returns the number of entries that a peer has not acknowledged.
    fn lag(&self, peer: &Progress) -> u64 {
        self.log.last().index.0.saturating_sub(peer.counted_index().0)
    }
}
