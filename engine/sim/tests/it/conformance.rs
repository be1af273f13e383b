//! Runs the conformance suite, which the real I/O backends also pass, against the simulated world.

use tidelog_sim::World;
use tidelog_sim::conformance::{Setup, run_all};

#[test]
fn simulated_io_passes_conformance_suite() {
    for seed in 0..20 {
        run_all(&mut || {
            let world = World::new(seed);
            Setup {
                io: Box::new(world.boot(1)),
                dir: "/data/scratch".into(),
                listen: Some("127.0.0.1:0".parse().expect("an address")),
                has_waker: false,
                guard: Box::new(world),
            }
        });
    }
}
