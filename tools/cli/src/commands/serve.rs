//! `tidelog serve`: runs one node in the foreground.

use crate::announcer::Announcer;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::local_nodes::{HANG_DISK, RESUME_DISK};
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

To start a new cluster, do this on each node: write its configuration with `tidelog config init`, create its data \
directory with `tidelog init`, and run this command. The cluster bootstraps once all its nodes are connected; check \
that with `tidelog health`. For TLS, see `tidelog pki --help` first. SIGTERM or Ctrl-C stops the node cleanly.

To join a running cluster, start a new or emptied node with --join. It waits until you admit it with \
`tidelog node add` or `tidelog node replace`. Later starts need --join only if the addresses of all nodes have \
changed; one reachable node is enough.

The data directory must already exist, except with --dev, node.create = true or --join. If node.host is set, --join \
does not create it, because the drive might not be mounted; run `tidelog init --join` first.

The node prints a JSON line with \"event\":\"ready\" on stdout when it starts serving. While it waits, for example \
because the cluster is not bootstrapped yet or the other nodes reject it, it prints the reason: \
{\"event\":\"waiting\",\"reason\":...}. Logs go to stderr.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration file of the node, as written by `tidelog config init`
    #[arg(long, value_name = "FILE", required_unless_present = "dev", conflicts_with_all = ["dev", "dir"])]
    pub(crate) config: Option<PathBuf>,
    /// Run a single node with one partition, without a configuration file, for development
    #[arg(long, requires = "dir")]
    pub(crate) dev: bool,
    /// Data directory of the --dev node
    #[arg(long, value_name = "DIR", requires = "dev")]
    pub(crate) dir: Option<PathBuf>,
    /// Address (HOST:PORT) to listen on. Default: node.listen from the configuration file, or with --dev, a free port
    /// on 127.0.0.1
    #[arg(long, value_name = "ADDRESS", value_parser = flag::address)]
    pub(crate) listen: Option<Address>,
    /// Join a running cluster with an empty data directory. Takes the addresses of one or more of its nodes, separated
    /// by commas
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', requires = "config", value_parser = flag::address)]
    pub(crate) join: Vec<Address>,
    /// Trust this member based on its certificate alone, for one start. A node that was offline needs this if none of
    /// the members that it knows is running
    #[arg(long, value_name = "ID", requires = "config", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Advanced")]
    pub(crate) trust_member: Option<u64>,
    /// Also stop cleanly when standard input is closed, for a process that must not outlive its parent
    #[arg(long, hide = true)]
    pub(crate) until_stdin_closes: bool,
    /// Simulate a hung disk when standard input says so. Only for `tidelog demo --hang-disk`
    #[arg(long, hide = true, requires = "until_stdin_closes")]
    pub(crate) hang_disk_from_stdin: bool,
    /// Give the WAL's segments their full size at any load. Only for `tidelog bench`
    #[arg(long, hide = true)]
    pub(crate) full_size_segments: bool,
    /// Run a state machine that counts bytes on every partition. Only for `tidelog bench`
    #[arg(long, hide = true)]
    pub(crate) bench_state_machine: bool,
    /// Claim one feature level more than this version has. Only for upgrade tests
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
    /// How long it took to open the node, including WAL recovery.
    recovered_ms: u64,
    recovery: String,
}

#[derive(Serialize)]
struct WaitingLine<'a> {
    event: &'static str,
    node: u64,
    reason: &'a str,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    if args.as_later_version && !tidelog::internal::Options::HAS_TEST_HOOKS {
        return Err(Failure::failed("--as-later-version is only for tests")
            .advise("build tidelog with `--features testing`"));
    }
    let mut config = match (args.config, args.dir) {
        (Some(path), _) => match args.listen {
            Some(listen) => Config::load_with_listen(path, listen)?,
            None => Config::load(path)?,
        },
        (None, Some(dir)) => {
            // The flags take precedence over the environment.
            let mut config = Config::single(&dir).with_network().with_env_overrides()?;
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
    crate::owner::switch_to_owner_of(&config.node.data_dir)?;
    let node = config.node.id.get();
    let stop_handler = StopHandler::default();
    let handler = stop_handler.clone();
    tidelog_io::signals::on_termination(move |request_count| handler.on_stop_request(request_count))
        .map_err(Failure::failed)?;
    if args.until_stdin_closes {
        let handler = stop_handler.clone();
        std::thread::spawn(move || {
            if args.hang_disk_from_stdin {
                follow_disk_commands();
            }
            // A read error also means that the parent is gone.
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            handler.on_stop_request(1);
        });
    }
    let announcer = Announcer::new();
    if !args.join.is_empty() {
        config = config.join(args.join);
    }
    if let Some(member) = args.trust_member {
        config = config.trust_member(tidelog_types::NodeId(member));
    }
    config.wal.start_small = !args.full_size_segments;
    config.as_later_version = args.as_later_version;
    tracing::info!(directory = %config.node.data_dir.display(), "opening");
    tidelog_admin::set_log_source(logging::recent_lines);
    let started_at = crate::clock::now();
    let state_machines = super::bench::state_machines(args.bench_state_machine);
    let engine = tidelog_archive::attach(tidelog::open_with(config, state_machines))
        .wait()
        .map_err(Failure::failed)?;
    let recovered_ms = u64::try_from(crate::clock::now().since(started_at).as_millis()).unwrap_or(u64::MAX);
    crate::partition_names::follow(&engine);
    stop_handler.register(&engine);
    crate::systemd::supervise(engine.clone())?;
    let ready = engine.ready().clone();
    let serving_result = engine
        .wait_serving(|reason| announcer.announce(&WaitingLine { event: "waiting", node, reason }))
        .wait();
    let admin = ready.admin_address;
    let kafka = ready.kafka_address;
    let addresses = ready.address.into_iter().collect();
    let ready_line =
        ReadyLine { event: "ready", node, addresses, admin, kafka, recovered_ms, recovery: ready.recovery };
    // A node that was stopped while it waited was never ready.
    if serving_result.is_ok() {
        announcer.announce(&ready_line);
    }
    watch_serving(&engine, |reason| match reason {
        Some(reason) => announcer.announce(&WaitingLine { event: "waiting", node, reason }),
        None => announcer.announce(&ready_line),
    });
    let result = engine.ended().wait();
    announcer.finish();
    result.map_err(|error| {
        shut_down_sockets();
        Failure::failed(error)
    })?;
    Ok(Exit::Success)
}

/// Begins and ends a simulated hang of the disk as the lines of standard input say, until it is closed.
fn follow_disk_commands() {
    for line in std::io::stdin().lines().map_while(Result::ok) {
        if line == HANG_DISK || line == RESUME_DISK {
            tracing::warn!("simulating a disk fault, as requested on standard input: {line}");
            tidelog_io::simulated_hang::set(line == HANG_DISK);
        }
    }
    // The parent is gone, and the node needs its disk to stop cleanly.
    tidelog_io::simulated_hang::set(false);
}

/// The interval between checks that the node is still serving.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Reports when the node stops serving, with the reason, and when it serves again. This can happen because peers may
/// reject a node after it was ready. Returns when the node has stopped.
fn watch_serving(engine: &Engine, report: impl Fn(Option<&str>)) {
    let mut reported_reason: Option<String> = None;
    while engine.ended().wait_timeout(WATCH_INTERVAL).is_none() {
        let reason = engine.waiting_reason();
        if reason != reported_reason {
            report(reason.as_deref());
            reported_reason = reason;
        }
    }
}

/// Shuts down the network sockets of a node that exits without closing them. If a disk write hangs, the kernel keeps
/// the process and its sockets alive until the disk responds, so the port would otherwise accept clients and never
/// respond to them.
fn shut_down_sockets() {
    let Ok(descriptors) = std::fs::read_dir("/proc/self/fd") else { return };
    for entry in descriptors.flatten() {
        let Some(fd) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // Skip other address families, because stdout and stderr may be Unix sockets.
        let family = getsockname::<SockaddrStorage>(fd).ok().and_then(|address| address.family());
        if matches!(family, Some(AddressFamily::Inet | AddressFamily::Inet6)) {
            // An error means that the socket is already closed.
            let _ = shutdown(fd, Shutdown::Both);
        }
    }
}

/// Handles stop requests. While the node is still being opened, a request exits the process at once; afterwards it
/// stops the node cleanly.
#[derive(Clone, Default)]
struct StopHandler(Arc<Mutex<Option<Engine>>>);

impl StopHandler {
    /// Registers the opened node, so that later stop requests stop it cleanly.
    fn register(&self, engine: &Engine) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(engine.clone());
    }

    /// `request_count` is the number of stop requests so far, including this one.
    fn on_stop_request(&self, request_count: u64) {
        // The lock is held until the end of this function, so the node is either asked to stop or never registered.
        let engine = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &*engine {
            Some(engine) if request_count == 1 => engine.stop(),
            None if request_count == 1 => {
                // WAL recovery can be aborted at any point, just as by a crash, and this process has not acknowledged
                // anything yet.
                tracing::info!("stopped while the WAL was being opened. The next start repeats the recovery");
                logging::flush();
                std::process::exit(0);
            }
            // This is a second request. Acknowledged records are durable, so exiting now loses nothing.
            _ => {
                shut_down_sockets();
                logging::flush();
                std::process::exit(1)
            }
        }
    }
}
