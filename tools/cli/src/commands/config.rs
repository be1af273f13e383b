//! `tidelog config`: creates, validates, prints and explains a node's configuration. A *key* is one setting, such as
//! `wal.sync`, and a *profile* is a named set of values for keys.

mod cores;
mod init;

pub(crate) use init::{FIRST_PORT, PORT_STRIDE};

use crate::disk_space::DiskSpace;
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer, count};
use serde::Serialize;
use std::path::{Path, PathBuf};
use tidelog::EngineError;
use tidelog::config::{Config, ConfigError, Diagnostic, Explanation, keys};
use tidelog::internal::Options;
use tidelog::internal::directory::{inspect, shards};
use tidelog::internal::identity::Identity;

use tidelog_io::{BackEnd, IoOptions, open_back_end};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog config init first.toml
  tidelog config check first.toml
  tidelog config show first.toml wal.segment_size

Each node has one TOML configuration file. To set up a cluster:

1. For TLS, create a CA with `tidelog pki init`, and certificates for the nodes and for the client admin with \
`tidelog pki issue`.

2. Write each node's file with `tidelog config init`, giving each its own --id and the same --nodes. For TLS, use \
--set to set security.ca, security.certificate and security.key. A node that has a certificate accepts only TLS.

3. On each node, create the data directory with `tidelog init --config FILE`, and start the node with `tidelog serve \
--config FILE`.

4. Check the cluster with `tidelog health`, and create a log with `tidelog log create`.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Write a configuration file for a node, or one for each drive of a host
    #[command(after_help = init::EXAMPLES)]
    Init(init::Args),
    /// Validate a configuration file and the node's data directory
    #[command(after_help = "Example:\n  tidelog config check node.toml\n\n\
        The command lists all errors and warnings. It changes nothing, so the node may be running. The exit code is 2 \
        if there are errors.")]
    Check(FileArgs),
    /// Show the effective value and the origin of every setting, or explain some of them
    #[command(after_help = "Examples:
  tidelog config show node.toml > effective.toml
  tidelog config show node.toml wal.sync")]
    Show(ShowArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct FileArgs {
    /// Configuration file of a node
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ShowArgs {
    /// Configuration file of a node
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Settings to explain with their unit, allowed range and effect, such as wal.sync, or whole sections, such as wal
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Init(args) => init::run(&args),
        Command::Check(args) => check(&args),
        Command::Show(args) if args.keys.is_empty() => show(&args),
        Command::Show(args) => explain(&args),
    }
}

/// An error or a warning about a key, as JSON.
#[derive(Serialize)]
struct DiagnosticLine<'c> {
    line: Option<usize>,
    column: Option<usize>,
    key: &'c str,
    value: &'c str,
    problem: &'c str,
}

impl<'c> From<&'c Diagnostic> for DiagnosticLine<'c> {
    fn from(diagnostic: &'c Diagnostic) -> DiagnosticLine<'c> {
        DiagnosticLine {
            line: diagnostic.at.map(|position| position.line),
            column: diagnostic.at.map(|position| position.column),
            key: &diagnostic.key,
            value: &diagnostic.value,
            problem: &diagnostic.problem,
        }
    }
}

fn diagnostic_lines(diagnostics: &[Diagnostic]) -> Vec<DiagnosticLine<'_>> {
    diagnostics.iter().map(DiagnosticLine::from).collect()
}

/// The JSON output of `tidelog config check`.
#[derive(Serialize)]
struct CheckOutput<'c> {
    file: String,
    /// `ok` or `invalid`.
    outcome: &'static str,
    errors: Vec<DiagnosticLine<'c>>,
    warnings: Vec<DiagnosticLine<'c>>,
    /// Null if the configuration is invalid, or the file system does not report its space.
    space: Option<DiskSpace>,
}

/// Returns the key and the value of the TLS file that an error message is about, if any.
fn tls_file_named_in(config: &Config, message: &str) -> Option<(&'static str, String)> {
    let security = &config.security;
    [
        ("security.ca", &security.ca),
        ("security.certificate", &security.certificate),
        ("security.key", &security.key),
    ]
    .into_iter()
    .find_map(|(key, path)| {
        let path = path.as_ref()?;
        let subject = format!("{}: ", std::path::absolute(path).ok()?.display());
        message.contains(&subject).then(|| (key, format!("{path:?}")))
    })
}

/// Loads the configuration, and checks that a node could start with it and with its data directory. It changes nothing
/// on disk, so the node may be running.
fn load_for_start(file: &Path) -> Result<Config, ConfigError> {
    let mut config = Config::load(file)?;
    let data_dir_diagnostic = |problem| Diagnostic {
        at: None,
        key: "node.data_dir".into(),
        value: format!("{:?}", config.node.data_dir),
        problem,
    };
    let data_dir_error = |problem| ConfigError::Invalid {
        source_name: file.display().to_string(),
        diagnostics: vec![data_dir_diagnostic(problem)],
    };
    let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small())
        .map_err(|error| data_dir_error(error.to_string()))?;
    let options = Options::from(&config);
    if let Err(error) = options.check_cores() {
        let problem = error.to_string();
        let value = format!("{:?}", config.node.cpus);
        let diagnostics = vec![Diagnostic { at: None, key: "node.cpus".into(), value, problem }];
        return Err(ConfigError::Invalid { source_name: file.display().to_string(), diagnostics });
    }
    let network_errors =
        tidelog_net::internal::config_errors(&config).into_iter().map(|error| error.to_string());
    let missing_address =
        config.advertised_address().is_none().then(|| "the node has no address: set node.listen".to_owned());
    let node_diagnostic = |problem: String| {
        let (key, value) =
            tls_file_named_in(&config, &problem).unwrap_or(("node.id", config.node.id.to_string()));
        Diagnostic { at: None, key: key.into(), value, problem }
    };
    let kafka_diagnostics = tidelog_kafka::Port::rejections(&config);
    let diagnostics =
        Vec::from_iter(network_errors.chain(missing_address).map(node_diagnostic).chain(kafka_diagnostics));
    if !diagnostics.is_empty() {
        return Err(ConfigError::Invalid { source_name: file.display().to_string(), diagnostics });
    }
    config.warnings.extend(tidelog_kafka::Port::warnings(&config));
    // `node.shards` may be "auto", so check the limits again with the number of shards that it resolves to.
    if let Ok(shards) = shards(&mut *io, &options) {
        config.check_shards(shards).map_err(|error| match error {
            ConfigError::Invalid { mut diagnostics, .. } => {
                let auto_prefix = format!("\"auto\" means {shards} shards on this host, and ");
                diagnostics.iter_mut().for_each(|diagnostic| diagnostic.problem.insert_str(0, &auto_prefix));
                ConfigError::Invalid { source_name: file.display().to_string(), diagnostics }
            }
            other => other,
        })?;
    }
    match inspect(&mut *io, &options) {
        // A node is excluded from voting if it has lost entries that it had acknowledged.
        Ok(Some(Identity { excluded: Some(excluded), .. })) => {
            let warning = data_dir_diagnostic(format!(
                "the node would start, but would not vote or acknowledge records: {excluded}"
            ));
            config.warnings.push(warning);
        }
        Ok(None) if !config.node.create => {
            let warning = data_dir_diagnostic(
                "the directory is missing or empty: create it with `tidelog init` (add --join to join a running \
                 cluster)".into(),
            );
            config.warnings.push(warning);
        }
        Ok(_) => {}
        Err(EngineError::Directory { reason, .. }) => return Err(data_dir_error(reason)),
        Err(error) => return Err(data_dir_error(error.to_string())),
    }
    Ok(config)
}

fn check(args: &FileArgs) -> Result<Exit, Failure> {
    let load_result = load_for_start(&args.file);
    let file = args.file.display().to_string();
    let mut printer = Printer::new();
    if args.output.output == Output::Json {
        let (outcome, errors, warnings): (_, &[Diagnostic], &[Diagnostic]) = match &load_result {
            Ok(config) => ("ok", &[], &config.warnings),
            Err(error @ ConfigError::Read { .. }) => return Err(error.clone().into()),
            Err(error) => ("invalid", error.diagnostics(), &[]),
        };
        let space = load_result.as_ref().ok().and_then(|config| DiskSpace::measure(config).ok());
        let errors = diagnostic_lines(errors);
        let warnings = diagnostic_lines(warnings);
        printer.object(&CheckOutput { file, outcome, errors, warnings, space })?;
        printer.flush()?;
        return Ok(if load_result.is_ok() { Exit::Success } else { Exit::Usage });
    }
    let config = load_result?;
    for warning in config.warning_lines() {
        printer.line(format_args!("warning: {warning}"))?;
    }
    printer.line(format_args!(
        "{file} is valid: node {} of cluster {:?}, {}, {} x {}",
        config.node.id,
        config.cluster.name,
        count(config.cluster.nodes.len() as u64, "node"),
        count(config.cluster.partitions, "partition"),
        count(config.cluster.replication as u64, "replica"),
    ))?;
    match DiskSpace::measure(&config) {
        Ok(space) => {
            printer.line(format_args!("disk space: {}", space.summary_line()))?;
            if let Some(problem) = &space.shortfall {
                printer.line(format_args!("warning: {file}: node.data_dir: the disk is {problem}"))?;
            }
        }
        Err(error) => printer.line(format_args!("warning: {file}: node.data_dir: {error}"))?,
    }
    printer.flush()?;
    Ok(Exit::Success)
}

/// The explanation of a configuration key, as JSON.
#[derive(Serialize)]
struct KeyExplanation {
    key: &'static str,
    /// The value as TOML, or null if it is not set.
    value: Option<String>,
    /// Where the value comes from, such as the file, a profile or the default.
    origin: String,
    unit: &'static str,
    bounds: String,
    default: String,
    /// Whether the nodes of a cluster may have different values.
    scope: &'static str,
    /// The description of what the key does.
    effect: &'static str,
}

impl From<&Explanation<'_>> for KeyExplanation {
    fn from(explanation: &Explanation<'_>) -> KeyExplanation {
        let key = explanation.key;
        KeyExplanation {
            key: key.name,
            value: explanation.value(),
            origin: explanation.origin().to_string(),
            unit: key.type_description(),
            bounds: key.bounds(),
            default: key.default_text(),
            scope: key.scope.description(),
            effect: key.effect,
        }
    }
}

/// The JSON output of `tidelog config show`.
#[derive(Serialize)]
struct ShowOutput {
    profile: Vec<String>,
    keys: Vec<ShownKey>,
}

#[derive(Serialize)]
struct ShownKey {
    key: &'static str,
    value: Option<String>,
    origin: String,
}

fn show(args: &ShowArgs) -> Result<Exit, Failure> {
    let config = Config::load(&args.file)?;
    let mut printer = Printer::new();
    match args.output.output {
        Output::Text => printer.line(config.to_toml().trim_end())?,
        Output::Json => {
            let keys = keys().iter().map(|key| ShownKey {
                key: key.name,
                value: key.value(&config),
                origin: config.origin(key.name).to_string(),
            });
            printer.object(&ShowOutput { profile: config.profile.clone(), keys: keys.collect() })?;
        }
    }
    printer.flush()?;
    Ok(Exit::Success)
}

fn explain(args: &ShowArgs) -> Result<Exit, Failure> {
    let config = Config::load(&args.file)?;
    let mut selected: Vec<&str> = Vec::new();
    for name in &args.keys {
        let count_before = selected.len();
        selected.extend(
            keys().iter().filter(|key| key.name == name || key.section() == name).map(|key| key.name),
        );
        if selected.len() == count_before {
            return Err(Failure::usage(format!("unknown setting or section {name:?}"))
                .advise("`tidelog config show FILE` lists all settings"));
        }
    }
    let mut printer = Printer::new();
    for (position, explanation) in selected.iter().filter_map(|name| config.explain(name)).enumerate() {
        match args.output.output {
            Output::Json => printer.object(&KeyExplanation::from(&explanation))?,
            Output::Text if position == 0 => printer.line(explanation)?,
            Output::Text => printer.line(format_args!("\n{explanation}"))?,
        }
    }
    printer.flush()?;
    Ok(Exit::Success)
}
