//! An undetectable rollback of a disk: the loss that `docs/reference/guarantees.md` lists under "Failures that are not
//! detected".

use super::*;
use crate::testbed::Impostor;
use std::collections::BTreeSet;

/// An image of a follower's disk is taken while it runs. The follower and the leader then commit records without the
/// third node. All three lose power, and the follower's disk is rolled back to the image.
#[test]
fn records_lost_by_undetected_rollback_are_reported() {
    let mut script = ScriptedRun::new(5);
    let leader = script.leader();
    let (victim, third_node) = followers(leader);
    let old_image = script.run.testbed.world.disk_image(victim);
    script.run_for(500);
    script.crash(third_node);
    script.run_for(3000);
    let last_on_third_node = Index(script.run.testbed.checkers.log(third_node, 0).unwrap().last());
    let lost_index = script.replica(leader).watermarks().high_water;
    let generation = script.replica(leader).generation();
    assert!(lost_index > last_on_third_node, "two nodes have committed records without the third");
    script.run_for(3000);
    script.crash(leader);
    script.crash(victim);
    let original_disk = script.run.testbed.world.disk_image(victim);
    script.run.testbed.world.restore_image(victim, &old_image);
    // Record that the node runs on a directory that is not its real one.
    script.run.testbed.impostors.insert(victim, Impostor::RolledBack(original_disk));

    // The third node has seen nothing that contradicts the image, so it is elected. The checkers report that election.
    let mut violations = BTreeSet::new();
    let mut run_for = |script: &mut ScriptedRun, ms: u64| {
        let end = script.run.testbed.world.now() + ms * MILLI;
        while let Some(step) = script.run.testbed.next_event(end) {
            violations.extend(script.run.handle_event(step).err().map(|violation| violation.invariant));
        }
    };
    [victim, third_node].into_iter().for_each(|id| script.run.testbed.boot(id).unwrap());
    run_for(&mut script, 5000);
    assert!(script.replica(third_node).is_leader(), "{:?}", script.run.testbed.cluster.describe());

    // The node that still has the records retains them, and reports the contradiction in its status.
    script.run.testbed.boot(leader).unwrap();
    run_for(&mut script, 5000);
    let status = script.run.testbed.cluster.status(leader).unwrap();
    assert!(status.partitions[0].contradicted, "{:?}", script.run.testbed.cluster.describe());
    assert_eq!(script.replica(leader).log().generation_at(lost_index), Some(generation));
    assert!(
        violations.contains(&20),
        "a node voted after losing entries that it had acknowledged: {violations:?}"
    );
    assert!(violations.contains(&4), "a leader is missing committed entries: {violations:?}");
}
