//! Tests of SASL logins and of the requests that manage users. The listener `default` stays in plaintext mode, so the
//! tests can act there as an admin.

use crate::fake_tls::{FakeTls, begin_tls, connect_as};
use crate::harness::*;
use crate::scram_client::ScramClient;
use alter_user_scram_credentials::{Deletion, Upsertion};
use futures_util::{FutureExt, StreamExt};
use std::rc::Rc;
use std::sync::Arc;
use tidelog::NodeId;
use tidelog_kafka::sasl::verifier_of_password;
use tidelog_metadata::{AccountChange, DecoyKey, Grant, PermissionKind, Quota, ScramMechanism, UserChange};

const LISTENERS: &str = "[{ name = 'sasl', listen = '0.0.0.0:9093', protocol = 'sasl_plaintext' }, \
    { name = 'tls', listen = '0.0.0.0:9094', protocol = 'sasl_ssl', tls_certificate = 'c', tls_key = 'k' }]";
const SASL: Origin = Origin { listener: "sasl", host: 1 };
const SALTED_PASSWORD: &[u8] = b"the hash of a password";

fn upsertion(name: &str) -> Upsertion {
    Upsertion {
        name: name.into(),
        mechanism: 2,
        iterations: 8192,
        salt: "salt".into(),
        salted_password: SALTED_PASSWORD.into(),
    }
}

fn deletion(name: &str, mechanism: i8) -> Deletion {
    Deletion { name: name.into(), mechanism }
}

/// Alters users at broker 1, and returns the results in the order of the users' names.
fn alter(harness: &mut Harness, deletions: Vec<Deletion>, upsertions: Vec<Upsertion>) -> Vec<Code> {
    let response = harness.call(1, &alter_user_scram_credentials::Request { deletions, upsertions });
    response.users.iter().map(|user| user.code).collect()
}

fn change_account(harness: &mut Harness, change: AccountChange) {
    harness.run(harness.cluster.client().consistent_core().change_account("shop", change)).unwrap();
    harness.wait(SECOND);
}

/// Starts a cluster with the user `shop`, who has a verifier for SCRAM-SHA-512 and may read `TOPIC`.
fn cluster(nodes: i32) -> Harness {
    let mut harness = Harness::new(1, nodes, &[("kafka.listeners", LISTENERS)]);
    assert_eq!(alter(&mut harness, vec![], vec![upsertion("shop")]), [Code::NONE]);
    change_account(&mut harness, AccountChange::Grant(vec![Grant::exact(PermissionKind::ReadLogs, TOPIC)]));
    harness
}

/// Logs in as `shop` with SCRAM-SHA-512. The error is the code of the failure, or `None` if the connection was closed.
async fn log_in(mut connection: Connection, salted_password: &[u8]) -> Result<Connection, Option<Code>> {
    let client = ScramClient::new(ScramMechanism::Sha512, "shop", salted_password);
    let request = sasl_handshake::Request { mechanism: client.mechanism.name().into() };
    to_result(connection.call(&request).await.ok_or(None)?.code, ())?;
    let challenge =
        connection.call(&sasl_authenticate::Request { token: client.first().into() }).await.ok_or(None)?;
    let (client_final, server_final) = client.finish(&challenge.token, "");
    let response =
        connection.call(&sasl_authenticate::Request { token: client_final.into() }).await.ok_or(None)?;
    assert_eq!(to_result(response.code, response.token)?, server_final);
    Ok(connection)
}

fn try_login(harness: &mut Harness, broker: i32, salted_password: &[u8]) -> Result<Connection, Option<Code>> {
    harness.run(log_in(harness.net.connect_from(broker, SASL, Rc::default()), salted_password))
}

fn is_served(harness: &mut Harness, connection: &mut Connection) -> bool {
    harness.run(connection.call(&metadata_request(TOPIC))).is_some_and(|it| it.topics[0].code == Code::NONE)
}

#[test]
fn user_has_permissions_and_quotas_of_its_name() {
    let harness = &mut cluster(1);
    assert_eq!(try_login(harness, 1, b"a guess").err(), Some(Some(Code::SASL_AUTHENTICATION_FAILED)));
    assert!(!is_served(harness, &mut harness.net.connect_from(1, SASL, Rc::default())));
    let mut shop = try_login(harness, 1, SALTED_PASSWORD).unwrap();
    assert!(is_served(harness, &mut shop));
    let response = harness.run(shop.call(&produce_request(batch(NO_PRODUCER, &["a"]))));
    assert_eq!(response.map(produce_result), Some(Err(Code::TOPIC_AUTHORIZATION_FAILED)));
    let request =
        alter_user_scram_credentials::Request { deletions: vec![], upsertions: vec![upsertion("admin")] };
    assert_eq!(harness.run(shop.call(&request)).unwrap().users[0].code, Code::CLUSTER_AUTHORIZATION_FAILED);
    let response = harness.run(shop.call(&describe_user_scram_credentials::Request::default())).unwrap();
    assert_eq!((response.code, response.users.len()), (Code::CLUSTER_AUTHORIZATION_FAILED, 0));
    let second_login = sasl_handshake::Request { mechanism: "PLAIN".into() };
    assert_eq!(harness.run(shop.call(&second_login)).unwrap().code, Code::ILLEGAL_SASL_STATE);
    change_account(harness, AccountChange::Limit(vec![(Quota::Connections, Some(1))]));
    let mut second = try_login(harness, 1, SALTED_PASSWORD).unwrap();
    assert!(!is_served(harness, &mut second) && is_served(harness, &mut shop));
}

#[test]
fn consumer_group_reveals_only_the_topics_that_its_client_may_see() {
    let harness = &mut cluster(1);
    harness.coordinator();
    change_account(
        harness,
        AccountChange::Grant(vec![Grant::exact(PermissionKind::WriteResources, "billing")]),
    );
    let mut shop = try_login(harness, 1, SALTED_PASSWORD).unwrap();
    let join = |member: &str, topics: &[&str], pattern: &str| consumer_group_heartbeat::Request {
        group: "billing".into(),
        member: member.into(),
        rebalance_timeout_ms: 1000,
        topics: Some(topics.iter().map(|name| name.to_string()).collect()),
        pattern: Some(pattern.into()),
        owned: Some(Vec::new()),
        ..Default::default()
    };
    let response = harness.run(shop.call(&join("a", &["default"], ""))).unwrap();
    assert_eq!(response.code, Code::TOPIC_AUTHORIZATION_FAILED);
    assert_eq!(harness.run(shop.call(&join("a", &[], ".*"))).unwrap().code, Code::NONE);
    let describe = consumer_group_describe::Request { groups: vec!["billing".into()], ..Default::default() };
    let group = harness.run(shop.call(&describe)).unwrap().groups.remove(0);
    assert!(group.members[0].assignment.topics.iter().map(|topic| &topic.name).eq([TOPIC]));
    // A plaintext client may read every topic.
    assert_eq!(harness.call(1, &join("b", &["default"], "")).code, Code::NONE);
    let group = harness.run(shop.call(&describe)).unwrap().groups.remove(0);
    assert_eq!((group.code, group.members.len()), (Code::TOPIC_AUTHORIZATION_FAILED, 0));
}

#[test]
fn automatic_creation_without_permission_is_an_authorization_failure() {
    let harness = &mut cluster(1);
    change_account(harness, AccountChange::Grant(vec![Grant::exact(PermissionKind::AppendLogs, "new")]));
    let mut shop = try_login(harness, 1, SALTED_PASSWORD).unwrap();
    let codes = [true, false].map(|allow_auto_topic_creation| {
        let request = metadata::Request { allow_auto_topic_creation, ..metadata_request("new") };
        harness.run(shop.call(&request)).unwrap().topics[0].code
    });
    assert_eq!(codes, [Code::TOPIC_AUTHORIZATION_FAILED, Code::UNKNOWN_TOPIC_OR_PARTITION]);
}

#[test]
fn sasl_ssl_listener_needs_both_tls_and_password() {
    let harness = &mut cluster(1);
    harness.tls = Some(Arc::new(FakeTls));
    harness.start(1);
    let net = harness.net.clone();
    let connect = || net.connect_from(1, Origin { listener: "tls", host: 1 }, Rc::default());
    assert_eq!(harness.run(log_in(connect(), SALTED_PASSWORD)).err(), Some(None));
    for certificate in ["", "admin"] {
        assert!(!is_served(harness, &mut begin_tls(connect(), certificate)));
    }
    let mut shop = harness.run(log_in(begin_tls(connect(), ""), SALTED_PASSWORD)).unwrap();
    assert!(is_served(harness, &mut shop));
}

#[test]
fn removed_user_loses_its_connections_but_new_password_closes_none() {
    let harness = &mut cluster(3);
    harness.tls = Some(Arc::new(FakeTls));
    harness.start(2);
    let mut with_certificate = connect_as(&harness.net, 2, "shop");
    let mut connections = [2, 3].map(|broker| try_login(harness, broker, SALTED_PASSWORD).unwrap());
    alter(harness, vec![], vec![Upsertion { salted_password: "new".into(), ..upsertion("shop") }]);
    harness.wait(SECOND);
    assert!(connections.iter_mut().all(|connection| is_served(harness, connection)));
    assert!(try_login(harness, 2, SALTED_PASSWORD).is_err() && try_login(harness, 2, b"new").is_ok());
    // The gateways do not run between the two changes, so they never see the cluster without the user.
    let core = harness.cluster.client().consistent_core();
    let verifier =
        tidelog_kafka::sasl::verifier_of_salted_password(ScramMechanism::Sha512, b"new", vec![1], 4096);
    for change in [UserChange::Remove, UserChange::Set(vec![verifier], DecoyKey::default())] {
        harness.cluster.run(core.change_user("shop", change)).unwrap();
    }
    harness.cluster.run_for(SECOND / 2);
    harness.wait(SECOND);
    assert!(connections.iter().all(|idle| idle.requests.is_closed()));
    assert!(is_served(harness, &mut with_certificate));
}

#[test]
fn restarted_broker_never_judges_password_by_outdated_users() {
    let harness = &mut cluster(3);
    harness.lose_power(3);
    harness.wait(3 * SECOND);
    // An attempt times out if it is sent to the node that is down.
    let new_password = Upsertion { salted_password: "new".into(), ..upsertion("shop") };
    assert!((0..3).any(|_| alter(harness, vec![], vec![new_password.clone()]) == [Code::NONE]));
    harness.start(3);
    harness.cluster.isolate(NodeId(3));
    assert_eq!(
        try_login(harness, 3, b"new").err(),
        Some(None),
        "a failed login would be fatal for the client"
    );
    harness.cluster.heal();
    harness.wait(10 * SECOND);
    assert!(try_login(harness, 3, b"new").is_ok() && try_login(harness, 3, SALTED_PASSWORD).is_err());
}

#[test]
fn flood_of_logins_from_one_host_is_throttled_and_lets_other_hosts_in() {
    let harness = &mut cluster(1);
    let mut established = try_login(harness, 1, SALTED_PASSWORD).unwrap();
    let verifier = verifier_of_password(ScramMechanism::Sha256, b"secret", vec![1], 4096);
    let change = UserChange::Set(vec![verifier], DecoyKey::default());
    harness.run(harness.cluster.client().consistent_core().change_user("target", change)).unwrap();
    harness.wait(SECOND);
    let mut flood = Vec::from_iter((0..300).map(|_| {
        let connection = harness.net.connect_from(1, Origin { host: 66, ..SASL }, Rc::default());
        connection.send(&sasl_handshake::Request { mechanism: "PLAIN".into() });
        connection.send(&sasl_authenticate::Request { token: "\0target\0guess".into() });
        connection
    }));
    let mut newcomer = try_login(harness, 1, SALTED_PASSWORD).unwrap();
    assert!(is_served(harness, &mut newcomer) && is_served(harness, &mut established));
    let first_events =
        Vec::from_iter(flood.iter_mut().map(|connection| connection.responses.next().now_or_never()));
    let started = first_events.iter().filter(|event| matches!(event, Some(Some(_)))).count();
    let closed = first_events.iter().filter(|event| matches!(event, Some(None))).count();
    // At most 256 connections may be authenticating, and most of those are still waiting for their first turn.
    assert!((1..100).contains(&started) && closed >= 32, "{started} started, {closed} closed");
}

#[test]
fn silent_client_is_closed_after_ten_seconds() {
    let harness = &mut cluster(1);
    let connection = harness.net.connect_from(1, SASL, Rc::default());
    harness.wait(9 * SECOND);
    assert!(!connection.requests.is_closed());
    harness.wait(2 * SECOND);
    assert!(connection.requests.is_closed());
}

#[test]
fn credentials_are_altered_and_described_with_kafkas_errors() {
    let harness = &mut cluster(1);
    let upsertions = vec![
        Upsertion { mechanism: 1, iterations: 4096, ..upsertion("shop") },
        Upsertion { iterations: 4095, ..upsertion("a") },
        Upsertion { iterations: 16_385, ..upsertion("b") },
        upsertion("c@example.org"),
        Upsertion { mechanism: 0, ..upsertion("d") },
        upsertion("e"),
        upsertion("e"),
    ];
    let codes = alter(harness, vec![deletion("f", 1)], upsertions);
    assert_eq!(codes[..3], [Code::UNACCEPTABLE_CREDENTIAL; 3]);
    assert_eq!(
        codes[3..],
        [Code::UNSUPPORTED_SASL_MECHANISM, Code::DUPLICATE_RESOURCE, Code::RESOURCE_NOT_FOUND, Code::NONE]
    );
    let describe = |harness: &mut Harness, names: &[&str]| {
        let users =
            names.iter().map(|name| describe_user_scram_credentials::UserName { name: (*name).into() });
        let response =
            harness.call(1, &describe_user_scram_credentials::Request { users: Some(users.collect()) });
        Vec::from_iter(response.users.iter().map(|user| {
            to_result(
                user.code,
                Vec::from_iter(user.credentials.iter().map(|it| (it.mechanism, it.iterations))),
            )
        }))
    };
    assert_eq!(describe(harness, &[]), [Ok(vec![(1, 4096), (2, 8192)])]);
    assert_eq!(
        describe(harness, &["a", "shop", "shop"]),
        [Err(Code::RESOURCE_NOT_FOUND), Err(Code::DUPLICATE_RESOURCE)]
    );
    assert_eq!(alter(harness, vec![deletion("shop", 2)], vec![]), [Code::NONE]);
    assert_eq!(describe(harness, &["shop"]), [Ok(vec![(1, 4096)])]);
    assert_eq!(try_login(harness, 1, SALTED_PASSWORD).err(), Some(Some(Code::SASL_AUTHENTICATION_FAILED)));
}
