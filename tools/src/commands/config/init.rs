//! `tidelog config init`: writes a first configuration. Its comments come from the table of keys.

use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::OutputArgs;
use std::io::Write;
use std::path::PathBuf;
use tidelog::Address;
use tidelog::config::{Config, ConfigError, Origin, keys};

pub(super) const EXAMPLES: &str = "Examples:
  tidelog config init single.toml
  tidelog config init db2.toml --id 2 --name orders --nodes db1:7101,db2:7101,db3:7101 --data-dir /var/lib/tidelog

Give each node of a new cluster the same --name and --nodes. An existing file is replaced only with --force.";

/// The sections that every operator should read. The others tune.
const SECTIONS: [&str; 4] = ["node", "cluster", "admin", "security"];
/// The longest line of a comment.
const COLUMNS: usize = 100;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The file to write
    #[arg(value_name = "FILE", default_value = "node.toml")]
    file: PathBuf,
    /// The id of this node. An initial member's id is its position in --nodes
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
    /// Name of the cluster
    #[arg(long, value_name = "NAME", default_value = "tidelog")]
    name: String,
    /// Addresses of the initial members
    #[arg(long, value_name = "A,B,C", value_delimiter = ',', default_value = "127.0.0.1:7101", value_parser = flag::address)]
    nodes: Vec<Address>,
    /// Data directory. Default: data/nN
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Set another key, such as node.shards=4. The flag can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Replace an existing file
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// The positions of a builder's diagnostics are in a text that the user never sees.
fn of_flags(mut error: ConfigError) -> ConfigError {
    if let ConfigError::Invalid { origin, diagnostics } = &mut error {
        *origin = "the command line".into();
        diagnostics.iter_mut().for_each(|diagnostic| diagnostic.at = None);
    }
    error
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let data_dir = args.data_dir.clone().unwrap_or_else(|| format!("data/n{}", args.id).into());
    let mut builder = Config::builder(&args.name).node(args.id, data_dir);
    for (id, address) in (1..).zip(&args.nodes) {
        builder = builder.initial_member_at(id, [address.clone()]);
    }
    for set in &args.set {
        let (key, value) =
            set.split_once('=').ok_or_else(|| Failure::usage(format!("--set {set}: write KEY=VALUE")))?;
        builder = builder.set(key, value);
    }
    let (config, file) = (builder.build().map_err(of_flags)?, args.file.display().to_string());
    let opened = std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .create_new(!args.force)
        .open(&args.file);
    opened.and_then(|mut opened| opened.write_all(commented(&config).as_bytes())).map_err(
        |error| match error.kind() {
            std::io::ErrorKind::AlreadyExists => Failure::failed(format!("{file} exists"))
                .advise("name another file, or replace it with --force"),
            _ => Failure::failed(format!("cannot write {file}: {error}")),
        },
    )?;
    for warning in &config.warnings {
        crate::logging::say(&format!("warning: {}: {}", warning.key, warning.problem));
    }
    let next = match config.own() {
        Some(_) => format!("`tidelog init --config {file}` creates its data directory"),
        None => format!("`tidelog serve --config {file} --join {}` starts it", args.nodes[0]),
    };
    let json = serde_json::json!({ "file": file, "node": args.id, "cluster": args.name });
    args.output
        .print(&json, format!("wrote {file} for node {} of cluster {:?}. {next}", args.id, args.name))?;
    Ok(Exit::Done)
}

/// The text of the file. A key that has its default is commented out, so that profiles can still set it.
fn commented(config: &Config) -> String {
    let mut text = comment(
        "A node of Tidelog. `tidelog config check FILE` checks this file, and `tidelog config reference` lists all keys. `tidelog doctor` recommends the profile for a disk.",
    );
    text += "#profile = [\"nvme\", \"balanced\"]\n";
    let mut section = "";
    for key in keys() {
        let is_set =
            key.required() || !matches!(config.origin(key.name), Origin::Default | Origin::Derived(_));
        let Some(value) = key.value(config).filter(|_| is_set || SECTIONS.contains(&key.section())) else {
            continue;
        };
        if std::mem::replace(&mut section, key.section()) != key.section() {
            text += &format!("\n[{section}]");
        }
        text +=
            &format!("\n{}{}{} = {value}\n", comment(key.effect), if is_set { "" } else { "#" }, key.short());
    }
    text
}

fn comment(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut().filter(|line| line.len() + word.len() < COLUMNS) {
            Some(line) => line.extend([" ", word]),
            None => lines.push(format!("# {word}")),
        }
    }
    lines.join("\n") + "\n"
}
