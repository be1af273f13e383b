//! Healthy networks with a finite bandwidth and long round trips. The nodes have their default settings.

use super::*;
use tidelog_net::client::reads::Start;
use tidelog_net::reads::Target;
use tidelog_sim::Rate;

/// The links between three regions.
const WIDE_AREA: LinkShape =
    LinkShape { round_trip: ms(80), bandwidth: Some(Bandwidth::mbit(50)), loss: Rate::NEVER };

/// This also shows that the probe measures what the world was given.
#[test]
fn small_append_takes_one_round_trip_and_one_flush_despite_a_hung_follower() {
    scenario_with(default_settings, |s| {
        // A node with a hung disk would rightly give up the leadership of the core, which counts as an election.
        s.make_leader(s.leader(P0), CORE);
        let followers = s.others(s.leader(P0));
        let elections = s.elections();
        s.shape_links(WIDE_AREA);
        s.hang_disk(followers[0]);
        s.world.slow_flushes(followers[1], ms(20));
        for exactly_once in [false, true] {
            let probe =
                s.probe_with(&s.client(), ProbeOptions { exactly_once, ..ProbeOptions::small(P0, ms(100)) });
            let figures = s.measure(&probe, secs(1));
            probe.stop();
            figures.assert_all_acknowledged();
            assert!(ms(100) <= figures.p50 && figures.p90 <= ms(130), "{figures:?}");
        }
        assert_eq!(s.elections(), elections);
    });
}

/// The number of appends that `tidelog append` keeps in flight. With records of 64 KiB they have 16 MiB.
const BULK_IN_FLIGHT: usize = 256;

/// Returns 80% of what a link carries, in bytes per second.
const fn most_of(bandwidth: Bandwidth) -> u64 {
    bandwidth.bytes_per_second() / 5 * 4
}

/// Lets a bulk writer send for `time` and waits for its appends, while another partition of the same leader gets small
/// appends. Asserts that nothing fails and that no election begins. Returns the bulk writer's bytes per second.
fn burst(s: &Scenario, shape: LinkShape, options: ProbeOptions, time: Duration) -> u64 {
    let other = PartitionId(1);
    s.make_leader(s.leader(P0), other);
    s.shape_links(shape);
    let small = s.probe(other, ms(100));
    let elections = s.elections();
    let start = s.now();
    let bulk = Probe::start(&s.client(), &s.world, options);
    s.run_for(time);
    bulk.stop();
    let figures = s.figures(&bulk, start..s.now());
    let bytes_per_second = bulk.bytes_per_second(start..s.now() + ms(1));
    // The follower that was not needed for the quorum may still be receiving.
    s.run_for(secs(1));
    assert_eq!(s.elections() - elections, 0, "elections; {figures:?}, {bytes_per_second} bytes per second");
    figures.assert_all_acknowledged();
    s.figures(&small, start..s.now()).assert_all_acknowledged();
    bytes_per_second
}

fn two_partitions(profile: &mut Profile) {
    profile.use_default_settings();
    profile.partitions = 2;
}

#[test]
fn bulk_appends_fill_a_long_narrow_link_without_an_election() {
    scenario_with(two_partitions, |s| {
        let bytes_per_second = burst(s, WIDE_AREA, ProbeOptions::bulk(P0, BULK_IN_FLIGHT), ms(500));
        assert!(bytes_per_second >= most_of(WIDE_AREA.bandwidth.unwrap()), "{bytes_per_second}");
    });
}

#[test]
fn bulk_writer_fills_a_long_narrow_link_without_an_election() {
    scenario_with(two_partitions, |s| {
        let options = ProbeOptions { exactly_once: true, ..ProbeOptions::bulk(P0, 96) };
        let bytes_per_second = burst(s, WIDE_AREA, options, secs(1));
        assert!(bytes_per_second >= most_of(WIDE_AREA.bandwidth.unwrap()), "{bytes_per_second}");
    });
}

#[test]
fn bulk_appends_cause_no_election_on_a_link_that_loses_packets() {
    scenario_with(two_partitions, |s| {
        let shape = LinkShape { bandwidth: Some(Bandwidth::mbit(10)), loss: Rate::percent(1), ..WIDE_AREA };
        burst(s, shape, ProbeOptions::bulk(P0, 40), ms(500));
    });
}

/// The record occupies the link for more than three election timeouts. It travels in fragments, so the heartbeats
/// and the appends of other partitions pass it.
#[test]
fn largest_record_crosses_a_narrow_link_once_and_without_an_election() {
    scenario_with(two_partitions, |s| {
        let other = PartitionId(1);
        s.make_leader(s.leader(P0), other);
        s.shape_links(LinkShape { bandwidth: Some(Bandwidth::mbit(10)), ..WIDE_AREA });
        let small = s.probe(other, ms(200));
        let elections = s.elections();
        let start = s.now();
        let options = ProbeOptions { record_bytes: 2 << 20, ..ProbeOptions::bulk(P0, 1) };
        let bulk = Probe::start(&s.client(), &s.world, options);
        s.run_for(ms(100));
        bulk.stop();
        s.figures(&bulk, start..s.now()).assert_all_acknowledged();
        let beside_record = s.figures(&small, start..s.now());
        beside_record.assert_all_acknowledged();
        assert!(beside_record.max <= ms(200), "{beside_record:?}");
        // A second copy of the record would still be ahead of this partition's next appends.
        let next_at = s.now();
        let client = s.client();
        s.wait(client.append(P0)).unwrap();
        assert!(s.now() - next_at <= ms(300), "{:?}", s.now() - next_at);
        assert_eq!(s.elections(), elections);
    });
}

/// Regression test: no catch-up round could be shorter than the round trip, so the transfer never began its final stage.
#[test]
fn busy_leader_with_a_slow_network_can_be_drained() {
    scenario_with(default_settings, |s| {
        let leader = s.leader(P0);
        for follower in s.others(leader) {
            s.world.shape_link(leader, follower, LinkShape { round_trip: ms(200), ..LinkShape::default() });
        }
        let probe = s.probe(P0, ms(20));
        let start = s.now();
        s.run_for(secs(1));
        s.wait(s.client().request(ClientRequest::drain(NodeId(leader), true))).unwrap();
        s.wait_until(secs(2), "another node leads", || {
            s.current_leader(P0).is_some_and(|node| node != leader)
        });
        s.run_for(secs(1));
        let figures = s.measure(&probe, secs(1));
        assert!(figures.p90 <= ms(10), "{figures:?}");
        s.figures(&probe, start..s.now()).assert_all_acknowledged();
    });
}

/// Bytes from the followers keep a congested leader from stepping down, but only until they close their silent
/// channels.
#[test]
fn congested_leader_that_nobody_hears_steps_down() {
    scenario_with(default_settings, |s| {
        let leader = s.leader(P0);
        s.shape_links(LinkShape { bandwidth: Some(Bandwidth::mbit(10)), ..WIDE_AREA });
        let client = s.client();
        s.probe_with(&client, ProbeOptions::bulk(P0, 16));
        s.others(leader).into_iter().for_each(|follower| s.world.partition_one_way(leader, follower));
        s.wait_until(ms(1300), "the leader steps down", || !s.replica(leader, P0).unwrap().is_leader());
        s.kill(client.id());
        s.heal();
    });
}

/// All traffic of the leader passes its card, so each follower can get half of the bandwidth.
#[test]
fn small_appends_overtake_bulk_appends_of_another_partition() {
    const CARD: Bandwidth = Bandwidth::mbit(100);
    scenario_with(two_partitions, |s| {
        let leader = s.leader(P0);
        let other = PartitionId(1);
        s.make_leader(leader, other);
        s.shape_links(LinkShape { round_trip: ms(1), ..LinkShape::default() });
        s.world.shape_card(leader, CARD);
        let small = s.probe(other, ms(50));
        let bulk_client = s.client();
        let elections = s.elections();
        // Until the writer has uploaded its first window, it saturates the card's other direction too, and the card's
        // own queues delay a small append four times. A window of 4 MiB ends that phase early, and would still delay
        // the small appends by 0.7 s if they waited behind it.
        let bulk = s.probe_with(&bulk_client, ProbeOptions::bulk(P0, 64));
        s.run_for(ms(600));
        let start = s.now();
        s.run_for(secs(1));
        let period = start..s.now();
        // Waiting for the rest of the burst would only cost CPU time.
        s.kill(bulk_client.id());
        let figures = s.figures(&small, period.clone());
        figures.assert_all_acknowledged();
        assert!(figures.p50 <= ms(100), "{figures:?}");
        let bytes_per_second = bulk.bytes_per_second(period);
        assert!(bytes_per_second >= most_of(CARD) / 2, "{bytes_per_second}");
        assert_eq!(s.elections(), elections);
    });
}

/// The path to a distant reader. TCP fills it, because its bandwidth-delay product of 2.4 MiB fits the receive buffer.
const LONG_WIDE_PATH: LinkShape = LinkShape { bandwidth: Some(Bandwidth::mbit(250)), ..WIDE_AREA };

/// Replication plays no part in reading, and a single node costs a third of the CPU time.
fn default_single_node(profile: &mut Profile) {
    profile.use_default_settings();
    single_node(profile);
}

fn distant_client(s: &Scenario) -> Client {
    let client = s.client();
    s.world.shape_link(1, client.id(), LONG_WIDE_PATH);
    client
}

/// Only the second half of the log is measured, so the tail may begin with a small window.
#[test]
fn distant_tail_catches_up_at_the_speed_of_tcp() {
    const RECORDS: usize = 384;
    scenario_with(default_single_node, |s| {
        let options = ProbeOptions::bulk(P0, 16);
        let writer = s.probe_with(&s.client(), options);
        let end = || s.replica(1, P0).unwrap().end_offset();
        s.wait_until(WAIT_TIMEOUT, "the log is long enough", || end().0 >= RECORDS as u64);
        writer.stop();
        let tail = distant_client(s).tail(P0, Start::First, Target::Leader);
        let [(half, half_at), (all, all_at)] = [RECORDS / 2, RECORDS].map(|records| {
            s.wait_until(WAIT_TIMEOUT, "the tail gets the records", || tail.successes() >= records);
            (tail.successes(), s.now())
        });
        let bytes_per_second =
            ((all - half) * options.record_bytes) as u128 * 1000 / (all_at - half_at).as_millis();
        assert!(bytes_per_second >= most_of(LONG_WIDE_PATH.bandwidth.unwrap()).into(), "{bytes_per_second}");
    });
}

/// The writer appends 20 MiB/s, which is two thirds of what the path carries.
#[test]
fn distant_tail_keeps_up_with_a_fast_writer() {
    scenario_with(default_single_node, |s| {
        let tail = distant_client(s).tail(P0, Start::First, Target::Leader);
        s.wait_for_progress(&tail, 1);
        let pace = Pace::Every(Duration::from_micros(3125));
        let start = s.now();
        let writer = s.probe_with(&s.client(), ProbeOptions { pace, ..ProbeOptions::bulk(P0, 0) });
        s.run_for(ms(1200));
        writer.stop();
        let records = s.figures(&writer, start..s.now() + ms(1)).appends;
        // The tail's first event was not a record.
        s.wait_until(5 * LONG_WIDE_PATH.round_trip, "the tail has every record", || {
            tail.successes() > records
        });
    });
}
