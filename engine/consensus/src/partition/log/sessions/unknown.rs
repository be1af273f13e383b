//! Handles unknown entries, each of which may have opened, used or ended a session.
//!
//! While there are unknown entries, the session table tolerates exactly the inconsistencies that they can explain: a
//! session may be missing if the entry that opened it is unknown, and sequence numbers may be skipped if unknown
//! entries can hold them. [`Sessions::resolve_entry`] resolves one entry from its repaired copy, and
//! [`Sessions::resolve_prefix`] resolves a whole prefix from a table of that prefix. Once the last entry is resolved,
//! the table equals that of a log without unknown entries, and is strict again. No request is admitted against a table
//! with unknown entries.

use super::session::{RequestDigest, Session};
use super::{SEQUENCE_RANGES_MAX, SequenceRange, SessionFault, Sessions, resource_fence};
use crate::raft::log::index_set::IndexSet;
use tidelog_types::{EntryMeta, Index, Sequence, SessionId, SessionRef};

/// The maximum number of digests (the checksums and offsets of requests) that are merged for one session. It exceeds
/// the number of requests that can be uncommitted.
const MERGED_DIGESTS_MAX: u64 = 1 << 17;

impl Sessions {
    /// Returns the number of sequence ranges to retain per session. An unknown entry splits a range at most once, so
    /// this many ranges include the newest [`SEQUENCE_RANGES_MAX`] ranges of the complete table.
    pub(super) fn ranges_max(&self) -> usize {
        SEQUENCE_RANGES_MAX.saturating_add(usize::try_from(self.unknown.count()).unwrap_or(usize::MAX))
    }

    /// Appends the unknown entries `first ..= last`.
    pub(crate) fn append_unknown(&mut self, first: Index, last: Index) {
        let first = first.max(self.pruned_to.next()); // entries covered by a snapshot are known
        if first <= last {
            self.unknown.insert(first, last);
        }
    }

    /// The first unknown entry, even if it has been removed from the log.
    pub(crate) fn first_unknown(&self) -> Option<Index> {
        self.unknown.first_from(Index(1)).map(|(first, _)| first)
    }

    /// Whether any entry is unknown, even one that has been removed from the log.
    pub(crate) fn has_unknown(&self) -> bool {
        !self.unknown.is_empty()
    }

    /// Applies `entry`, which is already in the log and has just been read, if it was unknown. Entries up to
    /// `high_water` can no longer be truncated.
    ///
    /// # Errors
    /// If the entry contradicts the table, which is then unchanged.
    pub(crate) fn resolve_entry(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), SessionFault> {
        let index = entry.position.index;
        let timestamp = entry.timestamp;
        if !self.unknown.contains(index) {
            return Ok(());
        }
        let pruned_to = self.pruned_to;
        if let Some(fence) = resource_fence(entry) {
            self.fences.validate(index, pruned_to, fence)?;
        }
        let affected_ids = [
            Some(SessionId(index.0)),
            entry.session.map(|request| request.session),
            entry.control.ended_session(),
        ];
        let sessions_before = affected_ids.map(|id| id.map(|id| (id, self.sessions.get(&id).cloned())));
        if let Err(fault) = self.resolve_sessions(entry) {
            self.unknown.insert(index, index);
            sessions_before.into_iter().flatten().for_each(|(id, session)| self.restore_session(id, session));
            self.rebuild_key_map();
            return Err(fault);
        }
        if self.unknown.is_empty() {
            self.prune_excess(high_water);
        }
        if let Some(fence) = resource_fence(entry) {
            self.fences.insert_resolved(index, pruned_to, fence);
        }
        self.timestamps.record(index, timestamp);
        Ok(())
    }

    /// Updates the sessions on behalf of [`Self::resolve_entry`]. After an error, the caller must roll back the
    /// changes.
    fn resolve_sessions(&mut self, entry: &EntryMeta) -> Result<(), SessionFault> {
        let index = entry.position.index;
        self.unknown.remove(index, index);
        match (entry.control.session(), entry.session) {
            (Some(key_and_expiry), _) => {
                self.sessions.entry(SessionId(index.0)).or_default().open(key_and_expiry, entry);
                self.rebuild_key_map();
            }
            // Another entry used a session with this id, so this entry must have opened it.
            _ if self.sessions.contains_key(&SessionId(index.0)) => {
                return Err(SessionFault::Unknown { session: SessionId(index.0) });
            }
            (_, Some(SessionRef { session: id, sequence })) => {
                let was_open = |session: &Session| session.ended_by.is_none_or(|ending| index < ending.index);
                if !self.sessions.get(&id).map_or(self.unknown.contains(Index(id.0)), was_open) {
                    return Err(SessionFault::Unknown { session: id });
                }
                let session = self.sessions.entry(id).or_default();
                let next_sequence_before = session.next_sequence();
                session.insert_sequence(sequence.0, index.0, id.0).map_err(|expected| {
                    SessionFault::Sequence { session: id, expected: Sequence(expected), found: sequence }
                })?;
                session.skip_digests(session.next_sequence() - next_sequence_before);
                session.set_digest(sequence.0, RequestDigest::of(entry));
                session.uses.record(index, entry.timestamp);
            }
            _ => {}
        }
        self.end_session(entry);
        // Two sessions with the same key are known to conflict only when the last unknown entry between them is
        // resolved.
        let has_unknown_neighbour =
            self.unknown.contains(index.prev()) || self.unknown.contains(index.next());
        if (entry.control.session().is_some() || !has_unknown_neighbour)
            && let Some(session) = self.find_key_conflict()
        {
            return Err(SessionFault::KeyInUse { session });
        }
        // Once the whole log is known, all tolerated gaps must be filled.
        if self.unknown.is_empty()
            && let Some((id, incomplete_session)) =
                self.sessions.iter().find(|(_, session)| !session.is_complete())
        {
            let next = Sequence(incomplete_session.next_sequence());
            return Err(SessionFault::Sequence { session: *id, expected: next, found: next });
        }
        Ok(())
    }

    /// Rolls a session back to `backup`, or removes the session if it did not exist before.
    fn restore_session(&mut self, id: SessionId, backup: Option<Session>) {
        match backup {
            Some(backup) => drop(self.sessions.insert(id, backup)),
            None => drop(self.sessions.remove(&id)),
        }
    }

    /// Resolves the unknown entries up to `end` from `prefix_table`, the table as of `end`. Entries up to `high_water`
    /// can no longer be truncated. Returns false, and changes nothing, if the tables contradict each other.
    pub(crate) fn resolve_prefix(&mut self, prefix_table: &Sessions, end: Index, high_water: Index) -> bool {
        if self.unknown.first_from(Index(1)).is_none_or(|(first, _)| first > end) {
            return true;
        }
        let mut table = prefix_table.clone();
        table.unknown = self.unknown.clone();
        table.unknown.remove(Index(1), end);
        table.pruned_to = table.pruned_to.max(self.pruned_to);
        // A session that this table has dropped is finished, possibly because of an entry after `end`.
        table.sessions.retain(|id, _| self.sessions.contains_key(id) || self.unknown.contains(Index(id.0)));
        table.keys.merge(&self.keys);
        self.timestamps
            .iter()
            .filter(|(index, _)| *index > end)
            .for_each(|(index, timestamp)| table.timestamps.record(index, timestamp));
        for (id, session) in &self.sessions {
            if id.0 > end.0 {
                table.sessions.insert(*id, session.clone());
                continue;
            }
            let is_consistent = match table.sessions.get_mut(id) {
                Some(prefix_session) => prefix_session.extend_from(session, end),
                // The session must have finished by `end`.
                None => session.last_request().is_none_or(|last| last <= end),
            };
            if !is_consistent {
                return false;
            }
        }
        if !table.fences.extend_from(&self.fences, end) {
            return false;
        }
        table.rebuild_key_map();
        let is_fully_known = table.unknown.is_empty();
        if table.find_key_conflict().is_some()
            || is_fully_known && !table.sessions.values().all(Session::is_complete)
        {
            return false;
        }
        if is_fully_known {
            table.prune_excess(high_water);
        }
        *self = table;
        true
    }

    /// Treats all unknown entries as if they had no effect. Each session that they may have used is dropped, so that
    /// its retries are rejected instead of being appended twice.
    pub(crate) fn skip_unknown(&mut self, high_water: Index) {
        let unknown = core::mem::take(&mut self.unknown);
        self.sessions.retain(|id, session| {
            // A later request without a gap in the sequence numbers proves that the session was not used.
            let last_known = session.last_request().unwrap_or(Index(id.0));
            let is_retained = session.is_complete() && unknown.first_from(last_known).is_none();
            if !is_retained {
                self.keys.retire(session);
            }
            is_retained
        });
        self.rebuild_key_map();
        self.prune_excess(high_water);
    }

    /// Applies the normal limits once every entry is known.
    fn prune_excess(&mut self, high_water: Index) {
        for session in self.sessions.values_mut() {
            self.pruned_to = self.pruned_to.max(session.prune_excess(SEQUENCE_RANGES_MAX, high_water));
        }
    }

    /// The indexes of the unknown entries.
    pub(crate) fn unknown(&self) -> &IndexSet {
        &self.unknown
    }
}

impl Session {
    /// Adds the part of `other` after `end`. `other` is the same session in a table that has unknown entries up to
    /// `end`. Returns false if `other` is not a continuation of this session.
    fn extend_from(&mut self, other: &Session, end: Index) -> bool {
        if other.key.is_some_and(|key| Some(key) != self.key) {
            return false;
        }
        self.ended_by = self.ended_by.or(other.ended_by);
        other
            .uses
            .iter()
            .filter(|(entry_index, _)| *entry_index > end)
            .for_each(|(entry_index, timestamp)| self.uses.record(entry_index, timestamp));
        if other.last_pruned >= self.next_sequence() {
            // So many requests followed that the earlier ones have been pruned.
            (self.last_pruned, self.ranges) = (other.last_pruned, other.ranges.clone());
            self.digests.clone_from(&other.digests);
            return true;
        }
        let mut merged = self.clone();
        for range in other.ranges.iter().filter(|range| range.last_index() > end.0) {
            let skipped_count = end.next().0.saturating_sub(range.index);
            let sequence = range.sequence + skipped_count;
            let index = range.index + skipped_count;
            let count = range.count - skipped_count;
            if sequence < merged.next_sequence() {
                return false;
            }
            match merged.ranges.back_mut() {
                Some(last) if last.end() == sequence && last.last_index() + 1 == index => last.count += count,
                _ => merged.ranges.push_back(SequenceRange { sequence, index, count }),
            }
        }
        let oldest_digest_sequence = if self.digests.is_empty() {
            other.first_digest_sequence()
        } else {
            self.first_digest_sequence()
        };
        let first_merged_sequence = oldest_digest_sequence
            .max(merged.next_sequence().saturating_sub(MERGED_DIGESTS_MAX))
            .max(merged.last_pruned + 1);
        merged.digests = (first_merged_sequence..merged.next_sequence())
            .map(|sequence| other.digest(sequence).or(self.digest(sequence)))
            .collect();
        *self = merged;
        true
    }

    /// Inserts a sequence number at `index`. `opened_at` is the index of the entry that opened the session.
    ///
    /// # Errors
    /// If `sequence` is not valid at `index`. The error is the lowest sequence number that would be valid.
    fn insert_sequence(&mut self, sequence: u64, index: u64, opened_at: u64) -> Result<(), u64> {
        let next_slot = self.ranges.partition_point(|range| range.index < index);
        let previous = next_slot.checked_sub(1).and_then(|i| self.ranges.get(i)).copied();
        let next = self.ranges.get(next_slot).copied();
        let min_sequence = previous.map_or(self.last_pruned + 1, |range| range.end());
        if sequence <= self.last_pruned && previous.is_none() {
            return Ok(()); // so old that its index is no longer retained
        }
        let is_valid = index > opened_at
            && previous.is_none_or(|range| range.last_index() < index)
            && sequence >= min_sequence
            && next.is_none_or(|range| sequence < range.sequence);
        if !is_valid {
            return Err(min_sequence);
        }
        let joins_previous =
            previous.is_some_and(|range| range.end() == sequence && range.last_index() + 1 == index);
        let joins_next = next.is_some_and(|range| range.sequence == sequence + 1 && range.index == index + 1);
        match (joins_previous, joins_next, next_slot.checked_sub(1)) {
            (true, true, Some(i)) => {
                let next_count = self.ranges.remove(next_slot).map_or(0, |range| range.count);
                if let Some(range) = self.ranges.get_mut(i) {
                    range.count += 1 + next_count;
                }
            }
            (true, false, Some(i)) => {
                if let Some(range) = self.ranges.get_mut(i) {
                    range.count += 1;
                }
            }
            (_, true, _) => {
                if let Some(range) = self.ranges.get_mut(next_slot) {
                    (range.sequence, range.index, range.count) = (sequence, index, range.count + 1);
                }
            }
            _ => self.ranges.insert(next_slot, SequenceRange { sequence, index, count: 1 }),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{data, entry, open, table_from, with_expiry};
    use super::*;
    use crate::codec::NumberReader;
    use proptest::prelude::*;
    use tidelog_types::{Control, Fence, RecordKind, ReplicatedMs, ResourceId};

    /// Returns the table of `log` in which the entries at `unknown_indexes` are unknown.
    fn table_with_unknown(log: &[EntryMeta], unknown_indexes: &[u64]) -> Sessions {
        let mut sessions = Sessions::default();
        for entry in log {
            let index = entry.position.index;
            if unknown_indexes.contains(&index.0) {
                sessions.append_unknown(index, index);
            } else {
                sessions.apply(entry, Index::ZERO).unwrap();
            }
        }
        sessions
    }

    #[test]
    fn table_tolerates_only_gaps_that_unknown_entries_explain() {
        let log = [open(1, 7), data(2, 1, 1), data(3, 1, 2), data(4, 1, 3)];
        let sessions = table_with_unknown(&log[..3], &[1, 2]);
        let apply_error = |entry: EntryMeta| sessions.clone().apply(&entry, Index::ZERO).unwrap_err();
        assert!(
            matches!(apply_error(data(4, 1, 4)), SessionFault::Sequence { .. }),
            "no unknown entry can hold sequence 3"
        );
        assert!(matches!(apply_error(data(4, 1, 2)), SessionFault::Sequence { .. }));
        assert!(
            matches!(apply_error(data(4, 3, 1)), SessionFault::Unknown { .. }),
            "entry 3 is known and opened no session"
        );
        assert!(
            matches!(apply_error(data(4, 2, 2)), SessionFault::Sequence { .. }),
            "entry 2 may have opened a session, but that starts at sequence 1"
        );
        assert!(sessions.clone().apply(&data(4, 2, 1), Index::ZERO).is_ok());
        let resolve_error =
            |entry: EntryMeta| sessions.clone().resolve_entry(&entry, Index::ZERO).unwrap_err();
        assert!(
            matches!(resolve_error(data(2, 1, 2)), SessionFault::Sequence { .. }),
            "sequence 2 is at index 3"
        );
        assert!(
            matches!(resolve_error(entry(1, RecordKind::Noop)), SessionFault::Unknown { .. }),
            "entry 1 must have opened a session"
        );
        let mut sessions = sessions;
        sessions.resolve_entry(&log[0], Index::ZERO).unwrap();
        let table_before = sessions.clone();
        let gap = sessions.resolve_entry(&entry(2, RecordKind::Noop), Index::ZERO);
        assert!(
            matches!(gap, Err(SessionFault::Sequence { .. })),
            "then sequence 1 would be missing: {gap:?}"
        );
        assert_eq!(sessions, table_before);
        sessions.resolve_entry(&log[1], Index::ZERO).unwrap();
        sessions.apply(&log[3], Index::ZERO).unwrap();
        assert_eq!(sessions, table_from(&log));
    }

    #[test]
    fn resolve_prefix_rejects_table_of_another_log() {
        let log = [open(1, 7), data(2, 1, 1), data(3, 1, 2), data(4, 1, 3)];
        for other in
            [&[open(1, 8), data(2, 1, 1)][..], &[open(1, 7)], &[open(1, 7), entry(2, RecordKind::Noop)]]
        {
            let mut sessions = table_with_unknown(&log, &[2]);
            let table_before = sessions.clone();
            assert!(!sessions.resolve_prefix(&table_from(other), Index(2), Index::ZERO), "{other:?}");
            assert_eq!(sessions, table_before);
        }
    }

    /// Generates an arbitrary log with a few sessions.
    fn any_log() -> impl Strategy<Value = Vec<EntryMeta>> {
        proptest::collection::vec((0u8..10, 0u64..8), 1..60).prop_map(|steps| {
            let mut log: Vec<EntryMeta> = Vec::new();
            let mut sessions = Sessions::default();
            // Actions 0 and 1 open a session, 2 appends a no-op, 8 closes a session, 9 evicts a session, and the others
            // append a request.
            for (action, number) in steps {
                let index = log.len() as u64 + 1;
                let ids: Vec<u64> = log
                    .iter()
                    .filter(|logged| logged.control.session().is_some())
                    .map(|logged| logged.position.index.0)
                    .collect();
                let session_to_end = ids
                    .get(number as usize % ids.len().max(1))
                    .map(|id| SessionId(*id))
                    .filter(|id| sessions.sessions[id].ended_by.is_none());
                let next = match action {
                    8 | 9 if session_to_end.is_some() => {
                        let key = tidelog_types::SessionKey(u128::from(index % 8));
                        let terms = Default::default();
                        let eviction = Control::Session { key, expiry_ms: 0, terms, evicts: session_to_end };
                        let control =
                            session_to_end.filter(|_| action == 8).map_or(eviction, Control::SessionClose);
                        crate::partition::fixtures::with_control(control, entry(index, RecordKind::Noop))
                    }
                    0 | 1 => open(index, u128::from(number)),
                    2 => entry(index, RecordKind::Noop),
                    _ if ids.is_empty() => entry(index, RecordKind::Data),
                    _ => {
                        let id = ids[number as usize % ids.len()];
                        let is_of_session = |logged: &&EntryMeta| {
                            logged.session.is_some_and(|request| request.session.0 == id)
                        };
                        data(index, id, log.iter().filter(is_of_session).count() as u64 + 1)
                    }
                };
                let next = EntryMeta {
                    timestamp: ReplicatedMs(index / 4 * number.max(1))
                        .max(log.last().map_or(ReplicatedMs(0), |logged| logged.timestamp)),
                    control: with_expiry(&next, if number % 2 == 0 { 20 } else { 0 }),
                    payload_crc: index as u32,
                    fence: (next.kind == RecordKind::Data && number % 3 == 0).then_some(Fence {
                        resource: ResourceId::numbered(1 + index % 2),
                        token: 1 + index / (1 + number),
                    }),
                    ..next
                };
                if sessions.apply(&next, Index::ZERO).is_ok() {
                    log.push(next);
                }
            }
            log
        })
    }

    /// Generates an arbitrary log of records with tokens that the consistent core granted, so the tokens increase
    /// across all resources.
    fn any_fenced_log() -> impl Strategy<Value = Vec<EntryMeta>> {
        proptest::collection::vec((0u64..4, any::<bool>()), 1..40).prop_map(|steps| {
            let mut tokens = [0; 4];
            let records = (1..).zip(steps).map(|(index, (resource, is_new))| {
                let token = &mut tokens[resource as usize];
                *token = if is_new || *token == 0 { index } else { *token };
                let fence = Fence { resource: ResourceId::named(resource.into()), token: *token };
                EntryMeta { fence: (resource > 0).then_some(fence), ..entry(index, RecordKind::Data) }
            });
            records.collect()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        /// Entries are lost and then repaired in any order, before or after a truncation. Once no entry is missing, the
        /// table equals that of the intact log.
        #[test]
        fn resolving_all_entries_restores_table(
            log in any_log(),
            unknown_indexes in proptest::collection::vec(1u64..60, 1..12),
            repaired_early in 0usize..12,
            truncate_after in proptest::option::of(0u64..60),
        ) {
            let mut log = log;
            let mut unknown_indexes: Vec<u64> = unknown_indexes.into_iter().filter(|i| *i <= log.len() as u64).collect();
            let mut sessions = table_with_unknown(&log, &unknown_indexes);
            for index in unknown_indexes.drain(..repaired_early.min(unknown_indexes.len())) {
                sessions.resolve_entry(&log[index as usize - 1], Index::ZERO).unwrap();
            }
            if let Some(keep) = truncate_after.filter(|keep| *keep <= log.len() as u64) {
                log.truncate(keep as usize);
                sessions.truncate(Index(keep));
                unknown_indexes.retain(|i| *i <= keep);
            }
            for index in unknown_indexes {
                sessions.resolve_entry(&log[index as usize - 1], Index::ZERO).unwrap();
            }
            prop_assert_eq!(sessions, table_from(&log));
        }

        /// After any evictions, losses, repairs and truncations, either the table has a resource's true token, or it
        /// has none and the true token is at most the floor (the highest evicted token).
        #[test]
        fn table_never_reports_stale_token(
            log in any_fenced_log(),
            unknown_indexes in proptest::collection::vec(1u64..40, 0..6),
            evictions in proptest::collection::vec((1usize..40, 0u64..20), 0..8),
            keep in 0u64..40,
            end in 0usize..40,
            resources_max in 0usize..3,
        ) {
            let mut log = log;
            let build = |log: &[EntryMeta], unknown_indexes: &[u64]| {
                let mut table = Sessions::default();
                let mut high_water = Index::ZERO;
                for (entry_index, entry) in (1..).zip(log) {
                    if unknown_indexes.contains(&entry_index) {
                        table.append_unknown(Index(entry_index), Index(entry_index));
                    } else {
                        table.apply(entry, high_water).unwrap();
                    }
                    for (_, commit_lag) in evictions.iter().filter(|(evict_at, _)| *evict_at as u64 == entry_index) {
                        high_water = high_water.max(Index(entry_index.saturating_sub(*commit_lag)));
                        table.evict_tokens(resources_max, high_water);
                    }
                }
                (table, high_water)
            };
            let property_holds = |table: &Sessions, log: &[EntryMeta]| {
                let intact = table_from(log);
                (1..4).map(ResourceId::named).all(|resource| {
                    let reported = table.newest_token(resource);
                    let actual = intact.newest_token(resource);
                    reported == actual || reported == 0 && actual <= table.token_floor()
                })
            };
            // The table of a prefix resolves the entries lost in it.
            let end = end.min(log.len());
            let (mut table, mut high_water) = build(&log, &unknown_indexes);
            let (prefix_table, _) = build(&log[..end], &[]);
            prop_assert!(table.resolve_prefix(&prefix_table, Index(end as u64), Index::ZERO));
            for index in unknown_indexes.iter().filter(|index| **index > end as u64 && **index <= log.len() as u64) {
                table.resolve_entry(&log[*index as usize - 1], Index::ZERO).unwrap();
            }
            prop_assert!(property_holds(&table, &log), "{table:?}");
            // The property also survives encoding and a truncation.
            high_water = high_water.max(Index(end as u64));
            table.evict_tokens(resources_max, high_water);
            let mut bytes = Vec::new();
            table.encode(&mut bytes);
            let last = Index(log.len() as u64);
            let decoded = Sessions::decode(&mut NumberReader::new(&bytes), last, IndexSet::default()).unwrap();
            prop_assert_eq!(&decoded, &table);
            let keep = keep.max(high_water.0).min(last.0);
            log.truncate(keep as usize);
            table.truncate(Index(keep));
            prop_assert!(property_holds(&table, &log), "{table:?}");
        }

        /// Replicas prune at different entries, with and without unknown entries. Resolving an entry or a prefix
        /// neither revives nor loses a session, and every table round-trips through its encoding.
        #[test]
        fn pruning_at_any_index_leaves_same_sessions_open(
            log in any_log(),
            unknown_indexes in proptest::collection::vec(1u64..60, 0..4),
            (end, pruned_at) in (0usize..60, 0usize..60),
        ) {
            let end = end.min(log.len());
            let pruned_at = pruned_at.min(log.len());
            let last = Index(log.len() as u64);
            let pruned = |table: Sessions, index: usize| table.pruned(Index(index as u64), Index::ZERO);
            let mut table = pruned(table_with_unknown(&log, &unknown_indexes), pruned_at);
            let mut bytes = Vec::new();
            table.encode(&mut bytes);
            prop_assert_eq!(&Sessions::decode(&mut NumberReader::new(&bytes), last, table.unknown.clone()).unwrap(), &table);
            prop_assert!(table.resolve_prefix(&pruned(table_from(&log[..end]), end), Index(end as u64), Index::ZERO));
            log.iter().for_each(|entry| table.resolve_entry(entry, Index::ZERO).unwrap());
            let outcome = |table: Sessions| {
                let table = pruned(table, log.len());
                let next = (1..=last.0).map(|id| table.sessions.get(&SessionId(id)).map(Session::next_sequence));
                (next.collect::<Vec<_>>(), table.keys)
            };
            prop_assert_eq!(outcome(table), outcome(table_from(&log)));
        }

        /// The table of a prefix resolves all its entries at once. Later entries stay unknown.
        #[test]
        fn resolving_prefix_and_later_entries_restores_table(
            log in any_log(),
            unknown_indexes in proptest::collection::vec(1u64..60, 1..12),
            end in 0usize..60,
        ) {
            let end = end.min(log.len());
            let mut sessions = table_with_unknown(&log, &unknown_indexes);
            prop_assert!(sessions.resolve_prefix(&table_from(&log[..end]), Index(end as u64), Index::ZERO));
            let first = sessions.unknown().first_from(Index(1));
            prop_assert!(first.is_none_or(|(first, _)| first > Index(end as u64)));
            for index in unknown_indexes.into_iter().filter(|i| *i > end as u64 && *i <= log.len() as u64) {
                sessions.resolve_entry(&log[index as usize - 1], Index::ZERO).unwrap();
            }
            prop_assert_eq!(sessions, table_from(&log));
        }
    }
}
