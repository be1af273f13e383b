//! The state machine of a replica, and the answers to appends.
//!
//! On a partition with a state machine an append is answered when its entry has been applied here, with the
//! result. Without one it is answered when its entry is committed. An entry that is committed and will not be
//! applied while its appender waits is answered without a result. That happens if it was applied before a retry came,
//! if it or an earlier entry is damaged here, or if this node stops leading first.
//!
//! A state machine that was attached while the node runs may be far behind. Until it has caught up, appends
//! do not wait for it: they are answered as on a partition without one.

use super::apply_share::Pace;
use super::stall::Stall;
use super::{Context, PartitionReplica};
use crate::model::error::Error;
use crate::model::state_machine::{Applied, Fatal, SnapshotView, StateMachine};
use crate::replica::core_machine::CoreMachine;
use crate::request::{InvalidReason, Reply, RequestError, Response, UnavailableReason};
use crate::services::ReadFor;
use bytes::Bytes;
use std::any::Any;
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{Index, PartitionId, RecordHeader, RecordKind, record};
use tidelog_wal::Run;

/// A state machine and its applied index, which may be ahead of a mark that restarted at its last durable hint.
pub(crate) struct Machine {
    /// `None` while it is being restored from a snapshot elsewhere ([`crate::snapshot::Restores`]).
    machine: Option<Box<dyn StateMachine>>,
    pub(super) applied: Index,
    /// Record bytes applied since the last snapshot began.
    pub(super) bytes: u64,
    pace: Pace,
    /// Whether a result over the size limit was already logged.
    told_of_long: bool,
    /// Whether the state machine has failed. It then gets no further entries.
    failed: bool,
    /// Set if this is the consistent core's state machine and it has failed at an entry.
    pub(super) stall: Option<Box<Stall>>,
    /// Whether it was attached to a running partition and has not yet applied everything committed.
    catches_up: bool,
}

impl Machine {
    /// Wraps a state machine that this process has given no entry yet.
    pub(crate) fn new(machine: Box<dyn StateMachine>) -> Machine {
        let applied = machine.applied();
        Machine { machine: Some(machine), catches_up: false, ..Machine::away(applied) }
    }

    /// Wraps a state machine that is attached to a running partition and catches up from `applied`.
    pub(super) fn attached(machine: Box<dyn StateMachine>, applied: Index) -> Machine {
        Machine { machine: Some(machine), ..Machine::away(applied) }
    }

    /// Creates the placeholder of a state machine that is being restored from the snapshot that covers `covered`. The
    /// log retains the entries after that index.
    pub(super) fn away(covered: Index) -> Machine {
        Machine {
            machine: None,
            applied: covered,
            bytes: 0,
            pace: Pace::default(),
            told_of_long: false,
            failed: false,
            stall: None,
            catches_up: true,
        }
    }

    /// Whether the state machine is being restored elsewhere.
    pub(crate) fn is_away(&self) -> bool {
        self.machine.is_none()
    }

    /// Installs the restored state machine.
    pub(crate) fn come_back(&mut self, machine: Box<dyn StateMachine>) {
        assert!(self.is_away(), "only one state machine is restored for a partition");
        self.machine = Some(machine);
    }

    /// Returns the state machine, unless it is being restored elsewhere.
    pub(super) fn into_inner(self) -> Option<Box<dyn StateMachine>> {
        self.machine
    }

    /// Marks the state machine as failed, so that it gets no further entries.
    pub(super) fn fail(&mut self) {
        self.failed = true;
    }

    fn may_apply(&self) -> bool {
        !self.failed && !self.is_away()
    }

    /// Records that the state machine was restored from a snapshot up to `covered`.
    pub(crate) fn restored(&mut self, covered: Index) {
        self.applied = covered;
    }

    /// The last entry that was given to the state machine.
    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    /// The last entry that the state machine has made durable itself.
    pub(crate) fn durable(&self) -> Index {
        self.machine.as_ref().map_or(Index::ZERO, |machine| machine.applied())
    }

    pub(super) fn view(&mut self) -> std::io::Result<SnapshotView> {
        match &mut self.machine {
            Some(machine) => machine.snapshot(),
            None => Err(std::io::Error::other("it is being restored")),
        }
    }

    /// The state machine, unless it is being restored elsewhere.
    pub(crate) fn inner(&mut self) -> Option<&mut dyn StateMachine> {
        self.machine.as_deref_mut()
    }

    /// A shared reference to the state machine, unless it is being restored elsewhere.
    pub(super) fn seen(&self) -> Option<&dyn StateMachine> {
        self.machine.as_deref()
    }

    /// Queries the state machine. Returns `None` if it is being restored elsewhere, or does not answer the query.
    pub(super) fn query(&self, query: &[u8]) -> Option<Vec<u8>> {
        let mut answer = Vec::new();
        self.machine.as_ref()?.query(query, &mut answer).then_some(answer)
    }

    /// The last entry that was applied or, during a stall, scanned.
    fn seen_to(&self) -> Index {
        self.stall.as_ref().map_or(self.applied, |stall| stall.scanned)
    }

    /// Scans the next entry during a stall. Returns whether the state machine resumes with this entry.
    #[cold]
    fn resumes_at(&mut self, header: &RecordHeader, payload: &[u8]) -> bool {
        let Some(stall) = self.stall.take_if(|stall| stall.ends_with(header, payload)) else { return false };
        tracing::warn!(first = %stall.index, last = %header.index.prev(), "the consistent core skips these entries");
        let core = self.inner().and_then(|machine| (machine as &mut dyn Any).downcast_mut::<CoreMachine>());
        core.expect("only the consistent core stalls").skip(stall.index);
        // A snapshot is due at once: after an update, a start could apply the skipped entries.
        (self.applied, self.bytes) = (header.index.prev(), u64::MAX / 2);
        true
    }

    /// Applies the next entry. Returns whether the entry produced a result, which is then in `result`.
    fn take(&mut self, header: &RecordHeader, payload: &[u8], result: &mut Vec<u8>) -> Result<bool, Fatal> {
        if self.stall.is_some() && !self.resumes_at(header, payload) {
            return Ok(false);
        }
        assert!(header.index == self.applied.next(), "applied without a gap (invariant 5)");
        result.clear();
        let answers = header.kind == RecordKind::Data;
        if answers {
            let entry = Applied {
                index: header.index,
                generation: header.generation,
                timestamp: header.timestamp,
                session: header.session(),
                payload,
            };
            let machine = self.machine.as_mut().expect("entries are given to a state machine that is here");
            machine.apply(entry, result)?;
        }
        self.applied = header.index;
        self.bytes += header.record_bytes() as u64;
        Ok(answers)
    }

    /// Returns the result to send, or `None` if it is too long.
    fn sent(&mut self, partition: PartitionId, index: Index, result: &[u8]) -> Option<Bytes> {
        if result.len() <= RESULT_BYTES_MAX {
            return Some(Bytes::copy_from_slice(result));
        }
        if !std::mem::replace(&mut self.told_of_long, true) {
            tracing::warn!(
                %partition, %index, bytes = result.len(), limit = RESULT_BYTES_MAX,
                "the result of a state machine is over the limit and is not sent. The append is acknowledged without a result. Further cases are not reported"
            );
        }
        None
    }
}

impl PartitionReplica {
    /// Answers a query from the state machine's current state.
    pub(super) fn answer_query(&self, query: &[u8]) -> Response {
        let Some(machine) = &self.machine else {
            let why = format!("partition {} has no state machine on this node", self.id);
            return Err(RequestError::invalid(InvalidReason::NotPermitted, why));
        };
        if machine.is_away() {
            let why = format!("the state machine of partition {} is being restored", self.id);
            return Err(RequestError::unavailable(UnavailableReason::Opening, why));
        }
        match machine.query(query) {
            Some(answer) if answer.len() <= RESULT_BYTES_MAX => Ok(Reply::Answer { answer: answer.into() }),
            Some(answer) => {
                Err(RequestError::TooLarge { bytes: answer.len() as u64, limit: RESULT_BYTES_MAX as u64 })
            }
            None => {
                let why = format!("the state machine of partition {} does not answer this question", self.id);
                Err(RequestError::invalid(InvalidReason::NotPermitted, why))
            }
        }
    }

    pub(crate) fn apply(&mut self, cx: &mut Context<'_>) {
        self.apply_more(cx);
        self.wake_reads(cx);
    }

    fn apply_more(&mut self, cx: &mut Context<'_>) {
        let applied = self.machine.as_ref().map_or(self.applied, |machine| machine.seen_to());
        let limit = self.replica.applicable_behind(applied);
        if self.machine.is_none() {
            self.applied = self.applied.max(limit);
            return self.answer_unapplied(cx);
        }
        while let Some((first, pace)) =
            self.machine.as_ref().filter(|m| m.may_apply()).map(|m| (m.seen_to().next(), m.pace))
            && first <= limit
            && !self.apply_reading
            && cx.applying.may(self.id, cx.io.moment())
        {
            match cx.wal.cached(self.id, first, limit, pace.bytes()) {
                Some(run) => self.apply_run(cx, &run),
                None if self.read_again_at.is_some() => break,
                None => match cx.reads.start(ReadFor::Apply { partition: self.id }) {
                    Some(read) => {
                        self.apply_reading = true;
                        cx.wal.read(cx.io, read, self.id, first, limit, pace.bytes());
                    }
                    None => break,
                },
            }
        }
        if let Some(machine) = self.machine.as_mut().filter(|m| m.may_apply() && m.applied >= limit) {
            machine.catches_up = false;
        }
        self.answer_unapplied(cx);
    }

    /// Handles a completed read of records for the state machine. After a failed read, a later turn tries again.
    pub(crate) fn apply_read(&mut self, cx: &mut Context<'_>, run: Option<Run>) {
        self.apply_reading = false;
        if let Some(run) = run {
            if self.machine.as_ref().is_some_and(|m| m.may_apply() && run.first == m.seen_to().next()) {
                self.apply_run(cx, &run);
            }
            self.apply(cx);
        }
    }

    fn apply_run(&mut self, cx: &mut Context<'_>, run: &Run) {
        let id = self.id;
        let machine = self.machine.as_mut().expect("only called with a state machine");
        let begun = cx.io.moment();
        let (until, mut bytes) = (cx.applying.end_of_run(begun), 0);
        let mut result = std::mem::take(&mut cx.scratch.result);
        let records = run.pieces.iter().flat_map(|piece| record::records(piece));
        for record in records {
            let (_, header, payload) = record.expect("runs hold verified records");
            let answers = match machine.take(&header, payload, &mut result) {
                Ok(answers) => answers,
                Err(why) if id == PartitionId::CORE => {
                    machine.stall = Some(Box::new(Stall::begin(header.index, &why, cx.clock.now)));
                    false
                }
                Err(why) => {
                    machine.fail();
                    let why = why.to_string();
                    let error = Error::StateMachine { partition: id, index: header.index, why };
                    cx.outbox.fail(error);
                    break;
                }
            };
            if self.waiting.has_waiter_up_to(header.index) {
                let sent = if answers { machine.sent(id, header.index, &result) } else { None };
                self.waiting.take(header.index, |position, waiter| {
                    let own = sent.clone().filter(|_| position.index == header.index);
                    cx.acknowledge(position, waiter, own);
                });
            }
            bytes += header.record_bytes();
            if cx.io.moment() >= until {
                break;
            }
        }
        // Drop an oversized buffer, so that one long result does not hold memory for ever.
        if result.capacity() <= 2 * RESULT_BYTES_MAX {
            cx.scratch.result = result;
        }
        machine.pace.note(cx.io.moment().since(begun));
        cx.applying.took(bytes);
    }

    /// Answers the appends whose entries are committed but will not be applied while they wait.
    pub(super) fn answer_unapplied(&mut self, cx: &mut Context<'_>) {
        if self.waiting.len() == 0 {
            return;
        }
        let committed = self.waiting.committed_to();
        let to = match &self.machine {
            // The waiters get *unknown* when the node ends.
            Some(machine) if machine.failed => return,
            Some(machine) if machine.catches_up => committed,
            Some(machine) => {
                let next = machine.applied.next();
                let is_stuck = self.replica.damaged_from(next) == Some(next);
                if is_stuck { committed } else { machine.applied.min(committed) }
            }
            None => committed,
        };
        self.waiting.take(to, |position, waiter| cx.acknowledge(position, waiter, None));
    }

    /// Answers all waiting appends when leadership is lost or the WAL closes. Committed appends get their position, and
    /// the others get *unknown*.
    pub(super) fn abandon_appends(&mut self, cx: &mut Context<'_>) {
        if self.machine.as_ref().is_none_or(|machine| !machine.failed) {
            let committed = self.waiting.committed_to();
            self.waiting.take(committed, |position, waiter| cx.acknowledge(position, waiter, None));
        }
        self.waiting.abandon(|waiter| cx.respond(waiter.origin, Err(RequestError::Unknown)));
    }
}
