//! Benchmark drivers for the systems that Tidelog is compared with. `compare.py` starts them, and passes all arguments
//! as `NAME=VALUE`.
//!
//! A load generator prints the results of one measurement as JSON. A node prints its address when it is ready, and
//! runs until it is killed. Every system acknowledges a record only after an fsync: on one node, or on two of three.

mod baseline;
mod batch;
mod connections;
mod disk;
mod etcd;
mod load;
mod local_log;
mod meter;
mod raft_log;

use std::process::ExitCode;
use std::str::FromStr;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The `NAME=VALUE` arguments of the command line.
struct Args(Vec<String>);

impl Args {
    fn get<T: FromStr>(&self, name: &str) -> Result<T> {
        parse(name, self.raw(name).ok_or_else(|| format!("{name}=VALUE is missing"))?)
    }

    /// Parses a comma-separated list. A missing argument yields an empty list.
    fn list<T: FromStr>(&self, name: &str) -> Result<Vec<T>> {
        self.raw(name).unwrap_or("").split_terminator(',').map(|text| parse(name, text)).collect()
    }

    fn raw(&self, name: &str) -> Option<&str> {
        self.0.iter().find_map(|arg| arg.strip_prefix(name)?.strip_prefix('='))
    }
}

fn parse<T: FromStr>(name: &str, text: &str) -> Result<T> {
    text.parse().map_err(|_| format!("{text:?} is not a valid value for {name}").into())
}

fn main() -> ExitCode {
    let args = Args(std::env::args().skip(1).collect());
    let result = match args.0.first().map(String::as_str) {
        Some("baseline") => baseline::embedded(&args),
        Some("baseline-node") => baseline::node(&args),
        Some("raft-engine") => raft_log::embedded(&args),
        Some("raft-engine-fill") => raft_log::fill(&args),
        Some("raft-engine-open") => raft_log::reopen(&args),
        Some("local-log") => local_log::threads(&args),
        Some("local-log-futures") => local_log::futures(&args),
        Some("local-log-fill") => local_log::fill(&args),
        Some("local-log-open") => local_log::reopen(&args),
        Some("client") => load::run_clients(&args),
        Some("etcd") => etcd::load(&args),
        _ => {
            eprintln!("error: this program has the drivers of bench/competitors/compare.py; run that script");
            return ExitCode::from(2);
        }
    };
    result.inspect_err(|error| eprintln!("error: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
