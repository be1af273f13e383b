//! Commands that the state machine of the consistent core cannot apply.
//!
//! The simulator injects a bug that makes the state machine panic on a *poisoned* command, which is one that contains
//! the word `poison`. The core on that node then *halts* at the command's entry, until it fetches the state from a
//! peer or an operator skips the entry.

use super::*;
use tidelog_metadata::{Command, Query};
use tidelog_net::client::ConsistencyLevel;
use tidelog_net::reads::Target;

/// Makes the core's state machine on these nodes fail when it applies a poisoned command.
fn failing_on(nodes: &[u64]) -> impl Fn(&mut Profile) {
    move |profile| profile.failing_cores = nodes.to_vec()
}

/// Returns the entry at which the node's core has halted, taken from the `skip-entry` command that its status
/// suggests.
fn halted_at(s: &Scenario, node: u64) -> Option<Index> {
    let wait = s.status(node).waits.into_iter().find(|wait| wait.kind == "core_entry")?;
    Some(Index(wait.command.strip_prefix("tidelog recover skip-entry ")?.parse().ok()?))
}

/// Asserts that every node has exactly these keys in its own up-to-date state.
#[track_caller]
fn assert_keys_on_all_nodes(s: &Scenario, client: &Client, expected: &[&str]) {
    for node in s.nodes() {
        let list = Query::List { prefix: Vec::new(), after: None };
        let tidelog_metadata::QueryResponse::Keys { keys, .. } = query_node(s, client, node, &list) else {
            panic!("the response to a list query has no keys")
        };
        let keys: Vec<_> = keys.into_iter().map(|view| String::from_utf8(view.key).unwrap()).collect();
        assert_eq!(keys, expected, "node {node}");
    }
}

#[track_caller]
fn query_node(s: &Scenario, client: &Client, node: u64, query: &Query) -> tidelog_metadata::QueryResponse {
    let request = ClientRequest::query(CORE, query.encode(), ConsistencyLevel::Linearizable);
    let reply = s.wait(client.request(request.at(Target::Node(NodeId(node))).within(WAIT_TIMEOUT / 2)));
    let Ok(Reply::QueryResult { result: encoded }) = reply else { panic!("node {node}: {reply:?}") };
    tidelog_metadata::QueryResponse::decode(&encoded).unwrap()
}

#[test]
fn operator_skips_entry_that_no_node_can_apply() {
    scenario_with(failing_on(&[1, 2, 3]), |s| {
        let client = s.client();
        let core = client.core();
        s.wait(core.put("before", "1")).unwrap();
        let error = s.wait(core.skip_entry(Index(1))).unwrap_err();
        assert!(error.to_string().contains("is not stuck at entry 1"), "{error}");
        let put = |key: &str| client.spawn(core.put(key, "1"));
        for failing_put in [put("poison"), put("poison too"), put("lost")] {
            assert!(s.wait(failing_put).is_err());
        }
        s.wait_until(WAIT_TIMEOUT, "the node halts", || halted_at(s, 1).is_some());
        let entry = halted_at(s, 1).unwrap();

        // The data partitions remain available, even after a restart of all nodes.
        s.wait(client.partition(P0).append("a")).unwrap();
        s.kill_all();
        s.start_all();
        s.wait_until(WAIT_TIMEOUT, "all nodes halt", || {
            (1..=3).all(|node| halted_at(s, node) == Some(entry))
        });
        s.leader(P0);
        s.wait(s.client().partition(P0).append("b")).unwrap();
        let error = s.wait(core.get("before")).unwrap_err();
        assert!(error.to_string().contains("recover skip-entry"), "{error}");

        // One node misses the skip command.
        s.stop(3);
        s.leader(CORE);
        assert!(s.wait(core.skip_entry(entry.next())).is_err(), "the core has not halted at this entry");
        s.wait(core.skip_entry(entry)).unwrap();
        s.wait(core.put("later", "1")).unwrap();
        s.start(3);
        assert_keys_on_all_nodes(s, &client, &["before", "later"]);
        s.kill_all();
        s.start_all();
        assert_keys_on_all_nodes(s, &client, &["before", "later"]);
    });
}

#[test]
fn single_node_skips_failed_entry() {
    let configure = |profile: &mut Profile| {
        (profile.nodes, profile.replication, profile.failing_cores) = (vec![1], 1, vec![1])
    };
    scenario_with(configure, |s| {
        let client = s.client();
        assert!(s.wait(client.core().put("poison", "1")).is_err());
        s.wait(client.core().skip_entry(halted_at(s, 1).unwrap())).unwrap();
        s.wait(client.core().put("later", "1")).unwrap();
        assert_keys_on_all_nodes(s, &client, &["later"]);
    });
}

#[test]
fn only_failing_node_fetches_state_from_peer() {
    for leader in [1, 2] {
        scenario_with(failing_on(&[1]), |s| {
            let client = s.client();
            s.make_leader(leader, CORE);
            let put = client.spawn(client.core().put("poison", "1"));
            s.wait_until(secs(1), "the node halts", || halted_at(s, 1).is_some());
            // A halted leader cannot know the outcome of the command.
            assert_eq!(
                s.wait(put).err().map(|error| error.outcome()),
                (leader == 1).then_some(tidelog::Outcome::Unknown)
            );
            s.wait_until(secs(5), "the node resumes", || halted_at(s, 1).is_none());
            s.wait(client.core().put("later", "1")).unwrap();
            assert_keys_on_all_nodes(s, &client, &["later", "poison"]);
        });
    }
}

/// The only node that can apply the entry is offline while the others skip it.
#[test]
fn node_that_applied_skipped_entry_fetches_state_from_peers() {
    scenario_with(failing_on(&[1, 2]), |s| {
        let client = s.client();
        s.make_leader(3, CORE);
        s.wait(client.core().put("poison", "1")).unwrap();
        s.pause(3);
        s.wait_until(WAIT_TIMEOUT, "the others halt", || halted_at(s, 1).and(halted_at(s, 2)).is_some());
        s.leader(CORE);
        let operator = s.client_of(&[1, 2]).core();
        s.wait(operator.skip_entry(halted_at(s, 1).unwrap())).unwrap();
        s.wait(operator.put("later", "1")).unwrap();
        s.resume(3);
        s.wait_until(WAIT_TIMEOUT, "the node learns of the skip", || halted_at(s, 3).is_some());
        assert_keys_on_all_nodes(s, &client, &["later"]);
    });
}

/// Returns a random client command, whose names and numbers are either ordinary or at or beyond their limits.
fn random_command(random: &mut Random, leases: &[u64]) -> Command {
    let lease = random.pick(leases).copied().unwrap_or(u64::MAX);
    let names = ["a".into(), "jobs065-OqDsqVvp".into(), "a#0".into(), "é".repeat(128), "x".repeat(40_000)];
    let [name, holder] = [(); 2].map(|()| names[random.below(5) as usize].clone());
    let number = [0, 1, 1024, u32::MAX][random.below(4) as usize];
    let time_ms = if random.below(8) == 0 { u32::MAX } else { 3_600_000 };
    match random.below(8) {
        0 => Command::Grant { resource: name, holder, ttl_ms: time_ms },
        1 | 2 => Command::Join { group: name, tasks: number, holder, ttl_ms: time_ms },
        3 => Command::Renew(vec![lease; number.min(2000) as usize]),
        4 => Command::Revoke(lease),
        5 => Command::ReleaseTask { group: name, task: number, token: lease.saturating_add(1) },
        6 => Command::Put { key: name.into(), value: holder.into(), expected: None, lease },
        _ => Command::Delete { key: name.into(), expected: random.coin().then_some(number.into()) },
    }
}

/// One node restarts from a snapshot, and the others replay all commands.
#[test]
fn random_commands_yield_same_state_after_restart() {
    // The assignment of 1,024 tasks of a group with a long name does not fit a small batch.
    scenario_with(Profile::use_large_batches, |s| {
        let client = s.client();
        let mut random = Random::new(s.world.seed());
        let mut leases = vec![0];
        for round in 0..400 {
            let request = ClientRequest::command(&random_command(&mut random, &leases));
            let reply = s.wait(client.request(request));
            let Ok(Reply::Appended { results, .. }) = reply else { panic!("{reply:?}") };
            let result = results.last().unwrap();
            if let tidelog_metadata::Outcome::Granted { lease, .. } =
                tidelog_metadata::Outcome::decode(&result).unwrap()
            {
                leases.push(lease);
            }
            if round == 300 {
                s.wait(client.request(ClientRequest::snapshot(CORE, Target::Node(NodeId(1))))).unwrap();
            }
        }
        assert!(leases.len() > 5, "{leases:?}");
        let queries = [Query::Leases(0), Query::List { prefix: Vec::new(), after: None }];
        let state_of = |node| queries.each_ref().map(|query| query_node(s, &client, node, query));
        let state_before = state_of(1);
        s.kill_all();
        s.start_all();
        (1..=3).for_each(|node| assert_eq!(state_of(node), state_before, "node {node}"));
    });
}

/// Seed 17108: a leader retains its snapshot for some time after a peer has fetched it. Meanwhile it reported to a
/// halted node that it was producing a newer one, so that node did not ask the other peers.
#[test]
fn halted_core_gets_a_snapshot_while_the_leader_retains_its_own_for_another_peer() {
    let configure = |profile: &mut Profile| {
        (profile.nodes, profile.failing_cores) = ((1..=5).collect(), vec![4]);
        profile.state_machines = true;
        profile.limit_follower_lag();
    };
    scenario_with(configure, |s| {
        s.make_leader(1, CORE);
        s.kill(5);
        let client = s.client();
        let marks = |node| s.replica(node, CORE).map(|replica| replica.watermarks());
        let first_missing_index = marks(1).unwrap().last.next();
        while marks(1).unwrap().low_water <= first_missing_index {
            s.wait(client.core().put("filler", "x".repeat(2000))).unwrap();
        }
        s.start(5);
        s.wait_until(WAIT_TIMEOUT, "node 5 installs a snapshot", || {
            marks(5).is_some_and(|marks| marks.high_water >= first_missing_index)
        });
        s.wait(client.core().put("poison", "1")).unwrap();
        s.wait_until(WAIT_TIMEOUT, "node 4 halts", || halted_at(s, 4).is_some());
        s.wait_until(secs(4), "node 4 gets a snapshot", || halted_at(s, 4).is_none());
    });
}

/// Regression test: a peer whose disk had stalled reported that it was producing a snapshot, so the node waited for a
/// minute before it asked the other peer.
#[test]
fn halted_core_gets_a_snapshot_while_a_peers_disk_hangs() {
    for hung in [1, 2] {
        let configure = |profile: &mut Profile| {
            profile.failing_cores = vec![3];
            profile.state_machines = true;
        };
        scenario_with(configure, |s| {
            s.make_leader(hung, CORE);
            let client = s.client();
            s.wait(client.core().put("poison", "1")).unwrap();
            s.wait_until(WAIT_TIMEOUT, "node 3 halts", || halted_at(s, 3).is_some());
            s.world.hang_disk(hung, secs(60));
            s.wait_until(secs(10), "node 3 gets a snapshot", || halted_at(s, 3).is_none());
            s.world.resume_disk(hung);
        });
    }
}
