//! Real TLS between whole nodes and clients in a simulated world: certificates, members, rights and quotas.

mod certificates;
mod floods;
mod members;
mod quotas;
mod rights;

use crate::logs::cluster::Cluster;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tidelog_metadata::{AccountChange, Command, Grant, Outcome, Right};
use tidelog_net::internal::{Security, Tls};
use tidelog_net::{ClientRequest, Error};
use tidelog_protocol::{Reply, RequestError};
use tidelog_tls::{Authority, Credentials, Files};
use tidelog_types::{NodeId, PartitionId, Principal};

/// The partition of the log `default`.
const P: PartitionId = PartitionId(0);
/// The machine of the client `admin`, with which a cluster begins.
const ADMIN: u64 = crate::logs::cluster::CLIENT;
const ALWAYS: Range<Duration> = years(1)..years(500);

/// A time since 1970.
const fn years(count: u64) -> Duration {
    Duration::from_secs(count * 365 * 86_400)
}

fn node(id: u64) -> Principal {
    Principal::Node(NodeId(id))
}

fn client(name: &str) -> Principal {
    Principal::Client(name.into())
}

struct Pki {
    dir: tempfile::TempDir,
    authority: Authority,
}

impl Pki {
    fn new() -> Pki {
        let dir = tempfile::tempdir().unwrap();
        Pki { authority: Authority::create(dir.path(), "test").unwrap(), dir }
    }

    /// Issues a certificate whose files no later one replaces.
    fn issue(&self, principal: &Principal, valid: Range<Duration>) -> Files {
        let (Files { ca, certificate, key }, own) =
            (self.authority.issue(principal, &[], valid).unwrap(), self.new_dir());
        let [ca, certificate, key] = [ca, certificate, key].map(|from| {
            let to = own.join(from.file_name().unwrap());
            std::fs::copy(from, &to).map(|_| to).unwrap()
        });
        Files { ca, certificate, key }
    }

    fn new_dir(&self) -> std::path::PathBuf {
        tempfile::tempdir_in(&self.dir).unwrap().keep()
    }

    fn credentials(&self, principal: &Principal) -> Arc<Credentials> {
        Credentials::load(self.issue(principal, ALWAYS)).unwrap()
    }

    /// The settings of a node with a new certificate and a new directory key.
    fn tls(&self, id: u64) -> Tls {
        let (layers, admins) = (self.credentials(&node(id)), vec!["admin".into()]);
        Tls { layers, data_dir: self.new_dir(), dials: true, is_required: true, admins, vouch_for: None }
    }

    fn cluster(&self, size: u64) -> Cluster {
        let security = (1..=size).map(|id| (id, secured(self.tls(id)))).collect();
        Cluster::start_with(1, size, security, Some(self.credentials(&client("admin"))))
    }
}

fn secured(tls: Tls) -> Security {
    Security { tls: Some(tls), loopback_only: false }
}

impl Cluster {
    fn command(&mut self, command: &Command) -> Result<Outcome, Error> {
        let Reply::Appended { result, .. } = self.ask(ClientRequest::command(command))? else { panic!() };
        Ok(Outcome::decode(&result.unwrap()).unwrap())
    }

    /// Changes an account as the admin, and waits until the running nodes have the change.
    fn change(&mut self, name: &str, change: AccountChange) {
        let before = self.act_as(ADMIN);
        let done = self.command(&Command::Account { name: name.into(), change });
        let Ok(Outcome::Done { version }) = done else { panic!("{done:?}") };
        self.until("the change", |c| c.running().all(|id| c.status(id).map_version >= Some(version)));
        self.act_as(before);
    }

    /// Grants rights to a new client, which makes the next requests. Returns its machine.
    fn enrol(&mut self, pki: &Pki, name: &str, rights: &[Right], prefix: &str) -> u64 {
        self.change(name, AccountChange::Grant(grants(rights, prefix)));
        self.connect(Some(pki.credentials(&client(name))))
    }
}

fn grants(rights: &[Right], prefix: &str) -> Vec<Grant> {
    rights.iter().map(|&right| Grant::prefix(right, prefix)).collect()
}

fn is_denied<T>(result: &Result<T, Error>) -> bool {
    result.as_ref().is_err_and(Error::is_denied)
}

#[track_caller]
fn fails_with<T: std::fmt::Debug, E: ToString>(result: Result<T, E>, words: &str) {
    let text = result.map_err(|error| error.to_string()).unwrap_err();
    assert!(text.contains(words), "{text}");
}

fn put(key: &str, lease: u64) -> Command {
    Command::Put { key: key.into(), value: b"v".into(), expected: None, lease }
}

fn hold(resource: &str) -> Command {
    Command::Grant { resource: resource.into(), holder: "worker".into(), time_ms: 600_000 }
}
