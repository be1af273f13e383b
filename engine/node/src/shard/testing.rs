//! A simulated disk for the unit tests of a shard's components.

use crate::config::Config;
use crate::model::options::Options;
use std::time::Duration;
use tidelog_io::{Completion, Io, Wait};
use tidelog_sim::{SimIo, World};

/// Boots a simulated node 1 with the empty data directory `/data`.
pub(super) fn sim_node() -> (World, SimIo, Options) {
    let world = World::new(1);
    let io = world.boot(1);
    world.make_directory(1, "/data");
    (world, io, Options::from(&Config::single("/data")))
}

/// Polls for `seconds` of simulated time, and passes each completion to `complete`.
pub(super) fn poll_for(io: &mut SimIo, seconds: u64, mut complete: impl FnMut(&mut SimIo, Completion)) {
    let until = io.clock().now.after(Duration::from_secs(seconds));
    let mut completions = Vec::new();
    while io.clock().now < until {
        io.poll(Wait::Until(until), &mut completions);
        completions.drain(..).for_each(|completion| complete(io, completion));
    }
}
