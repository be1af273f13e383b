//! Target: a cluster over the network. The client runs on the thread of the load generator.

use super::{Rotation, outcome_of};
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{Outcome, RecordResult, Target};
use bytes::Bytes;
use core::time::Duration;
use tidelog_io::{BackEnd, Completion, Io, IoClass, IoOptions, Wait, open_back_end};
use tidelog_net::ClientOptions;
use tidelog_net::client::wire::{self, ClientCore, ClientRequest};
use tidelog_types::{PartitionId, filled};

/// Most connections to one node.
const CONNECTIONS_MAX: u32 = 4096;
/// Most connections in all. The largest ring has room for the operations of no more.
const SOCKETS_MAX: usize = 16_000;

/// The options for reaching a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Addresses of the cluster's nodes, and credentials.
    pub client: ClientOptions,
    /// Connections to each node. With one per writer, each has one record in flight. With fewer, records are pipelined.
    pub connections: u32,
    /// Partitions written to.
    pub partitions: Vec<PartitionId>,
    /// Most records in flight.
    pub in_flight_max: u32,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// A record that is not answered in this time counts as unknown.
    pub timeout: Duration,
}

/// A cluster that is reached over the network.
pub struct ClusterTarget {
    io: Box<dyn Io>,
    core: ClientCore,
    rotation: Rotation<PartitionId>,
    lanes: u64,
    completions: Vec<Completion>,
    drained: Vec<wire::FinishedRequest>,
    refused: Vec<RecordResult>,
}

impl ClusterTarget {
    /// Creates the client. Connections are made when there is something to send.
    ///
    /// # Errors
    /// If the options are out of bounds or the back-end cannot be opened.
    pub fn open(options: &ClusterOptions) -> Result<ClusterTarget, BenchError> {
        let wrong = |what: String| Err(BenchError::Options(what));
        if options.client.addresses.is_empty() {
            return wrong("a cluster needs at least one address".into());
        }
        if !(1..=CONNECTIONS_MAX).contains(&options.connections) {
            return wrong(format!(
                "{} connections: 1 to {CONNECTIONS_MAX} are possible",
                options.connections
            ));
        }
        // Room for the connections to the shard that leads each partition, and to the shards that redirect to it.
        let shards = options.client.addresses.len().max(3) + 2 * options.partitions.len();
        let sockets = (options.connections as usize).saturating_mul(shards);
        let io_options = filled!(IoOptions {
            connections_max: (sockets + 16).min(SOCKETS_MAX) as u16,
            ..IoOptions::small()
        });
        let io = open_back_end(BackEnd::best(), &io_options)?;
        let in_flight = options.in_flight_max as usize;
        let core = ClientCore::new(
            options
                .client
                .clone()
                .connections_per_node(options.connections)
                .timeout(options.timeout)
                .in_flight_max(in_flight)
                .in_flight_bytes_max(in_flight.saturating_mul(options.payload_bytes)),
        );
        Ok(ClusterTarget {
            io,
            core,
            rotation: Rotation::new(options.partitions.iter().copied()),
            lanes: u64::from(options.connections),
            completions: Vec::new(),
            drained: Vec::new(),
            refused: Vec::new(),
        })
    }
}

impl Target for ClusterTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        // The low half of a tag is the writer. With one connection per writer, each writer gets its own.
        let lane = u32::try_from((tag & 0xFFFF_FFFF) % self.lanes).unwrap_or(0);
        let request = ClientRequest::append(*self.rotation.next(), payload).on_lane(lane);
        if self.core.submit(&mut *self.io, request, tag).is_err() {
            self.refused.push(RecordResult { tag, outcome: Outcome::Busy });
        }
    }

    fn poll(&mut self, until: Moment, done: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        done.append(&mut self.refused);
        self.core.flush(&mut *self.io);
        loop {
            let until_here = self.io.clock().now.after(until.since(clock::now()));
            let deadline = self.core.deadline().map_or(until_here, |d| d.min(until_here));
            self.io.poll(Wait::Until(deadline), &mut self.completions);
            for completion in self.completions.drain(..) {
                if completion.tag.class == IoClass::Net {
                    self.core.complete(&mut *self.io, completion);
                }
            }
            self.core.tick(&mut *self.io);
            self.core.flush(&mut *self.io);
            self.core.drain(&mut self.drained);
            done.extend(self.drained.drain(..).map(|end| RecordResult {
                tag: end.tag,
                outcome: end.result.map_or_else(|error| outcome_of(&error), |_| Outcome::Acked),
            }));
            if !done.is_empty() || clock::now() >= until {
                return Ok(());
            }
        }
    }
}
