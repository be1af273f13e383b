//! How a replica serves reads and queries.
//!
//! Nothing above the high-water mark is read (R18 in `docs/internals/requirements.md`). A read is served once this log
//! is as fresh as its consistency level requires. Until then it is parked in the [`ReadQueue`], if it may wait. A
//! linearizable read needs a read round, in which a leader confirms that it is still the leader, and any other replica
//! asks the leader how far its log must be committed.
//!
//! The read is then [located](locate) in the committed records, and again whenever it has waited. The WAL finds the
//! entry that holds the first record. Entries are always sent in full, and the response names the offsets that belong
//! to the read. A read's position includes a recovery epoch, so that a reader learns if its history has diverged from
//! the log.
//!
//! The first records of a compacted log are in *carried entries*, which the WAL cannot find by offset. Such a read gets
//! the one entry that the log's directory names. The first records of a tiered log are in a bucket, so their read is
//! handed to the node's archive.
//!
//! A follower whose disk hangs receives no entries, so it is *held back*. A client's read that would have to wait
//! there, for entries or for the disk, is rejected instead, so that the client tries another node.
//!
//! The [`ReadHandler`] writes nothing, applies nothing and sends nothing to peers. The only protocol step that it takes
//! is to begin a read round.

use super::bounds::{ReadLocation, Source, committed_bounds, find_source, locate, truncate_entries};
use super::queue::{Condition, READS_WAITING_MAX, ReadQueue, WaitKey};
use super::round_effects::RoundEffects;
use super::round_waiter::RoundWaiter;
use crate::mailbox::archive::{ArchiveRequest, ArchiveResult};
use crate::mailbox::handle_counters::Caller;
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::reply_to::ReplyTo;
use crate::model::transport::Work;
use crate::replica::apply::Applier;
use crate::replica::ports::{Clients, ClusterView, LogReader, Outbox};
use crate::replica::rejections::{
    TRANSFERRING, gap_error, request_error, restoring_error, skipped_release_error,
};
use crate::replica::repair::Repairer;
use crate::request::{
    Bounds, ConsistencyLevel, InvalidReason, Records, Reply, RequestError, Response, Start,
    UnavailableReason, Until,
};
use crate::services::{ArchivedRead, CALL_STUCK_AFTER, PendingRead, SearchRange};
use bytes::Bytes;
use std::time::Duration;
use tidelog_consensus::{Observation, ReadOutcome, Replica, RoundKind, Unavailable};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Clock, Index, Offset, OffsetAndEpoch, Offsets, PartitionId, Position, filled, record};
use tidelog_wal::{ReadError, RecordRange, Seek};

/// The bytes that are charged for a disk read of a carried entry, regardless of the size that the reader requested.
const CARRIED_READ_BYTES: usize = tidelog_protocol::carried::ENTRY_BYTES;

/// Handles reads from their arrival to their response. Its state is in the [`ReadQueue`].
pub(crate) struct ReadHandler<'a> {
    pub(crate) id: PartitionId,
    pub(crate) queue: &'a mut ReadQueue,
    pub(crate) replica: &'a mut Replica,
    pub(crate) applier: &'a mut Applier,
    pub(crate) repairer: &'a Repairer,
    pub(crate) log: LogReader<'a>,
    pub(crate) clients: Clients<'a>,
    pub(crate) outbox: &'a mut Outbox,
    pub(crate) effects: RoundEffects<'a>,
    pub(crate) clock: Clock,
    pub(crate) cluster: ClusterView<'a>,
    /// The number of the next shard heartbeat. No earlier heartbeat can confirm a round that begins now.
    pub(crate) next_heartbeat: u64,
    /// Whether this replica cannot follow its leader until its disk completes a write.
    pub(crate) is_held_back: bool,
}

/// Whether a read comes from a network client, which retries it at another node if it is rejected.
fn is_from_network_client(read: &PendingRead) -> bool {
    matches!(read.reply_to, ReplyTo::Client(_))
}

fn is_from_archive(read: &PendingRead) -> bool {
    matches!(read.reply_to, ReplyTo::Local(_, arrival) if arrival.caller == Caller::Archive)
}

/// Whether a rejected read is retried at a node that is not held back. Network clients do that, and so does the long
/// poll of a tail in this process.
fn is_retried(read: &PendingRead) -> bool {
    is_from_network_client(read) || read.wait_condition == Until::FirstRecord
}

/// Whether a read searches for its first record by a time. The search may skip every record.
fn is_by_time(read: &PendingRead) -> bool {
    matches!(read.from, Start::Time(_) | Start::RecordTime { .. })
}

fn held_back_error() -> RequestError {
    let reason = "this node's disk is not completing writes, so its replica cannot follow the leader";
    RequestError::unavailable(UnavailableReason::Other, reason)
}

impl ReadHandler<'_> {
    /// Handles a new read, or resumes one that has waited. Before a new read, the caller must pass the acknowledged
    /// shard heartbeats to the protocol, because they extend the leader lease.
    pub(crate) fn read(&mut self, read: PendingRead) {
        match read.consistency {
            _ if self.replica.state().is_deleted() => {
                self.clients.respond_to_readers(read, Err(RequestError::LogDeleted))
            }
            ConsistencyLevel::Local => self.read_at_index(read, Index::ZERO),
            ConsistencyLevel::Stale(max_staleness) => match self.replica.fresh_since(self.clock) {
                Some(fresh_since) if self.clock.now.since(fresh_since) <= max_staleness => {
                    self.read_at_index(read, self.replica.watermarks().high_water)
                }
                _ => self.start_round(read),
            },
            ConsistencyLevel::Session(token) => {
                let high_water = self.replica.watermarks().high_water;
                let Position { index, generation } = token.position;
                let invalid_token = |reason| Err(RequestError::invalid(InvalidReason::Token, reason));
                if token.cluster != self.cluster.tag {
                    self.clients.respond_to_readers(
                        read,
                        invalid_token("the read token is from a different cluster"),
                    );
                } else if token.partition != self.id {
                    let reason = format!(
                        "the read token is for partition {}, not partition {}",
                        token.partition, self.id
                    );
                    self.clients
                        .respond_to_readers(read, Err(RequestError::invalid(InvalidReason::Token, reason)));
                } else if index > high_water {
                    self.park(Condition::TokenCommitted, index.0, read);
                } else if self.replica.log().generation_at(index).is_some_and(|found| found != generation) {
                    self.clients.respond_to_readers(
                        read,
                        invalid_token("the read token does not match the log, which has a different record at that position"),
                    );
                } else {
                    self.read_at_index(read, index);
                }
            }
            ConsistencyLevel::Lease => {
                let now = self.log.precise_now();
                match self.replica.leading_view().and_then(|leading| leading.lease()?.read_index(now)) {
                    Some(index) => self.on_read_index(read, index),
                    None => self.start_round(read),
                }
            }
            _ => self.start_round(read), // linearizable, the strictest level
        }
    }

    /// Whether the log has restarted after a snapshot point, and only its next entry will tell where the records end. A
    /// reader would mistake the lower bound for the end, and miss records. Corruption has its own error.
    fn awaits_end_offset(&self, read: &PendingRead) -> bool {
        // A state machine knows its own end.
        if matches!(read.wait_condition, Until::Applied | Until::NonEmptyResult)
            && self.applier.machine().is_some()
        {
            return false;
        }
        let log = self.replica.log();
        let high_water = self.replica.watermarks().high_water;
        log.end_after(high_water).is_none() && !log.is_corrupt() && log.unknown_from(high_water).is_none()
    }

    /// Continues a read whose consistency level is satisfied. The read must reflect the entry at `index`.
    fn read_at_index(&mut self, read: PendingRead, index: Index) {
        let marks = self.applier.watermarks(self.replica);
        match read.wait_condition {
            // A reader would mistake a partially restored log for the complete log.
            _ if self.replica.state().is_restoring() && !is_from_archive(&read) => {
                self.clients.respond_to_readers(read, Err(restoring_error()))
            }
            _ if index > Index::ZERO && self.awaits_end_offset(&read) => {
                self.park(Condition::TokenCommitted, marks.high_water.next().0, read);
            }
            Until::Applied | Until::NonEmptyResult if marks.applied < index => {
                self.park(Condition::Applied, index.0, read);
            }
            Until::Applied | Until::NonEmptyResult => self.respond_applied(read),
            _ => {
                if let Some((read, _)) = self.locate(read) {
                    self.schedule(read);
                }
            }
        }
    }

    /// Responds to a read whose required entries the state machine has applied.
    fn respond_applied(&mut self, mut read: PendingRead) {
        // If the client is over its quota, the transport takes the query back and delivers it again later.
        if read.query.is_some() && !self.clients.charge(&mut read, Work::Query) {
            return;
        }
        if let Some(query) = &read.query {
            if let Some(response) = self.applier.try_query(self.id, query) {
                return self.respond_to_query(read, response, self.applier.applied(self.replica));
            }
            // A query that may not wait for entries must still wait for its apply thread.
            if !read.may_wait(self.clock.now) && !self.applier.is_unavailable() {
                (read.deadline, read.wait_condition) =
                    (Some(self.clock.now.after(CALL_STUCK_AFTER)), Until::Applied);
            }
            self.park(Condition::QueryExecuted, 0, read);
            return self.poll_queries();
        }
        // The applied index is already that of the snapshot, but the application's state is not there yet.
        if self.applier.is_unavailable() {
            return self.park(Condition::Applied, 0, read);
        }
        let applied_end = self.applier.applied_end().unwrap_or_else(|| committed_bounds(self.replica).end);
        self.respond_with_records(read, Offsets::new(applied_end, 0), Vec::new());
    }

    /// Sends the response to a query. If the result is empty and the query waits for a non-empty one, it is parked
    /// until the entry after `applied` instead.
    fn respond_to_query(&mut self, read: PendingRead, response: Response, applied: Index) {
        let is_empty =
            matches!(&response, Ok(Reply::QueryResult { result: response }) if response.is_empty());
        if is_empty && read.wait_condition == Until::NonEmptyResult {
            return self.park(Condition::Reevaluate, applied.next().0, read);
        }
        self.clients.respond_to_readers(read, response);
    }

    /// Sends the responses to the queries that the state machine has executed, and submits the waiting queries to it.
    fn poll_queries(&mut self) {
        loop {
            if let Some((applied, responses)) = self.applier.take_query_responses() {
                // At least one query is executed unless the state machine has failed, in which case submitting the
                // queries again would loop forever.
                let has_failed = responses.is_empty();
                for (query_id, response) in responses {
                    if let Some(read) = self.queue.remove((Condition::QueryExecuted, 0, query_id)) {
                        self.respond_to_query(read, response, applied);
                    }
                }
                if has_failed {
                    return;
                }
            }
            match self.applier.can_submit_queries().then(|| self.queue.next_queries()) {
                Some(queries) if !queries.is_empty() => self.applier.submit_queries(self.id, queries),
                _ => return,
            }
        }
    }

    fn respond_with_records(&mut self, read: PendingRead, offsets: Offsets, records: Vec<Bytes>) {
        if read.is_strict
            && let bytes = records.iter().map(Bytes::len).sum::<usize>()
            && bytes > read.bytes_max
        {
            let error = RequestError::TooLarge { bytes: bytes as u64, limit: read.bytes_max as u64 };
            return self.clients.respond_to_readers(read, Err(error));
        }
        let records = filled!(Records {
            offsets,
            bounds: committed_bounds(self.replica),
            high_water: self.replica.watermarks().high_water,
            staleness: self.staleness_of(&read),
            records,
        });
        self.clients.respond_to_readers(read, Ok(Reply::Records(Box::new(records))));
    }

    /// Returns an upper bound on the age of the state that a response would reflect now.
    fn staleness_of(&self, read: &PendingRead) -> Option<Duration> {
        let fresh_at = self.replica.fresh_since(self.clock).max(read.fresh_as_of)?;
        Some(self.clock.now.since(fresh_at))
    }

    /// Continues a read whose read index is confirmed. The entries up to `index` are all that it must reflect.
    fn on_read_index(&mut self, mut read: PendingRead, index: Index) {
        read.fresh_as_of = Some(read.arrived_at);
        self.read_at_index(read, index);
    }

    /// Starts a read round, which waits for confirmation that this replica is the leader, or for the leader's read
    /// index.
    pub(crate) fn start_round(&mut self, read: PendingRead) {
        if self.is_held_back && is_from_network_client(&read) {
            return self.clients.respond_to_readers(read, Err(held_back_error()));
        } else if self.queue.round_count() >= READS_WAITING_MAX {
            let busy = RequestError::busy(RETRY_AFTER);
            return self.clients.respond_to_readers(read, Err(busy));
        }
        let round = self.queue.next_round();
        self.replica.environment_mut().next_shard_heartbeat = self.next_heartbeat;
        let mut result =
            self.effects.begin_read_round(self.replica, self.clock, RoundKind::LeaderRead, round);
        if matches!(result, Err(Unavailable::NotLeader { .. })) {
            let high_water = self.replica.watermarks().high_water;
            if self.repairer.rejection(self.replica).is_some()
                && self.replica.log().corrupt_from(high_water.next()).is_none()
            {
                // Corruption keeps the only member from leading, but its high-water mark covers everything that it has
                // acknowledged.
                return self.on_read_index(read, high_water);
            }
            if read.deadline.is_some() {
                result =
                    self.effects.begin_read_round(self.replica, self.clock, RoundKind::FollowerRead, round);
            }
        }
        match result {
            Ok(()) => self.queue.await_round(round, RoundWaiter::Read(read)),
            Err(Unavailable::NotLeader { .. }) if matches!(read.consistency, ConsistencyLevel::Stale(_)) => {
                let reason = "this node is not the leader and cannot tell how stale its state is without waiting. \
                     Allow the read to wait, or read from the leader";
                self.clients.respond_to_readers(
                    read,
                    Err(RequestError::unavailable(UnavailableReason::TimedOut, reason)),
                );
            }
            Err(Unavailable::NotLeader { hint }) => {
                let error = self.clients.not_leader(self.id, hint);
                self.clients.respond_to_readers(read, Err(error));
            }
            Err(Unavailable::Transferring) => self.clients.respond_to_readers(read, Err(TRANSFERRING)),
            Err(Unavailable::Busy) => {
                let busy = RequestError::busy(RETRY_AFTER);
                self.clients.respond_to_readers(read, Err(busy));
            }
        }
    }

    /// Defers a response until the log is committed up to its current end and a majority has confirmed this node's
    /// leadership. The caller must execute the protocol's effects afterwards, even if no round could begin.
    pub(crate) fn await_confirmation(&mut self, request: RoundWaiter) {
        let round = self.queue.next_round();
        self.replica.environment_mut().next_shard_heartbeat = self.next_heartbeat;
        match self.effects.begin_write_confirmation(self.replica, self.clock, round) {
            Ok(()) => self.queue.await_round(round, request),
            Err(reason) => {
                let error = request_error(self.replica, self.repairer, &self.clients, reason.into(), None);
                request.fail(&mut self.clients, error);
            }
        }
    }

    /// Resumes the request that waited for a round. Returns the read if it must start a new round.
    pub(crate) fn end_round(&mut self, round: u64, outcome: ReadOutcome) -> Option<PendingRead> {
        match (self.queue.end_round(round)?, outcome) {
            (RoundWaiter::Read(read), _) => return self.resume_after_round(read, outcome),
            (RoundWaiter::Rejection(reply_to, error), ReadOutcome::At(_)) => {
                self.clients.respond(reply_to, Err(error))
            }
            (RoundWaiter::Operation(reply_to, awaited), ReadOutcome::At(_)) => {
                let response = awaited.response(self.replica, self.clock, &reply_to);
                self.clients.respond(reply_to, response);
            }
            (request, ReadOutcome::NotLeader) => {
                let error = self.clients.not_leader(self.id, self.replica.leader());
                request.fail(&mut self.clients, error);
            }
        }
        None
    }

    /// Continues a read whose round has ended. Returns it if it must start a new round.
    fn resume_after_round(&mut self, read: PendingRead, outcome: ReadOutcome) -> Option<PendingRead> {
        match outcome {
            ReadOutcome::At(index) => {
                assert!(
                    index <= self.replica.watermarks().high_water,
                    "a read index must not exceed the high-water mark"
                );
                self.on_read_index(read, index);
            }
            // The leader has changed, possibly to this replica, so the read starts a new round.
            ReadOutcome::NotLeader if read.may_wait(self.clock.now) => return Some(read),
            ReadOutcome::NotLeader if read.deadline.is_some() => {
                self.respond_timed_out(Condition::Round, 0, read)
            }
            ReadOutcome::NotLeader => {
                let error = self.clients.not_leader(self.id, self.replica.leader());
                self.clients.respond_to_readers(read, Err(error));
            }
        }
        None
    }

    /// Parks a read until the condition is met for the entry or record at `index_or_offset`, which is 0 if the read
    /// waits for no particular position. If the read may not wait, or the condition can never be met, it gets its
    /// response now.
    fn park(&mut self, condition: Condition, index_or_offset: u64, read: PendingRead) {
        if self.is_held_back && is_from_network_client(&read) && condition != Condition::QueryExecuted {
            self.clients.respond_to_readers(read, Err(held_back_error()));
        } else if !read.may_wait(self.clock.now)
            || self.applier.is_stopped() && Condition::NEEDS_STATE_MACHINE.contains(&condition)
        {
            self.respond_timed_out(condition, index_or_offset, read);
        } else if self.queue.make_room(self.clock.now) {
            self.outbox.report_parked(self.id);
            match (condition == Condition::Reevaluate).then(|| self.applier.core_machine()).flatten() {
                Some(core) => self.queue.park_watch(core, index_or_offset, read),
                None => self.queue.park(condition, index_or_offset, read),
            }
        } else {
            self.clients.respond_to_readers(read, Err(RequestError::busy(RETRY_AFTER)));
        }
    }

    /// Resumes the reads whose entries are now committed or applied. Returns `true` if a read has begun a round, in
    /// which case the caller must repeat the call for the remaining reads.
    pub(crate) fn wake(&mut self) -> bool {
        if self.replica.state().is_deleted() {
            for read in self.queue.take_parked() {
                self.clients.respond_to_readers(read, Err(RequestError::LogDeleted));
            }
            return false;
        }
        if self.applier.is_stopped() {
            for condition in Condition::NEEDS_STATE_MACHINE {
                while let Some(read) = self.queue.pop(condition, u64::MAX) {
                    self.respond_timed_out(condition, 0, read);
                }
            }
        }
        let marks = self.applier.watermarks(self.replica);
        while let Some(read) = self.queue.pop(Condition::TokenCommitted, marks.high_water.0) {
            self.read(read);
            if self.effects.has_begun_read_round() {
                return true;
            }
        }
        while !self.applier.is_unavailable()
            && let Some(read) = self.queue.pop(Condition::Applied, marks.applied.0)
        {
            self.respond_applied(read);
        }
        self.poll_queries();
        if self.id == PartitionId::CORE
            && let Some(core) = self.applier.core_machine()
        {
            for read in self.queue.take_matching(core) {
                self.respond_applied(read);
            }
        }
        if self.queue.may_reevaluate(self.clock.now, marks.applied) {
            let mut query_count = 0;
            while let Some(read) = self.queue.pop(Condition::Reevaluate, marks.applied.0) {
                let parked_before = self.queue.parked_count();
                self.respond_applied(read);
                // Only queries that are parked again count towards the delay before the next re-evaluation. A query
                // that the transport took back because of its client's quota must not delay other clients' queries.
                query_count += u32::from(self.queue.parked_count() > parked_before);
            }
            self.queue.record_reevaluated(self.clock.now, query_count);
        }
        while let Some(read) = self.queue.pop(Condition::Readable, self.log.wal().readable(self.id).0) {
            self.schedule(read);
        }
        let Bounds { end, sealed, .. } = committed_bounds(self.replica);
        // No further record arrives in a sealed log, so wake all its readers.
        let last_ready_offset = if sealed { Some(u64::MAX) } else { end.0.checked_sub(1) };
        while let Some(read) = last_ready_offset.and_then(|last| self.queue.pop_merged(Offset(last))) {
            self.schedule(read);
        }
        false
    }

    /// Ends the waits that another node can take over, because this replica has become held back. A long poll from this
    /// process gets an empty response, after which its handle chooses a node again.
    pub(crate) fn release_held_back(&mut self) {
        self.queue.expire_early(|condition, read| {
            condition == Condition::FirstRecord
                || is_from_network_client(read) && condition != Condition::QueryExecuted
        });
        for read in self.log.scheduler.abandon_client_reads(self.id, is_retried) {
            self.clients.respond_to_readers(read, Err(held_back_error()));
        }
    }

    /// Responds to the next read whose deadline has passed. Returns `false` if there is none.
    pub(crate) fn expire_next(&mut self) -> bool {
        let Some((key, read)) = self.queue.pop_expired(self.clock.now) else { return false };
        self.expire(key, read);
        true
    }

    /// Responds to a read that has [expired](ReadQueue::pop_expired) under the given key.
    fn expire(&mut self, (condition, index_or_offset, round): WaitKey, read: PendingRead) {
        if condition == Condition::Round {
            self.replica.observe(self.clock.now, Observation::ReadCancelled(round));
        }
        self.respond_timed_out(condition, index_or_offset, read);
    }

    /// Responds to a read whose condition was not met in time.
    fn respond_timed_out(&mut self, condition: Condition, index_or_offset: u64, read: PendingRead) {
        let marks = self.applier.watermarks(self.replica);
        let index = Index(index_or_offset);
        let timeout_error =
            |reason: String| Err(RequestError::unavailable(UnavailableReason::TimedOut, reason));
        let response = match condition {
            _ if self.is_held_back && is_from_network_client(&read) => Err(held_back_error()),
            Condition::Round => timeout_error(format!(
                "timed out waiting for a leader of partition {} to confirm the read with a quorum (committed index on \
                 this node: {}). Check that a majority of its nodes is reachable",
                self.id, marks.high_water
            )),
            _ if Condition::NEEDS_STATE_MACHINE.contains(&condition) && self.applier.is_unavailable() => {
                let reason = self.applier.blocked_reason(self.replica);
                timeout_error(format!(
                    "the state machine {}",
                    reason.as_deref().unwrap_or("is being opened or restored")
                ))
            }
            Condition::Reevaluate | Condition::WatchFired => {
                let query = read.query.as_deref().unwrap_or_default();
                let progress = (condition == Condition::WatchFired).then(|| self.queue.watch_progress());
                match progress.and_then(|progress| progress.advance(query)) {
                    Some((_, response)) => Ok(Reply::QueryResult { result: response.encode().into() }),
                    None => (read.query.as_ref())
                        .and_then(|query| self.applier.try_query(self.id, query))
                        .unwrap_or(Ok(Reply::QueryResult { result: Bytes::new() })),
                }
            }
            Condition::QueryExecuted => {
                timeout_error("timed out waiting for the state machine to answer the query".into())
            }
            Condition::Applied => timeout_error(format!(
                "timed out waiting for the state machine: it has applied entries up to index {}, but the read \
                 requires index {index}",
                marks.applied
            )),
            Condition::Readable => timeout_error(format!(
                "entry {index} is committed, but is not yet durable on this node's disk"
            )),
            Condition::TokenCommitted => {
                Err(RequestError::Ahead { requested: index, high_water: marks.high_water })
            }
            // The log may have begun another recovery epoch in the meantime, so the read is located again.
            Condition::FirstRecord => return self.read_at_index(read, Index::ZERO),
        };
        self.clients.respond_to_readers(read, response);
    }

    /// Hands a read that is ready to the shard's read scheduler.
    fn schedule(&mut self, read: PendingRead) {
        if let Err(read) = self.log.scheduler.enqueue(self.id, read) {
            let busy = RequestError::busy(RETRY_AFTER);
            self.clients.respond_to_readers(read, Err(busy));
        }
    }

    /// If the log has records for the read, returns it with their first offset. Otherwise responds to the read or parks
    /// it.
    fn locate(&mut self, mut read: PendingRead) -> Option<(PendingRead, Offset)> {
        let bounds = committed_bounds(self.replica);
        let state = self.replica.state();
        let location = match self.unknown_end_error(&read, bounds) {
            _ if state.is_deleted() => ReadLocation::Rejected(RequestError::LogDeleted),
            Some(error) => ReadLocation::Rejected(error),
            None => locate(bounds, |at| state.lineage(at), (read.from, read.min_offset), read.to),
        };
        let is_long_poll = read.wait_condition == Until::FirstRecord;
        match location {
            ReadLocation::Records(first) => return Some((read, first)),
            ReadLocation::Uncommitted(first) if is_long_poll && read.may_wait(self.clock.now) => {
                if read.from == Start::End {
                    read.from = OffsetAndEpoch::new(first, bounds.recovery_epoch).into();
                }
                self.park(Condition::FirstRecord, first.0, read);
            }
            ReadLocation::Uncommitted(requested) if requested > bounds.end && !is_long_poll => {
                self.clients
                    .respond_to_readers(read, Err(RequestError::BeyondEnd { requested, end: bounds.end }));
            }
            ReadLocation::Uncommitted(at) | ReadLocation::Empty(at) => {
                self.respond_with_records(read, Offsets::new(at, 0), Vec::new());
            }
            ReadLocation::LaterRecoveryEpoch if read.fresh_as_of.is_none() => self.start_round(read),
            // The log is up to date and has never had that recovery epoch, so no record is known to match the reader's
            // history.
            ReadLocation::LaterRecoveryEpoch => {
                self.clients.respond_to_readers(read, Err(RequestError::Diverged { from: Offset::ZERO }))
            }
            ReadLocation::Rejected(error) => self.clients.respond_to_readers(read, Err(error)),
        }
        None
    }

    /// Returns the error for a read that depends on the end of the log while corruption hides the last committed
    /// entries or the content of the snapshot point. A reader would otherwise mistake the lower bound for the end, and
    /// miss acknowledged records. A local read gets the intact records.
    fn unknown_end_error(&self, read: &PendingRead, bounds: Bounds) -> Option<RequestError> {
        let log = self.replica.log();
        let high_water = self.replica.watermarks().high_water;
        if !log.is_corrupt() && log.is_known(high_water) || log.end_after(high_water).is_some() {
            return None;
        }
        let has_records = match read.from {
            Start::At(at) => at.offset < bounds.end,
            Start::First | Start::Time(_) => read.min_offset.max(bounds.start) < bounds.end,
            Start::RecordTime { from, .. } => from.max(read.min_offset).max(bounds.start) < bounds.end,
            Start::End => false,
        };
        let ignores_end =
            read.consistency == ConsistencyLevel::Local || read.to.is_some_and(|to| to <= bounds.end);
        let first_corrupt =
            log.corrupt_from(log.index_at_or_before(bounds.end).min(high_water)).unwrap_or(high_water);
        (!has_records || !ignores_end)
            .then(|| self.repairer.corruption_error(self.id, self.replica, first_corrupt))
    }

    /// Serves a read that the scheduler has selected, or starts a disk read for it. Returns the bytes that this used,
    /// or the read itself if it must wait for other disk reads.
    #[allow(clippy::result_large_err)] // the error hands the read back
    pub(crate) fn serve_now(&mut self, read: PendingRead) -> Result<usize, PendingRead> {
        let Some((mut read, first)) = self.locate(read) else { return Ok(0) };
        let from = OffsetAndEpoch::new(first, committed_bounds(self.replica).recovery_epoch).into();
        if !self.clients.charge(&mut read, Work::Read(from)) {
            return Ok(0);
        }
        match find_source(self.replica, read.from, first) {
            Source::Data(offset) if offset == first => {}
            source => return self.serve_prefix(read, first, source),
        }
        let high_water = self.replica.watermarks().high_water;
        let last_readable = self.log.wal().readable(self.id);
        let (seek, needed_index) = match read.from {
            Start::Time(time) => (Seek::Time(time), high_water),
            Start::RecordTime { min, .. } => (Seek::RecordTime { from: first, min }, high_water),
            _ => (Seek::Offset(first), self.replica.log().index_at_or_before(first).min(high_water)),
        };
        if needed_index > last_readable {
            self.park(Condition::Readable, needed_index.0, read);
            return Ok(0);
        }
        let last = high_water.min(last_readable);
        let bytes_max = read.bytes_max.clamp(1, APPEND_BYTES_MAX);
        read.min_offset = first;
        // `Ok` has the entry that the read begins with, and `Err` the first entry that the cache does not rule out.
        let cached_index @ (Ok(first_candidate) | Err(first_candidate)) =
            self.log.wal().find_cached(self.id, seek);
        if first_candidate > last && is_by_time(&read) {
            // Every committed entry is older than the requested time, so the read gets its response now or is parked.
            read.min_offset = committed_bounds(self.replica).end;
            let located = self.locate(read);
            assert!(located.is_none(), "there are no records past the end");
            return Ok(0);
        }
        let cached_index = cached_index.ok().filter(|cached_index| *cached_index <= last);
        if let Some(range) = cached_index
            .and_then(|cached_index| self.log.wal().cached(self.id, cached_index, last, bytes_max))
        {
            let bytes = range.bytes;
            self.respond_with_range(read, range);
            return Ok(bytes);
        }
        if self.is_held_back && is_retried(&read) {
            self.clients.respond_to_readers(read, Err(held_back_error()));
            return Ok(0);
        }
        read.search = SearchRange {
            first_index: self.log.wal().floor(self.id, seek),
            end: committed_bounds(self.replica).end,
            is_carried: false,
        };
        self.log.read_for_client(self.id, read, (seek, last), bytes_max)?;
        Ok(bytes_max)
    }

    /// Continues [`Self::serve_now`] for a read that begins at `first`, in the compacted or archived part of the log.
    #[cold]
    #[allow(clippy::result_large_err)] // the error hands the read back
    fn serve_prefix(
        &mut self,
        mut read: PendingRead,
        first: Offset,
        source: Source,
    ) -> Result<usize, PendingRead> {
        match source {
            Source::Carried(index, offset) if offset == first => {
                read.min_offset = first;
                return self.serve_carried(read, index);
            }
            // The read begins at a time, and the records below `offset` are older.
            Source::Carried(_, offset) | Source::Data(offset) => {
                read.min_offset = offset;
                self.schedule(read);
            }
            Source::Archived(end) => self.read_archived(read, Offsets { start: first, end }),
            Source::Uncommitted(index) => self.park(Condition::TokenCommitted, index.0, read),
            Source::Corrupt(index) => {
                let error = self.repairer.corruption_error(self.id, self.replica, index);
                self.clients.respond_to_readers(read, Err(error));
            }
        }
        Ok(0)
    }

    #[allow(clippy::result_large_err)] // the error hands the read back
    fn serve_carried(&mut self, mut read: PendingRead, index: Index) -> Result<usize, PendingRead> {
        if index > self.log.wal().readable(self.id) {
            self.park(Condition::Readable, index.0, read);
        } else if let Some(range) = self.log.wal().cached(self.id, index, index, 1) {
            let bytes = range.bytes;
            self.respond_with_carried(read, range);
            return Ok(bytes);
        } else if self.is_held_back && is_retried(&read) {
            self.clients.respond_to_readers(read, Err(held_back_error()));
        } else {
            read.search = SearchRange { first_index: index, end: read.min_offset, is_carried: true };
            self.log.read_entry_for_client(self.id, read, index)?;
            return Ok(CARRIED_READ_BYTES);
        }
        Ok(0)
    }

    /// Hands a read to the archive, which has the records with these offsets.
    fn read_archived(&mut self, mut read: PendingRead, archived: Offsets) {
        // A corrupt entry may have been a trim that removed these records.
        if let Some(trim_index) = self.replica.log().unknown_trim_from(Index(1)) {
            let error = self.repairer.corruption_error(self.id, self.replica, trim_index);
            return self.clients.respond_to_readers(read, Err(error));
        } else if !self.log.scheduler.archived.has_room() {
            return self.clients.respond_to_readers(read, Err(RequestError::busy(RETRY_AFTER)));
        }
        read.min_offset = archived.start;
        // After a snapshot point, the state is ahead of the entries, and a response must not exceed its own bounds.
        let end = archived.end.min(committed_bounds(self.replica).end);
        let request = ArchiveRequest {
            partition: self.id,
            offsets: Offsets { end: read.to.map_or(end, |to| to.min(end)), ..archived },
            from: read.from,
            bytes_max: read.bytes_max.clamp(1, APPEND_BYTES_MAX),
            epochs: self.replica.state().recovery_epochs().clone(),
        };
        self.log.scheduler.archived.push(request, read);
    }

    /// Continues a read for which the archive has returned a result. A failure makes the records unavailable. It never
    /// counts as a trim, after which a reader would skip them.
    pub(crate) fn on_archive_result(&mut self, waiting: ArchivedRead, result: ArchiveResult) {
        let mut read = waiting.read;
        let bounds = committed_bounds(self.replica);
        match result {
            _ if read.min_offset < bounds.start || waiting.recovery_epoch != bounds.recovery_epoch => {
                self.schedule(read)
            }
            Ok(page) if page.offsets.is_empty() => {
                read.min_offset = page.offsets.end;
                self.schedule(read);
            }
            Ok(page) => self.respond_with_records(read, page.offsets, page.entries),
            Err(reason) => {
                let reason = format!(
                    "the archived records from offset {} on cannot be read: {reason}",
                    read.min_offset
                );
                self.clients.respond_to_readers(
                    read,
                    Err(RequestError::unavailable(UnavailableReason::Unreadable, reason)),
                );
            }
        }
    }

    /// Responds to a read with the carried entry that covers its first offset.
    fn respond_with_carried(&mut self, read: PendingRead, range: RecordRange) {
        // A corrupt entry may have been a trim or a later round, which removed some of these records.
        if let Some(trim_index) = self.replica.log().unknown_trim_from(range.first) {
            let error = self.repairer.corruption_error(self.id, self.replica, trim_index);
            return self.clients.respond_to_readers(read, Err(error));
        }
        let entry = record::records_in_buffers(&range.buffers).flatten().next();
        let covered = entry.and_then(|(header, ..)| header.carried()).map(|carried| carried.offsets);
        let start = read.min_offset;
        // Any other entry was read from the log of an earlier replica of this partition.
        let Some(covered) = covered.filter(|covered| covered.start <= start && start < covered.end) else {
            return self.clients.respond_to_readers(read, Err(RequestError::busy(RETRY_AFTER)));
        };
        let end = read.to.map_or(covered.end, |to| to.min(covered.end));
        self.respond_with_records(read, Offsets { start, end }, range.buffers.into_vec());
    }

    /// Responds to a read with the entries that the WAL has found for it. If they only show where its records begin,
    /// the read is scheduled again.
    fn respond_with_range(&mut self, mut read: PendingRead, mut range: RecordRange) {
        assert!(
            range.last <= self.replica.watermarks().high_water,
            "nothing above the high-water mark reaches a reader"
        );
        // A corrupt entry may have been a trim that removed these records, so they must not be served.
        if let Some(trim_index) = self.replica.log().unknown_trim_from(range.first) {
            let error = self.repairer.corruption_error(self.id, self.replica, trim_index);
            return self.clients.respond_to_readers(read, Err(error));
        }
        let last = self.replica.log().corrupt_from(range.first).map_or(range.last, Index::prev);
        let Some(offsets) = truncate_entries(&mut range.buffers, last, read.to) else {
            let error = self.repairer.corruption_error(self.id, self.replica, range.first);
            return self.clients.respond_to_readers(read, Err(error));
        };
        let skips_records = offsets.start > read.min_offset.max(self.replica.state().start());
        if skips_records
            && !is_by_time(&read)
            && let Some(error) = self.error_for_missing_records(offsets.start)
        {
            return self.clients.respond_to_readers(read, Err(error));
        }
        if matches!(read.from, Start::At(_)) && offsets.start > read.min_offset {
            let first = offsets.start.max(committed_bounds(self.replica).start);
            return self.clients.respond_to_readers(read, Err(RequestError::Truncated { first }));
        }
        let start = offsets.start.max(read.min_offset);
        let end = read.to.map_or(offsets.end, |to| to.min(offsets.end));
        if start < end {
            return self.respond_with_records(read, Offsets { start, end }, range.buffers.into_vec());
        }
        if is_by_time(&read) || start > read.min_offset {
            (read.from, read.min_offset) = (Start::First, start);
            return self.schedule(read);
        }
        let reason =
            format!("the record at offset {start} of partition {} was not found in the WAL", self.id);
        self.clients
            .respond_to_readers(read, Err(RequestError::unavailable(UnavailableReason::Unreadable, reason)));
    }

    /// Returns the error for retained records before `first` that the WAL does not have, unless a trim has removed them.
    fn error_for_missing_records(&self, first: Offset) -> Option<RequestError> {
        if self.replica.has_gap() {
            return Some(gap_error(self.id, first));
        }
        // A recovery that skips the log start which released these records keeps the release, but cannot know whether
        // that log start had left them in the bucket.
        let is_release_committed =
            self.replica.watermarks().low_water <= self.replica.durability().log_start();
        (is_release_committed && self.cluster.uses_bucket(self.replica))
            .then(|| skipped_release_error(self.id, first))
    }

    /// Continues a client's read after its disk read.
    pub(crate) fn on_disk_read(&mut self, mut read: PendingRead, result: Result<RecordRange, ReadError>) {
        // If the records were compacted or archived during the disk read, the WAL has continued its search at the first
        // retained entry. The reader would miss records, or get the error for a trim.
        let source = find_source(self.replica, Start::First, read.min_offset);
        if !read.search.is_carried && !matches!(source, Source::Data(_)) {
            return self.schedule(read);
        }
        let error = match result {
            Ok(range) if range.last <= self.replica.watermarks().high_water => {
                if read.search.is_carried {
                    return self.respond_with_carried(read, range);
                }
                return self.respond_with_range(read, range);
            }
            // A range above the high-water mark was read from the log of an earlier replica of this partition.
            Ok(_) | Err(ReadError::Busy) => RequestError::busy(RETRY_AFTER),
            // Every entry was older than the requested time. Entries that were committed in the meantime may be older
            // too.
            Err(ReadError::NotInLog { .. }) if is_by_time(&read) && !read.search.is_carried => {
                read.min_offset = read.search.end;
                return self.schedule(read);
            }
            // The records were removed during the disk read, so the read is located again.
            Err(_) if read.min_offset < committed_bounds(self.replica).start => {
                return self.schedule(read);
            }
            // The entry, or the removal of the records, is not durable here yet, so the client should retry.
            Err(ReadError::NotInLog { .. }) => RequestError::busy(RETRY_AFTER),
            Err(ReadError::Corrupt { index, .. })
                if self.replica.log().corrupt_from(index) == Some(index) =>
            {
                self.repairer.corruption_error(self.id, self.replica, index)
            }
            Err(error) => {
                let reason = format!("the WAL could not be read: {error}");
                RequestError::unavailable(UnavailableReason::Unreadable, reason)
            }
        };
        self.clients.respond_to_readers(read, Err(error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{
        CLIENT, CLOCK, ID, TestClients, TestWal, entry_range, follower, header, replica,
    };
    use crate::request::{ReadToken, WaitPolicy};
    use tidelog_consensus::{Effects, RestoredState};
    use tidelog_types::{
        Archived, BatchHead, Carried, CarriedSet, Control, EntryMeta, Generation, Prefix, RecordKind,
        RecoveryEpoch, ReplicatedMs,
    };

    const LONG_POLL: WaitPolicy = WaitPolicy { time: Duration::from_secs(1), until: Until::FirstRecord };

    #[derive(Default)]
    struct Fixture {
        wal: TestWal,
        clients: TestClients,
        queue: ReadQueue,
    }

    impl Fixture {
        /// Calls the read handler of a follower that has committed the entries up to `last`.
        fn with_handler<T>(&mut self, last: u64, call: impl FnOnce(&mut ReadHandler<'_>) -> T) -> T {
            let replica = follower(|log| {
                (11..=last).for_each(|index| log.entry(&header(index).meta()));
                log.high_water(Index(last));
            });
            self.with_handler_of(replica, call)
        }

        fn with_handler_of<T>(
            &mut self,
            mut replica: Replica,
            call: impl FnOnce(&mut ReadHandler<'_>) -> T,
        ) -> T {
            let last = replica.watermarks().high_water.0;
            let collected = RoundEffects::collect(&mut Effects::default(), |effects| {
                call(&mut ReadHandler {
                    is_held_back: false,
                    id: ID,
                    queue: &mut self.queue,
                    replica: &mut replica,
                    applier: &mut Applier::new(None, Index(last)),
                    repairer: &Repairer::default(),
                    log: self.wal.reader(),
                    clients: self.clients.port(),
                    outbox: &mut Outbox::default(),
                    effects,
                    clock: CLOCK,
                    cluster: ClusterView {
                        tag: 0,
                        catalog: None,
                        granted_tokens: &Default::default(),
                        bucket_access: Default::default(),
                    },
                    next_heartbeat: 1,
                })
            });
            collected.finish(|| {})
        }

        fn read(&mut self, consistency: ConsistencyLevel, from: Start, policy: WaitPolicy) {
            let read = PendingRead { from, ..PendingRead::new(CLOCK.now, CLIENT, consistency, policy) };
            self.with_handler(10, |reader| reader.read(read));
        }

        fn wake(&mut self, last: u64) -> bool {
            self.with_handler(last, |reader| reader.wake())
        }
    }

    fn session_at(index: u64) -> ConsistencyLevel {
        ConsistencyLevel::Session(ReadToken { cluster: 0, partition: ID, position: header(index).position() })
    }

    #[test]
    fn tail_read_waits_for_record_and_token_for_entry() {
        let mut fixture = Fixture::default();
        fixture.read(ConsistencyLevel::Local, Start::End, LONG_POLL);
        fixture.read(session_at(12), Start::First, LONG_POLL);
        fixture.read(session_at(12), Start::First, WaitPolicy::NONE);
        // As the high-water mark advances, entry 11 wakes the tail read, and entry 12 wakes the read with the token.
        for (last, parked, ready) in [(10, 2, 0), (11, 1, 1), (12, 0, 2)] {
            assert!(!fixture.wake(last));
            assert_eq!((fixture.queue.parked_count(), fixture.wal.reads.queued_count()), (parked, ready));
        }
        assert!(matches!(
            fixture.clients.responses(),
            [Err(RequestError::Ahead { requested: Index(12), .. })]
        ));
    }

    #[test]
    fn follower_serves_linearizable_read_only_after_round() {
        let mut fixture = Fixture::default();
        // The first read may not wait, so it is redirected. The second sees a change of leader and is then confirmed.
        // The third expires.
        for policy in [WaitPolicy::NONE, LONG_POLL, LONG_POLL] {
            fixture.read(ConsistencyLevel::Linearizable, Start::First, policy);
        }
        let Some(RoundWaiter::Read(read)) = fixture.queue.end_round(2) else {
            panic!("the second read must be waiting for round 2")
        };
        let read = fixture
            .with_handler(10, |reader| reader.resume_after_round(read, ReadOutcome::NotLeader))
            .unwrap();
        assert_eq!(fixture.wal.reads.queued_count(), 0);
        fixture.with_handler(10, |reader| reader.resume_after_round(read, ReadOutcome::At(Index(10))));
        let (key, read) = fixture.queue.pop_expired(CLOCK.now.after(LONG_POLL.time)).unwrap();
        fixture.with_handler(10, |reader| reader.expire(key, read));
        assert_eq!(fixture.wal.reads.queued_count(), 1);
        assert!(matches!(
            fixture.clients.responses(),
            [Err(RequestError::NotLeader { .. }), Err(RequestError::Unavailable { .. })]
        ));
    }

    #[test]
    fn disk_read_restarts_if_compaction_replaced_its_records() {
        // Entry 11 carries the survivors of the offsets 0 to 8, and entry 12 releases the entries before entry 10.
        let offsets = Offsets::new(Offset::ZERO, 9);
        let newest = ReplicatedMs(0);
        let first = Index(11);
        let last = Index(11);
        let bytes = std::num::NonZeroU64::MIN;
        let set = CarriedSet { first, last, end: offsets.end, bytes, oldest_tombstone: newest };
        let round = [
            (
                11,
                RecordKind::Carried,
                Control::Carried(Carried {
                    offsets,
                    cycle: Default::default(),
                    newest,
                    batch_bytes: 40,
                    record_time: Default::default(),
                }),
            ),
            (
                12,
                RecordKind::LogStart,
                Control::LogStart { index: Index(10), offset: Offset::ZERO, prefix: Prefix::Carried(set) },
            ),
        ];
        for from in [Start::First, Offset::ZERO.into()] {
            let replica = follower(|log| {
                for (index, kind, control) in round {
                    let offset = Offset(10);
                    let batch = BatchHead::NONE;
                    log.entry(&EntryMeta { kind, control, offset, batch, ..header(index).meta() });
                }
                log.high_water(Index(12));
            });
            let read = PendingRead {
                from,
                ..PendingRead::new(CLOCK.now, CLIENT, ConsistencyLevel::Local, WaitPolicy::NONE)
            };
            let mut fixture = Fixture::default();
            fixture.with_handler_of(replica, |reader| reader.on_disk_read(read, Ok(entry_range(10, 10))));
            assert_eq!((fixture.clients.responses().len(), fixture.wal.reads.queued_count()), (0, 1));
        }
    }

    /// Returns a follower whose entry 11 has released the entries up to 4, and has archived the records before `end`.
    fn follower_with_archived_records(end: Offset) -> Replica {
        follower(|log| {
            let prefix = Prefix::Archived(Archived { end, ..Archived::default() });
            let control = Control::LogStart { index: Index(5), offset: Offset::ZERO, prefix };
            let kind = RecordKind::LogStart;
            log.entry(&EntryMeta { kind, control, batch: BatchHead::NONE, ..header(11).meta() });
            log.high_water(Index(11));
            log.low_water(Index(5));
        })
    }

    /// Regression test (simulator seed 250171): a recovery had skipped the corrupt entry that archived the offsets 2 and
    /// 3. Their records were reported as trimmed, so readers skipped them.
    #[test]
    fn records_between_the_archive_and_the_first_entry_are_not_reported_as_trimmed() {
        for from in [Offset(2).into(), Start::First] {
            let read = PendingRead {
                from,
                min_offset: Offset(2),
                ..PendingRead::new(CLOCK.now, CLIENT, ConsistencyLevel::Local, WaitPolicy::NONE)
            };
            let (mut fixture, replica) = (Fixture::default(), follower_with_archived_records(Offset(2)));
            fixture.with_handler_of(replica, |reader| reader.on_disk_read(read, Ok(entry_range(5, 10))));
            assert!(matches!(fixture.clients.responses(), [Err(RequestError::Unavailable { .. })]));
        }
    }

    /// Regression: the replica reported an end before acknowledged records, which were in the bucket.
    #[test]
    fn consistent_read_waits_for_the_entry_after_a_snapshot_point() {
        let point = follower_with_archived_records(Offset(4)).snapshot_point(Index::ZERO).unwrap();
        let restarted_replica = || {
            let mut log = RestoredState::new();
            log.hard_state(Generation(1), None);
            log.snapshot_point(point.start(), false, Some(&point.encode()));
            replica(3, log)
        };
        let read = |consistency| PendingRead {
            from: Offset(2).into(),
            ..PendingRead::new(CLOCK.now, CLIENT, consistency, WaitPolicy::NONE)
        };
        let mut fixture = Fixture::default();
        fixture.with_handler_of(restarted_replica(), |reader| reader.read(read(session_at(3))));
        // The snapshot point has passed the read index for which this read was waiting.
        fixture.with_handler_of(restarted_replica(), |reader| {
            reader.resume_after_round(read(ConsistencyLevel::Linearizable), ReadOutcome::At(Index(3)))
        });
        let barrier = PendingRead { wait_condition: Until::Applied, ..read(session_at(3)) };
        fixture.with_handler_of(restarted_replica(), |reader| reader.read(barrier));
        let ahead = Err(RequestError::Ahead { requested: Index(5), high_water: Index(4) });
        assert_eq!(fixture.clients.responses(), [ahead.clone(), ahead.clone(), ahead]);
    }

    /// Regression: after a snapshot point, the state is ahead of the entries, and a page went past its own bounds.
    #[test]
    fn archived_read_stops_at_the_end_of_the_replica() {
        let replica = follower_with_archived_records(Offset(20));
        let read = PendingRead {
            from: Start::First,
            ..PendingRead::new(CLOCK.now, CLIENT, ConsistencyLevel::Local, WaitPolicy::NONE)
        };
        let mut fixture = Fixture::default();
        assert!(fixture.with_handler_of(replica, |reader| reader.serve_now(read)).is_ok());
        assert_eq!(fixture.wal.reads.archived.unsent_offsets(), [Offsets::new(Offset::ZERO, 10)]);
    }

    #[test]
    fn gap_before_the_first_entry_is_not_reported_as_a_trim() {
        for from in [Start::First, Offset::ZERO.into()] {
            let mut replica = follower(|log| {
                log.snapshot_mark(header(8).position());
                log.low_water(Index(9));
            });
            replica.set_expects_settings(true);
            assert_eq!(committed_bounds(&replica).start, Offset::ZERO);
            let read = PendingRead {
                from,
                ..PendingRead::new(CLOCK.now, CLIENT, ConsistencyLevel::Local, WaitPolicy::NONE)
            };
            let mut fixture = Fixture::default();
            fixture.with_handler_of(replica, |reader| reader.on_disk_read(read, Ok(entry_range(9, 10))));
            assert!(matches!(fixture.clients.responses(), [Err(RequestError::Unavailable { .. })]));
        }
    }

    #[test]
    fn waking_stops_after_each_read_that_begins_a_round() {
        let mut fixture = Fixture::default();
        // Both reads wait for entry 11, and name a recovery epoch that the follower does not know, so each needs a read
        // round once it wakes.
        (0..2).for_each(|_| {
            fixture.read(session_at(11), OffsetAndEpoch::new(Offset(5), RecoveryEpoch(1)).into(), LONG_POLL)
        });
        assert_eq!(
            [11; 3].map(|last| (fixture.wake(last), fixture.queue.round_count())),
            [(true, 1), (true, 2), (false, 2)]
        );
    }
}
