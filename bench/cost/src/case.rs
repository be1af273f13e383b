//! A case of the benchmark that counts the cost of one record: a cluster and a workload.

use crate::state_machine::RecordCounter;
use std::fmt;
use std::iter::repeat_n;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::Path;
use tidelog::LogOptions;
use tidelog::config::Config;
use tidelog::embedded::MachineFactory;
use tidelog::internal::Options;
use tidelog_metadata::LogSpec;
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;

/// The number of writers, and so of records per round, in the larger workload.
const MANY_WRITERS: u64 = 256;

/// The number of tailing readers in [`Scenario::Tails`].
pub(crate) const TAILS: u64 = 100;

/// The log to which the records are appended. The benchmark avoids the cluster's initial log, `default`, because only
/// that log has small partition ids, which is not typical.
pub(crate) const LOG: &str = "cost";

/// The optional feature that a case's appends use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AppendFeature {
    /// No optional feature.
    Basic,
    /// Each writer has its own session, which makes its appends idempotent.
    Session,
    /// All writers use the same fencing token.
    Fence,
    /// A state machine returns a result for each append.
    StateMachine,
}

/// The workload of a case, and the side whose work is counted: the nodes or the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scenario {
    /// Writers append, and the nodes are counted.
    Appends,
    /// Writers append through the network client, and only the client is counted.
    Client { shares_writer: bool },
    /// One writer appends, and [`TAILS`] long-polling reads receive each record. The nodes are counted.
    Tails { at_follower: bool },
    /// The partitions of a log with retention hold a few records each, and are idle. The nodes are counted.
    IdleRetention,
}

/// One benchmark case. The workload runs in rounds: each writer appends one record, and the next round begins when all
/// records are acknowledged. Records go to the partitions round-robin. Without writers, a round is one idle tick of one
/// node, or one simulated second in [`Scenario::IdleRetention`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CostCase {
    pub(crate) nodes: u64,
    pub(crate) partitions: u64,
    pub(crate) writers: u64,
    pub(crate) payload_bytes: usize,
    /// The client's connections to each node.
    pub(crate) connections: u32,
    pub(crate) feature: AppendFeature,
    pub(crate) scenario: Scenario,
}

impl CostCase {
    /// The usual payload sizes, in bytes.
    pub(crate) const SMALL: usize = 128;
    pub(crate) const LARGE: usize = 1024;
    /// The smallest payload size that no node copies.
    pub(crate) const ZERO_COPY: usize = LARGE_PAYLOAD_BYTES;

    pub(crate) fn all() -> Vec<CostCase> {
        let base = CostCase {
            nodes: 3,
            partitions: 1,
            writers: MANY_WRITERS,
            payload_bytes: CostCase::SMALL,
            connections: 1,
            feature: AppendFeature::Basic,
            scenario: Scenario::Appends,
        };
        let mut cases = Vec::new();
        for nodes in [1, 3] {
            cases.push(CostCase { nodes, writers: 0, ..base });
            for partitions in [1, 1000] {
                for writers in [1, MANY_WRITERS] {
                    for payload_bytes in [CostCase::SMALL, CostCase::LARGE] {
                        cases.push(CostCase { nodes, partitions, writers, payload_bytes, ..base });
                    }
                }
            }
            cases.push(CostCase { nodes, writers: 16, payload_bytes: CostCase::ZERO_COPY, ..base });
            for feature in [AppendFeature::Session, AppendFeature::Fence, AppendFeature::StateMachine] {
                cases.push(CostCase { nodes, feature, ..base });
            }
        }
        for payload_bytes in [CostCase::SMALL, CostCase::LARGE] {
            cases.push(CostCase { payload_bytes, connections: MANY_WRITERS as u32, ..base });
        }
        let client = CostCase { nodes: 1, scenario: Scenario::Client { shares_writer: false }, ..base };
        cases.extend([
            CostCase { writers: 1, ..client },
            client,
            CostCase { scenario: Scenario::Client { shares_writer: true }, ..client },
            CostCase { partitions: 1000, ..client },
            CostCase { writers: 1, scenario: Scenario::Tails { at_follower: false }, ..base },
            CostCase { writers: 1, scenario: Scenario::Tails { at_follower: true }, ..base },
            // With this many partitions, a timer in each of them outweighs the heartbeats of the shards.
            CostCase { partitions: 1000, writers: 0, scenario: Scenario::IdleRetention, ..base },
        ]);
        cases
    }

    pub(crate) fn from_name(name: &str) -> Option<CostCase> {
        CostCase::all().into_iter().find(|case| case.to_string() == name)
    }

    /// Returns the number of records in each warm-up round. The warm-up fills the WAL's cache of recent batches. It
    /// usually begins with four rounds of many writers, so that it also reaches each of 1,000 partitions.
    pub(crate) fn warm_up(self) -> impl Iterator<Item = u64> {
        // After those, the warm-up continues with the case's own number of writers. Smaller rounds fill the cache more
        // slowly, so they are repeated more often.
        let normal_rounds = match (self.writers, self.payload_bytes) {
            // Idle seconds, until the partitions have settled.
            (0, _) if self.scenario == Scenario::IdleRetention => 3,
            (0, _) => 1000, // idle ticks, until the last messages and writes have completed
            (1, _) => 130,  // the cache holds 128 small batches
            (_, CostCase::SMALL) => 20,
            _ => 4,
        };
        let initial_writers =
            if self.payload_bytes == CostCase::ZERO_COPY { self.writers } else { MANY_WRITERS };
        let initial_rounds = match self.scenario {
            Scenario::Appends | Scenario::Client { .. } => 4,
            Scenario::Tails { .. } => 0,
            Scenario::IdleRetention => 12, // about three records for each partition
        };
        repeat_n(initial_writers, initial_rounds).chain(repeat_n(self.writers, normal_rounds))
    }

    /// The number of measured rounds. They are few enough that their records and those of the warm-up fit into one WAL
    /// segment.
    pub(crate) fn rounds(self) -> u64 {
        match self.scenario {
            Scenario::Tails { .. } => 20,
            Scenario::IdleRetention => 4,
            _ if self.writers <= 1 => 200,
            _ => 8,
        }
    }

    /// The number by which the totals are divided: the measured records, the idle ticks, or the idle seconds of all
    /// partitions.
    pub(crate) fn records(self) -> u64 {
        match self.scenario {
            Scenario::IdleRetention => self.rounds() * self.partitions,
            _ => self.rounds() * self.writers.max(1),
        }
    }

    /// Returns the log's specification, for a client that creates the log without the public API.
    pub(crate) fn log_spec(self) -> LogSpec {
        let mut spec = LogSpec { partitions: self.partitions as u32, ..LogSpec::default() };
        if self.scenario == Scenario::IdleRetention {
            // Neither limit is reached during the run.
            spec.settings.retention_age_ms = NonZeroU64::new(24 * 3_600_000);
            spec.settings.retention_bytes = NonZeroU64::new(1 << 30);
        }
        spec
    }

    pub(crate) fn log_options(self) -> LogOptions {
        LogOptions::until_trimmed().partitions(self.partitions as u32)
    }

    /// Returns the factory that gives the log's partitions a state machine, if the case uses that feature.
    pub(crate) fn state_machines(self) -> MachineFactory {
        tidelog::machines(move |name| {
            (self.feature == AppendFeature::StateMachine && name.log.as_str() == LOG)
                .then_some(RecordCounter(0))
        })
    }

    /// Returns the configuration of node `id`. Segments are as small as allowed, because the setup also runs under
    /// valgrind.
    pub(crate) fn config(self, id: u64, dir: &Path, addresses: &[SocketAddr]) -> Config {
        let nodes: Vec<String> = (1..)
            .zip(addresses)
            .map(|(id, address)| format!("{{ id = {id}, address = \"{address}\" }}"))
            .collect();
        let text = format!(
            "[node]\nid = {id}\ndata_dir = {dir:?}\ncreate = true\n\
             [cluster]\nname = \"cost\"\npartitions = 1\nnodes = [{}]\n\
             [wal]\nsegment_size = \"16MiB\"\n",
            nodes.join(", ")
        );
        let mut config = Config::parse(&text, "the case").expect("the case's configuration is valid");
        // A case is too short for the segments to grow, and stands for a node that has been running under its load.
        config.wal.start_small = false;
        config
    }
}

/// Returns the options of a node whose event loop the benchmark drives itself. The WAL's buffers return to their pool
/// only when its cache is full, and until then each batch allocates. The cache is therefore small enough for the
/// warm-up to fill it.
pub(crate) fn options(config: &Config) -> Options {
    let mut options = Options::from(config);
    options.wal.cache = 1 << 20;
    options
}

/// Formats the name of the case. For example, `n3-p1000-w256-128B` has 3 nodes, 1,000 partitions, 256 writers and
/// payloads of 128 bytes.
impl fmt::Display for CostCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}-p{}-w{}-", self.nodes, self.partitions, self.writers)?;
        if self.writers == 0 {
            return f.write_str(if self.scenario == Scenario::IdleRetention { "retention" } else { "empty" });
        }
        write!(f, "{}B", self.payload_bytes)?;
        if self.connections > 1 {
            write!(f, "-c{}", self.connections)?;
        }
        f.write_str(match self.feature {
            AppendFeature::Basic => "",
            AppendFeature::Session => "-session",
            AppendFeature::Fence => "-fence",
            AppendFeature::StateMachine => "-state-machine",
        })?;
        match self.scenario {
            Scenario::Appends | Scenario::IdleRetention => Ok(()),
            Scenario::Client { shares_writer: false } => f.write_str("-client"),
            Scenario::Client { shares_writer: true } => f.write_str("-client-writer"),
            Scenario::Tails { at_follower: false } => write!(f, "-t{TAILS}"),
            Scenario::Tails { at_follower: true } => write!(f, "-t{TAILS}-follower"),
        }
    }
}
