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
use tidelog_tls::{Authority, Credentials, Files};
use tidelog_types::{NodeId, Principal};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog pki init --dir pki
  tidelog pki issue node 1 2 3 --dir pki
  tidelog pki issue client admin --dir pki

Give each node ca.pem and its own two files, as security.ca, security.certificate and security.key. The client admin has \
all rights (security.admins). Whoever has ca.key can make any certificate, so keep it off the nodes.";
const INIT_EXAMPLES: &str = "Example:
  tidelog pki init --dir orders-pki --cluster-name orders";
const ISSUE_EXAMPLES: &str = "Examples:
  tidelog pki init --dir ca && tidelog pki issue node 1 --dir ca --host db1.example.org
  tidelog pki issue client shop --dir ca --valid 90d

The files are node-ID.pem and node-ID.key, or client-NAME.pem and client-NAME.key. They replace earlier ones. \
An earlier certificate stays valid until it expires.";

/// The default cluster name in certificates.
pub(crate) const DEFAULT_CLUSTER_NAME: &str = "tidelog";
pub(crate) const YEAR: Duration = Duration::from_secs(365 * 86_400);
/// How far a certificate's validity is backdated, to tolerate hosts with slow clocks.
const BACKDATE: Duration = Duration::from_secs(3600);

/// The TLS settings of a command that connects to a cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct TlsArgs {
    /// Use TLS, and trust the certificate authorities in this PEM file
    #[arg(long, value_name = "FILE", env = "TIDELOG_TLS_CA", help_heading = "TLS")]
    pub(super) tls_ca: Option<PathBuf>,
    /// The certificate of this client
    #[arg(long, value_name = "FILE", env = "TIDELOG_TLS_CERT", help_heading = "TLS")]
    pub(super) tls_cert: Option<PathBuf>,
    /// The private key of this client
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
            .advise("TLS needs --tls-ca, --tls-cert and --tls-key"))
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
    /// Create a certificate authority
    #[command(after_help = INIT_EXAMPLES)]
    Init(InitArgs),
    /// Write a new key and a certificate for nodes or for clients
    #[command(after_help = ISSUE_EXAMPLES)]
    Issue(IssueArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct InitArgs {
    /// Directory for the authority and its certificates
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Name of the cluster in the certificates. It must match on both ends of a connection
    #[arg(long, value_name = "NAME", default_value = DEFAULT_CLUSTER_NAME, value_parser = flag::principal)]
    cluster_name: String,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Holder {
    Node,
    Client,
}

#[derive(clap::Args, Debug)]
pub(crate) struct IssueArgs {
    /// The kind of holder
    holder: Holder,
    /// Ids of nodes, or names of clients
    #[arg(value_name = "NAME", required = true, value_parser = flag::principal)]
    names: Vec<String>,
    /// Directory of the authority
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// A host name or an IP address of the node, for tools such as Prometheus. Tidelog itself needs none. The flag can
    /// be repeated
    #[arg(long, value_name = "HOST")]
    host: Vec<String>,
    /// Time until the certificate expires
    #[arg(long, value_name = "D", default_value = "365d", value_parser = flag::positive_duration)]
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
                "wrote {ca} and {key} for the cluster {cluster_name:?}. `tidelog pki issue` makes certificates"
            );
            output.print(&json!({ "cluster": cluster_name, "ca": ca, "key": key }), text)?;
        }
        Command::Issue(args) => issue(&args)?,
    }
    Ok(Exit::Success)
}

fn issue(args: &IssueArgs) -> Result<(), Failure> {
    let principal = |name: &String| match (args.holder, name.parse().map(NodeId)) {
        (Holder::Client, _) => Ok(Principal::Client(name.clone())),
        (Holder::Node, Ok(node)) if (NodeId(1)..=NodeId::MAX).contains(&node) => Ok(Principal::Node(node)),
        (Holder::Node, _) => Err(Failure::usage(format!("{name} is not the id of a node"))),
    };
    let principals: Vec<_> = args.names.iter().map(principal).collect::<Result<_, _>>()?;
    if args.valid > 100 * YEAR {
        return Err(Failure::usage("--valid is over 100 years"));
    }
    let authority = Authority::open(&args.dir)
        .map_err(|error| Failure::failed(error).advise("name the directory of `tidelog pki init`"))?;
    let validity = validity_from_now(args.valid);
    let expires = iso_time(validity.end.as_secs() * 1000);
    for principal in principals {
        let files = authority.issue(&principal, &args.host, validity.clone()).map_err(Failure::failed)?;
        let [ca, certificate, key] =
            [files.ca, files.certificate, files.key].map(|path| path.display().to_string());
        args.output.print(
            &json!({ "principal": principal.to_string(), "ca": ca, "certificate": certificate, "key": key, "expires": expires }),
            format!("wrote {certificate} and {key} for {principal}, valid until {expires}"),
        )?;
    }
    Ok(())
}
