//! `tidelog pki`: a certificate authority for one cluster, and the TLS flags of the client commands.

use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{OutputArgs, iso_time};
use serde_json::json;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_net::ClientOptions;
use tidelog_tls::{Authority, Credentials, Files, Hosts};
use tidelog_types::{NodeId, Principal};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog pki init --dir pki
  tidelog pki issue node 1 2 3 --dir pki
  tidelog pki issue client admin --dir pki

With mutual TLS (mTLS), every node and every client has a certificate from the cluster's certificate authority (CA). \
The examples create the CA, and issue certificates for three nodes and for the client `admin`.

Next, copy ca.pem and each node's own two files to that node, and configure them. For node 1, pass these flags to \
`tidelog config init`: --set security.ca=pki/ca.pem --set security.certificate=pki/node-1.pem \
--set security.key=pki/node-1.key

Client commands then need --tls-ca pki/ca.pem --tls-cert pki/client-admin.pem --tls-key pki/client-admin.key, or the \
variables TIDELOG_TLS_CA, TIDELOG_TLS_CERT and TIDELOG_TLS_KEY. By default, the client `admin` has all permissions \
(security.admins). Other clients get theirs with `tidelog acl grant`.

Keep ca.key off the nodes, because anyone who has it can issue any certificate.";
const INIT_EXAMPLES: &str = "Example:
  tidelog pki init --dir orders-pki --cluster-name orders

Writes the CA's certificate ca.pem and its private key ca.key. Keep ca.key secret. Next, issue certificates for the \
nodes and clients with `tidelog pki issue`.";
const ISSUE_EXAMPLES: &str = "Examples:
  tidelog pki init --dir ca && tidelog pki issue node 1 --dir ca --host db1.example.org
  tidelog pki issue client shop --dir ca --valid 90d

Writes node-ID.pem and node-ID.key, or client-NAME.pem and client-NAME.key, into the CA's directory. Existing files \
are overwritten, but an earlier certificate stays valid until it expires. `tidelog pki --help` shows how to configure \
nodes and clients with these files.";

/// The default cluster name in certificates.
pub(crate) const DEFAULT_CLUSTER_NAME: &str = "tidelog";
pub(crate) const YEAR: Duration = Duration::from_secs(365 * 86_400);
/// How far a certificate's validity is backdated, to tolerate hosts with slow clocks.
const BACKDATE: Duration = Duration::from_secs(3600);

/// The TLS settings of a command that connects to a cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct TlsArgs {
    /// Connect with mutual TLS, and trust the CA certificates in this PEM file. Requires --tls-cert and --tls-key
    #[arg(long, value_name = "FILE", env = "TIDELOG_TLS_CA", help_heading = "TLS")]
    pub(super) tls_ca: Option<PathBuf>,
    /// PEM file with this client's certificate, from `tidelog pki issue client`
    #[arg(long, value_name = "FILE", env = "TIDELOG_TLS_CERT", help_heading = "TLS")]
    pub(super) tls_cert: Option<PathBuf>,
    /// PEM file with this client's private key
    #[arg(long, value_name = "FILE", env = "TIDELOG_TLS_KEY", help_heading = "TLS")]
    pub(super) tls_key: Option<PathBuf>,
}

impl TlsArgs {
    /// Returns the files, which must be given all together or not at all.
    pub(crate) fn files(&self) -> Result<Option<Files>, Failure> {
        let missing_flag = match (self.tls_ca.clone(), self.tls_cert.clone(), self.tls_key.clone()) {
            (None, None, None) => return Ok(None),
            (Some(ca), Some(certificate), Some(key)) => return Ok(Some(Files { ca, certificate, key })),
            (None, ..) => "--tls-ca",
            (_, None, _) => "--tls-cert",
            (.., None) => "--tls-key",
        };
        Err(Failure::usage(format!("{missing_flag} is missing"))
            .advise("TLS needs --tls-ca, --tls-cert and --tls-key together"))
    }
}

/// Enables TLS in the client options if certificate files are given.
pub(crate) fn with_tls(options: ClientOptions, files: Option<Files>) -> Result<ClientOptions, Failure> {
    Ok(match files {
        Some(files) => options.tls(Credentials::load(files).map_err(Failure::usage)?),
        None => options,
    })
}

/// Returns the validity period, as times since the Unix epoch, of a certificate that is issued now.
pub(crate) fn validity_from_now(lifetime: Duration) -> Range<Duration> {
    clock::wall().saturating_sub(BACKDATE)..clock::wall() + lifetime
}

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Create a certificate authority (CA) for a cluster
    #[command(after_help = INIT_EXAMPLES)]
    Init(InitArgs),
    /// Issue certificates and private keys for nodes or clients
    #[command(after_help = ISSUE_EXAMPLES)]
    Issue(IssueArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct InitArgs {
    /// Directory for the CA's files, and for the certificates that it issues
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Cluster name to put into the certificates. A connection is rejected unless both certificates have the same name
    #[arg(long, value_name = "NAME", default_value = DEFAULT_CLUSTER_NAME, value_parser = flag::principal)]
    cluster_name: String,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Holder {
    /// A node of the cluster, identified by its id
    Node,
    /// An application or an operator, identified by its name
    Client,
}

#[derive(clap::Args, Debug)]
pub(crate) struct IssueArgs {
    /// Whether the certificates are for nodes or for clients
    holder: Holder,
    /// Node ids or client names. Each gets its own certificate
    #[arg(value_name = "NAME", required = true, value_parser = flag::principal)]
    names: Vec<String>,
    /// Directory of the CA, as created by `tidelog pki init`
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Host name or IP address to add to a node's certificate, for programs that verify host names, such as Kafka
    /// clients and Prometheus. {id} stands for the node's id. Can be repeated
    #[arg(long, value_name = "HOST")]
    host: Vec<String>,
    /// How long the certificates are valid
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = flag::positive_duration)]
    valid: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Init(InitArgs { dir, cluster_name, output }) => {
            Authority::create(&dir, &cluster_name).map_err(Failure::failed)?;
            let [ca, key] = ["ca.pem", "ca.key"].map(|name| dir.join(name).display().to_string());
            let text = format!(
                "wrote {ca} and {key} for the cluster {cluster_name:?}. Next, issue certificates with \
                 `tidelog pki issue`"
            );
            output.print(&json!({ "cluster": cluster_name, "ca": ca, "key": key }), text)?;
        }
        Command::Issue(args) => issue(&args)?,
    }
    Ok(Exit::Success)
}

/// Whether a value of `--host` can match the host to which a client connects.
fn is_host(pattern: &str) -> bool {
    let host = pattern.replace("{id}", "1");
    host.parse::<std::net::IpAddr>().is_ok() || !host.contains([':', '{', '/', ','])
}

fn issue(args: &IssueArgs) -> Result<(), Failure> {
    let principal = |name: &String| match (args.holder, name.parse().map(NodeId)) {
        (Holder::Client, _) => Ok(Principal::Client(name.clone())),
        (Holder::Node, Ok(node)) if (NodeId(1)..=NodeId::MAX).contains(&node) => Ok(Principal::Node(node)),
        (Holder::Node, _) => {
            Err(Failure::usage(format!("{name} is not a valid node id: expected 1, 2, 3, ...")))
        }
    };
    let principals: Vec<_> = args.names.iter().map(principal).collect::<Result<_, _>>()?;
    if args.valid > 100 * YEAR {
        return Err(Failure::usage("--valid must be at most 100 years"));
    }
    if let Some(host) = args.host.iter().find(|host| !is_host(host)) {
        return Err(Failure::usage(format!(
            "--host {host} is neither a host name nor an IP address. Leave out the port, and use no placeholder but {{id}}"
        )));
    }
    let authority = Authority::open(&args.dir).map_err(|error| {
        Failure::failed(error).advise(
            "set --dir to a directory that `tidelog pki init` has \
         created",
        )
    })?;
    let validity = validity_from_now(args.valid);
    let expires = iso_time(validity.end.as_secs() * 1000);
    for principal in principals {
        let hosts = Vec::from_iter(args.host.iter().map(|host| match principal {
            Principal::Node(id) => host.replace("{id}", &id.to_string()),
            Principal::Client(_) => host.clone(),
        }));
        let path = Authority::files(&args.dir, &principal).certificate;
        let previous_hosts = Hosts::read(&path).map(|hosts| hosts.list()).unwrap_or_default();
        let files = authority.issue(&principal, &hosts, validity.clone()).map_err(Failure::failed)?;
        let new_hosts = Hosts::read(&path).map_err(Failure::failed)?.list();
        for host in previous_hosts.iter().filter(|host| !new_hosts.contains(host)) {
            crate::logging::eprint_line(&format!(
                "warning: the previous certificate of {principal} named the host {host}, but the new one does not. If \
                 clients verify that name, repeat the command with `--host {host}`"
            ));
        }
        let [ca, certificate, key] =
            [files.ca, files.certificate, files.key].map(|path| path.display().to_string());
        args.output.print(
            &json!({ "principal": principal.to_string(), "ca": ca, "certificate": certificate, "key": key, "expires": expires }),
            format!("wrote {certificate} and {key} for {principal}, valid until {expires}"),
        )?;
    }
    Ok(())
}
