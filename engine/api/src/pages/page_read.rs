//! [`PageRead`]: the read with which a stream asks for its next page.

use crate::backend::{SendOptions, send};
use crate::{Error, Partition, Pending};
use core::time::Duration;
use tidelog_protocol::{ConsistencyLevel, Read, Records, Reply, Request, Start, Until, WaitPolicy};
use tidelog_types::Offset;
use tidelog_types::limits::APPEND_BYTES_MAX;

/// The parameters of the read for a stream's next page.
#[derive(Clone, Copy, Debug)]
pub struct PageRead {
    /// The first record.
    pub from: Start,
    /// The exclusive end of the stream, if it has one.
    pub to: Option<Offset>,
    /// The size of a page. A larger entry arrives as a page of its own.
    pub bytes_max: u32,
    /// How fresh the serving replica must be.
    pub consistency: ConsistencyLevel,
    /// The condition for which the read waits at the node.
    pub wait_policy: WaitPolicy,
    /// The timeout, if it differs from that of the partition's handle.
    pub timeout: Option<Duration>,
}

impl PageRead {
    /// Returns a read that waits for no new records, and has the timeout of the partition's handle.
    pub fn new(from: Start, to: Option<Offset>, bytes_max: u32, consistency: ConsistencyLevel) -> PageRead {
        let bytes_max = bytes_max.min(APPEND_BYTES_MAX as u32); // a node returns no more than this
        PageRead { from, to, bytes_max, consistency, wait_policy: WaitPolicy::NONE, timeout: None }
    }

    pub(super) fn is_long_poll(&self) -> bool {
        self.wait_policy.until == Until::FirstRecord
    }

    pub(super) fn send(self, partition: &Partition) -> Pending<Box<Records>> {
        let PageRead { from, to, bytes_max, consistency, wait_policy, timeout } = self;
        let read = Read::Records {
            partition: partition.id(),
            from,
            to,
            bytes_max,
            is_strict: false,
            consistency,
            wait_policy,
        };
        let defaults = partition.send_options();
        let send_options = SendOptions { timeout: timeout.or(defaults.timeout), ..defaults.clone() };
        send(partition.backend(), Request::Read(read), &send_options, |reply| match reply {
            Reply::Records(records) => Ok(records),
            _ => Err(Error::unexpected_reply()),
        })
    }
}
