//! A node on the real kernel: its start, its shards, and the hosts that run them.
//!
//! [`prepare`] locks the data directory and returns one [`UnstartedShard`] for each shard. A *host* runs each of them
//! on one thread: the program's executor in turns ([`Shard`]), or a thread of the engine ([`spawn`]). Both run the same
//! function, and differ only in who sleeps. The shards meet in an [`Assembly`].
//!
//! A shard that fails, or whose state machine panics, ends the node: the other shards stop cleanly.

mod assembly;
mod back_end;
pub(crate) mod checks;
mod hosted;
mod shard_run;

pub(crate) use assembly::Assembly;
pub use assembly::OpenedNode;
pub use back_end::io_plan;
pub use hosted::{Shard, UnstartedShard};

use crate::config::Config;
use crate::mailbox::own_thread::enter_node_thread;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::transport::Transport;
use crate::shard::MachineFactory;
use shard_run::{ShardInputs, ShardRun, ThreadOwner};
use std::sync::{Arc, Mutex, PoisonError};
use tidelog_types::ShardId;

/// Makes the transport of each shard, on the shard's thread.
pub type MakeTransport = Box<dyn Fn(&Options) -> Result<Box<dyn Transport>, Error> + Send + Sync>;

/// Runs the checks of a start, and locks the data directory. The WAL is not read.
///
/// # Errors
/// The first refusal of the checks.
pub(crate) fn prepare(
    config: &Config,
    transport: MakeTransport,
    machines: MachineFactory,
) -> Result<(Arc<Assembly>, Vec<UnstartedShard>), Error> {
    let options = Options { boot_id: tidelog_io::Machine::boot_id(), ..Options::from(config) };
    let (plan, shards, lock) = checks::on_own_thread(|| {
        let plan = back_end::plan(config);
        let checks::StartChecks { mut io, shards } =
            checks::run(config, &options, &plan, &transport, &mut Err)?;
        let lock = options.data_dir.lock(&mut *io)?;
        Ok::<_, Error>((plan, shards, lock))
    })??;
    let assembly = Assembly::new(shards, lock);
    let (transport, machines) = (Arc::new(transport), Arc::new(Mutex::new(machines)));
    let shard = |shard| {
        let machines = Arc::clone(&machines);
        let parts = ShardInputs {
            plan: plan.clone(),
            options: options.of_shard(ShardId(shard), shards),
            transport: Arc::clone(&transport),
            machines: Box::new(move |name| machines.lock().unwrap_or_else(PoisonError::into_inner)(name)),
        };
        UnstartedShard::new(ShardRun::new(Arc::clone(&assembly), parts))
    };
    let shards = (0..shards).map(shard).collect();
    Ok((assembly, shards))
}

/// Hosts each shard on a thread of its own.
///
/// # Errors
/// If a thread cannot be started. The node then ends.
pub(crate) fn spawn(shards: Vec<UnstartedShard>) -> Result<(), Error> {
    shards.into_iter().try_for_each(|shard| {
        let number = shard.number();
        let run = move || {
            enter_node_thread();
            shard.into_run().run(ThreadOwner::Thread);
        };
        let spawned = std::thread::Builder::new().name(format!("tidelog-shard-{number}")).spawn(run);
        spawned
            .map(drop)
            .map_err(|e| Error::Host { why: format!("cannot start the thread of shard {number}: {e}") })
    })
}
