//! Detection of replicas that lost entries which they had confirmed. The causes are a data directory that was rolled
//! back or copied, or a disk that lost writes which it had reported as durable.
//!
//! A follower confirms only durable entries, and within one generation a leader's log only grows. Suppose that a
//! follower refuses an append, had confirmed the preceding entry to this same leader, and reports no damage. It has
//! then lost entries, and perhaps its hard state too, so it may contradict its earlier messages. The same holds in a
//! later leadership of the same process, for entries that were committed when they were confirmed. The leader stops
//! counting such a peer and tells it so. A follower that indeed lacks the entry excludes itself.
//!
//! Entries that may legitimately be absent (damaged, truncated by a later leader, or below a base) never count as lost.
//! This module does not know about confirmations to other leaders or to an earlier process.

use super::leader::Leader;
use super::progress::Progress;
use super::{Replica, State};
use crate::effects::{Effects, Outgoing, Trouble};
use crate::membership::PerNode;
use crate::message::Free;
use tidelog_types::{Generation, Index, NodeId, Position};

impl Replica {
    /// Whether a refusal shows that `from` lost entries which it had confirmed. The refused append was of round
    /// `round`, and the logs agree at most up to `agree`.
    pub(super) fn is_amnesia(&self, from: NodeId, round: u64, agree: Index) -> bool {
        let State::Leader(leader) = &self.state else { return false };
        let Some(progress) = leader.progress.get(from) else { return false };
        // If the round began after the confirmation arrived, the refusal is newer than the confirmation. An entry that
        // was committed when it was confirmed to an earlier leadership must stay in every log.
        agree < progress.floor || agree < progress.matched() && round > progress.confirmed_in
    }

    /// Records, when this leadership ends, the committed entries that each follower confirmed and must keep.
    pub(super) fn remember_confirmed(&mut self, leader: &Leader) {
        let none = || Box::new(PerNode::new(self.membership.members(), |_| Index::ZERO));
        for (peer, confirmed) in self.confirmed.get_or_insert_with(none).iter_mut() {
            if let Some(progress) = leader.progress.get(peer.node).filter(|progress| progress.lost.is_none())
            {
                *confirmed = progress.matched().min(self.high_water).max(*confirmed);
            }
        }
    }

    /// Stops counting `node`, because it lost confirmed entries.
    pub(super) fn lose_peer(&mut self, node: NodeId, end: Index, effects: &mut Effects) {
        let State::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(node) else { return };
        let index = progress.matched().max(progress.floor);
        let Some(generation) = self.log.remembered_generation(index) else { return };
        let confirmed = Position::new(index, generation);
        progress.lost = Some(confirmed);
        effects.trouble.push(Trouble::PeerLost { node, confirmed, end });
        tidelog_types::Branch::PeerLostEntries.mark();
    }

    /// Sends a heartbeat to each peer for which `wants` holds. A peer that lost confirmed entries gets `Lost` instead.
    pub(super) fn beat_or_tell(
        generation: Generation,
        leader: &mut Leader,
        beat: &Free,
        mut wants: impl FnMut(&mut Progress) -> bool,
        effects: &mut Effects,
    ) {
        for (to, progress) in leader.progress.iter_mut() {
            if !wants(progress) {
                continue;
            }
            let message = match progress.lost {
                Some(confirmed) => Free::Lost { generation, confirmed },
                None => beat.clone(),
            };
            effects.send_now.push(Outgoing { to, message });
        }
    }

    /// Handles the leader's report that this replica lost a confirmed entry.
    pub(super) fn on_lost(
        &mut self,
        from: NodeId,
        generation: Generation,
        confirmed: Position,
        effects: &mut Effects,
    ) {
        // Believe only the current leader, and only if the entry is really missing here.
        let leads = generation == self.generation && self.leader == Some(from);
        if !leads || self.barred || confirmed.generation > generation || !self.denies(confirmed) {
            return;
        }
        self.bar();
        effects.trouble.push(Trouble::Barred { confirmed });
        tidelog_types::Branch::ReplicaBarred.mark();
    }

    /// Excludes this replica: it no longer votes, campaigns or confirms entries.
    pub fn bar(&mut self) {
        self.barred = true;
    }

    /// Whether this replica is excluded.
    pub fn is_barred(&self) -> bool {
        self.barred
    }

    /// Returns the leader's view of its peers as readable text.
    #[doc(hidden)]
    pub fn describe_peers(&self) -> String {
        if self.is_leader() { format!("{:?}", self.progress()) } else { String::new() }
    }

    /// Returns the peers that this leader no longer counts, with the last entry that each had confirmed.
    pub fn lost_peers(&self) -> impl Iterator<Item = (NodeId, Position)> {
        self.progress().iter().filter_map(|(peer, progress)| Some((peer.node, progress.lost?)))
    }
}
