//! The request floods that the hostile client sends in the isolation benchmark, which measures how much they slow down
//! another client.
//!
//! Some floods go to the client's own log. The others (keys, watches, leases, creation of logs) go to the consistent
//! core, the Raft group that stores the cluster's metadata.

use super::{NODES, Tenant};
use crate::BoxError;
use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidelog::internal::request::{Operation, Read, Request, Until};
use tidelog::writes::Authority;
use tidelog::{Batch, ConsistencyLevel, Error};
use tidelog_metadata::{Command, LogSpec, Query};
use tidelog_net::reads::Target;
use tidelog_net::{Client, ClientRequest};
use tidelog_types::{LogId, NodeId, Offset, PartitionId, SessionKey};

/// The name of the hostile client and of its log, and the prefix for which it has permissions.
pub(super) const NAME: &str = "hostile";
/// The number of connections to each node.
const CONNECTIONS: u32 = 4;
/// How long a long poll waits on the server, and how long a TLS handshake waits for a response.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(super) enum Flood {
    /// Appends of 128 bytes
    Appends,
    /// Appends of 1 MiB
    LargeAppends,
    /// Reads of 1 MiB
    Reads,
    /// Long-polling reads of 1 MiB
    Tails,
    /// Trims that change nothing
    Trims,
    /// New sessions
    Sessions,
    /// Writes of metadata keys
    Puts,
    /// Pending watches, mixed with writes of other keys
    Watches,
    /// Watches that start at the oldest version
    OldWatches,
    /// Lease grants
    Leases,
    /// Status requests
    Status,
    /// Requests without the required permission
    Denied,
    /// TLS handshakes of an unauthenticated client
    Handshakes,
    /// Logs that are created and deleted
    Logs,
}

impl Flood {
    /// Writes the records or the history that the flood reads.
    pub(super) fn prepare(self, tenant: &Tenant) -> Result<(), Error> {
        let (write_flood, count) = match self {
            Flood::Reads | Flood::Tails => (Flood::LargeAppends, 4 * NODES),
            Flood::OldWatches => (Flood::Puts, 16_000),
            _ => return Ok(()),
        };
        let record = write_flood.record();
        let pending = Vec::from_iter(
            (0..count).map(|n| tenant.client.request(write_flood.request(tenant, n, &record))),
        );
        pending.into_iter().try_for_each(|it| it.wait().map(drop))
    }

    fn record(self) -> Batch {
        vec![7; if self == Flood::LargeAppends { 1 << 20 } else { 128 }].into()
    }

    fn in_flight_max(self) -> usize {
        match self {
            Flood::LargeAppends | Flood::Logs => 48,
            Flood::Reads | Flood::Tails | Flood::Status | Flood::Handshakes => 256,
            _ => 8192,
        }
    }

    /// Returns request number `n` of this flood. The requests rotate over the partitions and the connections.
    fn request(self, tenant: &Tenant, n: u64, record: &Batch) -> ClientRequest {
        let (partition, name) =
            (tenant.log.partition((n % NODES) as u32).id(), format!("{NAME}-{}", n % 10_000));
        // A long poll for changes of the keys below `hostile/`, starting at the given version of the core's key space.
        let watch_from = |from| {
            let query = Query::Changes { prefix: format!("{NAME}/").into(), from };
            ClientRequest::query(PartitionId::CORE, query.encode(), ConsistencyLevel::Local)
                .wait_for_result(WAIT_TIMEOUT)
        };
        let command = |command| ClientRequest::command(&command);
        let request = match self {
            Flood::Appends | Flood::LargeAppends => ClientRequest::append(partition, record.clone()),
            Flood::Reads | Flood::Tails => {
                let mut read = ClientRequest::read(partition, .., ConsistencyLevel::Local);
                if let (Flood::Tails, Request::Read(Read::Records { wait_policy, .. })) =
                    (self, &mut read.request)
                {
                    (wait_policy.time, wait_policy.until) = (WAIT_TIMEOUT, Until::FirstRecord);
                }
                read
            }
            Flood::Trims => {
                let operation = Operation::Trim { before: Offset::ZERO.into(), by: Authority::None };
                ClientRequest::new(Request::operate(partition, operation))
            }
            Flood::Sessions => ClientRequest::open_session(partition, SessionKey(n.into())),
            // A watch of a version far in the future stays pending. Every 16th request falls through to a put.
            Flood::Watches if !n.is_multiple_of(16) => watch_from(1 << 40),
            Flood::Puts | Flood::Watches => {
                command(Command::Put { key: name.into(), value: vec![7; 64], expected: None, lease: 0 })
            }
            Flood::OldWatches => watch_from(1),
            Flood::Leases => command(Command::Grant { resource: name, holder: NAME.into(), ttl_ms: 1000 }),
            Flood::Status => ClientRequest::status(Target::Node(NodeId(1 + n % NODES))),
            // Partition 0 belongs to the cluster's initial log (named `default`), for which this client has no
            // permission. `Handshakes` never gets here.
            Flood::Denied | Flood::Handshakes => ClientRequest::append(PartitionId(0), record.clone()),
            // Even requests create a log. Odd requests delete the log that was created 201 requests earlier.
            Flood::Logs if n.is_multiple_of(2) => {
                command(Command::create_log(LogId((n + 1000).into()), &name, LogSpec::default()))
            }
            Flood::Logs => command(Command::DeleteLog { log: LogId((n + 799).into()), force: false }),
        };
        // A lane is one of the client's connections to a node.
        request.on_lane((n / NODES) as u32 % CONNECTIONS)
    }

    /// Floods until `stop` is set, and returns the number of responses received.
    pub(super) fn run(self, tenant: &Tenant, stop: &AtomicBool) -> Result<u64, BoxError> {
        if self == Flood::Handshakes {
            return Ok(self.flood_handshakes(tenant, stop)?);
        }
        let client = Client::connect(tenant.options.clone().connections_per_node(CONNECTIONS))?;
        let (mut queue, record, mut completions) = (client.raw_queue(), self.record(), Vec::new());
        let (mut sent_requests, mut responses) = (0, 0);
        while !stop.load(Ordering::Relaxed) {
            while queue.in_flight() < self.in_flight_max() {
                queue.request(sent_requests, self.request(tenant, sent_requests, &record))?;
                sent_requests += 1;
            }
            queue.wait(Some(Duration::from_millis(50)), &mut completions);
            for outcome in completions.drain(..).map(|it| it.outcome) {
                match outcome {
                    // If the requests of a flood were rejected, the run would measure nothing. Only `Denied` and
                    // `Sessions` expect rejections.
                    Err(error) if !matches!(self, Flood::Denied | Flood::Sessions) => {
                        return Err(format!("the flood {self:?} has failed: {error}").into());
                    }
                    _ => responses += 1,
                }
            }
        }
        drop(queue);
        client.close().wait();
        Ok(responses)
    }

    /// Sends copies of one ClientHello, so that the unauthenticated client does no cryptographic work. Returns the
    /// number of connections on which a node responded.
    fn flood_handshakes(self, Tenant { options, .. }: &Tenant, stop: &AtomicBool) -> std::io::Result<u64> {
        let hello = options.tls.as_ref().expect("the nodes use TLS").client_layer().encode(&[]);
        let (mut connections, mut responses) = (VecDeque::new(), 0);
        for address in options.addresses.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
            let mut stream = TcpStream::connect(address.to_string())?;
            stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
            stream.write_all(&hello)?;
            connections.push_back(stream);
            if connections.len() >= self.in_flight_max() {
                // Close the oldest connection after trying to read one byte, so the bytes read (0 or 1) count the
                // responses.
                responses +=
                    connections.pop_front().and_then(|mut oldest| oldest.read(&mut [0]).ok()).unwrap_or(0)
                        as u64;
            }
        }
        Ok(responses)
    }
}
