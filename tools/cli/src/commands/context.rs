//! `tidelog context`: saves the addresses and TLS files of clusters under names, and selects one of them.

use super::pki::{self, TlsArgs};
use crate::contexts::{Context, Contexts};
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::output::{Output, OutputArgs, Printer};
use crate::{flag, logging};
use serde::Serialize;
use serde_json::json;
use std::path::Path;
use tidelog_net::ClientOptions;
use tidelog_types::Address;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog context add local --cluster 127.0.0.1:7101,127.0.0.1:7102
  tidelog context use local

A context saves the addresses and TLS files of a cluster under a name, so that you do not have to pass them to every \
command.

A command selects its cluster by the first of these that is set: the flag --cluster, the flag --context, the \
variable TIDELOG_CLUSTER, the current context, and the default address 127.0.0.1:7101. Contexts are stored in \
$XDG_CONFIG_HOME/tidelog/contexts.toml, which is ~/.config/tidelog/contexts.toml by default.";
const ADD_EXAMPLES: &str = "Examples:
  tidelog context add local --cluster 127.0.0.1:7101
  tidelog pki init --dir pki && tidelog pki issue client admin --dir pki
  tidelog context add prod --cluster db1:7101,db2:7101 --tls-ca pki/ca.pem --tls-cert pki/client-admin.pem --tls-key pki/client-admin.key

Next, make the context the default with `tidelog context use NAME`, or pass --context NAME to a single command. An \
existing context with the same name is replaced. The context stores the absolute paths of the TLS files, not their \
contents, so the files must stay where they are.";
const USE_EXAMPLES: &str = "Examples:
  tidelog context add local --cluster 127.0.0.1:7101
  tidelog context use local
  tidelog context use --none";
const LIST_EXAMPLES: &str = "Example:
  tidelog context list";
const REMOVE_EXAMPLES: &str = "Examples:
  tidelog context add local --cluster 127.0.0.1:7101
  tidelog context remove local";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Save the addresses and TLS files of a cluster under a name
    #[command(after_help = ADD_EXAMPLES)]
    Add(AddArgs),
    /// Select the context that commands use by default
    #[command(after_help = USE_EXAMPLES)]
    Use(UseArgs),
    /// List the saved contexts, and mark the current one
    #[command(after_help = LIST_EXAMPLES)]
    List(OutputArgs),
    /// Remove a saved context. The cluster and the TLS files are not changed
    #[command(after_help = REMOVE_EXAMPLES)]
    Remove(NameArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct NameArgs {
    /// Name of the context
    #[arg(value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct AddArgs {
    /// Addresses (HOST:PORT) of the cluster's nodes, separated by commas
    #[arg(long, value_name = "ADDRESS,...", env = "TIDELOG_CLUSTER", value_delimiter = ',', required = true, value_parser = flag::address)]
    cluster: Vec<Address>,
    /// Connect only to nodes of the cluster with this name
    #[arg(long, value_name = "NAME", env = "TIDELOG_CLUSTER_NAME")]
    cluster_name: Option<String>,
    #[command(flatten)]
    context: NameArgs,
    #[command(flatten)]
    tls: TlsArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct UseArgs {
    /// Name of the context
    #[arg(value_name = "NAME", required_unless_present = "none")]
    name: Option<String>,
    /// Select no context, so that commands use the default address
    #[arg(long, conflicts_with = "name")]
    none: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// A line of the JSON output of `context list`.
#[derive(Serialize)]
struct ContextLine<'a> {
    name: &'a str,
    current: bool,
    #[serde(flatten)]
    context: &'a Context,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let contexts = Contexts::load()?;
    let result = match command {
        Command::Add(args) => add(contexts, args),
        Command::Use(args) => select(contexts, args),
        Command::List(output) => list(&contexts, output),
        Command::Remove(args) => remove(contexts, args),
    };
    allow_closed_stdout(result.map(|()| Exit::Success))
}

fn add(mut contexts: Contexts, args: AddArgs) -> Result<(), Failure> {
    let NameArgs { name, output } = args.context;
    let files = args.tls.files()?;
    // Load the TLS files now, so that a wrong path is reported while the user still knows what they meant.
    pki::with_tls(ClientOptions::at(Vec::new()), files.clone())?;
    let absolute = |path: Option<&Path>| path.map(std::path::absolute).transpose().map_err(Failure::usage);
    let context = Context {
        addresses: args.cluster.iter().map(ToString::to_string).collect(),
        cluster_name: args.cluster_name,
        tls_ca: absolute(files.as_ref().map(|files| &*files.ca))?,
        tls_cert: absolute(files.as_ref().map(|files| &*files.certificate))?,
        tls_key: absolute(files.as_ref().map(|files| &*files.key))?,
    };
    let outcome =
        if contexts.contexts.insert(name.clone(), context).is_some() { "replaced" } else { "added" };
    contexts.save()?;
    let mut text = format!("{outcome} context {name:?}");
    if contexts.current.as_ref() != Some(&name) {
        text += &format!(". Select it with `tidelog context use {name}`");
    }
    Ok(output.print(&json!({ "name": name, "outcome": outcome }), text)?)
}

fn select(mut contexts: Contexts, UseArgs { name, output, .. }: UseArgs) -> Result<(), Failure> {
    let text = match &name {
        Some(name) => format!("using context {name:?} ({})", contexts.get(name)?.addresses.join(",")),
        None => "no context is selected now".into(),
    };
    contexts.current = name;
    contexts.save()?;
    if std::env::var_os("TIDELOG_CLUSTER").is_some() {
        logging::eprint_line("warning: TIDELOG_CLUSTER is set, and overrides the current context");
    }
    Ok(output.print(&json!({ "current": contexts.current }), text)?)
}

fn list(contexts: &Contexts, output: OutputArgs) -> Result<(), Failure> {
    let mut lines = contexts.contexts.iter().map(|(name, context)| ContextLine {
        name,
        current: contexts.current.as_ref() == Some(name),
        context,
    });
    let row = |ContextLine { name, current, context }| {
        vec![
            if current { "*".into() } else { String::new() },
            name.to_owned(),
            context.addresses.join(","),
            context.cluster_name.clone().unwrap_or("-".into()),
            context.tls_cert.as_ref().map_or("-".into(), |path| path.display().to_string()),
        ]
    };
    let mut out = Printer::new();
    match output.output {
        Output::Json => lines.try_for_each(|line| out.object(&line))?,
        Output::Text if contexts.contexts.is_empty() => {
            out.line("no contexts are saved. Add one with `tidelog context add NAME --cluster HOST:PORT`")?
        }
        Output::Text => out.table(&["", "context", "addresses", "cluster", "certificate"], lines.map(row))?,
    }
    Ok(out.flush()?)
}

fn remove(mut contexts: Contexts, NameArgs { name, output }: NameArgs) -> Result<(), Failure> {
    contexts.get(&name)?;
    contexts.contexts.remove(&name);
    let was_current = contexts.current.take_if(|current| *current == name).is_some();
    contexts.save()?;
    let note = if was_current { ". No context is selected now" } else { "" };
    Ok(output
        .print(&json!({ "name": name, "outcome": "removed" }), format!("removed context {name:?}{note}"))?)
}
