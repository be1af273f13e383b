//! The disposition of every error, on a first and on a repeated attempt.

use super::{Backoff, Disposition, Facts, REDIRECTS_MAX, Redirect, disposition};
use crate::dispatcher::fixtures::{
    PARTITION, SUBMISSION, address_of, append, at_ms, session_append, session_ref,
};
use crate::dispatcher::pending_request::PendingRequest;
use crate::request::ClientRequest;
use crate::route::RouteKey;
use core::time::Duration;
use std::num::NonZeroU64;
use tidelog_protocol::{
    BusyReason, ConsistencyLevel, InvalidReason, ReadToken, Request, RequestError, SessionScope,
    TransferReason, UnavailableReason, Write,
};
use tidelog_types::{
    AppendOptions, Generation, Index, Monotonic, NodeId, Offset, PartitionId, Position, Sequence, SessionKey,
};

/// A second compilation of the file that defines [`RequestError`]. That enum is `#[non_exhaustive]`, so only a match on
/// this local copy lets the compiler check that the table has a row for each variant.
#[allow(dead_code, unreachable_pub)]
#[path = "../../../../../engine/protocol/src/error.rs"]
mod local_copy;

/// Defines `table`, which returns each error with its expected dispositions. It compiles only if each variant of the
/// error has a row.
macro_rules! table {
    ($($($($cell:ident)+)|+ => $variant:ident $({ $($fields:tt)* })? $(($value:expr))?;)+) => {
        fn table() -> Vec<(RequestError, [Expected; 7])> {
            let _has_every_variant = |error: local_copy::RequestError| match error {
                $(local_copy::RequestError::$variant { .. } => {})+
            };
            vec![$((RequestError::$variant $({ $($fields)* })? $(($value))?, [$($(Expected::$cell,)+)+])),+]
        }
    };
}

// The columns are three kinds of append, and a read. An attempt is repeated if an earlier one has got no response. A
// bare append, which has neither a session nor a condition, is never repeated. The others expect an end below `END`.
table! {
//  bare    | conditional     | in a session    | read
//  first   | first  repeated | first  repeated | first  repeated

    // The node has done nothing, and another attempt may succeed.
    Leader  | Leader  Leader  | Leader  Leader  | Leader  Leader  => NotLeader { hint: None, address: None };
    Replica | Replica Replica | Replica Replica | Replica Replica => NoSuchPartition(PARTITION);
    Wait    | Wait    Wait    | Wait    Wait    | Wait    Wait    =>
        Busy { retry_after: DELAY, reason: BusyReason::Load };
    Next    | Next    Next    | Next    Next    | Next    Next    =>
        Unavailable { reason: UnavailableReason::Stopped, message: text() };

    // The attempt may have taken effect.
    Unknown | Repeat  Repeat  | Repeat  Repeat  | Repeat  Repeat  => Unknown;

    // No attempt of an append can be in the log.
    Reject  | Reject  Reject  | Reject  Reject  | Reject  Reject  => SequenceReused { offset: END };

    // No attempt of an append in a session can be in the log, because the leader looks for a duplicate first.
    Reject  | Reject  Unknown | Reject  Reject  | Reject  Reject  => TokenTooOld { newest: 1 };
    Reject  | Reject  Unknown | Reject  Reject  | Reject  Reject  => Sealed { end: END };
    Reject  | Reject  Unknown | Reject  Reject  | Reject  Reject  => Mismatch { end: END };

    // These errors do not rule out that an earlier attempt takes effect.
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Unknown => SequenceGap { expected: Sequence(1) };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => SequenceTooOld;
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => SessionExpired;
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  =>
        SessionsFull { scope: SessionScope::Partition, limit: 1, retry_after: DELAY };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => FenceRequired;
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => FencesFull { limit: 1 };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => LogDeleted;
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => QuotaExceeded { bytes: 2, limit: 1 };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => TooLarge { bytes: 2, limit: 1 };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => Checksum;
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => Denied { reason: text() };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  =>
        Invalid { reason: InvalidReason::Other, message: text() };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => Truncated { first: END };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => BeyondEnd { requested: END, end: END };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => Diverged { from: END };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  =>
        Ahead { requested: Index(9), high_water: Index(8) };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  =>
        HeldByCursor { name: "c".parse().unwrap(), offset: END };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  => CursorsFull { limit: 1 };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  =>
        NotTransferred { reason: TransferReason::Other, message: text() };
    Reject  | Reject  Unknown | Reject  Unknown | Reject  Reject  =>
        MembersUnchanged { current: Index(1), retryable: true, reason: text() };
}

/// The dispositions that occur in the table.
#[derive(Clone, Copy, Debug)]
enum Expected {
    Reject,
    Unknown,
    /// The request is redirected to the leader.
    Leader,
    /// The request looks for a node that has a replica.
    Replica,
    /// The request is retried at the same node, after the delay that the node has requested.
    Wait,
    /// The request is retried at the next node.
    Next,
    /// The request is retried at the next node, and is ambiguous from now on.
    Repeat,
}

impl From<Expected> for Disposition {
    fn from(expected: Expected) -> Disposition {
        match expected {
            Expected::Reject => Disposition::Reject,
            Expected::Unknown => Disposition::Unknown,
            Expected::Leader => Disposition::Redirect(Redirect::Leader { hint: None, address: None }),
            Expected::Replica => Disposition::Redirect(Redirect::Replica { backoff: Backoff::None }),
            Expected::Wait => retry(false, Backoff::AtLeast(DELAY)),
            Expected::Next => retry(true, Backoff::Exponential),
            Expected::Repeat => {
                Disposition::Retry { miss: true, backoff: Backoff::Exponential, may_have_effect: true }
            }
        }
    }
}

const DELAY: Duration = Duration::from_millis(2);
const END: Offset = Offset(10);
const FACTS: Facts = Facts {
    now: Monotonic(0),
    address_count: 3,
    bootstrap_partitions: NonZeroU64::new(4),
    has_earlier_append: false,
};

fn text() -> String {
    "text".into()
}

fn retry(miss: bool, backoff: Backoff) -> Disposition {
    Disposition::Retry { miss, backoff, may_have_effect: false }
}

fn first(submitted: ClientRequest) -> PendingRequest {
    PendingRequest::new(submitted.request, SUBMISSION, 1, at_ms(0))
}

fn repeated(submitted: ClientRequest) -> PendingRequest {
    PendingRequest { is_ambiguous: true, ..first(submitted) }
}

fn append_at(expected_end: Offset, options: AppendOptions) -> ClientRequest {
    ClientRequest::append_with(PARTITION, options.expect(expected_end), "record")
}

fn read(consistency: ConsistencyLevel) -> ClientRequest {
    ClientRequest::read(PARTITION, .., consistency)
}

#[test]
fn every_error_has_its_disposition_on_a_first_and_on_a_repeated_attempt() {
    let conditional = || append_at(Offset(5), AppendOptions::new());
    let in_session = || append_at(Offset(5), AppendOptions::new().session(session_ref(2)));
    let columns = [
        ("bare append", first(append())),
        ("first conditional append", first(conditional())),
        ("repeated conditional append", repeated(conditional())),
        ("first append in a session", first(in_session())),
        ("repeated append in a session", repeated(in_session())),
        ("first read", first(read(ConsistencyLevel::Linearizable))),
        ("repeated read", repeated(read(ConsistencyLevel::Linearizable))),
    ];
    for (error, row) in table() {
        for ((column, pending), expected) in columns.iter().zip(row) {
            assert_eq!(disposition(pending, &error, FACTS), expected.into(), "{error:?} for a {column}");
        }
    }
}

#[test]
fn repeated_write_other_than_an_append_is_never_rejected() {
    let pending = repeated(ClientRequest::open_session(PARTITION, SessionKey::default()));
    for (error, _) in table() {
        assert_ne!(disposition(&pending, &error, FACTS), Disposition::Reject, "{error:?}");
    }
}

/// Regression: the retry was reported as "membership was not changed", although the first attempt had changed it.
#[test]
fn repeated_membership_change_is_never_rejected() {
    let change = ClientRequest::change_members(PARTITION, Index(1), vec![NodeId(1)], Vec::new());
    let error = RequestError::MembersUnchanged { current: Index(9), retryable: false, reason: text() };
    assert_eq!(disposition(&first(change.clone()), &error, FACTS), Disposition::Reject);
    assert_eq!(disposition(&repeated(change), &error, FACTS), Disposition::Unknown);
}

#[test]
fn command_and_append_without_retries_end_with_an_unknown_outcome() {
    let command = first(ClientRequest::new(Request::Write(Write::Command { command: "command".into() })));
    let no_retry = PendingRequest { no_retry: true, ..first(session_append(1)) };
    for pending in [command, no_retry] {
        assert_eq!(disposition(&pending, &RequestError::Unknown, FACTS), Disposition::Unknown);
    }
}

#[test]
fn mismatch_is_not_definite_while_the_log_may_still_reach_the_expected_end() {
    for expected_end in [END, END.plus(1)] {
        let pending = repeated(append_at(expected_end, AppendOptions::new().session(session_ref(1))));
        assert_eq!(disposition(&pending, &RequestError::Mismatch { end: END }, FACTS), Disposition::Unknown);
    }
}

#[test]
fn sequence_gap_is_retried_while_an_earlier_append_may_close_it() {
    let error = RequestError::SequenceGap { expected: Sequence(1) };
    let facts = Facts { has_earlier_append: true, ..FACTS };
    for pending in [first(session_append(2)), repeated(session_append(2))] {
        assert_eq!(disposition(&pending, &error, facts), retry(false, Backoff::Exponential));
    }
}

#[test]
fn request_for_one_node_follows_only_a_few_redirects_to_shards_of_that_node() {
    let after_redirect = |node, redirects| {
        let pending = PendingRequest { route: RouteKey::Node(NodeId(1)), redirects, ..first(append()) };
        let error =
            RequestError::NotLeader { hint: Some(NodeId(node)), address: Some(address_of(node).to_string()) };
        disposition(&pending, &error, FACTS)
    };
    assert_eq!(after_redirect(1, REDIRECTS_MAX - 1), Disposition::Redirect(Redirect::Shard(address_of(1))));
    assert_eq!(after_redirect(1, REDIRECTS_MAX), Disposition::Reject);
    assert_eq!(after_redirect(2, 0), Disposition::Reject);
}

#[test]
fn search_for_a_replica_backs_off_after_all_addresses_were_tried() {
    for (redirects, backoff) in [(1, Backoff::None), (2, Backoff::Exponential)] {
        let pending = PendingRequest { redirects, ..first(append()) };
        let error = RequestError::NoSuchPartition(PARTITION);
        assert_eq!(
            disposition(&pending, &error, FACTS),
            Disposition::Redirect(Redirect::Replica { backoff })
        );
    }
}

#[test]
fn partition_that_cannot_exist_is_not_searched_for() {
    let error = RequestError::NoSuchPartition(PartitionId(4));
    assert_eq!(disposition(&first(append()), &error, FACTS), Disposition::Reject);
    assert_eq!(disposition(&repeated(session_append(1)), &error, FACTS), Disposition::Unknown);
}

#[test]
fn leadership_transfer_is_polled_at_the_interval_of_the_node() {
    let error = RequestError::Busy { retry_after: DELAY, reason: BusyReason::Transferring };
    assert_eq!(disposition(&first(append()), &error, FACTS), retry(false, Backoff::StartingAt(DELAY)));
}

#[test]
fn session_read_leaves_a_lagging_node_if_it_has_waited_there_and_has_time_left() {
    let token =
        ReadToken { cluster: 7, partition: PARTITION, position: Position::new(Index(9), Generation(1)) };
    let pending = first(read(ConsistencyLevel::Session(token)));
    let error = RequestError::Ahead { requested: Index(9), high_water: Index(8) };
    let after_ms = |millis| disposition(&pending, &error, Facts { now: at_ms(millis), ..FACTS });
    assert_eq!(after_ms(1), Disposition::Reject);
    assert_eq!(after_ms(1000), retry(true, Backoff::None));
    assert_eq!(after_ms(4999), Disposition::Reject);
}
