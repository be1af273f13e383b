//! The state of a shard's WAL at one LSN, which is replayed from records or loaded from a checkpoint.

pub(crate) mod checkpoint;
pub(crate) mod log_state;
pub(crate) mod replay;
