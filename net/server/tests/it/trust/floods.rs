//! A hostile client sends floods, reads no answer, and connects again and again (B30).

use super::rights::{BY_PREFIX, requests};
use super::*;
use crate::common::{MS, PORT, SECOND};
use bytes::Bytes;
use std::collections::BTreeMap;
use tidelog_connection::{Inbound, LayerFactory, NetOp, Pipe, SlabKey, io_tag, of_tag};
use tidelog_io::{Io, Op, Output, Wait};
use tidelog_metadata::Query;
use tidelog_net::internal::Limits;
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, WireError};
use tidelog_net::reads::Target;
use tidelog_protocol::{Level, Read, Request, Start, Until};
use tidelog_sim::SimIo;
use tidelog_types::Offset;

const BUDGET: usize = 16 << 20;
const CONNECTIONS_MAX: usize = 12;
const MACHINE: u64 = 66;

struct Hostile {
    io: SimIo,
    credentials: Arc<Credentials>,
    pipes: BTreeMap<SlabKey, Pipe>,
    dialled: u64,
    /// The bytes that each new connection sends.
    flood: Bytes,
}

impl Hostile {
    fn new(cluster: &Cluster, credentials: Arc<Credentials>) -> Hostile {
        Hostile {
            io: cluster.world.node(MACHINE),
            credentials,
            pipes: BTreeMap::new(),
            dialled: 0,
            flood: Bytes::new(),
        }
    }

    /// Ends its connections, and opens others that send these frames.
    fn reconnect(&mut self, cluster: &Cluster, connections: usize, frames: &[u8]) {
        self.pipes.values_mut().for_each(|pipe| pipe.close(&mut self.io));
        self.flood = [&crate::common::strangers::client_hello(), frames].concat().into();
        for _ in 0..connections {
            self.dialled += 1;
            let address = cluster.world.address(1, PORT).into();
            self.io.submit(io_tag(NetOp::Connect, SlabKey(self.dialled)), Op::Connect { address });
        }
    }

    /// Lets time pass, and returns the most memory that the node's clients have had.
    fn run(&mut self, cluster: &mut Cluster, ms: u64) -> u64 {
        let step = |_| {
            self.turn();
            cluster.run_until(5 * MS, |_| false);
            used(cluster, "client_bytes")
        };
        (0..ms / 5).map(step).max().unwrap()
    }

    fn turn(&mut self) {
        let (io, mut completions) = (&mut self.io, Vec::new());
        io.poll(Wait::No, &mut completions);
        for completion in completions {
            let (op, key) = of_tag(completion.tag).unwrap();
            if let Ok(Output::Connected { conn, .. }) = completion.result {
                let mut pipe = Pipe::new(conn, key, Inbound::new(io.buffers(), 4096, 4096), io.clock().now);
                pipe.set_layer(io, self.credentials.dialled());
                pipe.send(io, [self.flood.clone()].into());
                pipe.receive(io);
                self.pipes.insert(key, pipe);
            }
            let pipe = self.pipes.get_mut(&key).unwrap();
            if op == NetOp::Send {
                drop(pipe.sent(io, completion));
            } else if op == NetOp::Recv
                && matches!(pipe.received(io, completion), Ok(1..))
                && pipe.proven().is_none()
            {
                pipe.receive(io);
            }
        }
    }
}

fn used(cluster: &Cluster, queue: &str) -> u64 {
    cluster.status(1).bounds.iter().find(|it| it.name == queue).unwrap().used
}

/// One node with small limits, and the clients `hostile` and `shop`.
struct Scene {
    cluster: Cluster,
    hostile: Hostile,
    shop: (u64, PartitionId),
    pki: Pki,
}

impl Scene {
    fn new() -> Scene {
        let pki = Pki::new();
        let mut cluster = pki.cluster(1);
        cluster.limits = Some(Limits {
            client_bytes_max: BUDGET,
            client_connections_max: CONNECTIONS_MAX,
            ..Limits::default()
        });
        cluster.crash(1);
        cluster.boot(1);
        let (_, own) = cluster.create("shop");
        cluster.ask(ClientRequest::append(P, vec![7; 200_000])).unwrap();
        cluster.command(&large_put()).unwrap();
        let all = [grants(&BY_PREFIX, "def"), grants(&[Right::Observe], "")].concat();
        cluster.change("hostile", AccountChange::Grant(all));
        let shop = (cluster.enrol(&pki, "shop", &BY_PREFIX, "shop"), own);
        Scene { hostile: Hostile::new(&cluster, pki.credentials(&client("hostile"))), cluster, shop, pki }
    }

    /// Checks that the second client and the admin are served, before any time-out could have freed something.
    fn others_are_served(&mut self, beside: &str) {
        let Scene { cluster, shop: (shop, own), .. } = self;
        let of_shop = vec![
            ClientRequest::append(*own, "x"),
            ClientRequest::read(*own, .., Level::Linearizable),
            ClientRequest::command(&put("shop", 0)),
            watch("shop", 1 << 40).wait_for_answer(Duration::from_millis(5)),
        ];
        for (machine, requests) in
            [(*shop, of_shop), (ADMIN, vec![ClientRequest::status(Target::Node(NodeId(1)))])]
        {
            cluster.act_as(machine);
            let results =
                cluster.ask_all(requests.into_iter().map(|it| it.within(Duration::from_millis(500))));
            assert!(results.iter().all(Result::is_ok), "beside {beside:.300}: {results:?}");
        }
    }

    /// Sends `count` of these requests on each of some connections, and again after a reconnect.
    fn flood(&mut self, requests: &[Request], count: u64, connections: usize) {
        let frames = (0..count).map(|n| {
            wire::encode_request(n << 8, &requests[self.hostile.io.random() as usize % requests.len()])
        });
        let (frames, what) = (Vec::from_iter(frames).concat(), format!("{:?}", requests[0].profile()));
        let asked = |scene: &Scene| {
            scene.cluster.status(1).reports[0].traffic.requests.iter().map(|it| it.1).sum::<u64>()
        };
        let before = asked(self);
        for ms in [60, 60 + count / 5] {
            self.hostile.reconnect(&self.cluster, connections, &frames);
            let most = self.hostile.run(&mut self.cluster, ms);
            assert!(most <= BUDGET as u64, "{most} bytes beside {what:.300}");
            self.others_are_served(&what);
        }
        self.hostile.reconnect(&self.cluster, 0, &[]);
        self.cluster.run_until(2 * SECOND, |_| false);
        assert!(asked(self) > before + 20, "the flood of {what:.300} has not arrived");
        assert_eq!(used(&self.cluster, "client_bytes"), 0, "after {what:.300}");
    }
}

fn large_put() -> Command {
    Command::Put { key: "def".into(), value: vec![7; 24_000], expected: None, lease: 0 }
}

fn watch(prefix: &str, from: u64) -> ClientRequest {
    let query = Query::Changes { prefix: prefix.into(), from };
    ClientRequest::query(PartitionId::CORE, query.encode(), Level::Local)
        .wait_for_answer(Duration::from_secs(50))
}

fn tail(from: Start) -> ClientRequest {
    let mut read = ClientRequest::read_from(P, from, None, Level::Local);
    let Request::Read(Read::Records { wait_policy, .. }) = &mut read.request else { unreachable!() };
    (wait_policy.time, wait_policy.until) = (Duration::from_secs(50), Until::FirstRecord);
    read
}

#[test]
fn no_flood_of_any_request_exceeds_the_budget_or_keeps_others_waiting() {
    let mut scene = Scene::new();
    scene.cluster.act_as(ADMIN);
    let log = scene.cluster.log("default").unwrap().info.id;
    let (last, first): (Vec<_>, Vec<_>) =
        requests(log).into_iter().partition(|(rights, _)| *rights == [Right::OwnLogs]);
    let mut run = wire::encode_request(
        0,
        &ClientRequest::append(P, tidelog_protocol::Batch::from_iter(["a", "b"])).request,
    );
    let header = FrameHeader { kind: FrameKind::AppendRun, ..FrameHeader::decode(&run).unwrap().unwrap() };
    run.truncate(wire::HEADER_BYTES + header.payload_len as usize);
    let run = wire::decode_request(&header, &[], run.split_off(wire::HEADER_BYTES).into()).unwrap().request;
    let mut all = vec![
        run,
        Request::Read(Read::Routes { around: P }),
        tail(Start::End).request,
        watch("def", 1).request,
    ];
    all.extend(first.into_iter().flat_map(|(_, requests)| requests).map(|it| it.request));
    scene.flood(&all, 2000, 4);
    // The requests of an owner end with the deletion of the log.
    all.extend(last.into_iter().flat_map(|(_, requests)| requests).map(|it| it.request));
    for kind in (0..=u8::MAX).filter_map(FrameKind::from_code) {
        let decoded = wire::decode_request(&FrameHeader::new(kind, [0; 5]), &[], Bytes::new());
        let is_drawn = all.iter().any(|request| wire::request_head(0, request).0 == kind);
        assert_eq!(is_drawn, !matches!(decoded, Err(WireError::Unexpected(_))), "{kind:?}");
    }
    all.chunks(1).for_each(|request| scene.flood(request, 300, 1));
}

#[test]
fn answers_that_no_request_has_reserved_stay_within_the_budget() {
    let mut scene = Scene::new();
    let small_read = ClientRequest::read(P, Offset(1).., Level::Local).at_most(1);
    for request in [tail(Offset(1).into()), small_read, watch("def", 1)] {
        scene.flood(&[request.request], 1000, 3);
    }
    scene.flood(&[ClientRequest::append(P, vec![7; 200_000]).request], 20, 6);
    // One record wakes all these tails.
    let frames =
        Vec::from_iter((0..1000).map(|n| wire::encode_request(n, &tail(Start::End).request))).concat();
    scene.hostile.reconnect(&scene.cluster, 1, &frames);
    scene.hostile.run(&mut scene.cluster, 200);
    scene.cluster.ask(ClientRequest::append(P, vec![7; 200_000])).unwrap();
    let held = scene.hostile.run(&mut scene.cluster, 200);
    assert!((200_000..=BUDGET as u64).contains(&held), "{held}");
    scene.others_are_served("woken tails");
}

#[test]
fn a_client_with_all_the_watches_that_it_can_get_leaves_places_to_others() {
    let mut scene = Scene::new();
    let frames =
        Vec::from_iter((0..4000).map(|n| wire::encode_request(n, &watch("def", 1 << 40).request))).concat();
    scene.hostile.reconnect(&scene.cluster, 5, &frames);
    scene.hostile.run(&mut scene.cluster, 2000);
    assert!((8000..9000).contains(&used(&scene.cluster, "parked_reads")));
    scene.others_are_served("watches");
}

#[test]
fn tails_that_are_put_back_get_the_record_that_woke_them() {
    let Scene { mut cluster, pki, .. } = Scene::new();
    cluster.enrol(&pki, "reader", &BY_PREFIX, "");
    let requests =
        std::iter::repeat_n(tail(Offset(2).into()), 100).chain([ClientRequest::append(P, vec![8; 200_000])]);
    for result in &cluster.ask_all(requests.map(|it| it.within(Duration::from_secs(30))))[..100] {
        assert!(
            matches!(result, Ok(Reply::Records(it)) if it.offsets == tidelog_types::Offsets::new(Offset(2), 1))
        );
    }
}

#[test]
fn a_client_with_all_connections_gives_way() {
    for name in ["hostile", "nobody"] {
        let mut scene = Scene::new();
        scene.hostile.credentials = scene.pki.credentials(&client(name));
        // Half a frame keeps a connection from being idle.
        scene.hostile.reconnect(&scene.cluster, CONNECTIONS_MAX, &[0]);
        scene.hostile.run(&mut scene.cluster, 200);
        assert_eq!(used(&scene.cluster, "client_connections"), CONNECTIONS_MAX as u64);
        scene.others_are_served(name);
        scene.cluster.connect(Some(scene.pki.credentials(&client("admin"))));
        scene.cluster.ask(ClientRequest::append(P, "x").within(Duration::from_millis(200))).unwrap();
    }
}

/// Regression: each change evaluated every watch, and woke it after 1,024 versions to report its progress.
#[test]
fn an_idle_watch_sleeps_through_unrelated_changes_and_then_reports_its_progress() {
    let mut cluster = Cluster::start(1, 1);
    let watches = ["idle/", "last"].map(|prefix| watch(prefix, 1).wait_for_answer(Duration::from_secs(5)));
    let keys = std::iter::repeat_n("busy", 1100).chain(["last"]);
    let answers =
        cluster.ask_all(watches.into_iter().chain(keys.map(|key| ClientRequest::command(&put(key, 0)))));
    let seen = [0, 1].map(|at| match &answers[at] {
        Ok(Reply::Answer { answer }) => match tidelog_metadata::Answer::decode(answer) {
            Some(tidelog_metadata::Answer::Changes { changes, next }) => (changes.len(), next),
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    });
    assert_eq!(seen, [(0, 1102), (1, 1102)]);
}
