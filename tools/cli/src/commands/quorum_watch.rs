//! [`QuorumWatch`] tells the user when an idle `tail` cannot get new records because there is no quorum.
//!
//! A tail retries silently for as long as any node responds, so only a separate linearizable read reveals the outage.

use super::lookup::NamedPartition;
use crate::{clock, logging};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tidelog::reads::Page;
use tidelog::{ConsistencyLevel, Pending, Retry};
use tidelog_net::Client;
use tidelog_types::{Monotonic, Offset};

/// The timeout of a probe, and the pause between two probes. It is longer than an election usually takes.
const PROBE_PERIOD: Duration = Duration::from_secs(3);

pub(super) struct QuorumWatch<'a> {
    client: &'a Client,
    /// The one partition that is probed, so that the cost does not grow with the log.
    named: NamedPartition,
    probe: Option<Pending<Page>>,
    next_probe_at: Monotonic,
    /// Whether an outage has been reported, and its end has not.
    is_unavailable: bool,
}

impl QuorumWatch<'_> {
    pub(super) fn new(client: &Client, named: NamedPartition) -> QuorumWatch<'_> {
        QuorumWatch { client, named, probe: None, next_probe_at: clock::now(), is_unavailable: false }
    }

    /// Starts a probe if one is due, and reports on stderr if the quorum has been lost or restored. Does not wait for
    /// the probe.
    pub(super) fn check(&mut self) {
        if clock::now() < self.next_probe_at {
            return;
        }
        let probe = self.probe.get_or_insert_with(|| {
            self.named
                .partition
                .within(PROBE_PERIOD)
                .read_page(..Offset::ZERO, ConsistencyLevel::Linearizable)
        });
        let Poll::Ready(result) = tidelog_io::with_thread_context(|cx| Pin::new(&mut *probe).poll(cx)) else {
            return;
        };
        (self.probe, self.next_probe_at) = (None, clock::now().after(PROBE_PERIOD));
        let message = match result {
            Ok(_) if self.is_unavailable => format!("{} is available again", self.named),
            // The tail itself reports a permanent error, and `OutageWatch` reports a lost connection.
            Err(error)
                if !self.is_unavailable
                    && error.retry() != Retry::No
                    && self.client.check_connection().is_ok() =>
            {
                format!("warning: retrying, because {} is unavailable: {error}", self.named)
            }
            _ => return,
        };
        self.is_unavailable = !self.is_unavailable;
        logging::eprint_line(&message);
    }
}
