//! [`RequestCounts`] counts requests and errors by a small, fixed set of kinds, and [`RequestReport`] publishes them.

use crate::{BusyReason, Histogram, Read, Request, RequestError, Write};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The way by which a client's request reaches a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Via {
    /// The node's own port. This includes the requests that other nodes forward.
    Native,
    /// The node's Kafka gateway.
    Kafka,
    /// A handle of the application that embeds the node.
    Embedded,
}

/// The kind of a request, as the metrics distinguish them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the monitoring guide lists the kinds")]
pub enum RequestKind {
    Append,
    Read,
    Query,
    Session,
    Operation,
    CoreCommand,
    Routes,
    Status,
    Administration,
}

/// The names of the variants of [`RequestKind`], in order.
const REQUEST_KINDS: [&str; 9] =
    ["append", "read", "query", "session", "operation", "core_command", "routes", "status", "administration"];

impl RequestKind {
    /// Returns the kind of `request`.
    #[inline]
    pub fn of(request: &Request) -> RequestKind {
        match request {
            Request::Write(Write::Append { .. }) => RequestKind::Append,
            Request::Write(Write::OpenSession { .. }) => RequestKind::Session,
            Request::Write(Write::Operate { .. }) => RequestKind::Operation,
            Request::Write(Write::Command { .. }) => RequestKind::CoreCommand,
            Request::Read(Read::Records { .. }) => RequestKind::Read,
            Request::Read(Read::Query { .. }) => RequestKind::Query,
            Request::Read(Read::Routes { .. }) => RequestKind::Routes,
            Request::Read(Read::Status { .. }) => RequestKind::Status,
            Request::Write(Write::Import { .. }) | Request::Read(Read::Export { .. }) | Request::Admin(_) => {
                RequestKind::Administration
            }
        }
    }
}

/// The kind of an error, as the metrics distinguish them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the reference of errors lists the kinds")]
pub enum ErrorKind {
    NotLeader,
    DiskFull,
    Busy,
    Unavailable,
    Unknown,
    Fenced,
    Limit,
    Invalid,
    Rejected,
}

/// The names of the variants of [`ErrorKind`], in order.
const ERROR_KINDS: [&str; 9] =
    ["not_leader", "disk_full", "busy", "unavailable", "unknown", "fenced", "limit", "invalid", "rejected"];

impl ErrorKind {
    /// Returns the kind of `error`.
    pub fn of(error: &RequestError) -> ErrorKind {
        use RequestError as E;
        match error {
            E::NotLeader { .. } => ErrorKind::NotLeader,
            E::Busy { reason: BusyReason::DiskFull, .. } => ErrorKind::DiskFull,
            E::Busy { .. } => ErrorKind::Busy,
            E::Unavailable { .. } => ErrorKind::Unavailable,
            E::Unknown => ErrorKind::Unknown,
            E::TokenTooOld { .. } | E::FenceRequired => ErrorKind::Fenced,
            E::QuotaExceeded { .. }
            | E::SessionsFull { .. }
            | E::FencesFull { .. }
            | E::CursorsFull { .. } => ErrorKind::Limit,
            E::Invalid { .. } | E::TooLarge { .. } | E::Checksum => ErrorKind::Invalid,
            _ => ErrorKind::Rejected,
        }
    }
}

/// The counters of the requests that have reached a shard by one way.
#[derive(Debug, Default)]
pub struct RequestCounts {
    requests: [u64; REQUEST_KINDS.len()],
    errors: [u64; ERROR_KINDS.len()],
    /// The latencies of the acknowledged appends.
    pub append_us: Histogram,
}

impl RequestCounts {
    /// Counts `count` requests of one kind.
    #[inline]
    pub fn add_requests(&mut self, kind: RequestKind, count: u64) {
        self.requests[kind as usize] += count;
    }

    /// Counts `count` errors of one kind.
    pub fn add_errors(&mut self, kind: ErrorKind, count: u64) {
        self.errors[kind as usize] += count;
    }

    /// Adds all counts of `other`.
    pub fn absorb(&mut self, other: RequestCounts) {
        self.requests.iter_mut().zip(other.requests).for_each(|(sum, count)| *sum += count);
        self.errors.iter_mut().zip(other.errors).for_each(|(sum, count)| *sum += count);
        self.append_us = self.append_us.merged(&other.append_us);
    }

    /// Returns the counts with their names.
    pub fn report(&self, via: Via) -> RequestReport {
        let via = match via {
            Via::Native => "native",
            Via::Kafka => "kafka",
            Via::Embedded => "embedded",
        };
        RequestReport {
            via: via.into(),
            requests: REQUEST_KINDS.map(Cow::from).into_iter().zip(self.requests).collect(),
            errors: ERROR_KINDS.map(Cow::from).into_iter().zip(self.errors).collect(),
            append_us: self.append_us,
        }
    }
}

/// The requests that have reached a shard by one way.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RequestReport {
    /// `native` for the node's own port, `kafka` for its Kafka gateway, and `embedded` for the handles of the
    /// application that embeds it.
    pub via: Cow<'static, str>,
    /// Requests, by kind.
    pub requests: BTreeMap<Cow<'static, str>, u64>,
    /// Errors, by kind.
    pub errors: BTreeMap<Cow<'static, str>, u64>,
    /// Latency of acknowledged appends, from the event-loop tick in which the shard received them to their response.
    pub append_us: Histogram,
}
