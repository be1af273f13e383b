//! The entries of the consistent core that a full disk takes, because they delete records: all of a log, or those
//! beyond its retention.
//!
//! They use the space that is reserved for work that frees space. Clients can repeat a deletion without end, so a leader
//! counts each one against the shard's [`FullDiskBudget`](crate::services::FullDiskBudget).

use super::Context;
use super::core_machine::CoreMachine;
use super::log_writer::{LogWriter, fitting};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{BusyReason, Request, RequestError, Write};
use tidelog_consensus::{Append, Log};
use tidelog_metadata::Command;
use tidelog_types::{EntryMeta, PartitionId, RecordKind, record};

/// The most bytes of entries that a full follower is asked to take on its way to a deletion.
const APPROACH_BYTES_MAX: u64 = 2 << 20;

/// Returns the size of a request's payload, if the request is a step in a deletion.
#[cold]
pub(crate) fn deletion_bytes(request: &Request) -> Option<usize> {
    let Request::Write(Write::Append { partition: PartitionId::CORE, batch, .. }) = request else {
        return None;
    };
    Command::frees_space(batch.payload()).then(|| batch.payload().len())
}

/// Admits a deletion of `bytes` on a leader with a full disk.
#[cold]
pub(super) fn admit(cx: &mut Context<'_>, writer: &LogWriter, bytes: usize) -> Result<(), RequestError> {
    let lacks_room = writer.is_blocked() || bytes > cx.wal.room_to_log_start();
    if let Some(retry_after) = cx.ration.wait(cx.clock.now).or(lacks_room.then_some(RETRY_AFTER)) {
        return Err(RequestError::Busy { retry_after, reason: BusyReason::DiskFull });
    }
    cx.ration.take(cx.clock.now);
    Ok(())
}

/// Whether a leader's append leads to a committed deletion. A follower that filled up before the others lacks the entries in
/// between, and these may take many messages.
#[cold]
pub(super) fn lies_ahead(machine: Option<&CoreMachine>, log: &Log, append: &Append) -> bool {
    let first = append.prev.index.next();
    machine.map(CoreMachine::last_deletion).is_some_and(|deletion| {
        append.count > 0
            && first <= deletion
            && log.bytes_from(first).saturating_sub(log.bytes_from(deletion.next())) <= APPROACH_BYTES_MAX
    })
}

/// Returns how many of a leader's entries a follower with a full disk takes: those up to the last deletion that fits `room`, or
/// all that fit if the leader has `announced` a deletion.
pub(super) fn up_to_deletion(
    id: PartitionId,
    records: &[u8],
    metas: &[EntryMeta],
    announced: bool,
    room: usize,
) -> usize {
    if id != PartitionId::CORE {
        return 0;
    }
    if announced {
        return fitting(metas, room).0;
    }
    let entries = (1..=fitting(metas, room).0).zip(record::records(records).map_while(Result::ok));
    let deletions = entries
        .filter(|(_, (_, header, payload))| header.kind == RecordKind::Data && Command::frees_space(payload));
    deletions.last().map_or(0, |(count, _)| count)
}
