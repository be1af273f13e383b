//! The key space: values that several programs change without losing each other's changes.

use super::*;
use crate::key_history::{KeyOutcome, KeyRequest};
use tidelog::internal::request::{InvalidReason, Request, Write};
use tidelog_metadata::Command;
use tidelog_net::client::coordination::Conflict;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::{LogOptions, Outcome};
use tidelog_net::reads::Target;
use tidelog_types::{AppendOptions, SessionKey};

/// Regression: a program counted partitions from 1, and so appended to the core. One of its records parsed as a
/// command.
#[test]
fn clients_write_to_the_core_by_its_commands_only() {
    scenario_with(two_shards, |s| {
        let client = s.client();
        let refusal = |request| match s.wait(client.request(request)) {
            Err(Error::Refused(error)) => error,
            other => panic!("{other:?}"),
        };
        let drain = Command::Drain { node: NodeId(1), drained: true }.encode();
        let behind = PartitionId(2);
        let refused = refusal(ClientRequest::append(behind, drain.clone()));
        assert_eq!(refused, RequestError::NoSuchPartition(behind));
        let conditional = AppendOptions::new().expect(Offset(1));
        for request in [
            ClientRequest::append(CORE, drain.clone()),
            ClientRequest::append_with(CORE, conditional, drain),
            ClientRequest::open_session(CORE, SessionKey(7)),
            ClientRequest::command(&Command::Left(NodeId(1))),
            ClientRequest::new(Request::Write(Write::Command { command: "garbage".into() })),
        ] {
            // Shard 1 forwards requests for the core to shard 0.
            for port in [PORT, PORT + 1] {
                let at = Target::Address(s.world.address(s.leader(CORE), port).into());
                let refused = refusal(request.clone().at(at));
                let is_invalid =
                    matches!(refused, RequestError::Invalid { reason: InvalidReason::NotPermitted, .. });
                assert!(is_invalid, "{request:?}: {refused:?}");
            }
        }
        let nodes = s.wait(client.core().nodes()).unwrap();
        assert!(nodes.iter().all(|node| !node.drained && !node.leaves), "no node has a mark: {nodes:?}");
    });
}

#[test]
fn a_cluster_without_replication_has_a_core() {
    for nodes in [vec![1], vec![1, 2, 3]] {
        let shape = |profile: &mut Profile| (profile.nodes, profile.replication) = (nodes.clone(), 1);
        scenario_with(shape, |s| {
            let core = s.client().core();
            assert_eq!(s.wait(core.put("a", "1")), Ok(1));
            s.nodes().into_iter().for_each(|node| s.crash(node));
            s.start_all();
            // A put on a connection from before the crash would be unknown.
            let core = s.client().core();
            assert_eq!(s.wait(core.put("b", "2")), Ok(2));
            // Every node learns the core's log, so that it knows which tokens were granted.
            let has_map = |node| s.status(node).map_version.is_some();
            s.until(PATIENCE, "every node to have the map", || s.nodes().into_iter().all(has_map));
            if let Some(&to) = s.others(s.leader(P0)).first() {
                s.until(PATIENCE, "the leader reports", || {
                    s.map(|map| map.all().all(|(_, held)| held.reported))
                });
                // A move to a node whose zone is not recorded yet is cancelled.
                s.until(PATIENCE, "the node is recorded", || {
                    s.map(|map| map.register().get(NodeId(to)).is_some())
                });
                s.wait(core.move_replica(P0, NodeId(s.leader(P0)), NodeId(to))).unwrap();
                s.rest();
                assert_eq!(s.leader(P0), to, "an only replica can move");
            }
        });
    }
}

#[test]
fn keys_outlive_the_leader_of_the_core_and_a_restart_of_all_nodes() {
    scenario(|s| {
        let core = s.client().core();
        assert_eq!(s.wait(core.put("jobs/limit", "20")), Ok(1));
        assert_eq!(s.wait(core.put_if("jobs/owner", "worker 7", 0)), Ok(Ok(2)));
        assert_eq!(s.wait(core.put("other", "a")), Ok(3));
        s.kill(s.leader(CORE));
        s.leader(CORE);
        assert_eq!(s.wait(core.delete("other")), Ok(4));
        s.nodes().into_iter().for_each(|node| s.crash(node));
        s.start_all();
        let listed = s.wait(core.list("")).unwrap();
        let listed: Vec<_> = listed.iter().map(|key| (&key.key[..], &key.value[..], key.version)).collect();
        assert_eq!(listed, [(&b"jobs/limit"[..], &b"20"[..], 1), (b"jobs/owner", b"worker 7", 2)]);
    });
}

fn number(value: &[u8]) -> u64 {
    u64::from_le_bytes(value.try_into().expect("a number"))
}

/// Four programs increment one key by compare-and-set while the core's leader is killed. No version is followed by two
/// changes.
#[test]
fn no_change_of_a_key_is_lost_when_the_leader_of_the_core_dies() {
    /// Returns the version that the change replaced, its own version, and its value.
    async fn count(client: &Client) -> Result<(u64, u64, u64), ()> {
        let before = client.core().get("counter").await.unwrap().unwrap();
        let next = number(&before.value) + 1;
        match client.core().put_if("counter", next.to_le_bytes(), before.version).await {
            Ok(Ok(version)) => Ok((before.version, version, next)),
            Ok(Err(_)) | Err(_) => Err(()),
        }
    }
    scenario(|s| {
        let core = s.client().core();
        s.wait(core.put("counter", 0u64.to_le_bytes())).unwrap();
        let writers = [3, 4, 5, 6].map(|pause| s.client().repeat(ms(pause), count));
        writers.iter().for_each(|writer| s.progress(writer, 3));
        s.kill(s.leader(CORE));
        writers.iter().for_each(|writer| s.progress(writer, 3));

        let results: Vec<_> = writers.into_iter().flat_map(|writer| s.wait(writer.finish())).collect();
        assert!(results.iter().any(Result::is_err), "the programs got in each other's way");
        let mut changes: Vec<_> = results.into_iter().flatten().collect();
        changes.sort_unstable_by_key(|(_, version, _)| *version);
        // A change of unknown outcome may lie between two that were acknowledged.
        let follows = |a: &(u64, u64, u64), b: &(u64, u64, u64)| a.1 <= b.0 && b.0 < b.1 && a.2 < b.2;
        assert!(changes.is_sorted_by(follows), "{changes:?}");
        let last = number(&s.wait(core.get("counter")).unwrap().unwrap().value);
        assert!(last >= changes.len() as u64, "{last} after {} changes", changes.len());
    });
}

/// The core's leader is cut off and accepts a change. The client retries and is refused. It used to report that nothing
/// was changed.
#[test]
fn a_change_that_may_have_been_made_is_not_called_refused() {
    scenario(|s| {
        let leader = s.leader(CORE);
        let core = s.client_of(&[leader]).core();
        s.wait(core.put("a", "1")).unwrap();
        s.others(leader).into_iter().for_each(|node| s.pause(node));
        let error = s.wait(core.put("a", "2")).unwrap_err();
        assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
        s.others(leader).into_iter().for_each(|node| s.resume(node));
        s.leader(CORE);
    });
}

/// Four programs get, set and delete keys while leaders of the core pause and die. The linearizability checker judges
/// their answers at the end.
#[test]
fn the_key_space_is_linearizable_while_leaders_stop_and_die() {
    scenario(|s| {
        let programs = [1, 2, 3, 4].map(|program: u64| {
            let (run, mut number) = (s.run.clone(), program << 32);
            s.client_with(s.options(&s.nodes()).timeout(secs(2))).repeat(ms(5), async move |client| {
                number += 1;
                operate(client, number, &run).await
            })
        });
        s.pause_and_kill_leaders(CORE, || programs.iter().for_each(|program| s.progress(program, 4)));
    });
}

/// One operation on the key that is in use. `number` selects the operation, and is the value of a change.
async fn operate(client: &Client, number: u64, run: &RefCell<Run>) -> Result<KeyOutcome, Error> {
    let (key, version) = run.borrow_mut().checkers.keys.key();
    let (core, name) = (client.core(), format!("key {key}"));
    let expected = if number.is_multiple_of(3) { 0 } else { version.unwrap_or(0) };
    let asked = match number % 8 {
        0..=3 => KeyRequest::Get,
        4 => KeyRequest::Change { to: 0, expected: Some(expected) },
        _ => KeyRequest::Change { to: number, expected: Some(expected) },
    };
    let call = run.borrow_mut().checkers.keys.call(key, asked);
    let conflict = |conflict: Conflict| KeyOutcome::Conflict(conflict.version);
    let result = match asked {
        KeyRequest::Get => core.get(name).await.map(|found| {
            found.map_or(KeyOutcome::Found(0, 0), |found| {
                KeyOutcome::Found(self::number(&found.value), found.version)
            })
        }),
        KeyRequest::Change { to: 0, .. } => core
            .delete_if(name, expected)
            .await
            .map(|done| done.map_or_else(conflict, |_| KeyOutcome::Changed(None))),
        KeyRequest::Change { to, .. } => {
            let done = core.put_if(name, to.to_le_bytes(), expected).await;
            done.map(|done| done.map_or_else(conflict, |version| KeyOutcome::Changed(Some(version))))
        }
    };
    let told = match &result {
        Ok(told) => *told,
        Err(error) if error.outcome() == Outcome::NotDone => KeyOutcome::Failed,
        Err(_) => KeyOutcome::Unknown,
    };
    run.borrow_mut().checkers.keys.answer(call, told);
    result
}

/// Runs a command whose leader dies after it has sent the entry to its followers. `later` runs before the client notices.
fn unanswered<T: 'static>(
    s: &Scenario,
    client: &Client,
    command: impl Future<Output = T> + 'static,
    later: impl FnOnce(),
) -> T {
    s.rest();
    let leader = s.leader(CORE);
    let last = |node| s.replica(node, CORE).map(|replica| replica.marks().last);
    let (before, task) = (last(leader), client.spawn(command));
    s.until(PATIENCE, "a follower has the command", || {
        s.others(leader).into_iter().any(|node| last(node) > before)
    });
    s.pause(client.id());
    s.kill(leader);
    s.leader(CORE);
    later();
    s.resume(client.id());
    s.start(leader);
    s.wait(task)
}

/// Regression: the client sent such a command again, and so undid the change of another client.
#[test]
fn a_command_with_an_unknown_outcome_is_not_made_again_over_a_later_one() {
    scenario(|s| {
        let (first, other) = (s.client(), || s.client().core());
        let is_unknown = |result: Result<u64, Error>| matches!(result, Err(Error::Unknown { .. }));
        for change in [first.core().put("k", "early"), first.core().delete("k")] {
            let result = unanswered(s, &first, change, || _ = s.wait(other().put("k", "late")).unwrap());
            assert_eq!(s.wait(other().get("k")).unwrap().unwrap().value, b"late");
            assert!(is_unknown(result));
        }
        let result = unanswered(s, &first, first.core().set_balancing(false), || {
            _ = s.wait(other().set_balancing(true)).unwrap()
        });
        assert!(is_unknown(result) && s.wait(other().is_balancing()).unwrap());

        let cluster = first.handle.cluster();
        s.wait(cluster.create_log("wal", LogOptions::until_trimmed())).unwrap();
        s.pass(secs(2));
        let limit = |bytes| LogChange::new().record_bytes_max(Some(bytes));
        let alter = async move { cluster.alter_log("wal", limit(1000)).await.map(|log| log.info().version) };
        let later = || _ = s.wait(s.client().handle.cluster().alter_log("wal", limit(2000))).unwrap();
        assert!(is_unknown(unanswered(s, &first, alter, later)));
    });
}
