//! Messages from other replicas: checking their addressee, verifying their records, and splitting them to fit the
//! growing batch.

use super::log_writes::{Source, fitting};
use super::{Context, Heard, PartitionReplica};
use crate::model::transport::{PeerBody, PeerMessage};
use bytes::Bytes;
use tidelog_consensus::{Append, Base, Entries, Free, Member, Message, Reconfiguration};
use tidelog_types::record;
use tidelog_types::{EntryMeta, Index, NodeId, RecordKind};

impl PartitionReplica {
    /// Handles a peer's message. Returns the part that did not fit into the growing batch, to be passed in again later.
    pub(crate) fn message(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        mut message: PeerMessage,
    ) -> Option<PeerMessage> {
        if message.ends.to != self.replica.member().added {
            // The message is for another replica on this node. A sender that addresses an earlier one may be out of
            // date.
            if message.ends.to < self.replica.member().added {
                let sender = Member { node: from, added: message.ends.from };
                self.replica.turn_away(sender, &mut cx.scratch.effects);
                self.settle(cx, Source::None);
            }
            return None;
        }
        if let PeerBody::Snapshot(said) = message.message {
            let from = Member { node: from, added: message.ends.from };
            let bytes = message.records.pop().unwrap_or_default();
            cx.outbox.snapshot_message(Heard { partition: self.id, from, message: said, bytes });
            return None;
        }
        if message.message == PeerBody::Command {
            self.hear_command(cx, message.records.pop().unwrap_or_default());
            return None;
        }
        self.replica.note_disk(cx.disk);
        self.hear_beats(cx.beats, cx.clock);
        let mut metas = std::mem::take(&mut cx.scratch.metas);
        let mut changes = std::mem::take(&mut cx.scratch.changes);
        metas.clear();
        changes.clear();
        let records = message.records.pop().unwrap_or_default();
        let (sound, base) = self.metas_of(cx, from, &records, &mut metas, &mut changes);
        let came = Entries { metas: &metas, changes: &changes, base: base.as_ref() };
        let sender = Member { node: from, added: message.ends.from };
        if self.replica.is_leader() {
            self.replica.note_next_beat(cx.beats.next_number());
        }
        let left = match (sound, &message.message) {
            (true, _) if cx.wal.is_full() && !metas.is_empty() => {
                self.step_on_a_full_disk(cx, sender, message, records, came);
                None
            }
            (true, PeerBody::Repair(_)) => self.on_repair(cx, sender, message, records, came),
            (true, _) => self.step_by_room(cx, sender, message, records, came),
            (false, _) => None,
        };
        cx.scratch.metas = metas;
        cx.scratch.changes = changes;
        if let Some(why) = self.replica.take_accusation() {
            tracing::warn!(partition = %self.id, %from, why, "a message that no correct peer sends; dropped");
            cx.outbox.accuse(from, self.id, why);
        }
        left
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
    ) -> (bool, Option<Base>) {
        let mut base = None;
        for record in record::records(records) {
            match record {
                Ok((_, header, payload)) if header.partition == self.id && header.cluster == cx.cluster => {
                    if header.kind == RecordKind::Base {
                        base = Base::decode(payload).ok().filter(|base| base.start() == header.position());
                        if base.is_none() {
                            tracing::warn!(partition = %self.id, %from, "a base that cannot be read; dropped");
                            return (false, None);
                        }
                        continue;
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

    /// Steps the replica with as many entries as fit into the growing batch. Returns the rest as an append of its own.
    fn step_by_room(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        mut message: PeerMessage,
        mut records: Bytes,
        came: Entries<'_>,
    ) -> Option<PeerMessage> {
        let metas = came.metas;
        let (fits, bytes) = if self.unwritten.is_empty() { fitting(metas, cx.wal.room()) } else { (0, 0) };
        if fits == metas.len() {
            let PeerBody::Raft(message) = message.message else { return None };
            self.replica.step(cx.clock, from, message, came, &mut cx.scratch.effects);
            self.settle(cx, Source::Message { records: &records, metas });
            return None;
        }
        let PeerBody::Raft(Message::Free(Free::Append(append))) = &mut message.message else { return None };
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
        message.records = vec![records];
        Some(message)
    }
}
