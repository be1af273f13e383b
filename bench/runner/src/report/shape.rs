//! The kind of a measurement, and the parameters of its load.

use core::fmt::{self, Display, Formatter};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The kind of a measurement.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Workload {
    /// Durable appends.
    #[default]
    Append,
    /// Reads of single records, or scans from the disk.
    Read,
    /// Delivery of new records to tailing readers. Latency is the time from the append to the delivery.
    Tail,
    /// Appends while the leader is killed, once in each round.
    Failover,
    /// The run of `tidelog demo`.
    Demo,
}

impl Workload {
    /// Returns the name, as in JSON and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Workload::Append => "append",
            Workload::Read => "read",
            Workload::Tail => "tail",
            Workload::Failover => "failover",
            Workload::Demo => "demo",
        }
    }
}

impl Display for Workload {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The parameters of the load. Two runs can be compared if their workloads and their shapes are equal.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Shape {
    /// `closed` if each writer has one record in flight, or `open` if records are sent on a schedule.
    pub mode: String,
    /// The number of logical writers or readers, in a closed loop.
    pub writers: Option<u32>,
    /// The offered rate of an open loop, in records per second.
    pub offered_per_s: Option<f64>,
    /// The number of connections, for a load over the network.
    pub connections: Option<u32>,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// The number of partitions written to.
    pub partitions: u64,
    /// The number of replicas of each partition, for a load over the network. `None` for an engine in the benchmark
    /// process.
    pub nodes: Option<u32>,
    /// Workload-specific parameters, such as the `consistency` level of reads or the number of `tails`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
}

impl Display for Shape {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        parts.extend(self.writers.map(|writers| format!("{writers} in flight")));
        parts.extend(self.offered_per_s.map(|rate| format!("{rate} records/s offered")));
        parts.push(format!("{} bytes", self.payload_bytes));
        parts.extend((self.partitions > 1).then(|| format!("{} partitions", self.partitions)));
        parts.extend(self.nodes.map(|nodes| format!("{nodes} node{}", if nodes == 1 { "" } else { "s" })));
        parts.extend(self.parameters.iter().map(|(name, value)| format!("{name} {value}")));
        f.write_str(&parts.join(", "))
    }
}
