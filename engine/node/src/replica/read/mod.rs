//! Serves reads and queries, and confirms the leadership for the responses that depend on it.
//!
//! | File | Subject |
//! |---|---|
//! | `handler` | the [`ReadHandler`], which takes a read from its arrival to its response |
//! | `queue` | the [`ReadQueue`], in which reads wait |
//! | `round_effects` | ensures that the effects of a read round are executed |
//! | `round_waiter` | the requests that wait for a read round, and their responses |
//! | `bounds` | where a read falls in the committed records |
//!
//! Nothing here writes to the WAL, applies an entry or sends a message to a peer.

mod bounds;
mod handler;
mod queue;
mod round_effects;
mod round_waiter;

pub(crate) use bounds::committed_bounds;
pub(crate) use handler::ReadHandler;
pub(crate) use queue::{PARKED_MAX, READS_WAITING_MAX, ReadQueue};
pub(super) use round_effects::RoundEffects;
pub(crate) use round_waiter::{AwaitedReply, RoundWaiter};
