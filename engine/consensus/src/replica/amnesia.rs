//! Replicas that lost entries which they had confirmed: their directory was put back to an older state or
//! copied, or their disk lost writes that it had called durable.
//!
//! A confirmation is of durable entries, and within one generation a leader's log only grows. So a follower
//! that refuses an append although it had confirmed the entry before it to this very leader, and does not say
//! that its bytes are damaged, has lost entries, and with them perhaps promises and votes: it may contradict
//! its own word. The same holds in a later leadership of the same process for entries that were committed
//! when they were confirmed. The leader counts such a peer for nothing, and tells it so; a follower that
//! finds itself without the entry takes no part any more.
//!
//! Entries that may lawfully be absent (damaged ones, ones cut by a later leader, ones below a base) never
//! count as this. It does not know confirmations to other leaders, or to an earlier process.

use super::leader::Leader;
use super::progress::Progress;
use super::{Replica, State};
use crate::effects::{Effects, Outgoing, Trouble};
use crate::membership::PerNode;
use crate::message::Free;
use tidelog_types::{Generation, Index, NodeId, Position};

impl Replica {
    /// `from` refuses an append of this leader's round `round`, and the logs agree up to `agree` at most.
    /// Whether it has thereby shown that it lost entries which it had confirmed.
    pub(super) fn is_amnesia(&self, from: NodeId, round: u64, agree: Index) -> bool {
        let State::Leader(leader) = &self.state else { return false };
        let Some(progress) = leader.progress.get(from) else { return false };
        // A message of a round begun after the confirmation came in was answered after the confirmation was
        // given. And an entry that was committed when it was confirmed to an earlier leadership is in every
        // log for ever.
        agree < progress.floor || agree < progress.matched() && round > progress.confirmed_in
    }

    /// This leadership ends: committed entries that its followers confirmed they will have for ever.
    pub(super) fn remember_confirmed(&mut self, leader: &Leader) {
        let none = || Box::new(PerNode::new(self.membership.members(), |_| Index::ZERO));
        for (peer, confirmed) in self.confirmed.get_or_insert_with(none).iter_mut() {
            if let Some(progress) = leader.progress.get(peer.node).filter(|progress| progress.lost.is_none())
            {
                *confirmed = progress.matched().min(self.high_water).max(*confirmed);
            }
        }
    }

    /// The leader counts `node` no more.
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

    /// Sends each peer that `wants` one a heartbeat, or in its place the word that it lost entries which it had
    /// confirmed.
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

    /// The leader says that this replica confirmed an entry which it lacks now.
    pub(super) fn on_lost(
        &mut self,
        from: NodeId,
        generation: Generation,
        confirmed: Position,
        effects: &mut Effects,
    ) {
        // Only the leader that it follows, and only of what it finds to be so: a replica that has the entry
        // has lost nothing.
        let leads = generation == self.generation && self.leader == Some(from);
        if !leads || self.barred || confirmed.generation > generation || !self.denies(confirmed) {
            return;
        }
        self.bar();
        effects.trouble.push(Trouble::Barred { confirmed });
        tidelog_types::Branch::ReplicaBarred.mark();
    }

    /// This node takes no part any more: it neither votes, nor stands, nor confirms.
    pub fn bar(&mut self) {
        self.barred = true;
    }

    /// Whether it takes no part any more.
    pub fn is_barred(&self) -> bool {
        self.barred
    }

    /// The leader's view of its peers, for people.
    #[doc(hidden)]
    pub fn describe_peers(&self) -> String {
        if self.is_leader() { format!("{:?}", self.progress()) } else { String::new() }
    }

    /// Peers that this leader counts no more, and the last entry that each had confirmed.
    pub fn lost_peers(&self) -> impl Iterator<Item = (NodeId, Position)> {
        self.progress().iter().filter_map(|(peer, progress)| Some((peer.node, progress.lost?)))
    }
}
