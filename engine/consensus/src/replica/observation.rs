//! Facts that the shard reports to a replica: about channels, shard heartbeats and its own process.
//!
//! An observation has no effects of its own. It may change [`Replica::deadline_before`], and the handling of later inputs.
//! `shard_heartbeats.rs` has the rules for quiescing and leases.

use super::{AnsweredHeartbeat, Replica, RoleState};
use core::time::Duration;
use tidelog_types::{Generation, Index, Monotonic, NodeId};

/// A fact that the shard reports with [`Replica::observe`].
#[derive(Clone, Copy, Debug)]
pub enum Observation<'a> {
    /// A channel to the node is up. It may be a new one.
    ChannelUp(NodeId),
    /// The channel to the node broke: messages in flight are lost.
    ChannelDown(NodeId),
    /// There is no channel to the node. A leader that was elected meanwhile does not know that yet.
    NoChannel(NodeId),
    /// This node has itself seen the process of the node end. If that was the leader, this replica stops withholding
    /// its vote, and campaigns within the given time unless another replica is faster.
    ProcessEnded(NodeId, Duration),
    /// The node answered a shard heartbeat. Report this before anything that depends on the peers' state.
    Answered(NodeId, &'a AnsweredHeartbeat),
    /// The node no longer answers shard heartbeats. A leader then sends it partition heartbeats.
    Unanswered(NodeId),
    /// Shard heartbeats arrive from the leader's shard. A follower quiesces: from now on it relies on them.
    LeaderAlive,
    /// The shard heartbeats of the node have stopped; the last came at the given time. A follower that relied on them
    /// is no longer quiesced.
    Silent(NodeId, Monotonic),
    /// This shard has given the node's shard a lease promise, which lasts until the given time. Report this before
    /// anything that may end that node's leadership or the channel to it.
    ///
    /// The promise binds this replica only if it has heard the leader over the current channel. The leader's process
    /// may have restarted, and still exchange shard heartbeats for other partitions.
    LeasePromised(NodeId, Monotonic),
    /// The replica may have given a lease promise before its restart, and must honour it.
    EarlierLeasePromises,
    /// The process was paused, so the peers are not blamed for the silence. A second pause is not excused unless they
    /// were heard in between. Otherwise a process that is paused repeatedly would never notice that they are gone.
    Paused,
    /// This node is excluded: the replica no longer votes, campaigns or confirms entries. A leader steps down at its
    /// next tick, which is due at once.
    Excluded,
    /// Too many quiet leaders would contact a returning peer at once. This one sends its next heartbeat after the
    /// given time.
    HeartbeatsCrowded(Duration),
    /// Too many other replicas are campaigning. This one campaigns after the given time.
    CampaignsCrowded(Duration),
    /// Nobody waits any more for the [follower read](crate::RoundKind::FollowerRead) with this number.
    ReadCancelled(u64),
}

impl Replica {
    /// Records a fact that the shard has observed at `now`.
    #[inline(always)] // callers name the variant, so only its arm remains
    pub fn observe(&mut self, now: Monotonic, observation: Observation<'_>) {
        match observation {
            Observation::ChannelUp(node) => self.peer_up(node),
            Observation::ChannelDown(node) => self.peer_down(node),
            Observation::NoChannel(node) => {
                if self.progress_mut(node).is_some_and(|peer| !peer.is_down()) {
                    self.peer_down(node);
                }
            }
            Observation::ProcessEnded(node, within) => {
                if self.contact.leader() == Some(node) && !self.removed {
                    self.contact.process_ended();
                    // The order differs between partitions, so that their new leaders are spread over the nodes.
                    let others = || self.configuration().voters().iter().filter(|voter| **voter != node);
                    let turns = others().count().max(1) as u64;
                    let rank = others().filter(|voter| **voter < self.config.node).count() as u64;
                    self.timer.expedite(now, within, ((rank + self.partition.0 % turns) % turns, turns));
                }
            }
            Observation::Answered(node, heartbeat) => {
                let (last, timeout) = (self.log.last().index, self.config.election_timeout);
                if let Some(progress) = self.progress_mut(node) {
                    progress.note_shard_heartbeat(heartbeat, last, timeout);
                }
            }
            Observation::Unanswered(node) => {
                if let Some(progress) = self.progress_mut(node) {
                    progress.forget_shard_heartbeats();
                }
            }
            Observation::LeaderAlive | Observation::LeasePromised(..) if self.is_leader() => {}
            Observation::LeaderAlive => self.contact.quiesce(now, self.generation),
            Observation::LeasePromised(leader, until) => {
                self.contact.promise_lease(now, leader, until, self.config.election_timeout);
            }
            Observation::Silent(leader, heard) => {
                if self.contact.unquiesce(leader, heard) {
                    self.timer.run_from(heard);
                }
            }
            Observation::EarlierLeasePromises => {
                let always_alone = self.is_alone() && self.log.configured_at().index == Index::ZERO;
                if self.generation > Generation::ZERO && !always_alone {
                    self.contact.assume_lease_promise(now);
                }
            }
            Observation::Paused => {
                if let RoleState::Leader(leader) = &mut self.state {
                    leader.paused = Some(now);
                } else if !self.is_alone() && !self.contact.is_quiesced() {
                    self.timer.restart_after_pause(now, self.contact.heard(), self.config.election_timeout);
                }
            }
            Observation::ReadCancelled(request) => self.follower_reads.cancel(request),
            Observation::Excluded => self.excluded = true,
            Observation::HeartbeatsCrowded(wait) => {
                if let RoleState::Leader(leader) = &mut self.state {
                    leader.heartbeat_deadline = now.after(wait);
                }
            }
            Observation::CampaignsCrowded(wait) => {
                self.contact.time_out(now);
                self.timer.expire_at(now.after(wait));
            }
        }
    }
}
