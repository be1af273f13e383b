//! `tidelog tune`: benchmarks a disk and writes a *profile* for it: a TOML file of settings that a node's configuration
//! can include.

use crate::commands::bench::node::NodeArgs;
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer};
use crate::progress::Bar;
use crate::{flag, signals};
use std::path::{Path, PathBuf};
use tidelog_runner::results::write_atomically;
use tidelog_runner::tune::{Goal, PROFILE_HEADER, TuneOptions, tune};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog tune --dir . --goal throughput --out tuned.toml
  tidelog tune --dir . --goal latency --rate 20000 --profile nvme --out tuned.toml

Benchmarks a temporary node with different shard counts and write settings, and saves the best settings as a profile, \
a TOML file that a node's configuration can include. None of these settings affects durability. A setting is saved \
only if further rounds confirm the gain, and no metric of the goal gets worse.

To use the result, add it to the node's configuration, as in profile = [\"tuned.toml\"], after any profiles that the \
search started from.

The benchmark saturates the disk, so run it while no node is using that disk.";

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum GoalArg {
    /// Lower the median latency at --rate, without raising the 99th percentile
    Latency,
    /// Raise the records per second with --writers concurrent writers
    Throughput,
    /// Improve latency or throughput, without worsening the other or the CPU time at --rate
    Balanced,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory on the disk to tune for. The benchmark writes to a temporary subdirectory, and removes it afterwards
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// What to optimize for
    #[arg(long, value_enum, default_value = "balanced")]
    goal: GoalArg,
    /// Profile file to write. Its name must end with .toml
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Time for the whole search. More time allows longer rounds and evaluates more candidates. On a very slow disk,
    /// confirming the result can take longer
    #[arg(long, value_name = "SECONDS", default_value_t = 180, value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Size of each record's payload
    #[arg(long, value_name = "SIZE", default_value = "1KiB", value_parser = flag::bytes)]
    payload: u64,
    /// Records per second at which latency is measured
    #[arg(long, value_name = "RATE", default_value_t = 5000, value_parser = clap::value_parser!(u32).range(100..=10_000_000))]
    rate: u32,
    /// Number of writers with which throughput is measured. Each has one record in flight. Default: 256 for each partition
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    writers: Option<u32>,
    /// Number of partitions over which the records are spread, which is also the maximum number of shards tried.
    /// Default: the largest power of two up to half of the cores and up to 32
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    partitions: Option<u32>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    if args.out.extension().is_none_or(|extension| extension != "toml") {
        return Err(Failure::usage(format!("{} does not end with .toml", args.out.display()))
            .advise("set --out to a name such as tuned.toml"));
    }
    super::bench::prepare_to_write(&args.out, &format!("# {PROFILE_HEADER}"))?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let partitions = args.partitions.unwrap_or(1 << (cores / 2).clamp(1, 32).ilog2());
    let base_config = args.node.config(&args.dir, partitions.into())?;
    check_not_base_profile(&args.out, &base_config.profile, args.node.config.as_deref())?;
    let options = TuneOptions {
        goal: match args.goal {
            GoalArg::Latency => Goal::Latency,
            GoalArg::Throughput => Goal::Throughput,
            GoalArg::Balanced => Goal::Balanced,
        },
        seconds: args.seconds,
        payload_bytes: usize::try_from(args.payload).map_err(Failure::usage)?,
        offered_per_s: args.rate,
        writers: args.writers.unwrap_or((256 * partitions).min(65_536)),
    };
    // Remove the benchmark's data if the command is interrupted.
    signals::sweep_on_interrupt(args.dir.clone())?;
    super::bench::warn_if_unoptimised();
    let tuning_result = tune(&base_config, options, &Bar::new())?;
    // The result is printed even if the file cannot be written, and vice versa.
    let write_result = tuning_result.profile().and_then(|text| write_atomically(&args.out, text.as_bytes()));
    let mut out = Printer::new();
    match args.output.output {
        Output::Json => out.object(&tuning_result)?,
        Output::Text => out.line(&tuning_result)?,
    }
    out.flush()?;
    write_result?;
    if args.output.output == Output::Text {
        out.line(format_args!("Wrote {}.", args.out.display()))?;
        if !tuning_result.values.is_empty() {
            let path = std::path::absolute(&args.out).map_err(Failure::failed)?;
            out.line(format_args!("  next: add {path:?} to the list `profile` in the node's configuration"))?;
        }
        out.flush()?;
    }
    Ok(Exit::Success)
}

/// Fails if `out` is one of the profiles that the search starts from. The new file contains only the changes, so the
/// old values would be lost. Paths in `profiles` are relative to the working directory, or to the directory of the file
/// `config`.
fn check_not_base_profile(out: &Path, profiles: &[String], config: Option<&Path>) -> Result<(), Failure> {
    let Ok(file) = out.canonicalize() else { return Ok(()) };
    let dirs = [Some(Path::new("")), config.and_then(Path::parent)];
    let mut paths = dirs.into_iter().flatten().flat_map(|dir| profiles.iter().map(|name| dir.join(name)));
    if paths.any(|path| path.canonicalize().is_ok_and(|path| path == file)) {
        let message =
            format!("--out would overwrite {}, a profile that the search starts from", out.display());
        return Err(
            Failure::usage(message).advise("choose another name for --out, or start without that profile")
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_profile_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let (out, config) = (dir.path().join("tuned.toml"), dir.path().join("node.toml"));
        std::fs::write(&out, "").unwrap();
        let is_rejected = |name: &str, config| check_not_base_profile(&out, &[name.into()], config).is_err();
        assert!(
            is_rejected("tuned.toml", Some(config.as_path())) && is_rejected(out.to_str().unwrap(), None)
        );
        assert!(!is_rejected("nvme", Some(config.as_path())));
    }
}
