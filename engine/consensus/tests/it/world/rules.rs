//! A reference model of admission, written from `docs/reference/guarantees.md` and `docs/internals/design/logs.md`.
//!
//! The model follows the whole log on a leader's disk, including its uncommitted end. For each request it lists the
//! reasons for a rejection that apply. A leader must reject the request for one of these reasons, in any order of
//! precedence, and must otherwise admit it with exactly the requested effect. A leader may always be unavailable.

use super::World;
use super::disk::StoredEntry;
use super::partition::Model;
use super::sessions::SessionModel;
use std::collections::BTreeMap;
use tidelog_consensus::{Admitted, Proposal, Receipt, Rejection};
use tidelog_types::{
    Authority, Carried, Compaction, Control, CursorName, EntryMeta, Fence, Generation, Import, Index, Offset,
    OffsetAndEpoch, Position, RecordKind, RecoveryEpoch, ReplicatedMs, ResourceId, Suspended, WallMs,
};

const BAD_IMPORT: Rejection = Rejection::Import("");
const BAD_TIERING: Rejection = Rejection::Tiering("");
const BAD_COMPACTION: Rejection = Rejection::Compaction("");

/// The circumstances in which a leader decides about a request.
pub(super) struct Leader<'a> {
    /// The leader's log before the request.
    log: &'a [StoredEntry],
    low_water: Index,
    wall: WallMs,
    pub(super) now: ReplicatedMs,
    pub(super) generation: Generation,
    pub(super) sessions_max: usize,
    pub(super) limits_session_share: bool,
}

impl Leader<'_> {
    /// Returns the entries that hold records at or after `offset`.
    fn records_from(&self, offset: Offset) -> impl Iterator<Item = &EntryMeta> {
        let entries = self.log.iter().map(|entry| &entry.meta);
        entries.filter(move |entry| entry.kind == RecordKind::Data && entry.offsets().end > offset)
    }
}

/// The responses to a request that the rules allow.
#[derive(Debug, Default)]
pub(super) struct AllowedResponses {
    /// If there is any such reason, the request must be rejected.
    objections: Vec<Rejection>,
    /// The reasons for which a leader may reject the request, depending on what it remembers or estimates.
    tolerated: Vec<Rejection>,
    /// The response to the first attempt, if the request is a retry.
    pub(super) original: Option<Receipt>,
}

impl AllowedResponses {
    pub(super) fn reject_if(&mut self, condition: bool, reason: Rejection) {
        self.objections.extend(condition.then_some(reason));
    }

    pub(super) fn tolerate_if(&mut self, condition: bool, reason: Rejection) {
        self.tolerated.extend(condition.then_some(reason));
    }

    /// Whether the request may get this rejection. Texts and waiting times are not compared.
    fn allows(&self, rejection: Rejection) -> bool {
        let reason = match rejection {
            Rejection::NotLeader { .. } | Rejection::Busy | Rejection::Transferring => return true,
            Rejection::Import(_) => BAD_IMPORT,
            Rejection::Compaction(_) => BAD_COMPACTION,
            Rejection::Tiering(_) => BAD_TIERING,
            Rejection::SessionsFull { .. } => Rejection::SessionsFull { until_ms: 0 },
            other => other,
        };
        self.objections.contains(&reason) || self.tolerated.contains(&reason)
    }
}

/// The state at the end of a log.
#[derive(Clone, Debug, Default)]
pub(super) struct Rules {
    last: Position,
    state: Model,
    sessions: SessionModel,
    /// The highest fencing token of each resource that has appended.
    tokens: BTreeMap<ResourceId, u64>,
    /// The newest carried entry.
    last_carried: Option<(Index, Carried)>,
    /// The first entry that no log start has released.
    first_retained: Index,
}

impl Rules {
    /// Makes this the state at the end of `log`. It continues from the previous state if `log` extends that.
    fn follow(&mut self, log: &[StoredEntry]) {
        let known = (self.last.index.0 as usize).checked_sub(1).and_then(|slot| log.get(slot));
        if known.is_none_or(|entry| entry.meta.position != self.last) {
            *self = Rules::default();
        }
        for StoredEntry { meta: entry, .. } in &log[self.last.index.0 as usize..] {
            self.last = entry.position;
            self.state.apply(entry);
            self.sessions.apply(entry, self.state.writer.is_some());
            self.tokens.extend(entry.fence.map(|fence| (fence.resource, fence.token)));
            match entry.control {
                Control::Carried(carried) => self.last_carried = Some((entry.position.index, carried)),
                Control::LogStart { index, .. } => self.first_retained = self.first_retained.max(index),
                _ => {}
            }
        }
    }

    fn newest_token(&self, resource: ResourceId) -> u64 {
        self.tokens.get(&resource).copied().unwrap_or(0)
    }

    /// An upper bound on the stored bytes of the records from `offset` on.
    fn record_bytes_from(&self, offset: Offset, leader: &Leader) -> u64 {
        let set = self.state.carried.filter(|set| offset < set.end);
        let records = leader.records_from(set.map_or(offset, |set| set.end));
        set.map_or(0, |set| set.bytes.get()) + records.map(|entry| u64::from(entry.record_bytes)).sum::<u64>()
    }

    /// Lists the objections to a proposal. Returns whether `admitted` has the effect that the proposal asks for.
    fn judge(
        &self,
        proposal: Proposal,
        admitted: Option<Admitted>,
        leader: &Leader,
        responses: &mut AllowedResponses,
    ) -> bool {
        let state = &self.state;
        let entry = if let Some(Admitted::New(entry)) = admitted { Some(entry) } else { None };
        let control = entry.map(|entry| entry.control);
        let is_part_of_restore =
            matches!(proposal, Proposal::Settings { .. } | Proposal::Compact { .. } | Proposal::Delete);
        responses.reject_if(state.is_restoring() && !is_part_of_restore, Rejection::Restoring);
        let has_effect = match proposal {
            Proposal::Append { batch, session, fence, expected_end, payload_crc, .. } => {
                if let Some(request) = session {
                    self.sessions.judge_append(request, batch, payload_crc, state.writer, leader, responses);
                }
                // A retry is never rejected as if it were new (invariant 21).
                if responses.original.is_none() {
                    self.judge_append(fence, expected_end, leader, responses);
                }
                entry.is_some_and(|entry| (entry.batch, entry.fence) == (batch, fence))
            }
            Proposal::OpenSession { key, terms } => {
                let victims =
                    self.sessions.judge_opening(key, terms, state.writer.is_some(), leader, responses);
                matches!(control, Some(Control::Session { key: opened, evicts, .. })
                    if opened == key && victims.contains(&evicts))
            }
            Proposal::CloseSession { key, session } => {
                let closes = self.sessions.closes(session, key, state.time);
                closes.is_none_or(|closes| control == closes.then_some(Control::SessionClose(session)))
            }
            Proposal::AcquireWriter { key, token: requested, .. } => {
                let newest = state.writer.unwrap_or(0);
                self.sessions.judge_acquisition(key, newest, leader, responses);
                let is_stale = responses.original.is_none() && requested.is_some_and(|token| token <= newest);
                responses.reject_if(is_stale, Rejection::TokenTooOld { newest });
                matches!(control, Some(Control::AcquireWriter { token, .. })
                    if token > newest && requested.is_none_or(|requested| requested == token))
            }
            Proposal::Trim { below, authority, .. } => {
                self.judge_authority(authority, responses);
                self.judge_position(below, responses);
                if below.offset > state.start {
                    self.judge_removal(below.offset, authority, leader.now, responses);
                }
                new_start(control) == (below.offset > state.start).then_some(below.offset)
            }
            Proposal::Compact { request, .. } => self.judge_compaction(request, control, leader, responses),
            Proposal::Offload { request, .. } => {
                let end = request.archived.end;
                self.judge_position(OffsetAndEpoch { offset: end, ..request.from }, responses);
                // The partition may have a state machine.
                responses.tolerated.push(BAD_TIERING);
                let is_new = end > state.local_start();
                let has_same_settings =
                    state.settings.is_some_and(|(version, _)| version == request.settings_version);
                let is_invalid = request.from.offset > state.local_start()
                    || state.carried.is_some()
                    || !has_same_settings;
                responses.reject_if(is_new && is_invalid, BAD_TIERING);
                let prefix = control.map(|control| match control {
                    Control::LogStart { offset, prefix, .. } => Some((offset, prefix.archived()?)),
                    _ => None,
                });
                prefix == is_new.then_some(Some((state.start, request.archived)))
            }
            Proposal::Expire(request) => {
                self.judge_position(request.before, responses);
                responses.tolerated.push(BAD_TIERING);
                let settings = state.settings();
                let may_expire = settings.suspended == Suspended::Nothing
                    && state.settings.is_some_and(|(version, _)| version == request.settings_version)
                    && settings.retention_age_ms.or(settings.retention_bytes).is_some();
                let limit = request.before.offset.min(state.local_start());
                new_start(control).is_none_or(|start| may_expire && start > state.start && start <= limit)
            }
            Proposal::Seal { authority } => {
                self.judge_authority(authority, responses);
                control == state.sealed.is_none().then_some(Control::Seal)
            }
            Proposal::ClearAlarm { seen } => {
                if let Some(alarm) = state.alarm {
                    responses.reject_if(
                        alarm.recovery_epoch > seen,
                        Rejection::Diverged { end: alarm.first_offset },
                    );
                }
                control == state.alarm.map(|_| Control::ClearAlarm)
            }
            Proposal::Delete => control == Some(Control::Delete),
            Proposal::Settings { version, settings } => {
                let is_newer = state.settings.is_none_or(|(current, _)| current < version);
                control == is_newer.then_some(Control::Settings { version, settings })
            }
            Proposal::Cursor { name, at, expiry_ms, authority } => {
                let (offset, token) = self.judge_cursor(name, at, authority, leader.now, responses);
                self.has_cursor_after(
                    entry,
                    name,
                    offset.map(|offset| (offset, token)),
                    expiry_ms,
                    leader.now,
                )
            }
        };
        match (responses.original, admitted) {
            // The response to the opening of a session has only a position.
            (Some(original), Some(Admitted::Existing(receipt))) => match proposal {
                Proposal::OpenSession { .. } => receipt.position == original.position,
                _ => receipt == original,
            },
            (Some(_), _) => false,
            (None, _) => has_effect,
        }
    }

    /// Judges new records against the seal, the fences, the expected end and the quota (invariants 30, 43, 44, 46).
    fn judge_append(
        &self,
        fence: Option<Fence>,
        expected_end: Option<OffsetAndEpoch>,
        leader: &Leader,
        responses: &mut AllowedResponses,
    ) {
        let state = &self.state;
        responses.objections.extend(state.sealed.map(|end| Rejection::Sealed { end }));
        match (fence, state.writer) {
            (Some(fence), _) => self.judge_fence(fence, responses),
            (None, Some(newest)) => responses.reject_if(true, Rejection::TokenTooOld { newest }),
            (None, None) => responses.reject_if(state.settings().require_fence, Rejection::FenceRequired),
        }
        if let Some(expected) = expected_end {
            self.judge_lineage(expected, responses);
            responses.reject_if(expected.offset != state.end, Rejection::Mismatch { end: state.end });
        }
        if let Some(quota) = state.settings().quota_bytes.map(u64::from) {
            let is_reached = self.record_bytes_from(state.start, leader) >= quota;
            responses.tolerate_if(is_reached, Rejection::QuotaExceeded { quota });
        }
    }

    /// Judges whether a fence is current (invariants 13 and 44).
    fn judge_fence(&self, fence: Fence, responses: &mut AllowedResponses) {
        if let Some(newest) = self.state.writer {
            responses.reject_if(fence != Fence::writer(newest), Rejection::TokenTooOld { newest });
            responses.reject_if(self.state.is_writer_restored, Rejection::FenceRequired);
        } else {
            let newest = self.newest_token(fence.resource);
            responses.reject_if(fence.token < newest, Rejection::TokenTooOld { newest });
            responses.reject_if(fence.resource == ResourceId::WRITER, Rejection::FenceRequired);
        }
    }

    /// Judges the authority for a trim or a seal (invariant 44).
    fn judge_authority(&self, authority: Authority, responses: &mut AllowedResponses) {
        let has_writer = self.state.writer.is_some();
        let requires_fence = self.state.settings().require_fence;
        match authority {
            Authority::None => responses.reject_if(has_writer || requires_fence, Rejection::FenceRequired),
            Authority::Fence(fence) => {
                self.judge_fence(fence, responses);
                // Only a token with which somebody has appended has fenced the earlier writers of the records.
                let is_foreign = !has_writer && fence.token != self.newest_token(fence.resource);
                let has_records = self.state.end > Offset::ZERO;
                responses.reject_if(requires_fence && has_records && is_foreign, Rejection::FenceRequired);
            }
            Authority::Force | Authority::Admin => {}
        }
    }

    /// Judges whether a position has diverged: the log has no entry of its recovery epoch, or a later recovery epoch
    /// began below its offset.
    fn judge_lineage(&self, at: OffsetAndEpoch, responses: &mut AllowedResponses) {
        let Some(epoch) = at.recovery_epoch else { return };
        let epochs = &self.state.recovery_epochs;
        if epoch != RecoveryEpoch(0) && epochs.iter().all(|(known, _)| *known != epoch) {
            let has_diverged = at.offset > Offset::ZERO || epoch > self.state.recovery_epoch();
            responses.reject_if(has_diverged, Rejection::Diverged { end: Offset::ZERO });
        } else if let Some(&(_, end)) = epochs.iter().find(|(later, _)| *later > epoch) {
            responses.reject_if(end < at.offset, Rejection::Diverged { end });
        }
    }

    fn judge_position(&self, at: OffsetAndEpoch, responses: &mut AllowedResponses) {
        self.judge_lineage(at, responses);
        responses.reject_if(at.offset > self.state.end, Rejection::BeyondEnd { end: self.state.end });
    }

    /// Judges the removal of the records below `end`. Only an admin may pass a cursor, and only that of a backup
    /// (invariants 42 and 55).
    fn judge_removal(
        &self,
        end: Offset,
        authority: Authority,
        now: ReplicatedMs,
        responses: &mut AllowedResponses,
    ) {
        for (&name, cursor) in self.state.cursors_at(now) {
            let may_pass = authority == Authority::Admin && name.is_for_backup();
            let offset = cursor.offset;
            responses.reject_if(offset < end && !may_pass, Rejection::HeldByCursor { name, offset });
        }
    }

    /// Judges a change of a cursor (invariants 42 and 44). Returns the offset and the token that the cursor gets.
    fn judge_cursor(
        &self,
        name: CursorName,
        at: Option<OffsetAndEpoch>,
        authority: Authority,
        now: ReplicatedMs,
        responses: &mut AllowedResponses,
    ) -> (Option<Offset>, u64) {
        let start = self.state.start;
        // The cursor of a backup is moved up to the start, instead of being rejected.
        let at = at.map(|at| if name.is_for_backup() && at.offset < start { start.into() } else { at });
        if let Some(at) = at {
            self.judge_position(at, responses);
            responses.reject_if(at.offset < start, Rejection::BelowStart { start });
        }
        let current = self.state.cursors_at(now).find(|(other, _)| **other == name);
        let mut token = current.map_or(0, |(_, cursor)| cursor.token);
        match authority {
            Authority::None => responses.reject_if(token > 0, Rejection::FenceRequired),
            Authority::Fence(fence) => {
                if fence.resource == ResourceId::WRITER || self.newest_token(fence.resource) > 0 {
                    self.judge_fence(fence, responses);
                }
                responses.reject_if(fence.token < token, Rejection::TokenTooOld { newest: token });
                token = fence.token;
            }
            Authority::Force | Authority::Admin => {}
        }
        (at.map(|at| at.offset), token)
    }

    /// Whether a cursor has this offset and token after `entry`, and lives for `expiry_ms` or up to an eighth longer.
    fn has_cursor_after(
        &self,
        entry: Option<EntryMeta>,
        name: CursorName,
        expected: Option<(Offset, u64)>,
        expiry_ms: u64,
        now: ReplicatedMs,
    ) -> bool {
        let mut state = self.state.clone();
        entry.iter().for_each(|entry| state.apply(entry));
        let cursor = state.cursors_at(now).find(|(other, _)| **other == name).map(|(_, cursor)| cursor);
        let expiry_times = match expiry_ms {
            0 => u64::MAX..=u64::MAX,
            _ => now.0 + expiry_ms..=now.0 + expiry_ms + expiry_ms / 8,
        };
        cursor.map(|cursor| (cursor.offset, cursor.token)) == expected
            && cursor.is_none_or(|cursor| expiry_times.contains(&cursor.expires_at_ms))
    }

    /// Judges the end of a compaction cycle (invariant 55). Returns whether the new carried set, if any, is complete. A
    /// leader may always let a cycle fail.
    fn judge_compaction(
        &self,
        request: Compaction,
        control: Option<Control>,
        leader: &Leader,
        responses: &mut AllowedResponses,
    ) -> bool {
        let state = &self.state;
        responses.tolerated.extend([BAD_COMPACTION, Rejection::BelowStart { start: state.start }]);
        let last_carried = self.last_carried.filter(|(_, carried)| carried.cycle.number == request.cycle);
        if last_carried.is_some_and(|(index, _)| state.carried.is_some_and(|set| set.last == index)) {
            return control.is_none(); // the cycle has already ended
        }
        self.judge_position(request.end, responses);
        self.judge_removal(request.end.offset, Authority::None, leader.now, responses);
        let has_same_settings = state.settings.is_some_and(|(version, settings)| {
            version == request.settings_version && settings.suspended == Suspended::Nothing
        });
        responses.reject_if(!has_same_settings && !state.is_restoring(), BAD_COMPACTION);
        responses.reject_if(state.archived.is_some(), BAD_COMPACTION);
        responses.reject_if(state.carried.is_some_and(|set| set.last != request.replaces), BAD_COMPACTION);
        let Some(Control::LogStart { offset, prefix: tidelog_types::Prefix::Carried(set), .. }) = control
        else {
            return false;
        };
        let mut covered_to = offset;
        for entry in &leader.log[set.first.prev().0 as usize..set.last.0 as usize] {
            if let Control::Carried(Carried { offsets, cycle, .. }) = entry.meta.control {
                if cycle.number != request.cycle || offsets.start > covered_to {
                    return false;
                }
                covered_to = offsets.end;
            }
        }
        (covered_to, set.end) == (request.end.offset, request.end.offset)
    }

    /// Lists the objections to a carried entry. The entries of a cycle leave no gap (invariant 55).
    fn judge_carried(&self, carried: Carried, leader: &Leader, responses: &mut AllowedResponses) {
        let end = self.state.end;
        responses.tolerated.push(BAD_COMPACTION);
        responses.reject_if(carried.offsets.end.max(carried.cycle.end) > end, Rejection::BeyondEnd { end });
        if let Some((index, last)) = self.last_carried
            && index >= self.first_retained.max(leader.low_water)
            && last.cycle.number == carried.cycle.number
            && last.offsets.end < carried.offsets.end
        {
            responses.reject_if(carried.offsets.start != last.offsets.end, BAD_COMPACTION);
        }
    }

    /// Lists the objections to an entry of a backup (invariants 37, 40 and 64). Returns whether it needs a new entry.
    fn judge_import(&self, entry: &EntryMeta, leader: &Leader, responses: &mut AllowedResponses) -> bool {
        let Model { start, end, imported, .. } = self.state;
        responses.reject_if(!self.state.is_restoring(), BAD_IMPORT);
        if entry.offset < end && entry.offsets().end <= end {
            return false;
        }
        responses.reject_if(entry.offset != end, Rejection::Mismatch { end });
        if entry.batch.count > 0 {
            let passes_missing_chunk =
                imported.received < imported.chunks && entry.offsets().end > imported.end;
            responses.reject_if(self.state.sealed.is_some() || passes_missing_chunk, BAD_IMPORT);
        }
        let (is_valid, is_new) = match entry.control {
            Control::None if entry.kind == RecordKind::Data => (
                (self.state.time.0..=leader.wall.0 + Import::AHEAD_MS_MAX).contains(&entry.timestamp.0),
                true,
            ),
            Control::Import(Import::Gap { .. }) => (start == end, true),
            Control::Import(Import::SnapshotStart { end: snapshot_end, chunks }) => {
                let is_known =
                    (imported.end, imported.chunks, imported.received) == (snapshot_end, chunks, 0);
                (is_known || end == Offset::ZERO && imported.chunks == 0, !is_known)
            }
            Control::Import(Import::SnapshotChunk { number }) => {
                responses.reject_if(number > imported.received, Rejection::Mismatch { end });
                let is_known = number < imported.received;
                (is_known || end == imported.end && number < imported.chunks, !is_known)
            }
            Control::Import(Import::Token(Fence { resource: ResourceId::WRITER, token })) => {
                (true, Some(token) > self.state.writer)
            }
            Control::Import(Import::Token(fence)) => (true, fence.token > self.newest_token(fence.resource)),
            Control::Seal => (true, self.state.sealed.is_none()),
            _ => (false, false),
        };
        responses.reject_if(!is_valid, BAD_IMPORT);
        is_new
    }

    /// Whether the log's settings let retention remove the records below `offset` (invariant 42).
    fn may_expire(&self, offset: Offset, leader: &Leader) -> bool {
        let settings = self.state.settings();
        let removed = leader.records_from(self.state.start).take_while(|entry| entry.offset < offset);
        let Some(newest) = removed.last().filter(|_| offset > self.state.start) else { return true };
        let is_old =
            settings.retention_age_ms.is_some_and(|age| newest.timestamp.0 + age.get() <= leader.now.0);
        let is_excess = settings
            .retention_bytes
            .is_some_and(|bytes| self.record_bytes_from(offset, leader) >= bytes.get());
        settings.suspended == Suspended::Nothing
            && (is_old || is_excess)
            && self.state.cursors_at(leader.now).all(|(_, cursor)| cursor.offset >= offset)
    }
}

/// Returns the start offset that an entry with this content sets.
fn new_start(control: Option<Control>) -> Option<Offset> {
    if let Some(Control::LogStart { offset, .. }) = control { Some(offset) } else { None }
}

/// The checks against the model. A leader's decision is checked before its entry reaches the disk.
impl World {
    /// Returns the state at the end of the log of node `id`, if that node leads.
    fn rules_of(&mut self, id: u64) -> Option<(&Rules, Leader<'_>, &str)> {
        let clock = self.clock(id);
        let node = self.nodes.get_mut(&id)?;
        let replica = node.replica.as_mut()?;
        let leader = Leader {
            log: node.disk.log(),
            now: replica.leading()?.replicated_time(clock),
            low_water: replica.watermarks().low_water,
            wall: clock.wall,
            generation: replica.generation(),
            sessions_max: self.sessions_max.into(),
            limits_session_share: self.limits_session_share,
        };
        self.rules.follow(leader.log);
        Some((&self.rules, leader, &self.event))
    }

    /// Checks the response of node `id` to a proposal.
    pub(super) fn check_admission(
        &mut self,
        id: u64,
        proposal: Proposal,
        result: Result<Admitted, Rejection>,
    ) {
        let Some((rules, leader, event)) = self.rules_of(id) else { return };
        let mut responses = AllowedResponses::default();
        let has_effect = rules.judge(proposal, result.ok(), &leader, &mut responses);
        let is_allowed = match result {
            Ok(_) => responses.objections.is_empty() && has_effect,
            Err(rejection) => responses.allows(rejection),
        };
        assert!(
            is_allowed,
            "{event}: node {id} answers {proposal:?}\nwith {result:?},\nagainst {responses:?}"
        );
    }

    /// Checks the response of node `id` to an entry from a backup or from a compaction cycle.
    pub(super) fn check_import(
        &mut self,
        id: u64,
        entry: &EntryMeta,
        result: Result<Option<EntryMeta>, Rejection>,
    ) {
        let Some((rules, leader, event)) = self.rules_of(id) else { return };
        let mut responses = AllowedResponses::default();
        let has_effect = if let Control::Carried(carried) = entry.control {
            rules.judge_carried(carried, &leader, &mut responses);
            true
        } else {
            let is_new = rules.judge_import(entry, &leader, &mut responses);
            let content = |entry: EntryMeta| {
                let timestamp = (entry.kind == RecordKind::Data).then_some(entry.timestamp);
                (entry.offsets(), entry.control, timestamp)
            };
            result.ok().flatten().map(content) == is_new.then(|| content(*entry))
        };
        let is_allowed = match result {
            Ok(_) => responses.objections.is_empty() && has_effect,
            Err(rejection) => responses.allows(rejection),
        };
        assert!(
            is_allowed,
            "{event}: node {id} answers the import of {entry:?}\nwith {result:?},\nagainst {responses:?}"
        );
    }

    /// Checks that the replica on node `id` has the open sessions and the fencing tokens that its log defines, so that
    /// it would decide correctly as a leader (invariants 12 and 13).
    pub(super) fn check_session_table(&mut self, id: u64) {
        let node = &self.nodes[&id];
        let Some(log) = node.replica.as_ref().map(|replica| replica.log()) else { return };
        // After a snapshot point, the table may be that of an entry that has not arrived yet.
        let covered_to = node.disk.covered_to;
        if log.unknown_from(Index(1)).is_some()
            || log.last().index < covered_to
            || self
                .checker
                .committed_entry(covered_to)
                .is_some_and(|entry| node.disk.entry(covered_to) != Some(entry))
        {
            return;
        }
        self.rules.follow(node.disk.log());
        let Rules { state, sessions, tokens, .. } = &self.rules;
        for request in sessions.next_requests(state.time) {
            assert!(
                log.is_next_in_session(request),
                "invariant 12, {}: node {id} does not expect {request:?}",
                self.event
            );
        }
        for (resource, token) in tokens.iter().filter(|(resource, _)| **resource != ResourceId::WRITER) {
            assert_eq!(
                log.newest_token(*resource),
                *token,
                "invariant 13, {}: the token on node {id}",
                self.event
            );
        }
    }

    /// Checks the log start that the retention on node `id` has proposed.
    pub(super) fn check_retention(&mut self, id: u64, entry: &EntryMeta) {
        let Some((rules, leader, event)) = self.rules_of(id) else { return };
        assert!(
            new_start(Some(entry.control)).is_some_and(|offset| rules.may_expire(offset, &leader)),
            "invariant 42, {event}: the retention on node {id} proposes {entry:?}\nafter {:?}",
            rules.state
        );
    }
}
