//! Entries that a replica takes from its leader although its disk is full.
//!
//! There are two kinds: entries with reserved space, and entries that lead to a log start that makes room.
//! The leader sends all others again when there is space.

use super::log_writes::{Source, fitting};
use super::{Context, PartitionReplica};
use crate::model::transport::{PeerBody, PeerMessage};
use bytes::Bytes;
use tidelog_consensus::{Entries, Free, Member, Message};
use tidelog_types::EntryMeta;

/// The maximum number of entries with reserved space that are taken from one message.
const RESERVED_ENTRIES_MAX: usize = 64;
/// Entries that lead to a log start are taken only if it frees at least this multiple of their bytes.
const GAIN: u64 = 2;

impl PartitionReplica {
    /// Steps the replica with the leading entries for which a full disk still has space. The leader sends the others
    /// again when there is room.
    pub(super) fn step_on_a_full_disk(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        message: PeerMessage,
        mut records: Bytes,
        came: Entries<'_>,
    ) {
        let metas = came.metas;
        let reserved =
            metas.iter().take(RESERVED_ENTRIES_MAX).take_while(|meta| meta.kind.has_reserved_space());
        let PeerBody::Raft(Message::Free(Free::Append(mut append))) = message.message else { return };
        let room = cx.wal.room_to_log_start();
        let count = reserved.count().max(self.up_to_log_start(metas, room));
        let bytes = metas.iter().take(count).map(|meta| meta.record_bytes as usize).sum();
        // A message whose count differs from the entries that it carries is malformed, so no part of it is taken.
        if count == 0 || !self.unwritten.is_empty() || append.count != metas.len() as u64 {
            return;
        }
        append.count = count as u64;
        let (metas, records) = (metas.get(..count).unwrap_or_default(), records.split_to(bytes));
        let message = Message::Free(Free::Append(append));
        self.replica.step(cx.clock, from, message, Entries { metas, ..came }, &mut cx.scratch.effects);
        self.settle(cx, Source::Message { records: &records, metas });
    }

    /// Returns how many of a leader's entries are taken on a full disk because they lead to a log start. Either the log
    /// start is among them, or it must follow because this log is longer than retention allows. It has to free at least
    /// [`GAIN`] times their bytes. Without these entries, a replica that filled up while it was behind would never
    /// receive the log start. `room` is the number of record bytes that the WAL accepts for them.
    fn up_to_log_start(&self, metas: &[EntryMeta], room: usize) -> usize {
        if self.is_damaged() {
            return 0; // repairs have no reserved space
        }
        let marks = self.replica.marks();
        let kept = self.replica.bytes_from(marks.low_water);
        let overdue = match self.keep.retention.bytes {
            Some(bytes) if self.machine.is_none() => kept.saturating_sub(bytes),
            _ => 0,
        };
        let (fits, _) = fitting(metas, room);
        let (mut bytes, mut count) = (0, 0);
        for (at, meta) in metas.iter().take(fits).enumerate() {
            bytes += u64::from(meta.record_bytes);
            let goes = meta.log_start.map_or(0, |log_start| {
                let first = self.may_go_with(log_start).min(marks.last.next());
                kept.saturating_sub(self.replica.bytes_from(first))
            });
            if goes.max(overdue) >= GAIN * bytes {
                count = at + 1;
            }
        }
        count
    }
}
