//! Observations: facts that the shard reports to a replica about channels, shard heartbeats and the local process.
//!
//! An observation produces no effects by itself, but it may change [`Raft::deadline_before`] and the handling of
//! later inputs. `shard_heartbeats.rs` has the rules for shard heartbeats and lease promises.

use super::{AckedHeartbeat, DerivedState, Fitness, Raft, RoleState};
use core::time::Duration;
use tidelog_types::{Generation, Index, Monotonic, NodeId};

/// A fact that the shard reports with [`Raft::observe`].
#[derive(Clone, Copy, Debug)]
pub enum Observation<'a> {
    /// A channel to the node is up. It may be a new connection.
    ChannelUp(NodeId),
    /// The channel to the node broke: messages in flight are lost.
    ChannelDown(NodeId),
    /// There is no channel to the node. A leader that was elected after the channel broke does not know that yet.
    NoChannel(NodeId),
    /// Entries that were sent to the node still wait in its channel. They are not lost, so they are not sent again.
    EntriesQueued(NodeId),
    /// Bulk data delays the heartbeats to the node or their responses, but the link works: bytes from the node arrived
    /// at the given time. This only keeps a leader from stepping down. It confirms no read and extends no lease.
    ResponsesDelayed(NodeId, Monotonic),
    /// This node has directly observed that the other node's process exited. If that node was the leader, this replica
    /// stops withholding its vote, and campaigns within the given time unless another replica is faster.
    ProcessExited(NodeId, Duration),
    /// The node responded to a shard heartbeat. Report this before anything that depends on the peers' state.
    HeartbeatAcked(NodeId, &'a AckedHeartbeat),
    /// The node no longer responds to shard heartbeats, so a leader falls back to partition heartbeats for it.
    HeartbeatAcksStopped(NodeId),
    /// The node has reported the [fitness of its log and its state machine](super::Status::contents_fitness), which a
    /// leader relies on for the given time. Without a report, it assumes that they are fit.
    PeerFitness(NodeId, Fitness, Duration),
    /// Shard heartbeats are arriving from the leader's shard. A follower quiesces, that is, relies on them from now on.
    LeaderAlive,
    /// The node's shard heartbeats have stopped; the last one arrived at the given time. A follower that relied on them
    /// is no longer quiesced.
    HeartbeatsStopped(NodeId, Monotonic),
    /// This shard has given the node's shard a lease promise, which lasts until the given time. Report this before
    /// anything that may end that node's leadership or the channel to it.
    ///
    /// The promise binds this replica only if it has heard from the leader over the current channel, because the
    /// leader's process may have restarted and still exchange shard heartbeats for other partitions.
    LeasePromised(NodeId, Monotonic),
    /// The replica may have given a lease promise before its restart, and must honour it.
    EarlierLeasePromises,
    /// The local process was paused until the time of this observation, so the peers are not blamed for the silence.
    /// The shard may report the same pause before each tick, and need not report it to a replica without one. A second
    /// pause is not excused unless the peers were heard from in between, because otherwise a process that is paused
    /// repeatedly would never notice that they are unreachable.
    Paused,
    /// This node is excluded, because it has lost acknowledged data: the replica no longer votes, campaigns or confirms
    /// entries. A leader steps down at its next tick, which is due at once.
    Excluded,
    /// Too many quiet leaders would contact a reconnected peer at once, so this leader defers its next heartbeat by the
    /// given time.
    DeferHeartbeat(Duration),
    /// Too many other replicas are campaigning, so this replica defers its campaign by the given time.
    DeferCampaign(Duration),
    /// The [follower read](crate::RoundKind::FollowerRead) with this number no longer has a waiter.
    ReadCancelled(u64),
}

impl<S: DerivedState> Raft<S> {
    /// Records a fact that the shard has observed at `now`.
    #[inline]
    pub fn observe(&mut self, now: Monotonic, observation: Observation<'_>) {
        match observation {
            Observation::ChannelUp(node) => self.peer_up(node),
            Observation::ChannelDown(node) => self.peer_down(node),
            Observation::NoChannel(node) => {
                if self.state.progress_mut(node).is_some_and(|peer| !peer.is_down()) {
                    self.peer_down(node);
                }
            }
            Observation::EntriesQueued(node) => {
                if let Some(progress) = self.state.progress_mut(node) {
                    progress.queued_at = now;
                }
            }
            Observation::ResponsesDelayed(node, received_at) => {
                if let Some(progress) = self.state.progress_mut(node) {
                    progress.link_alive_at = received_at;
                }
            }
            Observation::ProcessExited(node, within) => {
                if self.contact.leader() == Some(node) && !self.removed {
                    self.contact.on_leader_exited();
                    // The remaining voters campaign one after another. The order differs between partitions, so that
                    // their new leaders are spread over the nodes.
                    let other_voters =
                        || self.configuration().voters().iter().filter(|voter| **voter != node);
                    let candidate_count = other_voters().count().max(1) as u64;
                    let rank = other_voters().filter(|voter| **voter < self.settings.node).count() as u64;
                    self.timer.expedite(
                        now,
                        within,
                        ((rank + self.partition.0 % candidate_count) % candidate_count, candidate_count),
                    );
                }
            }
            Observation::HeartbeatAcked(node, heartbeat) => {
                let last = self.log().last().index;
                let timeout = self.settings.election_timeout;
                if let Some(progress) = self.state.progress_mut(node) {
                    progress.on_shard_heartbeat_acked(heartbeat, last, timeout);
                }
            }
            Observation::PeerFitness(node, fitness, valid_for) => {
                if let Some(progress) = self.state.progress_mut(node) {
                    progress.reported_fitness = fitness;
                    progress.fitness_expires_at = now.after(valid_for);
                }
            }
            Observation::HeartbeatAcksStopped(node) => {
                if let Some(progress) = self.state.progress_mut(node) {
                    progress.forget_shard_heartbeats();
                }
            }
            Observation::LeaderAlive | Observation::LeasePromised(..) if self.is_leader() => {}
            Observation::LeaderAlive => self.contact.quiesce(now, self.generation),
            Observation::LeasePromised(leader, until) => {
                self.contact.promise_lease(leader, self.generation, until);
            }
            Observation::HeartbeatsStopped(leader, last_heard) => {
                if self.contact.unquiesce(leader, last_heard) {
                    self.timer.restart_from(last_heard);
                }
            }
            Observation::EarlierLeasePromises => {
                let was_always_sole_member =
                    self.is_sole_member() && self.log().configured_at().index == Index::ZERO;
                if self.generation > Generation::ZERO && !was_always_sole_member {
                    self.contact.assume_lease_promise(now);
                }
            }
            Observation::Paused => {
                if let RoleState::Leader(leader) = &mut self.state {
                    leader.record_pause(now);
                } else if !self.is_sole_member() && !self.contact.is_quiesced() {
                    self.timer.restart_after_pause(
                        now,
                        self.contact.last_heard(),
                        self.settings.election_timeout,
                    );
                }
            }
            Observation::ReadCancelled(request_id) => self.follower_reads.cancel(request_id),
            Observation::Excluded => self.excluded = true,
            Observation::DeferHeartbeat(delay) => {
                if let RoleState::Leader(leader) = &mut self.state {
                    leader.defer_heartbeat(now.after(delay));
                }
            }
            Observation::DeferCampaign(delay) => {
                self.contact.on_election_timeout(now);
                self.timer.expire_at(now.after(delay));
            }
        }
    }
}
