//! The limits of a client.

use super::*;
use crate::common::SECOND;
use Right::*;
use tidelog_metadata::{EVERY_CLIENT, LogSpec, Quota};
use tidelog_net::Target;
use tidelog_protocol::Level;
use tidelog_types::{LogId, SessionKey};

fn limit(quota: Quota, limit: u64) -> AccountChange {
    AccountChange::Limit(vec![(quota, Some(limit))])
}

#[test]
fn durable_state_is_bounded_for_each_client_also_after_a_snapshot() {
    type Make = fn(u128) -> ClientRequest;
    let log: Make =
        |n| ClientRequest::command(&Command::create_log(LogId(n), &format!("l{n}"), LogSpec::default()));
    let kinds: [(Quota, Make); 5] = [
        (Quota::Keys, |n| ClientRequest::command(&put(&format!("k{n}"), 0))),
        (Quota::Leases, |n| ClientRequest::command(&hold(&format!("r{n}")))),
        (Quota::Sessions, |n| ClientRequest::open_session(P, SessionKey(n))),
        (Quota::Logs, log),
        (Quota::Partitions, log),
    ];
    let (pki, rights) = (Pki::new(), [AppendLogs, OwnLogs, WriteKeys, WriteResources]);
    for (quota, make) in kinds {
        let mut cluster = pki.cluster(1);
        cluster.change(EVERY_CLIENT, limit(quota, 2));
        let greedy = cluster.enrol(&pki, "greedy", &rights, "");
        let denied = cluster.ask_all([1, 2, 3, 2].map(make).into_iter());
        assert_eq!(
            Vec::from_iter(denied.iter().map(is_denied)),
            [false, false, true, false],
            "{quota}: {denied:?}"
        );
        cluster.act_as(ADMIN);
        cluster.ask(ClientRequest::snapshot(PartitionId::CORE, Target::Leader)).unwrap();
        cluster.crash(1);
        cluster.boot(1);
        cluster.enrol(&pki, "modest", &rights, "");
        cluster.ask(make(4)).unwrap();
        cluster.act_as(greedy);
        fails_with(cluster.ask(make(3)), &format!("quota of {quota} is 2"));
        cluster.change("greedy", limit(quota, 3));
        cluster.ask(make(3)).unwrap();
    }
}

#[test]
fn a_lease_that_ends_frees_its_share_and_that_of_its_keys() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.change("shop", AccountChange::Limit(vec![(Quota::Keys, Some(1)), (Quota::Leases, Some(1))]));
    cluster.enrol(&pki, "shop", &[WriteKeys, WriteResources], "");
    for name in ["a", "b"] {
        let Ok(Outcome::Granted { lease, .. }) = cluster.command(&hold(name)) else { panic!("{name}") };
        assert!(matches!(cluster.command(&put(name, lease)), Ok(Outcome::Done { .. })));
        cluster.command(&Command::Revoke(lease)).unwrap();
    }
}

#[test]
fn a_client_is_held_to_its_rate_and_its_connections() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.change(
        "shop",
        AccountChange::Limit(vec![(Quota::BytesPerSecond, Some(100_000)), (Quota::Connections, Some(1))]),
    );
    let shop = cluster.enrol(&pki, "shop", &[ReadLogs, AppendLogs], "");
    let append = ClientRequest::append(P, vec![7; 10_000]);
    let read = ClientRequest::read(P, tidelog_types::Offset(1)..tidelog_types::Offset(2), Level::Local);
    for (machine, request, seconds) in [(shop, &append, 3), (shop, &read, 3), (ADMIN, &append, 0)] {
        cluster.act_as(machine);
        let began = cluster.world.now();
        (0..35).for_each(|_| drop(cluster.ask(request.clone()).unwrap()));
        assert_eq!((cluster.world.now() - began) / SECOND, seconds);
    }
    cluster.connect(Some(pki.credentials(&client("shop"))));
    fails_with(cluster.ask(read.clone()), "quota of connections is 1");
    cluster.world.break_connections(shop, 1);
    cluster.ask(read).unwrap();
}

#[test]
fn the_appends_of_a_run_count_against_the_rate_like_single_ones() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    // An append counts for a frame of 128 bytes and an answer of 40.
    cluster.change("shop", limit(Quota::BytesPerSecond, 168 * 100));
    cluster.enrol(&pki, "shop", &[AppendLogs], "");
    let began = cluster.world.now();
    for _ in 0..105 {
        assert!(cluster.ask_all((0..10).map(|_| ClientRequest::append(P, "x"))).iter().all(Result::is_ok));
    }
    assert_eq!((cluster.world.now() - began) / SECOND, 10);
}
