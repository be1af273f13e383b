//! The load of the cases that count the network client instead of the nodes.
//!
//! The count includes the calls to the public API, their futures, and the work of the client's thread, which a
//! [`Driver`] does here.

use crate::case::{CostCase, LOG};
use crate::counted_nodes::{CLIENT, SETUP_NS};
use crate::load::TIMEOUT;
use crate::meter::{UncountedIo, measure};
use bytes::Bytes;
use std::collections::VecDeque;
use std::iter::Cycle;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tidelog::{Appended, Partition, Pending, Writer};
use tidelog_net::ClientOptions;
use tidelog_net::client::internal::Driver;
use tidelog_sim::World;
use tidelog_testing::internal::SimNodes;

/// A client with its writers, and the uncounted nodes to which it connects.
pub(crate) struct ClientLoad {
    simulation: Simulation,
    partitions: Vec<Partition>,
    /// The indexes into `partitions`, round-robin.
    partition_indexes: Cycle<Range<usize>>,
    /// The clones of one `Writer`. If there are none, the load uses non-idempotent appends.
    writers: Vec<Writer>,
    payload: Bytes,
    pending: VecDeque<Pending<Appended>>,
}

impl ClientLoad {
    /// Connects, and creates the log.
    pub(crate) fn open(case: CostCase, world: &World, nodes: SimNodes, seeds: Vec<SocketAddr>) -> ClientLoad {
        let options = ClientOptions::new(seeds).timeout(TIMEOUT);
        let driver = Driver::new(Box::new(UncountedIo(world.boot(CLIENT))), options);
        let mut simulation = Simulation { world: world.clone(), nodes, driver };
        simulation.wait_for_elections();
        let creation = simulation.driver.client().cluster().create_log(LOG, case.log_options());
        let log = simulation.run_to_completion(creation);
        simulation.wait_for_elections();
        ClientLoad {
            simulation,
            partitions: Vec::from_iter(log.partitions()),
            partition_indexes: (0..case.partitions as usize).cycle(),
            writers: Vec::new(),
            payload: Bytes::from_static(vec![0; case.payload_bytes].leak()),
            pending: VecDeque::new(),
        }
    }

    /// Sends all later records through `clones` clones of one `Writer` of the first partition.
    pub(crate) fn share_writer(&mut self, clones: u64) {
        let writer = self.simulation.run_to_completion(self.partitions[0].writer());
        self.writers = vec![writer; clones as usize];
        // A writer starts with one record in each entry, until a response shows that there is no state machine.
        self.round(1);
    }

    /// Appends `records` records and waits for their acknowledgements.
    ///
    /// An executor polls a future when it starts and when it is woken. To cost the same, this function polls each
    /// future once, and then the oldest pending futures after each tick.
    pub(crate) fn round(&mut self, records: u64) {
        measure(|| {
            for (writer, partition_index) in (0..records as usize).zip(&mut self.partition_indexes) {
                let payload = self.payload.clone();
                let mut pending = match self.writers.get(writer) {
                    Some(writer) => writer.try_send(payload).expect("the writer's buffer has room"),
                    None => self.partitions[partition_index].append(payload),
                };
                assert!(poll(&mut pending).is_pending(), "the client accepts the record");
                self.pending.push_back(pending);
            }
        });
        while !self.pending.is_empty() {
            self.simulation.run_until_client_tick();
            measure(|| {
                while let Some(oldest) = self.pending.front_mut()
                    && poll(oldest).is_ready()
                {
                    self.pending.pop_front();
                }
            });
        }
    }
}

/// The simulated hosts: the nodes and the client.
struct Simulation {
    world: World,
    nodes: SimNodes,
    driver: Driver,
}

impl Simulation {
    fn wait_for_elections(&mut self) {
        let limit_ns = self.world.now() + SETUP_NS;
        while self.nodes.step(limit_ns, &mut |_| self.driver.tick()).expect("the nodes run without faults") {}
        self.driver.set_time(self.world.clock(CLIENT).now);
    }

    fn run_to_completion<T>(&mut self, mut call: Pending<T>) -> T {
        loop {
            if let Poll::Ready(value) = poll(&mut call) {
                return value;
            }
            self.run_until_client_tick();
        }
    }

    /// Runs the nodes until the client has work, and then runs and counts one tick of the client.
    fn run_until_client_tick(&mut self) {
        // The simulator's wakers do nothing, so a submitted request does not schedule the tick by itself.
        if self.driver.has_work() {
            self.world.wake(CLIENT);
        }
        let mut has_ticked = false;
        while !has_ticked {
            let mut tick_client = |_| {
                has_ticked = true;
                measure(|| self.driver.tick())
            };
            let has_event = self.nodes.step(u64::MAX, &mut tick_client);
            assert!(has_event.expect("the nodes run without faults"), "the nodes always have timers");
        }
    }
}

/// Polls a call that must succeed.
fn poll<T>(call: &mut Pending<T>) -> Poll<T> {
    let result = Pin::new(call).poll(&mut Context::from_waker(Waker::noop()));
    result.map(|result| result.expect("every request succeeds"))
}
