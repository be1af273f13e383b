//! Requests to a replica: proposals, reads and refusals.
//!
//! A refusal that depends on the log is sent only when that part of the log can no longer change ([`Round::Refusal`]).

use super::consistent_core::Standing;
use super::log_writes::Source;
use super::{Asked, Context, Origin, PartitionReplica, PendingRead, Round, Waiter};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{
    BusyReason, Conditions, InvalidReason, Level, Patience, Request, RequestError, SessionScope, Until,
};
use bytes::Bytes;
use std::time::Duration;
use tidelog_consensus::{Admitted, OWN_FENCES_MAX, Proposal, Refused, SESSIONS_MAX};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::record::record_bytes;
use tidelog_types::{EntryMeta, Index, RecordKind, SessionKey, SessionRef};

/// The longest wait of a read. It bounds how long a reader that vanished silently is remembered.
const PATIENCE_MAX: Duration = Duration::from_secs(60);

/// The retry delay for a writer whose fencing token the consistent core may just have granted.
const GRANTED_AFTER: Duration = Duration::from_millis(5);

/// The answer to writers during a leadership transfer. The retry delay is the usual duration of the last part of a
/// planned transfer.
pub(super) const HANDING_OVER: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(2), reason: BusyReason::HandingOver };

/// Returns a read of the whole log, for the caller to narrow down.
fn wanted(cx: &Context<'_>, origin: Origin, level: Level, patience: Patience) -> PendingRead {
    let now = cx.clock.now;
    PendingRead {
        origin,
        others: Vec::new(),
        from: Index(1),
        to: None,
        bytes_max: 1,
        level,
        awaits: patience.until,
        query: None,
        until: (!patience.time.is_zero()).then(|| now.after(patience.time.min(PATIENCE_MAX))),
        came: now,
        fresh: None,
    }
}

impl PartitionReplica {
    /// Whether a request writes to the log of a leader. Only such a request may have to wait for room in the WAL.
    pub(crate) fn writes(&self, request: &Request) -> bool {
        matches!(request, Request::Append { .. } | Request::OpenSession { .. }) && self.replica.is_leader()
    }

    /// Handles a client's request. Returns the request if the growing batch has no room for it now. A replica that does
    /// not lead refuses writes at once, whatever the state of its disk.
    ///
    /// A network client's checksum is verified before its record gets an index. A handle's checksum was just computed
    /// in this process and is verified only once, when the WAL copies the record. A mismatch there means faulty memory,
    /// and stops the node.
    #[allow(clippy::result_large_err)] // the request itself, given back
    pub(crate) fn request(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        request: Request,
    ) -> Result<(), (Origin, Request)> {
        self.hear_beats(cx.beats, cx.clock);
        let leads = self.replica.is_leader();
        match request {
            Request::Append { ref payload, .. } if !leads && payload.len() <= PAYLOAD_BYTES_MAX => {
                let refused = self.replica.not_leading();
                self.refuse(cx, origin, refused);
            }
            Request::OpenSession { .. } if !leads => {
                let refused = self.replica.not_leading();
                self.refuse(cx, origin, refused);
            }
            Request::Append { session, conditions, ref payload, payload_crc, .. } => {
                if payload.len() > PAYLOAD_BYTES_MAX {
                    let error = RequestError::TooLarge {
                        bytes: payload.len() as u64,
                        limit: PAYLOAD_BYTES_MAX as u64,
                    };
                    cx.respond(origin, Err(error));
                } else if !self.unwritten.is_empty() || payload.len() > cx.wal.room() {
                    return Err((origin, request));
                } else if matches!(origin, Origin::Client(_))
                    && tidelog_types::checksum(payload) != payload_crc
                {
                    cx.respond(origin, Err(RequestError::Checksum));
                } else {
                    let conditions = conditions.unwrap_or_default();
                    let session = session
                        .map(|of| SessionRef { session: self.replica.session_in_log(of.session), ..of });
                    // A record that is already in the log is answered with its position, even if the lease has ended.
                    let is_new = session.is_none_or(|request| self.replica.is_next(request));
                    match conditions.fence.filter(|_| is_new).map(|fence| self.standing_of(cx, fence)) {
                        None | Some(Standing::Good) => {}
                        Some(Standing::Unheard) => {
                            let (retry_after, reason) = (GRANTED_AFTER, BusyReason::NotGranted);
                            cx.respond(origin, Err(RequestError::Busy { retry_after, reason }));
                            return Ok(());
                        }
                        Some(Standing::Over) => {
                            self.confirm(cx, origin, RequestError::TokenTooOld { newest: 0 });
                            return Ok(());
                        }
                    }
                    self.propose(cx, origin, (session, None, conditions), payload, payload_crc);
                }
            }
            Request::OpenSession { key, .. } => {
                if !self.unwritten.is_empty() || cx.wal.room() == 0 {
                    return Err((origin, request));
                }
                self.propose(cx, origin, (None, Some(key), Conditions::default()), &Bytes::new(), 0);
            }
            Request::Read { from, to, bytes_max, level, patience, .. } => {
                let wanted =
                    PendingRead { from: from.max(Index(1)), to, ..wanted(cx, origin, level, patience) };
                self.read(cx, PendingRead { bytes_max: bytes_max as usize, ..wanted });
            }
            Request::Query { level, .. }
                if level != Level::Local
                    && let Some(stall) = self.stall() =>
            {
                cx.respond(origin, Err(stall.refusal()));
            }
            Request::Query { level, patience, query, .. } => {
                let awaits = if patience.until == Until::Answered { Until::Answered } else { Until::Applied };
                self.read(
                    cx,
                    PendingRead { awaits, query: Some(query), ..wanted(cx, origin, level, patience) },
                );
            }
            Request::Reconfigure { expect, voters, learners, .. } => {
                self.reconfigure(cx, origin, expect, voters, learners);
            }
            Request::Transfer { to, .. } => self.ask_transfer(cx, origin, to),
            Request::Forget { .. } => self.forget(cx, origin),
            Request::PrepareRecovery { generation, chosen, .. } => {
                self.prepare_recovery(cx, origin, generation, chosen)
            }
            Request::Recover { end, prepared, kept, .. } => {
                self.go_on_alone(cx, origin, end, prepared, &kept)
            }
            Request::Status { .. }
            | Request::Snapshot { .. }
            | Request::AcceptTime
            | Request::Drain { .. }
            | Request::Raise
            | Request::Routes { .. }
            | Request::Command { .. }
            | Request::Admit { .. } => {
                cx.respond(
                    origin,
                    Err(RequestError::invalid(InvalidReason::Other, "not a request to a log")),
                );
            }
        }
        Ok(())
    }

    fn propose(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        (session, session_key, conditions): (Option<SessionRef>, Option<SessionKey>, Conditions),
        payload: &Bytes,
        payload_crc: u32,
    ) {
        let Conditions { expected: expect, fence } = conditions;
        let extended = session.is_some() || session_key.is_some() || fence.is_some();
        let proposal = Proposal {
            kind: if session_key.is_some() { RecordKind::SessionOpen } else { RecordKind::Data },
            session,
            fence,
            expect,
            session_key,
            record_bytes: u32::try_from(record_bytes(payload.len(), extended)).unwrap_or(u32::MAX),
            payload_crc,
        };
        let admitted = self.replica.propose(cx.clock, proposal, &mut cx.scratch.effects);
        let asked = match admitted {
            Ok(Admitted::New(EntryMeta { position, .. }) | Admitted::Known(position))
                if session_key.is_some() =>
            {
                Asked::Session(self.replica.session_id(position))
            }
            _ => Asked::Append,
        };
        let waiter = Waiter { origin, asked };
        match admitted {
            Ok(Admitted::New(meta)) => {
                if matches!(waiter.origin, Origin::Local(_)) {
                    cx.returning.came(cx.clock.now);
                }
                self.waiting.push(meta.position, waiter);
                self.settle(cx, Source::Proposal { meta, payload, payload_crc });
            }
            Ok(Admitted::Known(position)) => {
                let high_water = self.replica.marks().high_water;
                self.marks.raise_high_water(high_water);
                self.waiting.committed(high_water);
                self.waiting.attach(self.replica.generation(), position, waiter);
                self.answer_unapplied(cx);
                self.settle(cx, Source::None);
            }
            Err(refused) => {
                // A transfer whose time is up may have ended with this request.
                self.settle(cx, Source::None);
                self.refuse(cx, waiter.origin, refused);
            }
        }
    }

    /// Answers a proposal that was not admitted: at once, or when the reason for the refusal can no longer change.
    pub(super) fn refuse(&mut self, cx: &mut Context<'_>, origin: Origin, refused: Refused) {
        let ms = Duration::from_millis;
        let error = match refused {
            Refused::NotLeader { hint } => {
                self.refused_for_damage().unwrap_or_else(|| cx.not_leader(self.id, hint))
            }
            Refused::Busy => RequestError::busy(RETRY_AFTER),
            Refused::HandingOver => HANDING_OVER,
            Refused::SessionsFull { until_ms } => RequestError::SessionsFull {
                scope: SessionScope::Partition,
                limit: SESSIONS_MAX as u64,
                retry_after: ms(until_ms),
            },
            Refused::SessionExpired => return self.confirm(cx, origin, RequestError::SessionExpired),
            Refused::SequenceGap { expected } => {
                return self.confirm(cx, origin, RequestError::SequenceGap { expected });
            }
            Refused::SequenceReused { index } => {
                return self.confirm(cx, origin, RequestError::SequenceReused { index });
            }
            Refused::Mismatch { end } => {
                return self.confirm(cx, origin, RequestError::Mismatch { end });
            }
            Refused::TokenTooOld { newest } => {
                return self.confirm(cx, origin, RequestError::TokenTooOld { newest });
            }
            Refused::FencesFull => RequestError::FencesFull { limit: OWN_FENCES_MAX as u64 },
            Refused::SequenceTooOld => return self.confirm(cx, origin, RequestError::SequenceTooOld),
        };
        cx.respond(origin, Err(error));
    }

    fn confirm(&mut self, cx: &mut Context<'_>, origin: Origin, error: RequestError) {
        self.round_next += 1;
        let round = self.round_next;
        self.replica.note_next_beat(cx.beats.next_number());
        match self.replica.confirm(cx.clock, round, &mut cx.scratch.effects) {
            Ok(()) => {
                self.rounds.insert(round, Round::Refusal(origin, error));
            }
            Err(Refused::NotLeader { hint }) => {
                let error = cx.not_leader(self.id, hint);
                cx.respond(origin, Err(error));
            }
            Err(Refused::HandingOver) => cx.respond(origin, Err(HANDING_OVER)),
            Err(_) => cx.respond(origin, Err(RequestError::busy(RETRY_AFTER))),
        }
        // The effects may include the proof of an expiry.
        self.settle(cx, Source::None);
    }
}
