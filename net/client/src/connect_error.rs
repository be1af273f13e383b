//! [`ConnectError`] explains why a client has no connection to any node.
//!
//! The client itself retries every failure until a request times out, because a node may be restarting. An interactive
//! tool can use this error to give up earlier.

use core::fmt;
use tidelog_io::{IoError, IoErrorKind};
use tidelog_types::Address;

/// The maximum number of addresses that an error message names.
const LISTED_MAX: usize = 5;

/// The reason why a client is not connected. See [`Client::check_connection`](crate::Client::check_connection).
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot connect to {}", group_by_reason(.attempts.iter().map(|attempt| (&attempt.address, attempt.reason.clone()))))]
#[non_exhaustive]
pub struct ConnectError {
    /// The last attempt for each address that the client knows. It is empty if the client's thread has stopped.
    pub attempts: Vec<ConnectAttempt>,
}

impl ConnectError {
    /// Whether every address has failed for a reason other than a timeout or an overloaded node. A later attempt can
    /// then only succeed if something changes, for example if a node is started.
    pub fn is_definite(&self) -> bool {
        let is_open = |status| matches!(status, ConnectStatus::Pending | ConnectStatus::Unresponsive);
        !self.attempts.iter().any(|attempt| is_open(attempt.status))
    }

    /// Whether every address has denied access, which waiting does not fix.
    pub fn is_denied(&self) -> bool {
        self.attempts.iter().all(|attempt| attempt.status == ConnectStatus::Denied)
    }

    /// Whether an address has not failed yet, so that the client may be about to connect.
    pub fn is_pending(&self) -> bool {
        self.attempts.iter().any(|attempt| attempt.status == ConnectStatus::Pending)
    }
}

/// The last attempt to connect to one address.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ConnectAttempt {
    /// The address.
    pub address: Address,
    /// The machine-readable result.
    pub status: ConnectStatus,
    /// A human-readable description of the result.
    pub reason: String,
}

/// The result of an attempt to connect to an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum ConnectStatus {
    /// The first attempt is still in progress.
    #[default]
    Pending,
    /// The attempt timed out, or the node has too many connections.
    Unresponsive,
    /// Nothing listens at the address.
    Refused,
    /// The host name cannot be resolved, or there is no route to the host.
    HostUnreachable,
    /// Something else listens at the address, such as a node's Kafka or metrics port.
    WrongProtocol,
    /// The node runs a version of Tidelog whose protocol this client does not support.
    WrongVersion,
    /// The node belongs to another cluster, or is not the node that the cluster has named for this address.
    WrongNode,
    /// Only one side uses TLS, a certificate was rejected, or the client's account was revoked.
    Denied,
}

/// The reason why a connection has ended, or could not be established.
#[derive(Debug)]
pub(crate) struct ConnectionFailure {
    /// The meaning of the failure if it happens before the node's hello.
    pub(crate) status: ConnectStatus,
    pub(crate) reason: String,
}

impl ConnectionFailure {
    pub(crate) fn new(status: ConnectStatus, reason: impl Into<String>) -> ConnectionFailure {
        ConnectionFailure { status, reason: reason.into() }
    }

    /// Classifies a connect that the operating system has failed.
    pub(crate) fn from_connect(error: IoError) -> ConnectionFailure {
        match error.kind {
            IoErrorKind::ConnectionRefused => {
                ConnectionFailure::new(ConnectStatus::Refused, "connection refused")
            }
            IoErrorKind::Cancelled => ConnectionFailure::new(ConnectStatus::Unresponsive, error.message),
            _ => ConnectionFailure::new(ConnectStatus::HostUnreachable, error.message),
        }
    }
}

/// Formats a reason for each address, and names each reason only once: `a, b: connection refused; c: timed out`.
pub(crate) fn group_by_reason(reasons: impl Iterator<Item = (impl fmt::Display, String)>) -> String {
    let mut groups = Vec::<(Vec<String>, String)>::new();
    let mut omitted = 0;
    for (index, (address, reason)) in reasons.enumerate() {
        match groups.iter_mut().find(|(_, known_reason)| *known_reason == reason) {
            _ if index >= LISTED_MAX => omitted += 1,
            Some((addresses, _)) => addresses.push(address.to_string()),
            None => groups.push((vec![address.to_string()], reason)),
        }
    }
    let groups = groups.iter().map(|(addresses, reason)| format!("{}: {reason}", addresses.join(", ")));
    Vec::from_iter(groups.chain((omitted > 0).then(|| format!("and {omitted} more")))).join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(statuses: &[ConnectStatus]) -> ConnectError {
        let attempt = |(port, status): (u16, &ConnectStatus)| ConnectAttempt {
            address: format!("db:{port}").parse().unwrap(),
            status: *status,
            reason: format!("{status:?}"),
        };
        ConnectError { attempts: (1..).zip(statuses).map(attempt).collect() }
    }

    #[test]
    fn failure_is_definite_only_if_no_address_may_still_respond() {
        use ConnectStatus::{Denied, Pending, Refused, Unresponsive};
        assert!(error(&[Refused, Denied]).is_definite() && !error(&[Refused, Denied]).is_denied());
        assert!(!error(&[Refused, Pending]).is_definite());
        assert!(!error(&[Refused, Unresponsive]).is_definite());
    }

    #[test]
    fn message_names_each_reason_once() {
        use ConnectStatus::{Denied, Refused};
        assert_eq!(
            error(&[Refused, Denied, Refused, Refused, Refused, Refused, Denied]).to_string(),
            "cannot connect to db:1, db:3, db:4, db:5: Refused; db:2: Denied; and 2 more"
        );
    }
}
