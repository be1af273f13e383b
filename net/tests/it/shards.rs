//! Nodes with different numbers of shards, in one cluster and over real connections.

use crate::loopback;
use crate::waiting::{LONG, wait_for};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tidelog::config::{Config, InitialMember};
use tidelog::{Engine, NodeStatus, PartitionId};
use tidelog_client::wire::ClientRequest;
use tidelog_client::{Client, ClientOptions, Level, Target};
use tidelog_protocol::{AdminReply, Read, Reply, Request, Until, WaitPolicy};
use tidelog_types::{Index, NodeId, Offset};

const PARTITIONS: u64 = 12;

/// Addresses that are free now, one for each shard.
fn addresses(shards: u32) -> Vec<SocketAddr> {
    (0..shards).map(|_| loopback::free_address()).collect()
}

/// Repeats `ask` until the status covers all shards. A node answers without the shards that are late.
fn of_all_shards(ask: impl Fn() -> NodeStatus) -> NodeStatus {
    wait_for("the status of all shards", || Some(ask()).filter(NodeStatus::has_all_shards))
}

fn config(dir: &Path, initial_members: &[InitialMember], id: u64) -> Config {
    let mut config = Config::single(dir.join(format!("n{id}")));
    config.apply_profile("tiny").unwrap();
    let own = initial_members.iter().find(|initial_member| initial_member.id == NodeId(id)).unwrap();
    config.node.id = NodeId(id);
    config.node.shards = u32::try_from(own.addresses.len()).unwrap();
    // A slow sync of a busy host does not change leaders.
    config.replication.stall_timeout = Duration::from_secs(10);
    config.cluster.name = "shards".into();
    config.cluster.nodes = initial_members.to_vec();
    (config.cluster.partitions, config.cluster.replication) = (PARTITIONS, initial_members.len());
    config
}

fn append(client: &Client, round: u64, kept: &mut BTreeMap<u64, Vec<String>>) {
    for partition in 0..PARTITIONS {
        let payload = format!("{round}/{partition}");
        let appended = client.partition_by_id(PartitionId(partition)).append(payload.clone()).wait();
        // A leader that was killed leaves some outcomes unknown.
        if appended.is_ok() {
            kept.entry(partition).or_default().push(payload);
        }
    }
}

#[test]
fn nodes_with_one_two_and_four_shards_are_one_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let initial_members: Vec<InitialMember> = [(1, 1), (2, 2), (3, 4)]
        .map(|(id, shards)| InitialMember::new(NodeId(id), addresses(shards)))
        .to_vec();
    let open = |id: u64| tidelog_net::open(config(dir.path(), &initial_members, id)).unwrap();
    let mut nodes: BTreeMap<u64, Engine> = (1..=3).map(|id| (id, open(id))).collect();
    for node in nodes.values() {
        node.wait_serving(|_| {}).wait_timeout(LONG).unwrap();
        for partition in (0..PARTITIONS).map(PartitionId) {
            node.replica(partition).wait_for_leader().wait_timeout(LONG).unwrap();
        }
    }
    let seeds =
        initial_members.iter().map(|initial_member| initial_member.addresses[0].socket().unwrap()).collect();
    let client = Client::connect(ClientOptions::new(seeds).cluster("shards").timeout(LONG)).unwrap();
    let mut kept = BTreeMap::new();
    (0..5).for_each(|round| append(&client, round, &mut kept));
    assert_eq!(kept.values().map(Vec::len).sum::<usize>() as u64, 5 * PARTITIONS, "nothing was in the way");

    for id in 1..=3 {
        nodes.remove(&id).unwrap().close().unwrap();
        append(&client, 10 + id, &mut kept);
        let node = open(id);
        node.wait_serving(|_| {}).wait_timeout(LONG).unwrap();
        nodes.insert(id, node);
        append(&client, 20 + id, &mut kept);
    }

    // A client may ask any node for any partition, and each node has everything.
    for (partition, id) in (0..PARTITIONS).flat_map(|partition| (1..=3).map(move |id| (partition, id))) {
        let (mut found, mut next, mut end) = (Vec::new(), Offset(0), Offset(1));
        while next < end {
            let read = client
                .partition_by_id(PartitionId(partition))
                .at(Target::Node(NodeId(id)))
                .read_page(next.., Level::Linearizable);
            let read = read.wait().unwrap();
            (next, end) = (read.next.offset, read.bounds.end);
            found.extend(read.records.into_iter().map(|record| record.payload));
        }
        let missing = kept[&partition].iter().filter(|p| !found.iter().any(|f| f == p.as_bytes()));
        assert_eq!(missing.count(), 0, "partition {partition} on node {id}");
    }
    for (id, node) in &nodes {
        let status = of_all_shards(|| node.status().wait().unwrap());
        assert_eq!(status.core_partition, Some(PartitionId::CORE));
        assert_eq!(status.partitions.len() as u64, PARTITIONS + 1, "node {id}");
        assert!(status.partitions.iter().take(12).all(|partition| partition.high_water >= Index(5)));
    }

    // A request for a whole node goes to all of its shards. It is refused until the other nodes have connected to the
    // restarted one.
    let raise = || client.request(ClientRequest::raise(NodeId(3))).wait();
    let raised = wait_for("the feature level", || raise().ok());
    assert!(matches!(raised, Reply::Admin(AdminReply::Raised { .. })), "{raised:?}");
    let leads = |drained| match client.request(ClientRequest::drain(NodeId(3), drained)).wait().unwrap() {
        Reply::Admin(AdminReply::Drained { leads }) => leads,
        other => panic!("{other:?}"),
    };
    wait_for("a drained node to lead nothing", || (leads(true) == 0).then_some(()));
    drop(client);
    nodes.into_values().for_each(|node| node.close().unwrap());
}

#[test]
fn any_shard_answers_clients_for_its_node() {
    let dir = tempfile::tempdir().unwrap();
    let initial_members = [InitialMember::new(NodeId(1), addresses(3))];
    let node = tidelog_net::open(config(dir.path(), &initial_members, 1)).unwrap();
    for address in initial_members[0].addresses.clone() {
        let client = Client::connect(ClientOptions::at(vec![address.clone()])).unwrap();
        for partition in (0..PARTITIONS).map(PartitionId) {
            let at = client.partition_by_id(partition).append("here").wait().unwrap();
            let read = client
                .partition_by_id(partition)
                .at(Target::Address(address.clone()))
                .read_page(at.offsets.start.., Level::Linearizable);
            assert_eq!(read.wait().unwrap().records[0].payload, "here");
        }
        let status = of_all_shards(|| client.status(Target::Address(address.clone())).wait().unwrap());
        assert_eq!((status.shards, status.partitions.len() as u64), (3, PARTITIONS + 1), "{address}");
        assert!(status.partitions.iter().all(|partition| partition.high_water > Index(0)));
    }
    node.close().unwrap();
}

/// Regression: tails that waited at the wrong shard used up all slots for forwarding between shards. Appends and status
/// requests were refused as busy.
#[test]
fn reads_that_wait_at_the_wrong_shard_keep_nobody_out() {
    const READS: usize = 4400;
    let dir = tempfile::tempdir().unwrap();
    let initial_members = [InitialMember::new(NodeId(1), addresses(2))];
    let mut config = config(dir.path(), &initial_members, 1);
    config.limits = Config::single(dir.path()).limits;
    let node = tidelog_net::open(config).unwrap();
    let (partition, address) = (PartitionId(1), initial_members[0].addresses[0].socket().unwrap());
    let connect =
        || Client::connect(ClientOptions::new(vec![address]).timeout(LONG).in_flight_max(READS)).unwrap();
    let from = connect().partition_by_id(partition).append("before").wait().unwrap().offsets.end;
    let wait_policy = WaitPolicy { time: LONG, until: Until::FirstRecord };
    let read = Request::Read(Read::Records {
        partition,
        from: from.into(),
        to: None,
        bytes_max: 1,
        level: Level::Local,
        wait_policy,
    });
    let readers = [Target::Leader, Target::Node(NodeId(1))].map(|target| (connect(), target));
    let ask = |(client, target): &(Client, Target)| {
        client.request(ClientRequest::new(read.clone()).at(target.clone()))
    };
    let waiting: Vec<_> = readers.iter().cycle().take(READS).map(ask).collect();
    let other = connect();
    let all_wait = (0..1_000_000).any(|_| {
        let status = other.status(Target::Address(address.into())).wait().unwrap();
        status.bounds.iter().any(|queue| queue.name == "parked_reads" && queue.used == READS as u64)
    });
    assert!(all_wait);
    other.partition_by_id(partition).append("after").wait().unwrap();
    for read in waiting {
        assert!(matches!(read.wait(), Ok(Reply::Records(read)) if read.offsets.end == from.next()));
    }
    node.close().unwrap();
}

/// Without routes, each partition would cost a redirect.
#[test]
fn a_client_learns_the_leaders_of_all_partitions_after_a_few_redirects() {
    const MANY: u64 = 300;
    let dir = tempfile::tempdir().unwrap();
    let initial_members =
        [(1, 1), (2, 2), (3, 3)].map(|(id, shards)| InitialMember::new(NodeId(id), addresses(shards)));
    let nodes = [1, 2, 3].map(|id| {
        let mut config = config(dir.path(), &initial_members, id);
        config.cluster.partitions = MANY;
        // On a busy host, short time-outs would change leaders while redirects are counted.
        config.replication.election_timeout = Duration::from_secs(2);
        tidelog_net::open(config).unwrap()
    });
    let partitions = || (0..MANY).map(PartitionId);
    let connect = || {
        Client::connect(
            ClientOptions::new(vec![initial_members[0].addresses[0].socket().unwrap()]).timeout(LONG),
        )
        .unwrap()
    };
    let operator = connect();
    nodes[0].wait_serving(|_| {}).wait_timeout(LONG).unwrap();
    // Node 1 leads nothing, and knows every leader.
    operator.request(ClientRequest::drain(NodeId(1), true)).wait().unwrap();
    for partition in partitions().map(|id| nodes[0].replica(id)) {
        let is_led_elsewhere = (0..1_000_000).any(|_| {
            partition.read_barrier(Level::Linearizable).wait().ok();
            partition.wait_for_leader().wait_timeout(LONG).unwrap() != NodeId(1)
        });
        assert!(is_led_elsewhere);
    }
    wait_for("a partition map", || nodes[0].status().wait().ok()?.map_version.filter(|version| *version > 0));
    let client = connect();
    for partition in partitions() {
        client.partition_by_id(partition).append("record").wait().unwrap();
    }
    let routing = client.routing();
    assert!((4..MANY / 5).contains(&routing.redirects) && routing.map_version > 0, "{routing:?}");
    nodes.iter().for_each(|node| node.close().unwrap());
}
