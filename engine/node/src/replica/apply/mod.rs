//! Applies committed entries to the state machine, and acknowledges the requests that wait for them.
//!
//! | File | Subject |
//! |---|---|
//! | `applier` | the [`Applier`], which owns the state machine and the waiting requests |
//! | `waiters` | the requests that wait for an entry |
//! | `driver` | the [`MachineDriver`], which feeds entries from the WAL to the applier, and its [`ApplyPorts`] |
//! | `view` | the [`MachineView`]: the condition of the state machine, for the other parts and the shard |
//! | `machine` | the progress of a state machine through the log |
//! | `machine_slot` | the thread on which a state machine is called |
//! | `pacer` | how long a follower lets entries collect for its next batch |
//! | `budget` | the time that state machines may use on the shard |
//! | `core_machine` | the state machine of the consistent core |
//! | `lag` | whether the state machine keeps up with its log |
//! | `halt` | what happens when the consistent core fails to apply an entry |
//! | `snapshot_files` | restoring a state from a snapshot file |
//! | `imported_state` | restoring a state from the chunks that a restore from backup has written into the log |
//!
//! Nothing here writes to the WAL, sends a message to a peer or takes a protocol step.

mod applier;
mod budget;
mod core_machine;
mod driver;
mod halt;
mod imported_state;
mod lag;
mod machine;
mod machine_slot;
mod pacer;
pub(crate) mod snapshot_files;
mod view;
mod waiters;

pub(crate) use applier::Applier;
pub(crate) use budget::ApplyBudget;
pub(crate) use core_machine::CoreMachine;
pub(crate) use driver::{ApplyPorts, MachineDriver, ReadState};
pub(crate) use machine::{CapturedState, Machine, SnapshotPurpose};
pub(crate) use view::MachineView;
pub(crate) use waiters::{AwaitedEntry, Waiter};
