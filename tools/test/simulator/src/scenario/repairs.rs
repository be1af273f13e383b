//! Corrupt entries that a replica must fetch from its peers, or that its peers must deny having.

use super::*;
use crate::corruption::{RecordPart, locate_entry_byte};
use crate::faults::lone_tail::last_batch_has_only_entries;
use tidelog::internal::transport::PeerBody;
use tidelog_consensus::{MissingReason, MissingReport, RepairMessage};
use tidelog_net::client::writes::AppendOptions;
use tidelog_types::{Generation, Position};

const ELECTION_TIMEOUT: Duration = ms(500);

/// Returns the repair messages that a node has sent, as (tick, recipient, message).
fn repairs_sent_by(s: &Scenario, node: u64) -> Vec<(usize, u64, RepairMessage)> {
    let ticks = s.testbed.borrow().cluster.nodes[&node].recorded_messages().into_iter().enumerate();
    let messages = ticks.flat_map(|(tick, sent)| sent.into_iter().map(move |message| (tick, message)));
    let repairs = messages.filter_map(|(tick, (to, message))| match message {
        PeerBody::Repair(repair) => Some((tick, to.0, repair)),
        _ => None,
    });
    repairs.collect()
}

/// Returns the durable generation of each message in which a node has denied having an entry.
fn denials_by(s: &Scenario, node: u64) -> Vec<Generation> {
    let denials = repairs_sent_by(s, node).into_iter().filter_map(|(.., repair)| match repair {
        RepairMessage::Missing(MissingReport {
            reason: MissingReason::Absent, durable_generation, ..
        }) => Some(durable_generation),
        _ => None,
    });
    denials.collect()
}

fn last_on_disk(s: &Scenario, node: u64) -> Index {
    Index(s.testbed.borrow().checkers.log(node, P0.0).unwrap().last())
}

/// Returns the number of logs that were truncated because of denials, and the number that were repaired.
fn resolutions(s: &Scenario) -> (u64, u64) {
    s.testbed.borrow().checkers.corruption_resolutions()
}

/// Appends an entry that reaches only the leader and `holders`. They all lose power, and the leader finds the entry
/// corrupt when it restarts. All links stay cut, and the holders stay down. Returns the entry.
fn lose_tail(s: &Scenario, leader: u64, holders: &[u64]) -> Position {
    s.record_messages();
    let client = s.client_of(&[leader]);
    s.wait(client.append(P0)).unwrap();
    s.run_for(secs(2));
    let entry = Position::new(last_on_disk(s, leader).next(), Generation(s.generation(P0)));
    for node in s.others(leader).into_iter().filter(|node| !holders.contains(node)) {
        s.disconnect(node);
    }
    // The leader's write finishes last, so that no later batch records the commit.
    s.world.slow_flushes(leader, ms(50));
    client.append_with(P0, AppendOptions::new(), &"x".repeat(20_000));
    s.wait_until(ms(200), "the leader writes the entry", || last_on_disk(s, leader) == entry.index);
    assert!(holders.iter().all(|node| last_on_disk(s, *node) == entry.index));
    assert!(last_batch_has_only_entries(&s.testbed.borrow(), leader));
    s.kill(client.id());
    s.crash(leader);
    holders.iter().for_each(|node| s.crash(*node));
    s.nodes().into_iter().for_each(|node| s.disconnect(node));
    s.world.slow_flushes(leader, Duration::ZERO);
    s.run_checked(|Testbed { atlas, world, checkers, .. }| {
        // With this random number, the corrupt byte is in the payload.
        assert!(atlas.corrupt_tail(world, checkers, &mut Random::new(1), (leader, 0)));
        Ok(())
    });
    s.start(leader);
    s.wait_for_replica(leader, P0);
    let replica = s.replica(leader, P0).unwrap();
    assert_eq!((replica.log().last(), replica.log().corrupt_entries()), (entry, 1));
    entry
}

/// Lets the old leader reach one follower, which elects it.
fn elect_with_corrupt_tail(s: &Scenario, old_leader: u64, follower: u64) {
    s.world.heal(old_leader, follower);
    s.wait_until(8 * ELECTION_TIMEOUT, "the old leader is elected", || {
        s.replica(old_leader, P0).unwrap().status().resolving_corruption
    });
}

/// An isolated leader writes an entry that reaches no follower, crashes, and finds it corrupt. It cannot know whether
/// the entry was committed, so it may truncate it only after both followers have denied having it.
#[test]
fn lost_tail_is_truncated_when_no_follower_has_it() {
    scenario(|s| {
        let old_leader = s.leader(P0);
        let [first, second] = s.followers_of(old_leader);
        let replica = || s.replica(old_leader, P0).unwrap();
        let lost = lose_tail(s, old_leader, &[]);

        // One denial is not enough. It counts only if the follower's durable generation is later than the entry's.
        elect_with_corrupt_tail(s, old_leader, first);
        s.assert_throughout(8 * ELECTION_TIMEOUT, "the old leader keeps the entry and waits", || {
            replica().log().last() == lost && replica().log().corrupt_entries() > 0 && !replica().is_leader()
        });
        assert!(denials_by(s, first).iter().any(|generation| *generation > lost.generation));
        assert_eq!(resolutions(s), (0, 0));

        // The second follower reaches only the old leader, so no other node can be elected.
        s.world.heal(old_leader, second);
        s.wait_until(20 * ELECTION_TIMEOUT, "the entry is truncated", || resolutions(s).0 > 0);
        assert!(replica().is_leader(), "the truncation makes its log intact");
        assert_eq!(replica().log().corrupt_entries(), 0);
        assert_ne!(replica().log().generation_at(lost.index), Some(lost.generation));

        // The entry was requested from both followers in one tick, and both denied having it in the generation of the
        // election.
        let mut fetches = repairs_sent_by(s, old_leader);
        fetches.retain(|(.., repair)| matches!(repair, RepairMessage::Fetch { .. }));
        let last_tick = fetches.last().expect("the old leader has sent a fetch").0;
        let recipients = fetches.iter().filter(|(tick, ..)| *tick == last_tick).map(|(_, to, _)| *to);
        assert_eq!(BTreeSet::from_iter(recipients), [first, second].into(), "{fetches:?}");
        for follower in [first, second] {
            assert!(denials_by(s, follower).contains(&replica().generation()));
        }
        s.heal();
        s.leader(P0);
        s.wait(s.client().append(P0)).unwrap();
        s.wait_for_convergence();
    });
}

/// The leader's last entry is corrupt, and the only follower that has it is down. It may be committed, so the leader
/// must wait for that follower and repair it, however often the other follower denies having it.
#[test]
fn lost_committed_tail_waits_for_replica_that_has_it() {
    scenario(|s| {
        let old_leader = s.leader(P0);
        let [other, holder] = s.followers_of(old_leader);
        let replica = || s.replica(old_leader, P0).unwrap();
        let lost = lose_tail(s, old_leader, &[holder]);

        elect_with_corrupt_tail(s, old_leader, other);
        s.assert_throughout(20 * ELECTION_TIMEOUT, "the old leader keeps the entry and waits", || {
            replica().log().last() == lost && !replica().is_leader()
        });
        assert!(!denials_by(s, other).is_empty());

        s.start(holder);
        s.world.heal(old_leader, holder);
        s.wait_until(20 * ELECTION_TIMEOUT, "the entry is repaired", || {
            replica().log().corrupt_entries() == 0
        });
        assert_eq!(replica().log().generation_at(lost.index), Some(lost.generation));
        assert_eq!(resolutions(s).0, 0, "nothing was truncated");
        s.heal();
        s.leader(P0);
        s.wait(s.client().append(P0)).unwrap();
        s.wait_for_convergence();
    });
}

/// One entry is corrupt on every node, and two later ones on one node only.
#[test]
fn unrepairable_entry_does_not_block_other_repairs() {
    let configure = |profile: &mut Profile| {
        profile.avoid_redundant_copies();
        profile.scrub_often();
    };
    scenario_with(configure, |s| {
        s.record_messages();
        let client = s.client();
        let text = "x".repeat(1500);
        let append = |_| s.wait(client.append_with(P0, AppendOptions::new(), &text)).unwrap().position.index;
        let indexes = Vec::from_iter((0..100).map(append));
        s.run_for(secs(1));
        let unrepairable = indexes[5];
        s.run_checked(|Testbed { atlas, world, checkers, lost_entries, .. }| {
            let nodes =
                atlas.corrupt_every_copy(world, checkers, (P0.0, unrepairable.0), RecordPart::Payload);
            lost_entries.extend(nodes.unwrap().into_iter().map(|node| (node, P0.0, unrepairable.0)));
            for index in [indexes[15], indexes[25]] {
                let batch = checkers.log(1, P0.0).unwrap().entry(index.0).unwrap().batch;
                let (path, offset) =
                    locate_entry_byte(world, (1, 0), batch, (P0.0, index.0), RecordPart::Payload).unwrap();
                assert!(world.flip_bit(1, path, offset));
                atlas.record_corrupt_batch((1, 0), batch);
            }
            Ok(())
        });
        s.run_for(secs(20));
        let still_corrupt = s.testbed.borrow().cluster.corrupt_entries();
        assert_eq!(still_corrupt, [1, 2, 3].map(|node| (node, P0.0, unrepairable.0)));
        let mut repairs = [2, 3].into_iter().flat_map(|node| repairs_sent_by(s, node));
        assert!(repairs.any(|(_, to, repair)| to == 1 && matches!(repair, RepairMessage::Fetched { .. })));
        s.leader(P0);
        s.wait(client.append(P0)).unwrap();
    });
}
