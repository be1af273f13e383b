//! The partition map of a large simulated cluster: its size, and the time in which a new version reaches all nodes.
//!
//! `cargo run --release -p tidelog-simulator --example large -- [NODES] [PARTITIONS]`
//!
//! There are no faults and no checkers. The last node is drained. Times are simulated ones: they count disks, the
//! network and the waits of the protocol, but not the processor.

use std::collections::BTreeMap;
use std::error::Error;
use tidelog::config::Config;
use tidelog::internal::{Commands, Node, Options, Turn};
use tidelog_io::{Io, Wait};
use tidelog_metadata::{Command, Map};
use tidelog_net::internal::{NetOptions, NetTransport};
use tidelog_net::{ClientCore, ClientOptions, ClientRequest};
use tidelog_sim::{SimEvent, SimIo, World};
use tidelog_types::NodeId;

const PORT: u16 = 7000;
const CLIENT: u64 = 200;
const MILLI: u64 = 1_000_000;
/// The run fails if it takes longer.
const END: u64 = 120_000 * MILLI;

struct Cluster {
    world: World,
    nodes: BTreeMap<u64, (SimIo, Node, u64)>,
    client: (SimIo, ClientCore),
    /// The times at which nodes received each version of the map.
    arrivals: BTreeMap<u64, Vec<u64>>,
}

impl Cluster {
    fn start(count: u64, partitions: i64) -> Result<Cluster, Box<dyn Error>> {
        let (world, mut nodes) = (World::new(1), BTreeMap::new());
        for id in 1..=count {
            let config = Config::builder("large")
                .node(id, "/data/node")
                .set("node.create", true)
                .set("cluster.partitions", partitions);
            let config =
                (1..=count).fold(config, |config, id| config.initial_member(id, world.address(id, PORT)));
            let options =
                Options::from(&config.set("wal.segment_size", "16MiB").set("node.shards", 1).build()?);
            let net =
                NetTransport::new(NetOptions::new(options.node, options.nodes.clone(), options.heartbeat));
            let mut io = world.node(id);
            let node = Node::open(&mut io, options, Box::new(net), Commands::none(), tidelog::no_machines())?;
            world.wake(id);
            nodes.insert(id, (io, node, 0));
        }
        let client = (world.node(CLIENT), ClientCore::new(ClientOptions::new(vec![world.address(1, PORT)])));
        Ok(Cluster { world, nodes, client, arrivals: BTreeMap::new() })
    }

    fn turn(&mut self, id: u64) -> Result<(), Box<dyn Error>> {
        let Some((io, node, known)) = self.nodes.get_mut(&id) else {
            let ((io, client), mut completions) = (&mut self.client, Vec::new());
            io.poll(Wait::No, &mut completions);
            completions.into_iter().for_each(|completion| client.complete(io, completion));
            client.tick(io);
            client.flush(io);
            self.world.sleep_until(id, client.deadline());
            return Ok(());
        };
        let Turn::Until(at) = node.turn(io, Wait::No)? else { return Err("a node has stopped".into()) };
        self.world.sleep_until(id, Some(at));
        let version = node.shard().partition_map().map_or(0, Map::version);
        for version in std::mem::replace(known, version) + 1..=version {
            self.arrivals.entry(version).or_default().push(self.world.now());
        }
        Ok(())
    }

    /// Runs until every node has the same version of the map, and that map is `done`. Returns the time in ms.
    fn until(&mut self, done: impl Fn(&Map) -> bool) -> Result<u64, Box<dyn Error>> {
        let began = self.world.now();
        for limit in (began..END).step_by(50 * MILLI as usize) {
            while let Some(SimEvent::Node(id)) = self.world.step_until(limit) {
                self.turn(id)?;
            }
            let (_, first, version) = &self.nodes[&1];
            if self.nodes.values().all(|(.., known)| known == version)
                && first.shard().partition_map().is_some_and(&done)
            {
                return Ok((self.world.now() - began) / MILLI);
            }
        }
        Err("the map has not come to rest".into())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut words = std::env::args().skip(1);
    let count = words.next().map_or(Ok(64), |count| count.parse())?;
    let partitions = words.next().map_or(Ok(10_000), |partitions| partitions.parse())?;
    let mut cluster = Cluster::start(count, partitions)?;
    let bootstrapped =
        cluster.until(|map| map.all().all(|(_, held)| held.reported) && map.orders().next().is_none())?;
    println!(
        "{count} nodes, {partitions} partitions: all are led, and in the map of every node, after {bootstrapped} ms"
    );

    cluster.arrivals.clear();
    let (node, (io, client)) = (NodeId(count), &mut cluster.client);
    let drain = ClientRequest::command(&Command::Drain { node, drained: true });
    client.submit(io, drain, 0).map_err(|_| "the client is full")?;
    cluster.world.wake(CLIENT);
    let drained = cluster.until(|map| !map.holds(node))?;
    let mut delays: Vec<u64> =
        cluster.arrivals.values().map(|times| (times[times.len() - 1] - times[0]) / MILLI).collect();
    delays.sort_unstable();
    let [p50, p99, most] = [50, 99, 100].map(|percent| delays[(delays.len() - 1) * percent / 100]);
    println!("node {node} is drained after {drained} ms and {} versions of the map", delays.len());
    println!(
        "from the first node that has a version to the last: p50 {p50} ms, p99 {p99} ms, at most {most} ms"
    );
    let map = cluster.nodes[&1].1.shard().partition_map();
    println!(
        "the map takes {} bytes in a snapshot",
        postcard::to_allocvec(&map).map_err(|error| error.to_string())?.len()
    );
    Ok(())
}
