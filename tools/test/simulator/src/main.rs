//! The simulator: whole clusters of production code in a simulated world, with checkers.
//!
//! Each node is the engine's own node with its WAL, its replicas and the transport of the network crate. It runs over
//! the disk, network, clock and randomness of `tidelog-sim`. The clients are production code as well. A seed determines
//! the shape of the cluster, the load, and a subset of all faults. After every turn of a node, checkers outside the
//! product compare disks, messages and answers with the invariants of `docs/INVARIANTS.md`. In the end all faults stop.
//! Then the cluster must make progress, and all replicas must become equal.
//!
//! - **Promises.** The same seed and the same build give the same trace hash. A failure names the invariant,
//!   the event, and the command that repeats it.
//! - **Not known here.** The inner workings of the product. The simulator replaces no part of it.
//!
//! `tools/test/simulator/README.md` describes the faults and the checkers.

mod campaign;
mod certificate;
mod checkers;
mod cli;
mod client;
mod cluster;
mod embedder;
mod faults;
mod following;
mod foretold;
mod hostile;
mod key_history;
mod log_history;
mod lull;
mod machine;
mod members;
mod owner;
mod panics;
mod payload;
mod platter;
mod profile;
mod program;
mod report;
mod rot;
mod run;
mod shared_io;
mod statements;
mod tail;
mod tap;
mod undecided;
mod wire;
mod workload;

fn main() -> std::process::ExitCode {
    cli::main()
}

/// The options of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
struct SimOptions {
    /// The seed that determines the whole run.
    seed: u64,
    /// Simulated seconds under faults; healing and checking come after them.
    seconds: u64,
    /// Forces disk corruption. Otherwise the seed decides, as for other faults.
    damage: bool,
    /// Lines of the trace to report with a failure.
    trace_lines: usize,
}

impl Default for SimOptions {
    fn default() -> SimOptions {
        SimOptions { seed: 0, seconds: 60, damage: false, trace_lines: 0 }
    }
}

impl SimOptions {
    /// The command that runs this again.
    fn replay(&self) -> String {
        let damage = if self.damage { " --damage" } else { "" };
        format!("tidelog-simulator --seed {} --seconds {}{damage}", self.seed, self.seconds)
    }
}
