//! The range of committed records that readers see at a replica, and where a read falls within it.
//!
//! Every decision here is based on committed entries. A lagging replica may report that an offset is past its end, but
//! it never reports a position as diverged: a recovery epoch that it does not know yields
//! [`ReadLocation::LaterRecoveryEpoch`].
//!
//! A reader's position has *diverged* if the log has lost records that the reader saw before that position.

use crate::request::{Bounds, RequestError, Start};
use tidelog_consensus::{Lineage, Replica};
use tidelog_io::BufferList;
use tidelog_types::{
    Archived, Index, Offset, OffsetAndEpoch, Offsets, PartitionId, Prefix, RecordKind, record,
};

/// Where the start of a read falls in the committed records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ReadLocation {
    /// The log has records for the read, from this offset on.
    Records(Offset),
    /// The requested range is empty, or the log is sealed at this offset.
    Empty(Offset),
    /// The record at this offset is not committed here yet.
    Uncommitted(Offset),
    /// The position belongs to a recovery epoch that is not committed here. Either this replica is behind, or the log
    /// was replaced.
    LaterRecoveryEpoch,
    Rejected(RequestError),
}

/// Returns the bounds of the committed records that readers see at a replica.
///
/// After a snapshot point from a peer has replaced the beginning of the log, the committed state can be ahead of the
/// local entries, so the log counts as sealed only once these entries have arrived. If a restart has forgotten the log
/// start that removed the first entries, `start` is only a lower bound, and the WAL has the exact value.
pub(crate) fn committed_bounds(replica: &Replica) -> Bounds {
    let state = replica.state();
    let low_water = replica.watermarks().low_water;
    let is_trimmed =
        || !replica.log().may_await_compaction() && !replica.has_gap() && !may_be_archived(replica);
    let first_retained = if low_water > replica.durability().log_start() && is_trimmed() {
        replica.log().end_at_least(low_water.prev())
    } else {
        Offset::ZERO
    };
    let start = state.start().max(first_retained);
    let end = replica.end_offset().max(start);
    Bounds {
        start,
        end,
        recovery_epoch: state.recovery_epoch(),
        sealed: state.sealed().is_some_and(|sealed| sealed <= end),
    }
}

/// Whether the records below the low-water mark may be in the bucket, given that no committed log start accounts for
/// them. The log start that released them may be forgotten, corrupt, or still on its way from the leader.
fn may_be_archived(replica: &Replica) -> bool {
    let log = replica.log();
    // A state machine prevents offloads, but may have been added after them.
    let environment = replica.environment();
    let has_state_machine =
        replica.partition() == PartitionId::CORE || environment.has_state_machine || environment.is_log_only;
    let may_be_tiered = !has_state_machine || log.may_archive() || replica.state().archived().is_some();
    may_be_tiered && !replica.has_gap() && !log.is_released_by_trim(replica.watermarks().low_water)
}

/// Locates a read of the records from `from` up to, but excluding, `to`. `min_offset` is how far the search for a start
/// other than an offset has progressed.
pub(super) fn locate(
    bounds: Bounds,
    lineage: impl FnOnce(OffsetAndEpoch) -> Lineage,
    (from, min_offset): (Start, Offset),
    to: Option<Offset>,
) -> ReadLocation {
    let first = match from {
        Start::First | Start::Time(_) => min_offset.max(bounds.start),
        Start::RecordTime { from, .. } => from.max(min_offset).max(bounds.start),
        Start::End => bounds.end,
        Start::At(at) => match lineage(at) {
            Lineage::Shared => at.offset,
            Lineage::Diverged { end } => return ReadLocation::Rejected(RequestError::Diverged { from: end }),
            Lineage::LaterEpoch => return ReadLocation::LaterRecoveryEpoch,
        },
    };
    if first < bounds.start {
        ReadLocation::Rejected(RequestError::Truncated { first: bounds.start })
    } else if first > bounds.end && bounds.sealed {
        ReadLocation::Rejected(RequestError::BeyondEnd { requested: first, end: bounds.end })
    } else if first <= bounds.end && to.is_some_and(|to| to <= first) || first == bounds.end && bounds.sealed
    {
        ReadLocation::Empty(first)
    } else if first >= bounds.end {
        ReadLocation::Uncommitted(first)
    } else {
        ReadLocation::Records(first)
    }
}

/// Where the first record of a read is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Source {
    /// The data entry that holds the record with this offset.
    Data(Offset),
    /// The carried entry that covers this offset.
    Carried(Index, Offset),
    /// The bucket has the first record, and all records up to this offset.
    Archived(Offset),
    /// The entry is not known until this index is committed here.
    Uncommitted(Index),
    /// This index was corrupt before the replica read it. It is the required entry, or is needed to find that entry.
    Corrupt(Index),
}

/// Finds the source of a read whose first record is at or after `first`. A read from a time skips the carried entries,
/// or the whole archive, if they are entirely older.
#[inline]
pub(super) fn find_source(replica: &Replica, from: Start, mut first: Offset) -> Source {
    let log = replica.log();
    let marks = replica.watermarks();
    // A restart can forget that a log start was committed, although the entries below it are gone. Their records may
    // not be trimmed, but in a carried set or in the bucket, which the committed state does not say yet.
    let may_need_archive = || log.index_at_or_before(first) < marks.low_water && may_be_archived(replica);
    if marks.low_water > replica.durability().log_start()
        && (log.may_await_compaction() || may_need_archive())
    {
        return log
            .unknown_from(Index(1))
            .map_or(Source::Uncommitted(marks.high_water.next()), Source::Corrupt);
    }
    let set = match replica.state().prefix() {
        Prefix::Carried(set) if first < set.end => set,
        Prefix::Archived(Archived { end, newest, record_time, .. }) if first < end => {
            return match from {
                Start::Time(time) if time > newest => Source::Data(end),
                Start::RecordTime { min, .. } if min > record_time => Source::Data(end),
                _ => Source::Archived(end),
            };
        }
        _ => return Source::Data(first),
    };
    // After a snapshot point, the state is ahead of the entries.
    if set.last > marks.high_water {
        return Source::Uncommitted(set.last);
    }
    match from {
        Start::Time(time) => first = first.max(log.carried_before(set, time)),
        Start::RecordTime { min, .. } => first = log.skip_older_carried(set, first, min),
        _ => {}
    }
    match log.carried_entry(set, first) {
        Some(index) => Source::Carried(index, first),
        None if first >= set.end => Source::Data(first),
        None => Source::Corrupt(log.corrupt_from(set.first).unwrap_or(set.first)),
    }
}

/// Truncates a sequence of entries after the entry at `last`, or after the entry that holds the record before `to` if
/// that comes first. A carried entry never shares the sequence with others: it is either the only entry, or the first
/// one to be removed. Returns the offsets of the remaining entries, or `None` if there are none.
pub(super) fn truncate_entries(buffers: &mut BufferList, last: Index, to: Option<Offset>) -> Option<Offsets> {
    let mut offsets = None::<Offsets>;
    let mut retained_bytes = 0;
    for record in record::records_in_buffers(buffers) {
        let (header, ..) = record.expect("the WAL returns only verified records");
        if header.index > last
            || header.kind == RecordKind::Carried && offsets.is_some()
            || offsets.zip(to).is_some_and(|(offsets, to)| offsets.end >= to)
        {
            break;
        }
        offsets.get_or_insert(header.offsets()).end = header.offsets().end;
        retained_bytes += header.record_bytes();
        if header.kind == RecordKind::Carried {
            break;
        }
    }
    buffers.retain(|buffer| {
        buffer.truncate(retained_bytes);
        retained_bytes -= buffer.len();
        !buffer.is_empty()
    });
    offsets
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{entry_range, follower, header};
    use tidelog_types::{BatchHead, Control, EntryMeta, RecoveryEpoch};

    const UNSEALED: Bounds =
        Bounds { start: Offset(10), end: Offset(20), recovery_epoch: RecoveryEpoch(1), sealed: false };

    fn read(bounds: Bounds, from: impl Into<Start>, to: Option<u64>) -> ReadLocation {
        locate(bounds, |_| Lineage::Shared, (from.into(), Offset::ZERO), to.map(Offset))
    }

    /// A restart has forgotten that entry 11 was committed, although the entries that it has released are gone.
    #[test]
    fn released_entries_count_as_trimmed_only_if_a_trim_accounts_for_them() {
        let trim = Control::LogStart { index: Index(5), offset: Offset(4), prefix: Prefix::default() };
        let prefix = Prefix::Archived(Archived { end: Offset(4), ..Archived::default() });
        let offload = Control::LogStart { index: Index(5), offset: Offset::ZERO, prefix };
        let [after_trim, after_offload] = [trim, offload].map(|control| {
            follower(|log| {
                let kind = RecordKind::LogStart;
                log.entry(&EntryMeta { kind, control, batch: BatchHead::NONE, ..header(11).meta() });
                log.low_water(Index(5));
            })
        });
        assert!(!may_be_archived(&after_trim));
        assert_eq!(committed_bounds(&after_offload).start, Offset::ZERO);
        assert_eq!(find_source(&after_offload, Start::First, Offset::ZERO), Source::Uncommitted(Index(11)));
    }

    #[test]
    fn read_is_located_relative_to_log_bounds() {
        assert_eq!(
            read(UNSEALED, Offset(9), None),
            ReadLocation::Rejected(RequestError::Truncated { first: Offset(10) })
        );
        assert_eq!(read(UNSEALED, Start::First, None), ReadLocation::Records(Offset(10)));
        assert_eq!(read(UNSEALED, Start::First, Some(5)), ReadLocation::Empty(Offset(10)));
        assert_eq!(read(UNSEALED, Offset(19), Some(20)), ReadLocation::Records(Offset(19)));
        assert_eq!(read(UNSEALED, Start::End, None), ReadLocation::Uncommitted(Offset(20)));
        assert_eq!(read(UNSEALED, Offset(21), Some(21)), ReadLocation::Uncommitted(Offset(21)));
    }

    #[test]
    fn read_at_end_of_sealed_log_does_not_wait() {
        let sealed = Bounds { sealed: true, ..UNSEALED };
        let end = UNSEALED.end;
        assert_eq!(read(sealed, end, None), ReadLocation::Empty(end));
        let requested = end.next();
        assert_eq!(
            read(sealed, requested, None),
            ReadLocation::Rejected(RequestError::BeyondEnd { requested, end })
        );
    }

    #[test]
    fn lagging_replica_does_not_report_divergence() {
        let from = (OffsetAndEpoch::new(Offset(15), RecoveryEpoch(2)).into(), Offset::ZERO);
        assert_eq!(locate(UNSEALED, |_| Lineage::LaterEpoch, from, None), ReadLocation::LaterRecoveryEpoch);
        let diverged = ReadLocation::Rejected(RequestError::Diverged { from: Offset(12) });
        assert_eq!(locate(UNSEALED, |_| Lineage::Diverged { end: Offset(12) }, from, None), diverged);
    }

    #[test]
    fn entries_are_truncated_at_range_end_or_last_index() {
        let all_entries: BufferList =
            [entry_range(2, 4), entry_range(5, 7)].into_iter().flat_map(|range| range.buffers).collect();
        // The entries 2 to 7 hold the offsets 1 to 6. Each case has the last index, the end offset, and the number of
        // entries that remain.
        const ENTRY_BYTES: usize = 64;
        for (last, to, entry_count) in
            [(9, None, 6), (9, Some(4), 3), (5, Some(9), 4), (9, Some(0), 1), (1, None, 0)]
        {
            let mut buffers = all_entries.clone();
            let offsets = truncate_entries(&mut buffers, Index(last), to.map(Offset));
            assert_eq!(offsets, (entry_count > 0).then_some(Offsets::new(Offset(1), entry_count)));
            assert_eq!(buffers.concat(), all_entries.concat()[..ENTRY_BYTES * entry_count as usize]);
            assert!(buffers.iter().all(|buffer| !buffer.is_empty()));
        }
    }
}
