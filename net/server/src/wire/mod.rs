//! The wire format between peers, as specified in `docs/internals/formats/wire.md`.
//!
//! The frame header and the client frames come from [`tidelog_protocol::frame`] and are re-exported here, so that one
//! module has the whole format. Encoders append to a `Vec<u8>`. Decoders accept arbitrary bytes and return a typed
//! error: they never panic, and never allocate more than the input size justifies. This module knows nothing about
//! connections or time.

mod fragment;
mod hello;
mod message;
mod shard_heartbeat;

pub use fragment::{FragmentHeader, Reassembly};
pub use hello::PeerHello;
pub use message::{
    AddressedMessage, SLOT_BYTES, decode_appends, decode_fetched, decode_messages, encode_message,
    encode_replica_pair, set_share,
};
pub use shard_heartbeat::{decode_shard_heartbeat, encode_shard_heartbeat, shard_heartbeat_fields};
pub use tidelog_protocol::frame::*;
