//! Importing a backup. Imports are the only writes that a partition admits while its log is being restored.
//!
//! An imported entry gets the next index and the current generation. It keeps its offsets, and records keep their
//! timestamp. The leader admits an entry only at the end of the log, and skips an entry that the log already has, so
//! every import is idempotent.
//!
//! Carried entries, which hold the survivors of a [compaction](super::compaction), are imported into any log.
//!
//! Timestamps never decrease within a log, so the log's clock is frozen while it may still receive old records: the
//! leader's own entries repeat the timestamp of the last entry.
//!
//! Besides records, a backup contains *gaps* (offsets whose records the original log had already removed), the chunks
//! of a state machine snapshot, fencing tokens, cursors and possibly a seal.

use super::Replica;
use super::compaction::CompactionRules;
use super::log::PartitionLog;
use super::rules::AdmissionRules;
use crate::partition::log::state::ImportedState;
use crate::partition::proposal::Rejection;
use crate::raft::DerivedState;
use crate::raft::effects::{Effects, LogOpKind};
use crate::raft::log::derived::blank_entry;
use tidelog_types::{
    Authority, BatchHead, Clock, Control, EntryMeta, Fence, Generation, Import, Index, Offset, PartitionId,
    RecordKind, RecoveryEpoch, ReplicatedMs, ResourceId,
};

/// The maximum number of recovery epochs to skip in one step. Peers adopt a jump of this size immediately.
const RECOVERY_EPOCH_STEP_MAX: u64 = 12;

const NOT_RESTORING: Rejection = Rejection::Import("the log is not being restored");

/// Rejects an import for `reason` unless `condition` holds.
fn require(condition: bool, reason: &'static str) -> Result<(), Rejection> {
    if condition { Ok(()) } else { Err(Rejection::Import(reason)) }
}

impl Replica {
    /// Admits an entry from a backup, and emits [`LogOpKind::Append`] for it. Returns `None` if the log already has the
    /// entry. The caller has verified the payload.
    ///
    /// # Errors
    /// If the log is not being restored, or the entry is not the next one that the log expects.
    pub fn import(
        &mut self,
        clock: Clock,
        backup_entry: &EntryMeta,
        payload_len: usize,
        effects: &mut Effects,
    ) -> Result<Option<EntryMeta>, Rejection> {
        self.raft.begin_proposals(clock, effects)?;
        let Some(control) = self.validate_import(clock, backup_entry, payload_len)? else { return Ok(None) };
        let &EntryMeta { kind, batch, payload_crc, timestamp, .. } = backup_entry;
        let fence = if let Control::Import(Import::Token(fence)) = control { Some(fence) } else { None };
        let entry = EntryMeta {
            fence,
            batch,
            control,
            payload_crc,
            ..blank_entry(kind, payload_len, control != Control::None || batch.format == BatchHead::KAFKA)
        };
        self.as_leader().check_capacity(entry.record_bytes)?;
        let entry = self.raft.append_entry(clock, entry, (kind == RecordKind::Data).then_some(timestamp));
        let index = entry.position.index;
        let op = LogOpKind::Append { first: index, last: index };
        self.raft.durability_mut().emit_log_op(op, entry.position.generation, effects);
        Ok(Some(entry))
    }

    /// Validates an entry from a backup and returns its control content, or `None` if importing it would change
    /// nothing.
    fn validate_import(
        &self,
        clock: Clock,
        backup_entry: &EntryMeta,
        payload_len: usize,
    ) -> Result<Option<Control>, Rejection> {
        let rules = AdmissionRules(self.raft.log());
        let state = self.raft.log().newest_state();
        let end = rules.end();
        let imported = state.imported().unwrap_or_default();
        if state.is_deleted() {
            return Err(Rejection::Deleted);
        } else if let Control::Carried(carried) = backup_entry.control {
            self.check_no_state_machine(Rejection::Compaction)?;
            require(PartitionLog::is_valid_entry(backup_entry), "a carried entry must not take offsets")?;
            let bytes = blank_entry(RecordKind::Carried, payload_len, true).record_bytes;
            let read_in = backup_entry.position.generation.recovery_epoch();
            return CompactionRules(self.raft.log()).check_carried(carried, bytes.into(), read_in);
        } else if !state.is_restoring() {
            return Err(NOT_RESTORING);
        } else if backup_entry.offset < end && backup_entry.offsets().end <= end {
            return Ok(None);
        } else if backup_entry.offset != end {
            return Err(Rejection::Mismatch { end });
        } else if let Control::LogStart { offset, .. } = backup_entry.control {
            return rules.check_trim(offset.into(), Index::ZERO, Authority::Force, self.last_timestamp());
        }
        require(
            PartitionLog::is_valid_entry(backup_entry),
            "an entry has fields that are invalid for its kind",
        )?;
        if backup_entry.batch.count > 0 {
            require(
                state.sealed().is_none(),
                "the backup has records after the point at which the log was sealed",
            )?;
            let has_all_chunks = imported.received == imported.chunks;
            require(
                has_all_chunks || backup_entry.offsets().end <= imported.end,
                "records extend past the snapshot's end offset before all its chunks were imported",
            )?;
        }
        self.validate_imported_content(clock, backup_entry)
    }

    /// Applies the rules for each kind of entry to an entry that belongs at the end of the log. The result is that of
    /// [`Self::validate_import`].
    fn validate_imported_content(
        &self,
        clock: Clock,
        backup_entry: &EntryMeta,
    ) -> Result<Option<Control>, Rejection> {
        let rules = AdmissionRules(self.raft.log());
        let state = self.raft.log().newest_state();
        let end = rules.end();
        let imported = state.imported().unwrap_or_default();
        match backup_entry.control {
            Control::None if backup_entry.kind == RecordKind::Data => {
                require(
                    backup_entry.timestamp >= self.last_timestamp(),
                    "a record's timestamp is earlier than that of the previous record",
                )?;
                let is_timestamp_plausible =
                    backup_entry.timestamp.0 <= clock.wall.0.saturating_add(Import::AHEAD_MS_MAX);
                require(
                    is_timestamp_plausible,
                    "a record's timestamp is in the future: check the clocks of this cluster",
                )?;
            }
            Control::Import(Import::Gap { .. }) => {
                require(state.start() == end, "an offset gap is only allowed before the first record")?;
                require(
                    imported.chunks > 0 || !self.raft.environment().has_state_machine,
                    "the partition has a state machine, and the backup has neither its snapshot nor its first records",
                )?;
            }
            Control::Import(Import::SnapshotStart { end: snapshot_end, chunks }) => {
                if imported == (ImportedState { end: snapshot_end, chunks, received: 0 }) {
                    return Ok(None);
                }
                require(
                    end == Offset::ZERO && imported.chunks == 0,
                    "a snapshot must be announced only once, before the first record",
                )?;
            }
            Control::Import(Import::SnapshotChunk { number }) if number < imported.received => {
                return Ok(None);
            }
            Control::Import(Import::SnapshotChunk { number }) => {
                require(
                    end == imported.end && number < imported.chunks,
                    "a snapshot chunk does not match an announced snapshot",
                )?;
                if number > imported.received {
                    return Err(Rejection::Mismatch { end });
                }
            }
            Control::Import(Import::Token(fence @ Fence { resource, token })) => {
                require(
                    !resource.is_named(),
                    "fencing tokens of leases cannot be imported, because only the consistent core grants them",
                )?;
                if resource == ResourceId::WRITER {
                    return Ok((Some(token) > state.writer()).then_some(backup_entry.control));
                } else if token <= self.raft.log().newest_token(resource) {
                    return Ok(None);
                }
                self.raft.log().sessions().check_fence(fence).map_err(|_| Rejection::FencesFull)?;
            }
            Control::Cursor { name, offset, .. } => {
                rules.check_cursor_position(name.unpack(), offset.map(Into::into), self.last_timestamp())?;
            }
            Control::Seal => return rules.check_seal(Authority::Force),
            _ => return Err(Rejection::Import("entries of this kind are not allowed in a backup")),
        }
        Ok(Some(backup_entry.control))
    }

    /// Returns the timestamp of the last entry. This differs from the log's newest timestamp, which may belong to a
    /// truncated entry.
    fn last_timestamp(&self) -> ReplicatedMs {
        self.raft.log().sessions().time_at(self.raft.log().last().index).unwrap_or_default()
    }

    /// Succeeds if this replica is the leader in `recovery_epoch` or a later one. A leader in an earlier recovery epoch
    /// adopts a later generation, as if a peer had sent it, and therefore steps down. An ordinary election follows.
    ///
    /// # Errors
    /// If this replica is not the leader or has just stepped down, or if the partition is neither the consistent core
    /// nor being restored.
    pub fn begin_recovery_epoch(
        &mut self,
        clock: Clock,
        recovery_epoch: RecoveryEpoch,
        effects: &mut Effects,
    ) -> Result<(), Rejection> {
        if !self.raft.is_leader() {
            return Err(self.raft.redirect().into());
        } else if self.raft.generation().recovery_epoch() >= recovery_epoch {
            return Ok(());
        } else if self.raft.partition() != PartitionId::CORE && !self.raft.log().newest_state().is_restoring()
        {
            return Err(NOT_RESTORING);
        } else if recovery_epoch > Import::RECOVERY_EPOCH_MAX {
            return Err(Rejection::Import("the recovery epoch exceeds the maximum"));
        }
        let next_epoch =
            recovery_epoch.0.min(self.raft.generation().recovery_epoch().0 + RECOVERY_EPOCH_STEP_MAX);
        self.raft.jump_to_generation(clock, Generation::ZERO.plus_recovery_epochs(next_epoch), effects);
        Err(self.raft.redirect().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::fixtures::config;
    use crate::{Config, Proposal, RestoredState};
    use tidelog_types::{BatchHead, LogSettings, Monotonic, RecordHeader, Suspended, WallMs};

    const CLOCK: Clock = Clock { now: Monotonic(0), wall: WallMs(1_000_000) };

    /// Returns the sole voter of a newly created partition, as leader and with its first settings.
    fn leader(suspended: Suspended) -> Replica {
        let config = Config { uncommitted_entries_max: 99, uncommitted_bytes_max: 9999, ..config() };
        let mut replica = Replica::new(config, RestoredState::default(), CLOCK);
        let mut effects = Effects::default();
        replica.set_expects_settings(true);
        replica.handle(CLOCK, crate::Input::FirstCampaign, &mut effects);
        replica.on_durable(CLOCK, effects.log_ops[0].ticket, &mut effects);
        let settings = LogSettings { suspended, ..LogSettings::default() };
        replica.propose(CLOCK, Proposal::Settings { version: 1, settings }, &mut effects).unwrap();
        replica
    }

    /// Returns the header of a batch of two records with the timestamp `ms`.
    fn records(offset: u64, ms: u64) -> RecordHeader {
        let offset = Offset(offset);
        let batch = BatchHead::framed(2);
        let timestamp = ReplicatedMs(ms);
        RecordHeader { offset, batch, timestamp, ..RecordHeader::new(RecordKind::Data, PartitionId(0)) }
    }

    fn import_entry(offset: u64, import: Import) -> RecordHeader {
        RecordHeader::of_control(Control::Import(import), Offset(offset))
    }

    fn gap(offset: u64, count: u32) -> RecordHeader {
        let batch = BatchHead { format: 0, count };
        RecordHeader { batch, ..import_entry(offset, Import::Gap { end: Offset(offset).plus(count.into()) }) }
    }

    /// Imports the entries, and returns one letter for each: `n` (new), `k` (already known) or `r` (rejected).
    fn import_outcomes(replica: &mut Replica, entries: &[RecordHeader]) -> String {
        let outcome =
            |entry: &RecordHeader| match replica.import(CLOCK, &entry.meta(), 0, &mut Effects::default()) {
                Ok(Some(_)) => 'n',
                Ok(None) => 'k',
                Err(_) => 'r',
            };
        entries.iter().map(outcome).collect()
    }

    #[test]
    fn live_log_rejects_imports_and_new_recovery_epochs() {
        let mut replica = leader(Suspended::Retention);
        assert_eq!(import_outcomes(&mut replica, &[gap(0, 2), records(0, CLOCK.wall.0)]), "rr");
        assert_eq!(
            replica.begin_recovery_epoch(CLOCK, RecoveryEpoch(1), &mut Effects::default()),
            Err(NOT_RESTORING)
        );
    }

    #[test]
    fn records_import_once_in_offset_and_timestamp_order() {
        let mut replica = leader(Suspended::Everything);
        let gap_end = u64::from(u32::MAX);
        assert_eq!(
            import_outcomes(&mut replica, &[gap(0, u32::MAX), gap(0, u32::MAX), gap(gap_end, 1)]),
            "nkn"
        );
        // Pairs of a relative offset and a timestamp: past the end, the next batch, a duplicate, an overlap, too old,
        // from the future, and the next batch.
        let attempts = [(3, 7), (1, 7), (1, 7), (2, 7), (3, 6), (3, 2 * CLOCK.wall.0), (3, 7)];
        assert_eq!(
            import_outcomes(&mut replica, &attempts.map(|(offset, ms)| records(gap_end + offset, ms))),
            "rnkrrrn"
        );
        assert_eq!(import_outcomes(&mut replica, &[gap(gap_end + 5, 1)]), "r");
        assert_eq!(
            (replica.log().newest_state().start().0, replica.log().next_offset()),
            (gap_end + 1, Some(Offset(gap_end + 5)))
        );
    }

    #[test]
    fn records_after_incomplete_snapshot_are_rejected() {
        let mut replica = leader(Suspended::Everything);
        let snapshot_start = import_entry(0, Import::SnapshotStart { end: Offset(2), chunks: 2 });
        let chunk = |number| import_entry(2, Import::SnapshotChunk { number });
        assert_eq!(
            import_outcomes(
                &mut replica,
                &[snapshot_start, snapshot_start, records(0, 1), chunk(1), chunk(0), chunk(0)]
            ),
            "nknrnk"
        );
        let mut encoded = Vec::new();
        replica.log().newest_state().encode(&mut encoded);
        let decoded = crate::PartitionState::decode(&mut crate::codec::NumberReader::new(&encoded));
        assert_eq!(decoded.as_ref(), Ok(replica.log().newest_state()));
        assert_eq!(
            import_outcomes(&mut replica, &[records(2, 1), chunk(1), chunk(2), records(2, 1)]),
            "rnrn"
        );
    }
}
