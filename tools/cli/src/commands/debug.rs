//! `tidelog debug bundle`: collects everything that a bug report needs into one archive. The archive contains no
//! records and no values of metadata keys.

use super::ClusterArgs;
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::health::Health;
use crate::node_survey::{self, NodeReport};
use crate::output::{Output, OutputArgs, Printer, count};
use serde::Serialize;
use serde_json::json;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use tidelog_types::Address;

pub(crate) const EXAMPLES: &str = "Example:
  tidelog debug bundle --cluster 127.0.0.1:7101

The archive contains the cluster's health and each node's status. For nodes that have an admin port \
(`admin.listen`), it also contains the configuration, the metrics, the readiness probe, a description of the host \
and the last 1,000 log lines. It includes names and addresses, but no records.";

/// The paths to fetch from each node's HTTP admin port, each with its file name in the archive.
const PAGES: [(&str, &str); 5] = [
    ("/metrics", "metrics.txt"),
    ("/readyz", "readyz.txt"),
    ("/debug/config", "config.toml"),
    ("/debug/log", "log.txt"),
    ("/debug/host", "host.json"),
];

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Collect status, metrics, configuration and recent log lines of all nodes in one archive
    #[command(after_help = EXAMPLES)]
    Bundle(Args),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The archive to write. It must not exist yet. Default: tidelog-debug-TIME.tar.gz
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Also collect from these admin ports (HOST:PORT, separated by commas). Use this for a hung node, or for a node
    /// whose admin port is reached at an address other than its `admin.listen`
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = crate::flag::address, help_heading = "Advanced")]
    admin: Vec<Address>,
    #[command(flatten)]
    output: OutputArgs,
}

/// The archive that is being collected. Serialized, it is the command's JSON output.
#[derive(Default, Serialize)]
struct Bundle {
    /// The path of the archive.
    file: PathBuf,
    /// The name and the content of each file in the archive.
    #[serde(skip)]
    files: Vec<(String, Vec<u8>)>,
    /// The parts that could not be fetched, each with the reason.
    missing: Vec<String>,
    /// The TLS settings for requests to admin ports.
    #[serde(skip)]
    tls: Option<std::sync::Arc<dyn tidelog_connection::LayerFactory>>,
}

impl Bundle {
    fn add_json(&mut self, name: String, value: &impl Serialize) {
        self.files.push((name, format!("{:#}\n", json!(value)).into_bytes()));
    }

    /// Adds a node's status, and the pages of its admin port if it has one.
    fn add_node(&mut self, report: &NodeReport) {
        let status = &report.status;
        let folder = format!("node-{}", report.status.node);
        if !report.reachable {
            return self.missing.push(format!(
                "{}: {}",
                status.address,
                report.error.as_deref().unwrap_or("no response")
            ));
        }
        self.add_json(format!("{folder}/status.json"), report);
        let admin_address = status
            .settings
            .get("admin.listen")
            .and_then(|admin_address| admin_address.parse::<Address>().ok());
        let is_loopback =
            |address: &Address| address.socket().is_some_and(|socket| socket.ip().is_loopback());
        match admin_address.zip(status.address.parse::<Address>().ok()) {
            // Use the node's own host, because a wildcard or loopback address would reach this host instead.
            Some((admin_address, node_address))
                if admin_address.is_wildcard()
                    || is_loopback(&admin_address) && !is_loopback(&node_address) =>
            {
                self.add_pages(&folder, &node_address.with_port(admin_address.port()));
            }
            Some((admin_address, _)) => self.add_pages(&folder, &admin_address),
            None => self
                .missing
                .push(format!("{folder}: everything but the status, because admin.listen is not set")),
        }
    }

    /// Fetches `PAGES` from an admin port into `folder`. It stops at the first page that fails.
    fn add_pages(&mut self, folder: &str, admin_address: &Address) {
        for (path, name) in PAGES {
            match tidelog_admin::get(&admin_address.to_string(), path, self.tls.as_deref()) {
                Ok(page) => self.files.push((format!("{folder}/{name}"), page)),
                Err(error) => {
                    return self.missing.push(format!(
                        "{folder}: http://{admin_address}{path} and the remaining pages: {error}"
                    ));
                }
            }
        }
    }

    fn write(&self, file: File) -> std::io::Result<()> {
        let mut archive =
            tar::Builder::new(flate2::write::GzEncoder::new(file, flate2::Compression::default()));
        for (name, content) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(clock::wall().as_secs());
            archive.append_data(&mut header, format!("tidelog-debug/{name}"), &content[..])?;
        }
        archive.into_inner()?.finish()?.sync_all()
    }
}

pub(crate) fn run(Command::Bundle(args): Command) -> Result<Exit, Failure> {
    let options = args.cluster.options()?;
    // The admin ports of hung nodes may respond even though no node does.
    let client = if args.admin.is_empty() { args.cluster.connect()? } else { args.cluster.start_client()? };
    let reports = node_survey::query_members(&client, &args.cluster.cluster, node_survey::MEDIUM_TIMEOUT)?;
    let file =
        args.out.unwrap_or_else(|| format!("tidelog-debug-{}.tar.gz", clock::wall().as_millis()).into());
    let mut bundle = Bundle { file, tls: options.tls, ..Bundle::default() };
    reports.iter().for_each(|report| bundle.add_node(report));
    args.admin.iter().for_each(|address| bundle.add_pages(&format!("admin-{address}"), address));
    if bundle.files.is_empty() {
        node_survey::require_response(&reports)?;
    }
    bundle.add_json("health.json".into(), &Health::from_reports(&reports));
    bundle.add_json("missing.json".into(), &bundle.missing.clone());
    let path = &bundle.file;
    let name = bundle.file.display();
    let created = File::options().write(true).create_new(true).mode(0o600).open(path);
    created.and_then(|file| bundle.write(file).inspect_err(|_| drop(std::fs::remove_file(path)))).map_err(
        |error| {
            Failure::failed(format!("cannot write {name}: {error}")).advise("choose another file with --out")
        },
    )?;
    let mut out = Printer::new();
    if args.output.output == Output::Json {
        out.object(&bundle)?;
    } else {
        bundle.missing.iter().try_for_each(|part| out.line(format!("missing: {part}")))?;
        out.line(format!("wrote {name} with {}", count(bundle.files.len() as u64, "file")))?;
    }
    out.flush()?;
    Ok(Exit::Success)
}
