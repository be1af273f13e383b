//! The command-line interface: commands, flags and examples. Scripts rely on them, so they must stay stable.

mod help;
#[cfg(test)]
mod reference;
mod tips;

use crate::commands::{
    access, append, backup, bench, cluster, config, context, cursor, debug, demo, dev, doctor, group, init,
    keys, leases, log, manual, member, node, pki, read, serve, status, tail, top, user, wal,
};
use crate::failure::{Exit, Failure};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

/// Tidelog, a replicated write-ahead log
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
        "Example: tidelog dev, and in another terminal: echo hello | tidelog append\n\n\
         `tidelog COMMAND -h` shows the common flags and examples, and --help all flags.\n\
         To set up a real cluster, begin with `tidelog config --help`.\n\
         Kafka-style aliases: topic (log), produce (append) and consume (tail).\n\
         The consistent core is the Raft group that stores the cluster's metadata.\n\
         A partition's generation is Raft's term.\n\
         Exit codes: 0 success, 1 failure, 2 invalid usage or configuration.\n\
         Errors and logs go to stderr. Set TIDELOG_LOG=info to see more.",
    );
    if !missing.is_empty() {
        help += &format!("\nFeatures that this build lacks: {} (see `--features full`).", missing.join(", "));
    }
    help
}

impl Cli {
    /// Parses this process's arguments. If that prints help or an error, the process exits.
    pub(crate) fn from_process_args() -> Cli {
        let matches = help::lay_out(Cli::command()).try_get_matches().unwrap_or_else(|error| {
            tips::add_tip(error, &Cli::command(), std::env::args_os().skip(1)).exit()
        });
        Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }
}

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Kill a leader under load and verify every record
    #[command(after_help = demo::EXAMPLES)]
    Demo(demo::Args),
    /// Run a local development cluster until Ctrl-C
    #[command(after_help = dev::EXAMPLES)]
    Dev(dev::Args),
    /// Check whether the cluster is healthy
    #[command(after_help = cluster::health::EXAMPLES)]
    Health(cluster::health::Args),
    /// Create the data directory of a node
    #[command(after_help = init::EXAMPLES)]
    Init(init::Args),
    /// Run a node in the foreground
    #[command(after_help = serve::EXAMPLES)]
    Serve(serve::Args),
    /// Create, list, alter, trim and delete logs (topics)
    #[command(subcommand, alias = "topic", after_help = log::EXAMPLES)]
    Log(log::Command),
    /// Append records from standard input or a file
    #[command(alias = "produce", after_help = append::EXAMPLES)]
    Append(append::Args),
    /// Print the records of a log
    #[command(after_help = read::READ_EXAMPLES)]
    Read(read::Args),
    /// Follow a log, and print each new record
    #[command(alias = "consume", after_help = tail::EXAMPLES)]
    Tail(tail::Args),
    /// Manage named offsets that protect unread records
    #[command(subcommand, after_help = cursor::EXAMPLES)]
    Cursor(cursor::Command),
    /// Show the lag of Kafka consumer groups, or reset them
    #[command(subcommand, after_help = group::EXAMPLES)]
    Group(group::Command),
    /// Show the state of the nodes and their replicas
    #[command(after_help = status::EXAMPLES)]
    Status(status::Args),
    /// Watch throughput, latency, lag and disk usage live
    #[command(after_help = top::EXAMPLES)]
    Top(top::Args),
    /// Collect diagnostics for a bug report
    #[command(subcommand, after_help = debug::EXAMPLES)]
    Debug(debug::Command),
    /// Inspect partitions, and move replicas and leaders
    #[command(subcommand, after_help = member::partitions::EXAMPLES)]
    Partition(member::partitions::Command),
    /// Get, put and watch keys in the metadata store
    #[command(subcommand, after_help = keys::EXAMPLES)]
    Kv(keys::Command),
    /// Acquire leases, or run a command under a lease
    #[command(subcommand, after_help = leases::LEASE_EXAMPLES)]
    Lease(leases::LeaseCommand),
    /// Distribute tasks over a group of applications
    #[command(subcommand, after_help = leases::TASK_EXAMPLES)]
    Task(leases::TaskCommand),
    /// Change cluster settings, or finalize an upgrade
    #[command(subcommand, after_help = cluster::EXAMPLES)]
    Cluster(cluster::Command),
    /// Recover from the permanent loss of a quorum
    #[command(subcommand, after_help = member::recover::EXAMPLES)]
    Recover(member::recover::Command),
    /// Create, list, verify and prune backups
    #[command(subcommand, after_help = backup::EXAMPLES)]
    Backup(backup::Command),
    /// Restore a cluster or a single log from a backup
    #[command(after_help = backup::RESTORE_EXAMPLES)]
    Restore(backup::RestoreArgs),
    /// Inspect, verify and repair a data directory
    #[command(subcommand, after_help = wal::EXAMPLES)]
    Wal(wal::Command),
    /// List, add, drain, replace and remove nodes
    #[command(subcommand, after_help = node::EXAMPLES)]
    Node(node::Command),
    /// Write, check and explain a node's configuration
    #[command(subcommand, after_help = config::EXAMPLES)]
    Config(config::Command),
    /// Save and switch between cluster addresses
    #[command(subcommand, after_help = context::EXAMPLES)]
    Context(context::Command),
    /// Create a CA and certificates for mTLS
    #[command(subcommand, after_help = pki::EXAMPLES)]
    Pki(pki::Command),
    /// Manage the passwords of Kafka clients
    #[command(subcommand, after_help = user::EXAMPLES)]
    User(user::Command),
    /// Grant and revoke client permissions
    #[command(subcommand, after_help = access::ACL_EXAMPLES)]
    Acl(access::AclCommand),
    /// Limit the resources that a client may use
    #[command(subcommand, after_help = access::QUOTA_EXAMPLES)]
    Quota(access::QuotaCommand),
    /// Measure throughput and latency
    #[command(subcommand, after_help = bench::EXAMPLES)]
    Bench(bench::Command),
    /// Check this host's kernel, disk and limits
    #[command(after_help = doctor::EXAMPLES)]
    Doctor(doctor::Args),
    /// Generate shell completions or the man pages
    #[command(after_help = manual::EXAMPLES)]
    Generate(manual::Args),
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
            Command::Generate(args) => manual::run(&args, Cli::command()),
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
            Command::Health(args) => cluster::health::run(&args),
            Command::Partition(command) => member::partitions::run(command),
            Command::Kv(command) => keys::run(command),
            Command::Lease(command) => leases::run(command),
            Command::Task(command) => leases::run_task(command),
            Command::Cluster(command) => cluster::run(command),
            Command::Recover(command) => member::recover::run(command),
            Command::Node(command) => node::run(command),
            Command::Backup(command) => backup::run(command),
            Command::Restore(args) => backup::restore(args),
            Command::Wal(command) => wal::run(command),
            Command::Config(command) => config::run(command),
            Command::Context(command) => context::run(command),
            Command::Pki(command) => pki::run(command),
            Command::User(command) => user::run(command),
            Command::Acl(command) => access::run_acl(command),
            Command::Quota(command) => access::run_quota(command),
            Command::Bench(command) => bench::run(command),
            Command::Doctor(args) => doctor::run(args),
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

    #[test]
    fn kafka_words_are_aliases() {
        let program = Cli::command();
        for (alias, name) in [("topic", "log"), ("produce", "append"), ("consume", "tail")] {
            assert_eq!(program.find_subcommand(alias).map(clap::Command::get_name), Some(name));
        }
    }

    /// Parses each `tidelog` command of a shell line, with "1" in place of each shell variable.
    fn parse_shell_line(line: &str) -> Result<(), String> {
        let words = shlex::split(&line.replace("$(", " ")).ok_or(format!("{line}\nunbalanced quotes"))?;
        for words in words.split(|word| word.trim_start_matches('2').starts_with(['|', '&', '<', '>'])) {
            let Some(program_index) = words.iter().position(|word| word == "tidelog") else { continue };
            let words =
                words[program_index..].iter().map(|word| if word.starts_with('$') { "1" } else { word });
            match Cli::try_parse_from(words) {
                Err(error) if error.use_stderr() => return Err(format!("{line}\n{error}")),
                _ => {} // --help and --version are errors for clap too
            }
        }
        Ok(())
    }

    /// Returns the paths and contents of the Rust and Markdown files at or below `paths`, which start at the repository.
    fn read_sources(paths: &[&str]) -> Vec<(String, String)> {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut paths = Vec::from_iter(paths.iter().map(|path| root.join(path)));
        let mut files = Vec::new();
        while let Some(path) = paths.pop() {
            if path.is_dir() && !path.ends_with("target") {
                paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            } else if path.extension().is_some_and(|extension| extension == "rs" || extension == "md") {
                files.push((path.display().to_string(), std::fs::read_to_string(&path).unwrap()));
            }
        }
        files
    }

    /// The system tests run the `sh` and `console` blocks of the documentation. A `bash` block has commands that need
    /// other hosts, a disaster or a long time, so this test only parses them.
    #[test]
    fn commands_in_documentation_parse() {
        let mut command_count = 0;
        let mut errors = Vec::new();
        for (path, page) in read_sources(&["README.md", "docs"]) {
            let page = page.replace("\\\n", " ");
            let blocks = page.split("```").filter(|block| {
                block.starts_with("bash\n") || block.starts_with("sh\n") && !page.contains("<!-- ci: run")
            });
            for line in blocks.flat_map(str::lines).map(str::trim).filter(|line| line.starts_with("tidelog "))
            {
                command_count += 1;
                // The value of a shell variable is unknown, so it cannot be validated.
                let is_about_variable =
                    |error: &String| line.contains('$') && error.contains("invalid value '1'");
                let error = parse_shell_line(line).err().filter(|error| !is_about_variable(error));
                errors.extend(error.map(|error| format!("{path}: {error}")));
            }
        }
        assert!(command_count > 50, "too few commands were found: {command_count}");
        assert!(errors.is_empty(), "{}", errors.join("\n"));
    }

    /// Every command and subcommand has an example in its help. `.ci/long 1 examples` also runs them.
    #[test]
    fn every_command_has_an_example_and_every_example_parses() {
        fn check_examples(command: &clap::Command, path: &str) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("Example") && help.contains(path), "{path}: {help:?}");
            let narrow_help = help::lay_out(command.clone()).term_width(40).render_help().to_string();
            // The examples are the indented lines.
            for line in help.lines().filter(|line| line.starts_with("  ")) {
                assert!(
                    narrow_help.contains(line),
                    "the example is wrapped, or is not in the first paragraph: {line}"
                );
                parse_shell_line(line).unwrap_or_else(|error| panic!("{error}"));
            }
            for subcommand in command.get_subcommands() {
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
                    // Aliases count as unknown, so that the texts use one spelling.
                    let Some(subcommand) =
                        command.get_subcommands().find(|subcommand| subcommand.get_name() == word)
                    else {
                        return true;
                    };
                    command = subcommand;
                }
            }
            false
        };
        // Test the check itself first.
        assert!(
            is_unknown("node add --voters 0")
                && is_unknown("node promote")
                && is_unknown("topic list")
                && !is_unknown("serve --join A")
        );
        let paths = ["README.md", "docs", "engine", "net", "bench/runner/src", "tools/cli/src"];
        let mut unknown_invocations = Vec::new();
        for (path, text) in read_sources(&paths) {
            let invocations = text.split("`tidelog ").skip(1).filter_map(|rest| rest.split('`').next());
            let unknown = invocations.filter(|invocation| is_unknown(invocation));
            unknown_invocations.extend(unknown.map(|invocation| format!("{path}: {invocation}")));
        }
        assert!(unknown_invocations.is_empty(), "{unknown_invocations:#?}");
    }
}
