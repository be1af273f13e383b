//! The deterministic simulator: it runs entire clusters of production code in a simulated world, and checks invariants.
//!
//! Each node is the engine's real node, with its WAL, its replicas and the transport of the network crate. It runs on
//! the simulated disk, network, clock and randomness of `tidelog-sim`. The clients are production code as well. A seed
//! determines the cluster's configuration, the workload, and a subset of all faults. After every tick of a node,
//! checkers outside the product compare disks, messages and responses with the invariants in
//! `docs/internals/invariants.md`. At the end of a run all faults stop; the cluster must then make progress, and all
//! replicas must converge.
//!
//! - **Guarantees.** The same seed and the same build give the same trace hash. A failure report names the invariant,
//!   the event, and the command that reproduces it.
//! - **Out of scope.** The product's internals. The simulator replaces no part of the product.
//!
//! `tools/test/simulator/README.md` describes the faults and the checkers.

mod archives;
mod backups;
mod bucket;
mod campaign;
mod certificate;
mod checkers;
mod cli;
mod client;
mod cluster;
mod core_app;
mod corruption;
mod embedded_app;
mod faults;
mod hostile;
mod idle_periods;
mod kafka;
mod kafka_batch;
mod key_history;
mod log_history;
mod log_owner;
mod measuring_writer;
mod members;
mod node;
mod node_configs;
mod open_prediction;
mod operator;
mod panics;
mod payload;
mod profile;
mod report;
mod run;
#[cfg(test)]
mod scenario;
mod schedule;
mod scheduled_event;
mod services;
mod shared_io;
mod state_machine;
mod switches;
mod tail_checker;
mod tap;
mod tasks;
mod testbed;
mod time;
mod undecided;
mod wal_reader;
mod wire;
mod workload;

fn main() -> std::process::ExitCode {
    cli::main()
}

/// Returns the factor by which randomised tests run longer than usual.
#[cfg(test)]
fn test_rounds() -> u64 {
    std::env::var("TIDELOG_TEST_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(1)
}

/// The options of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct SimOptions {
    /// The seed that determines the whole run.
    seed: u64,
    /// The simulated seconds during which faults are injected, if the seed is not to decide. The fault-free phase and
    /// the final checks come afterwards.
    seconds: Option<u64>,
    /// The number of trace lines to report with a failure.
    trace_lines: usize,
    /// The switches that are forced on or off.
    overrides: switches::Overrides,
}

impl SimOptions {
    /// Returns the command that reproduces this run.
    fn replay_command(&self) -> String {
        let seconds = self.seconds.map(|seconds| format!(" --seconds {seconds}")).unwrap_or_default();
        let flag = |(name, is_on): (&String, &bool)| {
            format!(" --{} {name}", if *is_on { "with" } else { "without" })
        };
        let overrides: String = self.overrides.iter().map(flag).collect();
        format!("tidelog-simulator --seed {}{seconds}{overrides}", self.seed)
    }
}
