//! The replication protocol of one partition: Raft as a pure state machine, without I/O.
//!
//! Nothing in this crate can reach a file, a socket or a clock. Input arrives through [`Replica`]'s methods, effects
//! come out as data ([`Effects`]), and entries are known only by their [`tidelog_types::EntryMeta`]. The shard that
//! hosts the replica performs the effects. It reports the ticket of each write to the WAL back once the write is
//! durable, so the local disk acts as one more voter. Raft's term is called the *generation*, and its commit index the
//! *high-water mark*; [Terminology](#terminology) lists the other terms. `docs/internals/design/replication.md`
//! describes the protocol message by message.
//!
//! # Start reading here
//! | Method | Input |
//! |---|---|
//! | [`step`](raft::Raft::step) | a [`Message`] from a peer |
//! | [`Replica::propose`], [`Replica::propose_batch`] | a client's [`Proposal`]; several consecutive proposals |
//! | [`request_round`](raft::Raft::request_round) | a read or a rejection that needs the leadership confirmed: a [`RoundKind`] |
//! | [`on_durable`](raft::Raft::on_durable), [`tick`](raft::Raft::tick) | a ticket that the WAL has made durable; the passage of time |
//! | [`handle`](raft::Raft::handle) | any other [`Input`] that has effects but no result |
//! | [`observe`](raft::Raft::observe) | an [`Observation`], which has neither effects nor a result |
//!
//! A request with a result type of its own, such as [`transfer`](raft::Raft::transfer), has its own method.
//! [`status`](raft::Raft::status) reports the state. [`durability`](raft::Raft::durability) says which entries are
//! durable, visible and repairable, and [`leading`](raft::Raft::leading) gives a leader's messages for its peers.
//!
//! The crate has two layers:
//!
//! - [`raft`] is the consensus protocol. It orders entries without knowing what they mean, and is tested alone.
//! - `partition/` gives the entries their meaning: record offsets, client sessions, fencing tokens, cursors, quotas and
//!   retention. Its [`Replica`] wraps a [`raft::Raft`], and decides which requests become entries. Its [`PartitionLog`]
//!   is the state that follows from the entries, which Raft keeps in step with its log.
//!
//! Two helpers decide what a replica fetches from its peers: the [`RepairPlanner`] requests corrupt entries, and
//! [`StateTransfer`] decides about a snapshot for the state machine.
//!
//! **A proposal**
//! 1. `partition/admission.rs` checks the proposal against the sessions at the end of the log
//!    (`partition/log/sessions/`), and `partition/rules.rs` checks it against the partition's state there
//!    (`partition/log/state.rs`). The proposal is either rejected or assigned the next index and the next offsets.
//! 2. `raft/proposals.rs` timestamps the entry (`raft/replicated_time.rs`). The shard writes the entry, and asks
//!    which appends it may send to each peer ([`Replica::take_append`], `raft/leading/sending.rs`, `raft/progress.rs`).
//! 3. The local disk's ticket (`raft/durability/`) and the peers' replies (`raft/leading/replies.rs`) arrive.
//!    `raft/membership/configuration.rs` computes the highest index that a majority has.
//! 4. `raft/leader.rs` raises the high-water mark, and the shard responds to the client.
//!
//! **An append at a follower**
//! 1. `raft/follower.rs` compares the preceding entry with the local log (`raft/log/mod.rs`). On a mismatch it rejects
//!    the append, with a hint about where to continue.
//! 2. It truncates conflicting entries, and emits the log operation that appends the new ones.
//! 3. The reply waits for the ticket of that operation (`raft/durability/`). [`release`](raft::Raft::release) checks
//!    that the reply is still valid.
//!
//! **An election**
//! 1. `raft/election.rs` requests pre-votes after an election timeout without a leader. It then persists a new
//!    generation and requests votes.
//! 2. The candidate's own vote counts once the hard state is durable. `raft/membership/configuration.rs` decides
//!    whether a majority has voted for the candidate.
//! 3. `raft/leader.rs` starts the generation with a no-op entry. A candidate with corrupt entries goes through
//!    `raft/repair.rs` first.
//!
//! **A membership change**
//! 1. `raft/reconfigure.rs` checks the request, and creates an entry with the next configuration.
//! 2. Each replica uses that configuration as soon as the entry is in its log (`raft/log/configurations.rs`).
//! 3. When a joint configuration is committed, the leader appends the entry that leaves it.
//!
//! **A replica that is too far behind**
//! 1. `raft/progress.rs` notices that a peer needs entries which the leader has removed, and `raft/leading/sending.rs`
//!    offers it a snapshot point (`raft/log/snapshot_point.rs`), which `raft/durability/marks.rs` builds.
//! 2. The peer restarts its log after the snapshot point (`raft/catch_up.rs`). It replies once that is durable, and
//!    appends resume.
//! 3. If the peer's state machine has missed entries, `state_transfer.rs` decides which snapshot it needs. The shard
//!    fetches that snapshot from any peer (`engine/node/src/snapshot/fetch.rs`), and the log stays as it is.
//!
//! **A candidate with corrupt entries**
//! 1. An elected candidate has corrupt entries, so its shard requests them from the other voters
//!    ([`next_range_to_repair`](LogDurability::next_range_to_repair)).
//! 2. A voter either returns the bytes, which are then rewritten (`raft/repair.rs`), or denies having the entry
//!    ([`raft::RaftLog::denies`]).
//! 3. `raft/repair.rs` collects the denials. Once no majority can have the entry, the entry is truncated and the
//!    candidate becomes leader.
//! 4. If the denials do not suffice because a power loss has torn the entry on a majority, `raft/torn_tail.rs` gives it
//!    up in a new recovery epoch.
//!
//! # Terminology
//! `docs/reference/glossary.md` defines the terms that all crates share. This crate owns the following ones.
//!
//! - *Hard state*: a replica's generation and vote, which it stores durably.
//! - *Low-water mark*: the first index that a replica still stores.
//! - *Snapshot point*: the last entry before the retained log, with the state that a replica needs to continue after
//!   it.
//! - *Snapshot mark*: the WAL record that says up to which entry the state machine's snapshot covers the log.
//! - *Log start*: an entry that tells all replicas where the log now begins, as the result of a trim or of retention.
//! - *Replicated time*: the time in the timestamps of entries, which is derived from the clocks of a majority.
//! - *Recovery epoch*: a number that increases whenever a partition may have lost the end of its log.
//! - *Round*: one numbered broadcast of a leader's heartbeats. A *read round* confirms how much of the log a
//!   linearizable read must reflect (Raft's ReadIndex).
//! - *Shard heartbeat*: one heartbeat for all partitions that two shards of different nodes have in common. A shard
//!   that acknowledges it may give a *lease promise*: for a while, its replicas vote for no other leader.
//! - *Quiet*: said of a leader whose entries are all committed, and whose connected peers all have them and acknowledge
//!   shard heartbeats. A *quiesced* replica exchanges no heartbeats of its own, and relies on shard heartbeats instead.
//! - *Session*: a client's numbered sequence of appends, which lets the leader deduplicate retries.
//! - *Fence*: a fencing token together with the *resource* that it protects, which is anything that applications lock,
//!   such as a device or a role.
//! - *Writer acquisition*: an entry that gives a client exclusive write access to the partition, and opens a session.
//! - *Cursor*: a named offset that protects the records at and after it from trims and retention. A *hold* is the
//!   cursor of a running backup.
//! - *Trim*: to remove the records before an offset. To *seal* a partition is to close it for appends permanently.
//! - *Corrupt*: said of an entry in this log whose local bytes are lost.
//! - *Suspect*: corrupt, and it is impossible to tell whether the entry was ever durable here (it may be a torn write).
//! - *Torn*: suspect, with the WAL's evidence that this is what an interrupted write leaves behind
//!   (`raft/torn_tail.rs`).
//! - *Unknown*: corrupted before this replica had read the entry, so its offsets and effects are not known.
//! - *Missing*: a peer's response that it cannot supply an entry. If the entry is not in its log, the response is a
//!   *denial*.
//! - *Lost*: said of a peer that is missing entries that it had acknowledged, so it counts for no quorum
//!   (`raft/leading/replies.rs`). Its node is then *excluded*: it neither votes nor acknowledges anything until it is
//!   replaced.
//!
//! # Example
//! A single voter, from its election to its first commit. The loop that reports tickets stands in for the shard's WAL.
//! ```
//! use core::time::Duration;
//! use tidelog_consensus::{Admitted, Config, Configuration, Effects, Proposal, Replica, RestoredState};
//! use tidelog_types::{BatchHead, Clock, Index, NodeId, Offset, PartitionId};
//!
//! let config = Config {
//!     node: NodeId(1),
//!     partition: PartitionId(0),
//!     configuration: Configuration::new(vec![NodeId(1)]),
//!     election_timeout: Duration::from_millis(500),
//!     stall_timeout: Duration::from_secs(1),
//!     heartbeat: Duration::from_millis(50),
//!     in_flight_messages_max: 64,
//!     in_flight_bytes_max: 4 << 20,
//!     uncommitted_entries_max: 10_000,
//!     uncommitted_bytes_max: 64 << 20,
//!     session_expiry: Duration::from_secs(3600),
//!     retained_fences_max: 1024,
//!     seed: 1,
//! };
//! let clock = Clock::default();
//! let mut effects = Effects::default();
//! let mut replica = Replica::new(config, RestoredState::new(), clock);
//!
//! replica.tick(clock, &mut effects); // campaigns, and emits a hard state
//! while let Some(op) = effects.log_ops.pop() {
//!     replica.on_durable(clock, op.ticket, &mut effects); // the hard state, then the generation's no-op
//! }
//! assert!(replica.is_leader());
//!
//! let batch = BatchHead::framed(3);
//! let session = None;
//! let fence = None;
//! let expected_end = None;
//! let data = Proposal::Append { batch, session, fence, expected_end, record_bytes: 128, payload_crc: 0 };
//! let Ok(Admitted::New(entry)) = replica.propose(clock, data, &mut effects) else { panic!("not the leader") };
//! assert_eq!(entry.position.index, Index(2));
//! assert_eq!(replica.watermarks().high_water, Index(1), "not durable yet");
//! let op = effects.log_ops.pop().expect("the entry's log operation");
//! replica.on_durable(clock, op.ticket, &mut effects);
//! assert_eq!(effects.committed, Some(Index(2)));
//! assert_eq!(replica.end_offset(), Offset(3));
//! ```
mod codec;
mod partition;
pub mod raft;
mod repair_planner;
mod state_transfer;

pub use codec::{DecodeError, LoadError};
pub use partition::{
    Admitted, Config, Cursor, Entries, FENCES_MAX, ImportedState, Input, Lineage, Log, NUMBERED_FENCES_MAX,
    PartitionLog, PartitionSnapshot, PartitionState, Proposal, ProposalBatch, RECLAIM_RATIO_MIN,
    RESERVED_ENTRIES, RETRY_WINDOW, Receipt, Rejection, Replica, RestoreFault, RestoredState,
    SEQUENCE_RANGES_MAX, SESSIONS_MAX, SessionFault, SessionIds, SnapshotMeta, SnapshotPoint,
};
pub use raft::{
    AckedHeartbeat, Anomaly, Append, AssertingMessage, ChangeRejected, Configuration, CorruptRange,
    DiskHealth, DiskState, Effects, Environment, Fitness, ImmediateMessage, JoinedNode, LEASE_PROMISE_MAX,
    Leading, LeadingView, Lease, LogDurability, LogOp, LogOpKind, Member, MembershipChange, Message,
    MissingReason, MissingReport, Observation, Outgoing, Peer, READS_MAX, RECOVERY_GENERATION_GAP,
    ReadOutcome, Reconfiguration, RecoveryRejected, RepairMessage, Role, RoundKind, SharedValues, Status,
    TransferCause, TransferError, Unavailable, Watermarks,
};
pub use repair_planner::{FetchBudget, RepairPlanner, RepairStep};
pub use state_transfer::{Installation, MachineProgress, StateTransfer};
