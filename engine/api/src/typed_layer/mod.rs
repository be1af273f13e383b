//! The caller's side of a typed state machine: its [`Schema`], the [`Codec`], and the handles.
//!
//! | Message | Encoding |
//! |---|---|
//! | command, query | a [`SchemaTag`](tidelog_types::SchemaTag), followed by the value |
//! | reply | a [`ReplyCode`], followed by the value if there is one |
//! | answer | the value |
//!
//! The state machine's side is in `tidelog-node`.

mod codec;
mod handles;
mod schema;

pub use codec::{Codec, Postcard};
pub use handles::{TypedLog, TypedPartition};
pub use schema::{ReplyCode, Schema, read_record, tag_of};
