//! The limits of a client.

use super::*;
use crate::common::SECOND;
use Right::*;
use tidelog_metadata::{EVERY_CLIENT, LogSpec, Quota};
use tidelog_net::reads::Target;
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

#[test]
fn reads_that_are_sent_at_once_keep_to_the_rate() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.ask(ClientRequest::append(P, vec![7; 20_000])).unwrap();
    cluster
        .command(&Command::Put { key: "k".into(), value: vec![7; 20_000], expected: None, lease: 0 })
        .unwrap();
    cluster.change("shop", limit(Quota::BytesPerSecond, 100_000));
    cluster.enrol(&pki, "shop", &[ReadLogs, ReadKeys], "");
    let read = ClientRequest::read(P, tidelog_types::Offset(1).., Level::Local);
    let get = ClientRequest::query(
        PartitionId::CORE,
        tidelog_metadata::Query::Get("k".into()).encode(),
        Level::Local,
    );
    for request in [read.clone(), read.at_most(1), get] {
        let began = cluster.world.now();
        let results = cluster.ask_all(std::iter::repeat_n(request.within(Duration::from_secs(30)), 12));
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        assert_eq!((cluster.world.now() - began) / SECOND, 2);
    }
}

#[test]
fn throttled_appends_keep_their_order_across_a_redirect() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3);
    cluster.change("shop", limit(Quota::BytesPerSecond, 200_000));
    cluster.enrol(&pki, "shop", &[AppendLogs], "");
    // A new client asks the same node first, so it is redirected by two of these leaders.
    for leader in 1..=3 {
        cluster.act_as(ADMIN);
        cluster.ask(ClientRequest::transfer_leadership(P, Some(NodeId(leader)))).unwrap();
        cluster.run_until(SECOND, |_| false);
        cluster.connect(Some(pki.credentials(&client("shop"))));
        let append = ClientRequest::append(P, vec![7; 200_000]).within(Duration::from_secs(30));
        let offsets =
            Vec::from_iter(cluster.ask_all(std::iter::repeat_n(append, 12)).into_iter().map(|result| {
                match result {
                    Ok(tidelog_protocol::Reply::Appended { offsets, .. }) => offsets.start,
                    other => panic!("{other:?}"),
                }
            }));
        assert!(offsets.is_sorted(), "{offsets:?}");
    }
}

#[test]
fn a_renewal_passes_the_debt_of_its_client() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.change("shop", limit(Quota::BytesPerSecond, 1000));
    cluster.enrol(&pki, "shop", &[AppendLogs, WriteResources], "");
    let Ok(Outcome::Granted { lease, .. }) = cluster.command(&hold("lock")) else { panic!() };
    let append = ClientRequest::append(P, vec![7; 20_000]);
    let keep = ClientRequest::command(&Command::Keep(vec![lease])).on_lane(u32::MAX);
    let results = cluster.ask_all([append.clone(), append, keep.clone()].into_iter());
    assert_eq!(Vec::from_iter(results.iter().map(Result::is_ok)), [true, false, true]);
    // The library asks for routes every ten seconds. That request must not hold up a renewal.
    for _ in 0..15 {
        cluster.run_until(SECOND, |_| false);
        cluster.ask(keep.clone()).unwrap();
    }
    let throttled = &cluster.status(1).reports[0].traffic.throttled;
    assert!(
        throttled.iter().any(|(who, limit, _)| (&**who, *limit) == ("client shop", "rate")),
        "{throttled:?}"
    );
}

#[test]
fn without_a_quota_a_client_leaves_half_of_the_core_s_rows_to_others() {
    use tidelog_types::{Generation, Index, Position, PrincipalId};
    type Make = fn(u64) -> Command;
    let kinds: [(&str, u64, Make); 4] = [
        ("tasks", 30, |n| Command::Join {
            group: format!("g{n}"),
            tasks: 1024,
            holder: "h".into(),
            time_ms: 1000,
        }),
        ("leases", 30_720, |n| hold(&format!("r{n}"))),
        ("bytes", 1280, |n| Command::Put {
            key: n.to_be_bytes().into(),
            value: vec![0; (24 << 10) - 72],
            expected: None,
            lease: 0,
        }),
        ("partitions", 16, |n| {
            let mut create = Command::create_log(
                LogId(n.into()),
                &format!("l{n}"),
                LogSpec { partitions: 64, ..LogSpec::default() },
            );
            create.sites_mut().unwrap().insert(NodeId(1), tidelog_metadata::PlacementNode { is_up: true });
            create
        }),
    ];
    for (what, half, make) in kinds {
        let (mut core, mut index) = (tidelog_metadata::Core::bootstrap([vec![NodeId(1)]], 1), 0);
        for (name, count) in [("greedy", half), ("second", 10)] {
            let change = AccountChange::Grant(grants(&[WriteResources], ""));
            core.apply(Position::ZERO, &Command::Account { name: name.into(), change }.encode());
            let mut next = || {
                index += 1;
                let command = Command::with_author(&make(index).encode(), PrincipalId::of(name));
                core.apply(Position::new(Index(index), Generation(1)), &command)
            };
            assert!(
                (0..count).all(|_| matches!(
                    next(),
                    Outcome::Done { .. } | Outcome::Granted { .. } | Outcome::Log(_)
                )),
                "{what}"
            );
            assert_eq!(
                matches!(next(), Outcome::Denied(why) if why.contains(what)),
                name == "greedy",
                "{what}"
            );
        }
        let mut restored = tidelog_metadata::Core::default();
        restored.restore(&mut core.save()).unwrap();
        assert!(restored == core, "a snapshot gives the same counts of {what}");
    }
}

#[test]
fn a_client_with_many_sessions_evicts_only_its_own() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.limits =
        Some(tidelog_net::internal::Limits { sessions_per_connection_max: 5000, ..Default::default() });
    cluster.crash(1);
    cluster.boot(1);
    let open = |key| {
        let terms = tidelog_types::SessionTerms::from_number(0).unwrap();
        let open = tidelog_protocol::Write::OpenSession { partition: P, key: SessionKey(key), terms };
        ClientRequest::new(tidelog_protocol::Request::Write(open)).within(Duration::from_secs(30))
    };
    let modest = cluster.enrol(&pki, "modest", &[AppendLogs], "");
    let session = cluster.ask(open(1)).unwrap();
    cluster.enrol(&pki, "greedy", &[AppendLogs], "");
    assert!(cluster.ask_all((0..4200).map(open)).iter().all(Result::is_ok));
    cluster.act_as(modest);
    assert_eq!(cluster.ask(open(1)), Ok(session));
}
