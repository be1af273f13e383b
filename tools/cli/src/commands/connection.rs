//! [`ClusterArgs`] decides which cluster a command talks to, connects to it, and explains a failure to connect.
//! `docs/internals/design/connecting.md` gives the reasons for its rules.

use super::pki::{self, TlsArgs};
use crate::contexts::{Context, Contexts};
use crate::failure::Failure;
use crate::{clock, flag};
use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;
use tidelog_net::client::{ConnectError, ConnectStatus};
use tidelog_net::{Client, ClientOptions};
use tidelog_tls::{Credentials, Files};
use tidelog_types::{Address, Principal};

/// The address that `tidelog dev` and the first node of `tidelog config init` listen on.
const DEFAULT_ADDRESS: &str = "127.0.0.1:7101";
/// The longest wait for addresses that neither accept nor reject a connection, unless the user gives a timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest and the longest pause between two checks of the connection.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_micros(500), Duration::from_millis(50));

// The flags, before they are combined with a context.
#[derive(clap::Args)]
struct ClusterFlags {
    /// Addresses (HOST:PORT) of the cluster's nodes, separated by commas. One reachable node is enough. Default: the
    /// current context, or 127.0.0.1:7101
    #[arg(long, value_name = "ADDRESS,...", env = "TIDELOG_CLUSTER", value_delimiter = ',', value_parser = flag::address)]
    cluster: Vec<Address>,
    /// Use the addresses and TLS files of this saved context (see `tidelog context`)
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Connect only to nodes of the cluster with this name
    #[arg(long, value_name = "NAME", env = "TIDELOG_CLUSTER_NAME", help_heading = "Advanced")]
    cluster_name: Option<String>,
    #[command(flatten)]
    tls: TlsArgs,
}

/// Where the addresses of a command came from.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Origin {
    Flag,
    Environment,
    /// The context that `--context` names.
    Context(String),
    CurrentContext(String),
    Default,
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Origin::Flag => f.write_str("from --cluster"),
            Origin::Environment => f.write_str("from TIDELOG_CLUSTER"),
            Origin::Context(name) | Origin::CurrentContext(name) => write!(f, "from context {name:?}"),
            Origin::Default => f.write_str("the default address"),
        }
    }
}

/// How long a command tries to connect.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Patience {
    /// Give up as soon as every address has failed definitely, and at the latest after this time.
    FailFast(Duration),
    /// Retry for this long, because the user has asked for it. The nodes may still be starting.
    Retry(Duration),
}

/// The cluster that a client command talks to, as selected by its flags, the environment and the saved contexts.
///
/// If the command has a `--timeout`, it must declare it after this field, because parsing consumes the flags in order.
#[derive(Debug)]
pub(crate) struct ClusterArgs {
    /// The addresses to connect to first.
    pub(crate) cluster: Vec<Address>,
    origin: Origin,
    cluster_name: Option<String>,
    tls: Option<Files>,
    /// The TLS flags and `--cluster-name` as they were given on the command line, each after a space.
    credential_flags: String,
    patience: Patience,
    /// The name of the cluster that the first connection reached, and the time that connecting took.
    reached: OnceLock<(String, Duration)>,
}

impl ClusterArgs {
    /// Combines the flags, the environment and a context.
    fn resolve(flags: ClusterFlags, matches: &ArgMatches) -> Result<ClusterArgs, Failure> {
        let is_flag = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        let credential_ids =
            ["cluster_name", "tls_ca", "tls_cert", "tls_key"].into_iter().filter(|id| is_flag(id));
        let credential_flags = String::from_iter(credential_ids.filter_map(|id| {
            let value = matches.get_raw(id)?.next()?.to_string_lossy();
            Some(format!(" --{} {}", id.replace('_', "-"), shlex::try_quote(&value).ok()?))
        }));
        // The current context is only a fallback for the address. Its credentials are never sent to another address
        // unless --context asks for that.
        let (context_name, context) = match (&flags.context, flags.cluster.is_empty()) {
            (None, false) => (None, Context::default()),
            (name, _) => {
                let contexts = Contexts::load()?;
                let name = name.clone().or(contexts.current.clone());
                let context = name.as_ref().map(|name| contexts.get(name)).transpose()?;
                (name, context.cloned().unwrap_or_default())
            }
        };
        // --context is a flag, so it overrides the environment, which may describe a different cluster.
        let applies = |id| flags.context.is_none() || is_flag(id);
        let (cluster, origin) = match context_name {
            _ if is_flag("cluster") => (flags.cluster, Origin::Flag),
            Some(name) if flags.context.is_some() => {
                (context_addresses(&name, &context)?, Origin::Context(name))
            }
            Some(name) => (context_addresses(&name, &context)?, Origin::CurrentContext(name)),
            None if !flags.cluster.is_empty() => (flags.cluster, Origin::Environment),
            None => (vec![flag::address(DEFAULT_ADDRESS).map_err(Failure::usage)?], Origin::Default),
        };
        let file = |id, given: Option<PathBuf>, saved| given.filter(|_| applies(id)).or(saved);
        let tls = TlsArgs {
            tls_ca: file("tls_ca", flags.tls.tls_ca, context.tls_ca),
            tls_cert: file("tls_cert", flags.tls.tls_cert, context.tls_cert),
            tls_key: file("tls_key", flags.tls.tls_key, context.tls_key),
        };
        // The tests that parse the example of every command reach this check.
        debug_assert!(
            !matches!(matches.try_contains_id("timeout"), Ok(false)),
            "--timeout is declared too early"
        );
        let patience = match matches.try_get_one::<Duration>("timeout").ok().flatten() {
            Some(&timeout) if is_flag("timeout") => Patience::Retry(timeout),
            default => {
                Patience::FailFast(default.map_or(CONNECT_TIMEOUT, |timeout| CONNECT_TIMEOUT.min(*timeout)))
            }
        };
        Ok(ClusterArgs {
            cluster,
            origin,
            cluster_name: flags.cluster_name.filter(|_| applies("cluster_name")).or(context.cluster_name),
            tls: tls.files()?,
            credential_flags,
            patience,
            reached: OnceLock::new(),
        })
    }

    /// Returns the client options for a saved context, for a command that has no default cluster.
    pub(crate) fn options_of_context(name: &str) -> Result<ClientOptions, Failure> {
        let context = Contexts::load()?.get(name)?.clone();
        let options = ClientOptions::at(context_addresses(name, &context)?);
        let Context { cluster_name, tls_ca, tls_cert, tls_key, .. } = context;
        let files = TlsArgs { tls_ca, tls_cert, tls_key }.files()?;
        pki::with_tls(options.cluster(cluster_name.unwrap_or_default()), files)
    }

    /// Returns the client options for this cluster.
    pub(crate) fn options(&self) -> Result<ClientOptions, Failure> {
        let name = self.cluster_name.clone().unwrap_or_default();
        pki::with_tls(ClientOptions::at(self.cluster.clone()).cluster(name), self.tls.clone())
    }

    /// Starts a client with the default options, and waits until it has reached a node.
    pub(crate) fn connect(&self) -> Result<Client, Failure> {
        self.connect_with(self.options()?)
    }

    /// Starts a client with modified [`Self::options`], and waits until it has reached a node.
    pub(crate) fn connect_with(&self, options: ClientOptions) -> Result<Client, Failure> {
        let client = Client::connect(options).map_err(Failure::failed)?;
        self.wait_connected(&client, self.patience).map_err(|error| self.explain(&error))?;
        Ok(client)
    }

    /// Starts a client without waiting, for a command that calls [`Self::wait_connected`] because it has output even
    /// if no node is reachable.
    pub(crate) fn start_client(&self) -> Result<Client, Failure> {
        Client::connect(self.options()?).map_err(Failure::failed)
    }

    /// Starts a client for `addresses` with this cluster's TLS settings, to reach nodes that are not members yet.
    pub(crate) fn connect_to(&self, addresses: Vec<Address>) -> Result<Client, Failure> {
        Client::connect(pki::with_tls(ClientOptions::at(addresses), self.tls.clone())?)
            .map_err(Failure::failed)
    }

    /// Waits until `client` has reached a node.
    pub(crate) fn wait_connected(&self, client: &Client, patience: Patience) -> Result<(), ConnectError> {
        let started_at = clock::now();
        let (interval_min, interval_max) = POLL_INTERVALS;
        loop {
            let result = client.check_connection();
            let elapsed = clock::now().since(started_at);
            match (result, patience) {
                // A timeout of zero means "do not wait for the result", and still needs a connection.
                (Err(error), Patience::Retry(Duration::ZERO)) if error.is_pending() => {
                    std::thread::park_timeout(interval_min)
                }
                (Ok(name), _) => {
                    self.reached.get_or_init(|| (name, elapsed));
                    return Ok(());
                }
                (Err(error), _) if error.is_denied() => return Err(error),
                (Err(error), Patience::FailFast(_)) if error.is_definite() => return Err(error),
                (Err(error), Patience::FailFast(limit) | Patience::Retry(limit)) if elapsed >= limit => {
                    return Err(error);
                }
                _ => std::thread::park_timeout((elapsed / 4).clamp(interval_min, interval_max)),
            }
        }
    }

    /// Returns the part of `timeout` that connecting has not used up.
    pub(crate) fn remaining(&self, timeout: Duration) -> Duration {
        timeout.saturating_sub(self.reached.get().map_or(Duration::ZERO, |(_, elapsed)| *elapsed))
    }

    /// Turns a failure to connect into an error that names the origin of the addresses, with a hint for its cause.
    pub(crate) fn explain(&self, error: &ConnectError) -> Failure {
        let has = |status| error.attempts.iter().any(|attempt| attempt.status == status);
        let hint = match () {
            () if has(ConnectStatus::Denied) && self.tls.is_none() => {
                "pass --tls-ca, --tls-cert and --tls-key, or use a context that has them (--context NAME)"
            }
            () if has(ConnectStatus::Denied) => {
                "check that the node uses TLS on this port, and that the TLS files belong to its cluster"
            }
            () if has(ConnectStatus::WrongNode) => "check the addresses and the cluster name",
            () if has(ConnectStatus::WrongVersion) => "use the same version of `tidelog` as the nodes",
            () if has(ConnectStatus::WrongProtocol) => {
                "use the node's client port (7101 by default), not its Kafka or metrics port"
            }
            () if has(ConnectStatus::HostUnreachable) => "check the host name and the network",
            () if has(ConnectStatus::Refused) && self.origin == Origin::Default => {
                "start `tidelog dev` and wait for it with `tidelog health --wait 30s`, or pass --cluster"
            }
            () if has(ConnectStatus::Refused) => {
                "check the port and that a node is running; `tidelog health --wait 30s` waits for one to start"
            }
            () => "check that the node is not overloaded or paused, and that no firewall blocks the port",
        };
        Failure::failed(format!("{error} ({})", self.origin)).advise(hint)
    }

    /// Describes the fallback that has selected the cluster, if neither a flag nor the environment names one.
    pub(crate) fn fallback(&self) -> Option<String> {
        match &self.origin {
            Origin::Default => Some(format!("the default address {}", self.addresses())),
            Origin::CurrentContext(name) => Some(format!("the current context {name:?}")),
            Origin::Flag | Origin::Environment | Origin::Context(_) => None,
        }
    }

    /// Formats the value of `--cluster`.
    pub(crate) fn addresses(&self) -> String {
        self.cluster.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    /// Formats the flags with which a suggested command line reaches the same cluster as the same client.
    pub(crate) fn as_flags(&self) -> String {
        let selector = match &self.origin {
            Origin::Context(name) | Origin::CurrentContext(name) => format!("--context {name}"),
            _ => format!("--cluster {}", self.addresses()),
        };
        selector + &self.credential_flags
    }

    /// Returns the environment variables that select the same cluster in a child process.
    pub(crate) fn environment(&self) -> Vec<(&'static str, Option<std::ffi::OsString>)> {
        let file = |path: fn(&Files) -> &PathBuf| self.tls.as_ref().map(|files| path(files).into());
        vec![
            ("TIDELOG_CLUSTER", Some(self.addresses().into())),
            ("TIDELOG_CLUSTER_NAME", self.cluster_name.as_ref().map(Into::into)),
            ("TIDELOG_TLS_CA", file(|files| &files.ca)),
            ("TIDELOG_TLS_CERT", file(|files| &files.certificate)),
            ("TIDELOG_TLS_KEY", file(|files| &files.key)),
        ]
    }

    /// The name in the client's certificate, if there is one and it can be read.
    pub(crate) fn client_name(&self) -> Option<String> {
        match Credentials::load(self.tls.clone()?).ok()?.principal() {
            Principal::Client(name) => Some(name),
            Principal::Node(_) => None,
        }
    }
}

/// Identifies the cluster for the user: `cluster "dev" at 127.0.0.1:7101 (the default address)`.
impl std::fmt::Display for ClusterArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = self.reached.get().map_or("the cluster".into(), |(name, _)| format!("cluster {name:?}"));
        write!(f, "{name} at {} ({})", self.addresses(), self.origin)
    }
}

fn context_addresses(name: &str, context: &Context) -> Result<Vec<Address>, Failure> {
    // An empty list is parsed as one empty address, and so is rejected too.
    let addresses: Result<_, _> = context.addresses.join(",").split(',').map(flag::address).collect();
    addresses.map_err(|reason| Failure::usage(format!("context {name:?} has an invalid address: {reason}")))
}

// Deriving these traits would lose whether a value came from a flag, the environment or a default.
impl clap::Args for ClusterArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        ClusterFlags::augment_args(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        ClusterFlags::augment_args_for_update(command)
    }
}

impl FromArgMatches for ClusterArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ClusterArgs, clap::Error> {
        ClusterArgs::resolve(ClusterFlags::from_arg_matches(matches)?, matches)
            .map_err(Failure::into_usage_error)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        ClusterArgs::from_arg_matches(matches).map(|args| *self = args)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_address_is_where_dev_listens() {
        #[derive(clap::Parser)]
        struct Dev {
            #[command(flatten)]
            _args: crate::commands::dev::Args,
        }
        let matches = <Dev as clap::CommandFactory>::command().get_matches_from(["dev"]);
        assert_eq!(DEFAULT_ADDRESS, format!("127.0.0.1:{}", matches.get_one::<u16>("port").unwrap()));
    }

    #[test]
    fn refusal_at_default_address_suggests_waiting() {
        let command = <ClusterArgs as clap::Args>::augment_args(clap::Command::new("test"));
        let matches = command.get_matches_from(["test", "--cluster", "127.0.0.1:1"]);
        let args =
            ClusterArgs { origin: Origin::Default, ..ClusterArgs::from_arg_matches(&matches).unwrap() };
        let failure = format!("{:?}", args.connect().err());
        assert!(failure.contains("`tidelog dev`") && failure.contains("health --wait 30s"), "{failure}");
    }

    /// Regression test: the command that `recover plan` suggested failed on a cluster with TLS.
    #[test]
    fn suggested_flags_repeat_the_credentials() {
        let command = <ClusterArgs as clap::Args>::augment_args(clap::Command::new("test"));
        let flags = "--cluster 127.0.0.1:1 --cluster-name shop --tls-ca 'my ca' --tls-cert c --tls-key k";
        let matches = command.get_matches_from(shlex::split(&format!("test {flags}")).unwrap());
        assert_eq!(ClusterArgs::from_arg_matches(&matches).unwrap().as_flags(), flags);
    }
}
