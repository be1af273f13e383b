//! Disks that hang or are slow without ever returning an error. The nodes have their default settings.

use super::*;
use tidelog_io::Io;
use tidelog_net::client::ConsistencyLevel;
use tidelog_net::client::reads::{Page, Start, TailEvent};
use tidelog_net::client::wire::{Read, Request, Until, WaitPolicy};
use tidelog_net::reads::Target;
use tidelog_sim::{DiskFaults, NetFaults, Rate};

/// No append may take longer than this while one disk of three hangs.
const HUNG_DISK_LATENCY_MAX: Duration = ms(50);

fn with_state_machines(profile: &mut Profile) {
    profile.use_default_settings();
    profile.state_machines = true;
}

fn with_default_partitions(count: u64) -> impl Fn(&mut Profile) {
    move |profile| {
        profile.use_default_settings();
        profile.partitions = count;
    }
}

/// Makes node 1 the leader of all partitions, including the consistent core.
fn lead_all_from_node_1(s: &Scenario) {
    for partition in s.partitions() {
        s.make_leader(1, partition);
    }
}

/// Starts one probe with non-idempotent appends and one with a `Writer`.
fn both_probes(s: &Scenario, interval: Duration) -> [Probe; 2] {
    let options = ProbeOptions::small(P0, interval);
    [false, true].map(|exactly_once| s.probe_with(&s.client(), ProbeOptions { exactly_once, ..options }))
}

/// Runs for `time`, stops the probes, and asserts that a hung disk has cost their appends nothing since `start`.
#[track_caller]
fn assert_unaffected(s: &Scenario, probes: &[Probe], start: Duration, time: Duration) {
    s.run_for(time);
    probes.iter().for_each(Probe::stop);
    for probe in probes {
        let figures = s.figures(probe, start..s.now());
        figures.assert_all_acknowledged();
        assert!(figures.max <= HUNG_DISK_LATENCY_MAX, "{figures:?}");
    }
}

/// Hangs the leader's disk for `time`. The load is dense during the handover, and sparse afterwards to save CPU time.
fn hang_leader_disk_under_load(s: &Scenario, time: Duration) {
    lead_all_from_node_1(s);
    let dense = both_probes(s, ms(5));
    let sparse = both_probes(s, ms(500));
    let start = s.now();
    s.run_for(ms(50));
    s.hang_disk(1);
    assert_unaffected(s, &dense, start, ms(1500));
    assert_unaffected(s, &sparse, start, time - ms(1500));
    s.world.resume_disk(1);
    s.wait_for_convergence();
}

#[test]
fn appends_continue_while_leader_disk_hangs_for_a_minute() {
    scenario_with(default_settings, |s| hang_leader_disk_under_load(s, secs(60)));
}

#[test]
fn appends_to_state_machine_continue_while_leader_disk_hangs() {
    scenario_with(with_state_machines, |s| hang_leader_disk_under_load(s, secs(3)));
}

/// The writer fills the leader's growing batch within 40 ms, which is long before a disk normally counts as lagging.
#[test]
fn leader_whose_disk_hangs_hands_over_before_it_runs_out_of_room() {
    scenario_with(default_settings, |s| {
        lead_all_from_node_1(s);
        let options = ProbeOptions { record_bytes: 200 << 10, ..ProbeOptions::small(P0, ms(2)) };
        let probe = s.probe_with(&s.client(), options);
        let start = s.now();
        s.hang_disk(1);
        assert_unaffected(s, &[probe], start, ms(120));
        assert_ne!(s.leader(P0), 1);
        s.world.resume_disk(1);
    });
}

/// Regression test (seed 1040096): the entries of another leader had filled the growing batch, so no commit of its own
/// could show the node that its disk lags, and appends waited for the stall timeout.
#[test]
fn leader_whose_disk_hangs_hands_over_after_its_follower_replicas_have_used_up_the_room() {
    scenario_with(with_default_partitions(2), |s| {
        let busy = PartitionId(1);
        for partition in s.partitions() {
            s.make_leader(if partition == P0 { 1 } else { 2 }, partition);
        }
        s.wait(s.client().append(P0)).unwrap();
        s.run_for(ms(200));
        let large = |partition, interval| ProbeOptions {
            record_bytes: 200 << 10,
            ..ProbeOptions::small(partition, interval)
        };
        let bulk = s.probe_with(&s.client(), large(busy, ms(2)));
        s.hang_disk(1);
        s.wait_until(ms(500), "the growing batch of node 1 is full", || {
            let testbed = s.testbed.borrow();
            testbed.cluster.nodes[&1].process.as_ref().unwrap().shard().wal().unwrap().room() < 200 << 10
        });
        bulk.stop();
        let start = s.now();
        let probe = s.probe_with(&s.client(), large(P0, ms(50)));
        s.run_for(ms(200));
        probe.stop();
        let figures = s.figures(&probe, start..s.now());
        figures.assert_all_acknowledged();
        assert!(figures.max <= ms(150), "{figures:?}");
        assert_ne!(s.leader(P0), 1);
        s.world.resume_disk(1);
    });
}

#[test]
fn appends_continue_while_two_of_five_disks_hang() {
    let five_nodes = |profile: &mut Profile| {
        with_nodes(5)(profile);
        profile.use_default_settings();
        (profile.partitions, profile.replication) = (2, 5);
    };
    scenario_with(five_nodes, |s| {
        lead_all_from_node_1(s);
        let probes = both_probes(s, ms(20));
        let start = s.now();
        s.hang_disk(1);
        s.hang_disk(2);
        assert_unaffected(s, &probes, start, secs(3));
        assert!(s.leader(P0) > 2);
        [1, 2].into_iter().for_each(|node| s.world.resume_disk(node));
    });
}

/// No commit comes late enough to show that the disk lags, so the leadership moves only when the disk has stalled.
#[test]
fn stalled_leader_hands_over_without_unknown_outcomes() {
    scenario_with(default_settings, |s| {
        lead_all_from_node_1(s);
        let client = s.client();
        s.hang_disk(1);
        s.wait_within(HUNG_DISK_LATENCY_MAX, client.append(P0)).unwrap();
        let is_transferring = || s.replica(1, P0).unwrap().status().transferring_to.is_some();
        s.wait_until(secs(2), "a planned transfer begins", is_transferring);
        let start = s.now();
        assert_unaffected(s, &[s.probe_with(&client, ProbeOptions::small(P0, ms(1)))], start, ms(50));
        assert_ne!(s.leader(P0), 1);
        s.world.resume_disk(1);
    });
}

/// The leader has applied entries that its own log loses in the crash. It gets them back from the new leader.
#[test]
fn state_that_was_applied_ahead_of_the_log_survives_a_crash() {
    scenario_with(with_state_machines, |s| {
        lead_all_from_node_1(s);
        let probe = s.probe(P0, ms(10));
        s.hang_disk(1);
        s.measure(&probe, ms(80)).assert_all_acknowledged();
        let watermarks = s.replica(1, P0).unwrap().watermarks();
        assert!(watermarks.high_water.0 >= watermarks.durable.0 + 5, "{watermarks:?}");
        s.crash(1);
        s.world.resume_disk(1);
        s.start(1);
        s.run_for(secs(2));
        probe.stop();
        s.wait_for_convergence();
    });
}

#[test]
fn state_is_not_flushed_ahead_of_the_log() {
    let states_on_disk = |profile: &mut Profile| {
        with_state_machines(profile);
        profile.state_machine_profile.on_disk = 4;
    };
    scenario_with(states_on_disk, |s| {
        lead_all_from_node_1(s);
        let flushed_index = || s.testbed.borrow().cluster.nodes[&1].journal.flushed_index(P0);
        let client = s.client();
        s.hang_disk(1);
        let appended = s.wait_within(HUNG_DISK_LATENCY_MAX, client.append(P0)).unwrap();
        let snapshot = client.request(ClientRequest::snapshot(P0, Target::Node(NodeId(1))));
        s.assert_throughout(ms(100), "the flush waits for the log", || flushed_index() < appended.index.0);
        s.world.resume_disk(1);
        s.wait(snapshot).unwrap();
        assert!(flushed_index() >= appended.index.0);
    });
}

/// Regression test: the flush ran after a batch that was still being applied, and that was not durable in the log.
#[test]
fn state_is_not_flushed_after_a_batch_that_is_ahead_of_the_log() {
    let slow_states_on_disk = |profile: &mut Profile| {
        with_state_machines(profile);
        let states = &mut profile.state_machine_profile;
        (states.on_disk, states.on_shard, states.delay_max) = (4, 0, ms(30));
    };
    scenario_with(slow_states_on_disk, |s| {
        lead_all_from_node_1(s);
        let flushed_index = || s.testbed.borrow().cluster.nodes[&1].journal.flushed_index(P0);
        let client = s.client();
        for delay in [4, 6, 8, 10, 12, 16].map(ms) {
            let durable = s.wait(client.append(P0)).unwrap().index;
            s.run_for(ms(100));
            s.hang_disk(1);
            let append = client.append(P0);
            s.run_for(delay);
            let snapshot = client.request(ClientRequest::snapshot(P0, Target::Node(NodeId(1))));
            s.assert_throughout(ms(90), "the flush waits for the log", || flushed_index() <= durable.0);
            s.world.resume_disk(1);
            s.wait(append).unwrap();
            s.wait(snapshot).unwrap();
        }
    });
}

#[test]
fn appends_continue_while_follower_disk_hangs() {
    scenario_with(default_settings, |s| {
        lead_all_from_node_1(s);
        let probes = both_probes(s, ms(20));
        let start = s.now();
        s.hang_disk(2);
        assert_unaffected(s, &probes, start, secs(2));
        s.world.resume_disk(2);
        s.wait_for_convergence();
    });
}

/// The leader has no write in flight, so it cannot know of the hang before the first append arrives.
#[test]
fn first_appends_after_idle_leader_disk_hung_are_fast() {
    scenario_with(default_settings, |s| {
        lead_all_from_node_1(s);
        let client = s.client();
        s.wait(client.append(P0)).unwrap();
        s.run_for(secs(1));
        s.hang_disk(1);
        s.run_for(secs(2));
        let start = s.now();
        let probe = s.probe_with(&client, ProbeOptions::small(P0, ms(10)));
        assert_unaffected(s, &[probe], start, ms(1500));
    });
}

#[test]
fn tail_keeps_up_while_leader_disk_hangs() {
    scenario_with(default_settings, |s| {
        lead_all_from_node_1(s);
        let interval = ms(10);
        let _probe = s.probe(P0, interval);
        let tail = s.client().tail(P0, Start::First, Target::Leader);
        s.wait_for_progress(&tail, 5);
        s.hang_disk(1);
        // The tail may pause once for the append, and once more to find the new leader.
        let end = s.now() + secs(2);
        while s.now() < end {
            let events = tail.successes();
            s.wait_until(interval + 2 * HUNG_DISK_LATENCY_MAX, "the tail gets a record", || {
                tail.successes() > events
            });
        }
        assert_eq!(tail.take().into_iter().find_map(Result::err), None);
    });
}

/// Regression test: the leader saw no healthy majority, and kept the two healthy voters from electing another leader.
#[test]
fn leader_with_hung_disk_and_cut_link_hands_over() {
    scenario_with(default_settings, |s| {
        lead_all_from_node_1(s);
        let probe = s.probe(P0, ms(50));
        s.world.partition(1, 2);
        s.hang_disk(1);
        s.wait_until(secs(6), "node 3 leads", || s.replica(3, P0).unwrap().is_leader());
        probe.stop();
        s.wait_within(secs(1), s.client_of(&[3]).append(P0)).unwrap();
        s.world.resume_disk(1);
        s.heal();
    });
}

/// Regression test: the disk reads stayed in flight at the former leader, and so kept the client from moving on.
#[test]
fn read_of_old_records_leaves_a_leader_whose_disk_hangs() {
    scenario(|s| {
        lead_all_from_node_1(s);
        let options = ProbeOptions { record_bytes: 32 << 10, ..ProbeOptions::small(P0, ms(10)) };
        let filler = s.probe_with(&s.client(), options);
        let client = s.client();
        // These records exceed the cache.
        s.run_for(secs(1));
        filler.stop();
        s.wait(client.append(P0)).unwrap();
        s.hang_disk(1);
        let tail = client.tail(P0, Start::First, Target::Leader);
        s.run_for(ms(50));
        assert_eq!(tail.successes(), 0, "the first record must not be cached");
        let _probe = s.probe(P0, ms(20));
        s.wait_until(secs(3), "the tail gets the old records", || tail.successes() >= 100);
        assert_eq!(tail.take().into_iter().find_map(Result::err), None);
        s.world.resume_disk(1);
    });
}

/// The reads wait at the end of an idle partition, so no record wakes them when the leadership moves.
#[test]
fn parked_reads_leave_a_leader_whose_disk_hangs() {
    scenario_with(with_default_partitions(2), |s| {
        lead_all_from_node_1(s);
        let idle = PartitionId(1);
        let writer = s.client();
        let reader = s.client();
        let end = s.wait(writer.append(idle)).unwrap().offsets.end;
        let tail = s.client().tail(idle, end.into(), Target::Leader);
        let long_poll = ClientRequest::new(Request::Read(Read::Records {
            partition: idle,
            from: end.into(),
            to: None,
            bytes_max: 4096,
            is_strict: false,
            consistency: ConsistencyLevel::Local,
            wait_policy: WaitPolicy { time: secs(30), until: Until::FirstRecord },
        }));
        // A long poll may end early without a record, and the application then sends it again.
        let read = reader.clone().spawn(async move {
            loop {
                let response = reader.request(long_poll.clone().within(secs(40))).await;
                let Ok(Reply::Records(records)) = response else { panic!("{response:?}") };
                if !Page::try_from(&*records).unwrap().records.is_empty() {
                    break;
                }
            }
        });
        let _probe = s.probe(P0, ms(20));
        s.run_for(ms(100));
        s.hang_disk(1);
        s.run_for(secs(2));
        s.wait_within(HUNG_DISK_LATENCY_MAX, writer.append(idle)).unwrap();
        s.wait_within(HUNG_DISK_LATENCY_MAX, read);
        s.wait_until(HUNG_DISK_LATENCY_MAX, "the tail gets the record", || {
            tail.take().iter().any(|event| matches!(event, Ok(TailEvent::Record(_))))
        });
    });
}

/// This uses the small limits of the other scenarios, so that a few megabytes exceed all of them.
#[test]
fn memory_stops_growing_while_leader_disk_hangs() {
    scenario(|s| {
        lead_all_from_node_1(s);
        let memory =
            || s.testbed.borrow().cluster.nodes[&1].process.as_ref().unwrap().io().buffers().live_bytes();
        let options = ProbeOptions { record_bytes: 32 << 10, ..ProbeOptions::small(P0, ms(25)) };
        let probe = s.probe_with(&s.client(), options);
        s.hang_disk(1);
        s.run_for(secs(3));
        let memory_before = memory();
        // These appends have 2.5 MiB.
        s.measure(&probe, secs(2)).assert_all_acknowledged();
        assert!(memory() <= memory_before + (256 << 10), "from {memory_before} to {} bytes", memory());
        probe.stop();
        s.world.resume_disk(1);
        s.wait_for_convergence();
    });
}

/// The default network delays about one append in eleven if only two replicas are fast, so chance would decide a p90.
fn even_network() -> WorldConfig {
    WorldConfig { uneven_network: false, ..WorldConfig::default() }
}

fn slow_down_leader_disk(s: &Scenario) {
    lead_all_from_node_1(s);
    let probe = s.probe(P0, ms(20));
    let healthy = s.measure(&probe, secs(1));
    let start = s.now();
    s.world.slow_flushes(1, ms(200));
    s.run_for(secs(5));
    let slow = s.measure(&probe, secs(2));
    assert!(slow.p90 <= 2 * healthy.p90, "{slow:?}, but {healthy:?} with healthy disks");
    s.figures(&probe, start..s.now()).assert_all_acknowledged();
}

#[test]
fn latency_recovers_from_slow_leader_disk() {
    scenario_in(even_network, default_settings, slow_down_leader_disk);
}

#[test]
fn latency_of_state_machine_recovers_from_slow_leader_disk() {
    scenario_in(even_network, with_state_machines, slow_down_leader_disk);
}

#[test]
fn no_leader_moves_when_all_disks_are_equally_slow() {
    scenario_with(with_default_partitions(2), |s| {
        let probe = s.probe(P0, ms(50));
        let elections = s.elections();
        s.nodes().into_iter().for_each(|node| s.world.slow_flushes(node, ms(200)));
        s.measure(&probe, secs(10)).assert_all_acknowledged();
        assert_eq!(s.elections(), elections);
    });
}

/// One disk operation in 30 takes up to 50 ms, and one message in 100 is up to 20 ms late.
#[test]
fn no_leader_moves_because_of_jitter() {
    scenario_with(default_settings, |s| {
        let probe = s.probe(P0, ms(20));
        let elections = s.elections();
        let stalls =
            DiskFaults { stall: Rate::percent(3), stall_ns: (2_000_000, 50_000_000), ..DiskFaults::NONE };
        s.nodes().into_iter().for_each(|node| s.world.set_disk_faults(node, stalls));
        s.world.set_net_faults(NetFaults {
            delay: Rate::percent(1),
            delay_ns: (1_000_000, 20_000_000),
            ..NetFaults::NONE
        });
        s.measure(&probe, secs(10)).assert_all_acknowledged();
        assert_eq!(s.elections(), elections);
    });
}
