//! A cell of the benchmark: a cluster and a load.

use crate::machine::RecordCounter;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use tidelog::LogOptions;
use tidelog::config::Config;
use tidelog::embedded::MachineFactory;
use tidelog::internal::Options;
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;

/// Records in a round of the larger load.
const MANY: u64 = 256;

/// The log that takes the records. Its partitions have large ids, as those of every log but `default` do.
pub(crate) const LOG: &str = "cost";

/// What a cell's appends use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AppendFeature {
    Plain,
    /// Each writer has its own session.
    Session,
    /// All writers have the same fence.
    Fence,
    /// A state machine gives each append a result.
    Machine,
}

/// The load runs in rounds. Each writer appends one record, and the next round begins when all records are
/// acknowledged. The records go to the partitions in turn. Without writers, a round is one empty turn of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CostCase {
    pub(crate) nodes: u64,
    pub(crate) partitions: u64,
    pub(crate) writers: u64,
    pub(crate) payload_bytes: usize,
    /// The client's connections to each node.
    pub(crate) connections: u32,
    pub(crate) feature: AppendFeature,
}

impl CostCase {
    /// The sizes of payloads.
    pub(crate) const SMALL: usize = 128;
    pub(crate) const LARGE: usize = 1024;
    /// The least size of a payload that no node copies.
    pub(crate) const IN_PLACE: usize = LARGE_PAYLOAD_BYTES;

    pub(crate) fn all() -> Vec<CostCase> {
        let base = CostCase {
            nodes: 3,
            partitions: 1,
            writers: MANY,
            payload_bytes: CostCase::SMALL,
            connections: 1,
            feature: AppendFeature::Plain,
        };
        let mut cells = Vec::new();
        for nodes in [1, 3] {
            cells.push(CostCase { nodes, writers: 0, ..base });
            for partitions in [1, 1000] {
                for writers in [1, MANY] {
                    for payload_bytes in [CostCase::SMALL, CostCase::LARGE] {
                        cells.push(CostCase { nodes, partitions, writers, payload_bytes, ..base });
                    }
                }
            }
            cells.push(CostCase { nodes, writers: 16, payload_bytes: CostCase::IN_PLACE, ..base });
            for feature in [AppendFeature::Session, AppendFeature::Fence, AppendFeature::Machine] {
                cells.push(CostCase { nodes, feature, ..base });
            }
        }
        for payload_bytes in [CostCase::SMALL, CostCase::LARGE] {
            cells.push(CostCase { payload_bytes, connections: MANY as u32, ..base });
        }
        cells
    }

    pub(crate) fn named(name: &str) -> Option<CostCase> {
        CostCase::all().into_iter().find(|cell| cell.to_string() == name)
    }

    /// The sizes of the rounds before the count. They reach every partition and fill the log's cache.
    pub(crate) fn warm_up(self) -> impl Iterator<Item = u64> {
        let own = match (self.writers, self.payload_bytes) {
            (0, _) => 1000, // until the last messages and writes have ended
            (1, _) => 130,  // the cache holds 128 small batches
            (_, CostCase::SMALL) => 20,
            _ => 4,
        };
        let first = if self.payload_bytes == CostCase::IN_PLACE { self.writers } else { MANY };
        std::iter::repeat_n(first, 4).chain(std::iter::repeat_n(self.writers, own))
    }

    /// The counted rounds. Together with the warm-up they fit into one segment.
    pub(crate) fn rounds(self) -> u64 {
        if self.writers <= 1 { 200 } else { 8 }
    }

    /// The counted records, or empty turns.
    pub(crate) fn records(self) -> u64 {
        self.rounds() * self.writers.max(1)
    }

    pub(crate) fn log_options(self) -> LogOptions {
        LogOptions::until_trimmed().partitions(self.partitions as u32)
    }

    pub(crate) fn machines(self) -> MachineFactory {
        tidelog::machines(move |name| {
            (self.feature == AppendFeature::Machine && name.log.as_str() == LOG).then_some(RecordCounter(0))
        })
    }

    /// The configuration of node `id`. The log is as small as allowed, because valgrind also runs the set-up.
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
        Config::parse(&text, "the cell").expect("the cell's configuration is valid")
    }
}

/// The settings of a node that the benchmark turns itself. Buffers return to their pool only when the cache
/// is full, so the cache is small enough for the warm-up to fill it.
pub(crate) fn options(config: &Config) -> Options {
    let mut options = Options::from(config);
    options.wal.cache = 1 << 20;
    options
}

impl fmt::Display for CostCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}-p{}-w{}-", self.nodes, self.partitions, self.writers)?;
        if self.writers == 0 {
            return f.write_str("empty");
        }
        write!(f, "{}B", self.payload_bytes)?;
        if self.connections > 1 {
            write!(f, "-c{}", self.connections)?;
        }
        f.write_str(match self.feature {
            AppendFeature::Plain => "",
            AppendFeature::Session => "-session",
            AppendFeature::Fence => "-fence",
            AppendFeature::Machine => "-machine",
        })
    }
}
