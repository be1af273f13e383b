//! The replication protocol of one partition: Raft as a pure state machine, without I/O.
//!
//! Nothing in this crate can reach a file, a socket or a clock. Input arrives through [`Replica`]'s methods, effects
//! come out as data ([`Effects`]), and entries are known only by their [`tidelog_types::EntryMeta`]. The *shard*, the
//! event loop that hosts the replica, performs the effects. Every write to the WAL gets a *ticket*, an increasing
//! sequence number that the shard reports back once the write is durable, so the local disk acts as one more voter.
//! Raft's term is called the *generation*, and its commit index the *high-water mark*. `docs/design/replication.md`
//! describes the protocol message by message.
//!
//! # Start reading here
//! | Method | Input |
//! |---|---|
//! | [`Replica::step`] | a [`Message`] from a peer |
//! | [`Replica::propose`], [`Replica::propose_batch`] | a client's [`Proposal`]; several consecutive proposals |
//! | [`Replica::request_round`] | a read or a rejection that needs the leadership confirmed: a [`RoundKind`] |
//! | [`Replica::on_durable`], [`Replica::tick`] | a ticket that the WAL has made durable; the passage of time |
//! | [`Replica::handle`] | any other [`Input`] that has effects but no result |
//! | [`Replica::observe`] | an [`Observation`], which has neither effects nor a result |
//!
//! A request with a result type of its own, such as [`Replica::transfer`], has its own method. [`Replica::status`]
//! reports the state.
//!
//! `replica/mod.rs` defines the state of a replica, and `effects.rs` defines all of its outputs. Beyond those:
//!
//! - `replica/` holds the protocol rules, with one file for each part: `election`, `leader`, `admission`, `follower`,
//!   `shard_heartbeats`, `transfer`, `reconfigure`, `catch_up`, `retention`, `repair` and `lost_quorum`. Each of its
//!   other files holds one self-contained part of the state, such as the `ElectionTimer` or the `LeaderContact`.
//! - `state/` holds the [`Log`]: all state that is derived from the entries. It rebuilds that state during WAL
//!   recovery.
//! - `membership/` computes majorities, using the arithmetic in `quorum.rs`.
//!
//! **A proposal**
//! 1. `replica/admission.rs` checks the proposal against the sessions at the end of the log (`state/sessions/`), and
//!    `replica/rules.rs` checks it against the partition's state there (`state/partition.rs`). The proposal is either
//!    rejected or assigned the next index and the next offsets.
//! 2. `replica/leader.rs` timestamps the entry (`replica/replicated_time.rs`). The shard writes the entry, and asks
//!    which appends it may send to each peer (`replica/progress.rs`).
//! 3. The local disk's ticket (`replica/tickets.rs`) and the peers' replies arrive. `membership/configuration.rs`
//!    computes the highest index that a majority has.
//! 4. `replica/leader.rs` raises the high-water mark, and the shard responds to the client.
//!
//! **An append at a follower**
//! 1. `replica/follower.rs` compares the preceding entry with the local log (`state/log.rs`). On a mismatch it rejects
//!    the append, with a hint about where to continue.
//! 2. It truncates conflicting entries, and emits the log operation that appends the new ones.
//! 3. The reply waits for the ticket of that operation (`replica/tickets.rs`). [`Replica::release`] checks that the
//!    reply is still valid.
//!
//! **An election**
//! 1. `replica/election.rs` requests pre-votes after an election timeout without a leader. It then persists a new
//!    generation and requests votes.
//! 2. The candidate's own vote counts once the hard state is durable. `membership/configuration.rs` decides whether a
//!    majority has voted for the candidate.
//! 3. `replica/leader.rs` starts the generation with a no-op entry. A candidate with corrupt entries goes through
//!    `replica/repair.rs` first.
//!
//! **A membership change**
//! 1. `replica/reconfigure.rs` checks the request, and creates an entry with the next configuration.
//! 2. Each replica uses that configuration as soon as the entry is in its log (`state/configurations.rs`).
//! 3. When a joint configuration is committed, the leader appends the entry that leaves it.
//!
//! **A replica that is too far behind**
//! 1. `replica/progress.rs` notices that a peer needs entries which the leader has removed, and `replica/catch_up.rs`
//!    builds a snapshot point for the peer (`state/snapshot_point.rs`).
//! 2. The peer restarts its log after the snapshot point. It replies once that is durable, and appends resume.
//!
//! **A candidate with corrupt entries**
//! 1. An elected candidate has corrupt entries, so its shard requests them from the other voters
//!    ([`Replica::next_range_to_repair`]).
//! 2. A voter either returns the bytes, which are then rewritten (`replica/repair.rs`), or denies having the entry
//!    ([`Log::denies`]).
//! 3. `replica/repair.rs` collects the denials. Once no majority can have the entry, the entry is truncated and the
//!    candidate becomes leader.
//!
//! # Terminology
//! | Term | Meaning |
//! |---|---|
//! | *corrupt* | the local bytes of an entry in this log are lost |
//! | *suspect* | corrupt, and it is impossible to tell whether the entry was ever durable here (it may be a torn write) |
//! | *unknown* | corrupted before this replica had read the entry, so its offsets and effects are not known |
//! | *missing* | a peer's response that it cannot supply an entry. If the entry is not in its log, the response is a *denial* |
//! | *lost* (of a peer) | it is missing entries that it had acknowledged, so it counts for no quorum (`replica/leader.rs`) |
//! | *snapshot point* | the last entry before the retained log, with the state that a replica needs to continue after it |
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
//! let (batch, session, fence, expected_end) = (BatchHead::framed(3), None, None, None);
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
pub mod config;
mod disk;
pub mod effects;
#[cfg(test)]
mod fixtures;
mod membership;
pub mod message;
mod proposal;
pub mod quorum;
mod replica;
mod state;
mod transfer_error;

pub use codec::DecodeError;
pub use config::Config;
pub use disk::{DiskHealth, DiskState};
pub use effects::{Anomaly, Effects, LogOp, LogOpKind, Outgoing, ReadOutcome};
pub use membership::{ChangeRejected, Configuration, JoinedNode, Member, MembershipChange, Reconfiguration};
pub use message::{Append, AssertingMessage, Entries, ImmediateMessage, Message, RepairMessage};
pub use proposal::{Admitted, Proposal, Receipt, Rejection};
pub use replica::{
    AckedHeartbeat, Environment, Input, LEASE_PROMISE_MAX, Lease, Observation, Peer, ProposalBatch,
    READS_MAX, RECLAIM_RATIO_MIN, RECOVERY_GENERATION_GAP, RESERVED_ENTRIES, RecoveryRejected, Replica, Role,
    RoundKind, SessionIds, SharedValues, Status, Watermarks,
};
pub use state::checkpoint::LoadError;
pub use state::corruption::CorruptRange;
pub use state::log::Log;
pub use state::partition::{Cursor, ImportedState, Lineage, PartitionState};
pub use state::restored::{RestoreFault, RestoredState};
pub use state::sessions::{
    FENCES_MAX, NUMBERED_FENCES_MAX, RETRY_WINDOW, SEQUENCE_RANGES_MAX, SESSIONS_MAX, SessionFault,
};
pub use state::snapshot_meta::SnapshotMeta;
pub use state::snapshot_point::SnapshotPoint;
pub use transfer_error::TransferError;
