//! [`Appender`]: validates and proposes a leader's appends, and encodes their entries into the WAL's growing batch.

use super::fencing::{check_holder, fencing_token_rejection};
use super::outcome::WriteOutcome;
use super::packing::{Pack, PackLimits, packed_records};
use super::schema_check::SchemaCheck;
use super::wal_writer::{PartitionWal, WalWriter};
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::replica::apply::{Applier, AwaitedEntry, MachineView, Waiter};
use crate::replica::ports::Clients;
use crate::request::{Batch, Conditions, InvalidReason, Request, RequestError, Write};
use std::ops::Range;
use tidelog_consensus::{Admitted, Effects, Log, Proposal, Rejection, Replica};
use tidelog_metadata::{GrantedTokens, PartitionMap};
use tidelog_protocol::keyed;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::record::record_bytes;
use tidelog_types::{
    BatchHead, Clock, EntryMeta, Fence, Monotonic, Offsets, PartitionId, PrincipalId, SessionRef, checksum,
};

/// Proposes one batch of appends.
pub(crate) struct Appender<'a> {
    pub(crate) id: PartitionId,
    pub(crate) replica: &'a mut Replica,
    pub(crate) writer: &'a mut WalWriter,
    pub(crate) applier: &'a mut Applier,
    pub(crate) log: PartitionWal<'a>,
    pub(crate) clients: Clients<'a>,
    pub(crate) granted_tokens: &'a GrantedTokens,
    pub(crate) catalog: Option<&'a PartitionMap>,
    pub(crate) effects: &'a mut Effects,
    pub(crate) clock: Clock,
}

/// The result of [`Appender::append`].
#[derive(Debug)]
pub(crate) struct AppendBatch {
    /// The number of requests that were taken from the queue.
    pub(crate) consumed: usize,
    /// If a retry or a rejection ended the batch, the requests in the queue that got no new entry, and their outcome.
    pub(crate) unanswered: Option<(Range<usize>, WriteOutcome)>,
}

impl AppendBatch {
    /// Returns a batch whose last `count` requests have this outcome.
    fn ended_by(consumed: usize, count: usize, outcome: WriteOutcome) -> AppendBatch {
        AppendBatch { consumed, unanswered: Some((consumed - count..consumed, outcome)) }
    }
}

impl Appender<'_> {
    /// Proposes the appends at the front of `queue`. The replica must lead, and the WAL must have room for the first
    /// append.
    ///
    /// Each entry is encoded as soon as it is admitted, so the room left for the next entry is known exactly. A retry
    /// or a rejection ends the batch, because responding to it may take further protocol steps. Several appends may be
    /// *packed* into a single entry.
    #[inline]
    pub(crate) fn append(&mut self, queue: &mut [QueuedRequest]) -> AppendBatch {
        // An entry is applied in one call, which could take too long for a pack of commands. Only a `Writer` packs
        // them, because it learns how long they take.
        let may_pack = !MachineView { replica: self.replica, applier: self.applier }.runs_on_any_node();
        let mut proposer =
            self.replica.propose_batch(self.clock, self.effects).expect("only a leader proposes appends");
        let mut consumed = 0;
        while let remaining = &mut queue[consumed..]
            && let Some(write) = remaining.first()
            && let Request::Write(Write::Append {
                session,
                conditions,
                ref batch,
                payload_crc,
                principal,
                ..
            }) = write.request
            && (consumed == 0
                || write.partition == self.id && write.check_room(self.writer, self.log.wal()).is_ok())
        {
            consumed += 1;
            let appends_max =
                if may_pack { proposer.set_pending_appends(self.applier.waiting_count()) } else { 0 };
            let replica = proposer.replica();
            let payload = batch.payload();
            if let Some(error) = reject_oversized(batch).or_else(|| self.applier.rejection(self.id, replica))
            {
                return AppendBatch::ended_by(consumed, 1, WriteOutcome::Failed(error));
            }
            let conditions @ Conditions { fence, .. } = conditions.unwrap_or_default();
            let session = session.map(|request| SessionRef {
                session: replica.session_ids().in_log(request.session),
                ..request
            });
            let has_state_machine = !may_pack;
            if let Some(error) = append_rejection(
                replica.log(),
                self.granted_tokens,
                (principal, session, fence),
                (batch, payload_crc),
                has_state_machine,
            ) {
                return AppendBatch::ended_by(consumed, 1, WriteOutcome::of_error(error));
            }
            if has_state_machine
                && let Some(outcome) = schema_rejection(
                    MachineView { replica, applier: self.applier },
                    self.catalog,
                    session,
                    batch,
                )
            {
                return AppendBatch::ended_by(consumed, 1, outcome);
            }
            let limits = || PackLimits {
                appends: appends_max,
                payload_bytes: proposer.payload_capacity().min(self.log.wal().room()),
                record_bytes: replica.log().newest_state().settings().record_bytes_max as usize,
            };
            let pack = if may_pack { Pack::find(remaining, limits) } else { None };
            let (appends, head, payload_bytes, payload_crc) = match pack {
                // The WAL computes the checksum. The consensus protocol needs a checksum only to recognise a retry.
                Some(pack) => (pack.appends, pack.head(), pack.payload_bytes, 0),
                None if batch.is_checksum_missing() => (1, batch.head(), payload.len(), checksum(payload)),
                None => (1, batch.head(), payload.len(), payload_crc),
            };
            consumed += appends - 1;
            let proposal = proposal(head, session, conditions, payload_bytes, payload_crc);
            let outcome = match proposer.admit(proposal, self.effects) {
                Ok(Admitted::New(ref meta)) => {
                    let log = &mut self.log;
                    let ticket = proposer.ticket();
                    if pack.is_some() {
                        let records = packed_records(&remaining[..appends]);
                        self.writer.write_packed(log, ticket, meta, payload_bytes, records);
                    } else {
                        let in_place = batch.is_in_place() || matches!(write.reply_to, ReplyTo::Client(_));
                        self.writer.write_entry(log, ticket, meta, payload, in_place);
                    }
                    let requests = &mut remaining[..appends];
                    await_entry(self.applier, &mut self.clients, self.clock.now, meta, requests);
                    continue;
                }
                Ok(Admitted::Existing(receipt)) => {
                    let awaited = AwaitedEntry::Append(Offsets::new(receipt.offset, receipt.count));
                    WriteOutcome::Duplicate(receipt.position, awaited)
                }
                Err(Rejection::TokenTooOld { .. }) if fence.is_none() => {
                    WriteOutcome::Rejected(Rejection::FenceRequired, None)
                }
                Err(rejection) => WriteOutcome::Rejected(rejection, None),
            };
            // Packed appends are rejected only for a reason that applies to each of them. They have no session, so
            // they are never duplicates.
            return AppendBatch::ended_by(consumed, appends, outcome);
        }
        AppendBatch { consumed, unanswered: None }
    }
}

/// Returns the proposal of an entry whose payload has `payload_bytes`.
#[inline]
fn proposal(
    batch: BatchHead,
    session: Option<SessionRef>,
    Conditions { expected, fence }: Conditions,
    payload_bytes: usize,
    payload_crc: u32,
) -> Proposal {
    let has_extended_header = session.is_some() || fence.is_some() || batch.format == BatchHead::KAFKA;
    let record_bytes = u32::try_from(record_bytes(payload_bytes, has_extended_header)).unwrap_or(u32::MAX);
    Proposal::Append { batch, session, fence, expected_end: expected, record_bytes, payload_crc }
}

/// Returns an error if the batch is too large for any entry.
#[inline]
pub(crate) fn reject_oversized(batch: &Batch) -> Option<RequestError> {
    let bytes = batch.payload().len() as u64;
    let limit = PAYLOAD_BYTES_MAX as u64;
    if bytes > limit { Some(RequestError::TooLarge { bytes, limit }) } else { None }
}

/// Validates an append against the rules that the consensus protocol does not know, and returns the error if it breaks
/// one.
///
/// The checksum is verified before the batch is assigned an index, so that the append can still be rejected.
#[inline]
fn append_rejection(
    log: &Log,
    granted_tokens: &GrantedTokens,
    (principal, session, fence): (PrincipalId, Option<SessionRef>, Option<Fence>),
    (batch, payload_crc): (&Batch, u32),
    has_state_machine: bool,
) -> Option<RequestError> {
    if !batch.is_intact(payload_crc) {
        return Some(RequestError::Checksum);
    }
    let largest_record_bytes = match batch.head().check(batch.payload()) {
        Ok(largest_record_bytes) => largest_record_bytes as u64,
        Err(_) if batch.head().format == BatchHead::KAFKA => {
            match check_kafka_batch(batch, session, has_state_machine) {
                Ok(Some(largest_record_bytes)) => largest_record_bytes as u64,
                Ok(None) => return None,
                Err(error) => return Some(error),
            }
        }
        Err(reason) => return Some(RequestError::invalid(InvalidReason::Batch, reason.to_string())),
    };
    if principal != PrincipalId::NONE {
        if session
            .and_then(|request| log.session_owner(request.session))
            .is_some_and(|owner| owner != principal)
        {
            let reason = "the append's session belongs to another principal".into();
            return Some(RequestError::Denied { reason });
        }
        if let Err(denied) = check_holder(fence, principal, granted_tokens) {
            return Some(denied);
        }
    }
    let state = log.newest_state();
    let record_bytes_max = u64::from(state.settings().record_bytes_max);
    // A retried batch that is already in the log still gets its offsets, even if its lease has since ended or the limit
    // was lowered.
    let is_new = || session.is_none_or(|request| log.is_next_in_session(request));
    if (fence.is_some() || largest_record_bytes > record_bytes_max)
        && is_new()
        && !state.is_deleted()
        && state.sealed().is_none()
    {
        if let Some(error) = fence.and_then(|fence| fencing_token_rejection(log, granted_tokens, fence)) {
            return Some(error);
        } else if largest_record_bytes > record_bytes_max {
            return Some(RequestError::TooLarge { bytes: largest_record_bytes, limit: record_bytes_max });
        }
    }
    None
}

/// Validates a batch in Kafka's format, and returns the size of its largest record. Returns `None` for a batch from the
/// Kafka gateway, which has made all checks itself.
fn check_kafka_batch(
    batch: &Batch,
    session: Option<SessionRef>,
    has_state_machine: bool,
) -> Result<Option<usize>, RequestError> {
    let invalid = |reason: String| RequestError::invalid(InvalidReason::Batch, reason);
    if has_state_machine {
        let reason = "the partition has a state machine, so it does not accept Kafka records";
        Err(RequestError::invalid(InvalidReason::NotPermitted, reason))
    } else if batch.is_checksum_missing() {
        // Only a request from this process has no checksum.
        batch.head().check_stored(batch.payload()).map(|()| None).map_err(|error| invalid(error.to_string()))
    } else if session.is_some() {
        // The session would take the append's sequence number for that of a Kafka producer.
        Err(invalid("a Kafka batch from a native client cannot be appended in a session".into()))
    } else {
        keyed::check(batch).map(Some).map_err(|error| invalid(error.to_string()))
    }
}

/// Returns the outcome of an append whose records some replica's typed state machine could not apply.
fn schema_rejection(
    machine: MachineView<'_>,
    catalog: Option<&PartitionMap>,
    session: Option<SessionRef>,
    batch: &Batch,
) -> Option<WriteOutcome> {
    let leader = machine.replica;
    let reports = catalog.and_then(|map| map.entry(leader.partition())).map(|entry| &entry.state_machines);
    let error = SchemaCheck { leader, own: machine.schema(), reports }.check(batch).err()?;
    // A retried batch that is already in the log still gets its offsets. It may also be in the log of a newer leader.
    let is_new = session.is_none_or(|request| leader.log().is_next_in_session(request));
    is_new.then_some(WriteOutcome::FailedIfCommitted(error))
}

/// Registers the waiters for the appends in a new entry. Consecutive appends from the same thread share a waiter.
#[inline]
fn await_entry(
    applier: &mut Applier,
    clients: &mut Clients<'_>,
    now: Monotonic,
    entry: &EntryMeta,
    appends: &mut [QueuedRequest],
) {
    let records_per_append = if appends.len() == 1 { entry.batch.count } else { 1 };
    let mut i = 0;
    let mut next_offset = entry.offset;
    while let Some(first) = appends.get_mut(i) {
        let is_coalesced = first.request.as_coalesced().is_some();
        let mut reply_to = first.take_reply_to();
        i += 1;
        while appends.get_mut(i).is_some_and(|next_append| reply_to.merge(&mut next_append.reply_to)) {
            i += 1;
        }
        let offsets = Offsets::new(next_offset, reply_to.request_count() * records_per_append);
        next_offset = offsets.end;
        // A client has coalesced several appends into such a request, so each of its records counts as a request.
        let request_count = if is_coalesced { records_per_append } else { reply_to.request_count() };
        clients.record_arrival(now, &reply_to);
        let waiter = Waiter { reply_to, kind: AwaitedEntry::Append(offsets), request_count, since: now };
        applier.await_new(entry.position, waiter);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::ports::Outbox;
    use crate::replica::testing::{CLIENT, CLOCK, ID, TestClients, TestWal, leader};
    use crate::replica::write::wal_writer::AppendSource;
    use tidelog_types::{AppendOptions, Index, Offset};

    /// Proposes appends of one record each to a new leader. Returns the batch, the number of entries that it added, and
    /// the number of requests that wait for these entries.
    fn append(options: &[AppendOptions]) -> (AppendBatch, u64, usize) {
        let mut test_wal = TestWal::default();
        let mut outbox = Outbox::default();
        let mut writer = WalWriter::new();
        let mut log = PartitionWal::new(&mut test_wal.wal, &mut outbox, 0, ID);
        let mut replica = leader(|ticket, op| writer.write(&mut log, ticket, op, &AppendSource::None));
        let mut applier = Applier::new(None, Index::ZERO);
        let last_index_before = replica.log().last().index;
        let request = |options: &AppendOptions| {
            QueuedRequest::new(CLIENT, ID, Request::append(ID, *options, "a".into()))
        };
        let batch = Appender {
            id: ID,
            replica: &mut replica,
            writer: &mut writer,
            applier: &mut applier,
            log,
            clients: TestClients::default().port(),
            granted_tokens: &GrantedTokens::default(),
            catalog: None,
            effects: &mut Effects::default(),
            clock: CLOCK,
        }
        .append(&mut Vec::from_iter(options.iter().map(request)));
        (batch, replica.log().last().index.0 - last_index_before.0, applier.waiting_count())
    }

    #[test]
    fn small_appends_share_one_entry() {
        let (batch, entry_count, waiting_count) = append(&[AppendOptions::new(); 3]);
        assert!(matches!(batch, AppendBatch { consumed: 3, unanswered: None }), "{batch:?}");
        assert_eq!((entry_count, waiting_count), (1, 3));
    }

    #[test]
    fn rejected_append_ends_the_batch() {
        let default_options = AppendOptions::new();
        let (batch, entry_count, waiting_count) =
            append(&[default_options, default_options.expect(Offset(7)), default_options]);
        let Some((rejected, WriteOutcome::Rejected(Rejection::Mismatch { end }, _))) = batch.unanswered
        else {
            panic!("{batch:?}")
        };
        assert_eq!((batch.consumed, rejected, end), (2, 1..2, Offset(1)));
        assert_eq!((entry_count, waiting_count), (1, 1));
    }
}
