//! Probes: short-lived connections that only ask which node listens at an address. Both ends send an *introduction*, a
//! reduced form of the hello. An introduction gives an unknown node nothing with which to impersonate a member.

use crate::connections::NetContext;
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog_node::internal::transport::{LookupId, NotFound, TransportEvent};
use tidelog_types::{Address, Monotonic, NodeId};

/// The maximum number of connects in flight for probes of nodes to admit.
const ADMISSION_CONNECTS_MAX: usize = 16;
/// The maximum number of connects in flight for each other probe purpose.
const CONNECTS_MAX: usize = 2;
/// The interval between dial-backs to a node, and between probes of a seed while no peer is connected.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between probes of a seed while only some peers are unreachable. It is longer, because those peers may
/// be gone permanently.
pub(super) const PROBE_INTERVAL_CONNECTED: Duration = Duration::from_secs(10);

/// The purpose of a probe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum ProbePurpose {
    /// An operator wants to admit the node. `is_advertised` is set if the address is the one that the node advertises,
    /// rather than the one that the operator gave.
    Admission { lookup: LookupId, is_advertised: bool },
    /// A connected node advertises a new address, which this node verifies by connecting to it.
    DialBack(NodeId),
    /// The seed at this index in the options may know the addresses of other nodes.
    Seed(usize),
}

/// The probes in progress, and the earliest times of the next periodic probes.
#[derive(Debug, Default)]
pub(super) struct Probes {
    /// The probes that are connecting, by attempt number.
    connecting: BTreeMap<u64, (ProbePurpose, Address)>,
    not_before: BTreeMap<ProbePurpose, Monotonic>,
}

impl Probes {
    /// Records the connect of a probe.
    pub(super) fn begin(&mut self, attempt: u64, purpose: ProbePurpose, address: Address) {
        self.connecting.insert(attempt, (purpose, address));
    }

    /// Whether another admission probe may be started.
    pub(super) fn has_room_for_admission(&self) -> bool {
        self.count(|purpose| matches!(purpose, ProbePurpose::Admission { .. })) < ADMISSION_CONNECTS_MAX
    }

    /// Removes and returns the probe that a completed connect belongs to.
    pub(super) fn take_connecting(&mut self, attempt: u64) -> Option<(ProbePurpose, Address)> {
        self.connecting.remove(&attempt)
    }

    fn count(&self, predicate: impl Fn(&ProbePurpose) -> bool) -> usize {
        self.connecting.values().filter(|(purpose, _)| predicate(purpose)).count()
    }

    /// Whether a periodic probe is due now. If so, schedules the next one after `interval`.
    pub(super) fn is_due(&mut self, purpose: ProbePurpose, now: Monotonic, interval: Duration) -> bool {
        self.not_before.retain(|_, at| *at > now);
        let is_due =
            !self.not_before.contains_key(&purpose) && self.count(|other| *other == purpose) < CONNECTS_MAX;
        if is_due {
            self.not_before.insert(purpose, now.after(interval));
        }
        is_due
    }
}

/// Handles a probe that received no introduction.
pub(super) fn on_probe_failed(
    cx: &mut NetContext<'_>,
    purpose: ProbePurpose,
    address: &Address,
    reason: &str,
) {
    match purpose {
        ProbePurpose::Admission { lookup, is_advertised } => {
            let node = lookup.node;
            let reason = match is_advertised {
                true => format!(
                    "node {node} advertises the address {address} (node.advertise), which failed a check: {reason}"
                ),
                false => reason.to_owned(),
            };
            cx.events.push(TransportEvent::Probed {
                lookup,
                result: Err(NotFound { is_retryable: true, reason }),
            });
        }
        ProbePurpose::DialBack(node)
            if cx.connections.is_new_warning(format!("node {node} at {address}"), reason) =>
        {
            tracing::warn!(%node, %address, reason, "ignoring a node's advertised address because the node is not \
                 reachable there: check its node.advertise");
        }
        ProbePurpose::DialBack(_) | ProbePurpose::Seed(_) => {
            tracing::debug!(%address, reason, "a probe has failed")
        }
    }
}
