//! Leases, fences and tasks: programs that pause, die and restart, and a core that loses its leader.

use super::*;
use tidelog_metadata::Command;
use tidelog_net::client::coordination::{Claim, HeldTask, TaskEvent, WatchError};
use tidelog_net::client::errors::BusyReason;
use tidelog_net::client::writes::{AppendOptions, Sequence, SessionKey, SessionRef};
use tidelog_net::client::{Fence, Level};
use tidelog_net::reads::Target;

const HOUR: Duration = secs(3600);

/// Appends a record under a fence.
fn append(s: &Scenario, client: &Client, partition: PartitionId, fence: Fence) -> Result<(), Error> {
    s.wait(client.append_with(partition, AppendOptions::new().fence(fence), "")).map(drop)
}

/// The refusal of an append when a later holder has appended.
fn overtaken_by(later: Fence) -> Result<(), Error> {
    Err(Error::Refused(RequestError::TokenTooOld { newest: later.token }))
}

/// Regression: a revoked holder emptied the log that it had sealed, because its successor could not append.
#[test]
fn a_holder_with_a_successor_does_not_trim_a_sealed_log() {
    scenario(|s| {
        let (client, next) = (s.client(), s.client());
        let lease = s.wait(client.core().lease("disk", HOUR)).unwrap().unwrap();
        append(s, &client, P0, lease.fence()).unwrap();
        s.run
            .borrow_mut()
            .checkers
            .commits_mut()
            .ledger(P0.0)
            .announce(None, tidelog::writes::Authority::Force);
        let end = s.wait(client.partition(P0).seal_with(lease.fence())).unwrap().end;
        s.wait(next.core().revoke(lease.token())).unwrap();
        let successor = s.wait(next.core().lease("disk", HOUR)).unwrap().unwrap();
        s.pass(secs(1));
        let trimmed = s.wait(client.partition(P0).trim_with(lease.fence(), end));
        assert_eq!(trimmed.map(drop), overtaken_by(successor.fence()));
    });
}

/// A member that no node answers loses its tasks when its lease ends, and not when a query fails.
#[test]
fn a_member_that_hears_nothing_holds_nothing() {
    scenario(|s| {
        let core = s.client().core();
        let mut member = s.wait(core.join("jobs", 1, secs(1))).unwrap();
        assert!(matches!(s.wait(member.next_event()), Ok(TaskEvent::Got(_))));
        s.kill_all();
        assert_eq!(s.wait_within(secs(1), member.next_event()), Ok(TaskEvent::Ended));
        assert_eq!(member.tasks().count(), 0);
    });
}

#[test]
fn a_member_hears_at_once_that_its_lease_is_revoked() {
    scenario(|s| {
        let mut member = s.wait(s.client().core().join("jobs", 1, HOUR)).unwrap();
        assert!(matches!(s.wait(member.next_event()), Ok(TaskEvent::Got(_))));
        s.wait(s.client().core().revoke(member.token())).unwrap();
        assert_eq!(s.wait_within(ms(100), member.next_event()), Ok(TaskEvent::Ended));
    });
}

/// All nodes are down for longer than any single request waits. Members of groups, watches and programs that wait for a
/// lease used to end then.
#[test]
fn waiting_programs_go_on_when_the_nodes_are_back() {
    scenario(|s| {
        let client = s.client();
        let core = client.core();
        let held = s.wait(core.grant("printer", "a", HOUR)).unwrap().unwrap();
        let waiter = client.spawn(core.lease_when_free("printer", HOUR));
        let mut member = s.wait(core.join("jobs", 1, secs(90))).unwrap();
        assert!(matches!(s.wait(member.next_event()), Ok(TaskEvent::Got(_))));
        let token = member.token();
        let event = client.spawn(async move { member.next_event().await });
        let mut watch = core.watch("", 1);
        let changes = client.repeat(Duration::ZERO, async move |_| watch.next().await);
        s.wait(core.put("a", "1")).unwrap();
        s.until(secs(1), "the watch hears of the change", || changes.successes() == 1);
        assert_eq!(changes.take().remove(0).unwrap().key, b"a");

        s.kill_all();
        s.throughout(secs(25), "the programs wait", || !waiter.is_done() && !event.is_done());
        let failures = changes.take();
        assert!(!failures.is_empty(), "the nodes were away for longer than a request waits");
        for failure in failures {
            assert!(
                matches!(&failure, Err(WatchError::Failed(error)) if error.is_transient()),
                "{failure:?}"
            );
        }

        s.start_all();
        s.leader(CORE);
        s.wait(core.put("b", "2")).unwrap();
        s.until(secs(5), "the watch hears of the change", || changes.successes() == 2);
        assert_eq!(changes.take().remove(0).unwrap().key, b"b");
        assert!(!waiter.is_done(), "the resource is still held");
        s.wait(core.revoke(held.token)).unwrap();
        assert!(s.wait(waiter).unwrap().token() > held.token);
        assert_eq!(s.wait(core.group("jobs")).unwrap().unwrap().tasks[0].lease, token);
        assert!(!event.is_done(), "the member still has its task");
    });
}

/// Five leases end at once, with as many keys as they may have. A watch hears of each deletion.
#[test]
fn a_watch_hears_of_everything_that_ends_with_leases() {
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
            assert_eq!(s.wait(core.keep(leases.clone())), Ok(Vec::new()));
        }
        let (mut watch, mut deleted) = (core.watch("", 1), BTreeSet::new());
        while deleted.len() < 5 * 1024 {
            let change = s.wait(watch.next()).unwrap();
            assert!(change.value.is_some() || deleted.insert(change.key), "a key is deleted once");
        }
    });
}

#[test]
fn a_late_holder_changes_nothing() {
    scenario(|s| {
        let client = s.client();
        let core = client.core();
        let grant = |holder, time| s.wait(core.grant("printer", holder, time)).unwrap();
        let first = grant("a", HOUR).unwrap();
        assert_eq!(grant("b", secs(1)).unwrap_err().holder, "a");
        append(s, &client, P0, first).unwrap();
        assert_eq!(s.wait(core.put_leased("printers/a", "ready", first.token)), Ok(1));

        // The holder shortens its lease and does not renew it. The next program gets the resource, and the key is gone.
        let shortened = s.now();
        assert_eq!(grant("a", secs(2)), Ok(first));
        s.wait_within(secs(3), core.wait_until_free("printer")).unwrap();
        assert!(s.now() >= shortened + secs(2), "the lease has its whole time");
        let second = grant("b", HOUR).unwrap();
        assert!(second.token > first.token);
        assert_eq!(s.wait(core.list("")), Ok(Vec::new()));
        assert_eq!(s.wait(core.keep([first.token])), Ok(vec![first.token]));

        append(s, &client, P0, second).unwrap();
        assert_eq!(append(s, &client, P0, first), overtaken_by(second));
        // A token that was never granted does not shut the holder out.
        let invented = append(s, &client, P0, Fence { token: u64::MAX, ..second });
        assert!(matches!(invented, Err(Error::Busy { reason: BusyReason::NotGranted, .. })), "{invented:?}");
        append(s, &client, P0, second).unwrap();
        assert_eq!(s.wait(core.resource("scanner")), Ok(None));

        // The next leader of the core knows the lease.
        s.kill(s.leader(CORE));
        let listed = s.wait(core.leases()).unwrap();
        let listed: Vec<_> = listed.into_iter().map(|lease| (lease.lease, lease.claim)).collect();
        assert_eq!(listed, [(second.token, Claim::Resource("printer".into()))]);
        s.wait(core.revoke(second.token)).unwrap();
        assert_eq!(s.wait(core.leases()), Ok(Vec::new()));
    });
}

fn five_nodes(profile: &mut Profile) {
    (profile.nodes, profile.partitions) = ((1..=5).collect(), 8);
}

/// The core has no majority. A partition still heeds the tokens that it knows.
#[test]
fn fences_hold_without_the_core() {
    scenario_with(five_nodes, |s| {
        let has = |node, partition| s.status(node).partitions.iter().any(|p| p.partition.0 == partition);
        let partition = PartitionId((0..8).find(|p| has(4, *p) && has(5, *p)).unwrap());
        let client = s.client();
        let core = client.core();
        let first = s.wait(core.grant("printer", "a", secs(1))).unwrap().unwrap();
        append(s, &client, partition, first).unwrap();
        s.wait(core.wait_until_free("printer")).unwrap();
        let second = s.wait(core.grant("printer", "b", HOUR)).unwrap().unwrap();
        append(s, &client, partition, second).unwrap();

        (1..=3).for_each(|node| s.kill(node));
        let client = s.client_of(&[4, 5]);
        assert_eq!(s.wait(client.core().resource("printer")), Ok(Some(second.resource)));
        assert_eq!(append(s, &client, partition, second), Ok(()));
        assert_eq!(append(s, &client, partition, first), overtaken_by(second));
        assert!(s.wait(client.core().put("a", "1")).is_err(), "the core has no majority");
    });
}

/// A node with an empty disk that is not admitted yet knows nothing of the core. Clients go on to other nodes.
#[test]
fn a_node_that_waits_for_admission_does_not_hide_the_core() {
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
fn every_node_tells_the_partition_of_a_key() {
    scenario_with(five_nodes, |s| {
        let placed = |node| {
            let log = s.wait(s.client_of(&[node]).handle.cluster().open_log("default")).unwrap();
            log.partition_for("a key").id()
        };
        let first = placed(1);
        assert_eq!([2, 3, 4, 5].map(placed), [first; 4]);
    });
}

/// The library renews leases through a fail-over. Without answers, its own clock says when a lease is over.
#[test]
fn leases_are_kept_until_nobody_answers() {
    scenario(|s| {
        let (core, time) = (s.client().core(), secs(4));
        let lease = |name: &str| s.wait(core.lease(name, time)).unwrap();
        let leases: Vec<_> = (0..20).map(|number| lease(&format!("r{number}")).unwrap()).collect();
        assert_eq!(lease("r7").unwrap_err().holder.len(), 33, "the holder has a random name");
        let all_held = || leases.iter().all(|lease| !lease.left().is_zero());
        s.throughout(time / 2, "the leases are held", all_held);
        s.kill(s.leader(CORE));
        s.throughout(2 * time, "the leases are held", all_held);
        assert_eq!(s.wait(core.leases()).unwrap().len(), 20);

        s.kill_all();
        s.wait_within(time, leases[0].ended()).unwrap();
        assert!(leases[0].left().is_zero());
    });
}

/// Regression: if the core's leader restarted more often than the lease duration, an abandoned lease never ended.
#[test]
fn changes_of_the_leader_do_not_keep_a_lease_alive() {
    scenario(|s| {
        let (core, time) = (s.client().core(), secs(10));
        let kept = s.wait(core.lease("kept", time)).unwrap().unwrap();
        let begun = s.now();
        s.wait(core.grant("job", "dead", time)).unwrap().unwrap();
        while s.wait(core.leases()).unwrap().len() == 2 {
            assert!(s.now() - begun < 2 * time, "the lease of the dead holder is still there");
            s.pass(ms(2500));
            let leader = s.leader(CORE);
            s.stop(leader);
            s.start(leader);
        }
        assert!(s.now() - begun >= time, "the lease has its whole time");
        assert_eq!(s.wait(core.keep([kept.token()])), Ok(Vec::new()));
    });
}

/// Each lease is the only one of its program.
#[test]
fn a_lease_that_is_released_or_dropped_is_free_at_once() {
    scenario(|s| {
        let (holder, other) = (s.client().core(), s.client().core());
        let hold = || s.wait(holder.lease("printer", HOUR)).unwrap().unwrap();
        s.wait(hold().release()).unwrap();
        drop(hold());
        s.wait_within(ms(100), other.wait_until_free("printer")).unwrap();
        s.wait(other.lease("printer", HOUR)).unwrap().unwrap();
    });
}

#[test]
fn a_watch_goes_on_when_nodes_die() {
    scenario(|s| {
        let (core, watcher) = (s.client().core(), s.client());
        let mut watch = watcher.core().watch("a/", 1);
        let changes = watcher.repeat(Duration::ZERO, async move |_| watch.next().await);
        for number in 0..40u8 {
            // The put that meets the dead leader may be unknown.
            assert!(s.wait(core.put("b/other", [number])).is_ok() || number == 21);
            s.wait(core.put("a/1", [number])).unwrap();
            if number == 20 {
                s.kill(s.leader(CORE));
            }
        }
        s.pass(secs(1));
        let seen: Vec<_> = changes.take().into_iter().map(Result::unwrap).collect();
        assert!(seen.is_sorted_by(|a, b| a.version < b.version), "{seen:?}");
        let values: Vec<u8> = seen.into_iter().map(|change| change.value.unwrap()[0]).collect();
        assert_eq!(values, Vec::from_iter(0..40));
    });
}

/// Regression: the node that served a watch was cut off from the others, and the watch waited there for 16 seconds.
#[test]
fn a_watch_leaves_a_node_that_is_cut_off() {
    scenario(|s| {
        let cut_off = s.leader(CORE);
        let (core, watcher) = (s.client_of(&s.others(cut_off)).core(), s.client());
        let mut watch = watcher.core().watch("", 1);
        let changes = watcher.repeat(Duration::ZERO, async move |_| watch.next().await);
        // Its command leads the watcher to the leader.
        s.wait(watcher.core().put("a", "1")).unwrap();
        s.pass(ms(1100));
        s.isolate(cut_off);
        let begun = s.now();
        s.leader(CORE);
        s.wait(core.put("b", "2")).unwrap();
        s.until(PATIENCE, "the watch hears of the change", || changes.successes() == 2);
        assert!(s.now() - begun < secs(3), "{:?}", s.now() - begun);
    });
}

const PARTS: u32 = 12;

/// The parts of the job whose results are in the log, in the order of their numbers.
async fn results(client: &Client) -> Vec<u32> {
    let read = client.read(P0, Offset::ZERO, Level::Linearizable, Target::Leader).await.unwrap();
    assert!(read.next.offset == read.bounds.end, "one answer holds the whole log");
    let mut parts: Vec<u32> =
        read.records.iter().filter_map(|record| client::text(record).parse().ok()).collect();
    parts.sort_unstable();
    parts
}

/// A worker that follows the protocol of `net/server/examples/worker_pool`. `busy` is set while it works on a part.
async fn work(client: Client, busy: Rc<Cell<bool>>) {
    let session = client.partition(P0).open_session(SessionKey(client.id().into())).await.unwrap();
    let mut sequence = 1;
    // Returns false if another worker holds the part by now.
    let mut append = async |task: HeldTask, text: &str| {
        let next = SessionRef { session, sequence: Sequence(sequence) };
        match client.append_with(P0, AppendOptions::new().fence(task.fence).session(next), text).await {
            Ok(_) => sequence += 1,
            Err(Error::Refused(RequestError::TokenTooOld { .. })) => return false,
            Err(error) => panic!("{error}"),
        }
        true
    };
    loop {
        let mut pool = client.core().join("job", PARTS, secs(1)).await.unwrap();
        loop {
            match pool.next_event().await.unwrap() {
                TaskEvent::Got(task) => {
                    if append(task, "begins").await && !results(&client).await.contains(&task.number) {
                        busy.set(true);
                        client.sleep(ms(60)).await;
                        busy.set(false);
                        append(task, &task.number.to_string()).await;
                    }
                }
                TaskEvent::AskedBack(task) => pool.give_back(task).await.unwrap(),
                _ => break,
            }
            if results(&client).await.len() >= PARTS as usize {
                return pool.leave().await.unwrap();
            }
        }
    }
}

/// A worker pauses in the middle of a part, for longer than its lease. Then another worker or the leader of the core
/// dies.
#[test]
fn no_part_of_a_job_is_done_twice_or_left_undone() {
    for kills_a_worker in [true, false] {
        scenario(|s| {
            let hire = || {
                let (client, busy) = (s.client_with(s.options(&s.nodes()).timeout(PATIENCE)), Rc::default());
                (client.id(), client.spawn(work(client.clone(), Rc::clone(&busy))), busy)
            };
            let (stopped, woken, busy) = hire();
            let mut others = vec![hire(), hire()];
            s.until(PATIENCE, "the first worker begins a part", || busy.get());
            s.pause(stopped);
            s.until(PATIENCE, "the second worker begins a part", || others[0].2.get());
            if kills_a_worker {
                s.kill(others.remove(0).0);
                others.push(hire());
            } else {
                let leader = s.leader(CORE);
                s.kill(leader);
                s.start(leader);
            }
            others.into_iter().for_each(|(_, worker, _)| s.wait(worker));
            let (reader, all) = (s.client(), Vec::from_iter(0..PARTS));
            assert_eq!(s.wait(results(&reader)), all);
            s.resume(stopped);
            s.wait(woken);
            assert_eq!(s.wait(results(&reader)), all, "the worker that stood still changes nothing");
        });
    }
}
