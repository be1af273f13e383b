//! The integration tests of this crate. They are one program, because each program is compiled and linked anew.

mod channels;
mod clients;
mod common;
mod formation;
mod handles;
mod hostile;
mod impostors;
mod logs;
mod newcomers;
mod nodes;
#[path = "../../../../engine/protocol/tests/it/reader.rs"]
mod reader;
mod reads;
mod real;
mod retries;
mod runs;
mod shards;
mod slow_nodes;
mod snapshots;
mod trust;
mod wire;
