//! `tidelog serve`: runs one node in the foreground.

use crate::admin_port::{AdminPort, why_waiting};
use crate::announcer::Announcer;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::logging;
use nix::sys::socket::{AddressFamily, Shutdown, SockaddrLike, SockaddrStorage, getsockname, shutdown};
use serde::Serialize;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tidelog::Engine;
use tidelog::config::Config;
use tidelog::reads::Address;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog serve --dev --dir single --listen 127.0.0.1:7101
  tidelog init --config node.toml && tidelog serve --config node.toml
  tidelog config init n4.toml --id 4 --name dev --set node.listen=127.0.0.1:7104
  tidelog serve --config n4.toml --join 127.0.0.1:7101,127.0.0.1:7102

The data directory must exist: `tidelog init` creates it. With --dev or [node] create = true, the node creates it. So it does with \
--join, unless node.host is set: a drive may not be mounted.

With --join, a new or an emptied node joins a running cluster. It waits until `tidelog member add` or `tidelog member replace` \
admits it. Later starts need no --join. With it, a node finds a cluster whose addresses have all changed: one node that answers is enough.

Prints one JSON line on stdout when the node serves its log. While it waits, because the cluster is not bootstrapped or the \
other nodes refuse it, it prints a line for each reason: {\"event\":\"waiting\",\"why\":...}. Logs go to stderr.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration file of the node
    #[arg(long, value_name = "FILE", required_unless_present = "dev", conflicts_with_all = ["dev", "dir"])]
    pub(crate) config: Option<PathBuf>,
    /// Run a single node with one partition, without a configuration file, for development
    #[arg(long, requires = "dir")]
    pub(crate) dev: bool,
    /// Data directory, with --dev
    #[arg(long, value_name = "DIR", requires = "dev")]
    pub(crate) dir: Option<PathBuf>,
    /// Address to listen on. Default: `node.listen` of the configuration file; with
    /// --dev, a free port of 127.0.0.1
    #[arg(long, value_name = "ADDR", value_parser = flag::address)]
    pub(crate) listen: Option<Address>,
    /// Join a running cluster with a new data directory: addresses of some of its nodes
    #[arg(long, value_name = "A,B,C", value_delimiter = ',', requires = "config", value_parser = flag::address)]
    pub(crate) join: Vec<Address>,
    /// Stop cleanly when standard input is closed, too: for a process that must not outlive its parent
    #[arg(long, hide = true)]
    pub(crate) until_stdin_closes: bool,
    /// Claim one feature level more than this version has: only for tests of upgrades
    #[arg(long, hide = true)]
    pub(crate) as_later_version: bool,
}

#[derive(Serialize)]
struct ReadyLine {
    event: &'static str,
    node: u64,
    addresses: Vec<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    admin: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kafka: Option<SocketAddr>,
    recovered_ms: u64,
    recovery: String,
}

#[derive(Serialize)]
struct WaitingLine<'a> {
    event: &'static str,
    node: u64,
    why: &'a str,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    if args.as_later_version && !tidelog::internal::Options::HAS_TEST_HOOKS {
        return Err(Failure::failed("--as-later-version is only for tests")
            .advise("build the program with `--features testing`"));
    }
    let mut config = match (args.config, args.dir) {
        (Some(path), _) => match args.listen {
            Some(listen) => Config::load_at(path, listen)?,
            None => Config::load(path)?,
        },
        (None, Some(dir)) => {
            // The flags win over the environment.
            let mut config = Config::single(&dir).overridden()?;
            config.node.data_dir = dir;
            config.node.listen = args.listen.or(config.node.listen);
            let listen =
                config.node.listen.clone().unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], 0)).into());
            for initial_member in &mut config.cluster.nodes {
                initial_member.addresses = vec![listen.clone()];
            }
            config
        }
        (None, None) => return Err(Failure::usage("--dev needs --dir")),
    };
    crate::owner::become_owner_of(&config.node.data_dir)?;
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    let node = config.node.id.get();
    let stop = StopHandler::default();
    let asked = stop.clone();
    tidelog_io::signals::on_termination(move |times| asked.asked(times)).map_err(Failure::failed)?;
    if args.until_stdin_closes {
        let asked = stop.clone();
        std::thread::spawn(move || {
            // A read error also means that the parent is gone.
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            asked.asked(1);
        });
    }
    let announcer = Announcer::new();
    config.joins = !args.join.is_empty();
    let seeds_file = config.node.data_dir.join(super::init::SEEDS_FILE);
    let stored = std::fs::read_to_string(&seeds_file).unwrap_or_default();
    config.seeds = args.join.into_iter().chain(stored.lines().filter_map(|line| line.parse().ok())).collect();
    config.as_later_version = args.as_later_version;
    tracing::info!(directory = %config.node.data_dir.display(), "opening");
    let (port, admin) = AdminPort::start(&config)?;
    let kafka = tidelog_kafka::Port::bind(&config).map_err(Failure::failed)?;
    let begun = crate::clock::now();
    let engine = tidelog_net::open(config).map_err(Failure::failed)?;
    let recovered_ms = u64::try_from(crate::clock::now().since(begun).as_millis()).unwrap_or(u64::MAX);
    stop.opened(&engine);
    port.opened(&engine)?;
    let ready = engine.ready().clone();
    let serves =
        engine.wait_serving(|why| announcer.say(&WaitingLine { event: "waiting", node, why })).wait();
    let kafka = kafka
        .filter(|_| serves.is_ok())
        .map(|port| port.start(&engine))
        .transpose()
        .map_err(Failure::failed)?;
    let addresses = ready.address.into_iter().collect();
    let serving =
        ReadyLine { event: "ready", node, addresses, admin, kafka, recovered_ms, recovery: ready.recovery };
    // A node that was stopped while it waited was never ready.
    if serves.is_ok() {
        // The node knows its peers now. A file that stays only names further addresses to try.
        _ = std::fs::remove_file(seeds_file);
        announcer.say(&serving);
    }
    watch(&engine, |why| match why {
        Some(why) => announcer.say(&WaitingLine { event: "waiting", node, why }),
        None => announcer.say(&serving),
    });
    let ended = engine.join();
    announcer.end();
    ended.map_err(|error| {
        hang_up();
        Failure::failed(error)
    })?;
    Ok(Exit::Done)
}

/// The interval between checks that the node is still serving.
const WATCH: Duration = Duration::from_secs(1);

/// Reports when the node stops serving, with the reason, and when it serves again. Returns when the node ends. Peers
/// may refuse a node after it was ready.
fn watch(engine: &Engine, say: impl Fn(Option<&str>)) {
    let mut told: Option<String> = None;
    while engine.ended().wait_timeout(WATCH).is_none() {
        let why = why_waiting(engine);
        if why != told {
            say(why.as_deref());
            told = why;
        }
    }
}

/// Shuts down the sockets of a node that exits without closing them. The kernel keeps a process with a hanging write,
/// and its sockets, until the disk responds. Its port would accept clients and never answer them.
fn hang_up() {
    let Ok(descriptors) = std::fs::read_dir("/proc/self/fd") else { return };
    for entry in descriptors.flatten() {
        let Some(fd) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // Logs and results may go to a socket of another family.
        let family = getsockname::<SockaddrStorage>(fd).ok().and_then(|address| address.family());
        if matches!(family, Some(AddressFamily::Inet | AddressFamily::Inet6)) {
            // An error means that it is closed already.
            let _ = shutdown(fd, Shutdown::Both);
        }
    }
}

/// The handler of stop requests. It exits at once while the node is being opened, and stops the node cleanly
/// afterwards.
#[derive(Clone, Default)]
struct StopHandler(Arc<Mutex<Option<Engine>>>);

impl StopHandler {
    /// Registers the opened node, so that later stop requests stop it cleanly.
    fn opened(&self, engine: &Engine) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(engine.clone());
    }

    fn asked(&self, times: u64) {
        // The lock is held to the end, so the node is either told to stop or never registered.
        let engine = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &*engine {
            Some(engine) if times == 1 => engine.stop(),
            None if times == 1 => {
                // An opening can be aborted at any point, as by a crash. This process has acknowledged nothing.
                tracing::info!("stopped while the WAL was being opened. The next start repeats the recovery");
                logging::flush();
                std::process::exit(0);
            }
            // This is a second request. Acknowledged records are durable, so exiting now loses nothing.
            _ => {
                hang_up();
                logging::flush();
                std::process::exit(1)
            }
        }
    }
}
