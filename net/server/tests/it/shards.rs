//! Tests of nodes with several shards, over real connections. The nodes of one cluster may have different numbers of
//! shards.

use crate::nodes::{LONG_TIMEOUT, Nodes, wait_for};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog::PartitionId;
use tidelog::config::Config;
use tidelog::status::NodeStatus;
use tidelog_client::reads::Target;
use tidelog_client::wire::ClientRequest;
use tidelog_client::{Client, ClientOptions, ConsistencyLevel};
use tidelog_protocol::{AdminReply, Read, Reply, Request, Until, WaitPolicy};
use tidelog_types::{Index, NodeId, Offset};

const PARTITIONS: u64 = 12;

/// Calls `get_status` until the status covers all shards, because a node omits the shards that respond late.
fn complete_status(get_status: impl Fn() -> NodeStatus) -> NodeStatus {
    wait_for("the status of all shards", || Some(get_status()).filter(NodeStatus::has_all_shards))
}

/// Starts one node for each element of `shard_counts`, with that many shards.
fn start(shard_counts: &'static [usize], adjust_config: fn(&mut Config)) -> Nodes {
    Nodes::start_with(shard_counts, move |config| {
        config.node.shards = shard_counts[config.node.id.0 as usize - 1] as u32;
        config.cluster.partitions = PARTITIONS;
        adjust_config(config);
    })
}

/// Appends one record to every partition, and adds the acknowledged payloads to the list for their partition.
fn append_to_all(client: &Client, round: u64, acknowledged: &mut BTreeMap<u64, Vec<String>>) {
    for partition in 0..PARTITIONS {
        let payload = format!("{round}/{partition}");
        let appended = client.partition_by_id(PartitionId(partition)).append(payload.clone()).wait();
        // An append may fail with an unknown outcome when its leader stops, so only successful appends are recorded.
        if appended.is_ok() {
            acknowledged.entry(partition).or_default().push(payload);
        }
    }
}

#[test]
fn multithreaded_client_preserves_order_per_partition() {
    let nodes = start(&[2], |_| {});
    let options = ClientOptions::at(nodes.addresses(1)[..1].to_vec()).timeout(LONG_TIMEOUT);
    let client = Client::connect(options.threads(5)).unwrap();
    let send =
        |number: u64| client.partition_by_id(PartitionId(number % PARTITIONS)).append(number.to_string());
    for (number, pending) in (0..).zip(Vec::from_iter((0..50 * PARTITIONS).map(send))) {
        assert_eq!(pending.wait().unwrap().offsets.start, Offset(number / PARTITIONS));
    }
    assert_eq!(Vec::from_iter(client.nodes().into_keys()), [NodeId(1)]);
    // `close` waits for the requests of every thread.
    let final_appends = Vec::from_iter((0..PARTITIONS).map(send).map(drop));
    client.close().wait();
    for partition in (0..final_appends.len() as u64).map(PartitionId) {
        assert_eq!(
            nodes.client().partition_by_id(partition).describe().wait().unwrap().bounds.end,
            // Fifty records from above, and the final one.
            Offset(51)
        );
    }
    nodes.close();
}

#[test]
fn nodes_with_different_shard_counts_form_one_cluster() {
    let mut nodes = start(&[1, 2, 4], |_| {});
    for node in [1, 2, 3].map(|id| nodes.engine(id)) {
        for partition in (0..PARTITIONS).map(PartitionId) {
            node.replica(partition).wait_for_leader().wait_timeout(LONG_TIMEOUT).unwrap();
        }
    }
    let client = nodes.client();
    let mut acknowledged = BTreeMap::new();
    (0..5).for_each(|round| append_to_all(&client, round, &mut acknowledged));
    assert_eq!(
        acknowledged.values().map(Vec::len).sum::<usize>() as u64,
        5 * PARTITIONS,
        "all appends succeed while no node is down"
    );

    // A rolling restart. The round numbers only make the payloads unique.
    for id in 1..=3 {
        nodes.stop(id);
        append_to_all(&client, 10 + id, &mut acknowledged);
        nodes.open(id);
        nodes.engine(id).wait_serving(|_| {}).wait_timeout(LONG_TIMEOUT).unwrap();
        append_to_all(&client, 20 + id, &mut acknowledged);
    }

    // A client may read any partition from any node, and every node has all acknowledged records.
    for (partition, id) in (0..PARTITIONS).flat_map(|partition| (1..=3).map(move |id| (partition, id))) {
        let mut payloads = Vec::new();
        let mut next_offset = Offset(0);
        let mut end_offset = Offset(1);
        while next_offset < end_offset {
            let read = client
                .partition_by_id(PartitionId(partition))
                .at(Target::Node(NodeId(id)))
                .read_page(next_offset.., ConsistencyLevel::Linearizable);
            let read = read.wait().unwrap();
            (next_offset, end_offset) = (read.next.offset, read.bounds.end);
            payloads.extend(read.records.into_iter().map(|record| record.payload));
        }
        let missing = acknowledged[&partition].iter().filter(|p| !payloads.iter().any(|f| f == p.as_bytes()));
        assert_eq!(missing.count(), 0, "partition {partition} on node {id}");
    }
    for id in 1..=3 {
        let status = complete_status(|| nodes.engine(id).status().wait().unwrap());
        assert_eq!(status.core_partition, Some(PartitionId::CORE));
        // The additional partition is the consistent core.
        assert_eq!(status.partitions.len() as u64, PARTITIONS + 1, "node {id}");
        assert!(
            status
                .partitions
                .iter()
                .take(PARTITIONS as usize)
                .all(|partition| partition.high_water >= Index(5))
        );
    }

    // A node-wide request goes to all of the node's shards. The first example raises the feature level, which is
    // rejected until the other nodes have reconnected to the restarted node. The second drains the node, which makes it
    // give up its leaderships.
    let raise_level = || client.request(ClientRequest::raise_feature_level(NodeId(3))).wait();
    let reply = wait_for("the feature level", || raise_level().ok());
    assert!(matches!(reply, Reply::Admin(AdminReply::FeatureLevelRaised { .. })), "{reply:?}");
    let drain_and_count_leaderships =
        || match client.request(ClientRequest::drain(NodeId(3), true)).wait().unwrap() {
            Reply::Admin(AdminReply::Drained { partitions_led }) => partitions_led,
            other => panic!("expected the reply to a drain, got {other:?}"),
        };
    wait_for("a drained node to lead nothing", || (drain_and_count_leaderships() == 0).then_some(()));
    drop(client);
    nodes.close();
}

#[test]
fn any_shard_serves_requests_for_entire_node() {
    let nodes = start(&[3], |_| {});
    for address in nodes.addresses(1) {
        let client = Client::connect(ClientOptions::at(vec![address.clone()])).unwrap();
        for partition in (0..PARTITIONS).map(PartitionId) {
            let appended = client.partition_by_id(partition).append("here").wait().unwrap();
            let read = client
                .partition_by_id(partition)
                .at(Target::Address(address.clone()))
                .read_page(appended.offsets.start.., ConsistencyLevel::Linearizable);
            assert_eq!(read.wait().unwrap().records[0].payload, "here");
        }
        let status = complete_status(|| client.status(Target::Address(address.clone())).wait().unwrap());
        // The status lists the partitions of all shards, and the consistent core.
        assert_eq!((status.shards, status.partitions.len() as u64), (3, PARTITIONS + 1), "{address}");
        assert!(status.partitions.iter().all(|partition| partition.high_water > Index(0)));
    }
    nodes.close();
}

/// Regression test: reads that waited for the next record had arrived at a shard that does not own their partition.
/// They used up all slots for forwarding between shards, so appends and status requests were rejected as busy.
#[test]
fn reads_waiting_at_wrong_shard_do_not_block_others() {
    // More than the 4,096 requests that a shard may forward at a time.
    const READS: usize = 4400;
    let nodes = start(&[2], |config| config.limits = Config::single(&config.node.data_dir).limits);
    // The address is that of shard 0, but shard 1 owns the partition.
    let partition = PartitionId(1);
    let address = nodes.addresses(1)[0].socket().unwrap();
    let connect = || {
        Client::connect(ClientOptions::new(vec![address]).timeout(LONG_TIMEOUT).in_flight_max(READS)).unwrap()
    };
    let end_offset = connect().partition_by_id(partition).append("before").wait().unwrap().offsets.end;
    let wait_policy = WaitPolicy { time: LONG_TIMEOUT, until: Until::FirstRecord };
    let read = Request::Read(Read::Records {
        partition,
        from: end_offset.into(),
        to: None,
        bytes_max: 1,
        is_strict: false,
        consistency: ConsistencyLevel::Local,
        wait_policy,
    });
    let readers = [Target::Leader, Target::Node(NodeId(1))].map(|target| (connect(), target));
    let send_read = |(client, target): &(Client, Target)| {
        client.request(ClientRequest::new(read.clone()).at(target.clone()))
    };
    let waiting_reads: Vec<_> = readers.iter().cycle().take(READS).map(send_read).collect();
    let other_client = connect();
    let all_parked = (0..1_000_000).any(|_| {
        let status = other_client.status(Target::Address(address.into())).wait().unwrap();
        status.queues.iter().any(|queue| queue.name == "parked_reads" && queue.used == READS as u64)
    });
    assert!(all_parked, "not all reads are waiting for the next record");
    other_client.partition_by_id(partition).append("after").wait().unwrap();
    for read in waiting_reads {
        assert!(matches!(read.wait(), Ok(Reply::Records(read)) if read.offsets.end == end_offset.next()));
    }
    nodes.close();
}

/// After four redirects, the client asks a node for its routes, which name the leaders of many partitions at once.
/// Without routes, each partition would cost a redirect.
#[test]
fn client_learns_all_leaders_after_few_redirects() {
    const PARTITION_COUNT: u64 = 300;
    let nodes = start(&[1, 2, 3], |config| {
        config.cluster.partitions = PARTITION_COUNT;
        // On a busy host, a short election timeout would change leaders while the redirects are being counted.
        config.replication.election_timeout = Duration::from_secs(2);
    });
    let partitions = || (0..PARTITION_COUNT).map(PartitionId);
    let connect =
        || Client::connect(ClientOptions::at(nodes.addresses(1).to_vec()).timeout(LONG_TIMEOUT)).unwrap();
    let operator = connect();
    // Drain node 1, so that it leads no partition but knows every leader.
    operator.request(ClientRequest::drain(NodeId(1), true)).wait().unwrap();
    for partition in partitions().map(|id| nodes.engine(1).replica(id)) {
        let is_led_elsewhere = (0..1_000_000).any(|_| {
            partition.read_barrier(ConsistencyLevel::Linearizable).wait().ok();
            partition.wait_for_leader().wait_timeout(LONG_TIMEOUT).unwrap() != NodeId(1)
        });
        assert!(is_led_elsewhere, "the drained node is still the leader");
    }
    wait_for("a partition map", || {
        nodes.engine(1).status().wait().ok()?.map_version.filter(|version| *version > 0)
    });
    let client = connect();
    for partition in partitions() {
        client.partition_by_id(partition).append("record").wait().unwrap();
    }
    let routing = client.routing();
    assert!((4..PARTITION_COUNT / 5).contains(&routing.redirects) && routing.map_version > 0, "{routing:?}");
    nodes.close();
}
