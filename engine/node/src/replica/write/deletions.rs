//! The entries of the consistent core that are accepted even on a full disk, because they delete records: either an
//! entire log, or the records beyond its retention.
//!
//! They use the disk space that is reserved for work that frees space. Clients can repeat a deletion indefinitely, so a
//! leader charges each one to the shard's [`FullDiskBudget`].

use super::wal_writer::WalWriter;
use crate::mailbox::inbox::RETRY_AFTER;
use crate::replica::apply::CoreMachine;
use crate::replica::records::fitting_prefix;
use crate::request::{BusyReason, Request, RequestError, Write};
use crate::services::FullDiskBudget;
use tidelog_consensus::{Append, Log};
use tidelog_metadata::Command;
use tidelog_types::{EntryMeta, Monotonic, PartitionId, RecordKind, record};
use tidelog_wal::Wal;

/// The maximum bytes of entries that a follower with a full disk is asked to accept in order to reach a deletion.
const CATCH_UP_BYTES_MAX: u64 = 2 << 20;

/// Returns the size of a request's payload, if the request is a step in a deletion.
pub(crate) fn deletion_bytes(request: &Request) -> Option<usize> {
    let Request::Write(Write::Append { partition: PartitionId::CORE, batch, .. }) = request else {
        return None;
    };
    Command::frees_space(batch.payload()).then(|| batch.payload().len())
}

/// Admits a deletion command of `payload_bytes` on a leader with a full disk.
pub(crate) fn admit_deletion(
    wal: &Wal,
    writer: &WalWriter,
    budget: &mut FullDiskBudget,
    now: Monotonic,
    payload_bytes: usize,
) -> Result<(), RequestError> {
    let has_no_room = writer.is_blocked() || payload_bytes > wal.room_to_log_start();
    if let Some(retry_after) = budget.retry_after(now).or(has_no_room.then_some(RETRY_AFTER)) {
        return Err(RequestError::Busy { retry_after, reason: BusyReason::DiskFull });
    }
    budget.record_entry(now);
    Ok(())
}

/// Whether a leader's append brings a follower closer to a committed deletion that is not far ahead. A follower whose
/// disk filled up before the others is missing the entries in between, and sending them may take many messages.
pub(crate) fn leads_to_deletion(machine: Option<&CoreMachine>, log: &Log, append: &Append) -> bool {
    let first = append.prev.index.next();
    machine.map(CoreMachine::last_deletion).is_some_and(|deletion_index| {
        append.count > 0
            && first <= deletion_index
            && log.bytes_from(first).saturating_sub(log.bytes_from(deletion_index.next()))
                <= CATCH_UP_BYTES_MAX
    })
}

/// Returns how many of a leader's entries a follower with a full disk accepts: those up to the last deletion that fits
/// in `room_bytes`, or all entries that fit if the leader has announced that a deletion follows (`is_announced`).
pub(crate) fn count_up_to_deletion(
    id: PartitionId,
    records: &[u8],
    metas: &[EntryMeta],
    is_announced: bool,
    room_bytes: usize,
) -> usize {
    if id != PartitionId::CORE {
        return 0;
    }
    if is_announced {
        return fitting_prefix(metas, room_bytes).0;
    }
    // Pair each entry that fits with the number of entries up to and including it.
    let entries =
        (1..=fitting_prefix(metas, room_bytes).0).zip(record::records(records).map_while(Result::ok));
    let deletions = entries
        .filter(|(_, (_, header, payload))| header.kind == RecordKind::Data && Command::frees_space(payload));
    deletions.last().map_or(0, |(count, _)| count)
}
