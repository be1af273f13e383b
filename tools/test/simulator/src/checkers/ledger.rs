//! The state of a partition as its committed entries define it, and the rules that each new entry must obey (invariants
//! 40 to 46).
//!
//! It is written from `docs/formats/record.md` and shares no code with the product. Clients announce their trims and
//! seals here before they send them, so an entry that nobody asked for is noticed.

use super::commit::CommittedEntry;
use super::content::EntryContent;
use super::violation::{Verdict, ensure};
use crate::payload::{AppendId, Label, WRITERS_FROM};
use crate::platter::{Piece, kind};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_consensus::Replica;
use tidelog_types::{Authority, Fence, ReplicatedMs, ResourceId};

/// The name of a cursor, as entries have it.
type CursorKey = [u64; 4];

/// The replicated state of a partition after some entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct LedgerState {
    /// The first offset that readers see.
    pub(crate) start: u64,
    /// The token of the newest take-over.
    pub(crate) writer: Option<u64>,
    /// The end of a sealed log.
    pub(crate) sealed: Option<u64>,
    pub(crate) deleted: bool,
    /// The version of the settings, and their numbers: age, bytes, quota, largest record, flags (bit 0: fence required).
    pub(crate) settings: Option<(u64, [u64; 5])>,
    /// The cursors that were set and not deleted.
    cursors: BTreeMap<CursorKey, LedgerCursor>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct LedgerCursor {
    offset: u64,
    /// The replicated time at which it expires.
    expires: u64,
    token: u64,
}

static INITIAL: LedgerState = LedgerState {
    start: 0,
    writer: None,
    sealed: None,
    deleted: false,
    settings: None,
    cursors: BTreeMap::new(),
};

impl LedgerState {
    /// The name, offset and token of each cursor that has not expired at `now`.
    fn cursors(&self, now: u64) -> impl Iterator<Item = (CursorKey, (u64, u64))> {
        self.cursors
            .iter()
            .filter(move |(_, it)| now < it.expires)
            .map(|(name, it)| (*name, (it.offset, it.token)))
    }

    fn matches_replica(&self, replica: &Replica, now: u64) -> bool {
        let own = replica.state();
        let cursors = own
            .cursors(ReplicatedMs(now))
            .map(|cursor| (cursor.name.pack().to_numbers(), (cursor.offset.0, cursor.token)));
        (own.start().0, own.writer(), own.sealed().map(|end| end.0), own.is_deleted())
            == (self.start, self.writer, self.sealed, self.deleted)
            && own.settings_version().map(|version| (version, own.settings().to_numbers())) == self.settings
            && BTreeMap::from_iter(cursors).into_iter().eq(self.cursors(now))
    }
}

/// The history of one partition's state.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Each state, with the index of the entry that led to it.
    states: Vec<(u64, LedgerState)>,
    /// The number of the last committed batch of each `Writer`.
    written: BTreeMap<u64, u64>,
    /// The offsets to which clients may trim, whoever the writer is.
    pub(crate) trims: BTreeSet<u64>,
    /// Whether a client may seal, whoever the writer is.
    pub(crate) may_seal: bool,
    /// The other requests: the offset of a trim or `None` for a seal, and the writer's token that the client named.
    unforced: BTreeSet<(Option<u64>, Option<u64>)>,
}

/// The appends that have records in an entry, in their order. A `Writer` packs several into one.
pub(crate) fn appends(pieces: &[Piece]) -> impl Iterator<Item = AppendId> {
    pieces.iter().filter_map(|piece| piece.label).filter(|label| label.part == 0).map(|label| label.ident)
}

/// Whether each append has all its records here, in their order.
fn are_whole(pieces: &[Piece]) -> bool {
    pieces.chunk_by(|_, next| next.label.is_some_and(|label| label.part > 0)).all(|append| {
        let Some(Label { ident, parts, .. }) = append[0].label else { return append.len() == 1 };
        append.iter().map(|piece| piece.label).eq((0..parts).map(|part| Some(Label { ident, part, parts })))
    })
}

impl Ledger {
    /// The newest committed state.
    pub(crate) fn newest(&self) -> &LedgerState {
        self.states.last().map_or(&INITIAL, |(_, state)| state)
    }

    /// Notes that a client asks for a trim to an offset, or else for a seal.
    pub(crate) fn announce(&mut self, trim: Option<u64>, by: Authority) {
        match (by, trim) {
            (Authority::Force, Some(offset)) => drop(self.trims.insert(offset)),
            (Authority::Force, None) => self.may_seal = true,
            _ => drop(self.unforced.insert((trim, by.fence().map(|fence| fence.token)))),
        }
    }

    /// Whether a client that could append now has asked for this trim or seal.
    fn writer_asked(&self, trim: Option<u64>) -> bool {
        let LedgerState { writer, settings, .. } = *self.newest();
        let needs_fence = settings.is_some_and(|(_, numbers)| numbers[4] & 1 == 1);
        self.unforced.contains(&(trim, writer)) && (writer.is_some() || !needs_fence)
    }

    /// The state after the entry `index`, and all later ones.
    fn since(&self, index: u64) -> impl Iterator<Item = &LedgerState> {
        let (before, later) = self.states.split_at(self.states.partition_point(|(at, _)| *at <= index));
        [before.last().map_or(&INITIAL, |(_, state)| state)]
            .into_iter()
            .chain(later.iter().map(|(_, state)| state))
    }

    /// Checks that a replica has the state that the entries up to its high-water mark define. A base may have brought
    /// it a later one. `now` is the newest committed timestamp.
    pub(crate) fn agrees(&self, replica: &Replica, now: u64, here: &dyn Fn() -> String) -> Verdict {
        let mark = replica.marks().high_water.0;
        let now = now.max(replica.log().newest_timestamp().0);
        ensure(46, self.since(mark).any(|state| state.matches_replica(replica, now)), || {
            let (own, first) = (replica.state(), self.since(mark).next());
            format!("{} has the state {own:?}; the entries up to its mark {mark} define {first:?}", here())
        })
    }

    /// Checks an entry that is committed behind `before`, and applies it.
    pub(crate) fn follow(
        &mut self,
        partition: u64,
        before: &[CommittedEntry],
        entry: &EntryContent,
    ) -> Verdict {
        let index = before.len() as u64 + 1;
        let here = || format!("partition {partition}: entry {index} of kind {}", entry.kind);
        let end = before.last().map_or(0, |last| last.end);
        let counts = (entry.end > entry.offset) == (entry.kind == kind::DATA);
        ensure(40, entry.offset == end && counts, || {
            format!("{} has the offsets {}..{}, and the log ended at {end}", here(), entry.offset, entry.end)
        })?;
        let [a, b, c, d, e, f, g] = entry.numbers;
        let mut state = match entry.kind {
            kind::DATA => return self.admits(entry, &here),
            kind::LOG_START | kind::TAKE_OVER..=kind::CURSOR => self.newest().clone(),
            _ => return Ok(()),
        };
        if entry.kind == kind::CURSOR {
            let present = state.cursors(entry.timestamp).find(|(name, _)| *name == [c, d, e, f]);
            let guard = present.map_or(0, |(_, (_, token))| token);
            ensure(44, g == guard || Some(g) == state.writer, || {
                format!("{} has the token {g}, its cursor {guard}, and the writer {:?}", here(), state.writer)
            })?;
        }
        match entry.kind {
            kind::LOG_START => {
                self.may_remove(partition, before, entry, &here)?;
                state.start = state.start.max(b);
            }
            kind::TAKE_OVER => {
                ensure(44, Some(d) > state.writer, || {
                    format!("{} takes over with token {d}, after {:?}", here(), state.writer)
                })?;
                state.writer = Some(d);
            }
            kind::SEAL => {
                ensure(43, self.may_seal || self.writer_asked(None), || {
                    format!("{} seals the log, and nobody with authority asked for that", here())
                })?;
                state.sealed = Some(end);
            }
            kind::DELETE => state.deleted = true,
            kind::SETTINGS => {
                ensure(46, state.settings.is_none_or(|(version, _)| version < a), || {
                    format!("{} has the version {a}, after {:?}", here(), state.settings)
                })?;
                state.settings = Some((a, [b, c, d, e, f]));
            }
            _ if a == u64::MAX => drop(state.cursors.remove(&[c, d, e, f])),
            _ => {
                ensure(42, (state.start..=end).contains(&a), || {
                    format!("{} sets a cursor at {a}, and the log has {}..{end}", here(), state.start)
                })?;
                let expires = if b == 0 { u64::MAX } else { entry.timestamp.saturating_add(b) };
                state.cursors.insert([c, d, e, f], LedgerCursor { offset: a, expires, token: g });
            }
        }
        self.states.push((index, state));
        Ok(())
    }

    /// Checks a data entry.
    fn admits(&mut self, entry: &EntryContent, here: &dyn Fn() -> String) -> Verdict {
        let (state, EntryContent { pieces, fence, .. }) = (self.newest(), entry);
        ensure(41, pieces.len() as u64 == entry.end - entry.offset && are_whole(pieces), || {
            format!("{} takes the offsets {}..{} for {pieces:?}", here(), entry.offset, entry.end)
        })?;
        ensure(43, state.sealed.is_none(), || format!("{} has records behind the seal", here()))?;
        ensure(45, !state.deleted, || format!("{} has records of a deleted log", here()))?;
        let as_writer = fence.filter(|fence| fence.resource == ResourceId::WRITER);
        ensure(44, as_writer == state.writer.map(Fence::writer), || {
            format!("{} has {fence:?}, and the newest take-over has the token {:?}", here(), state.writer)
        })?;
        if let Some((_, [_, _, _, record_bytes, flags])) = state.settings {
            let fits = pieces.iter().all(|piece| u64::from(piece.len) <= record_bytes);
            ensure(46, fits && (flags & 1 == 0 || fence.is_some()), || {
                format!("{} has {fence:?} and {pieces:?}, against {:?}", here(), state.settings)
            })?;
        }
        for AppendId { client, number, .. } in appends(pieces).filter(|ident| ident.client >= WRITERS_FROM) {
            let last = self.written.insert(client, number).unwrap_or(0);
            ensure(44, number == last + 1, || {
                format!(
                    "{} has batch {number} of writer {client:x}, whose last one in the log was {last}",
                    here()
                )
            })?;
        }
        Ok(())
    }

    /// Checks a log start: a trim or the settings ask for it, and it passes no cursor.
    fn may_remove(
        &self,
        partition: u64,
        before: &[CommittedEntry],
        entry: &EntryContent,
        here: &dyn Fn() -> String,
    ) -> Verdict {
        let (state, [index, offset, ..]) = (self.newest(), entry.numbers);
        let at = |index: u64| before.get(usize::try_from(index.checked_sub(1)?).ok()?);
        let released = index.checked_sub(1).and_then(at).map_or(0, |last| last.end);
        let is_inside = offset <= entry.offset && index <= before.len() as u64 + 1;
        ensure(42, is_inside && released <= offset.max(state.start), || {
            format!("{} starts the log at offset {offset}, and releases the records below {released}", here())
        })?;
        if offset <= state.start || partition == tidelog_types::PartitionId::CORE.get() {
            return Ok(());
        }
        let held = state.cursors(entry.timestamp).find(|(_, (at, _))| *at < offset);
        ensure(42, held.is_none(), || format!("{} starts the log at {offset}, behind {held:?}", here()))?;
        let [age, bytes, ..] = state.settings.map_or([0; 5], |(_, numbers)| numbers);
        let from = |offset: u64| &before[before.partition_point(|entry| entry.end <= offset)..];
        let is_old = age > 0 && from(offset - 1)[0].timestamp.saturating_add(age) <= entry.timestamp;
        let is_large = || {
            from(offset).iter().filter(|entry| entry.kind == kind::DATA).map(|entry| entry.bytes).sum::<u64>()
                >= bytes
        };
        let is_asked = self.trims.contains(&offset) || self.writer_asked(Some(offset));
        ensure(42, is_asked || is_old || bytes > 0 && is_large(), || {
            let (start, settings) = (state.start, state.settings);
            format!(
                "{} removes {start}..{offset}; no trim with authority asked for that, and the settings are {settings:?}",
                here()
            )
        })
    }
}
