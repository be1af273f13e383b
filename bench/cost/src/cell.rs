//! A cell of the benchmark: a cluster and a load.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use tidelog::config::Config;
use tidelog::internal::Options;
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;

/// Records in a round of the larger load.
const MANY: u64 = 256;

/// The load runs in rounds. Each writer appends one record, and the next round begins when all records are
/// acknowledged. The records go to the partitions in turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CostCase {
    pub(crate) nodes: u64,
    pub(crate) partitions: u64,
    pub(crate) writers: u64,
    pub(crate) payload_bytes: usize,
    /// The client's connections to each node.
    pub(crate) connections: u32,
}

impl CostCase {
    /// The sizes of payloads.
    pub(crate) const SMALL: usize = 128;
    pub(crate) const LARGE: usize = 1024;
    /// The least size of a payload that no node copies.
    pub(crate) const IN_PLACE: usize = LARGE_PAYLOAD_BYTES;

    pub(crate) fn all() -> Vec<CostCase> {
        let mut cells = Vec::new();
        for nodes in [1, 3] {
            for partitions in [1, 1000] {
                for writers in [1, MANY] {
                    for payload_bytes in [CostCase::SMALL, CostCase::LARGE] {
                        cells.push(CostCase { nodes, partitions, writers, payload_bytes, connections: 1 });
                    }
                }
            }
            cells.push(CostCase {
                nodes,
                partitions: 1,
                writers: 16,
                payload_bytes: CostCase::IN_PLACE,
                connections: 1,
            });
        }
        for payload_bytes in [CostCase::SMALL, CostCase::LARGE] {
            cells.push(CostCase {
                nodes: 3,
                partitions: 1,
                writers: MANY,
                payload_bytes,
                connections: MANY as u32,
            });
        }
        cells
    }

    pub(crate) fn named(name: &str) -> Option<CostCase> {
        CostCase::all().into_iter().find(|cell| cell.to_string() == name)
    }

    /// The sizes of the rounds before the count. They reach every partition and fill the log's cache.
    pub(crate) fn warm_up(self) -> impl Iterator<Item = u64> {
        let own = match (self.writers, self.payload_bytes) {
            (1, _) => 120,
            (_, CostCase::SMALL) => 20,
            _ => 4,
        };
        let first = if self.payload_bytes == CostCase::IN_PLACE { self.writers } else { MANY };
        std::iter::repeat_n(first, 4).chain(std::iter::repeat_n(self.writers, own))
    }

    /// The counted rounds. Together with the warm-up they fit into one segment.
    pub(crate) fn rounds(self) -> u64 {
        if self.writers == 1 { 200 } else { 8 }
    }

    /// The counted records.
    pub(crate) fn records(self) -> u64 {
        self.rounds() * self.writers
    }

    /// The configuration of node `id`. The log is as small as allowed, because valgrind also runs the set-up.
    pub(crate) fn config(self, id: u64, dir: &Path, addresses: &[SocketAddr]) -> Config {
        let nodes: Vec<String> = (1..)
            .zip(addresses)
            .map(|(id, address)| format!("{{ id = {id}, address = \"{address}\" }}"))
            .collect();
        let text = format!(
            "[node]\nid = {id}\ndata_dir = {dir:?}\ncreate = true\n\
             [cluster]\nname = \"cost\"\npartitions = {}\nnodes = [{}]\n\
             [wal]\nsegment_size = \"16MiB\"\n",
            self.partitions,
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
        write!(f, "n{}-p{}-w{}-{}B", self.nodes, self.partitions, self.writers, self.payload_bytes)?;
        if self.connections > 1 { write!(f, "-c{}", self.connections) } else { Ok(()) }
    }
}
