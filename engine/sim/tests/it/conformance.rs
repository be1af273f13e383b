//! Runs the conformance suite of the `Io` trait, which the real I/O backends also pass, against the simulator. Its
//! `World` holds the simulated disks, network and clocks, and a seed determines all their random choices.

use tidelog_sim::World;
use tidelog_sim::conformance::{Setup, run_all};

#[test]
fn simulated_io_passes_conformance_suite() {
    for seed in 0..20 {
        run_all(&mut || {
            let world = World::new(seed);
            Setup {
                io: Box::new(world.boot(1)), // starts a process on node 1
                dir: "/data/scratch".into(),
                listen: Some("127.0.0.1:0".parse().expect("the literal is a valid address")),
                has_waker: false,       // no other thread can wake a simulated process
                guard: Box::new(world), // keeps the world alive during the test
            }
        });
    }
}
