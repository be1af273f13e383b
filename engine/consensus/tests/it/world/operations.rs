//! The operations that clients and operators request from a replica.
//!
//! `id` is always the node that gets the request. A result of `None` means that this node has no running replica.

use super::disk::StoredEntry;
use super::request::{Outcome, PendingRejection, Waiter};
use super::show::show_transfer_error;
use super::{ELECTION_TIMEOUT, World};
use core::num::NonZeroU64;
use tidelog_consensus::{
    Admitted, ChangeRejected, Effects, Input, MembershipChange, Proposal, Receipt, RecoveryRejected,
    Rejection, RoundKind, TransferError,
};
use tidelog_types::{
    Authority, BatchHead, Fence, Index, LogSettings, NodeId, Position, SessionKey, SessionRef,
};

/// Returns the checksum of a payload.
pub fn payload_crc(payload: &str) -> u32 {
    payload.bytes().fold(7, |sum: u32, byte| sum.wrapping_mul(31) ^ u32::from(byte))
}

impl World {
    /// Asks a leader to change the membership. The change is based on the leader's current configuration, unless
    /// `expected_index` names the entry of another configuration.
    pub fn change_membership(
        &mut self,
        id: u64,
        expected_index: Option<Index>,
        voters: &[u64],
        learners: &[u64],
    ) -> Option<Result<Position, ChangeRejected>> {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let expected_index =
            expected_index.unwrap_or(self.node(id).replica.as_ref()?.log().configured_at().index);
        let change = MembershipChange {
            expected_index,
            voters: nodes(voters),
            learners: nodes(learners),
            joined_nodes: Vec::new(),
            always_append: false,
        };
        self.input(id, &[], |replica, clock, effects| {
            replica.propose_members(clock, &change, Ok(()), effects)
        })
    }

    /// Recovers the partition on node `id` after a lost quorum, as an operator does after inspecting the node's log.
    pub fn recover_alone(
        &mut self,
        id: u64,
        prepared_generation: u64,
        retained_nodes: &[u64],
    ) -> Option<Result<Position, RecoveryRejected>> {
        let replica = self.node(id).replica.as_ref()?;
        let last_retained =
            replica.durability().recoverable_end(replica.environment()).unwrap_or(replica.log().last());
        let prepared_generation = tidelog_types::Generation(prepared_generation);
        self.node_mut(id).witness.recovery_generation = Some(prepared_generation.plus_recovery_epochs(1));
        let retained_nodes: Vec<NodeId> = retained_nodes.iter().copied().map(NodeId).collect();
        self.input(id, &[], |replica, clock, effects| {
            replica.recover_as_sole_voter(clock, last_retained, prepared_generation, &retained_nodes, effects)
        })
    }

    /// Prepares node `id` for a forced recovery on node `recovering_node`.
    pub fn prepare_recovery(
        &mut self,
        id: u64,
        generation: u64,
        recovering_node: u64,
    ) -> Option<Result<bool, RecoveryRejected>> {
        let generation = tidelog_types::Generation(generation);
        let recovering_node = NodeId(recovering_node);
        self.checker.allow_recovery_epoch(generation.plus_recovery_epochs(1).recovery_epoch());
        self.input(id, &[], |replica, clock, effects| {
            replica.prepare_recovery(clock, generation, recovering_node, effects)
        })
    }

    /// Confirms, as an operator would, that node `id`'s replica is no longer a member of the partition.
    pub fn forget(&mut self, id: u64) -> Option<bool> {
        self.input(id, &[], |replica, clock, effects| replica.confirm_removal(clock, effects))
    }

    /// Proposes an append of `payload`, or the opening of a client session if `key` is set. The payload also serves as
    /// the request's name in `outcomes`.
    pub fn propose(
        &mut self,
        id: u64,
        payload: &str,
        session: Option<SessionRef>,
        key: Option<SessionKey>,
    ) -> Option<Result<Admitted, Rejection>> {
        self.propose_as(id, payload, payload, session, key)
    }

    /// Proposes under a separate request name, for a payload that other requests may also have.
    pub fn propose_as(
        &mut self,
        id: u64,
        name: &str,
        payload: &str,
        session: Option<SessionRef>,
        key: Option<SessionKey>,
    ) -> Option<Result<Admitted, Rejection>> {
        let payload_crc = payload_crc(payload);
        let (fence, expected_end) = std::mem::take(&mut self.next_conditions);
        let batch = BatchHead::framed(1);
        let proposal = match key {
            Some(key) => Proposal::OpenSession { key, terms: Default::default() },
            None => Proposal::Append { batch, session, fence, expected_end, record_bytes: 128, payload_crc },
        };
        self.submit(id, name, payload, proposal)
    }

    /// Submits any proposal under a request name. An entry whose content the replica does not generate itself gets
    /// `payload`.
    pub fn submit(
        &mut self,
        id: u64,
        name: &str,
        payload: &str,
        proposal: Proposal,
    ) -> Option<Result<Admitted, Rejection>> {
        let (session, fence, expected_end) = match proposal {
            Proposal::Append { session, fence, expected_end, .. } => (session, fence, expected_end),
            Proposal::Trim { authority: Authority::Fence(fence), .. }
            | Proposal::Seal { authority: Authority::Fence(fence) } => (None, Some(fence), None),
            _ => (None, None, None),
        };
        let clock = self.clock(id);
        let mut effects = Effects::default();
        let replica = self.nodes.get_mut(&id)?.replica.as_mut()?;
        replica.limit_sessions(self.sessions_max);
        replica.limit_session_share(self.limits_session_share);
        let result = replica.propose(clock, proposal, &mut effects);
        self.check_admission(id, proposal, result);
        let replica = self.nodes.get_mut(&id)?.replica.as_mut()?;
        let mut new_entries = Vec::new();
        match result {
            Ok(admitted) => {
                let Receipt { position, offset, count, .. } = admitted.receipt();
                if let Admitted::New(meta) = admitted {
                    assert!(
                        expected_end.is_none_or(|expected_end| expected_end.offset == offset),
                        "expected {expected_end:?}, but appended {meta:?}"
                    );
                    new_entries.push(StoredEntry::new(meta, payload));
                } else if session.is_some() {
                    let original = self.checker.entry(position).meta;
                    assert_eq!(
                        (original.offset, original.batch.count),
                        (offset, count),
                        "{}: {original:?}",
                        self.event
                    );
                }
                let is_committed = replica.watermarks().high_water >= position.index;
                let index = position.index;
                let generation = position.generation;
                let is_retained = index >= replica.watermarks().low_water;
                let node = self.nodes.get_mut(&id).unwrap();
                if is_committed {
                    assert!(generation.0 > 0, "node {id} has forgotten the generation of entry {index}");
                    if is_retained {
                        let entry = node.disk.entry(index).unwrap().clone();
                        self.checker.on_acked(index, &entry);
                    }
                    self.outcomes.insert(name.into(), Outcome::Acked(index));
                } else {
                    self.outcomes.insert(name.into(), Outcome::Waiting);
                    node.waiters.push(Waiter { index, generation, request: name.into() });
                }
            }
            Err(rejected) if rejected.needs_confirmation() => {
                // A rejection that is based on the log is reported only once that part of the log can no longer change.
                self.last_rejection_id += 1;
                let request_id = self.last_rejection_id;
                let last_index = replica.watermarks().last;
                let outcome = match replica.request_round(clock, RoundKind::LogEnd, request_id, &mut effects)
                {
                    Ok(()) => Outcome::Waiting,
                    Err(reason) => Outcome::Rejected(reason.into()),
                };
                if outcome == Outcome::Waiting {
                    let name = name.into();
                    let payload = payload.into();
                    let rejection = PendingRejection {
                        name,
                        payload,
                        proposal,
                        session,
                        fence,
                        reason: rejected,
                        last_index,
                    };
                    self.pending_rejections.insert((id, request_id), rejection);
                }
                self.outcomes.insert(name.into(), outcome);
            }
            Err(rejected) => {
                if rejected == Rejection::Transferring && replica.is_leader() {
                    let now = clock.now;
                    let (generation, since) =
                        *self.blocked_by_transfer.entry(id).or_insert((replica.generation(), now));
                    assert!(
                        generation != replica.generation() || now.since(since) < ELECTION_TIMEOUT,
                        "invariant 28, {}: leader {id} rejects appends for longer than an election timeout",
                        self.event
                    );
                }
                self.outcomes.insert(name.into(), Outcome::Rejected(rejected));
            }
        }
        self.apply_effects(id, &new_entries, effects);
        Some(result)
    }

    /// Proposes a request named `probe` on the leader `id`: a record, after removing whatever would reject it, or new
    /// settings if the log is sealed.
    pub(super) fn probe(&mut self, id: u64) {
        let state = self.replica(id).log().newest_state();
        let (settings, is_sealed, has_writer) =
            (state.settings(), state.sealed().is_some(), state.writer().is_some());
        if is_sealed || settings.require_fence || settings.quota_bytes.is_some() {
            let version = state.settings_version().map_or(1, |version| version + 1);
            let settings = LogSettings { require_fence: false, quota_bytes: None, ..settings };
            self.submit(
                id,
                if is_sealed { "probe" } else { "settings" },
                "",
                Proposal::Settings { version, settings },
            );
        }
        if is_sealed {
            return;
        }
        if has_writer {
            let key = SessionKey(u128::MAX - u128::from(self.replica(id).watermarks().last.0));
            self.submit(id, "acquire", "", Proposal::AcquireWriter { key, token: None, window: 0 });
            let writer =
                self.node(id).replica.as_ref().and_then(|replica| replica.log().newest_state().writer());
            self.next_conditions = (writer.map(Fence::writer), None);
        }
        self.propose(id, "probe", None, None);
    }

    /// Takes a snapshot on node `id` up to `covered_index`. Returns false if the state as of that index is no longer
    /// known, or if the replica rejects the snapshot.
    pub fn snapshot(&mut self, id: u64, covered_index: Index) -> bool {
        let replica = self.replica(id);
        let Some(meta) = replica.snapshot_meta_at(covered_index) else { return false };
        if !replica.durability().accepts_snapshot(meta.position()) {
            return false;
        }
        self.node_mut(id).disk.store_snapshot(&meta);
        self.input(id, &[], |replica, clock, effects| {
            replica.handle(clock, Input::SnapshotTaken(meta.position()), effects)
        });
        true
    }

    /// Raises the low-water mark of node `id`.
    pub fn raise_low_water(&mut self, id: u64, first: Index) {
        self.input(id, &[], |replica, clock, effects| {
            replica.handle(clock, Input::RaiseLowWater(first), effects)
        });
    }

    /// Proposes new retention limits on node `id`. 0 means no limit.
    pub fn set_retention(&mut self, id: u64, age_ms: u64, bytes: u64) {
        let Some(replica) = &self.node(id).replica else { return };
        let version = replica.log().newest_state().settings_version().map_or(1, |version| version + 1);
        let retention_age_ms = NonZeroU64::new(age_ms);
        let retention_bytes = NonZeroU64::new(bytes);
        let settings = LogSettings { retention_age_ms, retention_bytes, ..LogSettings::default() };
        self.submit(id, "settings", "", Proposal::Settings { version, settings });
    }

    /// Applies the log's retention limits on node `id`.
    pub fn apply_retention(&mut self, id: u64) -> bool {
        let clock = self.clock(id);
        let mut effects = Effects::default();
        let Some(replica) = &mut self.node_mut(id).replica else { return false };
        let log_start = replica.apply_retention(clock, Index::ZERO, &mut effects);
        log_start.iter().for_each(|entry| self.check_retention(id, entry));
        self.apply_effects(id, &[], effects);
        log_start.is_some()
    }

    /// Asks node `id` to transfer its leadership.
    pub fn transfer(&mut self, id: u64, to: Option<u64>) -> Option<Result<NodeId, TransferError>> {
        let result = self.input(id, &[], |replica, clock, effects| {
            replica.transfer(clock, tidelog_consensus::TransferCause::Requested, to.map(NodeId), effects)
        })?;
        self.transfer_outcome = match &result {
            Ok(to) => format!("to {to}"),
            Err(reason) => format!("rejected {}", show_transfer_error(reason)),
        };
        Some(result)
    }

    /// Starts a linearizable read that only a leader serves. It must reflect every entry acknowledged so far.
    pub fn read(&mut self, id: u64, request: u64) -> Option<Result<(), Rejection>> {
        let min_index = self.checker.acked_index();
        self.reads.insert(request, (min_index, None));
        self.witness_read(id, request);
        let result = self
            .input(id, &[], |replica, clock, effects| {
                // In this simulation, a shard heartbeat's number is the time at which it is sent.
                replica.environment_mut().next_shard_heartbeat = clock.now.0 + 1;
                replica.request_round(clock, RoundKind::LeaderRead, request, effects).map_err(Rejection::from)
            })
            .unwrap_or(Err(Rejection::Busy));
        if result.is_err() {
            self.reads.remove(&request);
        }
        Some(result)
    }

    /// Starts a linearizable read at node `id`, whether it is the leader or not.
    pub fn read_anywhere(&mut self, id: u64, request: u64) -> Option<Result<(), Rejection>> {
        if self.node(id).replica.as_ref().is_none_or(|replica| replica.is_leader()) {
            return self.read(id, request);
        }
        self.reads.insert(request, (self.checker.acked_index(), None));
        let result = self.input(id, &[], |replica, clock, effects| {
            replica.request_round(clock, RoundKind::FollowerRead, request, effects).map_err(Rejection::from)
        });
        if !matches!(result, Some(Ok(()))) {
            self.reads.remove(&request);
        }
        result
    }
}
