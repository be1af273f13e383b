//! An undetectable rollback of a disk: the loss that `docs/guarantees.md` lists under *Not caught*.

use super::identity::Impostor;
use super::*;

/// The image of a follower's disk is taken while it runs. The follower and the leader then commit records without the
/// third node. All three lose power, and the image is put back.
#[test]
fn records_that_are_lost_with_an_unnoticed_rollback_are_reported() {
    let mut stage = ScriptedRun::new(5);
    let leader = stage.leader();
    let (victim, other) = followers(leader);
    let older = stage.run.world.disk_image(victim);
    stage.run_for(500);
    stage.crash(other);
    stage.run_for(3000);
    let kept_by_other = Index(stage.run.checkers.log(other, 0).unwrap().last());
    let lost = stage.replica(leader).marks().high_water;
    let generation = stage.replica(leader).generation();
    assert!(lost > kept_by_other, "two nodes have committed records alone");
    stage.run_for(3000);
    stage.crash(leader);
    stage.crash(victim);
    let own = stage.run.world.disk_image(victim);
    stage.run.world.put_back(victim, &older);
    stage.run.impostors.insert(victim, Impostor::RolledBack(own));

    // The third node has heard nothing that contradicts the image. The checkers report its election.
    let mut broken = BTreeSet::new();
    let mut run_for = |stage: &mut ScriptedRun, ms: u64| {
        let end = stage.run.world.now() + ms * MILLI;
        while let Some(step) = stage.run.world.step_until(end) {
            broken.extend(stage.run.step(step).err().map(|violation| violation.invariant));
        }
    };
    [victim, other].into_iter().for_each(|id| stage.run.boot(id).unwrap());
    run_for(&mut stage, 5000);
    assert!(stage.replica(other).is_leader(), "{:?}", stage.run.cluster.describe());

    // The node that has the records keeps them, and tells its operator.
    stage.run.boot(leader).unwrap();
    run_for(&mut stage, 5000);
    let status = stage.run.cluster.status(leader).unwrap();
    assert!(status.partitions[0].contradicted, "{:?}", stage.run.cluster.describe());
    assert_eq!(stage.replica(leader).log().generation_at(lost), Some(generation));
    assert!(broken.contains(&20), "a node voted that had lost what it confirmed: {broken:?}");
    assert!(broken.contains(&4), "a leader lacks committed entries: {broken:?}");
}
