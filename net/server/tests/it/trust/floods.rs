//! Tests of client isolation (requirement B30): a hostile client floods a node with requests, never reads a response,
//! and reconnects repeatedly.
//!
//! Two kinds of request are parked at the node: a tail waits for the next record of a log, and a watch waits for a
//! change in the key-value store of the consistent core. The hostile client has permissions on names that start with
//! `def`, such as the log `default`.

use super::permissions::{PREFIX_PERMISSIONS, requests_by_permission};
use super::*;
use crate::common::{MS, PORT, SECOND};
use bytes::Bytes;
use std::collections::BTreeMap;
use tidelog_connection::{Inbound, LayerFactory, NetOp, Pipe, SlabKey, io_tag, parse_io_tag};
use tidelog_io::{Io, Op, Output, Wait};
use tidelog_metadata::Query;
use tidelog_net::internal::Limits;
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, WireError};
use tidelog_net::reads::Target;
use tidelog_protocol::{ConsistencyLevel, Read, Request, Start, Until};
use tidelog_sim::SimIo;
use tidelog_types::Offset;

/// The node's memory limit for the requests and responses of all clients.
const BUDGET_BYTES: usize = 16 << 20;
const CONNECTIONS_MAX: usize = 12;
/// The ID of the simulated machine that runs the hostile client.
const HOSTILE_MACHINE: u64 = 66;
/// A version of the key-value store that no test reaches, so a watch from it never gets a change.
const FUTURE_VERSION: u64 = 1 << 40;

struct HostileClient {
    io: SimIo,
    credentials: Arc<Credentials>,
    /// The connections, keyed by the value of `dial_count` at which they were dialled.
    pipes: BTreeMap<SlabKey, Pipe>,
    dial_count: u64,
    /// The bytes that each new connection sends.
    flood: Bytes,
}

impl HostileClient {
    fn new(cluster: &Cluster, credentials: Arc<Credentials>) -> HostileClient {
        HostileClient {
            io: cluster.world.boot(HOSTILE_MACHINE),
            credentials,
            pipes: BTreeMap::new(),
            dial_count: 0,
            flood: Bytes::new(),
        }
    }

    /// Closes all connections, and opens `connections` new ones that each send `frames`.
    fn reconnect(&mut self, cluster: &Cluster, connections: usize, frames: &[u8]) {
        self.pipes.values_mut().for_each(|pipe| pipe.close(&mut self.io));
        self.flood = [&crate::common::raw_endpoint::client_hello(), frames].concat().into();
        for _ in 0..connections {
            self.dial_count += 1;
            let address = cluster.world.address(1, PORT).into();
            self.io.submit(io_tag(NetOp::Connect, SlabKey(self.dial_count)), Op::Connect { address });
        }
    }

    /// Runs the simulation for `ms` milliseconds, and returns the peak memory use of the node's clients in bytes.
    fn run(&mut self, cluster: &mut Cluster, ms: u64) -> u64 {
        let step = |_| {
            self.tick();
            cluster.run_until(5 * MS, |_| false);
            resource_usage(cluster, "client_bytes")
        };
        (0..ms / 5).map(step).max().unwrap()
    }

    /// Handles I/O completions. A new connection sends the flood, and receives only until the TLS handshake is
    /// complete.
    fn tick(&mut self) {
        let io = &mut self.io;
        let mut completions = Vec::new();
        io.poll(Wait::No, &mut completions);
        for completion in completions {
            let (op, key) = parse_io_tag(completion.tag).unwrap();
            if let Ok(Output::Connected { conn, .. }) = completion.result {
                let mut pipe = Pipe::new(conn, key, Inbound::new(io.buffers(), 4096, 4096), io.clock().now);
                pipe.set_layer(io, self.credentials.client_layer());
                pipe.send(io, [self.flood.clone()].into());
                pipe.receive(io);
                self.pipes.insert(key, pipe);
            }
            let pipe = self.pipes.get_mut(&key).unwrap();
            if op == NetOp::Send {
                drop(pipe.complete_send(io, completion));
            } else if op == NetOp::Recv
                && matches!(pipe.complete_receive(io, completion), Ok(1..))
                && pipe.peer_identity().is_none()
            {
                pipe.receive(io);
            }
        }
    }
}

/// Returns the current usage of one of the bounded resources that node 1 lists in its status.
fn resource_usage(cluster: &Cluster, resource: &str) -> u64 {
    cluster.status(1).queues.iter().find(|it| it.name == resource).unwrap().used
}

/// A single node with small limits, and the clients `hostile` and `shop`.
struct Fixture {
    cluster: Cluster,
    hostile: HostileClient,
    /// The simulated machine of the well-behaved client `shop`, and the partition of its log.
    shop: (u64, PartitionId),
    pki: Pki,
}

impl Fixture {
    fn new() -> Fixture {
        let pki = Pki::new();
        let mut cluster = pki.cluster(1);
        cluster.limits = Some(Limits {
            client_bytes_max: BUDGET_BYTES,
            client_connections_max: CONNECTIONS_MAX,
            ..Limits::default()
        });
        // Restart the node, so that the limits take effect.
        cluster.crash(1);
        cluster.boot(1);
        let (_, shop_partition) = cluster.create_log("shop");
        // A large record (at offset 1) and a large value make the responses to the flood large.
        cluster.request(ClientRequest::append(PARTITION, vec![7; 200_000])).unwrap();
        cluster.command(&large_put()).unwrap();
        let hostile_grants =
            [grants(&PREFIX_PERMISSIONS, "def"), grants(&[PermissionKind::Observe], "")].concat();
        cluster.change_account("hostile", AccountChange::Grant(hostile_grants));
        let shop = (cluster.connect_with_grants(&pki, "shop", &PREFIX_PERMISSIONS, "shop"), shop_partition);
        Fixture {
            hostile: HostileClient::new(&cluster, pki.credentials(&client("hostile"))),
            cluster,
            shop,
            pki,
        }
    }

    /// Asserts that `shop` and the admin are served promptly, before any timeout could have freed resources.
    fn assert_others_are_served(&mut self, flood_description: &str) {
        let Fixture { cluster, shop: (shop, shop_partition), .. } = self;
        let shop_requests = vec![
            ClientRequest::append(*shop_partition, "x"),
            ClientRequest::read(*shop_partition, .., ConsistencyLevel::Linearizable),
            ClientRequest::command(&put("shop", 0)),
            watch("shop", FUTURE_VERSION).wait_for_result(Duration::from_millis(5)),
        ];
        for (machine, requests) in
            [(*shop, shop_requests), (ADMIN, vec![ClientRequest::status(Target::Node(NodeId(1)))])]
        {
            cluster.act_as(machine);
            let results =
                cluster.request_all(requests.into_iter().map(|it| it.within(Duration::from_millis(500))));
            assert!(results.iter().all(Result::is_ok), "during {flood_description:.300}: {results:?}");
        }
    }

    /// Sends `count` requests, drawn at random from `requests`, on each of `connections` connections, and repeats that
    /// after a reconnect. Asserts that memory stays within the budget, that other clients are served, and that all
    /// memory is released afterwards.
    fn flood(&mut self, requests: &[Request], count: u64, connections: usize) {
        let frames = (0..count).map(|n| {
            // The request numbers are 256 apart, because a coalesced request also uses the numbers after its own.
            wire::encode_request(n << 8, &requests[self.hostile.io.random() as usize % requests.len()])
        });
        let frames = Vec::from_iter(frames).concat();
        let description = format!("{:?}", requests[0].profile());
        let request_count = |fixture: &Fixture| {
            fixture.cluster.status(1).reports[0]
                .traffic
                .requests
                .iter()
                .flat_map(|way| way.requests.values())
                .sum::<u64>()
        };
        let count_before = request_count(self);
        for duration_ms in [60, 60 + count / 5] {
            self.hostile.reconnect(&self.cluster, connections, &frames);
            let peak_bytes = self.hostile.run(&mut self.cluster, duration_ms);
            assert!(peak_bytes <= BUDGET_BYTES as u64, "{peak_bytes} bytes during {description:.300}");
            self.assert_others_are_served(&description);
        }
        // Close all hostile connections.
        self.hostile.reconnect(&self.cluster, 0, &[]);
        self.cluster.run_until(2 * SECOND, |_| false);
        assert!(request_count(self) > count_before + 20, "the flood of {description:.300} has not arrived");
        assert_eq!(resource_usage(&self.cluster, "client_bytes"), 0, "after {description:.300}");
    }
}

fn large_put() -> Command {
    Command::Put { key: "def".into(), value: vec![7; 24_000], expected: None, lease: 0 }
}

/// Returns a watch on the keys with this prefix, which waits up to 50 seconds for a change at version `from` or later.
fn watch(prefix: &str, from: u64) -> ClientRequest {
    let query = Query::Changes { prefix: prefix.into(), from };
    ClientRequest::query(PartitionId::CORE, query.encode(), ConsistencyLevel::Local)
        .wait_for_result(Duration::from_secs(50))
}

/// Returns a tail read, which waits up to 50 seconds for the first record.
fn tail(from: Start) -> ClientRequest {
    let mut read = ClientRequest::read_from(PARTITION, from, None, ConsistencyLevel::Local);
    let Request::Read(Read::Records { wait_policy, .. }) = &mut read.request else { unreachable!() };
    (wait_policy.time, wait_policy.until) = (Duration::from_secs(50), Until::FirstRecord);
    read
}

#[test]
fn floods_never_exceed_budget_or_starve_other_clients() {
    let mut fixture = Fixture::new();
    fixture.cluster.act_as(ADMIN);
    let log = fixture.cluster.log("default").unwrap().info.id;
    let (owner_requests, other_requests): (Vec<_>, Vec<_>) = requests_by_permission(log)
        .into_iter()
        .partition(|(permissions, _)| *permissions == [PermissionKind::OwnLogs]);
    // Build a coalesced request (several appends in one frame) by re-labelling the frame of an append with two records.
    let mut coalesced = wire::encode_request(
        0,
        &ClientRequest::append(PARTITION, tidelog_protocol::Batch::from_iter(["a", "b"])).request,
    );
    let header =
        FrameHeader { kind: FrameKind::AppendCoalesced, ..FrameHeader::decode(&coalesced).unwrap().unwrap() };
    coalesced.truncate(wire::HEADER_BYTES + header.payload_len as usize);
    let coalesced =
        wire::decode_request(&header, &[], coalesced.split_off(wire::HEADER_BYTES).into()).unwrap().request;
    let mut flood_requests = vec![
        coalesced,
        Request::Read(Read::Routes { around: PARTITION }),
        tail(Start::End).request,
        watch("def", 1).request,
    ];
    flood_requests.extend(other_requests.into_iter().flat_map(|(_, requests)| requests).map(|it| it.request));
    let request_count = 2000;
    let connections = 4;
    fixture.flood(&flood_requests, request_count, connections);
    // The requests that need the permission to own logs go last, because they end by deleting the log.
    flood_requests.extend(owner_requests.into_iter().flat_map(|(_, requests)| requests).map(|it| it.request));
    // Check that the floods include every kind of frame that a node accepts as a request.
    for kind in (0..=u8::MAX).filter_map(FrameKind::from_code) {
        let decoded = wire::decode_request(&FrameHeader::new(kind, [0; 5]), &[], Bytes::new());
        let is_covered = flood_requests.iter().any(|request| wire::request_head(0, request).0 == kind);
        assert_eq!(is_covered, !matches!(decoded, Err(WireError::Unexpected(_))), "{kind:?}");
    }
    // Flood with each request on its own, 300 times over one connection.
    flood_requests.chunks(1).for_each(|request| fixture.flood(request, 300, 1));
}

/// The node reserves little or no memory for these requests when it admits them, but their responses are large.
#[test]
fn responses_without_reserved_memory_stay_within_budget() {
    let mut fixture = Fixture::new();
    let small_read = ClientRequest::read(PARTITION, Offset(1).., ConsistencyLevel::Local).with_bytes_max(1);
    for request in [tail(Offset(1).into()), small_read, watch("def", 1)] {
        fixture.flood(&[request.request], 1000, 3);
    }
    fixture.flood(&[ClientRequest::append(PARTITION, vec![7; 200_000]).request], 20, 6);
    // A single record wakes all of these tail reads.
    let frames =
        Vec::from_iter((0..1000).map(|n| wire::encode_request(n, &tail(Start::End).request))).concat();
    fixture.hostile.reconnect(&fixture.cluster, 1, &frames);
    fixture.hostile.run(&mut fixture.cluster, 200);
    fixture.cluster.request(ClientRequest::append(PARTITION, vec![7; 200_000])).unwrap();
    let peak_bytes = fixture.hostile.run(&mut fixture.cluster, 200);
    assert!((200_000..=BUDGET_BYTES as u64).contains(&peak_bytes), "{peak_bytes}");
    fixture.assert_others_are_served("woken tails");
}

/// A single client may use about 8,500 of a node's slots for parked reads, and the flood has 20,000 watches.
#[test]
fn watch_flood_leaves_slots_for_other_clients() {
    let mut fixture = Fixture::new();
    let frames =
        Vec::from_iter((0..4000).map(|n| wire::encode_request(n, &watch("def", FUTURE_VERSION).request)))
            .concat();
    fixture.hostile.reconnect(&fixture.cluster, 5, &frames);
    fixture.hostile.run(&mut fixture.cluster, 2000);
    assert!((8000..9000).contains(&resource_usage(&fixture.cluster, "parked_reads")));
    fixture.assert_others_are_served("watches");
}

/// One large record wakes 100 tail reads, whose responses together exceed the memory budget. The reads that are put
/// back to wait for memory must still return that record.
#[test]
fn requeued_tail_reads_return_record_that_woke_them() {
    let Fixture { mut cluster, pki, .. } = Fixture::new();
    cluster.connect_with_grants(&pki, "reader", &PREFIX_PERMISSIONS, "");
    let requests = std::iter::repeat_n(tail(Offset(2).into()), 100)
        .chain([ClientRequest::append(PARTITION, vec![8; 200_000])]);
    for result in &cluster.request_all(requests.map(|it| it.within(Duration::from_secs(30))))[..100] {
        assert!(
            matches!(result, Ok(Reply::Records(it)) if it.offsets == tidelog_types::Offsets::new(Offset(2), 1))
        );
    }
}

#[test]
fn client_holding_all_connections_is_evicted_for_others() {
    // The client `nobody` has a valid certificate, but no permissions.
    for name in ["hostile", "nobody"] {
        let mut fixture = Fixture::new();
        fixture.hostile.credentials = fixture.pki.credentials(&client(name));
        // A partial frame prevents the connection from counting as idle.
        fixture.hostile.reconnect(&fixture.cluster, CONNECTIONS_MAX, &[0]);
        fixture.hostile.run(&mut fixture.cluster, 200);
        assert_eq!(resource_usage(&fixture.cluster, "client_connections"), CONNECTIONS_MAX as u64);
        fixture.assert_others_are_served(name);
        fixture.cluster.connect(Some(fixture.pki.credentials(&client("admin"))));
        fixture
            .cluster
            .request(ClientRequest::append(PARTITION, "x").within(Duration::from_millis(200)))
            .unwrap();
    }
}

/// Regression test: every change evaluated every watch, and an idle watch was woken after 1,024 versions only to report
/// how far it had got. It must report that only when its wait ends.
#[test]
fn idle_watch_ignores_unrelated_changes_then_reports_progress() {
    let seed = 1;
    let node_count = 1;
    let mut cluster = Cluster::start(seed, node_count);
    let watches = ["idle/", "last"].map(|prefix| watch(prefix, 1).wait_for_result(Duration::from_secs(5)));
    let keys = std::iter::repeat_n("busy", 1100).chain(["last"]);
    let responses =
        cluster.request_all(watches.into_iter().chain(keys.map(|key| ClientRequest::command(&put(key, 0)))));
    let progress = [0, 1].map(|i| match &responses[i] {
        Ok(Reply::QueryResult { result: response }) => {
            match tidelog_metadata::QueryResponse::decode(response) {
                Some(tidelog_metadata::QueryResponse::Changes { changes, next }) => (changes.len(), next),
                other => panic!("{other:?}"),
            }
        }
        other => panic!("{other:?}"),
    });
    // The first watch continues at version 1102, after the 1,101 puts. Only the second has a change, which may have
    // overtaken puts that were rejected as busy and retried.
    let Some(Ok(Reply::Appended { results, .. })) = responses.last() else {
        panic!("the last put has failed")
    };
    let Some(tidelog_metadata::Outcome::Done { version }) =
        tidelog_metadata::Outcome::decode(&results.last().unwrap())
    else {
        panic!("{results:?}")
    };
    assert_eq!((progress[0], progress[1].0), ((0, 1102), 1));
    assert!((version + 1..=1102).contains(&progress[1].1), "{progress:?} after version {version}");
}
