//! The disk of a node is rolled back to an earlier state. The node has then lost entries that it acknowledged, so it
//! must neither vote nor acknowledge, and the other nodes must exclude it (invariant 20).

use super::Run;
use super::fault_free::wait_for_progress;
use crate::checkers::{CheckResult, ensure, violated};
use crate::testbed::Testbed;
use crate::time::{SECOND, nanos};
use std::time::Duration;
use tidelog_types::{NodeId, PartitionId};

/// In the fault-free phase, rolls back the disk of a node that leads no partition to a state before its last
/// acknowledgements. The other nodes must detect this and exclude the node, even if all of them were restarted in
/// the meantime. Once it has its original disk back, the node must be a voter again.
pub(super) fn check_disk_rollback(run: &mut Run) -> CheckResult {
    let partitions = (0..run.testbed.profile.partitions).map(PartitionId).collect::<Vec<_>>();
    let is_leader = |testbed: &Testbed, id: u64| {
        partitions.iter().any(|partition| {
            testbed.cluster.replica(id, *partition).is_some_and(|replica| replica.is_leader())
        })
    };
    let voter_count = |testbed: &Testbed, id: u64| {
        partitions
            .iter()
            .filter(|partition| {
                testbed.cluster.replica(id, **partition).is_some_and(|replica| {
                    replica.configuration().voters().len() > 2
                        && replica.configuration().voters().contains(&NodeId(id))
                })
            })
            .count()
    };
    let nodes = run.testbed.profile.nodes.clone();
    let Some(id) =
        nodes.into_iter().find(|id| !is_leader(&run.testbed, *id) && voter_count(&run.testbed, *id) > 0)
    else {
        return Ok(());
    };
    run.testbed.power_off(id)?;
    let older_image = run.testbed.world.disk_image(id);
    run.testbed.boot(id)?;
    let rejoin_deadline = run.testbed.now() + nanos(run.testbed.cluster.leaderless_timeout());
    run.run_until(rejoin_deadline, |testbed| testbed.check_leaders().is_ok())?;
    let high_water_marks = |testbed: &Testbed| {
        let replicas = partitions.iter().map(|partition| testbed.cluster.replica(id, *partition));
        Vec::from_iter(replicas.map(|replica| replica.map(|replica| replica.watermarks().high_water)))
    };
    let high_water_marks_before = high_water_marks(&run.testbed);
    wait_for_progress(run)?;
    run.run_for(SECOND)?;
    if high_water_marks_before == high_water_marks(&run.testbed) {
        return Ok(()); // The node has acknowledged nothing since.
    }
    run.testbed.power_off(id)?;
    if run.testbed.random.below(2) == 0 {
        let others = run.testbed.profile.nodes.clone().into_iter().filter(|other| *other != id);
        for other in others.filter(|other| run.testbed.world.is_up(*other)).collect::<Vec<_>>() {
            run.testbed.power_off(other)?;
            run.testbed.boot(other)?;
        }
    }
    run.testbed.start_on_older_disk(id, &older_image)?;
    let timeout = run.testbed.profile.election_timeout * 10 + Duration::from_secs(5);
    let deadline = run.testbed.now() + nanos(timeout);
    let is_excluded = move |testbed: &Testbed| {
        let process = testbed.cluster.nodes.get(&id).and_then(|node| node.process.as_ref());
        process.and_then(|process| process.node().identity()?.excluded).is_some()
    };
    let detected = run.run_until(deadline, is_excluded)?;
    run.testbed.restore_disk_and_reboot(id);
    if !detected {
        return violated(20, format!("node {id} runs on an older disk, and the others do not notice"));
    }
    let deadline = run.testbed.now() + nanos(run.testbed.cluster.leaderless_timeout());
    let has_leaders = run.run_until(deadline, |testbed| testbed.check_leaders().is_ok())?;
    if !has_leaders && run.testbed.cluster.is_unable_to_elect(run.testbed.checkers.partitions()) {
        run.testbed.undecided = true;
        return Ok(());
    }
    ensure(18, has_leaders, || {
        format!(
            "node {id} has its original disk again, but does not rejoin: {:?}",
            run.testbed.check_leaders()
        )
    })
}
