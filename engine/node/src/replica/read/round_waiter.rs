//! The requests that wait for a read round.
//!
//! Besides linearizable reads, these are the *operations* (requests such as trim, seal and describe) and the rejections
//! whose responses describe the log. They wait because such a response is valid only if the described part of the log
//! is committed and no newer leader exists.

use super::bounds::committed_bounds;
use crate::mailbox::reply_to::ReplyTo;
use crate::replica::cycle_space::CycleSpace;
use crate::replica::ports::Clients;
use crate::request::{Cursor, Description, ProducerSession, Reply, RequestError, Response, WriterAcquired};
use crate::services::PendingRead;
use std::time::Duration;
use tidelog_consensus::Replica;
use tidelog_types::Clock;

/// A request that waits for one of the leader's read rounds.
#[derive(Debug)]
pub(crate) enum RoundWaiter {
    /// A read, to be served at the round's high-water mark.
    Read(PendingRead),
    /// A rejection that is based on this replica's log. It becomes valid, and is sent, once that part of the log is
    /// committed under this leadership.
    Rejection(ReplyTo, RequestError),
    /// An operation that was admitted. It gets its response once the log is committed up to its entry.
    Operation(ReplyTo, AwaitedReply),
}

impl RoundWaiter {
    /// Fails a request whose round does not complete. An operation's entry may still be committed, so its outcome is
    /// unknown.
    pub(crate) fn fail(self, clients: &mut Clients<'_>, error: RequestError) {
        match self {
            RoundWaiter::Read(read) => clients.respond_to_readers(read, Err(error)),
            RoundWaiter::Rejection(reply_to, _)
            | RoundWaiter::Operation(reply_to, AwaitedReply::Description(_)) => {
                clients.respond(reply_to, Err(error))
            }
            RoundWaiter::Operation(reply_to, _) => clients.respond(reply_to, Err(RequestError::Unknown)),
        }
    }
}

/// The kind of response that an operation waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AwaitedReply {
    /// The start and the end of the committed records.
    Bounds,
    /// The session and the fencing token of the log's new writer.
    WriterAcquired(WriterAcquired),
    /// The log's bounds, settings and cursors. This request writes no entry.
    Description(CycleSpace),
}

impl AwaitedReply {
    /// Returns the response to an operation whose entry is committed.
    pub(super) fn response(self, replica: &mut Replica, clock: Clock, reply_to: &ReplyTo) -> Response {
        let now = match replica.leading() {
            Some(mut leading) => leading.replicated_time(clock),
            None => replica.log().newest_timestamp(),
        };
        let log = replica.log();
        let state = replica.state();
        match self {
            AwaitedReply::Bounds => Ok(Reply::Bounds(committed_bounds(replica))),
            AwaitedReply::WriterAcquired(acquired) => Ok(Reply::WriterAcquired(acquired)),
            AwaitedReply::Description(_) if state.is_deleted() => Err(RequestError::LogDeleted),
            AwaitedReply::Description(cycle_space) => {
                let archived_bytes_from = |offset| {
                    state
                        .archived()
                        .and_then(|archived| archived.remainder(state.start(), offset))
                        .map_or(0, |rest| rest.bytes)
                };
                let cursors = state.cursors(now).map(|cursor| Cursor {
                    name: cursor.name,
                    offset: cursor.offset,
                    bytes: log
                        .record_bytes_from(cursor.offset)
                        .saturating_add(archived_bytes_from(cursor.offset)),
                    expires_in: cursor.expires.map(|at| Duration::from_millis(at.0.saturating_sub(now.0))),
                });
                // These parts are not sent over the network, so only a caller in this process pays for them.
                let is_local = matches!(reply_to, ReplyTo::Local(..));
                let compaction = if is_local { replica.compaction_state() } else { Default::default() };
                let producers = is_local.then(|| log.producers(now));
                let producers = producers
                    .into_iter()
                    .flatten()
                    .map(|(key, last_sequence, last_used)| ProducerSession { key, last_sequence, last_used });
                Ok(Reply::Described(Box::new(Description {
                    leader: replica.member().node,
                    bounds: committed_bounds(replica),
                    bytes: log.record_bytes_from(state.start()),
                    bytes_min: log.record_bytes_at_least(),
                    settings: state.settings(),
                    settings_version: state.settings_version().unwrap_or(0),
                    writer_token: state.writer(),
                    cursors: cursors.collect(),
                    archived: state.archived(),
                    recovery_epochs: state.recovery_epochs().clone(),
                    time: Some(now),
                    producers: producers.collect(),
                    compaction,
                    cycle_room_bytes: cycle_space.room(compaction.open_bytes),
                })))
            }
        }
    }
}
