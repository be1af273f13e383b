//! Frames between peers: `docs/formats/wire.md`.
//!
//! The frame header and the frames of clients come from [`tidelog_protocol::frame`] and are exported here as
//! well, so that one module has the whole format. Encoders append to a `Vec<u8>`. Decoders accept any bytes
//! and return a typed error: they never panic, and never allocate more than the bytes at hand justify.
//! Connections and time are not known here.

mod hello;
mod message;
mod shard_heartbeat;

pub use hello::PeerHello;
pub use message::{
    AddressedMessage, SLOT_BYTES, decode_appends, decode_fetched, decode_messages, encode_ends,
    encode_message, set_share,
};
pub use shard_heartbeat::{decode_shard_heartbeat, encode_shard_heartbeat, shard_heartbeat_fields};
pub use tidelog_protocol::frame::*;
