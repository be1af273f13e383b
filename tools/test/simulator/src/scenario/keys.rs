//! The key-value store of the consistent core: keys that several clients update concurrently without lost updates.

use super::*;
use crate::key_history::{KeyOutcome, KeyRequest};
use tidelog::internal::request::{InvalidReason, Request, Write};
use tidelog_metadata::Command;
use tidelog_net::client::coordination::Conflict;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::{LogOptions, Outcome};
use tidelog_net::reads::Target;
use tidelog_types::{AppendOptions, SessionKey};

/// Regression test: an application numbered partitions from 1, and so appended to the consistent core. One of its
/// records parsed as a command.
#[test]
fn clients_can_write_to_core_only_through_commands() {
    scenario_with(two_shards, |s| {
        let client = s.client();
        let rejection = |request| match s.wait(client.request(request)) {
            Err(Error::Rejected(error)) => error,
            other => panic!("{other:?}"),
        };
        let drain = Command::Drain { node: NodeId(1), drained: true }.encode();
        let missing_partition = PartitionId(2);
        let error = rejection(ClientRequest::append(missing_partition, drain.clone()));
        assert_eq!(error, RequestError::NoSuchPartition(missing_partition));
        let conditional = AppendOptions::new().expect(Offset(1));
        for request in [
            ClientRequest::append(CORE, drain.clone()),
            ClientRequest::append_with(CORE, conditional, drain),
            ClientRequest::open_session(CORE, SessionKey(7)),
            ClientRequest::command(&Command::NodeLeft(NodeId(1))),
            ClientRequest::new(Request::Write(Write::Command { command: "garbage".into() })),
        ] {
            // Shard 1 forwards requests for the core to shard 0.
            for port in [PORT, PORT + 1] {
                let target = Target::Address(s.world.address(s.leader(CORE), port).into());
                let error = rejection(request.clone().at(target));
                let is_invalid =
                    matches!(error, RequestError::Invalid { reason: InvalidReason::NotPermitted, .. });
                assert!(is_invalid, "{request:?}: {error:?}");
            }
        }
        let nodes = s.wait(client.core().nodes()).unwrap();
        assert!(
            nodes.iter().all(|node| !node.drained && !node.leaving),
            "no node is drained or leaving: {nodes:?}"
        );
    });
}

#[test]
fn unreplicated_cluster_has_consistent_core() {
    for nodes in [vec![1], vec![1, 2, 3]] {
        let configure = |profile: &mut Profile| (profile.nodes, profile.replication) = (nodes.clone(), 1);
        scenario_with(configure, |s| {
            let core = s.client().core();
            // A put returns the key's new version.
            assert_eq!(s.wait(core.put("a", "1")), Ok(1));
            s.nodes().into_iter().for_each(|node| s.crash(node));
            s.start_all();
            // Use a new client, because a put on a connection from before the crash would have an unknown outcome.
            let core = s.client().core();
            assert_eq!(s.wait(core.put("b", "2")), Ok(2));
            // Every node replicates the core's log, so that it knows which fencing tokens were granted.
            let has_map = |node| s.status(node).map_version.is_some();
            s.wait_until(WAIT_TIMEOUT, "every node has the map", || s.nodes().into_iter().all(has_map));
            if let Some(&to) = s.others(s.leader(P0)).first() {
                s.wait_until(WAIT_TIMEOUT, "the leader reports", || {
                    s.map_satisfies(|map| map.entries().all(|(_, entry)| entry.reported))
                });
                // A move to a node whose zone is not recorded yet is cancelled.
                s.wait_until(WAIT_TIMEOUT, "the node is recorded", || {
                    s.map_satisfies(|map| map.registry().get(NodeId(to)).is_some())
                });
                s.wait(core.move_replica(P0, NodeId(s.leader(P0)), NodeId(to))).unwrap();
                s.wait_for_moves();
                assert_eq!(s.leader(P0), to, "the only replica can move");
            }
        });
    }
}

#[test]
fn keys_survive_core_failover_and_cluster_restart() {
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
        let listed_keys = s.wait(core.list("")).unwrap();
        let listed_keys: Vec<_> =
            listed_keys.iter().map(|key| (&key.key[..], &key.value[..], key.version)).collect();
        assert_eq!(listed_keys, [(&b"jobs/limit"[..], &b"20"[..], 1), (b"jobs/owner", b"worker 7", 2)]);
    });
}

fn decode_u64(value: &[u8]) -> u64 {
    u64::from_le_bytes(value.try_into().expect("the value has eight bytes"))
}

/// Four clients increment one key by compare-and-set while the core's leader is killed. No two updates may replace the
/// same version.
#[test]
fn no_update_is_lost_when_core_leader_dies() {
    /// Returns the version that the update replaced, the new version, and the new value.
    async fn increment(client: &Client) -> Result<(u64, u64, u64), ()> {
        let current_entry = client.core().get("counter").await.unwrap().unwrap();
        let next = decode_u64(&current_entry.value) + 1;
        match client.core().put_if("counter", next.to_le_bytes(), current_entry.version).await {
            Ok(Ok(version)) => Ok((current_entry.version, version, next)),
            Ok(Err(_)) | Err(_) => Err(()),
        }
    }
    scenario(|s| {
        let core = s.client().core();
        s.wait(core.put("counter", 0u64.to_le_bytes())).unwrap();
        let writers = [3, 4, 5, 6].map(|pause| s.client().repeat(ms(pause), increment));
        writers.iter().for_each(|writer| s.wait_for_progress(writer, 3));
        s.kill(s.leader(CORE));
        writers.iter().for_each(|writer| s.wait_for_progress(writer, 3));

        let results: Vec<_> = writers.into_iter().flat_map(|writer| s.wait(writer.finish())).collect();
        assert!(results.iter().any(Result::is_err), "the clients conflicted at least once");
        let mut changes: Vec<_> = results.into_iter().flatten().collect();
        changes.sort_unstable_by_key(|(_, version, _)| *version);
        // An update with an unknown outcome may lie between two acknowledged updates.
        // Each change is (replaced version, new version, new value).
        let is_in_order = |earlier: &(u64, u64, u64), later: &(u64, u64, u64)| {
            earlier.1 <= later.0 && later.0 < later.1 && earlier.2 < later.2
        };
        assert!(changes.is_sorted_by(is_in_order), "{changes:?}");
        let final_value = decode_u64(&s.wait(core.get("counter")).unwrap().unwrap().value);
        assert!(final_value >= changes.len() as u64, "{final_value} after {} changes", changes.len());
    });
}

/// The core's leader loses contact with its followers and accepts a write. The client retries, and the retry is
/// rejected. The client used to report that nothing had changed.
#[test]
fn possibly_applied_write_is_not_reported_as_rejected() {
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

/// Four clients get, set and delete keys while leaders of the core are paused and killed. At the end, the
/// linearizability checker validates the responses.
#[test]
fn keys_are_linearizable_while_leaders_pause_and_die() {
    scenario(|s| {
        let workers = [1, 2, 3, 4].map(|worker: u64| {
            let testbed = s.testbed.clone();
            let mut number = worker << 32;
            s.client_with(s.options(&s.nodes()).timeout(secs(2))).repeat(ms(5), async move |client| {
                number += 1;
                run_key_operation(client, number, &testbed).await
            })
        });
        s.pause_and_kill_leaders(CORE, || workers.iter().for_each(|worker| s.wait_for_progress(worker, 4)));
    });
}

/// Performs one operation on the checker's current key, and records it in the history. `number` selects the operation,
/// and is also the value to write.
async fn run_key_operation(
    client: &Client,
    number: u64,
    testbed: &RefCell<Testbed>,
) -> Result<KeyOutcome, Error> {
    let (key, version) = testbed.borrow_mut().checkers.keys.key();
    let core = client.core();
    let name = format!("key {key}");
    let expected = if number.is_multiple_of(3) { 0 } else { version.unwrap_or(0) };
    let request = match number % 8 {
        0..=3 => KeyRequest::Get,
        4 => KeyRequest::Change { to: 0, expected: Some(expected) },
        _ => KeyRequest::Change { to: number, expected: Some(expected) },
    };
    let call = testbed.borrow_mut().checkers.keys.call(key, request);
    let conflict = |conflict: Conflict| KeyOutcome::Conflict(conflict.version);
    let result = match request {
        KeyRequest::Get => core.get(name).await.map(|found| {
            found.map_or(KeyOutcome::Found(0, 0), |found| {
                KeyOutcome::Found(self::decode_u64(&found.value), found.version)
            })
        }),
        KeyRequest::Change { to: 0, .. } => core
            .delete_if(name, expected)
            .await
            .map(|response| response.map_or_else(conflict, |_| KeyOutcome::Changed(None))),
        KeyRequest::Change { to, .. } => {
            let response = core.put_if(name, to.to_le_bytes(), expected).await;
            response
                .map(|response| response.map_or_else(conflict, |version| KeyOutcome::Changed(Some(version))))
        }
    };
    let outcome = match &result {
        Ok(outcome) => *outcome,
        Err(error) if error.outcome() == Outcome::NotDone => KeyOutcome::Failed,
        Err(_) => KeyOutcome::Unknown,
    };
    testbed.borrow_mut().checkers.keys.respond(call, outcome);
    result
}

/// Runs a command whose leader dies after sending the entry to its followers, so that the client gets no response.
/// `meanwhile` runs before the client notices.
fn run_with_lost_response<T: 'static>(
    s: &Scenario,
    client: &Client,
    command: impl Future<Output = T> + 'static,
    meanwhile: impl FnOnce(),
) -> T {
    s.wait_for_moves();
    // The core records the return of a node, and that entry must not be mistaken for the command.
    s.wait_for_convergence();
    let leader = s.leader(CORE);
    let last_index = |node| s.replica(node, CORE).map(|replica| replica.watermarks().last);
    let index_before = last_index(leader);
    let task = client.spawn(command);
    s.wait_until(WAIT_TIMEOUT, "a follower has the command", || {
        s.others(leader).into_iter().any(|node| last_index(node) > index_before)
    });
    s.pause(client.id());
    s.kill(leader);
    s.leader(CORE);
    meanwhile();
    s.resume(client.id());
    s.start(leader);
    s.wait(task)
}

/// Regression test: the client resent a command with an unknown outcome, and so overwrote another client's change.
#[test]
fn command_with_unknown_outcome_never_overwrites_later_one() {
    scenario(|s| {
        let first_client = s.client();
        let other_core = || s.client().core();
        let is_unknown = |result: Result<u64, Error>| matches!(result, Err(Error::Unknown { .. }));
        for change in [first_client.core().put("k", "early"), first_client.core().delete("k")] {
            let result = run_with_lost_response(s, &first_client, change, || {
                _ = s.wait(other_core().put("k", "late")).unwrap()
            });
            assert_eq!(s.wait(other_core().get("k")).unwrap().unwrap().value, b"late");
            assert!(is_unknown(result));
        }
        let result =
            run_with_lost_response(s, &first_client, first_client.core().set_balancing(false), || {
                _ = s.wait(other_core().set_balancing(true)).unwrap()
            });
        assert!(is_unknown(result) && s.wait(other_core().is_balancing()).unwrap());

        let cluster = first_client.handle.cluster();
        s.wait(cluster.create_log("wal", LogOptions::until_trimmed())).unwrap();
        s.run_for(secs(2));
        let limit = |bytes| LogChange::new().record_bytes_max(Some(bytes));
        let alter = async move { cluster.alter_log("wal", limit(1000)).await.map(|log| log.info().version) };
        let alter_again = || _ = s.wait(s.client().handle.cluster().alter_log("wal", limit(2000))).unwrap();
        assert!(is_unknown(run_with_lost_response(s, &first_client, alter, alter_again)));
    });
}
