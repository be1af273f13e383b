//! The parts of a partition that a backup cannot read as records: fencing tokens, and the state machine's snapshot.
//!
//! Both are answered as the entries that a restore imports. The client asks for one piece of a snapshot after the other,
//! and an apply thread reads it. The last piece is kept, so a request can be repeated.

use super::source::fill;
use crate::mailbox::origin::Origin;
use crate::replica::{CapturedState, Context, PartitionReplica};
use crate::request::{Export, InvalidReason, Records, Reply, RequestError, Response, UnavailableReason};
use crate::services::{CallHandle, Lane};
use bytes::Bytes;
use std::time::Duration;
use tidelog_types::{Control, Fence, Import, Index, Monotonic, Offset, Offsets, RecordHeader, filled};

/// The maximum number of a shard's snapshots that are being read. Further clients are told *busy*.
const STREAMS_MAX: usize = 8;
/// The time without a request after which a snapshot is dropped.
const END_AFTER: Duration = Duration::from_secs(60);
/// The retry delay for a snapshot that cannot begin right now.
const LATER: Duration = Duration::from_millis(20);

/// The snapshots that a shard's state machines give to clients.
#[derive(Default)]
pub(crate) struct Exports(Vec<ExportStream>);

struct ExportStream {
    name: u64,
    /// The header of each piece, without its number.
    header: RecordHeader,
    lane: Lane,
    /// The unread rest of the snapshot, whenever no apply thread has it.
    rest: CallHandle<CapturedState>,
    /// The piece that was asked for last.
    number: u64,
    piece: ExportPiece,
    asker: Option<Origin>,
    asked: Monotonic,
}

enum ExportPiece {
    Wanted,
    /// The result has the entry, and whether it is the last one.
    Reading(CallHandle<Result<(Bytes, bool), String>>),
    Read(Bytes),
}

impl Exports {
    /// Handles a request for a part that reflects the records below `end`.
    pub(crate) fn ask(
        &mut self,
        cx: &mut Context<'_>,
        replica: &mut PartitionReplica,
        origin: Origin,
        (end, part): (Option<Offset>, Export),
    ) {
        let Export::State { name, piece: number } = part else {
            let whole = if part == Export::Tokens { tokens } else { applied };
            let response = check_leader(cx, replica, end).and_then(|()| whole(replica));
            return cx.respond(origin, response);
        };
        let known = self.0.extract_if(.., |it| (it.header.partition, it.name) == (replica.id(), name)).next();
        let mut stream = match known.map_or_else(|| self.begin(cx, replica, end, (name, number)), Ok) {
            Ok(stream) => stream,
            Err(error) => return cx.respond(origin, Err(error)),
        };
        if number == stream.number + 1 && matches!(stream.piece, ExportPiece::Read(_)) {
            (stream.number, stream.piece) = (number, ExportPiece::Wanted);
        }
        let turned_away = if number == stream.number { stream.asker.replace(origin) } else { Some(origin) };
        turned_away.into_iter().for_each(|origin| cx.respond(origin, Err(RequestError::busy(LATER))));
        stream.asked = cx.clock.now;
        if stream.advance(cx) {
            self.0.push(stream);
        }
    }

    fn begin(
        &self,
        cx: &mut Context<'_>,
        replica: &mut PartitionReplica,
        end: Option<Offset>,
        (name, number): (u64, u64),
    ) -> Result<ExportStream, RequestError> {
        check_leader(cx, replica, end)?;
        let applied = applied_end(replica)?;
        if number > 0 {
            return Err(lost("this node has not begun it, or has dropped it"));
        }
        if self.0.len() >= STREAMS_MAX {
            return Err(RequestError::busy(LATER));
        }
        let why = "the state machine gives no snapshot now: it is behind, is being rebuilt, or has stopped";
        let begun = (Some(applied) >= end)
            .then(|| replica.snapshots().begin_stream(Index::ZERO))
            .flatten()
            .ok_or_else(|| RequestError::unavailable(UnavailableReason::NoSnapshot, why))?;
        let log = replica.replica().log();
        let header = RecordHeader {
            partition: replica.id(),
            cluster: cx.cluster,
            // Two snapshots of one entry may differ, so their pieces must be told apart.
            index: Index(cx.io.random()),
            generation: begun.covered.generation,
            timestamp: log.newest_timestamp(),
            ..RecordHeader::of_control(
                Control::Import(Import::Piece { number }),
                log.end_at_least(begun.covered.index),
            )
        };
        let (lane, rest) = (begun.lane, begun.state);
        Ok(ExportStream {
            name,
            header,
            lane,
            rest,
            number,
            piece: ExportPiece::Wanted,
            asker: None,
            asked: cx.clock.now,
        })
    }

    pub(super) fn has_work(&self) -> bool {
        !self.0.is_empty()
    }

    /// The time of the next step that needs no apply thread.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.0.iter().map(|stream| stream.asked.after(END_AFTER)).min()
    }

    /// Sends the pieces that are read, and drops the snapshots that have ended.
    pub(super) fn run(&mut self, cx: &mut Context<'_>) {
        self.0.retain_mut(|stream| stream.advance(cx));
    }

    /// Drops all snapshots, and returns the requests that wait.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = Origin> {
        self.0.drain(..).filter_map(|mut stream| stream.asker.take())
    }
}

impl ExportStream {
    /// Returns whether the stream goes on.
    fn advance(&mut self, cx: &mut Context<'_>) -> bool {
        if matches!(self.piece, ExportPiece::Wanted) {
            self.piece = self.rest.take().map_or(ExportPiece::Wanted, |state| self.read(state));
        }
        let read = match &self.piece {
            _ if cx.clock.now.since(self.asked) >= END_AFTER => {
                Some(Err("the state machine is too slow".into()))
            }
            ExportPiece::Wanted => None,
            ExportPiece::Reading(task) => task.take(),
            ExportPiece::Read(entry) => Some(Ok((entry.clone(), false))),
        };
        let Some(read) = read else { return true };
        if let Some(asker) = self.asker.take() {
            cx.respond(asker, read.clone().map_err(|why| lost(&why)).and_then(|(entry, _)| answer(entry)));
        }
        let Ok((entry, false)) = read else { return false };
        self.piece = ExportPiece::Read(entry);
        true
    }

    fn read(&self, state: CapturedState) -> ExportPiece {
        let extension = Control::Import(Import::Piece { number: self.number }).extension();
        let (header, rest) = (RecordHeader { extension, ..self.header }, self.rest.clone());
        ExportPiece::Reading(self.lane.spawn("read", move |caller| {
            let (mut state, mut piece) = (state?.ok_or("it has no state")?, vec![0; Import::PIECE_BYTES]);
            let len = fill(&mut state, &mut piece, caller.ending()).map_err(|error| error.to_string())?;
            rest.put(Ok(Some(state)));
            Ok((header.with_payload(&piece[..len]).into(), len < piece.len()))
        }))
    }
}

impl Drop for ExportStream {
    /// The program's snapshot may block when it is dropped.
    fn drop(&mut self) {
        let rest = std::mem::take(&mut self.rest);
        self.lane.spawn("drop", move |_| drop(rest));
    }
}

/// Checks that the replica leads, and has committed the records below `end`.
fn check_leader(
    cx: &Context<'_>,
    replica: &PartitionReplica,
    end: Option<Offset>,
) -> Result<(), RequestError> {
    let Some(end) = end else { return Ok(()) };
    if !replica.replica().is_leader() {
        return Err(cx.not_leader(replica.id(), replica.replica().leader()));
    }
    if replica.bounds().end < end { Err(RequestError::busy(LATER)) } else { Ok(()) }
}

/// The offset after the records of the replica's state machine.
fn applied_end(replica: &PartitionReplica) -> Result<Offset, RequestError> {
    if replica.replica().status().environment.is_plain {
        let why =
            "the leader runs no state machine for the partition, and no voter with the state has taken over";
        return Err(RequestError::unavailable(UnavailableReason::NoSnapshot, why));
    }
    let Some(applied) = replica.applied_end() else {
        return Err(RequestError::invalid(
            InvalidReason::NoStateMachine,
            "the partition has no state machine",
        ));
    };
    Ok(applied)
}

/// See [`Export::Applied`].
fn applied(replica: &PartitionReplica) -> Response {
    let offsets = Offsets { start: Offset::ZERO, end: applied_end(replica)? };
    match replica.machine_trouble() {
        Some(why) => {
            Err(RequestError::unavailable(UnavailableReason::NoSnapshot, format!("the state machine {why}")))
        }
        None => Ok(Reply::Records(Box::new(filled!(Records { offsets })))),
    }
}

/// See [`Export::Tokens`].
fn tokens(replica: &PartitionReplica) -> Response {
    let (log, state) = (replica.replica().log(), replica.replica().state());
    let now = log.newest_timestamp();
    let cursors = state.cursors(now).map(|it| Control::Cursor {
        name: it.name.pack(),
        offset: Some(it.offset),
        expiry_ms: it.expires.map_or(0, |expires| expires.0 - now.0),
        token: it.token,
    });
    let tokens = log.own_tokens().chain(log.newest_state().writer().map(Fence::writer));
    let all = tokens.map(|fence| Control::Import(Import::Token(fence))).chain(cursors);
    answer(
        all.flat_map(|control| RecordHeader::of_control(control, Offset::ZERO).with_payload(&[])).collect(),
    )
}

fn answer(entries: Bytes) -> Response {
    let records = Vec::from_iter(Some(entries).filter(|entries| !entries.is_empty()));
    Ok(Reply::Records(Box::new(filled!(Records { records }))))
}

fn lost(why: &str) -> RequestError {
    RequestError::invalid(InvalidReason::Other, format!("the snapshot must begin anew: {why}"))
}
