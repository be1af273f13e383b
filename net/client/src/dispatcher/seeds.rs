//! Checks that the seeds all belong to one cluster.
//!
//! Each node names its cluster in its hello. When the first node has done so, the client connects to the other seeds
//! too. It sends no request to a cluster until they have responded or failed, but waits no longer than for any other
//! hello. If two seeds belong to different clusters, the intended cluster is ambiguous, so the client permanently
//! rejects every request. Otherwise it stays with the first cluster, and ignores nodes of other clusters that it
//! reaches later.

use super::Dispatcher;
use crate::Error;
use crate::connection::ConnectionState;
use crate::route::AddressId;
use tidelog_io::Io;
use tidelog_protocol::frame::ServerHello;
use tidelog_protocol::{InvalidReason, RequestError};
use tidelog_types::{Address, Monotonic};

/// The state of the seed comparison.
#[derive(Debug, Default)]
pub(super) enum SeedCheck {
    /// No node has named its cluster.
    #[default]
    Unknown,
    /// The client is waiting for the other seeds. `first_seed` describes the seed that reported `cluster`, which is a
    /// 32-bit digest of the cluster ID. `until` is the end of the wait, or `None` before the client has started
    /// connecting to the other seeds.
    Comparing { cluster: u32, first_seed: String, until: Option<Monotonic> },
    /// No seed has contradicted the first one in time.
    Agree,
    /// Two seeds belong to different clusters.
    Disagree { reason: String },
}

impl SeedCheck {
    /// Handles the hello of the seed at `address`.
    pub(super) fn on_seed_hello(&mut self, address: &Address, hello: &ServerHello) {
        let Some(seed_cluster) = hello.cluster else { return };
        let describe = || {
            format!(
                "{address} is node {} of cluster {:?} ({seed_cluster:08x})",
                hello.node, hello.cluster_name
            )
        };
        match self {
            SeedCheck::Unknown => {
                *self = SeedCheck::Comparing { cluster: seed_cluster, first_seed: describe(), until: None }
            }
            SeedCheck::Comparing { cluster, first_seed, .. } if *cluster != seed_cluster => {
                let reason = format!(
                    "the addresses belong to different clusters: {first_seed}, and {}. Fix the addresses, or select a cluster with --cluster-name",
                    describe()
                );
                *self = SeedCheck::Disagree { reason };
            }
            _ => {}
        }
    }

    /// Whether no node has named its cluster yet.
    pub(super) fn is_cluster_unknown(&self) -> bool {
        matches!(self, SeedCheck::Unknown)
    }

    /// Whether requests may go to nodes that have named their cluster.
    pub(super) fn has_passed(&self) -> bool {
        matches!(self, SeedCheck::Agree)
    }

    /// Returns the end of the wait for the other seeds.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        if let SeedCheck::Comparing { until, .. } = self { *until } else { None }
    }
}

impl Dispatcher {
    /// Advances the seed comparison.
    pub(super) fn compare_seeds(&mut self, io: &mut dyn Io) {
        let until = match &self.seeds {
            SeedCheck::Unknown | SeedCheck::Agree => return,
            SeedCheck::Comparing { until, .. } => *until,
            SeedCheck::Disagree { reason } => {
                let error = RequestError::invalid(InvalidReason::NotPermitted, reason.clone());
                for key in self.requests.keys() {
                    self.finish(key, Err(Error::Rejected(error.clone())));
                }
                return;
            }
        };
        let now = io.clock().now;
        let until = until.unwrap_or_else(|| {
            for seed in self.directory.seed_addresses().iter().copied() {
                if self.connections.to_address(seed).next().is_none() {
                    let lane = 0;
                    self.connections.get_or_open(io, &self.directory, seed, lane, now);
                }
            }
            // The wait is derived from the earliest deadline of a request, or else from the default timeout.
            let deadline = self.requests.deadline_scan_at().unwrap_or(now.after(self.options.timeout));
            now.after(self.hello_timeout(deadline, now))
        });
        // A seed is awaited while a connection to it is being set up, unless it is suspected of being down.
        let is_awaited = |seed: &AddressId| {
            let mut states = self.connections.to_address(*seed).map(|connection| connection.state).peekable();
            states.peek().is_some()
                && states.all(|state| state != ConnectionState::Up)
                && !self.directory.is_suspected(*seed)
        };
        let keeps_waiting = now < until && self.directory.seed_addresses().iter().any(is_awaited);
        match &mut self.seeds {
            SeedCheck::Comparing { until: deadline, .. } if keeps_waiting => *deadline = Some(until),
            seeds => {
                *seeds = SeedCheck::Agree;
                // Let the next flush send the requests that were held back.
                self.connections.keys().into_iter().for_each(|key| self.connections.mark_dirty(key));
            }
        }
    }
}
