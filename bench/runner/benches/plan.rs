//! Measures the consistent core with 10,000 partitions on 64 nodes: planning replica moves, cloning the partition map,
//! and serialising a snapshot.
//!
//! `cargo bench -p tidelog-runner --bench plan`

#![allow(missing_docs)] // criterion's macros generate an undocumented public function

use criterion::{Criterion, criterion_group, criterion_main};
use std::collections::BTreeMap;
use std::io::Read;
use tidelog_metadata::{Command, Core, LogSpec, PlacementNode, plan};
use tidelog_types::{Generation, Index, LogId, NodeId, Position};

const PARTITIONS: u64 = 10_000;
const NODES: u64 = 64;

/// Returns the state of a cluster in which the replicas are balanced over all nodes except the last node, which has not
/// joined yet.
fn balanced_core() -> Core {
    let spec = LogSpec { partitions: PARTITIONS as u32, ..LogSpec::default() };
    let bootstrap = Command::Bootstrap { log: LogId(1), spec, nodes: (1..NODES).map(NodeId).collect() };
    let mut core = Core::default();
    core.apply(Position::new(Index(1), Generation(1)), &bootstrap.encode());
    // Report that every partition has committed its desired state (its settings), as the nodes would, so that no change
    // is in progress. A command holds at most `ITEMS_MAX` partitions.
    let desired_states =
        Vec::from_iter(core.map().entries().filter_map(|(id, _)| Some((id, core.map().desired_state(id)?))));
    for (chunk, index) in desired_states.chunks(tidelog_metadata::ITEMS_MAX).zip(2..) {
        core.apply(
            Position::new(Index(index), Generation(1)),
            &Command::ReportCommittedState(chunk.into()).encode(),
        );
    }
    core
}

fn bench(c: &mut Criterion) {
    let core = balanced_core();
    let placement_nodes = |nodes: u64| -> BTreeMap<NodeId, PlacementNode> {
        (1..=nodes).map(|node| (NodeId(node), PlacementNode { is_up: true })).collect()
    };
    let current_nodes = placement_nodes(NODES - 1);
    let with_new_node = placement_nodes(NODES);
    // The planner has nothing to do for the current nodes, and moves replicas once the last node is up. The empty list
    // says that no node is disconnected.
    assert!(
        plan(core.map(), &current_nodes, &[]).is_empty() && !plan(core.map(), &with_new_node, &[]).is_empty()
    );
    let mut group = c.benchmark_group("core");
    group.bench_function("plan, nothing to do", |b| b.iter(|| plan(core.map(), &current_nodes, &[])));
    group.bench_function("plan, a node has joined", |b| b.iter(|| plan(core.map(), &with_new_node, &[])));
    group.bench_function("copy of the map", |b| b.iter(|| core.map().clone()));
    group.bench_function("snapshot", |b| {
        b.iter(|| {
            let mut state = Vec::new();
            core.save().read_to_end(&mut state).expect("reading from memory cannot fail");
            state
        });
    });
    group.finish();
}

criterion_group!(benches, bench);
criterion_main!(benches);
