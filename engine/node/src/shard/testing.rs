//! A simulated disk for the unit tests of a shard's parts.

use crate::config::Config;
use crate::model::options::Options;
use std::time::Duration;
use tidelog_io::{Completion, Io, Wait};
use tidelog_sim::{SimIo, World};

/// Node 1, with the empty data directory `/data`.
pub(super) fn site() -> (World, SimIo, Options) {
    let world = World::new(1);
    let io = world.node(1);
    world.make_directory(1, "/data");
    (world, io, Options::from(&Config::single("/data")))
}

/// Passes on the completions of the next `seconds`.
pub(super) fn complete_for(io: &mut SimIo, seconds: u64, mut complete: impl FnMut(&mut SimIo, Completion)) {
    let (until, mut done) = (io.clock().now.after(Duration::from_secs(seconds)), Vec::new());
    while io.clock().now < until {
        io.poll(Wait::Until(until), &mut done);
        done.drain(..).for_each(|completion| complete(io, completion));
    }
}
