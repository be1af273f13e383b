//! A replica's exchange with the other replicas of its partition.
//!
//! - **Messages.** A message is checked for its addressee, its records are verified, and it is split to fit the growing
//!   batch. On a full disk only two kinds of entries are taken: those with reserved space, and those that lead to a log
//!   start that makes room.
//! - **Entries** go to the peers from the tail cache, or from the disk for peers that are behind.
//! - **Bases** go to a follower whose next entries this log has removed, or to a replica that lost entries which no
//!   replica keeps. A base is one record, so it is verified like an entry, and it counts as bulk data in flight.
//! - **Shard heartbeats** replace the heartbeats of the individual partition.

use super::log_writer::Source;
use super::{Context, Heard, PartitionReplica, copies};
use crate::mailbox::origin::Origin;
use crate::model::transport::{Ends, PeerBody, PeerMessage, SnapshotMessage};
use crate::request::Request;
use crate::services::{Liveness, ReadFor};
use bytes::Bytes;
use std::collections::BTreeSet;
use tidelog_consensus::{
    Append, Asserting, Base, DamagedRange, Entries, Free, Member, Message, Observation, Outgoing,
    Reconfiguration, Repair,
};
use tidelog_io::Pieces;
use tidelog_metadata::{Command, Map};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{
    AppendOptions, Clock, EntryMeta, Generation, Incarnation, Index, Lsn, Monotonic, NodeId, PartitionId,
    Position, RecordHeader, RecordKind, record,
};
use tidelog_wal::Run;

/// The maximum number of entries with reserved space that are taken from one message.
const RESERVED_ENTRIES_MAX: usize = 64;

impl PartitionReplica {
    pub(crate) fn peer_up(&mut self, clock: Clock, node: NodeId) {
        self.replicator.forget(node);
        self.replica.observe(clock.now, Observation::ChannelUp(node));
    }

    pub(crate) fn peer_down(&mut self, clock: Clock, node: NodeId) {
        self.replicator.forget(node);
        self.replica.observe(clock.now, Observation::ChannelDown(node));
    }

    // --- receiving ------------------------------------------------------------------------------------------

    /// Handles a peer's message. Returns `false` if it did not fit into the growing batch. `message` is then the part
    /// that is to be passed in again later.
    pub(crate) fn message(&mut self, cx: &mut Context<'_>, from: NodeId, message: &mut PeerMessage) -> bool {
        if message.ends.to != self.replica.member().added {
            // The message is for another replica on this node. A sender that addresses an earlier one may be out of
            // date.
            if message.ends.to < self.replica.member().added {
                let sender = Member { node: from, added: message.ends.from };
                self.replica.turn_away(sender, &mut cx.scratch.effects);
                self.settle(cx, Source::None);
            }
            return true;
        }
        if let PeerBody::Snapshot(said) = message.message {
            let from = Member { node: from, added: message.ends.from };
            if let SnapshotMessage::Fetch { committed, .. } = said {
                self.replica.learn_commit(from, committed, &mut cx.scratch.effects);
                self.settle(cx, Source::None);
            }
            let bytes = message.records.pop().unwrap_or_default();
            cx.outbox.snapshot_message(Heard { partition: self.id, from, message: said, bytes });
            return true;
        }
        if let PeerBody::Copy { asked, copy } = message.message {
            copies::hear(self, cx, (Member { node: from, added: message.ends.from }, asked, copy));
            return true;
        }
        if message.message == PeerBody::Command {
            self.hear_command(cx, from, &message.records.pop().unwrap_or_default());
            return true;
        }
        self.replica.environment_mut().disk = cx.disk;
        self.hear_shard_heartbeats(cx.liveness, cx.clock);
        let mut metas = std::mem::take(&mut cx.scratch.metas);
        let mut changes = std::mem::take(&mut cx.scratch.changes);
        metas.clear();
        changes.clear();
        let mut records = message.records.pop().unwrap_or_default();
        let (mut sound, base) = self.metas_of(cx, from, &records, &mut metas, &mut changes);
        if self.lacks_state() {
            let was_lost = self.replica.log().snapshot().index >= self.replica.log().base().index;
            keep_committed(&mut message.message, &mut records, &mut metas, was_lost);
        } else if base.is_some() && self.applier.machine().is_some() {
            // A base must not overtake a restore or a snapshot mark. The leader repeats it.
            sound &= !self.is_restoring() && !self.replica.is_marking();
        }
        let came = Entries { metas: &metas, changes: &changes, base: base.as_deref() };
        let sender = Member { node: from, added: message.ends.from };
        if self.replica.is_leader() {
            self.replica.environment_mut().next_shard_heartbeat = cx.liveness.next_number();
        }
        let body = &mut message.message;
        let left = match (sound, &*body) {
            (true, _) if cx.wal.is_full() && !metas.is_empty() => {
                self.step_on_a_full_disk(cx, sender, body, records, came);
                None
            }
            (true, PeerBody::Repair(_)) => self.on_repair(cx, sender, body, records, came),
            (true, _) => self.step_by_room(cx, sender, body, records, came),
            (false, _) => None,
        };
        cx.scratch.metas = metas;
        cx.scratch.changes = changes;
        if let Some(why) = self.replica.take_accusation() {
            tracing::warn!(partition = %self.id, %from, why, "a message that no correct peer sends; dropped");
            cx.outbox.accuse(from, self.id, why);
        }
        let Some(left) = left else { return true };
        message.records = [left].into();
        false
    }

    /// Verifies each record of an append and collects the headers. Returns whether the records are valid for this
    /// partition, and the base if one came instead of entries.
    fn metas_of(
        &self,
        cx: &Context<'_>,
        from: NodeId,
        records: &[u8],
        metas: &mut Vec<EntryMeta>,
        changes: &mut Vec<(Index, Reconfiguration)>,
    ) -> (bool, Option<Box<Base>>) {
        let mut base = None;
        for record in record::records(records) {
            match record {
                Ok((_, header, payload)) if header.partition == self.id && header.cluster == cx.cluster => {
                    if header.kind == RecordKind::Base {
                        base = Base::decode(payload)
                            .ok()
                            .filter(|base| base.start() == header.position())
                            .map(Box::new);
                        if base.is_none() {
                            tracing::warn!(partition = %self.id, %from, "a base that cannot be read; dropped");
                            return (false, None);
                        }
                        continue;
                    }
                    if header.kind == RecordKind::Data
                        && let Err(error) = header.batch.check(payload)
                    {
                        tracing::warn!(partition = %self.id, %from, %error, "append carries a bad batch; dropped");
                        return (false, None);
                    }
                    metas.push(header.meta());
                    if header.kind == RecordKind::Configuration {
                        // The replica refuses the entry if its content cannot be decoded.
                        changes.extend(
                            Reconfiguration::decode(payload).ok().map(|change| (header.index, change)),
                        );
                    }
                }
                Ok((_, header, _)) => {
                    tracing::warn!(partition = %self.id, %from, found = %header.partition, "append carries a record of another partition or cluster; dropped");
                    return (false, None);
                }
                Err(error) => {
                    tracing::warn!(partition = %self.id, %from, %error, "append carries a bad record; dropped");
                    return (false, None);
                }
            }
        }
        (true, base)
    }

    /// Steps the replica with as many entries as fit into the growing batch. Returns the records of the rest, and
    /// turns `body` into their append.
    fn step_by_room(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        body: &mut PeerBody,
        mut records: Bytes,
        came: Entries<'_>,
    ) -> Option<Bytes> {
        let metas = came.metas;
        let (fits, bytes) = self.writer.room_for(metas, cx.wal);
        if fits == metas.len() {
            let PeerBody::Raft(message) = body else { return None };
            self.replica.step(cx.clock, from, message.clone(), came, &mut cx.scratch.effects);
            self.settle(cx, Source::Message { records: &records, metas });
            return None;
        }
        let PeerBody::Raft(Message::Free(Free::Append(append))) = body else { return None };
        if let Some((last, first_part)) = metas.get(..fits).and_then(|part| Some((part.last()?, part))) {
            let part = Append { count: fits as u64, ..append.clone() };
            append.prev = last.position;
            append.count = append.count.saturating_sub(fits as u64);
            let now = records.split_to(bytes);
            self.replica.step(
                cx.clock,
                from,
                Message::Free(Free::Append(part)),
                Entries { metas: first_part, ..came },
                &mut cx.scratch.effects,
            );
            self.settle(cx, Source::Message { records: &now, metas: first_part });
        }
        Some(records)
    }

    /// Steps the replica with the leading entries for which a full disk still has space. The leader sends the others
    /// again when there is room.
    fn step_on_a_full_disk(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        body: &PeerBody,
        mut records: Bytes,
        came: Entries<'_>,
    ) {
        let metas = came.metas;
        let reserved =
            metas.iter().take(RESERVED_ENTRIES_MAX).take_while(|meta| meta.kind.has_reserved_space());
        let PeerBody::Raft(Message::Free(Free::Append(mut append))) = body.clone() else { return };
        let room = cx.wal.room_to_log_start();
        let leading = self.retainer.up_to_log_start(self.view(), metas, append.frees, room);
        let count = reserved.count().max(leading);
        let bytes = metas.iter().take(count).map(|meta| meta.record_bytes as usize).sum();
        // A message whose count differs from the entries that it carries is malformed, so no part of it is taken.
        if count == 0 || self.writer.is_blocked() || append.count != metas.len() as u64 {
            return;
        }
        append.count = count as u64;
        let (metas, records) = (metas.get(..count).unwrap_or_default(), records.split_to(bytes));
        let message = Message::Free(Free::Append(append));
        self.replica.step(cx.clock, from, message, Entries { metas, ..came }, &mut cx.scratch.effects);
        self.settle(cx, Source::Message { records: &records, metas });
    }

    /// Handles a command that another node has forwarded to the leader.
    fn hear_command(&mut self, cx: &mut Context<'_>, from: NodeId, command: &[u8]) {
        let report =
            Command::decode(command).and_then(|command| command.reported_by(from, self.core()?.map()));
        if let Some(report) = report.filter(|it| self.refusal_of(it).is_none() && self.replica.is_leader()) {
            // If there is no room, the sender retries.
            drop(self.request(
                cx,
                Origin::Node,
                &Request::append(self.id, AppendOptions::new(), report.encode().into()),
            ));
        }
    }

    // --- sending --------------------------------------------------------------------------------------------

    /// Sends a message to another replica of the partition. Returns `false` if it was dropped.
    pub(super) fn send(&self, cx: &mut Context<'_>, to: Member, message: PeerBody, records: Pieces) -> bool {
        // A partition's initial replicas are on the original directories of the initial members.
        let joined_node = || self.replica.configuration().joined_node(to.node);
        let joined_node = if to.added == Position::ZERO { None } else { joined_node() };
        let directory = joined_node.map_or(Incarnation(0), |joined_node| joined_node.incarnation);
        let ends = Ends { from: self.replica.member().added, to: to.added, directory };
        let message = PeerMessage { partition: self.id, ends, message, records };
        cx.transport.send(to.node, message)
    }

    pub(super) fn send_asserting(&self, cx: &mut Context<'_>, out: Outgoing<Asserting>) {
        self.send(cx, out.to, PeerBody::Raft(Message::Asserting(out.message)), Pieces::new());
    }

    /// Sends each peer the entries that it lacks and that the WAL has frozen. Returns whether further entries wait only
    /// for the WAL's next batch.
    pub(crate) fn pump(&mut self, cx: &mut Context<'_>) -> bool {
        // One read-index request serves all reads that came in this turn.
        if let Some(Outgoing { to, message }) = self.replica.take_question(cx.clock) {
            self.send(cx, to, PeerBody::Raft(Message::Free(message)), Pieces::new());
        }
        if !self.replica.is_leader() || self.replica.is_alone() {
            self.replicator.stand_by();
            return false;
        }
        let id = self.id;
        if id == PartitionId::CORE {
            // The other nodes begin the replicas of a new log only when they know that its creation is committed.
            self.take_marks(|node, generation, mark| {
                cx.liveness.queue_mark(node, id, generation, mark);
                cx.liveness.want(id);
            });
        }
        let frozen = cx.wal.sequenced(id);
        let marks = self.replica.marks();
        self.replicator.observe_commits(cx.clock.now, marks.high_water, marks.last);
        let urgent = self.replicator.lacks_majority(cx.clock.now);
        let waits = self.read_again_at.is_some();
        for at in 0..self.replica.peers().len() {
            let Some(&peer) = self.replica.peers().get(at) else { break };
            if self.replica.needs_base(peer) {
                self.pump_base(cx, peer);
            }
            while self.replica.has_append(peer) {
                let mut carried: Option<Run> = None;
                let replicator = &mut self.replicator;
                let lost =
                    self.replica.next_for(peer).and_then(|first| self.replica.log().damaged_from(first));
                let append = self.replica.take_append(cx.clock, peer, &mut |first, last, budget| {
                    let last = last.min(frozen);
                    // Damaged entries are sent only after their repair.
                    let last = lost
                        .map_or(last, |lost| if lost <= first { Index::ZERO } else { last.min(lost.prev()) });
                    let bytes_max = APPEND_BYTES_MAX
                        .min(cx.transport.room(peer, self.id))
                        .min(usize::try_from(budget).unwrap_or(usize::MAX));
                    if first > last || bytes_max == 0 {
                        return None;
                    }
                    let run = cx.wal.cached(id, first, last, bytes_max).or_else(|| {
                        let begin = || !waits && begin_read(cx, (id, peer), (first, last), bytes_max, urgent);
                        replicator.take_run(peer, (first, last), begin)
                    })?;
                    let fits = (run.last, run.bytes as u64);
                    carried = Some(run);
                    Some(fits)
                });
                let Some(append) = append else { break };
                let records = match carried {
                    Some(run) if append.count > 0 => {
                        assert!(
                            run.first == append.prev.index.next()
                                && run.last == append.prev.index.plus(append.count),
                            "an append names the entries that it carries"
                        );
                        run.pieces
                    }
                    _ => {
                        assert!(append.count == 0, "entries without bytes");
                        Pieces::new()
                    }
                };
                let Some(to) = self.replica.configuration().member(peer) else { break };
                if !self.send(cx, to, PeerBody::Raft(Message::Free(Free::Append(append))), records) {
                    // The message was dropped. The replica must not wait for the answer, and restarts with a probe.
                    self.replica.observe(cx.clock.now, Observation::ChannelDown(peer));
                    self.replica.observe(cx.clock.now, Observation::ChannelUp(peer));
                    break;
                }
            }
            self.replicator.drop_unsent(peer);
        }
        marks.last > frozen
    }

    /// Handles a completed disk read for a peer.
    pub(crate) fn fetched(&mut self, peer: NodeId, run: Option<Run>) {
        self.replicator.fetched(peer, run);
    }

    /// Forwards a command of this node to the leader. It may be lost, so the sender watches the state and sends it
    /// again.
    pub(crate) fn pass_command(&self, cx: &mut Context<'_>, command: Bytes) {
        let leader = self.replica.leader().and_then(|leader| self.replica.configuration().member(leader));
        if let Some(leader) = leader.filter(|leader| leader.node != self.replica.member().node) {
            self.send(cx, leader, PeerBody::Command, [command].into());
        }
    }

    /// Asks other nodes whether this replica, which has no leader, was removed while it was down. It asks all nodes if
    /// one has said so. Otherwise it asks the voters in the partition map, if these are newer than its own. If it
    /// cannot reach a majority, it also asks every connected node, because the partition may have continued on a node
    /// that this one has never heard of.
    pub(crate) fn ask_strangers(&mut self, cx: &mut Context<'_>, map: Option<&Map>) {
        let (effects, liveness, own) = (&mut cx.scratch.effects, &*cx.liveness, self.replica.member().node);
        let reaches = |node| node == own || liveness.is_connected(node, self.id);
        let dismissed = self.replica.dismissed_by().next().is_some();
        let mut asked = BTreeSet::new();
        if dismissed || !self.replica.configuration().is_won(reaches) {
            asked.extend(liveness.holders(self.id));
        }
        if dismissed {
            asked.extend(cx.addresses.iter().map(|(node, _)| node));
        } else if let Some(held) = map.and_then(|map| map.held(self.id))
            && held.members.at > self.replica.log().configured_at()
        {
            asked.extend(&held.members.voters);
        }
        self.replica.ask_strangers(asked.into_iter(), effects);
        self.settle(cx, Source::None);
    }

    /// Returns the replicas to ask for a snapshot, the leader first.
    pub(crate) fn snapshot_sources(&self) -> Vec<Member> {
        let mut sources = self.replica.helpers();
        let leader = self.replica.leader();
        sources.sort_by_key(|member| Some(member.node) != leader);
        sources
    }

    pub(crate) fn tell_of_snapshot(
        &self,
        cx: &mut Context<'_>,
        to: Member,
        message: SnapshotMessage,
        bytes: Vec<Bytes>,
    ) {
        self.send(cx, to, PeerBody::Snapshot(message), bytes.into());
    }

    // --- repair ---------------------------------------------------------------------------------------------

    /// Asks a peer for the current damaged range, unless a request is outstanding.
    #[inline]
    pub(crate) fn seek_repair(&mut self, cx: &mut Context<'_>) {
        if !self.repairer.is_idle(&self.replica) {
            self.go_on_repairing(cx);
        }
    }

    #[cold]
    fn go_on_repairing(&mut self, cx: &mut Context<'_>) {
        if self.is_damaged()
            && (self.replica.peers().is_empty() || self.repairer.hopeless(&self.replica).is_some())
            && let Some(first) = self.replica.truncate_torn_write(cx.clock, &mut cx.scratch.effects)
        {
            tracing::warn!(partition = %self.id, %first, "the last write of the only voter was interrupted, and no other replica has it: the log is truncated before it");
            self.settle(cx, Source::None);
        }
        if self.repairer.is_idle(&self.replica) {
            return;
        }
        let now = cx.clock.now;
        let Some((range, helpers)) = self.repairer.next_fetch(self.id, &self.replica, now, cx.reads) else {
            return;
        };
        let DamagedRange { first, last, generation } = range;
        let mut sent = false;
        for helper in helpers {
            sent |= self.say(cx, helper, Repair::Fetch { generation, first, last }, Pieces::new());
        }
        if !sent {
            self.repairer.end_fetch(cx.reads, now, false);
        }
    }

    fn say(&self, cx: &mut Context<'_>, to: Member, repair: Repair, records: Pieces) -> bool {
        self.send(cx, to, PeerBody::Repair(repair), records)
    }

    /// Handles a peer's repair request or answer. `came` describes the verified records of the message. Returns the
    /// records if the growing batch has no room for them, to be passed in again later.
    fn on_repair(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        body: &PeerBody,
        records: Bytes,
        came: Entries<'_>,
    ) -> Option<Bytes> {
        let metas = came.metas;
        let PeerBody::Repair(repair) = body else { return None };
        match *repair {
            Repair::Fetch { generation, first, last } => self.give(cx, from, first, last, generation),
            Repair::FetchBase { removed } => self.give_base(cx, from, removed),
            Repair::Base => self.take_base(cx, from, came),
            Repair::Missing { generation, first, damaged, promised } => {
                tracing::debug!(partition = %self.id, %from, %first, damaged, "a peer cannot give a damaged entry back");
                self.repairer.note_lacked(&self.replica, from.node, first);
                let before = self.replica.log().damaged_entries();
                if !damaged && self.replica.status().deciding && promised < self.replica.generation() {
                    // The peer's hard state is still being written, so its denial will count in a moment.
                    self.repairer.ask_again_soon(cx.clock.now);
                }
                if !damaged {
                    let entry = Position::new(first, generation);
                    self.replica.denied(cx.clock, from, entry, promised, &mut cx.scratch.effects);
                    self.settle(cx, Source::None);
                }
                if self.replica.log().damaged_entries() < before {
                    tracing::warn!(
                        partition = %self.id, %first, %generation,
                        "no majority can ever have had this damaged entry, so it was never committed: the log is truncated before it"
                    );
                    self.repairer.end_fetch(cx.reads, cx.clock.now, true);
                } else if self.repairer.asked().is_some_and(|asked| asked.first == first)
                    && !self.replica.status().deciding
                {
                    self.repairer.end_fetch(cx.reads, cx.clock.now, false);
                }
            }
            Repair::Fetched { generation, first, count } => {
                let known = metas.first().is_some_and(|meta| meta.position.index == first)
                    && metas.len() as u64 == count
                    && metas.iter().all(|meta| meta.position.generation == generation);
                let asked = self.repairer.asked().filter(|asked| {
                    asked.generation == generation && asked.first <= first && first <= asked.last
                });
                // A late answer is still valid, because only the wanted entries are taken.
                if !known || (asked.is_none() && !self.replica.log().is_damaged()) {
                    return None;
                }
                let (fits, bytes) = self.writer.room_for(metas, cx.wal);
                let Some(part) = metas.get(..fits).filter(|part| !part.is_empty()) else {
                    return Some(records);
                };
                // Entries that do not fit are requested again.
                if let Some(asked) = asked.filter(|asked| asked.first < first) {
                    self.repairer.note_lacked(&self.replica, from.node, asked.first);
                }
                let now = records.slice(..bytes);
                let part = Entries { metas: part, ..came };
                let taken = self.replica.repair(cx.clock, part, &mut cx.scratch.effects);
                self.settle(cx, Source::Message { records: &now, metas: part.metas });
                if taken > 0 {
                    tracing::info!(partition = %self.id, %from, %first, taken, "damaged entries came back");
                }
                if asked.is_some() {
                    self.repairer.end_fetch(cx.reads, cx.clock.now, taken > 0);
                }
            }
        }
        None
    }

    /// Sends a peer the entries that it lost, as far as they are intact here.
    fn give(&mut self, cx: &mut Context<'_>, to: Member, first: Index, last: Index, generation: Generation) {
        let Some((from, last)) = self.replica.can_give_of(first, last, generation) else {
            self.repairer.note_request(to.node, None, cx.clock.now);
            let damaged = !self.replica.log().denies(Position::new(first, generation));
            let promised = self.replica.status().durable_generation;
            self.say(cx, to, Repair::Missing { generation, first, damaged, promised }, Pieces::new());
            return;
        };
        // Retain the entries, because the peer may not take all of them at once, or may need more.
        self.repairer.note_request(to.node, Some(from), cx.clock.now);
        // If there is no room now, the peer asks again, here or elsewhere.
        let bytes_max = APPEND_BYTES_MAX.min(cx.transport.room(to.node, self.id));
        if bytes_max == 0 {
            return;
        }
        match cx.wal.cached(self.id, from, last, bytes_max) {
            Some(run) => self.give_run(cx, to, run),
            None => {
                if let Some(read) = cx.reads.start(ReadFor::Repair { partition: self.id, peer: to }) {
                    cx.wal.read(cx.io, read, self.id, from, last, bytes_max);
                }
            }
        }
    }

    /// Sends a run of entries to a peer that lost them.
    pub(crate) fn give_run(&self, cx: &mut Context<'_>, to: Member, run: Run) {
        if let Some(generation) = self.replica.log().generation_at(run.first) {
            // The receiver checks that these are the right entries by comparing each one.
            let count = run.last.0 - run.first.0 + 1;
            self.say(cx, to, Repair::Fetched { generation, first: run.first, count }, run.pieces);
        }
    }

    // --- bases ----------------------------------------------------------------------------------------------

    /// Sends a peer the base of this log, if it needs one.
    #[cold]
    fn pump_base(&mut self, cx: &mut Context<'_>, peer: NodeId) {
        if cx.transport.room(peer, self.id) == 0 {
            return;
        }
        let Some((message, base)) = self.replica.take_base(cx.clock, peer) else { return };
        let Some(to) = self.replica.configuration().member(peer) else { return };
        match &base {
            Some(base) => tracing::info!(
                partition = %self.id, %peer, first = %base.start().index.next(),
                "a follower needs entries that this log has removed: it is to begin behind them"
            ),
            None => tracing::debug!(partition = %self.id, %peer, "a follower needs a snapshot"),
        }
        let records = base.iter().map(|base| self.record_of(cx, base)).collect();
        if !self.send(cx, to, PeerBody::Raft(Message::Free(message)), records) {
            self.replica.observe(cx.clock.now, Observation::ChannelDown(peer));
            self.replica.observe(cx.clock.now, Observation::ChannelUp(peer));
        }
    }

    /// Asks the next peer for a base, if one is needed.
    pub(super) fn seek_base(&mut self, cx: &mut Context<'_>) {
        if self.repairer.is_base_due(&self.replica, cx.clock.now)
            && let Some(helper) = self.repairer.next_base_source(&self.replica, cx.clock.now)
        {
            let removed = self.replica.base_wanted().unwrap_or(Index::ZERO);
            self.say(cx, helper, Repair::FetchBase { removed }, Pieces::new());
        }
    }

    /// Answers a peer's request for a base. A peer that gets none asks again.
    fn give_base(&mut self, cx: &mut Context<'_>, to: Member, removed: Index) {
        if cx.transport.room(to.node, self.id) == 0 || !self.repairer.allow_base(to.node, cx.clock.now) {
            return;
        }
        if let Some(base) = self.replica.base(removed) {
            let record = self.record_of(cx, &base);
            self.send(cx, to, PeerBody::Repair(Repair::Base), [record].into());
        }
    }

    /// Handles a base from a peer.
    fn take_base(&mut self, cx: &mut Context<'_>, from: Member, came: Entries<'_>) {
        let Some(base) = came.base else { return };
        let damaged = self.replica.log().damaged_entries();
        if self.replica.recover(cx.clock, base, &mut cx.scratch.effects) {
            tracing::warn!(
                partition = %self.id, from = %from.node, first = %base.start().index.next(), damaged,
                "the log begins later: no replica has the damaged entries before that any more, and readers do not see them"
            );
        }
        self.settle(cx, Source::None);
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

    // --- shard heartbeats -----------------------------------------------------------------------------------

    /// On a leader, records which peers are connected and when they last answered a shard heartbeat. On a follower,
    /// records the lease promise. Call this before anything that depends on the peers' state. It costs one comparison
    /// if nothing has changed.
    pub(crate) fn hear_shard_heartbeats(&mut self, liveness: &Liveness, clock: Clock) {
        if !self.replica.is_leader() {
            self.heartbeats_heard = 0;
            return self.note_lease_promise(liveness, clock);
        }
        if self.heartbeats_heard == liveness.version() {
            return;
        }
        self.heartbeats_heard = liveness.version();
        for at in 0..self.replica.peers().len() {
            let Some(&node) = self.replica.peers().get(at) else { break };
            match liveness.answered(node, self.id) {
                Some(answered) => self.replica.observe(clock.now, Observation::Answered(node, answered)),
                None if !liveness.is_connected(node, self.id) => {
                    self.replica.observe(clock.now, Observation::NoChannel(node))
                }
                None => {}
            }
        }
    }

    /// On a follower, records the lease promise that this shard has given to the leader's shard. Call this before
    /// anything that may end that leadership here, or close the channel.
    pub(crate) fn note_lease_promise(&mut self, liveness: &Liveness, clock: Clock) {
        if let Some(leader) = self.replica.leader()
            && let Some(until) = liveness.lease_promised_until(leader)
        {
            self.replica.observe(clock.now, Observation::LeasePromised(leader, until));
        }
    }

    /// Quiesces a follower whose leader's shard sends shard heartbeats, so that it needs no other contact with the
    /// leader. Called at the end of a turn that involved this replica.
    pub(crate) fn rely_on(&mut self, liveness: &Liveness, now: Monotonic) {
        if let Some(leader) = self.replica.leader()
            && !self.replica.is_leader()
            && liveness.quiesces(leader, self.id)
        {
            self.replica.observe(now, Observation::LeaderAlive);
        }
    }

    /// Serves the reads that answered shard heartbeats have confirmed. Returns whether other reads still wait.
    pub(crate) fn read_by_shard_heartbeats(&mut self, cx: &mut Context<'_>) -> bool {
        self.hear_shard_heartbeats(cx.liveness, cx.clock);
        self.replica.read_by_shard_heartbeats(cx.clock, &mut cx.scratch.effects);
        self.settle(cx, Source::None);
        self.replica.status().awaits_proof
    }

    /// Tells the leader, or the followers, that the role which this replica had after its last step has ended.
    pub(crate) fn end_bond(&self, liveness: &mut Liveness) {
        match self.bond {
            (Some(leader), generation) if leader == self.replica.member().node => {
                liveness.end_leadership(self.id, generation)
            }
            (Some(leader), generation) => liveness.end(leader, self.id, generation),
            (None, _) => {}
        }
    }

    /// Whether this replica leads peers, so that its high-water mark may have to go with the next shard heartbeat.
    pub(crate) fn tells_marks(&self) -> bool {
        self.replica.is_leader() && !self.replica.peers().is_empty()
    }

    /// See [`tidelog_consensus::Replica::take_mark`].
    pub(crate) fn take_marks(&mut self, mut tell: impl FnMut(NodeId, Generation, Index)) {
        for at in 0..self.replica.peers().len() {
            let Some(&node) = self.replica.peers().get(at) else { break };
            if let Some((generation, mark)) = self.replica.take_mark(node) {
                tell(node, generation, mark);
            }
        }
    }

    /// See [`tidelog_consensus::Replica::learn_mark`].
    pub(crate) fn learn_mark(
        &mut self,
        cx: &mut Context<'_>,
        leader: NodeId,
        generation: Generation,
        mark: Index,
    ) {
        self.replica.learn_mark(leader, generation, mark, &mut cx.scratch.effects);
        self.settle(cx, Source::None);
    }

    /// Handles a peer's notice that it no longer leads or follows this replica. `None` applies to every generation.
    pub(crate) fn bond_ended(&mut self, cx: &mut Context<'_>, node: NodeId, generation: Option<Generation>) {
        self.replica.role_ended(cx.clock, node, generation, &mut cx.scratch.effects);
        self.settle(cx, Source::None);
    }

    /// After a step, notifies the peers that relied on a leader or follower role that has ended.
    pub(super) fn follow_bond(&mut self, liveness: &mut Liveness) {
        let bond = (self.replica.leader(), self.replica.generation());
        if bond == self.bond {
            return;
        }
        self.end_bond(liveness);
        self.bond = bond;
    }
}

/// Cuts an append after its last committed entry. The leader sends the others again.
///
/// A replica whose state `was_lost` also takes the entries up to the leader's first one. Until that one is committed, the
/// leader may know of too few commits to give a snapshot.
#[cold]
fn keep_committed(message: &mut PeerBody, records: &mut Bytes, metas: &mut Vec<EntryMeta>, was_lost: bool) {
    if let PeerBody::Raft(Message::Free(Free::Append(append))) = message
        && append.count == metas.len() as u64
    {
        let opens = |meta: &EntryMeta| was_lost && meta.prev_generation < append.generation;
        let is_taken = |meta: &&EntryMeta| meta.position.index <= append.high_water || opens(meta);
        metas.truncate(metas.iter().take_while(is_taken).count());
        records.truncate(metas.iter().map(|meta| meta.record_bytes as usize).sum());
        append.count = metas.len() as u64;
    }
}

/// Starts a disk read for a peer. Returns `false` if the partition was queued instead. An `urgent` read waits neither
/// for its turn nor for the rate limit.
fn begin_read(
    cx: &mut Context<'_>,
    (id, peer): (PartitionId, NodeId),
    (first, last): (Index, Index),
    bytes_max: usize,
    urgent: bool,
) -> bool {
    let position = || cx.wal.position_of(id, first).unwrap_or(Lsn(0));
    let started = cx.reads.start_for_peer(cx.load, cx.clock.now, (id, peer), bytes_max, urgent, position);
    let Some((read, bytes, sweep)) = started else { return false };
    cx.wal.read_in_sweep(cx.io, read, id, first, last, bytes, sweep);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{header, run};

    #[test]
    fn a_replica_without_its_state_takes_only_committed_entries() {
        let append = |count| {
            let (generation, prev) = (Generation(1), header(4).position());
            let append = Append { generation, prev, count, high_water: Index(6), round: 1, frees: false };
            PeerBody::Raft(Message::Free(Free::Append(append)))
        };
        let (mut message, mut records) = (append(4), run(5, 8).pieces.remove(0));
        let mut metas = (5..=8).map(|index| header(index).meta()).collect();
        keep_committed(&mut message, &mut records, &mut metas, false);
        assert_eq!((message, records, metas.len()), (append(2), run(5, 6).pieces.remove(0), 2));
    }
}
