//! Reads that wait: for the proof that they may be served, for an entry to be committed, or for the state
//! machine.
//!
//! Each read has a deadline, at which it is answered in any case, and their number is bounded. They cost nothing while
//! they wait, because a committed entry finds the reads to wake by its index. Readers that wait for the same entry are
//! served by one read of the log and share its bytes.

use super::{Context, Origin, PartitionReplica, PendingRead, Round};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{Records, Reply, RequestError, UnavailableReason};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;
use tidelog_types::memory::Unused;
use tidelog_types::{Index, Monotonic, filled};

/// The maximum number of a partition's reads that wait for an entry or for the state machine.
pub(crate) const PARKED_MAX: usize = 16 << 10;
/// The number of unanswered queries that can be re-evaluated on each change without a pause.
const ASKED_AT_ONCE: u32 = 64;
/// The pause in re-evaluation for each query beyond `ASKED_AT_ONCE`, about ten times the cost of one. Otherwise
/// thousands of queries would leave no time for changes.
const REST: Duration = Duration::from_micros(40);
/// The maximum bytes, beyond the first record, for a read that has waited for that record. Many such reads may be
/// answered at once, and none has reserved room for its answer.
const WOKEN_BYTES_MAX: usize = 64 << 10;

/// The condition that a read waits for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Place {
    /// The leader's read round with this number completes.
    Round(u64),
    /// The entry of a token, at this index, is committed here. The number tells reads apart.
    Token(Index, u64),
    /// The first record that is wanted is committed here.
    First(Index, u64),
    /// The entry at this index is applied here.
    Applied(Index, u64),
    /// The entry at this index is applied here. The query had no answer before it.
    Answer(Index, u64),
    /// The entry at this index is durable here. A majority may have committed it before this disk has it.
    Durable(Index, u64),
}

/// The reads of a replica that wait.
#[derive(Debug, Default)]
pub(super) struct Parked {
    reads: BTreeMap<Place, PendingRead>,
    deadlines: BTreeSet<(Monotonic, Place)>,
    last: u64,
    /// No query is re-evaluated before this time.
    rests_until: Monotonic,
    /// Whether queries that could have an answer are delayed by `rests_until`.
    rests: bool,
    /// The time of the last turn in which the list was full and was searched for abandoned reads.
    swept: Monotonic,
}

impl Unused for Parked {
    const UNUSED: &Parked = &Parked {
        reads: BTreeMap::new(),
        deadlines: BTreeSet::new(),
        last: 0,
        rests_until: Monotonic(0),
        rests: false,
        swept: Monotonic(0),
    };
}

impl Parked {
    pub(super) fn len(&self) -> usize {
        self.reads.len()
    }

    pub(super) fn deadline(&self) -> Option<Monotonic> {
        let asks_again = (self.rests && !self.reads.is_empty()).then_some(self.rests_until);
        self.deadlines.first().map(|(at, _)| *at).into_iter().chain(asks_again).min()
    }

    /// Records the deadline of a read that waits for a round.
    pub(super) fn note_round(&mut self, round: u64, until: Option<Monotonic>) {
        self.deadlines.extend(until.map(|until| (until, Place::Round(round))));
    }

    /// Removes the deadline of a read that no longer waits for this round.
    pub(super) fn forget_round(&mut self, round: u64, until: Option<Monotonic>) {
        until.into_iter().for_each(|until| _ = self.deadlines.remove(&(until, Place::Round(round))));
    }

    fn put(&mut self, place: impl FnOnce(u64) -> Place, until: Monotonic, wanted: PendingRead) {
        self.last += 1;
        let place = place(self.last);
        self.deadlines.insert((until, place));
        self.reads.insert(place, wanted);
    }

    fn remove(&mut self, place: Place) -> Option<PendingRead> {
        let wanted = self.reads.remove(&place)?;
        wanted.until.into_iter().for_each(|until| _ = self.deadlines.remove(&(until, place)));
        Some(wanted)
    }

    /// Removes and returns the first read that waits in this range.
    fn next(&mut self, due: RangeInclusive<Place>) -> Option<PendingRead> {
        let place = *self.reads.range(due).next()?.0;
        self.remove(place)
    }

    /// Forgets the readers that are gone. A read stays as long as one of its readers does.
    fn forget(&mut self, gone: &impl Fn(&Origin) -> bool) {
        let deadlines = &mut self.deadlines;
        self.reads.retain(|place, wanted| {
            let stays = wanted.forget(gone);
            if let Some(until) = wanted.until.filter(|_| !stays) {
                deadlines.remove(&(until, *place));
            }
            stays
        });
    }

    /// Returns whether another read may wait. If the list is full, first removes the reads that the program has
    /// dropped.
    fn make_room(&mut self, now: Monotonic) -> bool {
        if self.len() >= PARKED_MAX && std::mem::replace(&mut self.swept, now) != now {
            self.forget(&|origin| !origin.is_awaited());
        }
        self.len() < PARKED_MAX
    }

    /// Removes and returns all waiting reads.
    pub(super) fn take(&mut self) -> impl Iterator<Item = PendingRead> + use<> {
        self.deadlines.clear();
        std::mem::take(&mut self.reads).into_values()
    }
}

impl PartitionReplica {
    /// Forgets the readers that are gone. Returns whether other reads still wait.
    pub(crate) fn forget_readers(&mut self, gone: &impl Fn(&Origin) -> bool) -> bool {
        self.parked.used().into_iter().for_each(|parked| parked.forget(gone));
        self.parked.len() > 0
    }

    /// The number of reads that wait for an entry or for the state machine.
    pub(crate) fn parked(&self) -> usize {
        self.parked.len()
    }

    /// Parks a read until its entry is committed or applied. A read that may not wait is answered now.
    pub(super) fn park(
        &mut self,
        cx: &mut Context<'_>,
        place: impl FnOnce(u64) -> Place,
        wanted: PendingRead,
    ) {
        match wanted.until.filter(|until| *until > cx.clock.now) {
            Some(_) if !self.parked.make_room(cx.clock.now) => {
                let busy = RequestError::busy(RETRY_AFTER);
                cx.respond_reader(wanted, Err(busy));
            }
            Some(until) => {
                cx.outbox.parked(self.id);
                self.parked.put(place, until, wanted);
            }
            None => self.answer_late(cx, place(0), wanted),
        }
    }

    /// Resumes the reads whose entries are now committed or applied.
    pub(super) fn wake_reads(&mut self, cx: &mut Context<'_>) {
        if self.parked.len() == 0 {
            return;
        }
        let (marks, from) = (self.marks(), Index::ZERO);
        while let Some(wanted) =
            self.parked.next(Place::Token(from, 0)..=Place::Token(marks.high_water, u64::MAX))
        {
            self.read(cx, wanted);
        }
        while let Some(wanted) =
            self.parked.next(Place::Applied(from, 0)..=Place::Applied(marks.applied, u64::MAX))
        {
            self.answer_applied(cx, wanted);
        }
        let may_be_answered = Place::Answer(from, 0)..=Place::Answer(marks.applied, u64::MAX);
        self.parked.rests = cx.clock.now < self.parked.rests_until
            && self.parked.reads.range(may_be_answered.clone()).next().is_some();
        let mut asked = 0;
        while !self.parked.rests
            && let Some(wanted) = self.parked.next(may_be_answered.clone())
        {
            self.answer_applied(cx, wanted);
            asked += 1;
        }
        if asked > ASKED_AT_ONCE {
            self.parked.rests_until = cx.clock.now.after(REST * (asked - ASKED_AT_ONCE));
        }
        while let Some(wanted) =
            self.parked.next(Place::Durable(from, 0)..=Place::Durable(marks.durable, u64::MAX))
        {
            self.serve(cx, wanted);
        }
        // Reads that wait for the same record are adjacent, and are merged.
        let mut together: Option<PendingRead> = None;
        while let Some(mut wanted) =
            self.parked.next(Place::First(from, 0)..=Place::First(marks.high_water, u64::MAX))
        {
            wanted.bytes_max = wanted.bytes_max.min(WOKEN_BYTES_MAX);
            match &mut together {
                Some(same) if (same.from, same.to) == (wanted.from, wanted.to) => {
                    same.others.push(wanted.origin);
                    same.others.append(&mut wanted.others);
                    same.bytes_max = same.bytes_max.min(wanted.bytes_max);
                    same.fresh = same.fresh.min(wanted.fresh);
                }
                _ => together.replace(wanted).into_iter().for_each(|before| self.serve(cx, before)),
            }
        }
        together.into_iter().for_each(|wanted| self.serve(cx, wanted));
    }

    /// Answers the reads whose time is up.
    pub(super) fn end_reads(&mut self, cx: &mut Context<'_>) {
        while let Some((at, place)) =
            self.parked.deadlines.first().copied().filter(|(at, _)| *at <= cx.clock.now)
        {
            self.parked.deadlines.remove(&(at, place));
            let wanted = match place {
                Place::Round(round) => {
                    self.replica.forget_read(round);
                    match self.rounds.remove(&round) {
                        Some(Round::Read(wanted)) => Some(wanted),
                        _ => None,
                    }
                }
                _ => self.parked.reads.remove(&place),
            };
            if let Some(wanted) = wanted {
                self.answer_late(cx, place, wanted);
            }
        }
    }

    /// Answers a read whose condition was not met in time.
    fn answer_late(&self, cx: &mut Context<'_>, place: Place, wanted: PendingRead) {
        let marks = self.marks();
        let late = |why: String| Err(RequestError::unavailable(UnavailableReason::Late, why));
        let answer = match place {
            Place::Round(_) => late(format!(
                "no leader of partition {} has confirmed in time how much the read must reflect. Its log is committed up to index {}",
                self.id, marks.high_water
            )),
            Place::Answer(..) => self.answer_query(wanted.query.as_deref().unwrap_or_default()),
            Place::Applied(index, _) => late(format!(
                "the state machine has applied entries up to index {}, and the read must reflect those up to {index}",
                marks.applied
            )),
            Place::Durable(index, _) => {
                late(format!("entry {index} is committed, and the disk of this node has not taken it yet"))
            }
            Place::Token(index, _) => Err(RequestError::Ahead { asked: index, high_water: marks.high_water }),
            Place::First(..) => Ok(Reply::Records(filled!(Records {
                next: wanted.from,
                high_water: marks.high_water,
                first_readable: marks.first_readable,
                staleness: self.staleness_of(cx, &wanted),
            }))),
        };
        cx.respond_reader(wanted, answer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::ClientRef;
    use crate::request::{Level, Until};

    fn client(connection: u64) -> Origin {
        Origin::Client(ClientRef { connection, request: 0 })
    }

    fn of(connection: u64) -> impl Fn(&Origin) -> bool {
        move |origin| matches!(origin, Origin::Client(client) if client.connection == connection)
    }

    /// Regression: the read was dropped with its first reader, and the others never got an answer.
    #[test]
    fn a_merged_read_waits_as_long_as_one_of_its_readers_does() {
        let (mut parked, until) = (Parked::default(), Monotonic(9));
        let wanted = PendingRead {
            origin: client(1),
            others: vec![client(2), client(3)],
            from: Index(5),
            to: None,
            bytes_max: 1,
            level: Level::Local,
            awaits: Until::FirstRecord,
            query: None,
            until: Some(until),
            came: Monotonic(0),
            fresh: None,
        };
        parked.put(|number| Place::Durable(Index(5), number), until, wanted);
        parked.forget(&of(1));
        parked.forget(&of(3));
        let left = parked.reads.values().next().expect("one reader is left");
        assert!(of(2)(&left.origin) && left.others.is_empty());
        assert_eq!(parked.deadline(), Some(until));
        parked.forget(&of(2));
        assert_eq!((parked.len(), parked.deadline()), (0, None));
    }
}
