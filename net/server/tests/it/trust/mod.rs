//! Security tests with real TLS between complete nodes and clients in the simulator: certificates, node identities,
//! permissions, quotas and request floods.
//!
//! The clients' permissions and quotas are stored in the consistent core, which also offers a key-value store and
//! leases on named resources.

mod certificates;
mod floods;
mod members;
mod permissions;
mod quotas;

use crate::logs::cluster::Cluster;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tidelog_metadata::{AccountChange, Command, Grant, Outcome, PermissionKind};
use tidelog_net::internal::{Security, Tls};
use tidelog_net::{ClientRequest, Error};
use tidelog_protocol::{Reply, RequestError};
use tidelog_tls::{Authority, Credentials, Files};
use tidelog_types::{NodeId, PartitionId, Principal};

/// The partition of the log `default`.
const PARTITION: PartitionId = PartitionId(0);
/// The simulated machine of the client `admin`, which is the first client of every cluster.
const ADMIN: u64 = crate::logs::cluster::CLIENT;
/// A certificate validity period that always includes the present.
const ALWAYS_VALID: Range<Duration> = years(1)..years(500);

/// Returns `count` years, for use as a time since the Unix epoch.
const fn years(count: u64) -> Duration {
    Duration::from_secs(count * 365 * 86_400)
}

fn node(id: u64) -> Principal {
    Principal::Node(NodeId(id))
}

fn client(name: &str) -> Principal {
    Principal::Client(name.into())
}

/// A certificate authority in a temporary directory.
struct Pki {
    dir: tempfile::TempDir,
    authority: Authority,
}

impl Pki {
    fn new() -> Pki {
        let dir = tempfile::tempdir().unwrap();
        Pki { authority: Authority::create(dir.path(), "test").unwrap(), dir }
    }

    /// Issues a certificate and copies its files to a new directory, so that a later certificate for the same principal
    /// does not overwrite them.
    fn issue(&self, principal: &Principal, validity: Range<Duration>) -> Files {
        let Files { ca, certificate, key } = self.authority.issue(principal, &[], validity).unwrap();
        let dir = self.new_dir();
        let [ca, certificate, key] = [ca, certificate, key].map(|from| {
            let to = dir.join(from.file_name().unwrap());
            std::fs::copy(from, &to).map(|_| to).unwrap()
        });
        Files { ca, certificate, key }
    }

    fn new_dir(&self) -> std::path::PathBuf {
        tempfile::tempdir_in(&self.dir).unwrap().keep()
    }

    fn credentials(&self, principal: &Principal) -> Arc<Credentials> {
        Credentials::load(self.issue(principal, ALWAYS_VALID)).unwrap()
    }

    /// Returns the TLS settings of node `id`, with a new certificate. They also name a new, empty directory, in which
    /// the node creates the key pair that identifies its data directory to peers.
    fn tls(&self, id: u64) -> Tls {
        let credentials = self.credentials(&node(id));
        let admins = vec!["admin".into()];
        Tls {
            layer_factory: credentials,
            data_dir: self.new_dir(),
            dials_with_tls: true,
            is_required: true,
            admins,
            trusted_member: None,
        }
    }

    /// Starts a cluster that requires TLS. Its active client is `admin`, which has all permissions.
    fn cluster(&self, node_count: u64) -> Cluster {
        let security = (1..=node_count).map(|id| (id, secured(self.tls(id)))).collect();
        let seed = 1;
        Cluster::start_with(seed, node_count, security, Some(self.credentials(&client("admin"))))
    }
}

fn secured(tls: Tls) -> Security {
    Security { tls: Some(tls), loopback_only: false }
}

impl Cluster {
    /// Sends a command to the consistent core as the active client.
    fn command(&mut self, command: &Command) -> Result<Outcome, Error> {
        let Reply::Appended { results, .. } = self.request(ClientRequest::command(command))? else {
            panic!("expected the reply to a command")
        };
        Ok(Outcome::decode(&results.last().unwrap()).unwrap())
    }

    /// Changes an account as the admin, and waits until all running nodes have applied the change.
    fn change_account(&mut self, name: &str, change: AccountChange) {
        let previous_client = self.act_as(ADMIN);
        let outcome = self.command(&Command::Account { name: name.into(), change });
        let Ok(Outcome::Done { version }) = outcome else { panic!("{outcome:?}") };
        self.until("the account change", |c| c.running().all(|id| c.status(id).map_version >= Some(version)));
        self.act_as(previous_client);
    }

    /// Grants a client permissions on the names that start with `prefix`, connects as that client, and makes it the
    /// active client. Returns its simulated machine.
    fn connect_with_grants(
        &mut self,
        pki: &Pki,
        name: &str,
        permissions: &[PermissionKind],
        prefix: &str,
    ) -> u64 {
        self.change_account(name, AccountChange::Grant(grants(permissions, prefix)));
        self.connect(Some(pki.credentials(&client(name))))
    }
}

fn grants(permissions: &[PermissionKind], prefix: &str) -> Vec<Grant> {
    permissions.iter().map(|&permission| Grant::prefix(permission, prefix)).collect()
}

fn is_denied<T>(result: &Result<T, Error>) -> bool {
    result.as_ref().is_err_and(Error::is_denied)
}

#[track_caller]
fn assert_fails_with<T: std::fmt::Debug, E: ToString>(result: Result<T, E>, expected: &str) {
    let text = result.map_err(|error| error.to_string()).unwrap_err();
    assert!(text.contains(expected), "{text}");
}

/// Returns a command that sets a key in the key-value store. The key is attached to `lease`, or to no lease if that is
/// 0.
fn put(key: &str, lease: u64) -> Command {
    Command::Put { key: key.into(), value: b"v".into(), expected: None, lease }
}

/// Returns a command that acquires a ten-minute lease on a resource.
fn grant_lease(resource: &str) -> Command {
    Command::Grant { resource: resource.into(), holder: "worker".into(), ttl_ms: 600_000 }
}
