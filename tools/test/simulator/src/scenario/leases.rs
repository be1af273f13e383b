//! Leases, fencing tokens and task groups, with clients that pause, die and restart, and a consistent core that loses
//! its leader. A task group divides numbered tasks among its members, each of which holds a lease.

use super::*;
use tidelog_metadata::Command;
use tidelog_net::client::coordination::{Claim, HeldTask, TaskEvent, WatchError};
use tidelog_net::client::errors::BusyReason;
use tidelog_net::client::writes::{AppendOptions, Sequence, SessionKey, SessionRef};
use tidelog_net::client::{ConsistencyLevel, Fence};
use tidelog_net::reads::Target;

const HOUR: Duration = secs(3600);

/// Appends a record with a fencing token.
fn append(s: &Scenario, client: &Client, partition: PartitionId, fence: Fence) -> Result<(), Error> {
    s.wait(client.append_with(partition, AppendOptions::new().fence(fence), "")).map(drop)
}

/// The rejection that an append gets once a later lease holder has appended with the token of `later`.
fn fenced_by(later_fence: Fence) -> Result<(), Error> {
    Err(Error::Rejected(RequestError::TokenTooOld { newest: later_fence.token }))
}

/// Regression test: a revoked lease holder could trim the log that it had sealed, because its successor could not
/// append to fence it.
#[test]
fn superseded_holder_cannot_trim_sealed_log() {
    scenario(|s| {
        // `client` holds the lease first, and seals the log. Its successor never appends.
        let client = s.client();
        let successor_client = s.client();
        let lease = s.wait(client.core().lease("disk", HOUR)).unwrap().unwrap();
        append(s, &client, P0, lease.fence()).unwrap();
        // Tell the checkers to expect a seal.
        s.testbed
            .borrow_mut()
            .checkers
            .commits_mut()
            .ledger(P0.0)
            .announce(None, tidelog::writes::Authority::Force);
        let end = s.wait(client.partition(P0).seal_with(lease.fence())).unwrap().end;
        s.wait(successor_client.core().revoke(lease.token())).unwrap();
        let successor = s.wait(successor_client.core().lease("disk", HOUR)).unwrap().unwrap();
        s.run_for(secs(1));
        let trimmed = s.wait(client.partition(P0).trim_with(lease.fence(), end));
        assert_eq!(trimmed.map(drop), fenced_by(successor.fence()));
    });
}

/// A task group member that gets no response from any node loses its tasks when its lease expires, not when a query
/// fails.
#[test]
fn disconnected_member_loses_tasks_when_lease_expires() {
    scenario(|s| {
        let core = s.client().core();
        // The group has one task, and the member's lease lasts one second.
        let mut member = s.wait(core.join("jobs", 1, secs(1))).unwrap();
        assert!(matches!(s.wait(member.next_event()), Ok(TaskEvent::Assigned(_))));
        s.kill_all();
        assert_eq!(s.wait_within(secs(1), member.next_event()), Ok(TaskEvent::Ended));
        assert_eq!(member.tasks().count(), 0);
    });
}

#[test]
fn member_learns_of_revoked_lease_immediately() {
    scenario(|s| {
        let mut member = s.wait(s.client().core().join("jobs", 1, HOUR)).unwrap();
        assert!(matches!(s.wait(member.next_event()), Ok(TaskEvent::Assigned(_))));
        s.wait(s.client().core().revoke(member.token())).unwrap();
        assert_eq!(s.wait_within(ms(100), member.next_event()), Ok(TaskEvent::Ended));
    });
}

/// All nodes are down for longer than the timeout of a single request. Task group members, watches and clients that
/// wait for a lease used to give up in that case.
#[test]
fn waiting_clients_resume_after_cluster_outage() {
    scenario(|s| {
        let client = s.client();
        let core = client.core();
        let fence = s.wait(core.grant("printer", "a", HOUR)).unwrap().unwrap();
        let waiter = client.spawn(core.lease_when_free("printer", HOUR));
        let mut member = s.wait(core.join("jobs", 1, secs(90))).unwrap();
        assert!(matches!(s.wait(member.next_event()), Ok(TaskEvent::Assigned(_))));
        let token = member.token();
        let event = client.spawn(async move { member.next_event().await });
        let mut watch = core.watch("", 1);
        let changes = client.repeat(Duration::ZERO, async move |_| watch.next().await);
        s.wait(core.put("a", "1")).unwrap();
        s.wait_until(secs(1), "the watch receives the change", || changes.successes() == 1);
        assert_eq!(changes.take().remove(0).unwrap().key, b"a");

        s.kill_all();
        s.assert_throughout(secs(25), "the clients keep waiting", || !waiter.is_done() && !event.is_done());
        let failures = changes.take();
        assert!(!failures.is_empty(), "the nodes were offline for longer than the request timeout");
        for failure in failures {
            assert!(
                matches!(&failure, Err(WatchError::Failed(error)) if error.is_transient()),
                "{failure:?}"
            );
        }

        s.start_all();
        s.leader(CORE);
        s.wait(core.put("b", "2")).unwrap();
        s.wait_until(secs(5), "the watch receives the change", || changes.successes() == 2);
        assert_eq!(changes.take().remove(0).unwrap().key, b"b");
        assert!(!waiter.is_done(), "the resource is still held");
        s.wait(core.revoke(fence.token)).unwrap();
        assert!(s.wait(waiter).unwrap().token() > fence.token);
        assert_eq!(s.wait(core.group("jobs")).unwrap().unwrap().tasks[0].lease, token);
        assert!(!event.is_done(), "the member still has its task");
    });
}

/// Five leases expire at once, each with the maximum number of keys. A watch receives every deletion.
#[test]
fn watch_reports_all_keys_deleted_by_lease_expiry() {
    scenario(|s| {
        let client = s.client();
        let core = client.core();
        let grant = |number| s.wait(core.grant(format!("r{number}"), "a", secs(2))).unwrap().unwrap().token;
        let leases: Vec<u64> = (0..5).map(grant).collect();
        for &lease in &leases {
            let put = |key| {
                let key = format!("{lease}/{key}").into();
                let put = Command::Put { key, value: Vec::new(), expected: None, lease };
                client.handle.request(ClientRequest::command(&put))
            };
            for put in (0..1024).map(put).collect::<Vec<_>>() {
                s.wait(put).unwrap();
            }
            // Keep all five leases alive while the keys are written. `renew` returns the leases that have ended.
            assert_eq!(s.wait(core.renew(leases.clone())), Ok(Vec::new()));
        }
        let mut watch = core.watch("", 1);
        let mut deleted_keys = BTreeSet::new();
        while deleted_keys.len() < 5 * 1024 {
            let change = s.wait(watch.next()).unwrap();
            assert!(change.value.is_some() || deleted_keys.insert(change.key), "a key is deleted once");
        }
    });
}

#[test]
fn expired_lease_holder_is_fenced() {
    scenario(|s| {
        let client = s.client();
        let core = client.core();
        let grant = |holder, ttl| s.wait(core.grant("printer", holder, ttl)).unwrap();
        let first_fence = grant("a", HOUR).unwrap();
        assert_eq!(grant("b", secs(1)).unwrap_err().holder, "a");
        append(s, &client, P0, first_fence).unwrap();
        assert_eq!(s.wait(core.put_leased("printers/a", "ready", first_fence.token)), Ok(1));

        // The holder shortens its lease and does not renew it. The next client gets the resource, and the leased key is
        // deleted.
        let shortened_at = s.now();
        assert_eq!(grant("a", secs(2)), Ok(first_fence));
        s.wait_within(secs(3), core.wait_until_free("printer")).unwrap();
        assert!(s.now() >= shortened_at + secs(2), "the lease lasts for its full duration");
        let second_fence = grant("b", HOUR).unwrap();
        assert!(second_fence.token > first_fence.token);
        assert_eq!(s.wait(core.list("")), Ok(Vec::new()));
        // `renew` returns the tokens of the leases that have already ended.
        assert_eq!(s.wait(core.renew([first_fence.token])), Ok(vec![first_fence.token]));

        append(s, &client, P0, second_fence).unwrap();
        assert_eq!(append(s, &client, P0, first_fence), fenced_by(second_fence));
        // A token that was never granted does not fence the holder.
        let forged = append(s, &client, P0, Fence { token: u64::MAX, ..second_fence });
        assert!(matches!(forged, Err(Error::Busy { reason: BusyReason::NotGranted, .. })), "{forged:?}");
        append(s, &client, P0, second_fence).unwrap();
        assert_eq!(s.wait(core.resource("scanner")), Ok(None));

        // The next leader of the core knows the lease.
        s.kill(s.leader(CORE));
        let listed = s.wait(core.leases()).unwrap();
        let listed: Vec<_> = listed.into_iter().map(|lease| (lease.lease, lease.claim)).collect();
        assert_eq!(listed, [(second_fence.token, Claim::Resource("printer".into()))]);
        s.wait(core.revoke(second_fence.token)).unwrap();
        assert_eq!(s.wait(core.leases()), Ok(Vec::new()));
    });
}

fn five_nodes(profile: &mut Profile) {
    (profile.nodes, profile.partitions) = ((1..=5).collect(), 8);
}

/// The core has no majority, but a partition still enforces the fencing tokens that it knows.
#[test]
fn fencing_works_while_core_is_unavailable() {
    scenario_with(five_nodes, |s| {
        let has_replica =
            |node, partition| s.status(node).partitions.iter().any(|p| p.partition.0 == partition);
        // Pick a partition that keeps its majority when only nodes 4 and 5 are left.
        let partition = PartitionId((0..8).find(|p| has_replica(4, *p) && has_replica(5, *p)).unwrap());
        let client = s.client();
        let core = client.core();
        let first_fence = s.wait(core.grant("printer", "a", secs(1))).unwrap().unwrap();
        append(s, &client, partition, first_fence).unwrap();
        s.wait(core.wait_until_free("printer")).unwrap();
        let second_fence = s.wait(core.grant("printer", "b", HOUR)).unwrap().unwrap();
        append(s, &client, partition, second_fence).unwrap();

        (1..=3).for_each(|node| s.kill(node));
        let client = s.client_of(&[4, 5]);
        assert_eq!(s.wait(client.core().resource("printer")), Ok(Some(second_fence.resource)));
        assert_eq!(append(s, &client, partition, second_fence), Ok(()));
        assert_eq!(append(s, &client, partition, first_fence), fenced_by(second_fence));
        assert!(s.wait(client.core().put("a", "1")).is_err(), "the core has no majority");
    });
}

/// A node with an empty disk that is not admitted yet knows nothing of the core, so clients must try other nodes.
#[test]
fn clients_reach_core_past_node_awaiting_admission() {
    scenario_with(five_nodes, |s| {
        s.wipe(1);
        s.start(1);
        s.leader(CORE);
        for _ in 0..5 {
            s.wait(s.client_of(&[1, 4, 5]).core().put("a", "1")).unwrap();
        }
    });
}

/// Some of the nodes have no replica of the first partition.
#[test]
fn every_node_routes_key_to_same_partition() {
    scenario_with(five_nodes, |s| {
        let partition_via = |node| {
            let log = s.wait(s.client_of(&[node]).handle.cluster().open_log("default")).unwrap();
            log.partition_for("a key").id()
        };
        let first = partition_via(1);
        assert_eq!([2, 3, 4, 5].map(partition_via), [first; 4]);
    });
}

/// The client library renews leases across a failover. When it gets no responses, its own clock determines when a lease
/// has expired.
#[test]
fn leases_are_renewed_until_no_node_responds() {
    scenario(|s| {
        let core = s.client().core();
        let ttl = secs(4);
        let lease = |name: &str| s.wait(core.lease(name, ttl)).unwrap();
        let leases: Vec<_> = (0..20).map(|number| lease(&format!("r{number}")).unwrap()).collect();
        assert_eq!(lease("r7").unwrap_err().holder.len(), 33, "the holder has a random name");
        let all_held = || leases.iter().all(|lease| !lease.remaining().is_zero());
        s.assert_throughout(ttl / 2, "the leases are held", all_held);
        s.kill(s.leader(CORE));
        s.assert_throughout(2 * ttl, "the leases are held", all_held);
        assert_eq!(s.wait(core.leases()).unwrap().len(), 20);

        s.kill_all();
        s.wait_within(ttl, leases[0].ended()).unwrap();
        assert!(leases[0].remaining().is_zero());
    });
}

/// Regression test: if the core's leader restarted at intervals shorter than the lease duration, an abandoned lease
/// never expired.
#[test]
fn leader_changes_do_not_keep_lease_alive() {
    scenario(|s| {
        let core = s.client().core();
        let ttl = secs(10);
        let renewed_lease = s.wait(core.lease("kept", ttl)).unwrap().unwrap();
        let started_at = s.now();
        s.wait(core.grant("job", "dead", ttl)).unwrap().unwrap();
        while s.wait(core.leases()).unwrap().len() == 2 {
            assert!(s.now() - started_at < 2 * ttl, "the lease of the dead holder has not expired");
            s.run_for(ms(2500));
            let leader = s.leader(CORE);
            s.stop(leader);
            s.start(leader);
        }
        assert!(s.now() - started_at >= ttl, "the lease lasts for its full duration");
        assert_eq!(s.wait(core.renew([renewed_lease.token()])), Ok(Vec::new()));
    });
}

/// Each lease is the only one that its client holds.
#[test]
fn released_or_dropped_lease_is_free_immediately() {
    scenario(|s| {
        let holder = s.client().core();
        let other = s.client().core();
        let acquire = || s.wait(holder.lease("printer", HOUR)).unwrap().unwrap();
        s.wait(acquire().release()).unwrap();
        drop(acquire());
        s.wait_within(ms(100), other.wait_until_free("printer")).unwrap();
        s.wait(other.lease("printer", HOUR)).unwrap().unwrap();
    });
}

#[test]
fn watch_continues_when_core_leader_dies() {
    scenario(|s| {
        let core = s.client().core();
        let watcher = s.client();
        let mut watch = watcher.core().watch("a/", 1);
        let changes = watcher.repeat(Duration::ZERO, async move |_| watch.next().await);
        for number in 0..40u8 {
            // The put that is sent to the dead leader may have an unknown outcome.
            assert!(s.wait(core.put("b/other", [number])).is_ok() || number == 21);
            s.wait(core.put("a/1", [number])).unwrap();
            if number == 20 {
                s.kill(s.leader(CORE));
            }
        }
        s.run_for(secs(1));
        let seen_changes: Vec<_> = changes.take().into_iter().map(Result::unwrap).collect();
        assert!(seen_changes.is_sorted_by(|a, b| a.version < b.version), "{seen_changes:?}");
        let values: Vec<u8> = seen_changes.into_iter().map(|change| change.value.unwrap()[0]).collect();
        assert_eq!(values, Vec::from_iter(0..40));
    });
}

/// Regression test: the node that served a watch was isolated from the others, and the watch waited there for 16
/// seconds.
#[test]
fn watch_fails_over_from_isolated_node() {
    scenario(|s| {
        let isolated = s.leader(CORE);
        let core = s.client_of(&s.others(isolated)).core();
        let watcher = s.client();
        let mut watch = watcher.core().watch("", 1);
        let changes = watcher.repeat(Duration::ZERO, async move |_| watch.next().await);
        // This put redirects the watcher's client to the leader.
        s.wait(watcher.core().put("a", "1")).unwrap();
        s.run_for(ms(1100));
        s.isolate(isolated);
        let started_at = s.now();
        s.leader(CORE);
        s.wait(core.put("b", "2")).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the watch receives the change", || changes.successes() == 2);
        assert!(s.now() - started_at < secs(3), "{:?}", s.now() - started_at);
    });
}

/// The number of parts of the job that the workers share. Each part is one task of a task group.
const PARTS: u32 = 12;

/// Returns the sorted numbers of the parts of the job whose results are in the log.
async fn completed_parts(client: &Client) -> Vec<u32> {
    let read = client.read(P0, Offset::ZERO, ConsistencyLevel::Linearizable, Target::Leader).await.unwrap();
    assert!(read.next.offset == read.bounds.end, "one response contains the entire log");
    let mut parts: Vec<u32> =
        read.records.iter().filter_map(|record| client::text(record).parse().ok()).collect();
    parts.sort_unstable();
    parts
}

/// A worker that follows the protocol of `net/server/examples/worker_pool`. When it is assigned a part, it first
/// appends "begins", which fences the part's previous worker. Then it does the work, unless the log already has the
/// result. `busy` is set while it works on a part.
async fn run_worker(client: Client, busy: Rc<Cell<bool>>) {
    let session = client.partition(P0).open_session(SessionKey(client.id().into())).await.unwrap();
    // The session deduplicates appends that the client retries.
    let mut sequence = 1;
    // Returns false if the part has since been assigned to another worker.
    let mut append = async |task: HeldTask, text: &str| {
        let session_ref = SessionRef { session, sequence: Sequence(sequence) };
        match client.append_with(P0, AppendOptions::new().fence(task.fence).session(session_ref), text).await
        {
            Ok(_) => sequence += 1,
            Err(Error::Rejected(RequestError::TokenTooOld { .. })) => return false,
            Err(error) => panic!("{error}"),
        }
        true
    };
    loop {
        let mut membership = client.core().join("job", PARTS, secs(1)).await.unwrap();
        loop {
            match membership.next_event().await.unwrap() {
                TaskEvent::Assigned(task) => {
                    if append(task, "begins").await && !completed_parts(&client).await.contains(&task.number)
                    {
                        busy.set(true);
                        client.sleep(ms(60)).await;
                        busy.set(false);
                        append(task, &task.number.to_string()).await;
                    }
                }
                TaskEvent::ReleaseRequested(task) => membership.release_task(task).await.unwrap(),
                _ => break,
            }
            if completed_parts(&client).await.len() >= PARTS as usize {
                return membership.leave().await.unwrap();
            }
        }
    }
}

/// A worker pauses in the middle of a part, for longer than its lease. Then another worker or the leader of the core
/// dies.
#[test]
fn each_part_of_job_is_completed_exactly_once() {
    for kill_worker in [true, false] {
        scenario(|s| {
            let start_worker = || {
                let client = s.client_with(s.options(&s.nodes()).timeout(WAIT_TIMEOUT));
                let busy = Rc::default();
                (client.id(), client.spawn(run_worker(client.clone(), Rc::clone(&busy))), busy)
            };
            let (paused_id, paused_worker, busy) = start_worker();
            let mut other_workers = vec![start_worker(), start_worker()];
            s.wait_until(WAIT_TIMEOUT, "the first worker begins a part", || busy.get());
            s.pause(paused_id);
            s.wait_until(WAIT_TIMEOUT, "the second worker begins a part", || {
                let (_, _, is_second_busy) = &other_workers[0];
                is_second_busy.get()
            });
            if kill_worker {
                s.kill(other_workers.remove(0).0);
                other_workers.push(start_worker());
            } else {
                let leader = s.leader(CORE);
                s.kill(leader);
                s.start(leader);
            }
            other_workers.into_iter().for_each(|(_, worker, _)| s.wait(worker));
            let reader = s.client();
            let all_parts = Vec::from_iter(0..PARTS);
            assert_eq!(s.wait(completed_parts(&reader)), all_parts);
            s.resume(paused_id);
            s.wait(paused_worker);
            assert_eq!(
                s.wait(completed_parts(&reader)),
                all_parts,
                "the worker that was paused changes nothing"
            );
        });
    }
}
