//! Requests of clients and operators to a replica.

use super::disk::Stored;
use super::request::{Outcome, Refusal, Waiter};
use super::show::show_no_transfer;
use super::{ELECTION, World};
use tidelog_consensus::{
    Admitted, Change, ChangeRefused, Effects, NoRecovery, NoTransfer, Proposal, Refused, Replica, Retention,
};
use tidelog_types::{Index, NodeId, Position, RecordKind, SessionKey, SessionRef};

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
        self.input(id, &[], |replica, clock, effects| replica.change(clock, &change, effects))
    }

    /// Recovers the partition on node `id`, as an operator does after inspecting its log.
    pub fn go_on_alone(
        &mut self,
        id: u64,
        prepared: u64,
        kept: &[u64],
    ) -> Option<Result<Position, NoRecovery>> {
        let replica = self.node(id).replica.as_ref()?;
        let end = replica.log().recoverable_end().unwrap_or(replica.log().last());
        let prepared = tidelog_types::Generation(prepared);
        let kept: Vec<NodeId> = kept.iter().copied().map(NodeId).collect();
        self.input(id, &[], |replica, clock, effects| {
            replica.go_on_alone(clock, end, prepared, &kept, effects)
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
        let kind = if key.is_some() { RecordKind::SessionOpen } else { RecordKind::Data };
        let payload_crc = payload.bytes().fold(7, |sum: u32, byte| sum.wrapping_mul(31) ^ u32::from(byte));
        let (fence, expect) = std::mem::take(&mut self.conditions);
        let proposal =
            Proposal { kind, session, fence, expect, session_key: key, record_bytes: 128, payload_crc };
        let clock = self.clock(id);
        let mut effects = Effects::default();
        let replica = self.nodes.get_mut(&id)?.replica.as_mut()?;
        let result = replica.propose(clock, proposal, &mut effects);
        let mut made = Vec::new();
        match result {
            Ok(admitted) => {
                let position = match admitted {
                    Admitted::New(meta) => {
                        let before = Position::new(meta.position.index.prev(), meta.prev_generation);
                        assert!(
                            expect.is_none_or(|expect| expect.is(before)),
                            "{expect:?}, and it is {meta:?}"
                        );
                        made.push(Stored::plain(meta, payload));
                        meta.position
                    }
                    Admitted::Known(position) => position,
                };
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
            Err(
                refused @ (Refused::SessionExpired
                | Refused::SequenceGap { .. }
                | Refused::SequenceReused { .. }
                | Refused::Mismatch { .. }
                | Refused::TokenTooOld { .. }),
            ) => {
                // A refusal based on the log is reported only once that part of the log can no longer change.
                self.refusals += 1;
                let (number, end) = (self.refusals, replica.marks().last);
                let outcome = match replica.confirm(clock, number, &mut effects) {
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
                    self.busy += 1;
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
        self.input(id, &[], |replica, _, effects| replica.snapshot_taken(base.position(), effects));
        true
    }

    /// Node `id` raises its low-water mark.
    pub fn raise_low_water(&mut self, id: u64, first: Index) {
        self.input(id, &[], |replica, _, effects| replica.raise_low_water(first, effects));
    }

    /// Applies the retention limits on node `id`.
    pub fn retain(&mut self, id: u64, retention: Retention) -> bool {
        self.input(id, &[], |replica, clock, effects| replica.retain(clock, retention, effects).is_some())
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
                replica.read_index(clock, request, effects)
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
        let result = self.input(id, &[], |replica, _, _| replica.ask_read_index(request));
        if !matches!(result, Some(Ok(()))) {
            self.reads.remove(&request);
        }
        result
    }
}
