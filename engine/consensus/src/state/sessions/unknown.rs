//! Unknown entries: they were damaged before this replica had read them, so they may have opened, used or
//! ended sessions.
//!
//! While there are unknown entries, the table tolerates exactly what they can explain: a session may be missing if its
//! opening entry is unknown, and sequences may be skipped as far as unknown entries can have held them.
//! [`Sessions::patch`] resolves one entry from the entry itself. [`Sessions::recall`] resolves a whole prefix from a
//! table of that prefix. When the last entry is resolved, the table equals that of a log without unknown entries, and
//! is strict again. No request is admitted against a table with unknown entries.

use super::session::{RequestDigest, Session};
use super::{RUNS_MAX, SequenceRun, SessionFault, Sessions, resource_fence};
use crate::state::index_set::IndexSet;
use tidelog_types::{EntryMeta, Index, Sequence, SessionId, SessionRef};

/// The most summaries of a session that are merged. It exceeds the number that may be uncommitted.
const SUMS_MAX: u64 = 1 << 17;

impl Sessions {
    /// Returns the number of runs to keep. An unknown entry splits a run at most once, so these include the newest
    /// [`RUNS_MAX`] runs of the complete table.
    pub(super) fn runs_max(&self) -> usize {
        RUNS_MAX.saturating_add(usize::try_from(self.unknown.count()).unwrap_or(usize::MAX))
    }

    /// Appends the unknown entries `first ..= last`.
    pub(crate) fn append_unknown(&mut self, first: Index, last: Index) {
        let first = first.max(self.forgotten.next()); // what was adopted is known
        if first <= last {
            self.unknown.insert(first, last);
        }
    }

    /// Whether the effects of an entry are unknown.
    pub(crate) fn is_unknown(&self, index: Index) -> bool {
        self.unknown.contains(index)
    }

    /// The first unknown entry, even if it is no longer kept.
    pub(crate) fn first_unknown(&self) -> Option<Index> {
        self.unknown.first_from(Index(1)).map(|(first, _)| first)
    }

    /// Whether any entry is unknown, even one that is no longer kept.
    pub(crate) fn has_unknown(&self) -> bool {
        !self.unknown.is_empty()
    }

    /// Applies `entry`, which is in the log and was just read, if it was unknown. Entries up to `high_water` can no
    /// longer be truncated.
    ///
    /// # Errors
    /// If the entry contradicts the table. Nothing has changed then.
    pub(crate) fn patch(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), SessionFault> {
        let (at, timestamp) = (entry.position.index, entry.timestamp);
        if !self.unknown.contains(at) {
            return Ok(());
        }
        let settled = self.forgotten;
        if let Some(fence) = resource_fence(entry) {
            self.fences.judge(at, settled, fence)?;
        }
        let touched =
            [Some(SessionId(at.0)), entry.session.map(|it| it.session), entry.control.ended_session()];
        let before = touched.map(|id| id.map(|id| (id, self.sessions.get(&id).cloned())));
        if let Err(fault) = self.patch_sessions(entry) {
            self.unknown.insert(at, at);
            before.into_iter().flatten().for_each(|(id, session)| self.put_back(id, session));
            self.find_keys();
            return Err(fault);
        }
        if self.unknown.is_empty() {
            self.trim(high_water);
        }
        if let Some(fence) = resource_fence(entry) {
            self.fences.patch(at, settled, fence);
        }
        self.time.note(at, timestamp);
        Ok(())
    }

    /// The part of [`Self::patch`] for the sessions. After an error, the caller undoes its changes.
    fn patch_sessions(&mut self, entry: &EntryMeta) -> Result<(), SessionFault> {
        let at = entry.position.index;
        self.unknown.remove(at, at);
        match (entry.control.session(), entry.session) {
            (Some(opening), _) => {
                self.sessions.entry(SessionId(at.0)).or_default().open(opening, entry);
                self.find_keys();
            }
            // Another entry used a session with this id, so this entry must have opened it.
            _ if self.sessions.contains_key(&SessionId(at.0)) => {
                return Err(SessionFault::Unknown { session: SessionId(at.0) });
            }
            (_, Some(SessionRef { session: id, sequence })) => {
                let was_open = |session: &Session| session.ending.is_none_or(|ending| at < ending.index);
                if !self.sessions.get(&id).map_or(self.unknown.contains(Index(id.0)), was_open) {
                    return Err(SessionFault::Unknown { session: id });
                }
                let session = self.sessions.entry(id).or_default();
                let end = session.next();
                session.patch(sequence.0, at.0, id.0).map_err(|expected| SessionFault::Sequence {
                    session: id,
                    expected: Sequence(expected),
                    found: sequence,
                })?;
                session.skip_sums(session.next() - end);
                session.set_sum(sequence.0, RequestDigest::of(entry));
                session.used.note(at, entry.timestamp);
            }
            _ => {}
        }
        self.end(entry);
        // Only the last unknown entry between two openings of a key can show that they contradict each other.
        let has_neighbour = self.unknown.contains(at.prev()) || self.unknown.contains(at.next());
        if (entry.control.session().is_some() || !has_neighbour)
            && let Some(session) = self.contradicted_key()
        {
            return Err(SessionFault::KeyInUse { session });
        }
        // Once the whole log is known, all tolerated gaps must be filled.
        if self.unknown.is_empty()
            && let Some((id, wrong)) = self.sessions.iter().find(|(_, session)| !session.is_dense())
        {
            let next = Sequence(wrong.next());
            return Err(SessionFault::Sequence { session: *id, expected: next, found: next });
        }
        Ok(())
    }

    fn put_back(&mut self, id: SessionId, before: Option<Session>) {
        match before {
            Some(before) => drop(self.sessions.insert(id, before)),
            None => drop(self.sessions.remove(&id)),
        }
    }

    /// Resolves the unknown entries up to `end` from `before`, the table as of `end`. Entries up to `high_water` can no
    /// longer be truncated. Returns false, and changes nothing, if the tables contradict each other.
    pub(crate) fn recall(&mut self, before: &Sessions, end: Index, high_water: Index) -> bool {
        if self.unknown.first_from(Index(1)).is_none_or(|(first, _)| first > end) {
            return true;
        }
        let mut table = before.clone();
        table.unknown = self.unknown.clone();
        table.unknown.remove(Index(1), end);
        table.forgotten = table.forgotten.max(self.forgotten);
        // A session that this table has dropped is over, perhaps by an entry after `end`.
        table.sessions.retain(|id, _| self.sessions.contains_key(id) || self.unknown.contains(Index(id.0)));
        table.keys.merge(&self.keys);
        self.time
            .iter()
            .filter(|(at, _)| *at > end)
            .for_each(|(at, timestamp)| table.time.note(at, timestamp));
        for (id, session) in &self.sessions {
            if id.0 > end.0 {
                table.sessions.insert(*id, session.clone());
                continue;
            }
            let goes_on = match table.sessions.get_mut(id) {
                Some(known) => known.extend_from(session, end),
                // The session must have been over by `end`.
                None => session.last_request().is_none_or(|last| last <= end),
            };
            if !goes_on {
                return false;
            }
        }
        if !table.fences.extend_from(&self.fences, end) {
            return false;
        }
        table.find_keys();
        let whole = table.unknown.is_empty();
        if table.contradicted_key().is_some() || whole && !table.sessions.values().all(Session::is_dense) {
            return false;
        }
        if whole {
            table.trim(high_water);
        }
        *self = table;
        true
    }

    /// Treats all unknown entries as if they had no effect. Each session that they may have used is dropped, so that its
    /// retries are rejected instead of being appended twice.
    pub(crate) fn skip_unknown(&mut self, high_water: Index) {
        let unknown = core::mem::take(&mut self.unknown);
        self.sessions.retain(|id, session| {
            // A later request without a gap in the sequence numbers proves that the session was not used.
            let last_known = session.last_request().unwrap_or(Index(id.0));
            let stays = session.is_dense() && unknown.first_from(last_known).is_none();
            if !stays {
                self.keys.retire(session);
            }
            stays
        });
        self.find_keys();
        self.trim(high_water);
    }

    /// Applies the usual limits, once every entry is known.
    fn trim(&mut self, high_water: Index) {
        for session in self.sessions.values_mut() {
            self.forgotten = self.forgotten.max(session.trim(RUNS_MAX, high_water));
        }
    }

    /// The entries that are not known.
    pub(crate) fn unknown(&self) -> &IndexSet {
        &self.unknown
    }
}

impl Session {
    /// Adds the part of `other` after `end`. `other` is the same session, with unknown entries up to `end`. Returns
    /// false if it does not continue this one.
    fn extend_from(&mut self, other: &Session, end: Index) -> bool {
        if other.key.is_some_and(|key| Some(key) != self.key) {
            return false;
        }
        self.ending = self.ending.or(other.ending);
        other
            .used
            .iter()
            .filter(|(at, _)| *at > end)
            .for_each(|(at, timestamp)| self.used.note(at, timestamp));
        if other.forgotten >= self.next() {
            // So many sequences followed that the earlier ones are forgotten.
            (self.forgotten, self.runs) = (other.forgotten, other.runs.clone());
            self.sums.clone_from(&other.sums);
            return true;
        }
        let mut known = self.clone();
        for run in other.runs.iter().filter(|run| run.last_index() > end.0) {
            let skip = end.next().0.saturating_sub(run.index);
            let (sequence, index, count) = (run.sequence + skip, run.index + skip, run.count - skip);
            if sequence < known.next() {
                return false;
            }
            match known.runs.back_mut() {
                Some(last) if last.end() == sequence && last.last_index() + 1 == index => last.count += count,
                _ => known.runs.push_back(SequenceRun { sequence, index, count }),
            }
        }
        let oldest = if self.sums.is_empty() { other.first_sum() } else { self.first_sum() };
        let first = oldest.max(known.next().saturating_sub(SUMS_MAX)).max(known.forgotten + 1);
        known.sums =
            (first..known.next()).map(|sequence| other.sum(sequence).or(self.sum(sequence))).collect();
        *self = known;
        true
    }

    /// Inserts a sequence at `index`. `opened` is the index of the session's opening entry.
    ///
    /// # Errors
    /// The sequence that would fit at `index`, if `sequence` does not.
    fn patch(&mut self, sequence: u64, index: u64, opened: u64) -> Result<(), u64> {
        let after = self.runs.partition_point(|run| run.index < index);
        let before = after.checked_sub(1).and_then(|at| self.runs.get(at)).copied();
        let behind = self.runs.get(after).copied();
        let least = before.map_or(self.forgotten + 1, |run| run.end());
        if sequence <= self.forgotten && before.is_none() {
            return Ok(()); // so old that its index is no longer kept
        }
        let fits = index > opened
            && before.is_none_or(|run| run.last_index() < index)
            && sequence >= least
            && behind.is_none_or(|run| sequence < run.sequence);
        if !fits {
            return Err(least);
        }
        let joins_before = before.is_some_and(|run| run.end() == sequence && run.last_index() + 1 == index);
        let joins_behind = behind.is_some_and(|run| run.sequence == sequence + 1 && run.index == index + 1);
        match (joins_before, joins_behind, after.checked_sub(1)) {
            (true, true, Some(at)) => {
                let more = self.runs.remove(after).map_or(0, |run| run.count);
                if let Some(run) = self.runs.get_mut(at) {
                    run.count += 1 + more;
                }
            }
            (true, false, Some(at)) => {
                if let Some(run) = self.runs.get_mut(at) {
                    run.count += 1;
                }
            }
            (_, true, _) => {
                if let Some(run) = self.runs.get_mut(after) {
                    (run.sequence, run.index, run.count) = (sequence, index, run.count + 1);
                }
            }
            _ => self.runs.insert(after, SequenceRun { sequence, index, count: 1 }),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{applied, data, entry, expiring, open};
    use super::*;
    use crate::codec::NumberReader;
    use proptest::prelude::*;
    use tidelog_types::{Control, Fence, RecordKind, ReplicatedMs, ResourceId};

    /// Returns the table of `log` with the entries `lost` unknown.
    fn without(log: &[EntryMeta], lost: &[u64]) -> Sessions {
        let mut sessions = Sessions::default();
        for entry in log {
            let at = entry.position.index;
            if lost.contains(&at.0) {
                sessions.append_unknown(at, at);
            } else {
                sessions.apply(entry, Index::ZERO).unwrap();
            }
        }
        sessions
    }

    #[test]
    fn a_table_with_unknown_entries_is_lenient_by_them_and_no_more() {
        let log = [open(1, 7), data(2, 1, 1), data(3, 1, 2), data(4, 1, 3)];
        let sessions = without(&log[..3], &[1, 2]);
        let fails = |entry: EntryMeta| sessions.clone().apply(&entry, Index::ZERO).unwrap_err();
        assert!(
            matches!(fails(data(4, 1, 4)), SessionFault::Sequence { .. }),
            "no unknown entry can have held 3"
        );
        assert!(matches!(fails(data(4, 1, 2)), SessionFault::Sequence { .. }));
        assert!(
            matches!(fails(data(4, 3, 1)), SessionFault::Unknown { .. }),
            "3 is known, and opened nothing"
        );
        assert!(
            matches!(fails(data(4, 2, 2)), SessionFault::Sequence { .. }),
            "2 may be a session, but a new one"
        );
        assert!(sessions.clone().apply(&data(4, 2, 1), Index::ZERO).is_ok());
        let refuses = |entry: EntryMeta| sessions.clone().patch(&entry, Index::ZERO).unwrap_err();
        assert!(matches!(refuses(data(2, 1, 2)), SessionFault::Sequence { .. }), "2 is at index 3");
        assert!(
            matches!(refuses(entry(1, RecordKind::Noop)), SessionFault::Unknown { .. }),
            "1 opened a session"
        );
        let mut sessions = sessions;
        sessions.patch(&log[0], Index::ZERO).unwrap();
        let before = sessions.clone();
        let gap = sessions.patch(&entry(2, RecordKind::Noop), Index::ZERO);
        assert!(
            matches!(gap, Err(SessionFault::Sequence { .. })),
            "then sequence 1 would be missing: {gap:?}"
        );
        assert_eq!(sessions, before);
        sessions.patch(&log[1], Index::ZERO).unwrap();
        sessions.apply(&log[3], Index::ZERO).unwrap();
        assert_eq!(sessions, applied(&log));
    }

    #[test]
    fn a_prefix_that_another_log_had_is_not_recalled() {
        let log = [open(1, 7), data(2, 1, 1), data(3, 1, 2), data(4, 1, 3)];
        for other in
            [&[open(1, 8), data(2, 1, 1)][..], &[open(1, 7)], &[open(1, 7), entry(2, RecordKind::Noop)]]
        {
            let mut sessions = without(&log, &[2]);
            let before = sessions.clone();
            assert!(!sessions.recall(&applied(other), Index(2), Index::ZERO), "{other:?}");
            assert_eq!(sessions, before);
        }
    }

    /// Any log of a few sessions.
    fn log() -> impl Strategy<Value = Vec<EntryMeta>> {
        proptest::collection::vec((0u8..10, 0u64..8), 1..60).prop_map(|steps| {
            let mut log: Vec<EntryMeta> = Vec::new();
            let mut sessions = Sessions::default();
            for (what, number) in steps {
                let index = log.len() as u64 + 1;
                let ids: Vec<u64> = log
                    .iter()
                    .filter(|e| e.control.session().is_some())
                    .map(|e| e.position.index.0)
                    .collect();
                let victim = ids
                    .get(number as usize % ids.len().max(1))
                    .map(|id| SessionId(*id))
                    .filter(|id| sessions.sessions[id].ending.is_none());
                let next = match what {
                    8 | 9 if victim.is_some() => {
                        let (key, terms) =
                            (tidelog_types::SessionKey(u128::from(index % 8)), Default::default());
                        let eviction = Control::Session { key, expiry_ms: 0, terms, evicts: victim };
                        let control = victim.filter(|_| what == 8).map_or(eviction, Control::SessionClose);
                        crate::fixtures::with(control, entry(index, RecordKind::Noop))
                    }
                    0 | 1 => open(index, u128::from(number)),
                    2 => entry(index, RecordKind::Noop),
                    _ if ids.is_empty() => entry(index, RecordKind::Data),
                    _ => {
                        let id = ids[number as usize % ids.len()];
                        let of_it = |e: &&EntryMeta| e.session.is_some_and(|s| s.session.0 == id);
                        data(index, id, log.iter().filter(of_it).count() as u64 + 1)
                    }
                };
                let next = EntryMeta {
                    timestamp: ReplicatedMs(index / 4 * number.max(1))
                        .max(log.last().map_or(ReplicatedMs(0), |e| e.timestamp)),
                    control: expiring(&next, if number % 2 == 0 { 20 } else { 0 }),
                    payload_crc: index as u32,
                    fence: (next.kind == RecordKind::Data && number % 3 == 0).then_some(Fence {
                        resource: ResourceId::own(1 + index % 2),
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

    /// Any log of records under tokens that the consistent core has granted: they rise over all resources.
    fn fenced_log() -> impl Strategy<Value = Vec<EntryMeta>> {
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

        /// Entries are lost, and repaired in any order, before or after a truncation. Once none is missing, the table
        /// equals that of the log.
        #[test]
        fn a_patched_table_is_that_of_the_log(
            log in log(),
            lost in proptest::collection::vec(1u64..60, 1..12),
            early in 0usize..12,
            truncated in proptest::option::of(0u64..60),
        ) {
            let mut log = log;
            let mut lost: Vec<u64> = lost.into_iter().filter(|i| *i <= log.len() as u64).collect();
            let mut sessions = without(&log, &lost);
            for index in lost.drain(..early.min(lost.len())) {
                sessions.patch(&log[index as usize - 1], Index::ZERO).unwrap();
            }
            if let Some(keep) = truncated.filter(|keep| *keep <= log.len() as u64) {
                log.truncate(keep as usize);
                sessions.truncate(Index(keep));
                lost.retain(|i| *i <= keep);
            }
            for index in lost {
                sessions.patch(&log[index as usize - 1], Index::ZERO).unwrap();
            }
            prop_assert_eq!(sessions, applied(&log));
        }

        /// After any evictions, losses, repairs and truncations, a resource's token is either the log's, or unknown and
        /// at most the floor.
        #[test]
        fn no_token_is_known_too_low(
            log in fenced_log(),
            lost in proptest::collection::vec(1u64..40, 0..6),
            forgets in proptest::collection::vec((1usize..40, 0u64..20), 0..8),
            keep in 0u64..40,
            end in 0usize..40,
            most in 0usize..3,
        ) {
            let mut log = log;
            let build = |log: &[EntryMeta], lost: &[u64]| {
                let (mut table, mut high_water) = (Sessions::default(), Index::ZERO);
                for (at, entry) in (1..).zip(log) {
                    if lost.contains(&at) {
                        table.append_unknown(Index(at), Index(at));
                    } else {
                        table.apply(entry, high_water).unwrap();
                    }
                    for (_, mark) in forgets.iter().filter(|(when, _)| *when as u64 == at) {
                        high_water = high_water.max(Index(at.saturating_sub(*mark)));
                        table.forget_tokens(most, high_water);
                    }
                }
                (table, high_water)
            };
            let holds = |table: &Sessions, log: &[EntryMeta]| {
                let whole = applied(log);
                (1..4).map(ResourceId::named).all(|resource| {
                    let (known, true_one) = (table.newest_token(resource), whole.newest_token(resource));
                    known == true_one || known == 0 && true_one <= table.token_floor()
                })
            };
            // The table of a prefix resolves the entries lost in it.
            let end = end.min(log.len());
            let (mut table, mut high_water) = build(&log, &lost);
            let (told, _) = build(&log[..end], &[]);
            prop_assert!(table.recall(&told, Index(end as u64), Index::ZERO));
            for index in lost.iter().filter(|index| **index > end as u64 && **index <= log.len() as u64) {
                table.patch(&log[*index as usize - 1], Index::ZERO).unwrap();
            }
            prop_assert!(holds(&table, &log), "{table:?}");
            // The property also survives encoding and a truncation.
            high_water = high_water.max(Index(end as u64));
            table.forget_tokens(most, high_water);
            let mut bytes = Vec::new();
            table.encode(&mut bytes);
            let last = Index(log.len() as u64);
            let read = Sessions::decode(&mut NumberReader::new(&bytes), last, IndexSet::default()).unwrap();
            prop_assert_eq!(&read, &table);
            let keep = keep.max(high_water.0).min(last.0);
            log.truncate(keep as usize);
            table.truncate(Index(keep));
            prop_assert!(holds(&table, &log), "{table:?}");
        }

        /// Replicas compact at different entries, with and without unknown ones. A repair or a recall brings no session
        /// back and loses none, and every table survives its encoding.
        #[test]
        fn compactions_leave_the_same_sessions_open(
            log in log(),
            lost in proptest::collection::vec(1u64..60, 0..4),
            (end, saved) in (0usize..60, 0usize..60),
        ) {
            let (end, saved, last) = (end.min(log.len()), saved.min(log.len()), Index(log.len() as u64));
            let compacted = |table: Sessions, at: usize| table.compacted(Index(at as u64), Index::ZERO);
            let (mut table, mut bytes) = (compacted(without(&log, &lost), saved), Vec::new());
            table.encode(&mut bytes);
            prop_assert_eq!(&Sessions::decode(&mut NumberReader::new(&bytes), last, table.unknown.clone()).unwrap(), &table);
            prop_assert!(table.recall(&compacted(applied(&log[..end]), end), Index(end as u64), Index::ZERO));
            log.iter().for_each(|entry| table.patch(entry, Index::ZERO).unwrap());
            let outcome = |table: Sessions| {
                let table = compacted(table, log.len());
                let next = (1..=last.0).map(|id| table.sessions.get(&SessionId(id)).map(Session::next));
                (next.collect::<Vec<_>>(), table.keys)
            };
            prop_assert_eq!(outcome(table), outcome(applied(&log)));
        }

        /// The table of a prefix resolves all its entries at once. Later entries stay unknown.
        #[test]
        fn a_recalled_table_is_that_of_the_log(
            log in log(),
            lost in proptest::collection::vec(1u64..60, 1..12),
            end in 0usize..60,
        ) {
            let end = end.min(log.len());
            let mut sessions = without(&log, &lost);
            prop_assert!(sessions.recall(&applied(&log[..end]), Index(end as u64), Index::ZERO));
            let first = sessions.unknown().first_from(Index(1));
            prop_assert!(first.is_none_or(|(first, _)| first > Index(end as u64)));
            for index in lost.into_iter().filter(|i| *i > end as u64 && *i <= log.len() as u64) {
                sessions.patch(&log[index as usize - 1], Index::ZERO).unwrap();
            }
            prop_assert_eq!(sessions, applied(&log));
        }
    }
}
