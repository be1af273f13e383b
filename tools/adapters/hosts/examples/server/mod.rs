//! The part of the thread-per-core servers that is the same on each runtime.
//!
//! Core c listens on PORT + c, and owns shard c with a partition of the log `default`. Each datagram is one record, and
//! the answer is its offset. The core that leads the partition receives, appends, replicates and answers it.

use std::error::Error;
use std::net::SocketAddr;
use tidelog::{
    LocalReplica,
    config::Config,
    hosting::{Opening, UnstartedShard},
};

pub type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// The size of the largest datagram.
pub const DATAGRAM_BYTES: usize = 64 << 10;

/// Opens the node of the command line, and calls `core` on a thread for each shard.
pub fn main(core: fn(UnstartedShard, Opening, SocketAddr) -> Outcome) -> Outcome {
    let [_, file, port] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("give the node's configuration file and the first UDP port".into());
    };
    let port: u16 = port.parse()?;
    let (opening, shards) = tidelog_net::hosted(Config::load(file)?, tidelog::embedded::no_machines())?;
    let spawn = |(shard, port)| {
        let opening = opening.clone();
        std::thread::spawn(move || core(shard, opening, SocketAddr::from(([127, 0, 0, 1], port))))
    };
    let threads: Vec<_> = shards.into_iter().zip(port..=u16::MAX).map(spawn).collect();
    threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a core has panicked")?)
}

/// Returns the replica that this shard holds. The log `default` needs a partition for each shard.
pub async fn replica_of(shard: u32, opening: Opening) -> Outcome<LocalReplica> {
    let engine = opening.await?;
    engine.wait_serving(|obstacle| eprintln!("waiting: {obstacle}")).await?;
    let log = engine.cluster().open_log("default").await?;
    let own = log.partitions().find(|partition| engine.shard_of(partition.id()) == shard);
    Ok(engine.replica(own.ok_or("set cluster.partitions to at least node.shards")?.id()))
}

/// Appends a record, and returns the answer. A node that does not lead names the one that does.
pub async fn answer(replica: &LocalReplica, record: Vec<u8>) -> Vec<u8> {
    match replica.append(record).await {
        Ok(done) => format!("{}\n", done.offsets.start).into(),
        Err(error) => format!("error: {error}\n").into(),
    }
}
