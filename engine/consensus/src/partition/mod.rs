//! A partition on top of Raft: what the entries mean, and which entries a leader may create.
//!
//! Raft orders entries. This module gives them record offsets, client sessions, fencing tokens, cursors, quotas and
//! retention. It has two halves:
//!
//! - [`Replica`] decides which entries to create. `admission` detects retries, `rules` and `overhead` validate new
//!   requests, `import` admits the entries of a backup, `retention` removes old records, `compaction` replaces them
//!   with the newest record of each key, and `tiering` releases them once they are in a bucket.
//! - [`PartitionLog`] (`log/`) follows the entries on every replica, and holds the state that those decisions need.
//!   `restored` rebuilds it during WAL recovery, from a `checkpoint` and the records after it.

mod admission;
mod checkpoint;
mod compaction;
mod config;
#[cfg(test)]
pub(crate) mod fixtures;
mod import;
mod limits;
mod log;
mod overhead;
mod proposal;
mod restored;
mod retention;
mod rules;
mod session_ids;
#[cfg(test)]
mod tests;
mod tiering;

pub use admission::{ProposalBatch, RESERVED_ENTRIES};
pub use config::Config;
pub use limits::{FENCES_MAX, SESSIONS_MAX};
pub use log::sessions::{NUMBERED_FENCES_MAX, RETRY_WINDOW, SEQUENCE_RANGES_MAX, SessionFault};
pub use log::snapshot::{PartitionSnapshot, SnapshotMeta, SnapshotPoint};
pub use log::state::{Cursor, ImportedState, PartitionState};
pub use log::{Log, PartitionLog};
pub use proposal::{Admitted, Proposal, Receipt, Rejection};
pub use restored::{RestoreFault, RestoredState};
pub use retention::RECLAIM_RATIO_MIN;
pub use session_ids::SessionIds;
pub use tidelog_types::Lineage;

use crate::raft::{self, DurableState, LeadingView, Raft};
use checkpoint::Checkpoint;
use core::ops::{Deref, DerefMut};
use core::time::Duration;
use log::LogOptions;
use tidelog_types::{Clock, Index, Offset};

const _: () = assert!(FENCES_MAX <= u16::MAX as usize, "`LogOptions` stores the limit in 16 bits");
const _: () = assert!(SESSIONS_MAX <= u16::MAX as usize, "`LogOptions` stores the limit in 16 bits");

/// The entries attached to a message, already verified by the shard.
pub type Entries<'a> = raft::Entries<'a, PartitionSnapshot>;
/// An input for [`Raft::handle`].
pub type Input<'a> = raft::Input<'a, PartitionSnapshot>;

/// One replica of one partition: its [`Raft`], and the rules by which it admits requests while it is the leader.
///
/// It dereferences to its `Raft`, which takes all other inputs. Raft's methods that create entries are private to this
/// crate, so no request can bypass admission.
#[derive(Clone, Debug)]
pub struct Replica {
    raft: Raft<PartitionLog>,
}

impl Replica {
    /// Creates a replica from the state found in its log. It always starts as a follower.
    ///
    /// # Panics
    /// If the configuration or the log is not valid. The caller must have checked both ([`RestoredState::check`]).
    pub fn new(config: Config, mut restored: RestoredState, clock: Clock) -> Replica {
        assert!(restored.check().is_ok(), "the restored log must be consistent");
        restored.repeat_skips();
        let RestoredState { log, generation, vote, added, removed, ticket, .. } = restored;
        let durable =
            DurableState { log, generation, vote, added_at: added, removed, creation_ticket: ticket };
        let raft = Raft::new(
            config.raft_settings(),
            config.partition,
            config.configuration,
            config.seed,
            durable,
            clock,
        );
        let mut replica = Replica { raft };
        *replica.options_mut() = LogOptions {
            retained_fences_max: u16::try_from(config.retained_fences_max).ok(),
            session_expiry_ms: u64::try_from(config.session_expiry.as_millis()).unwrap_or(u64::MAX),
            sessions_max: SESSIONS_MAX as u16,
            ..LogOptions::default()
        };
        replica
    }

    fn options(&self) -> &LogOptions {
        &self.raft.log().derived().options
    }

    fn options_mut(&mut self) -> &mut LogOptions {
        &mut self.raft.durability_mut().log_mut().derived_mut().options
    }

    /// Returns Raft's queries of a leader. The caller has already checked that this replica leads.
    #[inline]
    fn as_leader(&self) -> LeadingView<'_, PartitionLog> {
        self.raft.leading_view().expect("only a leader creates and sends entries")
    }

    fn session_expiry(&self) -> Duration {
        Duration::from_millis(self.options().session_expiry_ms)
    }

    /// Sets whether the log's settings precede its records. That holds for every partition except the consistent core,
    /// which has no settings. Only a log start removes entries from a log with settings, so call this before the first
    /// input.
    pub fn set_expects_settings(&mut self, expects_settings: bool) {
        self.options_mut().expects_settings = expects_settings;
    }

    /// See [`Self::set_expects_settings`].
    pub fn expects_settings(&self) -> bool {
        self.options().expects_settings
    }

    /// Returns the index below which entries could be removed if the log start were `log_start`. `last_in_snapshot` is
    /// the last entry that this node's usable snapshot covers.
    #[inline]
    pub fn removable_below(&self, log_start: Index, last_in_snapshot: Index) -> Index {
        let after_snapshot = last_in_snapshot.next();
        if !self.expects_settings() {
            after_snapshot.max(if self.raft.environment().has_state_machine {
                Index::ZERO
            } else {
                log_start
            })
        } else if self.raft.environment().has_state_machine {
            log_start.min(after_snapshot) // after a restart, the state machine needs the entries after the snapshot
        } else {
            log_start
        }
    }

    /// Whether the log's settings must precede its records, and have not been appended yet.
    #[inline]
    pub fn awaits_settings(&self) -> bool {
        self.raft.log().derived().awaits_settings()
    }

    /// Makes this replica, while it leads, treat the session table as full at `count` open sessions instead of
    /// [`SESSIONS_MAX`]. Tests use it to make evictions common. The limit cannot be raised above `SESSIONS_MAX`.
    pub fn limit_sessions(&mut self, count: u16) {
        self.options_mut().sessions_max = count.min(SESSIONS_MAX as u16);
    }

    /// Sets whether the client that opens a session must leave half of the session table to other clients. The
    /// value applies to the following proposals, so set it before each proposal that opens a session.
    pub fn limit_session_share(&mut self, is_limited: bool) {
        self.options_mut().limits_session_share = is_limited;
    }

    /// See [`Self::limit_session_share`].
    pub fn limits_session_share(&self) -> bool {
        self.options().limits_session_share
    }

    /// Returns the translator between the log's session IDs and the IDs that clients see.
    #[inline]
    pub fn session_ids(&self) -> SessionIds<'_> {
        SessionIds { log: self.raft.log(), generation: self.raft.generation() }
    }

    /// Returns the partition's committed state. After the leader has restarted this log from a snapshot, the state may
    /// be ahead of the local entries. It omits the effects of entries that were corrupted before they were read.
    pub fn state(&self) -> &PartitionState {
        self.raft.log().committed_state()
    }

    /// Rejects a request if the partition has a state machine on any node, because that needs every record in the WAL.
    fn check_no_state_machine(&self, reject: fn(&'static str) -> Rejection) -> Result<(), Rejection> {
        let environment = self.raft.environment();
        if environment.has_state_machine || environment.is_log_only {
            return Err(reject("the partition has a state machine"));
        }
        Ok(())
    }

    /// Returns the offset after the entry at the high-water mark, or a lower bound while that is unknown.
    #[inline]
    pub fn end_offset(&self) -> Offset {
        self.raft.log().end_at_least(self.raft.durability().visible_high_water())
    }

    /// Appends the replica's persistent state for a checkpoint: generation, vote, the log's snapshot point, end and
    /// generations, sessions, log starts, watermarks and replicated time. The state assumes that every log operation
    /// emitted so far is durable, so all of those operations must precede the checkpoint in the WAL.
    pub fn save(&self, out: &mut Vec<u8>) {
        let log = self.raft.log();
        let generation = self.raft.generation();
        let status = self.raft.status();
        let (snapshot, snapshot_point) = self.raft.durability().marks_when_durable();
        let added = self.raft.member().added_at;
        Checkpoint {
            generation,
            vote: status.vote,
            log,
            snapshot,
            snapshot_point,
            added,
            removed: status.removed,
        }
        .encode(out);
    }
}

impl Deref for Replica {
    type Target = Raft<PartitionLog>;

    #[inline]
    fn deref(&self) -> &Raft<PartitionLog> {
        &self.raft
    }
}

impl DerefMut for Replica {
    #[inline]
    fn deref_mut(&mut self) -> &mut Raft<PartitionLog> {
        &mut self.raft
    }
}
