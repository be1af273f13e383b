//! The consistent core at 10,000 partitions on 64 nodes: the next plan, a copy of the map, and the state in a snapshot.
//!
//! `cargo bench -p tidelog-bench --bench plan`

#![allow(missing_docs)] // criterion's macros make a public function without one

use criterion::{Criterion, criterion_group, criterion_main};
use std::collections::BTreeMap;
use std::io::Read;
use tidelog_cluster::{Placement, Ring};
use tidelog_metadata::{Command, Core, Site, plan};
use tidelog_types::{Generation, Index, NodeId, PartitionId, Position};

const PARTITIONS: u64 = 10_000;
const NODES: u64 = 64;

/// A cluster in which all nodes but the last one have their share, and every leader has reported.
fn core() -> Core {
    let ring = Ring::new((1..NODES).map(NodeId));
    let placement = Placement::initial(&ring, PARTITIONS, 3).expect("there are enough nodes");
    let voters = |id| placement.replicas(PartitionId(id)).expect("it is placed").to_vec();
    let mut core = Core::bootstrap((0..PARTITIONS).map(voters), 3);
    let reports = core.map().all().map(|(partition, held)| (partition, held.members.clone())).collect();
    core.apply(Position::new(Index(1), Generation(1)), &Command::Report(reports).encode());
    core
}

fn bench(c: &mut Criterion) {
    let core = core();
    let sites = |nodes: u64| -> BTreeMap<NodeId, Site> {
        (1..=nodes).map(|node| (NodeId(node), Site { is_up: true })).collect()
    };
    let (level, joined) = (sites(NODES - 1), sites(NODES));
    assert!(plan(core.map(), &level, &[]).is_empty() && !plan(core.map(), &joined, &[]).is_empty());
    let mut group = c.benchmark_group("core");
    group.bench_function("plan, nothing to do", |b| b.iter(|| plan(core.map(), &level, &[])));
    group.bench_function("plan, a node has joined", |b| b.iter(|| plan(core.map(), &joined, &[])));
    group.bench_function("copy of the map", |b| b.iter(|| core.map().clone()));
    group.bench_function("snapshot", |b| {
        b.iter(|| {
            let mut state = Vec::new();
            core.save().read_to_end(&mut state).expect("it is in memory");
            state
        });
    });
    group.finish();
}

criterion_group!(benches, bench);
criterion_main!(benches);
