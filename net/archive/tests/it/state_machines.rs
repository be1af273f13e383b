//! Tests that a log cannot have both archived records and a state machine.

use crate::harness::*;
use std::cell::Cell;
use std::io::{self, Read};
use std::rc::Rc;
use tidelog::embedded::no_machines;
use tidelog::logs::LogChange;
use tidelog::state_machine::{Applied, Entry, Result, Results, Snapshot};
use tidelog::{NodeId, StateMachine};
use tidelog_testing::TestCluster;

struct EmptyState;

impl StateMachine for EmptyState {
    fn apply(&mut self, _: &[Entry<'_>], _: &mut Results) -> Result<()> {
        Ok(())
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        Ok(Box::new(io::empty()))
    }

    fn install(&mut self, _: Applied, _: &mut dyn Read) -> Result<()> {
        Ok(())
    }
}

#[test]
fn log_that_is_retained_until_snapshotted_cannot_be_tiered() {
    let mut harness = Harness::new(1, 1, tiered());
    let change = harness.cluster.alter_log(LOG, LogChange::new().until_snapshotted(true));
    let error = harness.nodes.run(change).unwrap_err().to_string();
    assert!(error.contains("cannot be tiered"), "{error}");
}

#[test]
fn node_with_a_state_machine_for_archived_records_does_not_start() {
    let has_machine = Rc::new(Cell::new(false));
    let switch = Rc::clone(&has_machine);
    let nodes = TestCluster::new(3, move |_| match has_machine.get() {
        true => Box::new(|name| (name.log.as_str() == LOG).then(|| Box::new(EmptyState) as _)),
        false => no_machines(),
    });
    let mut harness = Harness::on(nodes, 1, 3, tiered());
    harness.append(400);
    harness.wait(3);

    switch.set(true);
    harness.cut_power(1);
    harness.nodes.start(NodeId(1));
    let error = harness.nodes.until(|nodes| nodes.failure(NodeId(1)).map(ToString::to_string));
    assert!(error.contains("has archived records, so it cannot have a state machine"), "{error}");

    // The attempt has left no trace, so the uploads continue.
    switch.set(false);
    harness.start(1);
    harness.append(400);
    harness.wait(10);
    assert!(harness.local_start() > 700);
    harness.check_log(1, 0);
}
