//! The command-line interface: commands, flags and examples. Scripts rely on them, so they must stay stable.

use crate::commands::{
    access, append, backup, bench, cluster, config, cursor, debug, demo, dev, doctor, group, init, keys,
    leader, leases, log, manual, member, node, pki, read, serve, snapshot, status, tail, top, tune, wal,
};
use crate::failure::{Exit, Failure};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

/// Tidelog, a replicated write-ahead log: run nodes, append and read records, inspect
/// and repair data, measure.
#[derive(Parser, Debug)]
#[command(
    name = "tidelog",
    version,
    arg_required_else_help = true,
    after_help = after_help()
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Returns the text at the end of the top-level help, which lists the optional features that are missing from this
/// build.
fn after_help() -> String {
    let features = [
        ("encryption", cfg!(feature = "encryption")),
        ("s3", cfg!(feature = "s3")),
        ("top", cfg!(feature = "top")),
    ];
    let missing = Vec::from_iter(features.iter().filter(|(_, is_built)| !is_built).map(|(name, _)| *name));
    let mut help = String::from(
        "Examples:\n  tidelog demo\n  tidelog dev\n\n\
         Results go to stdout, errors and logs to stderr. Set the environment variable TIDELOG_LOG=info to see \
         more of the log. `tidelog COMMAND --help` explains a command and shows examples.\n\n\
         Exit codes: 0 success, 1 failure, 2 wrong usage or configuration.",
    );
    if !missing.is_empty() {
        help += &format!(
            "\n\nFeatures that this build lacks: {}. Build with `--features full` for all.",
            missing.join(", ")
        );
    }
    help
}

impl Cli {
    /// Parses this process's arguments. If that prints help or an error, the process exits.
    pub(crate) fn from_process_args() -> Cli {
        let matches = with_unwrapped_examples(Cli::command()).get_matches();
        Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }
}

/// Moves the examples of each command into its help template, where lines are not wrapped. A wrapped example would fail
/// when pasted into a shell.
fn with_unwrapped_examples(command: clap::Command) -> clap::Command {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let (examples, notes) = help.split_once("\n\n").unwrap_or((&help, ""));
    let template_start = "{about-with-newline}\n{usage-heading} {usage}\n\n{all-args}";
    command
        .help_template(format!("{template_start}\n\n{examples}{{after-help}}"))
        .after_help(notes.to_owned())
        .mut_subcommands(with_unwrapped_examples)
}

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Run three nodes on this machine under load, kill the leader half-way, and
    /// check that no record was lost
    #[command(after_help = demo::EXAMPLES)]
    Demo(demo::Args),
    /// Run a cluster on this machine until Ctrl-C, to try commands and applications against it
    #[command(after_help = dev::EXAMPLES)]
    Dev(dev::Args),
    /// Create the data directory of a node of a new cluster
    #[command(after_help = init::EXAMPLES)]
    Init(init::Args),
    /// Run one node in the foreground, until SIGTERM or SIGINT
    #[command(after_help = serve::EXAMPLES)]
    Serve(serve::Args),
    /// Create, alter, list, describe, trim, seal and delete logs
    #[command(subcommand, after_help = log::EXAMPLES)]
    Log(log::Command),
    /// Append records from a file or from standard input, and report the outcome of each
    #[command(after_help = append::EXAMPLES)]
    Append(append::Args),
    /// Read the committed records of a partition
    #[command(after_help = read::READ_EXAMPLES)]
    Read(read::Args),
    /// Follow a partition: print committed records, and each new one when it is committed
    #[command(after_help = tail::EXAMPLES)]
    Tail(tail::Args),
    /// Set, list and delete cursors: named offsets that keep records from being removed
    #[command(subcommand, after_help = cursor::EXAMPLES)]
    Cursor(cursor::Command),
    /// Show the consumer groups of Kafka clients, with their members and lag
    #[command(subcommand, after_help = group::EXAMPLES)]
    Group(group::Command),
    /// Show a summary of the cluster, or every replica in detail
    #[command(after_help = status::EXAMPLES)]
    Status(status::Args),
    /// Watch rates, latencies, lag and disks by node and shard, and the busiest logs
    #[command(after_help = top::EXAMPLES)]
    Top(top::Args),
    /// Collect diagnostics for a bug report
    #[command(subcommand, after_help = debug::EXAMPLES)]
    Debug(debug::Command),
    /// Let nodes join and leave the cluster; list and change the members of a partition
    #[command(subcommand, after_help = member::EXAMPLES)]
    Member(member::Command),
    /// Show the placement and moves of partitions; change all members of a partition at once
    #[command(subcommand, after_help = member::partitions::EXAMPLES)]
    Partition(member::partitions::Command),
    /// Get, set, delete, list and watch keys in the cluster's consistent key-value store
    #[command(subcommand, after_help = keys::EXAMPLES)]
    Core(keys::Command),
    /// Grant, renew, revoke and list leases on resources; run a command under a lease
    #[command(subcommand, after_help = leases::LEASE_EXAMPLES)]
    Lease(leases::LeaseCommand),
    /// Distribute tasks over a group of running applications
    #[command(subcommand, after_help = leases::TASK_EXAMPLES)]
    Task(leases::TaskCommand),
    /// Check the health of a cluster, raise its feature level, or confirm a step of its clocks
    #[command(subcommand, after_help = cluster::EXAMPLES)]
    Cluster(cluster::Command),
    /// Recover partitions that have permanently lost their quorum
    #[command(subcommand, after_help = member::recover::EXAMPLES)]
    Recover(member::recover::Command),
    /// Transfer the leadership of partitions to another node
    #[command(subcommand, after_help = leader::EXAMPLES)]
    Leader(leader::Command),
    /// Create, list and verify backups, in a directory or in S3
    #[command(subcommand, after_help = backup::EXAMPLES)]
    Backup(backup::Command),
    /// Restore a backup into a new cluster, or one of its logs into any cluster
    #[command(after_help = backup::RESTORE_EXAMPLES)]
    Restore(backup::RestoreArgs),
    /// Take snapshots of state machines
    #[command(subcommand, after_help = snapshot::EXAMPLES)]
    Snapshot(snapshot::Command),
    /// Inspect, verify, compare and repair the WAL in a data directory
    #[command(subcommand, after_help = wal::EXAMPLES)]
    Wal(wal::Command),
    /// List the nodes; drain or undrain a node, or let it adopt a data directory that was moved
    #[command(subcommand, after_help = node::EXAMPLES)]
    Node(node::Command),
    /// Write, check, show and explain the configuration of a node
    #[command(subcommand, after_help = config::EXAMPLES)]
    Config(config::Command),
    /// Create a certificate authority, and certificates for nodes and clients
    #[command(subcommand, after_help = pki::EXAMPLES)]
    Pki(pki::Command),
    /// Grant, revoke and list the permissions of clients
    #[command(subcommand, after_help = access::ACL_EXAMPLES)]
    Acl(access::AclCommand),
    /// Limit the connections, the traffic and the durable state of clients
    #[command(subcommand, after_help = access::QUOTA_EXAMPLES)]
    Quota(access::QuotaCommand),
    /// Measure throughput and latency
    #[command(subcommand, after_help = bench::EXAMPLES)]
    Bench(bench::Command),
    /// Measure which values of the configuration suit a disk, and write them to a profile
    #[command(after_help = tune::EXAMPLES)]
    Tune(tune::Args),
    /// Check whether this host is fit for a node: kernel, io_uring, direct I/O, limits,
    /// latency of durable writes
    #[command(after_help = doctor::EXAMPLES)]
    Doctor(doctor::Args),
    /// Print the script with which a shell completes commands and flags
    #[command(after_help = manual::COMPLETIONS_EXAMPLES)]
    Completions(manual::CompletionsArgs),
    /// Write the manual pages of all commands
    #[command(after_help = manual::MAN_EXAMPLES)]
    Man(manual::ManArgs),
}

impl Command {
    /// Returns the default log level, which `TIDELOG_LOG` overrides. A node also logs normal events, while other
    /// commands log only problems.
    pub(crate) fn log_level(&self) -> tracing::Level {
        match self {
            Command::Serve(_) => tracing::Level::INFO,
            _ => tracing::Level::WARN,
        }
    }

    pub(crate) fn run(self) -> Result<Exit, Failure> {
        match self {
            Command::Demo(args) => demo::run(args),
            Command::Dev(args) => dev::run(&args),
            Command::Completions(args) => manual::completions(&args, Cli::command()),
            Command::Man(args) => manual::man(&args, Cli::command()),
            Command::Init(args) => init::run(&args),
            Command::Serve(args) => serve::run(args),
            Command::Log(command) => log::run(command),
            Command::Cursor(command) => cursor::run(command),
            Command::Group(command) => group::run(command),
            Command::Append(args) => append::run(args),
            Command::Read(args) => read::run(args),
            Command::Tail(args) => tail::run(args),
            Command::Status(args) => status::run(args),
            Command::Top(args) => top::run(args),
            Command::Debug(command) => debug::run(command),
            Command::Member(command) => member::run(command),
            Command::Partition(command) => member::partitions::run(command),
            Command::Core(command) => keys::run(command),
            Command::Lease(command) => leases::run(command),
            Command::Task(command) => leases::run_task(command),
            Command::Cluster(command) => cluster::run(command),
            Command::Recover(command) => member::recover::run(command),
            Command::Leader(command) => leader::run(command),
            Command::Node(command) => node::run(command),
            Command::Backup(command) => backup::run(command),
            Command::Restore(args) => backup::restore(args),
            Command::Wal(command) => wal::run(command),
            Command::Config(command) => config::run(command),
            Command::Pki(command) => pki::run(command),
            Command::Acl(command) => access::run_acl(command),
            Command::Quota(command) => access::run_quota(command),
            Command::Bench(command) => bench::run(command),
            Command::Tune(args) => tune::run(&args),
            Command::Doctor(args) => doctor::run(args),
            Command::Snapshot(command) => snapshot::run(command),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definitions_are_consistent() {
        Cli::command().debug_assert();
    }

    /// The commands on these pages take minutes, so no test runs them, and this test only parses them.
    #[test]
    fn commands_in_tuning_and_benchmark_docs_parse() {
        let pages =
            [include_str!("../../../docs/tuning.md"), include_str!("../../../docs/benchmarks.md")].concat();
        let commands: Vec<&str> =
            pages.lines().map(str::trim).filter(|line| line.starts_with("tidelog ")).collect();
        assert!(commands.len() > 10, "{commands:?}");
        for command in commands {
            let words = || command.split_whitespace().take_while(|word| *word != "#");
            // Some recipes set `TIDELOG_CLUSTER`.
            let parsed = Cli::try_parse_from(words())
                .or_else(|_| Cli::try_parse_from(words().chain(["--cluster", "127.0.0.1:7100"])));
            assert!(parsed.is_ok(), "{command}: {:?}", parsed.err());
        }
    }

    /// Every command and subcommand has an example in its help. `.ci/long 1 examples` also runs them.
    #[test]
    fn every_command_has_an_example_and_every_example_parses() {
        fn check_examples(command: &clap::Command, path: &str) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("Example") && help.contains(path), "{path}: {help:?}");
            let narrow_help =
                with_unwrapped_examples(command.clone()).term_width(40).render_help().to_string();
            // The examples are the indented lines.
            for line in help.lines().filter(|line| line.starts_with("  ")) {
                assert!(
                    narrow_help.contains(line),
                    "the example is wrapped, or is not in the first paragraph: {line}"
                );
                let words = shlex::split(&line.replace("$(", " ")).unwrap_or_else(|| panic!("{line}"));
                // Parse each `tidelog` command of a pipeline separately, with "1" in place of each shell variable.
                for words in words.split(|word| word.starts_with(['|', '&', '<', '>'])) {
                    let Some(program_index) = words.iter().position(|word| word == "tidelog") else {
                        continue;
                    };
                    let words = words[program_index..]
                        .iter()
                        .map(|word| if word.starts_with('$') { "1" } else { word });
                    Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{line}\n{error}"));
                }
            }
            for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
                check_examples(subcommand, &format!("{path} {}", subcommand.get_name()));
            }
        }
        check_examples(&Cli::command(), "tidelog");
    }

    /// Regression test: a message recommended a flag that its command did not have.
    #[test]
    fn messages_and_docs_mention_only_existing_commands_and_flags() {
        let mut program = Cli::command();
        program.build();
        // Whether `invocation`, the words after the program's name, has a subcommand or flag that does not exist.
        let is_unknown = |invocation: &str| {
            let mut command = &program;
            for word in
                invocation.split_whitespace().take_while(|word| !["--", "|", "…", "COMMAND"].contains(word))
            {
                if let Some(flag) = word.strip_prefix("--").and_then(|flag| flag.split(['=', '{']).next()) {
                    if command.get_arguments().all(|arg| arg.get_long() != Some(flag)) {
                        return true;
                    }
                } else if command.has_subcommands()
                    && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
                {
                    let Some(subcommand) = command.find_subcommand(word) else { return true };
                    command = subcommand;
                }
            }
            false
        };
        // Test the check itself first.
        assert!(
            is_unknown("member add --partition 0")
                && is_unknown("member promote")
                && !is_unknown("serve --join A")
        );
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut paths = Vec::from(
            ["README.md", "docs", "engine", "net", "bench/runner/src", "bench/devbench/src", "tools/cli/src"]
                .map(|path| root.join(path)),
        );
        let mut unknown_invocations = Vec::new();
        while let Some(path) = paths.pop() {
            if path.is_dir() && !path.ends_with("target") {
                paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            } else if path.extension().is_some_and(|extension| extension == "rs" || extension == "md") {
                let text = std::fs::read_to_string(&path).unwrap();
                let invocations = text.split("`tidelog ").skip(1).filter_map(|rest| rest.split('`').next());
                unknown_invocations.extend(
                    invocations
                        .filter(|invocation| is_unknown(invocation))
                        .map(|invocation| format!("{}: {invocation}", path.display())),
                );
            }
        }
        assert!(unknown_invocations.is_empty(), "{unknown_invocations:#?}");
    }
}
