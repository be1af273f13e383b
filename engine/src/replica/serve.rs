//! Clients' reads of a replica's log. Nothing above the high-water mark is read (R18).
//!
//! A read is served once this log is as fresh as its level says. Until then it is parked ([`super::parked`]), if it may
//! wait. For a linearizable read, a leader proves that it still leads. Any other replica asks the leader how far its
//! log must be committed ([`tidelog_consensus::Replica::ask_read_index`]).

use super::parked::Place;
use super::{Context, PartitionReplica, Round};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::replica::PendingRead;
use crate::request::{InvalidReason, Level, Records, Reply, RequestError, UnavailableReason, Until};
use std::time::Duration;
use tidelog_consensus::Refused;
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Index, Position, filled};
use tidelog_wal::Run;

/// The maximum number of a partition's linearizable reads that wait for their round.
pub(crate) const READS_WAITING_MAX: usize = 4096;

impl PartitionReplica {
    /// Handles a new read, or resumes one that has waited.
    pub(super) fn read(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        match wanted.level {
            Level::Local => self.reflect(cx, wanted, Index::ZERO),
            Level::Stale(most) => match self.replica.staleness(cx.clock) {
                Some(staleness) if staleness <= most => self.reflect(cx, wanted, self.marks().high_water),
                _ => self.read_round(cx, wanted),
            },
            Level::Session(token) => {
                let (high_water, Position { index, generation }) = (self.marks().high_water, token.position);
                let wrong = |why| Err(RequestError::invalid(InvalidReason::Token, why));
                if token.cluster != cx.cluster {
                    cx.respond_reader(wanted, wrong("the token is of another cluster"));
                } else if token.partition != self.id {
                    let why =
                        format!("the token is of partition {}, and not of {}", token.partition, self.id);
                    cx.respond_reader(wanted, Err(RequestError::invalid(InvalidReason::Token, why)));
                } else if index > high_water {
                    self.park(cx, |number| Place::Token(index, number), wanted);
                } else if self.replica.generation_at(index).is_some_and(|found| found != generation) {
                    cx.respond_reader(
                        wanted,
                        wrong("the log has another record in the place of the token's"),
                    );
                } else {
                    self.reflect(cx, wanted, index);
                }
            }
            Level::Lease => {
                self.hear_beats(cx.beats, cx.clock);
                match self.replica.leased(cx.io.moment()) {
                    Some(index) => self.proven(cx, wanted, index),
                    None => self.read_round(cx, wanted),
                }
            }
            _ => self.read_round(cx, wanted), // linearizable, the strictest level
        }
    }

    /// Continues a read whose level is satisfied. The read must reflect the entry at `index`.
    fn reflect(&mut self, cx: &mut Context<'_>, wanted: PendingRead, index: Index) {
        let marks = self.marks();
        match wanted.awaits {
            Until::Applied | Until::Answered if marks.applied < index => {
                self.park(cx, |number| Place::Applied(index, number), wanted);
            }
            Until::Applied | Until::Answered => self.answer_applied(cx, wanted),
            Until::FirstRecord if wanted.from > marks.high_water => {
                let from = wanted.from;
                self.park(cx, |number| Place::First(from, number), wanted);
            }
            _ => self.serve(cx, wanted),
        }
    }

    /// Answers a read whose required entries the state machine has applied.
    pub(super) fn answer_applied(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        if let Some(query) = &wanted.query {
            let answer = self.answer_query(query);
            let is_empty = matches!(&answer, Ok(Reply::Answer { answer }) if answer.is_empty());
            if is_empty && wanted.awaits == Until::Answered {
                let next = self.marks().applied.next();
                return self.park(cx, |number| Place::Answer(next, number), wanted);
            }
            return cx.respond_reader(wanted, answer);
        }
        let marks = self.marks();
        let records = filled!(Records {
            next: marks.applied.next(),
            high_water: marks.high_water,
            first_readable: marks.first_readable,
            staleness: self.staleness_of(cx, &wanted),
        });
        cx.respond_reader(wanted, Ok(Reply::Records(records)));
    }

    /// Returns an upper bound on the age of the state that an answer shows now.
    pub(super) fn staleness_of(&self, cx: &Context<'_>, wanted: &PendingRead) -> Option<Duration> {
        let fresh = self.replica.fresh_since(cx.clock).max(wanted.fresh)?;
        Some(cx.clock.now.since(fresh))
    }

    /// Continues a read whose read index is confirmed. The entries up to `index` are all that it must reflect.
    pub(super) fn proven(&mut self, cx: &mut Context<'_>, mut wanted: PendingRead, index: Index) {
        wanted.fresh = Some(wanted.came);
        self.reflect(cx, wanted, index);
    }

    /// Starts a read round, which waits for the proof that this replica leads, or for the leader's read index.
    pub(super) fn read_round(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        if self.rounds.len() >= READS_WAITING_MAX {
            let busy = RequestError::busy(RETRY_AFTER);
            return cx.respond_reader(wanted, Err(busy));
        }
        self.round_next += 1;
        let round = self.round_next;
        self.replica.note_next_beat(cx.beats.next_number());
        let mut asked = self.replica.read_index(cx.clock, round, &mut cx.scratch.effects);
        if matches!(asked, Err(Refused::NotLeader { .. })) {
            let high_water = self.marks().high_water;
            if self.refused_for_damage().is_some() && self.replica.damaged_from(high_water.next()).is_none() {
                // Damage keeps the only member from leading, and its mark covers all that it has acknowledged.
                return self.reflect(cx, wanted, high_water);
            }
            if wanted.until.is_some() {
                asked = self.replica.ask_read_index(round);
            }
        }
        match asked {
            Ok(()) => {
                self.parked.note_round(round, wanted.until);
                self.rounds.insert(round, Round::Read(wanted));
                self.settle(cx, super::log_writes::Source::None);
            }
            Err(Refused::NotLeader { .. }) if matches!(wanted.level, Level::Stale(_)) => {
                let why = "this node does not know how old its state is: it does not lead, and the read may not wait. Let it wait, or read from the leader";
                cx.respond_reader(wanted, Err(RequestError::unavailable(UnavailableReason::Late, why)));
            }
            Err(Refused::NotLeader { hint }) => {
                let error = cx.not_leader(self.id, hint);
                cx.respond_reader(wanted, Err(error));
            }
            Err(Refused::HandingOver) => cx.respond_reader(wanted, Err(super::requests::HANDING_OVER)),
            Err(_) => {
                let busy = RequestError::busy(RETRY_AFTER);
                cx.respond_reader(wanted, Err(busy));
            }
        }
    }

    /// Queues a read that is ready to be answered for its share of a turn.
    pub(super) fn serve(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        if let Err(wanted) = cx.reads.wait(self.id, wanted) {
            let busy = RequestError::busy(RETRY_AFTER);
            cx.respond_reader(wanted, Err(busy));
        }
    }

    /// Answers a read in its turn, or starts a disk read for it. Returns the bytes that this used, or the read itself
    /// if it must wait for other disk reads.
    #[allow(clippy::result_large_err)] // the read itself, given back
    pub(crate) fn serve_now(
        &mut self,
        cx: &mut Context<'_>,
        wanted: PendingRead,
    ) -> Result<usize, PendingRead> {
        let marks = self.marks();
        let (from, high_water) = (wanted.from.max(Index(1)), marks.high_water);
        let last = wanted.to.map_or(high_water, |to| to.min(high_water));
        // The WAL's low-water mark may already be higher, and a stalled disk delays its becoming durable.
        let first = self.first_readable().max(cx.wal.low_water(self.id));
        let answer = if from < first {
            Err(RequestError::Truncated { first })
        } else if from > high_water.next() {
            Err(RequestError::Ahead { asked: from, high_water })
        } else if from > last {
            Ok(Reply::Records(filled!(Records {
                next: from,
                high_water,
                first_readable: first,
                staleness: self.staleness_of(cx, &wanted),
            })))
        } else if from > cx.wal.sequenced(self.id) && wanted.until.is_some() {
            self.park(cx, |number| Place::Durable(from, number), wanted);
            return Ok(0);
        } else if let Some(last) = self.readable(from, last) {
            let bytes_max = wanted.bytes_max.clamp(1, APPEND_BYTES_MAX);
            if let Some(run) = cx.wal.cached(self.id, from, last, bytes_max) {
                let bytes = run.pieces.iter().map(bytes::Bytes::len).sum();
                self.answer_read(cx, wanted, run);
                return Ok(bytes);
            }
            let read = cx.reads.start_for_client(self.id, wanted)?;
            cx.wal.read(cx.io, read, self.id, from, last, bytes_max);
            return Ok(bytes_max);
        } else {
            Err(self.damage_error(from))
        };
        cx.respond_reader(wanted, answer);
        Ok(0)
    }

    pub(crate) fn answer_read(&self, cx: &mut Context<'_>, wanted: PendingRead, run: Run) {
        let marks = self.marks();
        assert!(run.last <= marks.high_water, "nothing above the high-water mark reaches a reader");
        let records = filled!(Records {
            next: run.last.next(),
            high_water: marks.high_water,
            first_readable: marks.first_readable,
            staleness: self.staleness_of(cx, &wanted),
            records: run.pieces,
        });
        cx.respond_reader(wanted, Ok(Reply::Records(records)));
    }

    /// Answers a client whose disk read failed. If its entries were removed meanwhile, the answer is *truncated*.
    pub(crate) fn refuse_read(&self, cx: &mut Context<'_>, wanted: PendingRead, error: RequestError) {
        let first = self.first_readable();
        let gone = wanted.from.max(Index(1)) < first;
        let error = if gone { RequestError::Truncated { first } } else { error };
        cx.respond_reader(wanted, Err(error));
    }
}
