//! Requests of clients and operators to a replica.

use super::disk::Stored;
use super::request::{Outcome, Refusal, Waiter};
use super::show::show_no_transfer;
use super::{ELECTION, World};
use core::num::NonZeroU64;
use tidelog_consensus::{
    Admitted, Change, ChangeRefused, Effects, Input, NoRecovery, NoTransfer, Proposal, Receipt, Refused,
    Replica, RoundKind,
};
use tidelog_types::{BatchHead, Index, LogSettings, NodeId, Position, SessionKey, SessionRef};

impl World {
    /// Asks a leader to change the members. The change follows the leader's current configuration, unless `expect`
    /// names another.
    pub fn change(
        &mut self,
        id: u64,
        expect: Option<Index>,
        voters: &[u64],
        learners: &[u64],
    ) -> Option<Result<Position, ChangeRefused>> {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let expect = expect.unwrap_or(self.node(id).replica.as_ref()?.log().configured_at().index);
        let change = Change {
            expect,
            voters: nodes(voters),
            learners: nodes(learners),
            joined_nodes: Vec::new(),
            renews: false,
        };
        self.input(id, &[], |replica, clock, effects| {
            replica.propose_members(clock, &change, Ok(()), effects)
        })
    }

    /// Recovers the partition on node `id`, as an operator does after inspecting its log.
    pub fn recover_alone(
        &mut self,
        id: u64,
        prepared: u64,
        kept: &[u64],
    ) -> Option<Result<Position, NoRecovery>> {
        let replica = self.node(id).replica.as_ref()?;
        let end = replica.recoverable_end().unwrap_or(replica.log().last());
        let prepared = tidelog_types::Generation(prepared);
        let kept: Vec<NodeId> = kept.iter().copied().map(NodeId).collect();
        self.input(id, &[], |replica, clock, effects| {
            replica.recover_alone(clock, end, prepared, &kept, effects)
        })
    }

    /// Prepares node `id` for a recovery on node `chosen`.
    pub fn prepare_recovery(
        &mut self,
        id: u64,
        generation: u64,
        chosen: u64,
    ) -> Option<Result<bool, NoRecovery>> {
        let (generation, chosen) = (tidelog_types::Generation(generation), NodeId(chosen));
        self.input(id, &[], |replica, clock, effects| {
            replica.prepare_recovery(clock, generation, chosen, effects)
        })
    }

    /// An operator confirms that the partition does not have node `id`'s replica any more.
    pub fn forget(&mut self, id: u64) -> Option<bool> {
        self.input(id, &[], |replica, clock, effects| replica.forget(clock, effects))
    }

    pub fn propose(
        &mut self,
        id: u64,
        payload: &str,
        session: Option<SessionRef>,
        key: Option<SessionKey>,
    ) -> Option<Result<Admitted, Refused>> {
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
    ) -> Option<Result<Admitted, Refused>> {
        let payload_crc = payload.bytes().fold(7, |sum: u32, byte| sum.wrapping_mul(31) ^ u32::from(byte));
        let (fence, expect) = std::mem::take(&mut self.conditions);
        let batch = BatchHead::framed(1);
        let proposal = match key {
            Some(key) => Proposal::OpenSession { key, terms: Default::default() },
            None => Proposal::Append { batch, session, fence, expect, record_bytes: 128, payload_crc },
        };
        self.submit(id, name, payload, proposal)
    }

    /// Proposes anything under a request name. An entry that the replica does not make itself gets `payload`.
    pub fn submit(
        &mut self,
        id: u64,
        name: &str,
        payload: &str,
        proposal: Proposal,
    ) -> Option<Result<Admitted, Refused>> {
        let (session, fence, expect) = match proposal {
            Proposal::Append { session, fence, expect, .. } => (session, fence, expect),
            _ => (None, None, None),
        };
        let clock = self.clock(id);
        let mut effects = Effects::default();
        let replica = self.nodes.get_mut(&id)?.replica.as_mut()?;
        let result = replica.propose(clock, proposal, &mut effects);
        let mut made = Vec::new();
        match result {
            Ok(admitted) => {
                let Receipt { position, offset, count, .. } = admitted.receipt();
                if let Admitted::New(meta) = admitted {
                    assert!(
                        expect.is_none_or(|expect| expect.offset == offset),
                        "{expect:?}, and it is {meta:?}"
                    );
                    made.push(Stored::plain(meta, payload));
                } else if session.is_some() {
                    let first = self.checker.entry(position).meta;
                    assert_eq!(
                        (first.offset, first.batch.count),
                        (offset, count),
                        "{}: {first:?}",
                        self.event
                    );
                }
                let committed = replica.marks().high_water >= position.index;
                let (at, generation) = (position.index, position.generation);
                let is_kept = at >= replica.marks().low_water;
                let node = self.nodes.get_mut(&id).unwrap();
                if committed {
                    assert!(generation.0 > 0, "node {id} has forgotten the generation of entry {at}");
                    if is_kept {
                        let entry = node.disk.entry(at).unwrap().clone();
                        self.checker.acked(at, &entry);
                    }
                    self.outcomes.insert(name.into(), Outcome::Acked(at));
                } else {
                    self.outcomes.insert(name.into(), Outcome::Waiting);
                    node.waiters.push(Waiter { at, generation, request: name.into() });
                }
            }
            Err(refused) if refused.needs_confirmation() => {
                // A refusal based on the log is reported only once that part of the log can no longer change.
                self.refusals += 1;
                let (number, end) = (self.refusals, replica.marks().last);
                let outcome = match replica.request_round(clock, RoundKind::LogEnd, number, &mut effects) {
                    Ok(()) => Outcome::Waiting,
                    Err(refused) => Outcome::Refused(refused),
                };
                if outcome == Outcome::Waiting {
                    let (name, payload) = (name.into(), payload.into());
                    let refusal = Refusal { name, payload, session, fence, refused, end };
                    self.refused.insert((id, number), refusal);
                }
                self.outcomes.insert(name.into(), outcome);
            }
            Err(refused) => {
                if refused == Refused::Transferring && replica.is_leader() {
                    let now = clock.now;
                    let (generation, since) = *self.blocked.entry(id).or_insert((replica.generation(), now));
                    assert!(
                        generation != replica.generation() || now.since(since) < ELECTION,
                        "invariant 28, {}: leader {id} refuses appends for longer than an election time-out",
                        self.event
                    );
                }
                self.outcomes.insert(name.into(), Outcome::Refused(refused));
            }
        }
        self.carry_out(id, &made, effects);
        Some(result)
    }

    /// Takes a snapshot on node `id` up to `covered`. Returns false if the sessions as of then are no longer known.
    pub fn snapshot(&mut self, id: u64, covered: Index) -> bool {
        let replica = self.replica(id);
        let Some(base) = replica.snapshot_meta_at(covered) else { return false };
        if !replica.takes_snapshot(base.position()) {
            return false;
        }
        self.input(id, &[], |replica, clock, effects| {
            replica.handle(clock, Input::SnapshotTaken(base.position()), effects)
        });
        true
    }

    /// Node `id` raises its low-water mark.
    pub fn raise_low_water(&mut self, id: u64, first: Index) {
        self.input(id, &[], |replica, clock, effects| {
            replica.handle(clock, Input::RaiseLowWater(first), effects)
        });
    }

    /// Asks node `id` for other retention limits; 0 is none.
    pub fn set_retention(&mut self, id: u64, age_ms: u64, bytes: u64) {
        let Some(replica) = &self.node(id).replica else { return };
        let version = replica.log().newest_state().settings_version().map_or(1, |version| version + 1);
        let (retention_age_ms, retention_bytes) = (NonZeroU64::new(age_ms), NonZeroU64::new(bytes));
        let settings = LogSettings { retention_age_ms, retention_bytes, ..LogSettings::default() };
        self.submit(id, "settings", "", Proposal::Settings { version, settings });
    }

    /// Applies the log's retention limits on node `id`.
    pub fn retain(&mut self, id: u64) -> bool {
        self.input(id, &[], |replica, clock, effects| replica.handle(clock, Input::Retain, effects))
            .unwrap_or(false)
    }

    /// Tells node `id` to transfer its leadership.
    pub fn transfer(&mut self, id: u64, to: Option<u64>) -> Option<Result<NodeId, NoTransfer>> {
        let asked =
            self.input(id, &[], |replica, clock, effects| replica.transfer(clock, to.map(NodeId), effects))?;
        self.transferred = match &asked {
            Ok(to) => format!("to {to}"),
            Err(why) => format!("refused {}", show_no_transfer(why)),
        };
        Some(asked)
    }

    pub fn read(&mut self, id: u64, request: u64) -> Option<Result<(), Refused>> {
        let floor = self.checker.acked_index();
        self.reads.insert(request, (floor, None));
        let result = self
            .input(id, &[], |replica, clock, effects| {
                replica.environment_mut().next_shard_heartbeat = clock.now.0 + 1;
                replica.request_round(clock, RoundKind::LeaderRead, request, effects)
            })
            .unwrap_or(Err(Refused::Busy));
        if result.is_err() {
            self.reads.remove(&request);
        }
        Some(result)
    }

    /// A linearizable read at node `id`, whether it leads or not.
    pub fn read_anywhere(&mut self, id: u64, request: u64) -> Option<Result<(), Refused>> {
        if self.node(id).replica.as_ref().is_none_or(Replica::is_leader) {
            return self.read(id, request);
        }
        self.reads.insert(request, (self.checker.acked_index(), None));
        let result = self.input(id, &[], |replica, clock, effects| {
            replica.request_round(clock, RoundKind::FollowerRead, request, effects)
        });
        if !matches!(result, Some(Ok(()))) {
            self.reads.remove(&request);
        }
        result
    }
}
