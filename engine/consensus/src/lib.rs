//! The replication protocol of one partition: Raft with tickets, without I/O.
//!
//! Nothing here can reach a file, a socket or a clock: input goes in by [`Replica`]'s methods, effects come
//! out as data ([`Effects`]), entries are known by their [`tidelog_types::EntryMeta`] only. The local disk is
//! one more voter whose durable position is reported by ticket. `docs/design/replication.md` has the protocol message
//! by message.
//!
//! # Start reading here
//! | Verb | Input |
//! |---|---|
//! | [`Replica::step`] | a [`Message`] of a peer |
//! | [`Replica::propose`], [`Replica::propose_run`] | a [`Proposal`] of a client; several in a row |
//! | [`Replica::request_round`] | a read or a refusal that needs the proof of a leadership: a [`RoundKind`] |
//! | [`Replica::durable`], [`Replica::tick`] | a ticket of the WAL; the time |
//! | [`Replica::handle`] | any other [`Input`] that has effects and no answer |
//! | [`Replica::observe`] | an [`Observation`], which has neither |
//!
//! A request with an answer of its own type, such as [`Replica::transfer`], is a method. [`Replica::status`] shows the state.
//!
//! `replica/mod.rs` has the state of a replica, and `effects.rs` has every output. Then:
//!
//! - `replica/` has the rules, a file for each part of the protocol: `election`, `leader`, `admission`, `follower`,
//!   `shard_heartbeats`, `transfer`, `reconfigure`, `catch_up`, `retention`, `repair` and `lost_quorum`. Its other files each have
//!   one part of the state, such as the `ElectionTimer` or the `LeaderContact`, which knows nothing of the replica.
//! - `state/` has the [`Log`]: everything that follows from the entries. It rebuilds that when a WAL is opened.
//! - `membership/` counts majorities, with the arithmetic of `quorum.rs`.
//!
//! **A proposal**
//! 1. `replica/admission.rs` compares it with the end of the log (`state/sessions/`), and `replica/rules.rs` with
//!    the partition's state there (`state/partition.rs`). It is refused, or gets the next index and the next offsets.
//! 2. `replica/leader.rs` timestamps the entry (`replica/replicated_time.rs`). The shard writes it, and asks which
//!    appends each peer may get (`replica/progress.rs`).
//! 3. The local disk's ticket (`replica/tickets.rs`) and the peers' replies arrive. `membership/configuration.rs`
//!    computes the index that a majority has.
//! 4. `replica/leader.rs` raises the high-water mark, and the shard answers the client.
//!
//! **An append at a follower**
//! 1. `replica/follower.rs` compares the preceding entry with the local log (`state/log.rs`). On a mismatch it refuses
//!    the append, with a hint where to continue.
//! 2. It truncates conflicting entries, and emits the log step that appends the new ones.
//! 3. The reply waits for the ticket of that step (`replica/tickets.rs`). [`Replica::release`] checks that the reply is
//!    still valid.
//!
//! **An election**
//! 1. `replica/election.rs` asks for pre-votes after an election time-out without a leader. It then persists a new
//!    generation and asks for votes.
//! 2. The candidate's own vote counts once the hard state is durable. `membership/configuration.rs` decides whether a
//!    majority has granted its vote.
//! 3. `replica/leader.rs` opens the generation with a no-op. A candidate with damaged entries goes through
//!    `replica/repair.rs` first.
//!
//! **A change of the members**
//! 1. `replica/reconfigure.rs` checks the request, and creates an entry with the next configuration.
//! 2. Each replica uses that configuration as soon as the entry is in its log (`state/configurations.rs`).
//! 3. When a joint configuration is committed, the leader makes the entry that ends it.
//!
//! **A replica that is too far behind**
//! 1. `replica/progress.rs` notices that a peer needs entries which the leader has removed, and
//!    `replica/catch_up.rs` makes a base for it (`state/base.rs`).
//! 2. The peer restarts its log after the base. It answers when that is durable, and appends resume.
//!
//! **A denial**
//! 1. An elected candidate has damaged entries: the shard asks the other voters for them
//!    ([`Replica::repair_wanted`]).
//! 2. A voter returns the bytes, and they are rewritten (`replica/repair.rs`). Or it denies the entry
//!    ([`Log::denies`]).
//! 3. `replica/repair.rs` collects the denials. When no majority can have the entry, it is truncated, and the candidate
//!    leads.
//!
//! # Words
//! | Word | Means |
//! |---|---|
//! | *damaged* | the bytes of an entry of this log are lost here |
//! | *suspect* | damaged, and it cannot be told whether the entry was ever durable here |
//! | *unknown* | damaged before this replica had read the entry, so that its offsets and effects are not known |
//! | *missing* | a peer's answer: it cannot give the entry. If the entry is not in its log, the answer is a *denial* |
//! | *lost* (of a peer) | it lacks entries that it had confirmed, and counts for nothing (`replica/leader.rs`) |
//! | *base* | the entry before the first one that is kept, and what a replica must know to begin behind it |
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
//!     fences_kept: 1024,
//!     seed: 1,
//! };
//! let clock = Clock::default();
//! let mut effects = Effects::default();
//! let mut replica = Replica::new(config, RestoredState::new(), clock);
//!
//! replica.tick(clock, &mut effects); // a promise
//! while let Some(op) = effects.append.pop() {
//!     replica.durable(clock, op.ticket, &mut effects); // then the no-op that opens the generation
//! }
//! assert!(replica.is_leader());
//!
//! let (batch, session, fence, expect) = (BatchHead::framed(3), None, None, None);
//! let data = Proposal::Append { batch, session, fence, expect, record_bytes: 128, payload_crc: 0 };
//! let Ok(Admitted::New(entry)) = replica.propose(clock, data, &mut effects) else { panic!("it leads") };
//! assert_eq!(entry.position.index, Index(2));
//! assert_eq!(replica.marks().high_water, Index(1), "not durable yet");
//! let op = effects.append.pop().expect("the entry's step");
//! replica.durable(clock, op.ticket, &mut effects);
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
mod no_transfer;
mod proposal;
pub mod quorum;
mod replica;
mod state;

pub use codec::DecodeError;
pub use config::Config;
pub use disk::{DiskHealth, DiskState};
pub use effects::{Effects, LogOp, LogOpKind, Outgoing, ReadOutcome, TroubleEvent};
pub use membership::{Change, ChangeRefused, Configuration, JoinedNode, Member, Reconfiguration};
pub use message::{Append, AssertingMessage, Entries, FreeMessage, Message, RepairMessage};
pub use no_transfer::NoTransfer;
pub use proposal::{Admitted, Proposal, Receipt, Refused};
pub use replica::{
    AnsweredHeartbeat, Environment, GAIN, GENERATIONS_LEFT_OUT, Input, LEASE_PROMISE_MAX, Lease, Marks,
    NoRecovery, Observation, Peer, ProposalRun, READS_MAX, Replica, Role, RoundKind, SPARE_ENTRIES,
    SessionIds, SharedValues, Status,
};
pub use state::base::Base;
pub use state::checkpoint::LoadError;
pub use state::damage::DamagedRange;
pub use state::log::Log;
pub use state::partition::{Cursor, ImportedState, Lineage, PartitionState};
pub use state::restored::{RestoreFault, RestoredState};
pub use state::sessions::{FENCES_MAX, OWN_FENCES_MAX, RETRIES_KEPT, RUNS_MAX, SESSIONS_MAX, SessionFault};
pub use state::snapshot_meta::SnapshotMeta;
