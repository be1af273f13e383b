//! The integration tests of this crate. They form a single binary, because each test binary is compiled and linked
//! separately.

mod bootstrap;
mod channels;
mod clients;
mod coalescing;
mod common;
mod follower_commits;
mod handles;
mod hostile;
mod impostors;
mod joining;
mod logs;
mod nodes;
#[path = "../../../../engine/protocol/tests/it/reader.rs"]
mod reader;
mod reads;
mod retries;
mod shards;
mod shared_writer;
mod single_node;
mod slow_links;
mod slow_nodes;
mod snapshots;
mod threaded_client;
mod trust;
mod wire;
