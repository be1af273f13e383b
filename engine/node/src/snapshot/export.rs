//! Exports the parts of a partition that a backup cannot read as records: fencing tokens and the state machine's
//! snapshot.
//!
//! Both are returned as the entries that a restore will import. The client requests a snapshot chunk by chunk, and an
//! apply thread, which runs the calls of state machines outside the shard's thread, reads each chunk. The last chunk is
//! cached, so that a request can be retried.

use super::source::fill;
use crate::mailbox::reply_to::ReplyTo;
use crate::replica::{CapturedState, Context, PartitionReplica};
use crate::request::{Export, InvalidReason, Records, Reply, RequestError, Response, UnavailableReason};
use crate::services::{CallHandle, Lane};
use bytes::Bytes;
use std::time::Duration;
use tidelog_consensus::Replica;
use tidelog_types::{
    Control, Fence, Import, Index, Monotonic, Offset, Offsets, Prefix, RecordHeader, filled,
};

/// The maximum number of snapshots that a shard exports at once. Further clients get a busy error.
const STREAMS_MAX: usize = 8;
/// The time without a request after which a snapshot is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The retry delay for a request that cannot be served right now.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// The snapshots that a shard is currently exporting to clients.
#[derive(Default)]
pub(crate) struct Exports(Vec<ExportStream>);

struct ExportStream {
    snapshot_id: u64,
    /// The record header for each chunk, apart from the chunk's number.
    header: RecordHeader,
    /// The queue through which calls run on an apply thread, one at a time.
    lane: Lane,
    /// The unread remainder of the snapshot. It is empty while an apply thread is reading.
    remainder: CallHandle<CapturedState>,
    /// The number of the most recently requested chunk.
    chunk_number: u64,
    chunk: ExportChunk,
    requester: Option<ReplyTo>,
    last_request_at: Monotonic,
}

enum ExportChunk {
    Requested,
    /// An apply thread is reading the chunk. Its result is the encoded entry, and whether that is the last one.
    Reading(CallHandle<Result<(Bytes, bool), String>>),
    Ready(Bytes),
}

impl Exports {
    /// Handles a request to export `part`, which must reflect the records below `end`.
    pub(crate) fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        replica: &mut PartitionReplica,
        reply_to: ReplyTo,
        (end, part): (Option<Offset>, Export),
    ) {
        let Export::State { snapshot_id, chunk: chunk_number } = part else {
            let export = if part == Export::Tokens { export_tokens } else { export_applied };
            let response = check_leader(cx, replica, end).and_then(|()| export(replica));
            return cx.respond(reply_to, response);
        };
        let existing_stream = self
            .0
            .extract_if(.., |stream| {
                (stream.header.partition, stream.snapshot_id) == (replica.id(), snapshot_id)
            })
            .next();
        let mut stream = match existing_stream
            .map_or_else(|| self.start_stream(cx, replica, end, (snapshot_id, chunk_number)), Ok)
        {
            Ok(stream) => stream,
            Err(error) => return cx.respond(reply_to, Err(error)),
        };
        if chunk_number == stream.chunk_number + 1 && matches!(stream.chunk, ExportChunk::Ready(_)) {
            (stream.chunk_number, stream.chunk) = (chunk_number, ExportChunk::Requested);
        }
        // A retry replaces the earlier request for the same chunk. A request for any other chunk is itself rejected.
        let rejected_requester = if chunk_number == stream.chunk_number {
            stream.requester.replace(reply_to)
        } else {
            Some(reply_to)
        };
        rejected_requester
            .into_iter()
            .for_each(|reply_to| cx.respond(reply_to, Err(RequestError::busy(RETRY_AFTER))));
        stream.last_request_at = cx.clock.now;
        if stream.advance(cx) {
            self.0.push(stream);
        }
    }

    fn start_stream(
        &self,
        cx: &mut Context<'_>,
        replica: &mut PartitionReplica,
        end: Option<Offset>,
        (snapshot_id, chunk_number): (u64, u64),
    ) -> Result<ExportStream, RequestError> {
        check_leader(cx, replica, end)?;
        let applied_end_offset = applied_end(replica)?;
        if chunk_number > 0 {
            return Err(restart_error("this node never started the export, or has discarded it"));
        }
        if self.0.len() >= STREAMS_MAX {
            return Err(RequestError::busy(RETRY_AFTER));
        }
        let reason = "the state machine cannot provide a snapshot now: it is lagging, is being rebuilt, or has stopped";
        let input = (Some(applied_end_offset) >= end)
            .then(|| replica.snapshots().begin_stream(Index::ZERO))
            .flatten()
            .ok_or_else(|| RequestError::unavailable(UnavailableReason::NoSnapshot, reason))?;
        let log = replica.replica().log();
        let header = RecordHeader {
            partition: replica.id(),
            cluster: cx.cluster.tag,
            // Two snapshots at the same entry may differ, so a random index distinguishes their chunks.
            index: Index(cx.storage.io.random()),
            generation: input.covered.generation,
            timestamp: log.newest_timestamp(),
            ..RecordHeader::of_control(
                Control::Import(Import::SnapshotChunk { number: chunk_number }),
                log.end_at_least(input.covered.index),
            )
        };
        let lane = input.lane;
        let remainder = input.state;
        Ok(ExportStream {
            snapshot_id,
            header,
            lane,
            remainder,
            chunk_number,
            chunk: ExportChunk::Requested,
            requester: None,
            last_request_at: cx.clock.now,
        })
    }

    pub(super) fn has_work(&self) -> bool {
        !self.0.is_empty()
    }

    /// The time of the next step that is not triggered by an apply thread.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.0.iter().map(|stream| stream.last_request_at.after(IDLE_TIMEOUT)).min()
    }

    /// Sends the chunks that are ready, and drops the exports that have ended.
    pub(super) fn run(&mut self, cx: &mut Context<'_>) {
        self.0.retain_mut(|stream| stream.advance(cx));
    }

    /// Drops all exports, and returns the requests that were waiting.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = ReplyTo> {
        self.0.drain(..).filter_map(|mut stream| stream.requester.take())
    }
}

impl ExportStream {
    /// Reads or sends the current chunk. Returns whether the stream continues.
    fn advance(&mut self, cx: &mut Context<'_>) -> bool {
        if matches!(self.chunk, ExportChunk::Requested) {
            self.chunk = self.remainder.take().map_or(ExportChunk::Requested, |state| self.read_chunk(state));
        }
        let outcome = match &self.chunk {
            _ if cx.clock.now.since(self.last_request_at) >= IDLE_TIMEOUT => {
                Some(Err("timed out waiting for the state machine".into()))
            }
            ExportChunk::Requested => None,
            ExportChunk::Reading(task) => task.take(),
            ExportChunk::Ready(entry) => Some(Ok((entry.clone(), false))),
        };
        let Some(outcome) = outcome else { return true };
        if let Some(requester) = self.requester.take() {
            cx.respond(
                requester,
                outcome
                    .clone()
                    .map_err(|reason| restart_error(&reason))
                    .and_then(|(entry, _)| entries_response(entry)),
            );
        }
        // The stream ends after an error and after its last chunk.
        let Ok((entry, false)) = outcome else { return false };
        self.chunk = ExportChunk::Ready(entry);
        true
    }

    fn read_chunk(&self, state: CapturedState) -> ExportChunk {
        let extension = Control::Import(Import::SnapshotChunk { number: self.chunk_number }).extension();
        let header = RecordHeader { extension, ..self.header };
        let remainder = self.remainder.clone();
        ExportChunk::Reading(self.lane.spawn("read", move |caller| {
            let mut state = state?.ok_or("the snapshot contains no state")?;
            let mut buffer = vec![0; Import::CHUNK_BYTES];
            let len =
                fill(&mut state, &mut buffer, caller.shutdown_flag()).map_err(|error| error.to_string())?;
            remainder.set(Ok(Some(state)));
            Ok((header.with_payload(&buffer[..len]).into(), len < buffer.len()))
        }))
    }
}

impl Drop for ExportStream {
    /// Drops the application's snapshot on an apply thread, because dropping it may block.
    fn drop(&mut self) {
        let remainder = std::mem::take(&mut self.remainder);
        self.lane.spawn("drop", move |_| drop(remainder));
    }
}

/// If `end` is given, checks that the replica is the leader and has committed the records below `end`.
fn check_leader(
    cx: &mut Context<'_>,
    replica: &PartitionReplica,
    end: Option<Offset>,
) -> Result<(), RequestError> {
    let Some(end) = end else { return Ok(()) };
    if !replica.replica().is_leader() {
        return Err(cx.network.clients().not_leader(replica.id(), replica.replica().leader()));
    }
    if replica.bounds().end < end { Err(RequestError::busy(RETRY_AFTER)) } else { Ok(()) }
}

/// The offset after the last record that the replica's state machine has applied.
fn applied_end(replica: &PartitionReplica) -> Result<Offset, RequestError> {
    if replica.replica().environment().is_log_only {
        let reason = "the leader does not run the partition's state machine, and no voter that has the state has become leader";
        return Err(RequestError::unavailable(UnavailableReason::NoSnapshot, reason));
    }
    let Some(applied) = replica.machine().applied_end() else {
        return Err(RequestError::invalid(
            InvalidReason::NoStateMachine,
            "the partition has no state machine",
        ));
    };
    Ok(applied)
}

/// Responds with the range of offsets that the state machine has applied. See [`Export::Applied`].
fn export_applied(replica: &PartitionReplica) -> Response {
    let offsets = Offsets { start: Offset::ZERO, end: applied_end(replica)? };
    match replica.machine().no_progress_reason() {
        Some(reason) => Err(RequestError::unavailable(
            UnavailableReason::NoSnapshot,
            format!("the state machine {reason}"),
        )),
        None => Ok(Reply::Records(Box::new(filled!(Records { offsets })))),
    }
}

/// Responds with the partition's fencing tokens, cursors and carried set, encoded as entries. See [`Export::Tokens`].
fn export_tokens(replica: &PartitionReplica) -> Response {
    let log = replica.replica().log();
    let state = replica.replica().state();
    let now = log.newest_timestamp();
    let cursors = state.cursors(now).map(|cursor| Control::Cursor {
        name: cursor.name.pack(),
        offset: Some(cursor.offset),
        expiry_ms: cursor.expires.map_or(0, |expires| expires.0 - now.0),
        token: cursor.token,
    });
    let tokens = exported_tokens(replica.replica());
    let set = state.carried().map(|set| Control::LogStart {
        index: set.first,
        offset: state.start(),
        prefix: Prefix::Carried(set),
    });
    let controls = tokens.map(|fence| Control::Import(Import::Token(fence))).chain(cursors).chain(set);
    entries_response(
        controls
            .flat_map(|control| RecordHeader::of_control(control, Offset::ZERO).with_payload(&[]))
            .collect(),
    )
}

/// Returns the fencing tokens for a backup. An acquisition of the writer counts only once it is committed, because a log
/// that is restored with a writer rejects every append without a token.
fn exported_tokens(replica: &Replica) -> impl Iterator<Item = Fence> {
    replica.log().application_tokens().chain(replica.state().writer().map(Fence::writer))
}

fn entries_response(entries: Bytes) -> Response {
    let records = Vec::from_iter(Some(entries).filter(|entries| !entries.is_empty()));
    Ok(Reply::Records(Box::new(filled!(Records { records }))))
}

/// The error that tells the client to restart the export from its first chunk.
fn restart_error(reason: &str) -> RequestError {
    RequestError::invalid(InvalidReason::Other, format!("the snapshot export must be restarted: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, leader};
    use tidelog_consensus::{Effects, Proposal};
    use tidelog_types::SessionKey;

    /// Seed 6416: the leader was deposed before it had committed the acquisition.
    #[test]
    fn uncommitted_acquisition_of_the_writer_is_not_exported() {
        let mut replica = leader(|_, _| {});
        let acquisition = Proposal::AcquireWriter { key: SessionKey(1), token: Some(7), window: 1 };
        replica.propose(CLOCK, acquisition, &mut Effects::default()).unwrap();
        assert_eq!(replica.log().newest_state().writer(), Some(7));
        assert_eq!(exported_tokens(&replica).next(), None);
    }
}
