//! The comparison of the seeds: the addresses that the client was given must belong to one cluster.
//!
//! When the first node has reported its cluster, the client connects to the other seeds too. It sends no request to a
//! cluster until they have answered or failed, but waits no longer than for any other hello. If two seeds belong to
//! different clusters, the intended one is ambiguous, and the client permanently refuses every request. Otherwise it
//! keeps to the first cluster, and ignores nodes of other clusters that it meets later.

use super::ClientCore;
use crate::Error;
use crate::link::LinkState;
use crate::route::AddressId;
use tidelog_io::Io;
use tidelog_protocol::frame::ServerHello;
use tidelog_protocol::{InvalidReason, RequestError};
use tidelog_types::{Address, Monotonic};

/// The state of the comparison.
#[derive(Debug, Default)]
pub(super) enum Seeds {
    /// No node has named its cluster.
    #[default]
    Unknown,
    /// The client waits for the other seeds. `until` is `None` before it has dialled them.
    Comparing { cluster: u32, first: String, until: Option<Monotonic> },
    /// No seed has contradicted the first one in time.
    Agree,
    /// Two seeds belong to different clusters.
    Disagree { why: String },
}

impl Seeds {
    /// Handles the hello of the seed at `address`.
    pub(super) fn on_seed_hello(&mut self, address: &Address, hello: &ServerHello) {
        let Some(theirs) = hello.cluster else { return };
        let met =
            || format!("{address} is node {} of cluster {:?} ({theirs:08x})", hello.node, hello.cluster_name);
        match self {
            Seeds::Unknown => *self = Seeds::Comparing { cluster: theirs, first: met(), until: None },
            Seeds::Comparing { cluster, first, .. } if *cluster != theirs => {
                let why = format!(
                    "the addresses belong to different clusters: {first}, and {}. Nothing was sent. Correct the addresses, or name the cluster, as in `tidelog status --cluster-name NAME`",
                    met()
                );
                *self = Seeds::Disagree { why };
            }
            _ => {}
        }
    }

    /// Whether no node has named its cluster yet.
    pub(super) fn are_unknown(&self) -> bool {
        matches!(self, Seeds::Unknown)
    }

    /// Whether requests may go to nodes that have named their cluster.
    pub(super) fn agree(&self) -> bool {
        matches!(self, Seeds::Agree)
    }

    /// The end of the wait for other seeds.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        if let Seeds::Comparing { until, .. } = self { *until } else { None }
    }
}

impl ClientCore {
    /// Takes the next step of the comparison.
    pub(super) fn compare_seeds(&mut self, io: &mut dyn Io) {
        let until = match &self.seeds {
            Seeds::Unknown | Seeds::Agree => return,
            Seeds::Comparing { until, .. } => *until,
            Seeds::Disagree { why } => {
                let error = RequestError::invalid(InvalidReason::NotPermitted, why.clone());
                for key in self.requests.keys() {
                    self.finish(key, Err(Error::Refused(error.clone())));
                }
                return;
            }
        };
        let now = io.clock().now;
        let until = until.unwrap_or_else(|| {
            for seed in self.given().to_vec() {
                if self.states_of(seed).next().is_none() {
                    self.link(io, seed, 0, now);
                }
            }
            now.after(self.hello_timeout(self.sweep_at.unwrap_or(now), now))
        });
        let is_awaited = |seed: &AddressId| {
            let mut states = self.states_of(*seed).peekable();
            states.peek().is_some() && states.all(|state| state != LinkState::Up) && !self.is_suspected(*seed)
        };
        let waits = now < until && self.given().iter().any(is_awaited);
        match &mut self.seeds {
            Seeds::Comparing { until: end, .. } if waits => *end = Some(until),
            seeds => {
                *seeds = Seeds::Agree;
                self.links.keys().into_iter().for_each(|key| self.mark(key));
            }
        }
    }

    /// Returns the addresses from the options. They stay at the front of `addresses`.
    pub(super) fn given(&self) -> &[AddressId] {
        &self.addresses[..self.options.addresses.len()]
    }

    /// The states of the connections to an address.
    fn states_of(&self, address: AddressId) -> impl Iterator<Item = LinkState> {
        let lanes = self.by_place.range((address, 0)..=(address, u32::MAX));
        lanes.filter_map(|(_, key)| Some(self.links.get(*key)?.state))
    }
}
