//! Planned leadership transfers: a leader brings a chosen voter up to date and asks it to campaign.
//!
//! | Stage | Appends | Ends when |
//! |---|---|---|
//! | catching up | are admitted | the target has confirmed, within [`ROUND_PART`] of an election time-out, everything that the log held when that time began |
//! | final stage | are refused as busy | everything is committed and durable at the target, which is then asked to campaign ([`FreeMessage::TransferLeadership`]); its vote request ends the leadership |
//!
//! Each stage takes at most an election time-out. A transfer is aborted if it takes longer, or if its target refuses,
//! loses its channel or stops answering. The leader then admits appends again. In the final stage a leader creates no
//! entry of any kind, because the target could not be elected without it.
//!
//! Safety does not depend on any of this: the target needs its votes like any candidate, and the old leader
//! leads until the vote request arrives.
//!
//! # Transfers on a stalled disk
//! A hung disk reports no error. Its leader acknowledges nothing, but keeps sending heartbeats. So the shard watches
//! the age of the oldest write that is not durable, and tells the replica ([`crate::Environment::disk`]). A replica with
//! a stalled disk grants no pre-vote and does not campaign. If it leads, and the other voters with steady disks are a
//! majority, it asks the most up-to-date of them to campaign. It remains leader until that voter's vote request
//! arrives. The transfer writes nothing. Without such a majority the replica remains leader, because no other would do
//! better.

use super::progress::Progress;
use super::{Replica, RoleState};
use crate::codec::NUMBER_MAX;
use crate::disk::DiskHealth;
use crate::effects::{Effects, Outgoing};
use crate::membership::Member;
use crate::message::FreeMessage;
use crate::no_transfer::NoTransfer;
use core::cmp::Reverse;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId};

/// The final stage begins once the target finishes a catch-up round within the election time-out divided by this.
const ROUND_PART: u32 = 4;
/// A peer's disk is steady while its oldest write is younger than the stall time-out divided by this. Without the
/// margin, leadership would rotate among nodes whose disks are shared or equally slow.
const STEADY_PART: u32 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TransferStage {
    /// The target must confirm the log up to `end`, which was the last index at `since`.
    CatchingUp { since: Monotonic, end: Index },
    /// The final stage, in which the leader creates no entries.
    Last { asked: bool },
}

/// A transfer under way.
#[derive(Clone, Debug)]
pub(super) struct Transfer {
    /// The transfer's number in this leadership, so that a late refusal of an earlier transfer does not abort it.
    number: u64,
    to: NodeId,
    stage: TransferStage,
    /// When the stage began.
    began: Monotonic,
    /// The channel to the target broke.
    lost: bool,
}

/// The transfers of one leadership.
#[derive(Clone, Debug, Default)]
pub(super) struct Transfers {
    under_way: Option<Transfer>,
    /// The number of transfers begun.
    count: u64,
}

impl Transfers {
    /// The channel to `node` broke.
    pub(super) fn peer_down(&mut self, node: NodeId) {
        if let Some(transfer) = self.under_way.as_mut().filter(|transfer| transfer.to == node) {
            transfer.lost = true;
        }
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.under_way.is_some()
    }

    /// Returns the target of the transfer in progress.
    #[inline]
    pub(super) fn target(&self) -> Option<NodeId> {
        self.under_way.as_ref().map(|transfer| transfer.to)
    }
}

/// A leader's attempt to transfer leadership because its disk has stalled.
#[derive(Clone, Debug, Default)]
pub(super) struct StallTransfer {
    /// The follower that is asked to campaign, and since when.
    to: Option<(NodeId, Monotonic)>,
    /// Followers that were asked earlier and did not campaign.
    in_vain: Vec<NodeId>,
}

impl StallTransfer {
    #[inline]
    pub(super) fn target(&self) -> Option<NodeId> {
        self.to.map(|(node, _)| node)
    }
}

impl Replica {
    /// Transfers leadership to `to`, or to the best placed voter if that is `None`. Returns the target. If the same
    /// transfer is already in progress, it continues. This replica leads until the target's vote request arrives. If
    /// the transfer is aborted instead, [`Effects::transfer_aborted`] says why.
    ///
    /// # Errors
    /// If the transfer is not begun.
    pub fn transfer(
        &mut self,
        clock: Clock,
        to: Option<NodeId>,
        effects: &mut Effects,
    ) -> Result<NodeId, NoTransfer> {
        let RoleState::Leader(leader) = &self.state else {
            return Err(NoTransfer::NotLeader { hint: self.contact.leader() });
        };
        if let Some(running) = &leader.transfers.under_way {
            let same = to.is_none_or(|to| to == running.to);
            return if same { Ok(running.to) } else { Err(NoTransfer::Running { to: running.to }) };
        }
        let to = match to {
            Some(to) => to,
            None => self.best_transfer_target(clock)?,
        };
        self.may_take_over(clock, to)?;
        let end = self.log.last().index;
        let RoleState::Leader(leader) = &mut self.state else { return Err(NoTransfer::Nobody) };
        leader.hands_on = true;
        leader.transfers.count += 1;
        leader.transfers.under_way = Some(Transfer {
            number: leader.transfers.count,
            to,
            stage: TransferStage::CatchingUp { since: clock.now, end },
            began: clock.now,
            lost: false,
        });
        self.advance_transfer(clock, effects);
        Ok(to)
    }

    /// Whether a peer answers, and its disk takes writes.
    fn answers(&self, clock: Clock, peer: &Progress) -> bool {
        let oldest_max = self.config.stall_timeout / STEADY_PART;
        !peer.is_down() && peer.is_steady(clock.now, self.config.election_timeout, oldest_max)
    }

    /// Returns the number of entries that a peer has not confirmed.
    fn lag(&self, peer: &Progress) -> u64 {
        self.log.last().index.0.saturating_sub(peer.counted().0)
    }

    /// Whether a transfer to `node` may begin.
    fn may_take_over(&self, clock: Clock, node: NodeId) -> Result<(), NoTransfer> {
        let configuration = self.membership.configuration();
        if configuration.is_joint() || self.log.configured_at().index > self.log.high_water() {
            return Err(NoTransfer::Changing);
        }
        let progress = |node: NodeId| {
            self.progress().iter().find(|(peer, _)| peer.node == node).map(|(_, progress)| progress)
        };
        let peer =
            progress(node).filter(|_| configuration.is_voter(node)).ok_or(NoTransfer::NoVoter(node))?;
        if !self.answers(clock, peer) {
            return Err(NoTransfer::Unsteady(node));
        }
        let entries = self.lag(peer);
        if peer.needs_removed_entries() || entries > self.config.uncommitted_entries_max {
            return Err(NoTransfer::Behind { node, entries });
        }
        let votes = |voter: NodeId| match progress(voter) {
            Some(peer) => self.answers(clock, peer),
            None => voter == self.config.node && self.environment.disk.health != DiskHealth::Stalled,
        };
        if configuration.is_won(votes) { Ok(()) } else { Err(NoTransfer::NoQuorum) }
    }

    /// Returns the voter that is likely to take over soonest, preferring disks that did not stall recently. The
    /// partition's number breaks ties, so that one node's leaderships spread over all others.
    fn best_transfer_target(&self, clock: Clock) -> Result<NodeId, NoTransfer> {
        self.best_of(clock, &|_, _| true).ok_or(NoTransfer::Nobody)
    }

    fn best_of(&self, clock: Clock, wanted: &dyn Fn(NodeId, &Progress) -> bool) -> Option<NodeId> {
        let count = self.progress().len() as u64;
        let turn = |at: usize| (at as u64 + self.partition.0 % count.max(1)) % count.max(1);
        let able = self.progress().iter().enumerate().filter(|(_, (peer, progress))| {
            wanted(peer.node, progress) && self.may_take_over(clock, peer.node).is_ok()
        });
        let rank = |(at, (_, peer)): &(usize, &(Member, Progress))| {
            let health = peer.disk.map_or(DiskHealth::Behind, |disk| disk.health);
            (Reverse(health), turn(*at))
        };
        able.max_by_key(rank).map(|(_, (peer, _))| peer.node)
    }

    /// Returns the target for a transfer that is not urgent, among the voters that `wanted` accepts. Only voters that
    /// report a steady disk qualify.
    pub fn steady_transfer_target(&self, clock: Clock, wanted: &dyn Fn(NodeId) -> bool) -> Option<NodeId> {
        self.best_of(clock, &|node, peer| {
            wanted(node) && peer.disk.is_some_and(|disk| disk.health == DiskHealth::Steady)
        })
    }

    /// Whether a transfer is in its final stage, in which the leader creates no entries.
    #[inline]
    pub(super) fn is_in_final_transfer_stage(&self) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let last_part = |transfer: &Transfer| matches!(transfer.stage, TransferStage::Last { .. });
        leader.transfers.under_way.as_ref().is_some_and(last_part)
    }

    /// Aborts a transfer that has timed out, so that appends are refused for at most an election time-out even if the
    /// next tick is late.
    #[inline]
    pub(super) fn end_late_transfer(&mut self, clock: Clock, effects: &mut Effects) {
        if clock.now >= self.transfer_deadline() {
            self.advance_transfer(clock, effects);
        }
    }

    /// Returns the time at which the transfer must be checked even without input.
    #[inline]
    pub(super) fn transfer_deadline(&self) -> Monotonic {
        let RoleState::Leader(leader) = &self.state else { return Monotonic(u64::MAX) };
        match &leader.transfers.under_way {
            Some(transfer) if transfer.lost => Monotonic(0),
            Some(transfer) => transfer.began.after(self.config.election_timeout),
            None => Monotonic(u64::MAX),
        }
    }

    /// Advances or aborts the transfer, after input or at its deadline.
    #[inline]
    pub(super) fn advance_transfer(&mut self, clock: Clock, effects: &mut Effects) {
        if matches!(&self.state, RoleState::Leader(leader) if leader.transfers.is_under_way()) {
            self.step_transfer(clock, effects);
        }
    }

    #[cold]
    fn step_transfer(&mut self, clock: Clock, effects: &mut Effects) {
        let (last, committed) = (self.log.last().index, self.log.high_water());
        let (now, timeout, generation) = (clock.now, self.config.election_timeout, self.generation);
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(transfer) = &mut leader.transfers.under_way else { return };
        let to = transfer.to;
        let late = now.since(transfer.began) >= timeout;
        let matched = leader.progress.get(to).map_or(Index::ZERO, Progress::counted);
        let failed = match &mut transfer.stage {
            _ if transfer.lost => Some(NoTransfer::Lost(to)),
            TransferStage::CatchingUp { .. } if late => Some(NoTransfer::TooSlow(to)),
            TransferStage::Last { .. } if late => Some(NoTransfer::TimedOut(to)),
            TransferStage::CatchingUp { since, end } if matched >= *end => {
                if now.since(*since) <= timeout / ROUND_PART {
                    (transfer.stage, transfer.began) = (TransferStage::Last { asked: false }, now);
                } else {
                    (*since, *end) = (now, last);
                }
                None
            }
            _ => None,
        };
        if let Some(why) = failed {
            tidelog_types::Branch::TransferAborted.mark();
            leader.transfers.under_way = None;
            effects.transfer_aborted = Some(why);
            return;
        }
        // With everything committed, no client of this leader is left without an answer.
        if let TransferStage::Last { asked: asked @ false } = &mut transfer.stage
            && matched >= last
            && committed >= last
            && let Some(to) = self.membership.configuration().member(to)
        {
            *asked = true;
            let message = FreeMessage::TransferLeadership { generation, transfer: transfer.number };
            effects.send_now.push(Outgoing { to, message });
        }
    }

    /// Repeats the request to campaign with each heartbeat, because it may have been lost.
    pub(super) fn repeat_transfer(&mut self, clock: Clock, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        if let Some(Transfer { stage: TransferStage::Last { asked }, .. }) = &mut leader.transfers.under_way {
            *asked = false;
        }
        self.advance_transfer(clock, effects);
    }

    /// Handles the target's refusal to campaign.
    pub(super) fn on_transfer_refused(
        &mut self,
        from: NodeId,
        generation: Generation,
        number: u64,
        effects: &mut Effects,
    ) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let this = |transfer: &mut Transfer| transfer.to == from && transfer.number == number;
        if generation == self.generation && leader.transfers.under_way.take_if(this).is_some() {
            effects.transfer_aborted = Some(NoTransfer::Refused(from));
            tidelog_types::Branch::TransferRefused.mark();
        }
    }

    /// Transfers leadership if the own disk has stalled and a transfer would help. Called at each heartbeat, which
    /// repeats the request. The target has one election time-out to send its vote request; then another follower is
    /// asked.
    pub(super) fn transfer_if_disk_stalled(&mut self, clock: Clock, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        if leader.transfers.is_under_way() {
            return; // the planned transfer ends soon, and two targets would split the votes
        }
        let timeout = self.config.election_timeout;
        let oldest_max = self.config.stall_timeout / STEADY_PART;
        let stalled = self.environment.disk.health == DiskHealth::Stalled;
        let steady = leader
            .progress
            .iter()
            .filter(|(_, peer)| stalled && peer.is_steady(clock.now, timeout, oldest_max))
            .filter(|(to, _)| self.membership.configuration().is_voter(to.node));
        // Prefer peers that did not stall recently, and among those the most up-to-date.
        let health = |peer: &Progress| peer.disk.map_or(DiskHealth::Behind, |disk| disk.health);
        let mut steady: Vec<_> =
            steady.map(|(node, peer)| (health(peer), Reverse(peer.matched()), node.node)).collect();
        steady.sort_unstable();
        let is_steady = |node: NodeId| steady.iter().any(|(_, _, peer)| *peer == node);
        if !self.membership.configuration().is_won(is_steady) {
            leader.stall_transfer = StallTransfer::default();
            return;
        }
        let StallTransfer { to, mut in_vain } = core::mem::take(&mut leader.stall_transfer);
        let waits =
            |(node, since): &(NodeId, Monotonic)| clock.now.since(*since) < timeout && is_steady(*node);
        let to = to.filter(waits).or_else(|| {
            in_vain.extend(to.map(|(node, _)| node));
            if steady.iter().all(|(_, _, node)| in_vain.contains(node)) {
                in_vain.clear();
            }
            let next = steady.iter().find(|(_, _, node)| !in_vain.contains(node));
            next.map(|(_, _, node)| (*node, clock.now))
        });
        if let Some(to) = to.and_then(|(to, _)| self.membership.configuration().member(to)) {
            leader.hands_on = true;
            let message = FreeMessage::TransferLeadership { generation: self.generation, transfer: 0 };
            effects.send_now.push(Outgoing { to, message });
            tidelog_types::Branch::StalledTransfer.mark();
        }
        leader.stall_transfer = StallTransfer { to, in_vain };
    }

    /// Handles the leader's request to campaign. `transfer` is the number of a planned transfer, or 0 if the leader's
    /// disk has stalled. A late or duplicate request has an outdated generation.
    pub(super) fn on_transfer_leadership(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        transfer: u64,
        effects: &mut Effects,
    ) {
        let follows = generation == self.generation
            && self.contact.leader() == Some(from.node)
            && matches!(self.state, RoleState::Follower);
        let able = self.may_campaign()
            && !self.log.is_damaged()
            && self.environment.disk.health != DiskHealth::Stalled
            && self.is_electable()
            && !self.excluded
            && generation.0 < NUMBER_MAX;
        if follows && able {
            self.become_candidate(clock, true, effects);
        } else if follows && transfer > 0 {
            // Tell the leader at once, because it accepts no appends meanwhile.
            let message = FreeMessage::TransferRefused { generation, transfer };
            effects.send_now.push(Outgoing { to: from, message });
        }
    }
}
