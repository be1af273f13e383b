//! Searches: probe connections that only ask which node listens at an address. Both ends send an introduction, a
//! reduced hello that gives a stranger nothing with which to impersonate a node.

use crate::connections::NetContext;
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog::internal::transport::{NotFound, TransportEvent};
use tidelog_types::{Address, Monotonic, NodeId};

/// Most connects in flight that look for nodes to admit.
const ADMISSIONS_MAX: usize = 16;
/// Most connects in flight of any other search.
const CONNECTS_MAX: usize = 2;
/// The interval between dial-backs of a node, and between probes of a seed while no peer is connected.
pub(super) const AGAIN: Duration = Duration::from_secs(1);
/// The interval between probes of a seed while only some peers are missing. Those may be gone permanently.
pub(super) const AGAIN_CONNECTED: Duration = Duration::from_secs(10);

/// The purpose of a search.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum SearchPurpose {
    /// An operator wants to admit the node. `stated` is set if the address is the one that the node advertises, rather
    /// than the one that the operator gave.
    Admission { node: NodeId, stated: bool },
    /// A connected node advertises a new address, which must be verified.
    DialBack(NodeId),
    /// The seed at this index in the options may name other nodes.
    Seed(usize),
}

/// The searches that are under way, and the times of the next ones.
#[derive(Debug, Default)]
pub(super) struct Searches {
    /// The searches that are connecting, by attempt number.
    connecting: BTreeMap<u64, (SearchPurpose, Address)>,
    not_before: BTreeMap<SearchPurpose, Monotonic>,
}

impl Searches {
    /// Records the connect of a search.
    pub(super) fn begin(&mut self, attempt: u64, search: SearchPurpose, address: Address) {
        self.connecting.insert(attempt, (search, address));
    }

    /// Whether another node to admit may be looked for.
    pub(super) fn has_room_for_admission(&self) -> bool {
        self.count(|search| matches!(search, SearchPurpose::Admission { .. })) < ADMISSIONS_MAX
    }

    /// Removes and returns the search that a completed connect belongs to.
    pub(super) fn connected(&mut self, attempt: u64) -> Option<(SearchPurpose, Address)> {
        self.connecting.remove(&attempt)
    }

    fn count(&self, counts: impl Fn(&SearchPurpose) -> bool) -> usize {
        self.connecting.values().filter(|(search, _)| counts(search)).count()
    }

    /// Whether a periodic search is due now. If so, schedules the next one after `again`.
    pub(super) fn is_due(&mut self, search: SearchPurpose, now: Monotonic, again: Duration) -> bool {
        self.not_before.retain(|_, at| *at > now);
        let is_due = !self.not_before.contains_key(&search) && self.count(|of| *of == search) < CONNECTS_MAX;
        if is_due {
            self.not_before.insert(search, now.after(again));
        }
        is_due
    }
}

/// Handles a search that received no introduction.
pub(super) fn not_found(cx: &mut NetContext<'_>, search: SearchPurpose, address: &Address, why: &str) {
    match search {
        SearchPurpose::Admission { node, stated } => {
            let why = match stated {
                true => format!("node {node} states the address {address} (node.advertise), and {why}"),
                false => why.to_owned(),
            };
            cx.events.push(TransportEvent::Sought { node, found: Err(NotFound { again: true, why }) });
        }
        SearchPurpose::DialBack(node)
            if cx.connections.is_new_warning(format!("node {node} at {address}"), why) =>
        {
            tracing::warn!(%node, %address, why, "a node states an address at which it is not reached, and the address is not adopted: check its node.advertise");
        }
        SearchPurpose::DialBack(_) | SearchPurpose::Seed(_) => {
            tracing::debug!(%address, why, "a search has failed")
        }
    }
}
