//! The effects of shard heartbeats on the replicas.

use super::Shard;
use super::turn::{OpenWal, Replicas, split};
use crate::model::transport::PeerShard;
use crate::services::Liveness;
use std::time::Duration;
use tidelog_io::Io;
use tidelog_types::Clock;

/// The spacing at which quiesced leaders contact a peer that has reconnected.
const GREET_EVERY: Duration = Duration::from_micros(20);

impl Shard {
    /// Handles a new channel to a peer's shard. Quiesced leaders contact the peer one after the other, because
    /// thousands at once would delay the heartbeats to all other nodes.
    pub(super) fn greet(&mut self, peer: PeerShard) {
        let Some(OpenWal { beats, replicas, .. }) = self.state.open_mut() else { return };
        if beats.has_channel(peer) {
            replicas.keep_answers(peer, beats, self.clock);
        }
        beats.connected(peer);
        let (clock, longest) = (self.clock, self.options.election_timeout / 4);
        let Replicas { partitions, touched, ticks, .. } = replicas;
        let mut quiet = 0;
        for p in partitions.iter_mut().filter(|p| peer.holds(p.id())) {
            let was_quiet = p.replica().is_quiet();
            p.note_pledge(beats, clock);
            p.unvouch(peer.node, clock.now);
            p.peer_up(clock, peer.node);
            if was_quiet {
                p.greet_at(clock.now.after((GREET_EVERY * quiet).min(longest)));
                ticks.want(p.id(), p.deadline());
                quiet += 1;
            } else {
                touched.insert(p.id());
            }
        }
    }

    /// Processes the heartbeats of this turn, after its messages. Detects peers whose heartbeats or answers are late.
    pub(super) fn hear_beats(&mut self, io: &mut dyn Io) {
        let mut came = std::mem::take(&mut self.beats);
        let now = self.clock.now;
        if let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        {
            for (from, beat) in &came {
                if cx.beats.ends_log(*from, beat) {
                    replicas.keep_answers(*from, cx.beats, cx.clock);
                }
                let news = cx.beats.hear(cx.clock, *from, beat);
                if news.over {
                    replicas.visit_shared(*from, |p| {
                        p.beats_unanswered(from.node);
                        p.bond_ended(&mut cx, from.node, None);
                    });
                }
                if news.answers {
                    let Replicas { partitions, ticks, .. } = &mut *replicas;
                    for p in partitions.iter_mut().filter(|p| from.holds(p.id())) {
                        p.beats_unanswered(from.node);
                        ticks.want(p.id(), p.deadline());
                    }
                }
                for (id, generation) in beat.ended.iter().filter(|(id, _)| from.holds(*id)) {
                    if let Some(p) = replicas.partitions.get_mut(*id) {
                        p.bond_ended(&mut cx, from.node, Some(*generation));
                        replicas.touched.insert(*id);
                    }
                }
                self.visits.begin(&replicas.partitions, beat.marks.iter().map(|(id, ..)| *id));
                for (id, generation, mark) in &beat.marks {
                    self.visits.next(&replicas.partitions, Some(cx.wal));
                    if let Some(p) = replicas.partitions.get_mut(*id) {
                        p.learn_mark(&mut cx, from.node, *generation, *mark);
                        replicas.touched.insert(*id);
                    }
                }
                if news.vouches {
                    replicas.visit_shared(*from, |_| {});
                }
            }
            if came.iter().any(|(_, beat)| beat.answers > 0) {
                let mut readers = cx.beats.take_readers();
                readers.retain(|id| {
                    replicas.partitions.get_mut(*id).is_some_and(|p| {
                        replicas.touched.insert(*id);
                        p.read_by_beats(&mut cx)
                    })
                });
                cx.beats.keep_readers(readers);
            }
            while let Some((peer, heard)) = cx.beats.take_silent(now) {
                tracing::info!(%peer, "no beat has come for an election time-out");
                replicas.visit_shared(peer, |p| p.unvouch(peer.node, heard));
            }
            while let Some(peer) = cx.beats.take_unanswered(now) {
                tracing::info!(%peer, "beats were not answered for an election time-out");
                replicas.visit_shared(peer, |p| p.beats_unanswered(peer.node));
            }
        }
        came.clear();
        self.beats = came;
    }
}

impl Replicas {
    /// Passes a peer's last answer, and the lease promises to it, to the replicas before the shard discards them. A
    /// quiesced leader has not checked them for a long time, and would otherwise count the peer as silent since then.
    pub(super) fn keep_answers(&mut self, peer: PeerShard, beats: &Liveness, clock: Clock) {
        self.shared_with(peer).for_each(|p| p.hear_beats(beats, clock));
    }

    /// Calls `visit` on each replica whose partition this shard shares with `peer`, and marks it for the end of the
    /// turn.
    fn visit_shared(
        &mut self,
        peer: PeerShard,
        mut visit: impl FnMut(&mut crate::replica::PartitionReplica),
    ) {
        let Replicas { partitions, touched, .. } = self;
        for p in partitions.iter_mut().filter(|p| peer.holds(p.id())) {
            visit(p);
            touched.insert(p.id());
        }
    }
}
