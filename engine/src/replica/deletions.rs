//! The entries of the consistent core that a full disk takes, because they delete records: all of a log, or those
//! beyond its retention.
//!
//! They use the space that is reserved for work that frees space. Clients can repeat a deletion without end, so a leader
//! counts each one against the shard's [`FullDiskBudget`](crate::services::FullDiskBudget).

use super::Context;
use super::log_writer::{LogWriter, fitting};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{BusyReason, Request, RequestError, Write};
use tidelog_metadata::Command;
use tidelog_types::{EntryMeta, PartitionId, RecordKind, record};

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

/// Returns how many of a leader's entries a follower with a full disk takes: those up to the last deletion that fits `room`.
pub(super) fn up_to_deletion(id: PartitionId, records: &[u8], metas: &[EntryMeta], room: usize) -> usize {
    if id != PartitionId::CORE {
        return 0;
    }
    let entries = (1..=fitting(metas, room).0).zip(record::records(records).map_while(Result::ok));
    let deletions = entries
        .filter(|(_, (_, header, payload))| header.kind == RecordKind::Data && Command::frees_space(payload));
    deletions.last().map_or(0, |(count, _)| count)
}
