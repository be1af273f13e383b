//! A cell on the real ring, disk and loopback interface. This is the process that strace watches.

use crate::cell::{CostCase, options};
use crate::load::{EmbeddedLoad, RemoteLoad, RemoteNodes};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;
use tidelog_io::{BlockingIo, IoOptions, UringIo, Wait};
use tidelog_testing::internal::BareClient;

/// The process prints this line before and after each counted round.
pub(crate) const MARK: &str = "round";

/// Runs the cell with its data in `dir`.
pub(crate) fn run(cell: CostCase, dir: &Path) {
    // Each process has a loopback address of its own, so the ports are free.
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let addresses: Vec<SocketAddr> = (7101..)
        .take(cell.nodes as usize)
        .map(|port| (Ipv4Addr::new(127, a | 64, b, c), port).into())
        .collect();
    let config = |id| cell.config(id, &dir.join(format!("node-{id}")), &addresses);
    if cell.nodes == 1 {
        let io = UringIo::open(&IoOptions::default()).unwrap_or_else(|error| panic!("{error}"));
        let mut node = EmbeddedLoad::open(cell, io, options(&config(1)));
        mark_rounds(cell, |records| node.round(records));
    } else {
        let open = |id| {
            tidelog_net::open_with(config(id), cell.machines()).unwrap_or_else(|error| panic!("{error}"))
        };
        let nodes: Vec<_> = (1..=cell.nodes).map(open).collect();
        let io = BlockingIo::open(&IoOptions::small()).unwrap_or_else(|error| panic!("{error}"));
        let mut client = RemoteLoad::open(cell, Box::new(io), addresses.clone(), &mut ThreadedNodes);
        mark_rounds(cell, |records| client.round(records, &mut ThreadedNodes));
        // A clean stop would hand over every partition, which only costs time.
        std::mem::forget(nodes);
    }
}

/// Nodes that run on their own threads.
struct ThreadedNodes;

impl RemoteNodes for ThreadedNodes {
    fn answer(&mut self, client: &mut BareClient) {
        let mut wait = Wait::No;
        while client.core.in_flight() > 0 {
            wait = client.turn(wait).map_or(Wait::Forever, Wait::Until);
        }
    }

    fn settle(&mut self, client: &mut BareClient) {
        let until = client.io.clock().now.after(Duration::from_millis(200));
        while client.io.clock().now < until {
            client.turn(Wait::Until(until));
        }
    }
}

fn mark_rounds(cell: CostCase, mut round: impl FnMut(u64)) {
    cell.warm_up().for_each(&mut round);
    println!("{MARK}");
    for _ in 0..cell.rounds() {
        round(cell.writers);
        println!("{MARK}");
    }
}
