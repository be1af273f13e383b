//! A reference model of a partition's state as its committed entries define it, and the rules that each new entry must
//! obey (invariants 40 to 46, 55 and 70).
//!
//! The model is written from `docs/internals/formats/record.md` and shares no code with the product. Clients announce
//! their trims and seals here before they send them, so that an entry which no client requested is detected.

use super::compaction::{OpenCycle, Set};
use super::content::{CommittedEntry, EntryContent};
use super::violation::{CheckResult, ensure};
use crate::kafka_batch::PRODUCER_IDS;
use crate::payload::{AppendId, FIRST_WRITER_ID, Label};
use crate::wal_reader::{UserRecord, kind};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_consensus::Replica;
use tidelog_types::{Authority, Fence, ReplicatedMs, ResourceId};

/// The name of a cursor, in the packed form that entries store.
type CursorKey = [u64; 4];

/// The flag of a settings entry for the retention until snapshotted (`docs/internals/formats/record.md`).
const UNTIL_SNAPSHOTTED: u64 = 8;

/// The replicated state of a partition after some entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct LedgerState {
    /// The first offset that readers see.
    pub(crate) start: u64,
    /// The entries that hold the first records, if the log is compacted.
    pub(crate) set: Option<Set>,
    /// The offset after the archived records, if there are any.
    pub(crate) local_start: Option<u64>,
    /// The fencing token of the most recent writer acquisition.
    pub(crate) writer: Option<u64>,
    /// The end offset of the log, if it is sealed.
    pub(crate) sealed: Option<u64>,
    pub(crate) deleted: bool,
    /// The version of the settings, and their values: maximum age, maximum bytes, quota, maximum record size, flags
    /// (bit 0: fence required).
    pub(crate) settings: Option<(u64, [u64; 5])>,
    /// The cursors that were set and not deleted.
    pub(super) cursors: BTreeMap<CursorKey, LedgerCursor>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LedgerCursor {
    pub(super) offset: u64,
    /// The replicated time at which it expires.
    pub(super) expires_at: u64,
    /// The fencing token that the cursor was set with, or 0 for none.
    token: u64,
}

pub(super) static INITIAL_STATE: LedgerState = LedgerState {
    start: 0,
    set: None,
    local_start: None,
    writer: None,
    sealed: None,
    deleted: false,
    settings: None,
    cursors: BTreeMap::new(),
};

impl LedgerState {
    /// The name, offset and token of each cursor that has not expired at `now`.
    fn active_cursors(&self, now: u64) -> impl Iterator<Item = (CursorKey, (u64, u64))> {
        self.cursors
            .iter()
            .filter(move |(_, cursor)| now < cursor.expires_at)
            .map(|(name, cursor)| (*name, (cursor.offset, cursor.token)))
    }

    fn matches_replica(&self, replica: &Replica, now: u64) -> bool {
        let state = replica.state();
        let cursors = state
            .cursors(ReplicatedMs(now))
            .map(|cursor| (cursor.name.pack().to_words(), (cursor.offset.0, cursor.token)));
        (state.start().0, state.writer(), state.sealed().map(|end| end.0), state.is_deleted())
            == (self.start, self.writer, self.sealed, self.deleted)
            && state.carried().map(|set| (set.first.0, set.last.0, set.end.0))
                == self.set.map(|set| (set.first, set.last, set.end))
            && state.archived().map(|archived| archived.end.0) == self.local_start
            && state.settings_version().map(|version| (version, state.settings().to_words())) == self.settings
            && BTreeMap::from_iter(cursors).into_iter().eq(self.active_cursors(now))
    }
}

/// The history of one partition's state.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The compaction cycle that the next compactor must continue.
    pub(crate) open_cycle: Option<OpenCycle>,
    /// Each state, with the index of the entry that led to it.
    states: Vec<(u64, LedgerState)>,
    /// The sequence number of the last committed batch of each `Writer`.
    last_batches: BTreeMap<u64, u64>,
    /// The offsets to which clients have requested a forced trim, which is valid regardless of the current writer.
    pub(crate) forced_trims: BTreeSet<u64>,
    /// Whether a client has requested a forced seal, which is valid regardless of the current writer.
    pub(crate) forced_seal: bool,
    /// The offset below which the retention until snapshotted may remove records.
    pub(super) snapshotted_end: u64,
    /// The requests that are not forced, as (the offset of a trim or `None` for a seal, the writer's fencing token in
    /// the request).
    unforced_requests: BTreeSet<(Option<u64>, Option<u64>)>,
    /// The indexes of the entries whose effects a recovery has skipped.
    pub(super) skipped: BTreeSet<u64>,
}

/// Returns the appends that have records in an entry, in order. A `Writer` packs several appends into one entry. The
/// batches of Kafka producers are left out, because they may be stored twice, and have a checker of their own.
pub(crate) fn appends(records: &[UserRecord]) -> impl Iterator<Item = AppendId> {
    records
        .iter()
        .filter_map(|record| record.label)
        .filter(|label| label.part == 0 && !PRODUCER_IDS.contains(&label.append_id.client))
        .map(|label| label.append_id)
}

/// Returns the local start in the header extension of a log start, if it has one.
pub(super) fn local_start_of([_, _, first_carried, local_start, ..]: [u64; 7]) -> Option<u64> {
    (first_carried == 0 && local_start > 0).then_some(local_start)
}

/// Returns whether each append has all its records in `records`, in order.
fn appends_are_complete(records: &[UserRecord]) -> bool {
    records.chunk_by(|_, next| next.label.is_some_and(|label| label.part > 0)).all(|append| {
        let Some(Label { append_id, parts, .. }) = append[0].label else { return append.len() == 1 };
        append
            .iter()
            .map(|record| record.label)
            .eq((0..parts).map(|part| Some(Label { append_id, part, parts })))
    })
}

impl Ledger {
    /// Returns a ledger with the same requests, to which the entries up to `last_index` can be applied again.
    pub(super) fn without_entries(&self, last_index: u64) -> Ledger {
        Ledger {
            states: Vec::new(),
            last_batches: BTreeMap::new(),
            forced_trims: self.forced_trims.clone(),
            unforced_requests: self.unforced_requests.clone(),
            skipped: self.skipped.range(..=last_index).copied().collect(),
            ..*self
        }
    }

    /// The newest committed state.
    pub(crate) fn latest_state(&self) -> &LedgerState {
        self.states.last().map_or(&INITIAL_STATE, |(_, state)| state)
    }

    /// Records that a client is about to request a trim to the offset `trim`, or a seal if `trim` is `None`.
    pub(crate) fn announce(&mut self, trim: Option<u64>, authority: Authority) {
        match (authority, trim) {
            (Authority::Force, Some(offset)) => drop(self.forced_trims.insert(offset)),
            (Authority::Force, None) => self.forced_seal = true,
            _ => drop(self.unforced_requests.insert((trim, authority.fence().map(|fence| fence.token)))),
        }
    }

    /// Returns whether this trim or seal was requested by a client that is currently allowed to append.
    fn requested_by_writer(&self, trim: Option<u64>) -> bool {
        let LedgerState { writer, settings, .. } = *self.latest_state();
        let needs_fence = settings.is_some_and(|(_, [.., flags])| flags & 1 == 1);
        self.unforced_requests.contains(&(trim, writer)) && (writer.is_some() || !needs_fence)
    }

    /// Returns the state after the entry at `index`, followed by all later states.
    fn states_since(&self, index: u64) -> impl Iterator<Item = &LedgerState> {
        let (earlier, later) =
            self.states.split_at(self.states.partition_point(|(state_index, _)| *state_index <= index));
        [earlier.last().map_or(&INITIAL_STATE, |(_, state)| state)]
            .into_iter()
            .chain(later.iter().map(|(_, state)| state))
    }

    /// Returns the states after the entries from `first` to `last`, each once.
    pub(super) fn states_between(&self, first: u64, last: u64) -> Vec<&LedgerState> {
        let changes = self.states.iter().filter(|(index, _)| first < *index && *index <= last).count();
        self.states_since(first).take(1 + changes).collect()
    }

    /// Checks that a replica has the state that the entries up to its high-water mark define, or a later state, which a
    /// snapshot point may have given it. `now` is the newest committed timestamp.
    pub(crate) fn check_replica(
        &self,
        replica: &Replica,
        now: u64,
        context: &dyn Fn() -> String,
    ) -> CheckResult {
        let high_water = replica.watermarks().high_water.0;
        let now = now.max(replica.log().newest_timestamp().0);
        ensure(46, self.states_since(high_water).any(|state| state.matches_replica(replica, now)), || {
            let actual = replica.state();
            let expected = self.states_since(high_water).next();
            format!(
                "{} has the state {actual:?}; the entries up to its high-water mark {high_water} define {expected:?}",
                context()
            )
        })
    }

    /// Checks the entry that is committed after `preceding`, and applies it to the model.
    pub(crate) fn apply(
        &mut self,
        partition: u64,
        preceding: &[CommittedEntry],
        entry: &EntryContent,
    ) -> CheckResult {
        let index = preceding.len() as u64 + 1;
        let context = || format!("partition {partition}: entry {index} of kind {}", entry.kind);
        let end = preceding.last().map_or(0, |last| last.end);
        let only_data_has_offsets = (entry.end > entry.offset) == (entry.kind == kind::DATA);
        // If the last entry was skipped, the recovery has left room for as many records as it may have had.
        let is_contiguous = entry.offset == end || entry.offset > end && self.skipped.contains(&(index - 1));
        ensure(40, is_contiguous && only_data_has_offsets, || {
            format!(
                "{} has the offsets {}..{}, and the log ended at {end}",
                context(),
                entry.offset,
                entry.end
            )
        })?;
        // The meaning of these words depends on the kind of entry. `LOG_START`: `b` is the offset. Writer acquisition:
        // `d` is the fencing token. `SETTINGS`: `a` is the version, and `b` to `f` are the values. `CURSOR`: `a` is the
        // offset (`u64::MAX` deletes the cursor), `b` the time to live, `c` to `f` the name, and `g` the fencing token.
        let [a, b, c, d, e, f, g] = entry.extension;
        let mut state = match entry.kind {
            kind::DATA => return self.check_data_entry(entry, &context),
            _ if self.skipped.contains(&index) => return Ok(()),
            kind::CARRIED => return self.apply_carried(index, entry, &context),
            kind::LOG_START | kind::ACQUIRE_WRITER..=kind::CURSOR => self.latest_state().clone(),
            _ => return Ok(()),
        };
        if entry.kind == kind::CURSOR {
            let existing = state.active_cursors(entry.timestamp).find(|(name, _)| *name == [c, d, e, f]);
            let cursor_token = existing.map_or(0, |(_, (_, token))| token);
            ensure(44, g == cursor_token || Some(g) == state.writer, || {
                format!(
                    "{} has the token {g}, its cursor {cursor_token}, and the writer {:?}",
                    context(),
                    state.writer
                )
            })?;
        }
        match entry.kind {
            kind::LOG_START => {
                self.check_set(preceding, entry, &context)?;
                self.check_log_start(partition, preceding, entry, &context)?;
                (state.start, state.set) = (state.start.max(b), Set::of_log_start(entry.extension));
                let local_start = local_start_of(entry.extension).filter(|offset| *offset > state.start);
                let is_retained = Some(local_start.unwrap_or(state.start)) >= state.local_start;
                ensure(70, is_retained && local_start <= Some(end), || {
                    format!("{} has the local start {local_start:?}, after {state:?}", context())
                })?;
                state.local_start = local_start;
                // The entries of a cycle may also be released together with archived records.
                self.open_cycle.take_if(|open| {
                    open.end <= state.start
                        || local_start.is_some() && open.first < a
                        || state.set.is_some_and(|set| set.last >= open.first)
                });
            }
            kind::ACQUIRE_WRITER => {
                ensure(44, Some(d) > state.writer, || {
                    format!("{} acquires the writer with token {d}, after {:?}", context(), state.writer)
                })?;
                state.writer = Some(d);
            }
            kind::SEAL => {
                ensure(43, self.forced_seal || self.requested_by_writer(None), || {
                    format!("{} seals the log, and no client with authority requested that", context())
                })?;
                state.sealed = Some(end);
            }
            kind::DELETE => state.deleted = true,
            kind::SETTINGS => {
                ensure(46, state.settings.is_none_or(|(version, _)| version < a), || {
                    format!("{} has the version {a}, after {:?}", context(), state.settings)
                })?;
                state.settings = Some((a, [b, c, d, e, f]));
            }
            // Only `CURSOR` entries reach the last two arms.
            _ if a == u64::MAX => drop(state.cursors.remove(&[c, d, e, f])),
            _ => {
                ensure(42, (state.start..=end).contains(&a), || {
                    format!("{} sets a cursor at {a}, and the log has {}..{end}", context(), state.start)
                })?;
                let expires_at = if b == 0 { u64::MAX } else { entry.timestamp.saturating_add(b) };
                state.cursors.insert([c, d, e, f], LedgerCursor { offset: a, expires_at, token: g });
            }
        }
        self.states.push((index, state));
        Ok(())
    }

    /// Checks a data entry.
    fn check_data_entry(&mut self, entry: &EntryContent, context: &dyn Fn() -> String) -> CheckResult {
        let state = self.latest_state();
        let EntryContent { user_records: records, fence, .. } = entry;
        ensure(
            41,
            records.len() as u64 == entry.end - entry.offset && appends_are_complete(records),
            || format!("{} takes the offsets {}..{} for {records:?}", context(), entry.offset, entry.end),
        )?;
        ensure(43, state.sealed.is_none(), || format!("{} has records after the seal", context()))?;
        ensure(45, !state.deleted, || format!("{} has records of a deleted log", context()))?;
        let writer_fence = fence.filter(|fence| fence.resource == ResourceId::WRITER);
        ensure(44, writer_fence == state.writer.map(Fence::writer), || {
            format!(
                "{} has {fence:?}, and the latest writer acquisition has the token {:?}",
                context(),
                state.writer
            )
        })?;
        if let Some((_, [_, _, _, record_bytes_max, flags])) = state.settings {
            let fits = records.iter().all(|record| u64::from(record.len) <= record_bytes_max);
            ensure(46, fits && (flags & 1 == 0 || fence.is_some()), || {
                format!(
                    "{} has {fence:?} and {records:?}, which violates the settings {:?}",
                    context(),
                    state.settings
                )
            })?;
        }
        for AppendId { client, number, .. } in
            appends(records).filter(|append_id| append_id.client >= FIRST_WRITER_ID)
        {
            let last_number = self.last_batches.insert(client, number).unwrap_or(0);
            ensure(44, number == last_number + 1, || {
                format!(
                    "{} has batch {number} of writer {client:x}, whose last one in the log was {last_number}",
                    context()
                )
            })?;
        }
        Ok(())
    }

    /// Checks that a cycle begins only if the previous one has ended or never can.
    fn apply_carried(
        &mut self,
        index: u64,
        entry: &EntryContent,
        context: &dyn Fn() -> String,
    ) -> CheckResult {
        let cycle = OpenCycle::after(self.open_cycle, index, entry.extension);
        let start = self.latest_state().start;
        let previous = std::mem::replace(&mut self.open_cycle, Some(cycle).filter(|cycle| cycle.end > start));
        let abandoned = previous.filter(|previous| {
            previous.number != cycle.number && self.skipped.iter().all(|skipped| *skipped < previous.first)
        });
        ensure(55, abandoned.is_none(), || {
            format!("{} begins a cycle instead of continuing {abandoned:?}", context())
        })
    }

    /// Checks that a log start retains a complete set for the offsets that it or an earlier entry has compacted, and
    /// that a new set passes no cursor and releases all earlier copies.
    fn check_set(
        &self,
        preceding: &[CommittedEntry],
        entry: &EntryContent,
        context: &dyn Fn() -> String,
    ) -> CheckResult {
        let state = self.latest_state();
        let [index, offset, ..] = entry.extension;
        let set = Set::of_log_start(entry.extension);
        let start = offset.max(state.start);
        let is_retained = set.map_or(start, |set| set.end) >= state.set.map_or(0, |old| old.end)
            && set.is_none_or(|set| index <= set.first && set.is_complete(preceding, start));
        ensure(55, is_retained, || {
            format!(
                "{} starts the log at entry {index} and offset {start} with {set:?}, after {:?}",
                context(),
                state.set
            )
        })?;
        let Some(new_set) = set.filter(|set| state.set.is_none_or(|old| old.last != set.last)) else {
            return Ok(());
        };
        let cycle = preceding[new_set.last as usize - 1].extension[2];
        let mut retained = preceding.iter().skip(index.saturating_sub(1) as usize);
        ensure(55, retained.all(|entry| entry.kind != kind::CARRIED || entry.extension[2] == cycle), || {
            format!(
                "{} ends a cycle, but retains carried entries of an earlier one from {index} on",
                context()
            )
        })?;
        let passed_cursor =
            state.active_cursors(entry.timestamp).find(|(_, (offset, _))| *offset < new_set.end);
        ensure(55, passed_cursor.is_none(), || {
            format!("{} compacts the log up to {}, past the cursor {passed_cursor:?}", context(), new_set.end)
        })
    }

    /// Checks an entry that advances the log start: a trim or the retention settings must require it, and it must not
    /// pass a cursor.
    fn check_log_start(
        &self,
        partition: u64,
        preceding: &[CommittedEntry],
        entry: &EntryContent,
        context: &dyn Fn() -> String,
    ) -> CheckResult {
        // The entry names the first index and the first offset that the log retains.
        let state = self.latest_state();
        let [index, offset, ..] = entry.extension;
        let entry_at = |index: u64| preceding.get(usize::try_from(index.checked_sub(1)?).ok()?);
        let released_end_offset = index.checked_sub(1).and_then(entry_at).map_or(0, |last| last.end);
        let is_within_log = offset <= entry.offset && index <= preceding.len() as u64 + 1;
        let first_uncarried =
            Set::of_log_start(entry.extension).map_or(offset.max(state.start), |set| set.end);
        let first_local =
            local_start_of(entry.extension).map_or(first_uncarried, |end| end.max(first_uncarried));
        ensure(42, is_within_log && released_end_offset <= first_local, || {
            format!(
                "{} starts the log at offset {offset}, and releases the records below {released_end_offset}",
                context()
            )
        })?;
        if offset <= state.start || partition == tidelog_types::PartitionId::CORE.get() {
            return Ok(());
        }
        let blocking_cursor =
            state.active_cursors(entry.timestamp).find(|(_, (cursor_offset, _))| *cursor_offset < offset);
        ensure(42, blocking_cursor.is_none(), || {
            format!("{} starts the log at {offset}, past the cursor {blocking_cursor:?}", context())
        })?;
        let [max_age, max_bytes, _, _, flags] = state.settings.map_or([0; 5], |(_, values)| values);
        let entries_from = |offset: u64| &preceding[preceding.partition_point(|entry| entry.end <= offset)..];
        let exceeds_age =
            max_age > 0 && entries_from(offset - 1)[0].timestamp.saturating_add(max_age) <= entry.timestamp;
        let exceeds_size = || {
            let data_entries = entries_from(first_uncarried).iter().filter(|entry| entry.kind == kind::DATA);
            let carried_bytes = state.set.map_or(0, |set| set.bytes_from(preceding, offset));
            data_entries.map(|entry| entry.bytes).sum::<u64>() + carried_bytes >= max_bytes
        };
        let is_requested = self.forced_trims.contains(&offset) || self.requested_by_writer(Some(offset));
        let is_snapshotted = flags & UNTIL_SNAPSHOTTED != 0 && offset <= self.snapshotted_end;
        ensure(42, is_requested || is_snapshotted || exceeds_age || max_bytes > 0 && exceeds_size(), || {
            let start = state.start;
            let settings = state.settings;
            format!(
                "{} removes {start}..{offset}; no client with authority requested that trim, and the settings are {settings:?}",
                context()
            )
        })
    }
}
