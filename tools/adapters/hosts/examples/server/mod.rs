//! The code of the thread-per-core example servers that is the same for each runtime.
//!
//! A node runs one shard on each CPU core. Core c listens on PORT + c, and owns shard c, which has a partition of the
//! log `default`. Each datagram is one record, and the response is its offset. The core that leads the partition
//! receives the record, appends it, replicates it and responds.

use std::error::Error;
use std::net::SocketAddr;
use tidelog::{LocalReplica, config::Config, embedded::Opening, hosting::UnstartedShard};

pub type ServerResult<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// The size of the largest datagram.
pub const DATAGRAM_BYTES: usize = 64 << 10;

/// Opens the node that the command line specifies, and calls `run_core` on one thread per shard. `run_core` gets three
/// arguments: the shard, a future that yields the node's `Engine` once all shards are open, and the UDP address to
/// listen on.
pub fn main(run_core: fn(UnstartedShard, Opening, SocketAddr) -> ServerResult) -> ServerResult {
    let [_, config_file, port] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("give the node's configuration file and the first UDP port".into());
    };
    let port: u16 = port.parse()?;
    let (engine_future, shards) =
        tidelog::hosted(Config::load(config_file)?, tidelog::embedded::no_machines())?;
    let spawn_core = |(shard, port)| {
        let engine_future = engine_future.clone();
        std::thread::spawn(move || run_core(shard, engine_future, SocketAddr::from(([127, 0, 0, 1], port))))
    };
    let threads: Vec<_> = shards.into_iter().zip(port..=u16::MAX).map(spawn_core).collect();
    threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a core has panicked")?)
}

/// Returns this shard's replica of the log `default`, which must have a partition for each shard.
pub async fn replica_of(shard: u32, engine_future: Opening) -> ServerResult<LocalReplica> {
    let engine = engine_future.await?;
    engine.wait_serving(|reason| eprintln!("waiting: {reason}")).await?;
    let log = engine.cluster().open_log("default").await?;
    let local_partition = log.partitions().find(|partition| engine.shard_of(partition.id()) == shard);
    Ok(engine.replica(local_partition.ok_or("set cluster.partitions to at least node.shards")?.id()))
}

/// Appends a record and returns the response. A node that is not the leader responds with an error that names the
/// leader.
pub async fn append_and_respond(replica: &LocalReplica, record: Vec<u8>) -> Vec<u8> {
    match replica.append(record).await {
        Ok(appended) => format!("{}\n", appended.offsets.start).into(),
        Err(error) => format!("error: {error}\n").into(),
    }
}
