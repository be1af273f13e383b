//! A client that sends a fixed series of non-idempotent appends, and records their highest latency and their first
//! error. The checks of progress use it while the other clients are paused.

use crate::checkers::{AwaitedAppend, CheckResult, Checkers, violated};
use crate::payload::AppendId;
use crate::profile::{FIRST_CLIENT_ID, Profile};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog::internal::request::{
    Appended, ConsistencyLevel, Read, Reply, Request, Start, Until, WaitPolicy,
};
use tidelog_io::Wait;
use tidelog_net::reads::Target;
use tidelog_net::{ClientOptions, ClientRequest, Error};
use tidelog_sim::World;
use tidelog_testing::internal::BareClient;
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The writer's id in the simulated world.
pub(crate) const MEASURING_WRITER_ID: u64 = FIRST_CLIENT_ID - 1;
/// The timeout of an append. It is long, so that a slow append shows its latency instead of a timeout.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Appends that go to the partitions of the log `default` in turn.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Series {
    pub(crate) appends: u64,
    pub(crate) record_bytes: usize,
    /// The time between two appends, whether or not the earlier one has ended.
    pub(crate) interval: Duration,
}

/// The result of a series.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measurement {
    pub(crate) latency_max: Duration,
    pub(crate) first_error: Option<Error>,
}

pub(crate) struct MeasuringWriter {
    world: World,
    net: BareClient,
    partitions: u64,
    /// The appends that are left to send.
    series: Series,
    next_append_at: Monotonic,
    /// The number of the last append, which is also the tag of its request.
    last_number: u64,
    /// The appends in flight and the times at which they were sent, by number.
    pending: BTreeMap<u64, (AwaitedAppend, Monotonic)>,
    measurement: Measurement,
}

impl MeasuringWriter {
    pub(crate) fn new(world: &World, profile: &Profile) -> MeasuringWriter {
        let addresses = profile.addresses(world).into_iter().map(|(_, address)| address).collect();
        let options = ClientOptions::new(addresses).cluster("simulated").timeout(TIMEOUT);
        MeasuringWriter {
            world: world.clone(),
            net: BareClient::new(Box::new(world.boot(MEASURING_WRITER_ID)), options),
            partitions: profile.partitions,
            series: Series::default(),
            next_append_at: Monotonic(0),
            // An earlier writer with the same id has used lower numbers.
            last_number: world.now(),
            pending: BTreeMap::new(),
            measurement: Measurement::default(),
        }
    }

    /// Begins a series, and with it a new measurement.
    pub(crate) fn start(&mut self, series: Series) {
        (self.series, self.measurement) = (series, Measurement::default());
        self.world.wake(MEASURING_WRITER_ID);
    }

    /// Sends a node a read that waits for the next record of a partition.
    pub(crate) fn wait_at(&mut self, node: u64, partition: u64) {
        self.last_number += self.partitions; // This leaves the partition of the next append as it is.
        let read = Request::Read(Read::Records {
            partition: PartitionId(partition),
            from: Start::End,
            to: None,
            bytes_max: 1 << 10,
            is_strict: false,
            consistency: ConsistencyLevel::Local,
            wait_policy: WaitPolicy { time: TIMEOUT, until: Until::FirstRecord },
        });
        let request = ClientRequest::new(read).at(Target::Node(NodeId(node)));
        assert!(self.net.submit(request, self.last_number), "a trial stays within the client's limits");
        self.world.wake(MEASURING_WRITER_ID);
    }

    /// Returns the partition of the next append.
    pub(crate) const fn next_partition(&self) -> u64 {
        (self.last_number + 1) % self.partitions
    }

    /// Returns the measurement, once every append of the series has ended.
    pub(crate) fn measurement(&self) -> Option<&Measurement> {
        (self.series.appends == 0 && self.pending.is_empty()).then_some(&self.measurement)
    }

    /// Passes the responses to the checkers, and sends the appends that are due.
    pub(crate) fn tick(&mut self, checkers: &mut Checkers) -> CheckResult {
        self.net.tick(Wait::No);
        let now = self.net.io.clock().now;
        for finished in std::mem::take(&mut self.net.finished) {
            // The responses to the reads of `wait_at` do not matter.
            let Some((append, sent_at)) = self.pending.remove(&finished.tag) else { continue };
            self.measurement.latency_max = self.measurement.latency_max.max(now.since(sent_at));
            match finished.result {
                _ if !checkers.checks_client_responses() => {}
                Ok(Reply::Appended { offsets, position, results }) => {
                    let (history, commits) = checkers.history_and_commits();
                    history.check_append(&append, &Appended::new(offsets, position, results), commits)?;
                }
                Ok(reply) => return violated(17, format!("{append:?} was answered with {reply:?}")),
                Err(error) => {
                    checkers.check_append_error(&append, &error)?;
                    self.measurement.first_error.get_or_insert(error);
                }
            }
        }
        while self.series.appends > 0 && now >= self.next_append_at {
            self.send(now, checkers);
        }
        let next_append_at = (self.series.appends > 0).then_some(self.next_append_at);
        self.world.sleep_until(MEASURING_WRITER_ID, next_append_at.into_iter().chain(self.net.flush()).min());
        Ok(())
    }

    fn send(&mut self, now: Monotonic, checkers: &Checkers) {
        self.series.appends -= 1;
        self.last_number += 1;
        self.next_append_at = now.after(self.series.interval);
        let number = self.last_number;
        let partition = self.last_number % self.partitions;
        let append_id = AppendId { client: MEASURING_WRITER_ID, number, random: 0 };
        let request =
            ClientRequest::append(PartitionId(partition), append_id.payload(self.series.record_bytes));
        assert!(self.net.submit(request, number), "a series stays within the client's limits");
        self.pending
            .insert(number, (AwaitedAppend::non_idempotent(partition, append_id, &checkers.history), now));
    }
}
