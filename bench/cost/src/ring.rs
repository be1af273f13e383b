//! Runs a benchmark case on real io_uring, a real disk and the loopback interface. This is the process that strace
//! traces. The load runs in rounds, in each of which every writer appends one record.

use crate::case::{CostCase, options};
use crate::load::{EmbeddedLoad, RemoteLoad, RemoteNodes};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;
use tidelog_io::{BlockingIo, IoOptions, UringIo, Wait};
use tidelog_testing::internal::BareClient;

/// The process prints this line before and after each counted round, so that the rounds can be told apart in the output
/// of strace.
pub(crate) const ROUND_MARKER: &str = "round";

/// Runs the case with its data in `dir`.
pub(crate) fn run(case: CostCase, dir: &Path) {
    // The loopback address is derived from the process id, so that concurrent runs do not compete for the ports.
    // Setting bit 64 keeps it away from 127.0.0.1.
    let [_, pid_high, pid_middle, pid_low] = std::process::id().to_be_bytes();
    let addresses: Vec<SocketAddr> = (7101..)
        .take(case.nodes as usize)
        .map(|port| (Ipv4Addr::new(127, pid_high | 64, pid_middle, pid_low), port).into())
        .collect();
    let config = |id| case.config(id, &dir.join(format!("node-{id}")), &addresses);
    if case.nodes == 1 {
        let io = UringIo::open(&IoOptions::default()).unwrap_or_else(|error| panic!("{error}"));
        let mut node = EmbeddedLoad::open(case, io, options(&config(1)));
        run_marked_rounds(case, |records| node.round(records));
    } else {
        let open = |id| {
            tidelog::open_with(config(id), case.state_machines())
                .wait()
                .unwrap_or_else(|error| panic!("{error}"))
        };
        let nodes: Vec<_> = (1..=case.nodes).map(open).collect();
        let io = BlockingIo::open(&IoOptions::small()).unwrap_or_else(|error| panic!("{error}"));
        let mut client = RemoteLoad::open(case, Box::new(io), addresses.clone(), &mut ThreadedNodes);
        run_marked_rounds(case, |records| drop(client.round(records, &mut ThreadedNodes)));
        // A clean shutdown would transfer the leadership of every partition, which only costs time.
        std::mem::forget(nodes);
    }
}

/// Nodes that run on their own threads.
struct ThreadedNodes;

impl RemoteNodes for ThreadedNodes {
    fn complete_requests(&mut self, client: &mut BareClient) {
        let mut wait = Wait::No;
        while client.in_flight() > 0 {
            wait = client.tick(wait).map_or(Wait::Forever, Wait::Until);
        }
    }

    fn wait_for_elections(&mut self, client: &mut BareClient) {
        let deadline = client.io.clock().now.after(Duration::from_millis(200));
        while client.io.clock().now < deadline {
            client.tick(Wait::Until(deadline));
        }
    }
}

/// Runs the warm-up, and then the counted rounds between markers. `round` appends the given number of records.
fn run_marked_rounds(case: CostCase, mut round: impl FnMut(u64)) {
    case.warm_up().for_each(&mut round);
    println!("{ROUND_MARKER}");
    for _ in 0..case.rounds() {
        round(case.writers);
        println!("{ROUND_MARKER}");
    }
}
