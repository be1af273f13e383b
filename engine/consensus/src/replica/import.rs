//! The import of a backup: the only writes that a partition admits while its log is being restored.
//!
//! An imported entry gets the next index and this generation. It keeps its offsets, and records keep their timestamp. The
//! leader admits it only at the end of the log, and passes over one that the log has, so any import can be repeated.
//!
//! Timestamps never fall within a log. So time stands still in a log that may still get old records: the leader's own
//! entries repeat the timestamp of the last entry.

use super::Replica;
use super::follower::has_valid_content;
use super::leader::NewEntry;
use super::rules::AdmissionRules;
use crate::effects::{Effects, LogOpKind};
use crate::proposal::Refused;
use crate::state::partition::ImportedState;
use tidelog_types::{
    Authority, Clock, Control, EntryMeta, Era, Fence, Generation, Import, Index, Offset, PartitionId,
    RecordKind, ReplicatedMs, ResourceId,
};

/// The most eras of one step. Peers follow a step of this size at once.
const ERA_STEP_MAX: u64 = 12;

const NOT_RESTORING: Refused = Refused::Import("the log is not being restored");

impl Replica {
    /// Whether this is a partition of a log that has no settings yet.
    #[inline]
    pub(super) fn lacks_settings(&self) -> bool {
        let state = || self.log.newest_state();
        self.environment.expects_settings && state().settings_version().is_none() && !state().is_deleted()
    }

    /// Admits an entry of a backup, and orders [`LogOpKind::Append`] for it. Returns `None` if the log has it already.
    /// The caller has checked the payload.
    ///
    /// # Errors
    /// If the log is not being restored, or the entry is not its next one.
    pub fn import(
        &mut self,
        clock: Clock,
        saved: &EntryMeta,
        payload_len: usize,
        effects: &mut Effects,
    ) -> Result<Option<EntryMeta>, Refused> {
        if !self.is_leader() {
            return Err(self.not_leading());
        }
        self.end_late_transfer(clock, effects);
        let Some(control) = self.judge_import(clock, saved)? else { return Ok(None) };
        let record_bytes = NewEntry::bytes(payload_len, control != Control::None);
        if self.is_in_final_transfer_stage() {
            return Err(Refused::Transferring);
        } else if self.is_full(record_bytes) {
            return Err(Refused::Busy);
        }
        let &EntryMeta { kind, batch, payload_crc, timestamp, .. } = saved;
        let fence = if let Control::Import(Import::Token(fence)) = control { Some(fence) } else { None };
        let entry = NewEntry {
            kind,
            session: None,
            producer_sequence: 0,
            fence,
            batch,
            control,
            record_bytes,
            payload_crc,
        };
        let entry = match kind {
            RecordKind::Data => self.extend_at(clock, entry, Some(timestamp)),
            _ => self.extend(clock, entry),
        };
        let at = entry.position.index;
        self.order(LogOpKind::Append { first: at, last: at }, effects);
        Ok(Some(entry))
    }

    /// Returns the content of an imported entry, or `None` if it would change nothing.
    fn judge_import(&self, clock: Clock, saved: &EntryMeta) -> Result<Option<Control>, Refused> {
        let (rules, state) = (AdmissionRules(&self.log), self.log.newest_state());
        let (end, imported) = (rules.end(), state.imported().unwrap_or_default());
        let require = |holds: bool, why| if holds { Ok(()) } else { Err(Refused::Import(why)) };
        if state.is_deleted() {
            return Err(Refused::Deleted);
        } else if !state.is_restoring() {
            return Err(NOT_RESTORING);
        } else if saved.offset < end && saved.offsets().end <= end {
            return Ok(None);
        } else if saved.offset != end {
            return Err(Refused::Mismatch { end });
        } else if let Control::LogStart { offset, .. } = saved.control {
            return rules.trim(offset.into(), Index::ZERO, Authority::Force, self.last_timestamp());
        }
        require(has_valid_content(saved), "an entry does not have the fields of its kind")?;
        if saved.batch.count > 0 {
            require(state.sealed().is_none(), "records follow the seal")?;
            let has_state = imported.received == imported.pieces;
            require(has_state || saved.offsets().end <= imported.end, "records pass the announced snapshot")?;
        }
        match saved.control {
            Control::None if saved.kind == RecordKind::Data => {
                require(
                    saved.timestamp >= self.last_timestamp(),
                    "a record is older than the one before it",
                )?;
                let is_past = saved.timestamp.0 <= clock.wall.0.saturating_add(Import::AHEAD_MS_MAX);
                require(is_past, "a record is from the future: check the clocks of this cluster")?;
            }
            Control::Import(Import::Gap { .. }) => {
                require(state.start() == end, "a gap follows records")?;
                require(
                    imported.pieces > 0 || !self.environment.has_state_machine,
                    "the partition has a state machine, and the backup has neither its snapshot nor its first records",
                )?;
            }
            Control::Import(Import::State { end: covered, pieces }) => {
                if imported == (ImportedState { end: covered, pieces, received: 0 }) {
                    return Ok(None);
                }
                require(end == Offset::ZERO && imported.pieces == 0, "a snapshot is announced too late")?;
            }
            Control::Import(Import::Piece { number }) if number < imported.received => return Ok(None),
            Control::Import(Import::Piece { number }) => {
                require(end == imported.end && number < imported.pieces, "a piece belongs to no snapshot")?;
                if number > imported.received {
                    return Err(Refused::Mismatch { end });
                }
            }
            Control::Import(Import::Token(fence @ Fence { resource, token })) => {
                require(!resource.is_named(), "only the consistent core grants the tokens of its leases")?;
                if resource == ResourceId::WRITER {
                    return Ok((Some(token) > state.writer()).then_some(saved.control));
                } else if token <= self.log.newest_token(resource) {
                    return Ok(None);
                }
                self.log.sessions().admits(fence).map_err(|_| Refused::FencesFull)?;
            }
            Control::Cursor { name, offset, .. } => {
                rules.cursor_place(name.unpack(), offset.map(Into::into), self.last_timestamp())?;
            }
            Control::Seal => return rules.seal(Authority::Force),
            _ => return Err(Refused::Import("a backup has no entry of this kind")),
        }
        Ok(Some(saved.control))
    }

    /// The timestamp of the last entry. The log's newest timestamp may be that of a truncated one.
    fn last_timestamp(&self) -> ReplicatedMs {
        self.log.sessions().time_at(self.log.last().index).unwrap_or_default()
    }

    /// Returns the timestamp of an entry without records if time stands still for it. A cursor expires in real time, and
    /// follows all records.
    #[cold]
    pub(super) fn frozen_timestamp(&self, control: &Control) -> Option<ReplicatedMs> {
        let stands_still = match control {
            Control::Settings { settings, .. } => settings.is_restoring(),
            Control::Cursor { .. } => false,
            Control::None if self.lacks_settings() => true,
            _ => self.log.newest_state().is_restoring(),
        };
        stands_still.then(|| self.last_timestamp())
    }

    /// Succeeds if this replica leads in `era` or a later one. A leader of an earlier era adopts a later generation, as
    /// if a peer had named it, and so steps down. An ordinary election follows.
    ///
    /// # Errors
    /// If this replica does not lead, or no longer. Also unless it is the consistent core's, or is being restored.
    pub fn begin_era(&mut self, clock: Clock, era: Era, effects: &mut Effects) -> Result<(), Refused> {
        if !self.is_leader() {
            return Err(self.not_leading());
        } else if self.generation.era() >= era {
            return Ok(());
        } else if self.partition != PartitionId::CORE && !self.log.newest_state().is_restoring() {
            return Err(NOT_RESTORING);
        } else if era > Import::ERA_MAX {
            return Err(Refused::Import("the era is too high"));
        }
        let next = era.0.min(self.generation.era().0 + ERA_STEP_MAX);
        self.save_hard_state(clock, Generation::ZERO.plus_eras(next), None, effects);
        if self.is_alone() {
            self.timer.expire_at(clock.now);
        }
        Err(self.not_leading())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::config;
    use crate::{Config, Proposal, RestoredState};
    use tidelog_types::{BatchHead, LogSettings, Monotonic, RecordHeader, Suspended, WallMs};

    const CLOCK: Clock = Clock { now: Monotonic(0), wall: WallMs(1_000_000) };

    /// Returns the only voter of a created partition with its first settings.
    fn leader(suspended: Suspended) -> Replica {
        let config = Config { uncommitted_entries_max: 99, uncommitted_bytes_max: 9999, ..config() };
        let (mut replica, mut effects) =
            (Replica::new(config, RestoredState::default(), CLOCK), Effects::default());
        replica.environment_mut().expects_settings = true;
        replica.campaign_now(CLOCK, &mut effects);
        replica.durable(CLOCK, effects.append[0].ticket, &mut effects);
        let settings = LogSettings { suspended, ..LogSettings::default() };
        replica.propose(CLOCK, Proposal::Settings { version: 1, settings }, &mut effects).unwrap();
        replica
    }

    fn records(offset: u64, ms: u64) -> RecordHeader {
        let (offset, batch, timestamp) = (Offset(offset), BatchHead::framed(2), ReplicatedMs(ms));
        RecordHeader { offset, batch, timestamp, ..RecordHeader::new(RecordKind::Data, PartitionId(0)) }
    }

    fn step(offset: u64, import: Import) -> RecordHeader {
        RecordHeader::of_control(Control::Import(import), Offset(offset))
    }

    fn gap(offset: u64, count: u32) -> RecordHeader {
        let batch = BatchHead { format: 0, count };
        RecordHeader { batch, ..step(offset, Import::Gap { end: Offset(offset).plus(count.into()) }) }
    }

    /// Imports the entries, and returns a letter for each: new, known or refused.
    fn verdicts(replica: &mut Replica, entries: &[RecordHeader]) -> String {
        let verdict =
            |entry: &RecordHeader| match replica.import(CLOCK, &entry.meta(), 0, &mut Effects::default()) {
                Ok(Some(_)) => 'n',
                Ok(None) => 'k',
                Err(_) => 'r',
            };
        entries.iter().map(verdict).collect()
    }

    #[test]
    fn a_log_in_use_takes_no_import_and_no_era() {
        let mut replica = leader(Suspended::Retention);
        assert_eq!(verdicts(&mut replica, &[gap(0, 2), records(0, CLOCK.wall.0)]), "rr");
        assert_eq!(replica.begin_era(CLOCK, Era(1), &mut Effects::default()), Err(NOT_RESTORING));
    }

    #[test]
    fn records_are_imported_once_at_their_offsets_and_in_the_order_of_their_times() {
        let (mut replica, far) = (leader(Suspended::Everything), u64::from(u32::MAX));
        assert_eq!(verdicts(&mut replica, &[gap(0, u32::MAX), gap(0, u32::MAX), gap(far, 1)]), "nkn");
        let tries = [(3, 7), (1, 7), (1, 7), (2, 7), (3, 6), (3, 2 * CLOCK.wall.0), (3, 7)];
        assert_eq!(verdicts(&mut replica, &tries.map(|(at, ms)| records(far + at, ms))), "rnkrrrn");
        assert_eq!(verdicts(&mut replica, &[gap(far + 5, 1)]), "r");
        assert_eq!(
            (replica.log.newest_state().start().0, replica.log.next_offset()),
            (far + 1, Some(Offset(far + 5)))
        );
    }

    #[test]
    fn no_record_passes_a_snapshot_that_lacks_a_piece() {
        let mut replica = leader(Suspended::Everything);
        let (state, piece) = (step(0, Import::State { end: Offset(2), pieces: 2 }), |number| {
            step(2, Import::Piece { number })
        });
        assert_eq!(
            verdicts(&mut replica, &[state, state, records(0, 1), piece(1), piece(0), piece(0)]),
            "nknrnk"
        );
        let mut saved = Vec::new();
        replica.log.newest_state().encode(&mut saved);
        let read = crate::PartitionState::decode(&mut crate::codec::NumberReader::new(&saved));
        assert_eq!(read.as_ref(), Ok(replica.log.newest_state()));
        assert_eq!(verdicts(&mut replica, &[records(2, 1), piece(1), piece(2), records(2, 1)]), "rnrn");
    }
}
