//! An undetectable rollback of a disk: the loss that `docs/reference/guarantees.md` lists under "Failures that are not
//! detected".

use super::*;
use crate::testbed::Impostor;

/// An image of a follower's disk is taken while it runs. The follower and the leader then commit a record without the
/// third node. All three lose power, and the follower's disk is rolled back to the image.
#[test]
fn records_lost_by_undetected_rollback_are_reported() {
    unfinished_scenario(
        |_| {},
        |s| {
            let leader = s.leader(P0);
            let [victim, third_node] = s.followers_of(leader);
            let client = s.client_of(&[leader]);
            s.run_for(secs(3));
            let old_image = s.world.disk_image(victim);
            s.wait(client.append(P0)).unwrap();
            s.wait_for_convergence();
            s.crash(third_node);
            let lost = s.wait(client.append(P0)).unwrap().position;
            // The batch of a later entry records the commit on the leader's disk.
            s.wait(client.append(P0)).unwrap();
            s.run_for(secs(3));
            s.crash(leader);
            s.crash(victim);
            let original_disk = s.world.disk_image(victim);
            s.world.restore_image(victim, &old_image);
            s.testbed.borrow_mut().impostors.insert(victim, Impostor::RolledBack(original_disk));

            // The third node has seen nothing that contradicts the image, so it is elected.
            s.start(victim);
            s.start(third_node);
            let mut violations = s.violations_during(secs(5));
            assert!(s.replica(third_node, P0).unwrap().is_leader());

            // The node that still has the records retains them, and reports the contradiction in its status.
            s.start(leader);
            violations.extend(s.violations_during(secs(5)));
            assert!(s.status(leader).partitions[0].contradicted);
            assert_eq!(s.replica(leader, P0).unwrap().log().generation_at(lost.index), Some(lost.generation));
            assert!(
                violations.contains(&20),
                "a node voted after losing acknowledged entries: {violations:?}"
            );
            assert!(violations.contains(&4), "a leader is missing committed entries: {violations:?}");
        },
    );
}
