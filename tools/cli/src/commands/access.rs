//! `tidelog acl` and `tidelog quota`: manage the permissions and quotas of clients.
//!
//! Both belong to a client's account, which the consistent core stores under the name in the client's certificate. Each
//! node enforces its own copy of the accounts, so a command that changes an account waits until every node has the
//! change.

use super::ClusterArgs;
use super::enforcement::EnforcementArgs;
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::flag::{self, Limit};
use crate::logging;
use crate::output::{OutputArgs, or_dash};
use serde_json::json;
use tidelog_metadata::{Account, AccountChange, EVERY_CLIENT, Grant, PermissionKind, Quota};
use tidelog_types::LogName;

pub(crate) const ACL_EXAMPLES: &str = "Examples:
  tidelog acl grant shop read,append --log orders --cluster 127.0.0.1:7101
  tidelog acl list --cluster 127.0.0.1:7101

A client is identified by the name in its TLS certificate (see `tidelog pki issue`) or by its user name (see `tidelog \
user`), and has no permissions until you grant them. The exception is the clients listed in the nodes' security.admins setting, which may do everything. \
If a node accepts connections without TLS, those connections have all permissions.

Each change waits until all nodes enforce it. The exit code is 1 if a node has not confirmed the change within \
--wait.";
const GRANT_EXAMPLES: &str = "Examples:
  tidelog acl grant shop read,append,own --logs shop- --cluster 127.0.0.1:7101
  tidelog acl grant shop read,write --keys shop/ --resources shop/ --cluster 127.0.0.1:7101
  tidelog acl grant monitor observe --cluster 127.0.0.1:7101

Name the permissions, and the objects that they apply to. --log, --key and --resource take one exact name. --logs, \
--keys and --resources take a prefix, and the empty prefix '' matches all names. The permissions observe and admin \
apply to the whole cluster, so they take no name.

Only admin implies other permissions. For example, a client that writes and reads a log needs both append and read.";
const REVOKE_EXAMPLES: &str = "Examples:
  tidelog acl grant intern read,append --log orders --cluster 127.0.0.1:7101
  tidelog acl revoke intern append --log orders --cluster 127.0.0.1:7101
  tidelog acl revoke intern --cluster 127.0.0.1:7101

With PERMISSIONS, the command removes exactly the grants that you name, so give the same name or prefix as when you \
granted them. Without PERMISSIONS, it revokes the client itself: the client loses all its grants, and every \
certificate with its name is rejected until you run `tidelog acl grant --reinstate`. In both cases the nodes close \
the client's connections.

Permissions that come from the security.admins setting are not grants. To remove them, edit the nodes' configuration \
files.";
const LIST_EXAMPLES: &str = "Example:
  tidelog acl list --cluster 127.0.0.1:7101 --output json

The clients in the nodes' security.admins setting have all permissions without a grant, and are not listed.";
pub(crate) const QUOTA_EXAMPLES: &str = "Examples:
  tidelog quota set shop --connections 16 --bytes-per-second 20MB --logs 10 --cluster 127.0.0.1:7101
  tidelog quota set '*' --keys 1000 --leases none --cluster 127.0.0.1:7101
  tidelog acl list --cluster 127.0.0.1:7101

A client is identified by the name in its TLS certificate. A limit for the name '*' is the default for every client \
that has no such limit of its own, and the value none removes a limit. A client without a limit gets a fair share of \
the resource.

A client that exceeds --bytes-per-second is throttled, and a request that would exceed any other limit is rejected. \
Lowering a limit deletes nothing.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum AclCommand {
    /// Grant permissions to a client
    #[command(after_help = GRANT_EXAMPLES, mut_arg("rights", |rights| rights.required(true)))]
    Grant(GrantArgs),
    /// Revoke some of a client's permissions, or block the client entirely
    #[command(after_help = REVOKE_EXAMPLES)]
    Revoke(PermissionArgs),
    /// List the clients with their permissions and quotas
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
}

#[derive(clap::Subcommand, Debug)]
pub(crate) enum QuotaCommand {
    /// Set or remove the limits of a client
    #[command(after_help = QUOTA_EXAMPLES)]
    Set(Box<QuotaArgs>),
}

#[derive(clap::Args, Debug)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ChangeArgs {
    /// The client's name, as in its TLS certificate or login
    #[arg(value_name = "CLIENT", value_parser = |name: &str| if name == EVERY_CLIENT { Ok(name.into()) } else { flag::principal(name) })]
    name: String,
    #[command(flatten)]
    enforcement: EnforcementArgs,
    #[command(flatten)]
    common: ListArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum PermissionArg {
    /// Read logs and metadata keys, and see who holds a lease or a task
    Read,
    /// Append to logs
    Append,
    /// Create, alter, trim, seal, fence and delete logs, and set their cursors
    Own,
    /// Put and delete metadata keys, and hold leases and tasks
    Write,
    /// See the status and health of the cluster, but not its records or keys
    Observe,
    /// Do everything, including membership changes, recovery, backups, permissions and quotas
    Admin,
}

#[derive(clap::Args, Debug)]
pub(crate) struct PermissionArgs {
    #[command(flatten)]
    change: ChangeArgs,
    /// The permissions, separated by commas
    #[arg(value_name = "PERMISSIONS", value_delimiter = ',')]
    rights: Vec<PermissionArg>,
    /// Apply the permissions to the log with this name
    #[arg(long, value_name = "NAME", requires = "rights", conflicts_with = "logs")]
    log: Option<LogName>,
    /// Apply the permissions to this metadata key. Listing and watching keys requires --keys instead
    #[arg(long, value_name = "KEY", requires = "rights", conflicts_with = "keys")]
    key: Option<String>,
    /// Apply the permissions to this resource (the name that a lease is acquired on) or task group
    #[arg(long, value_name = "NAME", requires = "rights", conflicts_with = "resources")]
    resource: Option<String>,
    /// Apply the permissions to all logs whose names begin with this prefix
    #[arg(long, value_name = "PREFIX", requires = "rights")]
    logs: Option<String>,
    /// Apply the permissions to all metadata keys that begin with this prefix
    #[arg(long, value_name = "PREFIX", requires = "rights")]
    keys: Option<String>,
    /// Apply the permissions to all resources and task groups whose names begin with this prefix
    #[arg(long, value_name = "PREFIX", requires = "rights")]
    resources: Option<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct GrantArgs {
    #[command(flatten)]
    permissions: PermissionArgs,
    /// Let a revoked client connect again. Every valid certificate with its name is accepted again, including a stolen
    /// one. The client's earlier grants are not restored
    #[arg(long)]
    reinstate: bool,
}

impl PermissionArgs {
    /// Fails if `--logs` can match no log, and warns if another prefix looks like a pattern. Only a grant is checked,
    /// so that any existing grant can be revoked.
    fn check_prefixes(&self) -> Result<(), Failure> {
        let advice = |flag, prefix: &str| {
            let literal = prefix.split('*').next().unwrap_or_default();
            format!("{flag} takes a prefix without wildcards, as in {flag} '{literal}'")
        };
        // A prefix that is not a name by itself, such as the empty one, may still begin a name.
        let can_match =
            |prefix: &str| [prefix, &format!("{prefix}a")].iter().any(|name| name.parse::<LogName>().is_ok());
        if let Some(prefix) = self.logs.as_deref().filter(|prefix| !can_match(prefix)) {
            let failure = Failure::usage(format!("the name of a log cannot begin with {prefix:?}"));
            return Err(if prefix.contains('*') {
                failure.advise(advice("--logs", prefix))
            } else {
                failure
            });
        }
        for (flag, prefix) in [("--keys", &self.keys), ("--resources", &self.resources)] {
            if let Some(prefix) = prefix.as_deref().filter(|prefix| prefix.contains('*')) {
                logging::eprint_line(&format!(
                    "warning: the * in {prefix:?} matches only itself: {}",
                    advice(flag, prefix)
                ));
            }
        }
        Ok(())
    }

    /// Pairs each permission with each name or prefix that it applies to. Fails if a permission or a name is left
    /// unpaired.
    fn grants(&self) -> Result<Vec<Grant>, Failure> {
        // The kinds of objects that permissions apply to, as indexes into the arrays below.
        const LOGS: usize = 0;
        const KEYS: usize = 1;
        const RESOURCES: usize = 2;
        const CLUSTER: usize = 3;
        let mismatch = || {
            Failure::usage("the permissions do not match the logs, keys or resources that you named").advise(
                "use --log(s) with read, append or own; --key(s) or --resource(s) with read or write; and \
                    none of them with observe or admin",
            )
        };
        let log = self.log.as_ref().map(ToString::to_string);
        // For each kind of object: the flag with an exact name, and the flag with a prefix. Cluster-wide permissions
        // have no flag, and always get the empty prefix.
        let flags = [
            (&log, &self.logs),
            (&self.key, &self.keys),
            (&self.resource, &self.resources),
            (&None, &Some(String::new())),
        ];
        // For each kind of object: the name or prefix that was given, if any, and whether it is an exact name.
        let names = flags.map(|(exact, prefix)| Some((exact.as_ref().or(prefix.as_ref())?, exact.is_some())));
        let mut grants = Vec::new();
        let mut is_name_unused = names.map(|name| name.is_some());
        for arg in &self.rights {
            let permissions: &[(usize, PermissionKind)] = match arg {
                PermissionArg::Read => &[
                    (LOGS, PermissionKind::ReadLogs),
                    (KEYS, PermissionKind::ReadKeys),
                    (RESOURCES, PermissionKind::ReadResources),
                ],
                PermissionArg::Append => &[(LOGS, PermissionKind::AppendLogs)],
                PermissionArg::Own => &[(LOGS, PermissionKind::OwnLogs)],
                PermissionArg::Write => {
                    &[(KEYS, PermissionKind::WriteKeys), (RESOURCES, PermissionKind::WriteResources)]
                }
                PermissionArg::Observe => &[(CLUSTER, PermissionKind::Observe)],
                PermissionArg::Admin => &[(CLUSTER, PermissionKind::Admin)],
            };
            let count_before = grants.len();
            for &(object_kind, permission) in permissions {
                is_name_unused[object_kind] = false;
                grants.extend(names[object_kind].map(|(name, is_exact)| Grant {
                    permission,
                    name: name.clone(),
                    is_exact,
                }));
            }
            if grants.len() == count_before {
                return Err(mismatch());
            }
        }
        if is_name_unused[..CLUSTER].contains(&true) { Err(mismatch()) } else { Ok(grants) }
    }
}

#[derive(clap::Args, Debug)]
pub(crate) struct QuotaArgs {
    #[command(flatten)]
    change: ChangeArgs,
    /// Maximum number of connections to each shard (an event-loop thread of a node)
    #[arg(long, value_name = "N|none", value_parser = flag::count_limit)]
    connections: Option<Limit<u64>>,
    /// Maximum request and response bytes per second on each shard, such as 20MB. A faster client is throttled
    #[arg(long, value_name = "SIZE|none", value_parser = flag::bytes_limit)]
    bytes_per_second: Option<Limit<u64>>,
    /// Maximum number of logs that the client may create
    #[arg(long, value_name = "N|none", value_parser = flag::count_limit)]
    logs: Option<Limit<u64>>,
    /// Maximum total number of partitions in the client's logs
    #[arg(long, value_name = "N|none", value_parser = flag::count_limit)]
    partitions: Option<Limit<u64>>,
    /// Maximum number of open sessions (idempotent producers) in each partition
    #[arg(long, value_name = "N|none", value_parser = flag::count_limit)]
    sessions: Option<Limit<u64>>,
    /// Maximum number of metadata keys that this client wrote last
    #[arg(long, value_name = "N|none", value_parser = flag::count_limit)]
    keys: Option<Limit<u64>>,
    /// Maximum number of leases and task group memberships
    #[arg(long, value_name = "N|none", value_parser = flag::count_limit)]
    leases: Option<Limit<u64>>,
}

pub(crate) fn run_acl(command: AclCommand) -> Result<Exit, Failure> {
    match command {
        AclCommand::Grant(GrantArgs { permissions: args, reinstate }) => {
            let grants = args.grants()?;
            args.check_prefixes()?;
            if reinstate {
                // The nodes apply changes in order, so the wait for the grant also covers this one.
                let core = super::consistent_core(&args.change.common.cluster)?;
                core.change_account(&args.change.name, AccountChange::Reinstate)
                    .wait()
                    .map_err(Failure::failed)?;
            }
            args.change.apply(&format!("has {}", comma_separated(&grants)), AccountChange::Grant(grants))
        }
        AclCommand::Revoke(args) if args.rights.is_empty() => {
            if args.change.common.cluster.client_name().as_ref() == Some(&args.change.name) {
                return Err(Failure::usage("a client cannot revoke itself")
                    .advise("use the certificate of another admin"));
            }
            if !args.change.common.accounts()?.iter().any(|account| account.name == args.change.name) {
                logging::eprint_line(
                    "warning: this client has no grants. Check the spelling of its name. If it is listed in \
                     security.admins, remove it there too",
                );
            }
            args.change.apply("is revoked", AccountChange::Revoke)
        }
        AclCommand::Revoke(args) => {
            let grants = args.grants()?;
            let name = &args.change.name;
            let current_grants = args
                .change
                .common
                .accounts()?
                .into_iter()
                .find(|account| account.name == *name)
                .unwrap_or_default()
                .grants;
            // Warn about remaining grants that overlap the revoked ones, so that the operator does not assume that the
            // permission is gone.
            let overlaps = |remaining: &&Grant| {
                let mut same_permission =
                    grants.iter().filter(|revoked| revoked.permission == remaining.permission);
                remaining.permission == PermissionKind::Admin
                    || same_permission.any(|revoked| {
                        remaining.covers(revoked.name.as_bytes()) || revoked.covers(remaining.name.as_bytes())
                    })
            };
            for remaining in current_grants.iter().filter(|grant| !grants.contains(grant)).filter(overlaps) {
                logging::eprint_line(&format!(
                    "warning: client {name} still has the overlapping grant {remaining}"
                ));
            }
            let verb = if grants.iter().any(|grant| current_grants.contains(grant)) {
                "no longer has"
            } else {
                "did not have"
            };
            args.change.apply(
                &format!("{verb} the grant {}", comma_separated(&grants)),
                AccountChange::Withdraw(grants),
            )
        }
        AclCommand::List(args) => allow_closed_stdout(args.list()),
    }
}

pub(crate) fn run_quota(command: QuotaCommand) -> Result<Exit, Failure> {
    match command {
        QuotaCommand::Set(args) => {
            let flags = [
                (Quota::Connections, args.connections),
                (Quota::BytesPerSecond, args.bytes_per_second),
                (Quota::Logs, args.logs),
                (Quota::Partitions, args.partitions),
                (Quota::Sessions, args.sessions),
                (Quota::Keys, args.keys),
                (Quota::Leases, args.leases),
            ];
            // A flag with the value `none` yields the limit `None`, which removes the quota.
            let limits = Vec::from_iter(flags.into_iter().filter_map(|(quota, flag)| Some((quota, flag?.0))));
            if limits.is_empty() {
                return Err(Failure::usage("no limit was specified").advise(
                    "add a limit such as --connections 16; `tidelog \
                        quota set --help` lists them all",
                ));
            }
            args.change.apply("has its new quota", AccountChange::Limit(limits))
        }
    }
}

fn comma_separated(items: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ")
}

impl ListArgs {
    fn accounts(&self) -> Result<Vec<Account>, Failure> {
        let mut accounts =
            super::consistent_core(&self.cluster)?.accounts().wait().map_err(Failure::failed)?;
        accounts.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(accounts)
    }

    /// Prints each client that has a grant or a quota, or that is revoked.
    fn list(&self) -> Result<Exit, Failure> {
        let mut accounts = self.accounts()?;
        accounts
            .retain(|account| account.revoked || !account.grants.is_empty() || !account.quotas.is_empty());
        let lines = Vec::from_iter(accounts.into_iter().map(AccountLine));
        self.output.print_table(&["client", "permissions", "quotas"], &lines, AccountLine::cells)?;
        Ok(Exit::Success)
    }
}

/// One line of `tidelog acl list`.
struct AccountLine(Account);

impl AccountLine {
    fn cells(&self) -> Vec<String> {
        let Account { name, revoked, grants, quotas, .. } = &self.0;
        let permissions = if *revoked { "revoked".into() } else { comma_separated(grants) };
        let limits = comma_separated(quotas.iter().map(|(quota, limit)| format!("{limit} {quota}")));
        [name.clone(), permissions, limits].map(|cell| or_dash((!cell.is_empty()).then_some(cell))).into()
    }
}

impl serde::Serialize for AccountLine {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Account { name, revoked, grants, quotas, .. } = &self.0;
        let grants = Vec::from_iter(grants.iter().map(grant_json));
        json!({ "name": name, "revoked": revoked, "grants": grants, "quotas": quotas }).serialize(serializer)
    }
}

fn grant_json(grant: &Grant) -> serde_json::Value {
    json!({ "permission": grant.permission, (if grant.is_exact { "name" } else { "prefix" }): grant.name })
}

impl ChangeArgs {
    /// Applies a change, and waits until every node of the cluster enforces it. `outcome` is printed after the client's
    /// name.
    fn apply(&self, outcome: &str, change: AccountChange) -> Result<Exit, Failure> {
        let ChangeArgs { name, enforcement, common: ListArgs { cluster, output } } = self;
        let client = cluster.connect()?;
        let version =
            client.consistent_core().change_account(name, change).wait().map_err(Failure::failed)?;
        enforcement.await_version(
            &client,
            cluster,
            *output,
            (name, version),
            &format!("client {name} {outcome}"),
        )
    }
}
