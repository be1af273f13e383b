//! The clean stop of a shard, which begins with the transfer of its leaderships.
//!
//! All transfers run at once, each to the best-placed voter, while the node serves its clients as before. The stop
//! continues when each partition has another leader that this node knows, or cannot be transferred, and at the latest
//! after two election time-outs. Before that, a node that has led stays for a heartbeat interval and redirects its
//! clients, because an append that meets a closed connection would end as unknown.

use super::turn::split;
use super::{DRAIN_MAX, Shard};
use crate::request::{Level, Request, RequestError, UnavailableReason};
use std::collections::BTreeSet;
use tidelog_io::Io;
use tidelog_types::{Monotonic, PartitionId};

/// The maximum election time-outs for the transfers: one to catch up, one for the last part.
const TIMEOUTS_MAX: u32 = 2;

/// The progress of a clean stop. Each step ends at `until` at the latest.
#[derive(Debug)]
pub(super) enum Stop {
    NotAsked,
    /// `left` has the partitions without another leader yet. It is `None` before the first check.
    Transferring {
        until: Monotonic,
        left: Option<BTreeSet<PartitionId>>,
    },
    /// All leaderships are transferred, and clients are redirected.
    Redirecting {
        until: Monotonic,
    },
    /// New work is refused, and work in flight ends.
    Finishing {
        until: Monotonic,
    },
}

impl Stop {
    pub(super) fn has_begun(&self) -> bool {
        !matches!(self, Stop::NotAsked)
    }

    pub(super) fn refuses_work(&self) -> bool {
        matches!(self, Stop::Finishing { .. })
    }

    /// The time at which the stop continues even without any input.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        match self {
            Stop::NotAsked => None,
            Stop::Transferring { until, .. } | Stop::Redirecting { until } | Stop::Finishing { until } => {
                Some(*until)
            }
        }
    }
}

impl Shard {
    /// Begins a clean stop: leaderships are transferred, new work is refused, work in flight drains, and the WAL is
    /// sealed.
    pub fn stop(&mut self) {
        if !self.stop.has_begun() {
            let until = self.clock.now.after(self.options.election_timeout * TIMEOUTS_MAX);
            self.stop = Stop::Transferring { until, left: None };
        }
    }

    /// Transfers this shard's leaderships, and begins to refuse new work when that has ended.
    pub(super) fn leave(&mut self, io: &mut dyn Io) {
        let now = self.clock.now;
        let (until, mut led) = match &mut self.stop {
            Stop::Transferring { until, left } => (*until, left.take()),
            Stop::Redirecting { until } if now >= *until => (*until, None),
            _ => return,
        };
        let first = led.is_none();
        if let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
            && now < until
        {
            let led = led.get_or_insert_with(|| {
                let led = replicas.partitions.iter().filter(|(_, p)| p.replica().is_leader());
                led.filter(|(_, p)| !p.replica().peers().is_empty()).map(|(id, _)| id).collect()
            });
            led.retain(|id| {
                let Some(p) = replicas.partitions.get_mut(*id) else { return false };
                if !p.replica().is_leader() {
                    return p.replica().leader().is_none();
                }
                if p.replica().transferring_to().is_some() {
                    return true;
                }
                replicas.touched.insert(*id);
                let begun = p.begin_transfer(&mut cx, None);
                if let Err(why) = &begun {
                    tracing::warn!(partition = %id, %why, "the node stops while it leads: an election follows");
                }
                begun.is_ok()
            });
            if !led.is_empty() {
                self.stop = Stop::Transferring { until, left: Some(std::mem::take(led)) };
                return;
            }
            if !first {
                self.stop = Stop::Redirecting { until: now.after(self.options.heartbeat) };
                return;
            }
        }
        if let Some(late) = led.filter(|led| !led.is_empty()) {
            tracing::warn!(
                partitions = late.len(),
                "stopping: some leaderships were not handed over in time"
            );
        }
        tracing::info!(
            "stopping: requests under way are answered for up to {} s, then the log is sealed",
            DRAIN_MAX.as_secs()
        );
        self.stop = Stop::Finishing { until: now.after(DRAIN_MAX) };
    }

    /// Whether the node was asked to stop.
    pub(crate) fn is_to_stop(&self) -> bool {
        self.stop.has_begun() || self.inbox.life_cycle.is_stopping()
    }

    /// Returns the refusal of a request while the node stops. Requests for a leader are redirected to the new one.
    pub(super) fn refused_for_stop(&self, partition: PartitionId, request: &Request) -> RequestError {
        let replica = self.state.open().and_then(|life| life.replicas.partitions.get(partition));
        let leader = replica.and_then(|p| p.replica().leader()).filter(|node| *node != self.options.node);
        match request {
            Request::Read { level: Level::Local | Level::Stale(_), .. } | Request::Snapshot { .. } => {}
            _ if leader.is_some() => {
                let address =
                    leader.and_then(|node| self.addresses.of(node, partition)).map(|at| at.to_string());
                return RequestError::NotLeader { hint: leader, address };
            }
            _ => {}
        }
        RequestError::unavailable(UnavailableReason::Stopped, "the node is stopping")
    }
}
