//! Placement: the partition of a key, and the nodes that hold a partition.
//!
//! A key is hashed to one of the partitions of its log ([`partition_of`]). A partition is assigned to
//! nodes through the virtual nodes of a [`Ring`]. The result is a [`Placement`]. It is computed once, from the initial
//! members. Later changes are lists of the few moves that a new or a leaving node needs.
//!
//! - **Promises.** Every node and every version computes the same result from the same input
//!   ([`KEY_HASH_VERSION`], [`PLACEMENT_VERSION`]). The loads of two nodes differ by at most one replica. A
//!   change moves little more than it must.
//! - **Not known here.** Files, sockets, clocks, and which nodes are up.
//! - **Failures.** Input that cannot be placed gives a [`PlacementError`].

mod key;
mod placement;
mod ring;

pub use key::{KEY_HASH_VERSION, key_hash, partition_of, share_of};
pub use placement::{Move, PLACEMENT_VERSION, Placement, PlacementError};
pub use ring::Ring;
