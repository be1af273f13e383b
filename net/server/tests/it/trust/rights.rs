//! Tests of the rights of clients.

use super::*;
use crate::common::{PORT, SECOND};
use Right::*;
use tidelog_metadata::{LogSpec, Query};
use tidelog_net::reads::Target;
use tidelog_protocol::{Export, Level, Operation, Read, Request, Write};
use tidelog_types::*;

pub(super) const BY_PREFIX: [Right; 7] =
    [ReadLogs, AppendLogs, OwnLogs, ReadKeys, WriteKeys, ReadResources, WriteResources];

/// Requests about names that begin with `def`, each with the rights below `admin` that allow it.
pub(super) fn requests(log: LogId) -> Vec<(&'static [Right], Vec<ClientRequest>)> {
    use ClientRequest as R;
    const CORE: PartitionId = PartitionId::CORE;
    let (one, name, at) = (NodeId(1), || "def".to_owned(), At::from(Offset(0)));
    let operate = |partition, operation| R::new(Request::operate(partition, operation));
    let (command, query) = (|it| R::command(&it), |it: Query| R::query(CORE, it.encode(), Level::Local));
    let [cursor, held] = ["c", "tidelog-backup-1"].map(|name| name.parse().unwrap());
    let fenced =
        filled!(AppendOptions { fence: Some(Fence { resource: ResourceId::own(1), token: u64::MAX }) });
    let mut restoring = LogSettings::UNTIL_TRIMMED;
    restoring.suspended = Suspended::Everything;
    vec![
        (&[ReadLogs], vec![R::read(P, .., Level::Local), R::query(P, "?", Level::Local)]),
        (
            &[AppendLogs],
            vec![
                R::append(P, "x"),
                R::open_session(P, SessionKey(1)),
                operate(P, Operation::CloseSession { key: SessionKey(3), session: SessionId(1) }),
            ],
        ),
        (
            &[ReadLogs, AppendLogs, OwnLogs, Observe],
            vec![
                operate(P, Operation::Describe),
                query(Query::Log("default".into())),
                query(Query::LogById(log)),
                query(Query::Settled(log)),
            ],
        ),
        (
            &[OwnLogs],
            vec![
                R::new(Request::append(P, fenced, "x".into())),
                operate(P, Operation::Trim { before: at, by: tidelog::writes::Authority::Force }),
                operate(
                    P,
                    Operation::SetCursor {
                        name: CursorName::pack(&cursor),
                        at,
                        expiry: None.into(),
                        by: Default::default(),
                    },
                ),
                operate(P, Operation::DeleteCursor { name: cursor, by: Default::default() }),
                operate(P, Operation::TakeOver { key: SessionKey(2), token: None, window: 0 }),
                operate(P, Operation::Seal { by: tidelog::writes::Authority::Force }),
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
                query(Query::List { prefix: name().into(), behind: None }),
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
                query(Query::Free(name())),
                query(Query::Group { name: name(), seen: 0 }),
            ],
        ),
        (
            &[WriteResources],
            vec![
                command(hold("def")),
                command(Command::Join { group: name(), tasks: 1, holder: name(), time_ms: 1000 }),
                command(Command::GiveBack { group: name(), task: 0, token: 1 }),
            ],
        ),
        (
            &[Observe],
            [
                Query::Leases(0),
                Query::Logs { behind: None },
                Query::Partitions(P),
                Query::Nodes(one),
                Query::FullNodes,
                Query::Progress(one),
                Query::Fates(vec![P]),
            ]
            .map(query)
            .into_iter()
            .chain([R::status(Target::Node(one))])
            .collect(),
        ),
        (
            &[],
            vec![
                R::read(CORE, .., Level::Local),
                R::append(CORE, put("def", 0).encode()),
                operate(CORE, Operation::Describe),
                operate(P, Operation::BeginEra(Era(1))),
                query(Query::List { prefix: b"de".into(), behind: None }),
                query(Query::Accounts(PrincipalId::NONE)),
                R::new(Request::Read(Read::Export { partition: P, end: None, part: Export::Tokens })),
                operate(
                    P,
                    Operation::SetCursor {
                        name: CursorName::pack(&held),
                        at,
                        expiry: None.into(),
                        by: tidelog::writes::Authority::Force,
                    },
                ),
                operate(P, Operation::DeleteCursor { name: held, by: tidelog::writes::Authority::Force }),
                operate(P, Operation::Trim { before: at, by: tidelog::writes::Authority::Admin }),
                command(Command::BackedUp { began_ms: 1 }),
                command(Command::RestoreKey { key: "def".into(), value: vec![], owner: PrincipalId(1) }),
                command(Command::RestoreOwner { log, owner: PrincipalId(1) }),
                R::new(Request::Write(Write::Import { partition: P, entries: vec![0; 64].into() })),
                R::snapshot(P, Target::Leader),
                R::change_members(P, Index(0), [NodeId(66)], []).forced(),
                R::admit(NodeId(66), "stranger:1".parse::<Address>().unwrap(), false),
                R::transfer_leadership(P, None),
                R::forget(P, one),
                R::prepare_recovery(P, one, Generation(9), one).at(Target::Leader),
                R::recover(P, one, Position::ZERO, Generation(9), vec![]).at(Target::Leader),
                R::raise(one),
                R::drain(one, true),
                R::accept_time(one),
                command(Command::Drain { node: one, drained: true }),
                command(Command::Remove { node: one, force: true }),
                command(Command::Move { partition: P, from: one, to: NodeId(66) }),
                command(Command::Cancel(P)),
                command(Command::Freeze(true)),
                command(Command::Skip(Index(1))),
                command(Command::Account {
                    name: "shop".into(),
                    change: AccountChange::Grant(grants(&[Admin], "")),
                }),
                command(Command::NameOrphans { log, name: name(), first: 0, orphans: vec![] }),
                command(Command::Bootstrap { log, spec: LogSpec::default(), nodes: vec![one] }),
                command(Command::Tick),
                command(Command::create_log(
                    LogId(8),
                    "def",
                    LogSpec { settings: restoring, ..LogSpec::default() },
                )),
                R::new(Request::Write(Write::Command {
                    command: Command::with_author(&put("def", 0).encode(), PrincipalId(7)).into(),
                })),
                R::query(CORE, vec![0x7f], Level::Local),
            ],
        ),
    ]
}

#[test]
fn each_request_needs_its_right_and_a_denied_one_changes_nothing() {
    let pki = Pki::new();
    for right in BY_PREFIX.into_iter().chain([Observe]) {
        let mut cluster = pki.cluster(1);
        let log = cluster.log("default").unwrap().info.id;
        cluster.change("shop", AccountChange::Grant(grants(&BY_PREFIX, "other")));
        cluster.enrol(&pki, "shop", &[right], if right == Observe { "" } else { "def" });
        let state = |cluster: &mut Cluster| {
            cluster.run_until(3 * SECOND, |_| false);
            let status = cluster.status(1);
            (
                Vec::from_iter(status.partitions.iter().map(|it| (it.last, it.generation))),
                status.reports[0].traffic.denials,
            )
        };
        let (logs, mut denials) = state(&mut cluster);
        let (allowed, denied): (Vec<_>, Vec<_>) =
            requests(log).into_iter().partition(|(rights, _)| rights.contains(&right));
        for request in denied.into_iter().flat_map(|(_, requests)| requests) {
            let result = cluster.ask(request.clone());
            assert!(is_denied(&result), "{right:?} allows {request:?}: {result:?}");
            denials += 1;
        }
        assert_eq!(state(&mut cluster), (logs, denials));
        for request in allowed.into_iter().flat_map(|(_, requests)| requests) {
            let result = cluster.ask(request.clone());
            assert!(
                matches!(result, Ok(_) | Err(Error::Refused(RequestError::Invalid { .. }))),
                "{right:?}, {request:?}: {result:?}"
            );
        }
    }
}

#[test]
fn sessions_and_leases_belong_to_their_principal() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3);
    let open = |cluster: &mut Cluster| match cluster.ask(ClientRequest::open_session(P, SessionKey(1))) {
        Ok(Reply::SessionOpened { session, .. }) => session,
        other => panic!("{other:?}"),
    };
    let owner = cluster.enrol(&pki, "owner", &BY_PREFIX, "");
    let session = open(&mut cluster);
    let Ok(Outcome::Granted { lease, resource }) = cluster.command(&hold("lock")) else { panic!() };
    let options = filled!(AppendOptions { session: Some(SessionRef { session, sequence: Sequence(1) }) });
    let uses = [hold("lock"), Command::Keep(vec![lease]), put("key", lease), Command::Revoke(lease)];
    let mut uses = Vec::from_iter(uses.iter().map(ClientRequest::command));
    uses.push(ClientRequest::new(Request::append(P, options, "x".into())));
    let options = filled!(AppendOptions { fence: Some(Fence { resource, token: lease }) });
    uses.insert(0, ClientRequest::new(Request::append(P, options, "x".into())));
    for id in 1..=3 {
        cluster.crash(id);
        cluster.boot(id);
    }
    cluster.run_until(3 * SECOND, |_| false);
    cluster.enrol(&pki, "rival", &BY_PREFIX, "");
    assert_ne!(open(&mut cluster), session, "the same key names another session");
    assert!(uses.iter().all(|request| is_denied(&cluster.ask(request.clone()))));
    cluster.act_as(owner);
    assert_eq!(open(&mut cluster), session);
    uses.into_iter().for_each(|request| drop(cluster.ask(request).unwrap()));
}

#[test]
fn no_operation_accepts_the_fencing_token_of_another_client() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    let holder = cluster.enrol(&pki, "holder", &BY_PREFIX, "");
    let Ok(Outcome::Granted { lease, resource }) = cluster.command(&hold("lock")) else { panic!() };
    let (by, at) = (Fence { resource, token: lease }.into(), At::from(Offset(1)));
    let name: CursorName = "reader".parse().unwrap();
    let requests = [
        Operation::SetCursor { name: name.pack(), at, expiry: None.into(), by },
        Operation::DeleteCursor { name, by },
        Operation::Trim { before: at, by },
        Operation::Seal { by },
    ]
    .map(|operation| ClientRequest::new(Request::operate(P, operation)));
    cluster.enrol(&pki, "owner", &[OwnLogs], "");
    for request in requests.clone() {
        fails_with(cluster.ask(request), "the fencing token belongs to another principal");
    }
    cluster.act_as(holder);
    for request in requests {
        cluster.ask(request).unwrap();
    }
}

#[test]
fn a_revocation_ends_open_connections_and_outlasts_a_restart() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3);
    let read =
        ClientRequest::read(P, .., Level::Local).at(Target::Address(cluster.world.address(3, PORT).into()));
    cluster.enrol(&pki, "shop", &[ReadLogs, AppendLogs], "");
    let clients =
        |c: &Cluster| c.status(3).bounds.iter().find(|it| it.name == "client_connections").unwrap().used;
    for change in [AccountChange::Withdraw(grants(&[AppendLogs], "")), AccountChange::Revoke] {
        cluster.ask(read.clone()).unwrap();
        let before = clients(&cluster);
        cluster.change("shop", change);
        assert!(cluster.run_until(SECOND / 100, |c| clients(c) < before));
    }
    fails_with(cluster.ask(read.clone()), "denied: 10.0.0.3:7101: client shop is revoked");
    (1..=3).for_each(|id| cluster.crash(id));
    cluster.boot(3);
    cluster.ask(read.clone()).unwrap_err();
    (1..=2).for_each(|id| cluster.boot(id));
    cluster.change("shop", AccountChange::Reinstate);
    assert!(is_denied(&cluster.ask(read)), "its grants have not come back");
}

#[test]
fn a_node_that_has_heard_of_newer_rights_does_not_follow_its_old_ones() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(5);
    let away = (2..=5)
        .find(|id| cluster.replica(*id, PartitionId::CORE).is_some_and(|it| it.leader != Some(NodeId(*id))))
        .unwrap();
    let read = ClientRequest::read(P, .., Level::Local)
        .at(Target::Address(cluster.world.address(away, PORT).into()));
    cluster.enrol(&pki, "shop", &[ReadLogs], "");
    cluster.ask(read.clone()).unwrap();
    cluster.crash(away);
    cluster.change("shop", AccountChange::Revoke);
    cluster.run_until(SECOND, |_| false);
    // Two nodes of five elect no leader, so only a hello tells of the change.
    (1..=5).filter(|id| *id != away).for_each(|id| cluster.crash(id));
    [1, away].into_iter().for_each(|id| cluster.boot(id));
    cluster.until("the roster", |c| c.roster(away) == c.roster(1));
    fails_with(cluster.ask(read), "has not learned the newest rights");
}

#[test]
fn the_core_checks_the_right_to_a_log_that_the_node_did_not_know() {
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
fn a_grant_for_one_name_opens_no_longer_one() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    let [own, other] = ["tenant1", "tenant10"].map(|name| cluster.create(name).1);
    cluster.change("one", AccountChange::Grant(BY_PREFIX.map(|right| Grant::exact(right, "tenant1")).into()));
    cluster.connect(Some(pki.credentials(&client("one"))));
    let query = |it: Query| ClientRequest::query(PartitionId::CORE, it.encode(), Level::Local);
    for (name, partition) in [("tenant1", own), ("tenant10", other)] {
        for request in [
            ClientRequest::read(partition, .., Level::Local),
            ClientRequest::command(&put(name, 0)),
            ClientRequest::command(&hold(name)),
            query(Query::Get(name.into())),
            query(Query::Resource(format!("{name}#3"))),
        ] {
            let result = cluster.ask(request);
            assert_eq!(
                (result.is_ok(), is_denied(&result)),
                (partition == own, partition != own),
                "{result:?}"
            );
        }
        fails_with(cluster.ask(query(Query::List { prefix: name.into(), behind: None })), "read --keys");
        fails_with(cluster.ask(query(Query::Changes { prefix: name.into(), from: 1 })), "read --keys");
    }
}

#[test]
fn a_lease_is_not_renewed_without_its_right() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.change("shop", AccountChange::Grant(grants(&[WriteResources], "pay/")));
    cluster.enrol(&pki, "shop", &[WriteResources], "shop/");
    let leases = ["shop/leader", "pay/leader"].map(|name| match cluster.command(&hold(name)) {
        Ok(Outcome::Granted { lease, .. }) => lease,
        other => panic!("{other:?}"),
    });
    cluster.change("shop", AccountChange::Withdraw(grants(&[WriteResources], "pay/")));
    assert_eq!(cluster.command(&Command::Keep(leases.into())), Ok(Outcome::Lost(vec![leases[1]])));
}
