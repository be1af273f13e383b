//! Checks committed entries (invariants 4, 5, 6, 12, 21). A node's high-water mark counts only if the simulator's own
//! model of the disks agrees.

use super::content::{Contents, EntryContent};
use super::history::AwaitedAppend;
use super::ledger::{Ledger, LedgerState, appends};
use super::violation::{Verdict, broken, ensure};
use crate::members::{Member, Members};
use crate::payload::AppendId;
use crate::platter::{Piece, kind};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidelog::RequestError;
use tidelog_consensus::Replica;
use tidelog_types::{Fence, Index, ResourceId};

/// A committed entry.
#[derive(Clone, Debug)]
pub(crate) struct CommittedEntry {
    pub(crate) generation: u64,
    pub(crate) kind: u8,
    pub(crate) hash: u64,
    /// The first offset, and the offset after the last record.
    pub(crate) offset: u64,
    pub(crate) end: u64,
    pub(crate) pieces: Arc<[Piece]>,
    /// The numbers of the extension.
    pub(crate) numbers: [u64; 7],
    pub(crate) bytes: u64,
    pub(crate) session: Option<(u64, u64)>,
    pub(crate) fence: Option<Fence>,
    pub(crate) timestamp: u64,
    /// The state that a state machine has once it has applied the entry.
    pub(crate) state: u32,
}

/// An entry that supports an answer: its kind, the offset after it, and the numbers of its extension.
type Proof = (u8, u64, [u64; 7]);

#[derive(Debug, Default)]
struct CommittedLog {
    /// The last entry that opened or used each session.
    used: BTreeMap<u64, u64>,
    /// Sessions that an entry has ended, or that a client was told have expired.
    expired: BTreeSet<u64>,
    entries: Vec<CommittedEntry>,
    /// Pairs of (commit index, generation): a leader of that generation or an older one committed up to that index.
    /// Both values rise.
    under: Vec<(u64, u64)>,
    sessions: BTreeMap<(u64, u64), u64>,
    /// The fences of all entries.
    fences: BTreeSet<Fence>,
    idents: BTreeMap<AppendId, u64>,
    /// Pairs of (index of a log-start entry, first index kept once it is committed). Both values rise.
    starts: Vec<(u64, u64)>,
    /// The membership changes, by index.
    members: BTreeMap<u64, Arc<Members>>,
    /// Appends that clients were told are not in the log.
    denied: BTreeSet<AppendId>,
    ledger: Ledger,
}

impl CommittedLog {
    fn token(fences: &BTreeSet<Fence>, resource: ResourceId) -> u64 {
        let of_it = Fence { resource, token: 0 }..=Fence { resource, token: u64::MAX };
        fences.range(of_it).next_back().map_or(0, |fence| fence.token)
    }
}

/// The committed log of every partition.
#[derive(Debug)]
pub(crate) struct Commits {
    contents: Contents,
    logs: BTreeMap<u64, CommittedLog>,
}

impl Commits {
    /// See [`Contents::new`].
    pub(crate) fn new(replication: usize, nodes: &[u64]) -> Commits {
        Commits { contents: Contents::new(replication, nodes), logs: BTreeMap::new() }
    }

    /// Returns the number of committed membership changes in all partitions.
    pub(crate) fn changes(&self) -> u64 {
        self.logs.values().map(|log| log.members.len() as u64).sum()
    }

    /// Checks a replica that was told that the entry `by` removed it from its partition (invariant 15). The same entry
    /// may have removed the leader that committed it, so that leader's high-water mark may be gone.
    pub(crate) fn told_to_leave(&mut self, partition: u64, member: &Member, by: (u64, u64)) -> Verdict {
        self.shown(partition, by.0, by.1, &|| {
            format!("partition {partition}: replica {member:?} was told that it left")
        })?;
        let committed = self.get(partition, by.0).is_some_and(|entry| entry.generation == by.1);
        let members = self.logs.get(&partition).and_then(|log| log.members.range(..=by.0).next_back());
        // Without a change, the members are those of the bootstrap. The entry that added the replica was then
        // truncated.
        let is_gone = members.map_or(member.1 != (0, 0), |(_, members)| !members.has(member));
        ensure(15, committed && is_gone, || {
            format!(
                "partition {partition}: replica {member:?} was told that it left by entry {by:?} (index, generation); committed {committed}, members {members:?}"
            )
        })
    }

    pub(crate) fn contents(&mut self) -> &mut Contents {
        &mut self.contents
    }

    /// How many entries are committed in a partition.
    pub(crate) fn len(&self, partition: u64) -> u64 {
        self.logs.get(&partition).map_or(0, |log| log.entries.len() as u64)
    }

    /// Returns the number of committed entries in all partitions.
    pub(crate) fn total(&self) -> u64 {
        self.logs.values().map(|log| log.entries.len() as u64).sum()
    }

    pub(crate) fn get(&self, partition: u64, index: u64) -> Option<&CommittedEntry> {
        self.logs.get(&partition)?.entries.get(usize::try_from(index.checked_sub(1)?).ok()?)
    }

    /// The offset after the committed entry `index`, or after the last one if `index` is above it.
    pub(crate) fn end_at(&self, partition: u64, index: u64) -> u64 {
        self.get(partition, index.min(self.len(partition))).map_or(0, |entry| entry.end)
    }

    /// Returns the index of the committed entry that holds a record, the entry, and the record.
    pub(crate) fn record(&self, partition: u64, offset: u64) -> Option<(u64, &CommittedEntry, &Piece)> {
        let entries = &self.logs.get(&partition)?.entries;
        let at = entries.partition_point(|entry| entry.end <= offset);
        let entry = entries.get(at)?;
        Some((at as u64 + 1, entry, entry.pieces.get(usize::try_from(offset - entry.offset).ok()?)?))
    }

    /// The last committed entry that has no record from `offset` on.
    pub(crate) fn last_below(&self, partition: u64, offset: u64) -> u64 {
        self.record(partition, offset).map_or(self.len(partition), |(index, ..)| index - 1)
    }

    /// Whether a recovery has begun an era at `offset`.
    pub(crate) fn era_begins_at(&self, partition: u64, offset: u64) -> bool {
        let era = |entry: &CommittedEntry| entry.generation >> 16;
        let entries = self.logs.get(&partition).map_or(&[][..], |log| &log.entries);
        let before = std::iter::once(0).chain(entries.iter().map(era));
        entries.iter().zip(before).any(|(entry, before)| entry.offset == offset && era(entry) > before)
    }

    /// Checks a record that a reader got.
    pub(crate) fn delivered(&mut self, partition: u64, record: &tidelog::Record) -> Verdict {
        let here = || {
            format!("partition {partition}: a reader got offset {} in entry {}", record.offset, record.index)
        };
        self.shown(partition, record.index.0, record.generation.0, &here)?;
        let committed = self.record(partition, record.offset.0).map(|(index, _, piece)| (index, *piece));
        let piece = Piece::of(&record.payload);
        ensure(5, committed == Some((record.index.0, piece)), || {
            format!("{} as {piece:?}; committed is {committed:?}", here())
        })
    }

    /// The history of a partition's state.
    pub(crate) fn ledger(&mut self, partition: u64) -> &mut Ledger {
        &mut self.logs.entry(partition).or_default().ledger
    }

    /// The newest committed state of a partition, if it has any entry.
    pub(crate) fn state(&self, partition: u64) -> Option<&LedgerState> {
        self.logs.get(&partition).map(|log| log.ledger.newest())
    }

    /// Checks the end and the state that a replica has derived from its committed entries (invariants 40, 46).
    pub(crate) fn agrees(&self, node: u64, partition: u64, replica: &Replica) -> Verdict {
        let (mark, own) = (replica.marks().high_water.0, replica.log());
        let is_known = own.unknown_from(Index(1)).is_none() && !replica.status().raising;
        let Some(log) = self.logs.get(&partition).filter(|_| is_known) else { return Ok(()) };
        let here = || format!("node {node} partition {partition}");
        let end = self.end_at(partition, mark);
        // A base does not tell the end of the entry that it stands for. The next entry does.
        let is_fresh = replica.marks().low_water.0 > mark && replica.end_offset().0 < end;
        ensure(40, is_fresh || replica.end_offset().0 == end, || {
            format!(
                "{}: its records up to entry {mark} end at {}, the committed ones at {end}",
                here(),
                replica.end_offset()
            )
        })?;
        log.ledger.agrees(replica, log.entries.last().map_or(0, |entry| entry.timestamp), &here)
    }

    /// Returns the entries that are durable at a majority, and not known to be committed. A node may have committed them,
    /// answered a client and lost its high-water mark, all in one turn.
    pub(crate) fn decided(&self, partition: u64) -> impl Iterator<Item = &EntryContent> {
        let members = self.logs.get(&partition).and_then(|log| log.members.values().next_back());
        let above = self.contents.above(partition, self.len(partition));
        above.filter(move |content| self.contents.is_decided(partition, content, members.map(|m| &**m)))
    }

    /// Whether a committed or [decided](Self::decided) entry supports an answer that names no entry.
    pub(crate) fn proves(&self, partition: u64, supports: impl Fn(Proof) -> bool) -> bool {
        let mut entries = self.logs.get(&partition).into_iter().flat_map(|log| log.entries.iter().rev());
        entries.any(|entry| supports((entry.kind, entry.end, entry.numbers)))
            || self.decided(partition).any(|entry| supports((entry.kind, entry.end, entry.numbers)))
    }

    /// Whether the log was sealed at `end`.
    pub(crate) fn is_sealed_at(&self, partition: u64, end: u64) -> bool {
        self.proves(partition, |(kind, at, _)| (kind, at) == (kind::SEAL, end))
    }

    /// Whether the records below `first` were removed for all replicas.
    pub(crate) fn is_trimmed_to(&self, partition: u64, first: u64) -> bool {
        first <= self.state(partition).map_or(0, |state| state.start)
            || self.proves(partition, |(kind, _, numbers)| kind == kind::LOG_START && first <= numbers[1])
    }

    /// The highest committed token of a resource.
    fn token(&self, partition: u64, resource: ResourceId) -> u64 {
        let log = self.logs.get(&partition);
        log.map_or(0, |log| CommittedLog::token(&log.fences, resource))
    }

    /// Checks the refusal of a conditional append: the reported log end or fencing token must be true.
    pub(crate) fn conditions(&self, append: &AwaitedAppend, error: &RequestError) -> Verdict {
        let AwaitedAppend { partition, expected, fence, .. } = *append;
        match error {
            RequestError::Mismatch { end } => {
                let ended = end.0 == 0 || self.proves(partition, |(_, at, _)| at == end.0);
                ensure(21, ended && expected.is_some_and(|expected| expected.offset != *end), || {
                    format!(
                        "partition {partition}: an append expected {expected:?}, and was told that the log ends at {end}; committed: {ended}"
                    )
                })
            }
            RequestError::Sealed { end } => ensure(21, self.is_sealed_at(partition, end.0), || {
                format!(
                    "partition {partition}: an append was told of a seal at {end}, which is not committed"
                )
            }),
            RequestError::TokenTooOld { newest }
                if fence.is_none_or(|fence| fence.resource == ResourceId::WRITER) =>
            {
                let taken = self
                    .proves(partition, |(kind, _, numbers)| (kind, numbers[3]) == (kind::TAKE_OVER, *newest));
                ensure(21, taken && fence != Some(Fence::writer(*newest)), || {
                    format!(
                        "partition {partition}: {fence:?} was told of a take-over with token {newest}; committed: {taken}"
                    )
                })
            }
            RequestError::TokenTooOld { newest: 0 } => {
                ensure(21, fence.is_some_and(|fence| fence.resource.is_named()), || {
                    format!("partition {partition}: {fence:?} was told that its lease is over")
                })
            }
            RequestError::TokenTooOld { newest } => {
                let found = fence.map_or(0, |fence| self.token(partition, fence.resource));
                ensure(21, fence.is_some_and(|fence| fence.token < *newest) && *newest <= found, || {
                    format!(
                        "partition {partition}: {fence:?} was told that the token is {newest}; committed is {found}"
                    )
                })
            }
            _ => Ok(()),
        }
    }

    /// Returns the index at which a client's append is committed.
    pub(crate) fn find(&self, partition: u64, ident: &AppendId) -> Option<u64> {
        self.logs.get(&partition)?.idents.get(ident).copied()
    }

    /// Returns the log start that follows from the committed entries up to `mark`, or 1 if none sets it.
    pub(crate) fn log_start(&self, partition: u64, mark: u64) -> u64 {
        let Some(log) = self.logs.get(&partition) else { return 1 };
        let behind = log.starts.partition_point(|(index, _)| *index <= mark);
        behind.checked_sub(1).and_then(|at| log.starts.get(at)).map_or(1, |(_, first)| *first)
    }

    /// Records and checks that a client was told that an append is not in the log.
    pub(crate) fn denied(&mut self, partition: u64, ident: AppendId, why: &str) -> Verdict {
        let log = self.logs.entry(partition).or_default();
        log.denied.insert(ident);
        ensure(7, !log.idents.contains_key(&ident), || {
            format!(
                "partition {partition}: {ident:?} is committed and was reported as not appended: {why} (R4)"
            )
        })
    }

    /// Returns how long a session was unused before `until`, by the timestamps of committed entries. Returns `None` if
    /// it was never opened.
    pub(crate) fn unused(&self, partition: u64, session: u64, until: u64) -> Option<u64> {
        let used = *self.logs.get(&partition)?.used.get(&session)?;
        let timestamp = |index| self.get(partition, index).map(|entry| entry.timestamp);
        Some(timestamp(until)?.saturating_sub(timestamp(used)?))
    }

    /// Checks a report that a session has expired. The committed entries must show that it was unused for `expiry_ms`,
    /// and no later entry may belong to it.
    pub(crate) fn expired(&mut self, partition: u64, session: u64, expiry_ms: u64) -> Verdict {
        let unused = self.unused(partition, session, self.len(partition));
        ensure(21, unused.is_some_and(|ms| ms >= expiry_ms), || {
            format!(
                "partition {partition}: session {session} was reported as expired; by what is committed it was unused for {unused:?} ms of {expiry_ms}"
            )
        })?;
        self.logs.entry(partition).or_default().expired.insert(session);
        Ok(())
    }

    /// Checks a report that a session's next sequence is `expected`. The sequences before it must be committed or
    /// [decided](Self::decided).
    pub(crate) fn gap(&self, partition: u64, session: u64, expected: u64) -> Verdict {
        let log = self.logs.get(&partition);
        let before = expected == 1
            || log.is_some_and(|log| log.sessions.contains_key(&(session, expected - 1)))
            || self.decided(partition).any(|entry| entry.session == Some((session, expected - 1)));
        ensure(21, before, || {
            format!(
                "partition {partition}: session {session} was reported to be at sequence {expected}; the one before is not committed"
            )
        })
    }

    /// Checks a report that a client's sequence is at `offset` with a different payload.
    pub(crate) fn reused(&self, partition: u64, of: (u64, u64), own: AppendId, offset: u64) -> Verdict {
        let found =
            self.record(partition, offset).map(|(_, entry, _)| entry).filter(|entry| entry.offset == offset);
        let is_other = |session, pieces| session == Some(of) && appends(pieces).next() != Some(own);
        let so = match found {
            Some(entry) => is_other(entry.session, &entry.pieces),
            None => self.decided(partition).any(|it| it.offset == offset && is_other(it.session, &it.pieces)),
        };
        ensure(21, so, || {
            format!(
                "partition {partition}: {of:?} of {own:?} was reported to be used at offset {offset}: {found:?}"
            )
        })
    }

    /// Checks a rise of `node`'s high-water mark from `from`. `leading` says that it was and is the leader of its
    /// generation.
    pub(crate) fn raised(
        &mut self,
        node: u64,
        partition: u64,
        from: u64,
        replica: &Replica,
        leading: bool,
    ) -> Verdict {
        let (mark, under) = (replica.marks().high_water.0, replica.generation().0);
        let here = || format!("node {node} partition {partition}: high-water mark {mark}");
        // The mark rose, and a base replaced the log in the same turn. Only the mark can be checked.
        if replica.status().raising && replica.log().generation_at(Index(mark)).is_none() {
            return ensure(5, mark <= self.len(partition), || format!("{} is not committed", here()));
        }
        for index in from + 1..=mark {
            let Some(generation) = replica.log().generation_at(Index(index)).map(|g| g.0) else {
                return broken(5, format!("{} beyond its log", here()));
            };
            self.claim(partition, index, generation, &here)?;
        }
        let log = self.logs.entry(partition).or_default();
        if log.under.last().is_none_or(|(last, _)| *last < mark) {
            let under = log.under.last().map_or(under, |(_, older)| under.max(*older));
            log.under.push((mark, under));
        }
        let newest =
            log.entries.get(usize::try_from(mark - 1).unwrap_or(usize::MAX)).map_or(0, |e| e.generation);
        ensure(4, !leading || newest == under, || {
            format!(
                "{}: the leader of generation {under} committed an entry of generation {newest} by counting (R15)",
                here()
            )
        })
    }

    /// Checks an entry that a node showed as committed to a client or a state machine. The high-water mark that covered
    /// it within the turn may be gone, so the entry is checked against the disks.
    pub(crate) fn shown(
        &mut self,
        partition: u64,
        index: u64,
        generation: u64,
        here: &dyn Fn() -> String,
    ) -> Verdict {
        let mut chain = vec![(index, generation)];
        while let Some((index, generation)) = chain.last().copied()
            && index > self.len(partition) + 1
        {
            let Some(content) = self.contents.get(partition, generation, index) else {
                return broken(
                    6,
                    format!("{}: entry {index} of generation {generation} is on no disk", here()),
                );
            };
            chain.push((index - 1, content.prev_generation));
        }
        chain
            .into_iter()
            .rev()
            .try_for_each(|(index, generation)| self.claim(partition, index, generation, here))
    }

    /// Checks the claim that entry `index` is committed and has `generation`.
    fn claim(&mut self, partition: u64, index: u64, generation: u64, here: &dyn Fn() -> String) -> Verdict {
        let Commits { contents, logs } = self;
        let log = logs.entry(partition).or_default();
        if let Some(known) = usize::try_from(index - 1).ok().and_then(|at| log.entries.get(at)) {
            return ensure(5, known.generation == generation, || {
                format!(
                    "{}: committed entry {index} is of generation {generation}, elsewhere of {}",
                    here(),
                    known.generation
                )
            });
        }
        let found = contents.get(partition, generation, index);
        let newest = log.members.last_key_value().map(|(_, members)| members);
        let members = found.and_then(|content| content.members.as_ref()).or(newest);
        let decided = |content: &&EntryContent| {
            contents.is_decided(partition, content, members.map(|m| &**m))
                || contents.went_on(partition, index, content)
        };
        let Some(content) = found.filter(decided) else {
            return broken(
                6,
                format!(
                    "{}: entry {index} of generation {generation} was not durable at a majority of {members:?} (none: the initial ones): {found:?}",
                    here()
                ),
            );
        };
        let before = log.entries.last().map_or(0, |e| e.generation);
        ensure(3, content.prev_generation == before, || {
            format!(
                "{}: entry {index} follows generation {}, committed is {before}",
                here(),
                content.prev_generation
            )
        })?;
        if let Some((session, sequence)) = content.session {
            ensure(21, !log.expired.contains(&session), || {
                format!(
                    "partition {partition}: session {session} has ended or was reported as expired, and its sequence {sequence} is committed at {index}"
                )
            })?;
            log.used.insert(session, index);
        } else if matches!(content.kind, kind::SESSION_OPEN | kind::TAKE_OVER) {
            log.used.insert(index, index);
        }
        if let (kind::NOOP, [ended @ (1..), ..]) | (kind::SESSION_OPEN, [_, _, _, ended @ (1..), ..]) =
            (content.kind, content.numbers)
        {
            log.expired.insert(ended);
        }
        if let Some(session) = content.session
            && let Some(first) = log.sessions.insert(session, index)
        {
            return broken(
                12,
                format!("partition {partition}: {session:?} is committed at {first} and at {index}"),
            );
        }
        for ident in appends(&content.pieces) {
            if let Some(first) = log.idents.insert(ident, index) {
                return broken(
                    12,
                    format!(
                        "partition {partition}: {ident:?} was appended once and is committed at {first} and at {index}"
                    ),
                );
            }
            ensure(7, !log.denied.contains(&ident), || {
                format!(
                    "partition {partition}: {ident:?} was reported as not appended and is committed at {index} (R4)"
                )
            })?;
        }
        log.ledger.follow(partition, &log.entries, content)?;
        // The ledger comes first, because it has the stricter rule for the token of a writer.
        if let Some(fence) = content.fence {
            let newest = CommittedLog::token(&log.fences, fence.resource);
            ensure(13, fence.token >= newest, || {
                format!(
                    "partition {partition}: {fence:?} is committed at {index}, and {newest} was before it"
                )
            })?;
            log.fences.insert(fence);
        }
        let first = match content.kind {
            kind::LOG_START => content.numbers[0],
            kind::DELETE => index,
            _ => 0,
        };
        if first > log.starts.last().map_or(1, |(_, first)| *first) {
            log.starts.push((index, first));
        }
        if let Some(members) = &content.members {
            log.members.insert(index, Arc::clone(members));
        }
        let before = log.entries.last().map_or(0, |entry| entry.state);
        let state = content.pieces.iter().fold(before, |hash, piece| crate::machine::hashed(hash, piece.crc));
        log.entries.push(CommittedEntry {
            generation,
            kind: content.kind,
            hash: content.hash,
            offset: content.offset,
            end: content.end,
            pieces: Arc::clone(&content.pieces),
            numbers: content.numbers,
            bytes: content.bytes,
            session: content.session,
            fence: content.fence,
            timestamp: content.timestamp,
            state,
        });
        Ok(())
    }

    /// Checks that a leader of `generation`, elected with a log up to `last`, has all earlier committed entries.
    pub(crate) fn held_by(
        &self,
        partition: u64,
        generation: u64,
        last: u64,
        generation_at: impl Fn(u64) -> u64,
    ) -> Verdict {
        let Some(log) = self.logs.get(&partition) else { return Ok(()) };
        let earlier = log.under.partition_point(|(_, under)| *under < generation);
        let Some((must, _)) = earlier.checked_sub(1).and_then(|at| log.under.get(at)) else { return Ok(()) };
        ensure(4, last >= *must, || {
            format!("partition {partition}: its log ends at {last}, {must} entries were committed before")
        })?;
        let committed = log.entries.iter().take(usize::try_from(*must).unwrap_or(usize::MAX));
        for (index, entry) in (1..).zip(committed) {
            ensure(4, generation_at(index) == entry.generation, || {
                format!(
                    "partition {partition}: its entry {index} is of generation {}, the committed one of {}",
                    generation_at(index),
                    entry.generation
                )
            })?;
        }
        Ok(())
    }

    /// Checks a truncation that removed `index` of `generation`, and all later entries, from a disk.
    pub(crate) fn removed(&self, node: u64, partition: u64, index: u64, generation: u64) -> Verdict {
        let committed = self.get(partition, index).is_some_and(|e| e.generation == generation);
        ensure(8, !committed, || {
            format!(
                "node {node} partition {partition}: truncated committed entry {index} of generation {generation}"
            )
        })
    }

    /// Checks a state machine that had applied `previous` and was restored from a snapshot up to `index`.
    pub(crate) fn restored(
        &self,
        node: u64,
        partition: u64,
        previous: u64,
        index: u64,
        hash: u32,
    ) -> Verdict {
        let here = || format!("node {node} partition {partition}: restored entries up to {index}");
        ensure(11, previous <= index, || format!("{}, behind {previous}", here()))?;
        ensure(6, index <= self.len(partition), || {
            format!("{}, {} are committed", here(), self.len(partition))
        })?;
        let committed = self.get(partition, index).map(|entry| entry.state);
        ensure(11, committed == Some(hash), || format!("{}: they are not the committed ones", here()))
    }

    /// Checks that a state machine applied the committed entry `index` directly after `previous`. `records` has the offset
    /// and the checksum of each record that it was given.
    pub(crate) fn applied(
        &mut self,
        (node, partition): (u64, u64),
        previous: u64,
        (index, generation): (u64, u64),
        records: &[(u64, u32)],
    ) -> Verdict {
        let here =
            || format!("node {node} partition {partition}: applied entry {index} of generation {generation}");
        self.shown(partition, index, generation, &here)?;
        let entry = self.get(partition, index);
        let given =
            |entry: &CommittedEntry| records.iter().map(|(offset, _)| *offset).eq(entry.offset..entry.end);
        ensure(41, entry.is_some_and(given), || {
            format!("{} as {records:?}; committed is {entry:?}", here())
        })?;
        let same = |entry: &CommittedEntry| {
            entry.pieces.iter().map(|piece| piece.crc).eq(records.iter().map(|(_, crc)| *crc))
        };
        ensure(5, entry.is_some_and(same), || format!("{}, committed is another one", here()))?;
        let skipped =
            (previous + 1..index).find(|i| self.get(partition, *i).is_none_or(|e| e.kind == kind::DATA));
        ensure(5, previous < index && skipped.is_none(), || {
            format!("{} behind {previous}: a gap or a step back", here())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::payload::{Label, WRITERS_FROM};
    use crate::platter::Record;

    fn record(
        index: u64,
        generation: u64,
        prev_generation: u64,
        session: Option<(u64, u64)>,
        client: u64,
    ) -> Record {
        Record {
            kind: kind::DATA,
            bytes: 64,
            partition: 0,
            index,
            generation,
            prev_generation,
            session,
            offset: index - 1,
            offsets: 1,
            hash: generation << 32 | index,
            pieces: pieces(AppendId { client, number: index, random: 0 }, &[(0, 1)]),
            ..Record::default()
        }
    }

    /// Records of one append, each as (part, parts). The checksum is the append's number.
    fn pieces(ident: AppendId, parts: &[(u16, u16)]) -> Arc<[Piece]> {
        let piece = |&(part, parts)| Piece {
            label: Some(Label { ident, part, parts }),
            len: 32,
            crc: ident.number as u32,
        };
        parts.iter().map(piece).collect()
    }

    fn stored(records: &[(Record, &[u64])]) -> Commits {
        let mut commits = Commits::new(3, &[1, 2, 3]);
        for (record, nodes) in records {
            nodes.iter().for_each(|node| commits.contents().durable(*node, (0, 0), record).unwrap());
        }
        commits
    }

    fn number(verdict: Verdict) -> u8 {
        verdict.unwrap_err().invariant
    }

    fn here() -> String {
        "a test".into()
    }

    #[test]
    fn committed_is_what_a_quorum_of_disks_had() {
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1, 2]), (record(2, 1, 1, None, 1), &[3])]);
        commits.shown(0, 1, 1, &here).unwrap();
        assert_eq!(number(commits.shown(0, 2, 1, &here)), 6, "on one disk");
        assert_eq!(number(commits.shown(0, 3, 1, &here)), 6, "on none");
        assert_eq!(number(commits.shown(0, 1, 2, &here)), 5, "another entry");
        assert_eq!((commits.len(0), commits.total()), (1, 1));
    }

    /// Seed 611000017: a leader committed, refused a request and left its partition in one turn.
    #[test]
    fn a_refusal_of_a_sequence_needs_its_entry_on_a_quorum_of_disks() {
        let own = AppendId { client: 2, number: 1, random: 0 };
        for (nodes, holds) in [(&[1, 2][..], true), (&[1], false)] {
            let commits = stored(&[(record(1, 1, 0, Some((9, 1)), 1), nodes)]);
            assert_eq!(commits.reused(0, (9, 1), own, 0).is_ok(), holds);
            assert_eq!(commits.gap(0, 9, 2).is_ok(), holds);
            assert!(commits.reused(0, (9, 2), own, 0).is_err() && commits.gap(0, 9, 3).is_err());
        }
    }

    #[test]
    fn other_bytes_under_the_same_name_are_noticed() {
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1])]);
        let other = Record { hash: 9, ..record(1, 1, 0, None, 1) };
        assert_eq!(number(commits.contents().durable(2, (0, 0), &other)), 3);
    }

    #[test]
    fn a_session_s_sequence_and_a_client_s_append_are_committed_once() {
        let twice = |second: Record| {
            let mut commits = stored(&[(record(1, 1, 0, Some((9, 1)), 1), &[1, 2]), (second, &[1, 2])]);
            commits.shown(0, 2, 1, &here)
        };
        twice(record(2, 1, 1, Some((9, 2)), 2)).unwrap();
        assert_eq!(number(twice(record(2, 1, 1, Some((9, 1)), 2))), 12);
        let same = Record {
            pieces: pieces(AppendId { client: 1, number: 1, random: 0 }, &[(0, 1)]),
            ..record(2, 1, 1, None, 1)
        };
        assert_eq!(number(twice(same)), 12);
    }

    #[test]
    fn what_a_client_was_told_is_not_in_the_log_must_not_be() {
        let ident = AppendId { client: 1, number: 1, random: 0 };
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1, 2])]);
        commits.denied(0, ident, "busy").unwrap();
        assert_eq!(number(commits.shown(0, 1, 1, &here)), 7);
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1, 2])]);
        commits.shown(0, 1, 1, &here).unwrap();
        assert_eq!(number(commits.denied(0, ident, "busy")), 7);
        assert_eq!(number(commits.removed(1, 0, 1, 1)), 8);
        commits.removed(1, 0, 1, 2).unwrap();
    }

    #[test]
    fn state_machines_are_given_the_committed_log_in_order() {
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1, 2]), (record(2, 1, 1, None, 1), &[1, 2])]);
        commits.applied((1, 0), 0, (1, 1), &[(0, 1)]).unwrap();
        commits.applied((1, 0), 1, (2, 1), &[(1, 2)]).unwrap();
        assert_eq!(number(commits.applied((1, 0), 0, (2, 1), &[(1, 2)])), 5, "a gap");
        assert_eq!(number(commits.applied((1, 0), 2, (1, 1), &[(0, 1)])), 5, "again");
        assert_eq!(number(commits.applied((1, 0), 1, (2, 1), &[(2, 2)])), 41, "another offset");
        assert_eq!(number(commits.applied((1, 0), 1, (2, 1), &[(1, 7)])), 5, "other bytes");
    }

    /// Commits one record, and then these entries. Clients have asked for a seal and for a trim to offset 1. Returns the
    /// invariant that is broken.
    fn broken_by(entries: &[Record]) -> Option<u8> {
        let mut commits = stored(&[(record(1, 1, 0, None, 1), &[1, 2])]);
        (commits.ledger(0).may_seal, commits.ledger(0).trims) = (true, [1].into());
        for (index, entry) in (2..).zip(entries) {
            let entry = Record { index, ..entry.clone() };
            [1, 2].into_iter().for_each(|node| commits.contents().durable(node, (0, 0), &entry).unwrap());
        }
        commits.shown(0, entries.len() as u64 + 1, 1, &here).err().map(|violation| violation.invariant)
    }

    fn control(kind: u8, first: &[u64]) -> Record {
        let numbers = std::array::from_fn(|at| first.get(at).copied().unwrap_or(0));
        Record { kind, generation: 1, prev_generation: 1, offset: 1, numbers, ..Record::default() }
    }

    fn data() -> Record {
        record(2, 1, 1, None, 1)
    }

    #[test]
    fn gaps_of_offsets_and_parts_of_batches_are_found() {
        let batch = |parts: &[(u16, u16)]| {
            let pieces = pieces(AppendId { client: 2, number: 1, random: 0 }, parts);
            broken_by(&[Record { offsets: parts.len() as u64, pieces, ..data() }])
        };
        assert_eq!(batch(&[(0, 2), (1, 2)]), None);
        assert_eq!([batch(&[(0, 2)]), batch(&[(1, 2)]), batch(&[(1, 2), (0, 2)])], [Some(41); 3]);
        assert_eq!([0, 2].map(|offset| broken_by(&[Record { offset, ..data() }])), [Some(40); 2]);
    }

    #[test]
    fn a_removal_needs_a_reason_and_passes_no_cursor() {
        let (trim, cursor) = (control(kind::LOG_START, &[2, 1]), control(kind::CURSOR, &[0, 0, 7]));
        assert_eq!(broken_by(&[control(kind::CURSOR, &[1, 0, 7]), trim.clone()]), None);
        assert_eq!(broken_by(&[cursor.clone(), trim.clone()]), Some(42));
        assert_eq!(broken_by(&[trim, cursor]), Some(42));
        let unasked = Record { offset: 2, timestamp: 500, ..control(kind::LOG_START, &[1, 2]) };
        let with_age =
            |age| broken_by(&[control(kind::SETTINGS, &[1, age, 0, 0, 99]), data(), unasked.clone()]);
        assert_eq!([0, 501, 500].map(with_age), [Some(42), Some(42), None]);
    }

    #[test]
    fn records_behind_a_seal_a_deletion_or_a_take_over_are_found() {
        assert_eq!(broken_by(&[control(kind::SEAL, &[]), data()]), Some(43));
        assert_eq!(broken_by(&[control(kind::DELETE, &[]), data()]), Some(45));
        let take_over = || control(kind::TAKE_OVER, &[0, 0, 0, 5]);
        let fenced = |token: Option<u64>| {
            broken_by(&[take_over(), Record { fence: token.map(Fence::writer), ..data() }])
        };
        assert_eq!([Some(5), Some(4), None].map(fenced), [None, Some(44), Some(44)]);
        assert_eq!(broken_by(&[take_over(), take_over()]), Some(44));
        assert_eq!(
            broken_by(&[record(2, 1, 1, None, WRITERS_FROM)]),
            Some(44),
            "the writer's first batch is missing"
        );
    }
}
