//! Tests of per-client quotas: durable state, connections and byte rate. Most of the durable state (keys, leases, logs
//! and partitions) is in the consistent core. Sessions are in the partitions.
//!
//! Each cluster has the number of nodes that is passed to `Pki::cluster`. An empty prefix grants a permission on all
//! names.

use super::*;
use crate::common::SECOND;
use PermissionKind::*;
use tidelog_metadata::{EVERY_CLIENT, LogSpec, Quota};
use tidelog_net::reads::Target;
use tidelog_protocol::ConsistencyLevel;
use tidelog_types::{LogId, SessionKey};

fn limit(quota: Quota, limit: u64) -> AccountChange {
    AccountChange::Limit(vec![(quota, Some(limit))])
}

#[test]
fn durable_state_quotas_hold_after_snapshot_and_restart() {
    type MakeRequest = fn(u128) -> ClientRequest;
    let create_log: MakeRequest =
        |n| ClientRequest::command(&Command::create_log(LogId(n), &format!("l{n}"), LogSpec::default()));
    let cases: [(Quota, MakeRequest); 5] = [
        (Quota::Keys, |n| ClientRequest::command(&put(&format!("k{n}"), 0))),
        (Quota::Leases, |n| ClientRequest::command(&grant_lease(&format!("r{n}")))),
        (Quota::Sessions, |n| ClientRequest::open_session(PARTITION, SessionKey(n))),
        (Quota::Logs, create_log),
        (Quota::Partitions, create_log),
    ];
    let pki = Pki::new();
    let permissions = [AppendLogs, OwnLogs, WriteKeys, WriteResources];
    for (quota, make_request) in cases {
        let mut cluster = pki.cluster(1);
        cluster.change_account(EVERY_CLIENT, limit(quota, 2));
        let greedy = cluster.connect_with_grants(&pki, "greedy", &permissions, "");
        // The third item exceeds the quota of two. Repeating the second item uses no more quota.
        let results = cluster.request_all([1, 2, 3, 2].map(make_request).into_iter());
        assert_eq!(
            Vec::from_iter(results.iter().map(is_denied)),
            [false, false, true, false],
            "{quota}: {results:?}"
        );
        cluster.act_as(ADMIN);
        cluster.request(ClientRequest::snapshot(PartitionId::CORE, Target::Leader)).unwrap();
        cluster.crash(1);
        cluster.boot(1);
        cluster.connect_with_grants(&pki, "modest", &permissions, "");
        cluster.request(make_request(4)).unwrap();
        cluster.act_as(greedy);
        assert_fails_with(cluster.request(make_request(3)), &format!("quota of {quota} is 2"));
        cluster.change_account("greedy", limit(quota, 3));
        cluster.request(make_request(3)).unwrap();
    }
}

#[test]
fn revoked_lease_frees_lease_and_key_quota() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster
        .change_account("shop", AccountChange::Limit(vec![(Quota::Keys, Some(1)), (Quota::Leases, Some(1))]));
    cluster.connect_with_grants(&pki, "shop", &[WriteKeys, WriteResources], "");
    for name in ["a", "b"] {
        let Ok(Outcome::Granted { lease, .. }) = cluster.command(&grant_lease(name)) else {
            panic!("{name}")
        };
        assert!(matches!(cluster.command(&put(name, lease)), Ok(Outcome::Done { .. })));
        cluster.command(&Command::Revoke(lease)).unwrap();
    }
}

#[test]
fn rate_and_connection_quotas_are_enforced() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.change_account(
        "shop",
        AccountChange::Limit(vec![(Quota::BytesPerSecond, Some(100_000)), (Quota::Connections, Some(1))]),
    );
    let shop = cluster.connect_with_grants(&pki, "shop", &[ReadLogs, AppendLogs], "");
    let append = ClientRequest::append(PARTITION, vec![7; 10_000]);
    let read = ClientRequest::read(
        PARTITION,
        tidelog_types::Offset(1)..tidelog_types::Offset(2),
        ConsistencyLevel::Local,
    );
    // 35 requests transfer 350,000 bytes, which takes three whole seconds at this rate. The admin has no quota.
    for (machine, request, expected_seconds) in [(shop, &append, 3), (shop, &read, 3), (ADMIN, &append, 0)] {
        cluster.act_as(machine);
        let started_at = cluster.world.now();
        (0..35).for_each(|_| drop(cluster.request(request.clone()).unwrap()));
        assert_eq!((cluster.world.now() - started_at) / SECOND, expected_seconds);
    }
    cluster.connect(Some(pki.credentials(&client("shop"))));
    assert_fails_with(cluster.request(read.clone()), "quota of connections is 1");
    // Closing the first connection makes room for the second.
    cluster.world.break_connections(shop, 1);
    cluster.request(read).unwrap();
}

#[test]
fn coalesced_appends_count_against_rate_individually() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    // Each append is charged for a frame of 128 bytes and a response of 40 bytes, even though the client coalesces ten
    // of them into one request. So the quota allows 100 appends a second, and 1,050 appends take ten whole seconds.
    cluster.change_account("shop", limit(Quota::BytesPerSecond, 168 * 100));
    cluster.connect_with_grants(&pki, "shop", &[AppendLogs], "");
    let started_at = cluster.world.now();
    for _ in 0..105 {
        assert!(
            cluster
                .request_all((0..10).map(|_| ClientRequest::append(PARTITION, "x")))
                .iter()
                .all(Result::is_ok)
        );
    }
    assert_eq!((cluster.world.now() - started_at) / SECOND, 10);
}

#[test]
fn pipelined_reads_respect_rate_quota() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.request(ClientRequest::append(PARTITION, vec![7; 20_000])).unwrap();
    cluster
        .command(&Command::Put { key: "k".into(), value: vec![7; 20_000], expected: None, lease: 0 })
        .unwrap();
    cluster.change_account("shop", limit(Quota::BytesPerSecond, 100_000));
    cluster.connect_with_grants(&pki, "shop", &[ReadLogs, ReadKeys], "");
    let read = ClientRequest::read(PARTITION, tidelog_types::Offset(1).., ConsistencyLevel::Local);
    let get_key = ClientRequest::query(
        PartitionId::CORE,
        tidelog_metadata::Query::Get("k".into()).encode(),
        ConsistencyLevel::Local,
    );
    // Twelve responses of 20,000 bytes take two whole seconds at this rate. A read returns a whole record even if it
    // requests only one byte.
    for request in [read.clone(), read.with_bytes_max(1), get_key] {
        let started_at = cluster.world.now();
        let results = cluster.request_all(std::iter::repeat_n(request.within(Duration::from_secs(30)), 12));
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        assert_eq!((cluster.world.now() - started_at) / SECOND, 2);
    }
}

#[test]
fn throttled_appends_keep_their_order_across_a_redirect() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3);
    cluster.change_account("shop", limit(Quota::BytesPerSecond, 200_000));
    cluster.connect_with_grants(&pki, "shop", &[AppendLogs], "");
    // A new client always contacts the same node first, so it is redirected in two of these three rounds.
    for leader in 1..=3 {
        cluster.act_as(ADMIN);
        cluster.request(ClientRequest::transfer_leadership(PARTITION, Some(NodeId(leader)))).unwrap();
        cluster.run_until(SECOND, |_| false);
        cluster.connect(Some(pki.credentials(&client("shop"))));
        let append = ClientRequest::append(PARTITION, vec![7; 200_000]).within(Duration::from_secs(30));
        let offsets =
            Vec::from_iter(cluster.request_all(std::iter::repeat_n(append, 12)).into_iter().map(|result| {
                match result {
                    Ok(tidelog_protocol::Reply::Appended { offsets, .. }) => offsets.start,
                    other => panic!("{other:?}"),
                }
            }));
        assert!(offsets.is_sorted(), "{offsets:?}");
    }
}

#[test]
fn lease_renewal_bypasses_rate_throttling() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.change_account("shop", limit(Quota::BytesPerSecond, 1000));
    cluster.connect_with_grants(&pki, "shop", &[AppendLogs, WriteResources], "");
    let Ok(Outcome::Granted { lease, .. }) = cluster.command(&grant_lease("lock")) else { panic!() };
    let append = ClientRequest::append(PARTITION, vec![7; 20_000]);
    // The lane `u32::MAX` is the connection that the client reserves for lease renewals.
    let renew = ClientRequest::command(&Command::Renew(vec![lease])).on_lane(u32::MAX);
    let results = cluster.request_all([append.clone(), append, renew.clone()].into_iter());
    // The first append uses up twenty seconds of the rate, so the second times out. The renewal does not wait.
    assert_eq!(Vec::from_iter(results.iter().map(Result::is_ok)), [true, false, true]);
    // The client library requests routes every ten seconds. That request is throttled too, and must not delay a
    // renewal.
    for _ in 0..15 {
        cluster.run_until(SECOND, |_| false);
        cluster.request(renew.clone()).unwrap();
    }
    // Each entry has a client, the limit that throttled it, and a count.
    let throttled = &cluster.status(1).reports[0].traffic.top_throttled;
    assert!(
        throttled.iter().any(|(principal, limit, _)| (&**principal, *limit) == ("client shop", "rate")),
        "{throttled:?}"
    );
}

/// A client without a quota may hold as much of a resource as it leaves free, so a second client still finds room.
#[test]
fn client_without_quota_gets_half_of_core_capacity() {
    use tidelog_types::{Generation, Index, Position, PrincipalId};
    type MakeCommand = fn(u64) -> Command;
    // Each case has the resource's name in the denial, the number of commands that use up a client's share, and the
    // command. For partitions, the share is capped at 1,024.
    let cases: [(&str, u64, MakeCommand); 4] = [
        ("tasks", 30, |n| Command::Join {
            group: format!("g{n}"),
            tasks: 1024,
            holder: "h".into(),
            ttl_ms: 1000,
        }),
        ("leases", 30_720, |n| grant_lease(&format!("r{n}"))),
        ("bytes", 1280, |n| Command::Put {
            key: n.to_be_bytes().into(),
            // With its key and overhead, each value is charged as 24 KiB.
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
            create
                .placement_nodes_mut()
                .unwrap()
                .insert(NodeId(1), tidelog_metadata::PlacementNode { is_up: true });
            create
        }),
    ];
    for (resource, commands_per_share, make_command) in cases {
        let mut core = tidelog_metadata::Core::bootstrap([vec![NodeId(1)]], 1);
        let mut index = 0;
        for (name, count) in [("greedy", commands_per_share), ("second", 10)] {
            let change = AccountChange::Grant(grants(&[WriteResources], ""));
            core.apply(Position::ZERO, &Command::Account { name: name.into(), change }.encode());
            let mut apply_next = || {
                index += 1;
                let command = Command::with_author(&make_command(index).encode(), PrincipalId::of(name));
                core.apply(Position::new(Index(index), Generation(1)), &command)
            };
            assert!(
                (0..count).all(|_| matches!(
                    apply_next(),
                    Outcome::Done { .. } | Outcome::Granted { .. } | Outcome::Log(_)
                )),
                "{resource}"
            );
            // One more command is denied only for the client that has used up its share.
            assert_eq!(
                matches!(apply_next(), Outcome::Denied(reason) if reason.contains(resource)),
                name == "greedy",
                "{resource}"
            );
        }
        let mut restored = tidelog_metadata::Core::default();
        restored.restore(&mut core.save()).unwrap();
        assert!(restored == core, "restoring a snapshot must give the same usage counts of {resource}");
    }
}

#[test]
fn client_with_many_sessions_evicts_only_its_own() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.limits =
        Some(tidelog_net::internal::Limits { sessions_per_connection_max: 5000, ..Default::default() });
    cluster.crash(1);
    cluster.boot(1);
    let open_session = |key| {
        // Only a session with a random key may be evicted.
        let terms = tidelog_types::SessionTerms::random(0);
        let write =
            tidelog_protocol::Write::OpenSession { partition: PARTITION, key: SessionKey(key), terms };
        ClientRequest::new(tidelog_protocol::Request::Write(write)).within(Duration::from_secs(30))
    };
    let modest = cluster.connect_with_grants(&pki, "modest", &[AppendLogs], "");
    let session = cluster.request(open_session(1)).unwrap();
    cluster.connect_with_grants(&pki, "greedy", &[AppendLogs], "");
    // A partition has room for 4,096 sessions.
    assert!(cluster.request_all((0..4200).map(open_session)).iter().all(Result::is_ok));
    cluster.act_as(modest);
    assert_eq!(cluster.request(open_session(1)), Ok(session));
}
