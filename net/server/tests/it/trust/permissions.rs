//! Tests of client permissions. A permission is granted to a principal, for an exact name or a name prefix. It applies
//! to logs, to the keys of the key-value store, or to the resources that can be leased. The consistent core holds the
//! permissions, the keys and the leases, and each node authorizes requests from its own copy of that state.

use super::*;
use crate::common::{PORT, SECOND};
use PermissionKind::*;
use tidelog_metadata::{LogSpec, Query};
use tidelog_net::reads::Target;
use tidelog_protocol::{ConsistencyLevel, Export, Operation, Read, Request, Write};
use tidelog_types::*;

/// The permissions that can be granted for a name prefix.
pub(super) const PREFIX_PERMISSIONS: [PermissionKind; 7] =
    [ReadLogs, AppendLogs, OwnLogs, ReadKeys, WriteKeys, ReadResources, WriteResources];

/// Returns groups of requests about names that start with `def`, such as the log `default`, whose ID is `log`. Each
/// group comes with a list of permissions, any one of which allows its requests. `Admin` allows everything, and is not
/// listed.
pub(super) fn requests_by_permission(log: LogId) -> Vec<(&'static [PermissionKind], Vec<ClientRequest>)> {
    use ClientRequest as R;
    const CORE: PartitionId = PartitionId::CORE;
    let node_1 = NodeId(1);
    let name = || "def".to_owned();
    let log_start = OffsetAndEpoch::from(Offset(0));
    let operate = |partition, operation| R::new(Request::operate(partition, operation));
    let command = |it| R::command(&it);
    let query = |it: Query| R::query(CORE, it.encode(), ConsistencyLevel::Local);
    // The cursors of backups have a reserved prefix.
    let [cursor, backup_cursor] = ["c", "tidelog-backup-1"].map(|name| name.parse().unwrap());
    let fenced_options =
        filled!(AppendOptions { fence: Some(Fence { resource: ResourceId::numbered(1), token: u64::MAX }) });
    // The settings of a log that is being restored from a backup.
    let mut restore_settings = LogSettings::UNTIL_TRIMMED;
    restore_settings.suspended = Suspended::Everything;
    vec![
        (
            &[ReadLogs],
            vec![
                R::read(PARTITION, .., ConsistencyLevel::Local),
                R::query(PARTITION, "?", ConsistencyLevel::Local),
            ],
        ),
        (
            &[AppendLogs],
            vec![
                R::append(PARTITION, "x"),
                R::open_session(PARTITION, SessionKey(1)),
                operate(PARTITION, Operation::CloseSession { key: SessionKey(3), session: SessionId(1) }),
            ],
        ),
        (
            &[ReadLogs, AppendLogs, OwnLogs, Observe],
            vec![
                operate(PARTITION, Operation::Describe),
                query(Query::Log("default".into())),
                query(Query::LogById(log)),
                query(Query::WaitUntilSettled(log)),
            ],
        ),
        (
            &[OwnLogs],
            vec![
                // An append under a fence that the writer numbers itself can fence other writers, so only an owner may
                // do it.
                R::new(Request::append(PARTITION, fenced_options, "x".into())),
                operate(
                    PARTITION,
                    Operation::Trim { before: log_start, by: tidelog::writes::Authority::Force },
                ),
                operate(
                    PARTITION,
                    Operation::SetCursor {
                        name: CursorName::pack(&cursor),
                        at: log_start,
                        expiry: None.into(),
                        by: Default::default(),
                    },
                ),
                operate(PARTITION, Operation::DeleteCursor { name: cursor, by: Default::default() }),
                operate(PARTITION, Operation::AcquireWriter { key: SessionKey(2), token: None, window: 0 }),
                operate(PARTITION, Operation::Seal { by: tidelog::writes::Authority::Force }),
                command(Command::create_log(LogId(7), "def", LogSpec::default())),
                command(Command::alter_log(log, None, LogSpec { partitions: 2, ..LogSpec::default() })),
                command(Command::SealLog { log }),
                command(Command::DeleteLog { log, force: true }),
            ],
        ),
        (
            &[ReadKeys],
            vec![
                query(Query::Get(name().into())),
                query(Query::List { prefix: name().into(), after: None }),
                query(Query::Changes { prefix: name().into(), from: 1 }),
            ],
        ),
        (
            &[WriteKeys],
            vec![command(put("def", 0)), command(Command::Delete { key: name().into(), expected: None })],
        ),
        (
            &[ReadResources, WriteResources, Observe],
            vec![
                query(Query::Resource(name())),
                query(Query::WaitUntilFree(name())),
                query(Query::Group { name: name(), seen_version: 0 }),
            ],
        ),
        (
            &[WriteResources],
            vec![
                command(grant_lease("def")),
                command(Command::Join { group: name(), tasks: 1, holder: name(), ttl_ms: 1000 }),
                command(Command::ReleaseTask { group: name(), task: 0, token: 1 }),
            ],
        ),
        (
            &[Observe],
            [
                Query::Leases(0),
                Query::Logs { after: None },
                Query::Partitions(PARTITION),
                Query::Nodes(node_1),
                Query::FullNodes,
                Query::RemovedNodes,
                Query::Progress(node_1),
                Query::Lifecycles(vec![PARTITION]),
            ]
            .map(query)
            .into_iter()
            .chain([R::status(Target::Node(node_1))])
            .collect(),
        ),
        (
            // Only admins may send these requests.
            &[],
            vec![
                R::read(CORE, .., ConsistencyLevel::Local),
                R::append(CORE, put("def", 0).encode()),
                operate(CORE, Operation::Describe),
                operate(PARTITION, Operation::BeginRecoveryEpoch(RecoveryEpoch(1))),
                operate(PARTITION, Operation::ClearAlarm { seen: RecoveryEpoch(1) }),
                // The prefix `de` covers more keys than the granted `def`.
                query(Query::List { prefix: b"de".into(), after: None }),
                query(Query::Accounts(PrincipalId::NONE)),
                query(Query::Users(PrincipalId::NONE)),
                R::new(Request::Read(Read::Export { partition: PARTITION, end: None, part: Export::Tokens })),
                operate(
                    PARTITION,
                    Operation::SetCursor {
                        name: CursorName::pack(&backup_cursor),
                        at: log_start,
                        expiry: None.into(),
                        by: tidelog::writes::Authority::Force,
                    },
                ),
                operate(
                    PARTITION,
                    Operation::DeleteCursor { name: backup_cursor, by: tidelog::writes::Authority::Force },
                ),
                operate(
                    PARTITION,
                    Operation::Trim { before: log_start, by: tidelog::writes::Authority::Admin },
                ),
                command(Command::RecordBackup { began_ms: 1 }),
                command(Command::RestoreKey { key: "def".into(), value: vec![], owner: PrincipalId(1) }),
                command(Command::RestoreOwner { log, owner: PrincipalId(1) }),
                R::new(Request::Write(Write::Import { partition: PARTITION, entries: vec![0; 64].into() })),
                R::snapshot(PARTITION, Target::Leader),
                R::change_members(PARTITION, Index(0), [NodeId(66)], []).forced(),
                R::admit(NodeId(66), "stranger:1".parse::<Address>().unwrap(), false),
                R::transfer_leadership(PARTITION, None),
                R::forget_replica(PARTITION, node_1),
                R::prepare_recovery(PARTITION, node_1, Generation(9), node_1).at(Target::Leader),
                R::recover(PARTITION, node_1, Position::ZERO, Generation(9), vec![]).at(Target::Leader),
                R::raise_feature_level(node_1),
                R::drain(node_1, true),
                R::accept_time(node_1),
                command(Command::Drain { node: node_1, drained: true }),
                command(Command::Remove { node: node_1, force: true }),
                command(Command::Move { partition: PARTITION, from: node_1, to: NodeId(66) }),
                command(Command::CancelMove(PARTITION)),
                command(Command::Freeze(true)),
                command(Command::Skip(Index(1))),
                command(Command::Account {
                    name: "shop".into(),
                    change: AccountChange::Grant(grants(&[Admin], "")),
                }),
                command(Command::User { name: "shop".into(), change: tidelog_metadata::UserChange::Remove }),
                command(Command::NameOrphans { log, name: name(), first: 0, orphans: vec![] }),
                command(Command::Bootstrap { log, spec: LogSpec::default(), nodes: vec![node_1] }),
                command(Command::Tick),
                command(Command::create_log(
                    LogId(8),
                    "def",
                    LogSpec { settings: restore_settings, ..LogSpec::default() },
                )),
                // A command that claims to come from another principal.
                R::new(Request::Write(Write::Command {
                    command: Command::with_author(&put("def", 0).encode(), PrincipalId(7)).into(),
                })),
                // A query that does not decode.
                R::query(CORE, vec![0x7f], ConsistencyLevel::Local),
            ],
        ),
    ]
}

#[test]
fn each_request_needs_permission_and_denial_changes_nothing() {
    let pki = Pki::new();
    for permission in PREFIX_PERMISSIONS.into_iter().chain([Observe]) {
        let mut cluster = pki.cluster(1);
        let log = cluster.log("default").unwrap().info.id;
        // The client has all permissions on an unrelated prefix, and only the permission under test on `def`.
        cluster.change_account("shop", AccountChange::Grant(grants(&PREFIX_PERMISSIONS, "other")));
        cluster.connect_with_grants(
            &pki,
            "shop",
            &[permission],
            if permission == Observe { "" } else { "def" },
        );
        // Returns the last index and the generation of every partition, and the number of denials.
        let log_ends_and_denials = |cluster: &mut Cluster| {
            cluster.run_until(3 * SECOND, |_| false);
            let status = cluster.status(1);
            (
                Vec::from_iter(status.partitions.iter().map(|it| (it.last, it.generation))),
                status.reports[0].traffic.denials,
            )
        };
        let (log_ends, mut denials) = log_ends_and_denials(&mut cluster);
        let (allowed_groups, denied_groups): (Vec<_>, Vec<_>) = requests_by_permission(log)
            .into_iter()
            .partition(|(permissions, _)| permissions.contains(&permission));
        for request in denied_groups.into_iter().flat_map(|(_, requests)| requests) {
            let result = cluster.request(request.clone());
            assert!(is_denied(&result), "{permission:?} allows {request:?}: {result:?}");
            denials += 1;
        }
        assert_eq!(log_ends_and_denials(&mut cluster), (log_ends, denials));
        for request in allowed_groups.into_iter().flat_map(|(_, requests)| requests) {
            let result = cluster.request(request.clone());
            // An allowed request may still be invalid, such as a query to a partition without a state machine.
            assert!(
                matches!(result, Ok(_) | Err(Error::Rejected(RequestError::Invalid { .. }))),
                "{permission:?}, {request:?}: {result:?}"
            );
        }
    }
}

#[test]
fn sessions_and_leases_belong_to_their_principal() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3);
    let open_session = |cluster: &mut Cluster| match cluster
        .request(ClientRequest::open_session(PARTITION, SessionKey(1)))
    {
        Ok(Reply::SessionOpened { session, .. }) => session,
        other => panic!("{other:?}"),
    };
    let owner = cluster.connect_with_grants(&pki, "owner", &PREFIX_PERMISSIONS, "");
    let session = open_session(&mut cluster);
    let Ok(Outcome::Granted { lease, resource }) = cluster.command(&grant_lease("lock")) else {
        panic!("expected a granted lease")
    };
    // Requests that use the owner's session, lease or fencing token.
    let options = filled!(AppendOptions { session: Some(SessionRef { session, sequence: Sequence(1) }) });
    let requests =
        [grant_lease("lock"), Command::Renew(vec![lease]), put("key", lease), Command::Revoke(lease)];
    let mut requests = Vec::from_iter(requests.iter().map(ClientRequest::command));
    requests.push(ClientRequest::new(Request::append(PARTITION, options, "x".into())));
    let options = filled!(AppendOptions { fence: Some(Fence { resource, token: lease }) });
    requests.insert(0, ClientRequest::new(Request::append(PARTITION, options, "x".into())));
    // Ownership must survive a restart of every node.
    for id in 1..=3 {
        cluster.crash(id);
        cluster.boot(id);
    }
    cluster.run_until(3 * SECOND, |_| false);
    cluster.connect_with_grants(&pki, "rival", &PREFIX_PERMISSIONS, "");
    assert_ne!(
        open_session(&mut cluster),
        session,
        "the same key must open a different session for another principal"
    );
    assert!(requests.iter().all(|request| is_denied(&cluster.request(request.clone()))));
    cluster.act_as(owner);
    assert_eq!(open_session(&mut cluster), session);
    requests.into_iter().for_each(|request| drop(cluster.request(request).unwrap()));
}

#[test]
fn no_operation_accepts_the_fencing_token_of_another_client() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    let holder = cluster.connect_with_grants(&pki, "holder", &PREFIX_PERMISSIONS, "");
    let Ok(Outcome::Granted { lease, resource }) = cluster.command(&grant_lease("lock")) else {
        panic!("expected a granted lease")
    };
    // `by` is the authority under which an operation runs, here the holder's fencing token. `at` is the position that
    // it refers to.
    let by = Fence { resource, token: lease }.into();
    let at = OffsetAndEpoch::from(Offset(1));
    let name: CursorName = "reader".parse().unwrap();
    let requests = [
        Operation::SetCursor { name: name.pack(), at, expiry: None.into(), by },
        Operation::DeleteCursor { name, by },
        Operation::Trim { before: at, by },
        Operation::Seal { by },
    ]
    .map(|operation| ClientRequest::new(Request::operate(PARTITION, operation)));
    cluster.connect_with_grants(&pki, "owner", &[OwnLogs], "");
    for request in requests.clone() {
        assert_fails_with(cluster.request(request), "the fencing token belongs to another principal");
    }
    cluster.act_as(holder);
    for request in requests {
        cluster.request(request).unwrap();
    }
}

#[test]
fn revocation_closes_connections_and_survives_restart() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3);
    let read = ClientRequest::read(PARTITION, .., ConsistencyLevel::Local)
        .at(Target::Address(cluster.world.address(3, PORT).into()));
    cluster.connect_with_grants(&pki, "shop", &[ReadLogs, AppendLogs], "");
    let connection_count =
        |c: &Cluster| c.status(3).queues.iter().find(|it| it.name == "client_connections").unwrap().used;
    for change in [AccountChange::Withdraw(grants(&[AppendLogs], "")), AccountChange::Revoke] {
        cluster.request(read.clone()).unwrap();
        let connections_before = connection_count(&cluster);
        cluster.change_account("shop", change);
        assert!(cluster.run_until(SECOND / 100, |c| connection_count(c) < connections_before));
    }
    assert_fails_with(cluster.request(read.clone()), "denied: 10.0.0.3:7101: client shop is revoked");
    // Node 3 restarts without a quorum, and must not serve the client from an older state of the core.
    (1..=3).for_each(|id| cluster.crash(id));
    cluster.boot(3);
    cluster.request(read.clone()).unwrap_err();
    (1..=2).for_each(|id| cluster.boot(id));
    cluster.change_account("shop", AccountChange::Reinstate);
    assert!(is_denied(&cluster.request(read)), "reinstating a client must not restore its grants");
}

#[test]
fn node_stops_using_permissions_known_to_be_stale() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(5);
    let stale_node = (2..=5)
        .find(|id| cluster.replica(*id, PartitionId::CORE).is_some_and(|it| it.leader != Some(NodeId(*id))))
        .unwrap();
    let read = ClientRequest::read(PARTITION, .., ConsistencyLevel::Local)
        .at(Target::Address(cluster.world.address(stale_node, PORT).into()));
    let shop = cluster.connect_with_grants(&pki, "shop", &[ReadLogs], "");
    cluster.request(read.clone()).unwrap();
    cluster.crash(stale_node);
    cluster.change_account("shop", AccountChange::Revoke);
    cluster.run_until(SECOND, |_| false);
    // Two nodes out of five cannot elect a leader, so the stale node cannot catch up with the core. But its peer's
    // handshake carries the peer allowlist, which has the version of the last change of permissions.
    (1..=5).filter(|id| *id != stale_node).for_each(|id| cluster.crash(id));
    [1, stale_node].into_iter().for_each(|id| cluster.boot(id));
    cluster.until("the peer allowlist", |c| c.allowlist(stale_node) == c.allowlist(1));
    let reason = "has not received the latest client permissions";
    assert_fails_with(cluster.request(read.clone()), reason);
    // On a slow link, some of these deadlines pass while a retry is on its way. The error must still name the cause.
    let shape = tidelog_sim::LinkShape { round_trip: Duration::from_millis(40), ..Default::default() };
    cluster.world.shape_link(shop, stale_node, shape);
    let mut errors =
        (0..500).map(|n| cluster.request(read.clone().within(Duration::from_millis(500 + 7 * n))));
    let error = errors.find(|result| result.as_ref().unwrap_err().to_string().contains("on the last retry"));
    assert_fails_with(error.expect("a deadline passes during a retry"), reason);
}

/// A node cannot authorize a command about a log that it does not know yet, so the core checks the permission again.
#[test]
fn core_checks_permission_for_log_unknown_to_node() {
    let mut core = tidelog_metadata::Core::bootstrap([vec![NodeId(1)]], 1);
    let grant =
        Command::Account { name: "shop".into(), change: AccountChange::Grant(grants(&[OwnLogs], "shop")) };
    core.apply(Position::ZERO, &grant.encode());
    let delete = Command::with_author(
        &Command::DeleteLog { log: LogId(0), force: true }.encode(),
        PrincipalId::of("shop"),
    );
    assert!(matches!(core.apply(Position::ZERO, &delete), Outcome::Denied(_)));
}

#[test]
fn exact_grant_does_not_match_longer_name() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    let [granted_partition, other_partition] = ["tenant1", "tenant10"].map(|name| cluster.create_log(name).1);
    cluster.change_account(
        "one",
        AccountChange::Grant(PREFIX_PERMISSIONS.map(|permission| Grant::exact(permission, "tenant1")).into()),
    );
    cluster.connect(Some(pki.credentials(&client("one"))));
    let query = |it: Query| ClientRequest::query(PartitionId::CORE, it.encode(), ConsistencyLevel::Local);
    for (name, partition) in [("tenant1", granted_partition), ("tenant10", other_partition)] {
        for request in [
            ClientRequest::read(partition, .., ConsistencyLevel::Local),
            ClientRequest::command(&put(name, 0)),
            ClientRequest::command(&grant_lease(name)),
            query(Query::Get(name.into())),
            // A task of the group `name`.
            query(Query::Resource(format!("{name}#3"))),
        ] {
            let result = cluster.request(request);
            assert_eq!(
                (result.is_ok(), is_denied(&result)),
                (partition == granted_partition, partition != granted_partition),
                "{result:?}"
            );
        }
        // Lists and watches need a grant for a prefix, so an exact grant allows neither. The error names the missing
        // permission.
        assert_fails_with(
            cluster.request(query(Query::List { prefix: name.into(), after: None })),
            "read --keys",
        );
        assert_fails_with(
            cluster.request(query(Query::Changes { prefix: name.into(), from: 1 })),
            "read --keys",
        );
    }
}

#[test]
fn lease_renewal_fails_after_permission_is_withdrawn() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.change_account("shop", AccountChange::Grant(grants(&[WriteResources], "pay/")));
    cluster.connect_with_grants(&pki, "shop", &[WriteResources], "shop/");
    let leases = ["shop/leader", "pay/leader"].map(|name| match cluster.command(&grant_lease(name)) {
        Ok(Outcome::Granted { lease, .. }) => lease,
        other => panic!("{other:?}"),
    });
    cluster.change_account("shop", AccountChange::Withdraw(grants(&[WriteResources], "pay/")));
    // The withdrawal closes the old connection, so the outcome of a command that is sent on it would be unknown.
    cluster.connect(Some(pki.credentials(&client("shop"))));
    assert_eq!(cluster.command(&Command::Renew(leases.into())), Ok(Outcome::LostLeases(vec![leases[1]])));
}
