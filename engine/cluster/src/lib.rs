//! Placement: the partition of a key, and the nodes that hold a partition.
//!
//! A key is hashed to one of the partitions of its log ([`partition_of`]). A partition is assigned to
//! nodes through the virtual nodes of a [`Ring`].
//!
//! - **Promises.** Every node and every version computes the same result from the same input ([`KEY_HASH_VERSION`]).
//! - **Not known here.** Files, sockets, clocks, loads, and which nodes are up.

mod key;
mod ring;

pub use key::{KEY_HASH_VERSION, key_hash, partition_of, share_of};
pub use ring::Ring;
