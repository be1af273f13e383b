//! Integration tests of the Kafka gateway, the part of a node that serves Kafka clients. They run on a simulated
//! cluster.

mod admin;
mod compaction;
mod configs;
mod consumer_groups;
mod failover;
mod fake_tls;
mod fetches;
mod follower_fetch;
mod group_edits;
mod group_faults;
mod groups;
mod harness;
mod hostile;
mod keyed;
mod listeners;
mod login_exchange;
mod logins;
mod memory;
mod metrics;
mod random;
mod records;
mod scram_client;
mod times;
mod topics;
mod versions;
