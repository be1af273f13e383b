//! Symptoms: each fault is named on the right node, and on no other. The symptom ends with its cause.

use super::*;
use tidelog::status::SymptomKind::{self, ClockSkew, DiskLow, DiskSlow, NodeSlow, PeerUnreachable};

impl Scenario {
    /// The symptoms of all nodes: the node, the kind, and the peer or 0.
    fn symptoms(&self) -> Vec<(u64, SymptomKind, u64)> {
        let of = |node| {
            self.status(node)
                .symptoms
                .into_iter()
                // Simulated clients have no certificates, so nodes that have one must accept plain connections.
                .filter(|it| {
                    !(it.kind == SymptomKind::AcceptsPlain && self.run.borrow().profile.certificates)
                })
                .map(move |it| (node, it.kind, it.peer.map_or(0, NodeId::get)))
        };
        self.nodes().into_iter().flat_map(of).collect()
    }

    #[track_caller]
    fn recover_from_symptoms(&self) {
        self.pass(secs(15));
        assert_eq!(self.symptoms(), []);
    }
}

#[test]
fn a_one_way_cut_is_named_at_both_ends() {
    scenario_with(two_shards, |s| {
        s.world.partition_one_way(1, 2);
        s.pass(secs(8));
        assert_eq!(s.symptoms(), [(1, PeerUnreachable, 2), (2, PeerUnreachable, 1)]);
        s.heal();
        s.recover_from_symptoms();
    });
}

#[test]
fn a_node_that_runs_a_tenth_of_the_time_blames_only_itself() {
    for period in [100, 1000] {
        scenario(|s| {
            for _ in 0..12_000 / period {
                s.pause(3);
                s.pass(ms(period * 9 / 10));
                s.resume(3);
                s.pass(ms(period / 10));
            }
            assert_eq!(
                Vec::from_iter(s.symptoms().into_iter().filter(|(.., peer)| *peer != 3)),
                [(3, NodeSlow, 0)]
            );
            s.recover_from_symptoms();
        });
    }
}

#[test]
fn a_wrong_clock_is_named_on_its_own_node() {
    scenario(|s| {
        s.world.jump_wall(2, -30_000);
        // The time that node 2 tells its peers has drifted by more than a second then.
        s.pass(secs(30));
        assert_eq!(s.symptoms(), [(2, ClockSkew, 0)]);
        assert_eq!(s.status(2).symptoms[0].text, "the clock is 30.0 s behind the time of its peers");
        s.world.jump_wall(2, 30_000);
        s.recover_from_symptoms();
    });
}

#[test]
fn a_slow_disk_is_named_although_it_never_stalls() {
    scenario(|s| {
        let (client, slow) = (s.client(), s.others(s.leader(P0))[0]);
        for _ in 0..50 {
            s.world.hang_disk(slow, ms(150));
            s.wait(client.append(P0)).unwrap();
            s.pass(ms(200));
        }
        assert_eq!((s.symptoms(), s.status(slow).stalls), (vec![(slow, DiskSlow, 0)], 0));
        s.recover_from_symptoms();
    });
}

/// Regression: the first symptom came when appends already failed.
#[test]
fn nearly_full_disk_is_reported_while_appends_succeed() {
    scenario(|s| {
        let (client, node) = (s.client(), s.leader(P0));
        s.pass(secs(5));
        let used: u64 = s.world.files(node).iter().map(|(_, bytes)| bytes).sum();
        s.world.set_capacity(node, Some(used + (64 << 10)));
        s.pass(secs(8));
        assert_eq!(s.symptoms(), [(node, DiskLow, 0)]);
        s.wait(client.append(P0)).unwrap();
        s.world.set_capacity(node, None);
        s.recover_from_symptoms();
    });
}

#[test]
fn partitions_are_counted_as_under_replicated_and_then_as_leaderless() {
    scenario_with(two_shards, |s| {
        let counts = |nodes: &[u64]| {
            s.pass(secs(10));
            let all = nodes.iter().flat_map(|node| s.status(*node).reports).map(|report| report.replicas);
            all.fold((0, 0), |(weak, leaderless), it| {
                (weak + it.under_replicated, leaderless + it.leaderless)
            })
        };
        let partitions = s.status(1).partitions.len() as u64;
        s.kill(3);
        assert_eq!(counts(&[1, 2]), (partitions, 0));
        s.kill(2);
        assert_eq!(counts(&[1]), (0, partitions));
        [2, 3].into_iter().for_each(|node| s.start(node));
        assert_eq!(counts(&[1, 2, 3]), (0, 0));
    });
}
