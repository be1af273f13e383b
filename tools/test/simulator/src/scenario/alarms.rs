//! The alarms in the status of a node. Each fault is reported on the right node and on no other, and the alarm clears
//! when its cause ends.

use super::*;
use tidelog::status::AlarmKind::{self, ClockSkew, DiskLow, DiskSlow, NodeSlow, PeerUnreachable};

impl Scenario {
    /// Returns the alarms of all nodes as (node, kind, peer or 0).
    fn alarms(&self) -> Vec<(u64, AlarmKind, u64)> {
        let alarms_of = |node| {
            self.status(node)
                .alarms
                .into_iter()
                // Simulated clients have no certificates, so nodes that have one must accept plaintext connections.
                .filter(|alarm| {
                    !(alarm.kind == AlarmKind::AcceptsPlaintext && self.testbed.borrow().profile.certificates)
                })
                .map(move |alarm| (node, alarm.kind, alarm.peer.map_or(0, NodeId::get)))
        };
        self.nodes().into_iter().flat_map(alarms_of).collect()
    }

    #[track_caller]
    fn assert_alarms_clear(&self) {
        self.run_for(secs(15));
        assert_eq!(self.alarms(), []);
    }
}

#[test]
fn slow_link_is_reported_with_its_round_trip_but_a_distant_region_is_not() {
    scenario_with(default_settings, |s| {
        s.shape_links(LinkShape { round_trip: ms(80), ..LinkShape::default() });
        s.world.shape_link(1, 2, LinkShape { round_trip: ms(200), ..LinkShape::default() });
        s.run_for(secs(7));
        assert_eq!(s.alarms(), [(1, AlarmKind::PeerSlow, 2), (2, AlarmKind::PeerSlow, 1)]);
        let text = s.status(1).alarms.into_iter().find(|alarm| alarm.peer.is_some()).unwrap().text;
        assert!(
            text.starts_with("the link to node 2 is slow") && text.contains("round trip of 20"),
            "{text}"
        );
    });
}

#[test]
fn one_way_network_partition_raises_alarm_on_both_nodes() {
    scenario_with(two_shards, |s| {
        s.world.partition_one_way(1, 2);
        s.run_for(secs(8));
        assert_eq!(s.alarms(), [(1, PeerUnreachable, 2), (2, PeerUnreachable, 1)]);
        s.heal();
        s.assert_alarms_clear();
    });
}

#[test]
fn mostly_paused_node_reports_only_itself_as_slow() {
    for period_ms in [100, 1000] {
        scenario(|s| {
            // For twelve seconds, node 3 runs only during the last tenth of each period.
            for _ in 0..12_000 / period_ms {
                s.pause(3);
                s.run_for(ms(period_ms * 9 / 10));
                s.resume(3);
                s.run_for(ms(period_ms / 10));
            }
            assert_eq!(
                Vec::from_iter(s.alarms().into_iter().filter(|(.., peer)| *peer != 3)),
                [(3, NodeSlow, 0)]
            );
            s.assert_alarms_clear();
        });
    }
}

#[test]
fn clock_skew_raises_alarm_on_skewed_node_only() {
    scenario(|s| {
        s.world.jump_wall_clock(2, -30_000);
        // After this wait, the time that node 2 reports to its peers has drifted by more than a second.
        s.run_for(secs(30));
        assert_eq!(s.alarms(), [(2, ClockSkew, 0)]);
        assert_eq!(s.status(2).alarms[0].text, "the clock is 30.0 s behind the time of its peers");
        s.world.jump_wall_clock(2, 30_000);
        s.assert_alarms_clear();
    });
}

#[test]
fn slow_disk_raises_alarm_without_stalling() {
    scenario(|s| {
        let client = s.client();
        let slow_node = s.others(s.leader(P0))[0];
        for _ in 0..50 {
            s.world.hang_disk(slow_node, ms(150));
            s.wait(client.append(P0)).unwrap();
            s.run_for(ms(200));
        }
        assert_eq!((s.alarms(), s.status(slow_node).stalls), (vec![(slow_node, DiskSlow, 0)], 0));
        s.assert_alarms_clear();
    });
}

/// Regression test: the first alarm was raised only when appends were already failing.
#[test]
fn nearly_full_disk_is_reported_while_appends_succeed() {
    scenario(|s| {
        let client = s.client();
        let node = s.leader(P0);
        s.run_for(secs(5));
        let used_bytes: u64 = s.world.files(node).iter().map(|(_, bytes)| bytes).sum();
        s.world.set_capacity(node, Some(used_bytes + (64 << 10)));
        s.run_for(secs(8));
        assert_eq!(s.alarms(), [(node, DiskLow, 0)]);
        s.wait(client.append(P0)).unwrap();
        s.world.set_capacity(node, None);
        s.assert_alarms_clear();
    });
}

#[test]
fn partitions_are_counted_as_under_replicated_and_then_as_leaderless() {
    scenario_with(two_shards, |s| {
        let under_replicated_and_leaderless = |nodes: &[u64]| {
            s.run_for(secs(10));
            let replica_counts =
                nodes.iter().flat_map(|node| s.status(*node).reports).map(|report| report.replicas);
            replica_counts.fold((0, 0), |(under_replicated, leaderless), counts| {
                (under_replicated + counts.under_replicated, leaderless + counts.leaderless)
            })
        };
        let partitions = s.status(1).partitions.len() as u64;
        s.kill(3);
        assert_eq!(under_replicated_and_leaderless(&[1, 2]), (partitions, 0));
        s.kill(2);
        assert_eq!(under_replicated_and_leaderless(&[1]), (0, partitions));
        [2, 3].into_iter().for_each(|node| s.start(node));
        assert_eq!(under_replicated_and_leaderless(&[1, 2, 3]), (0, 0));
    });
}
