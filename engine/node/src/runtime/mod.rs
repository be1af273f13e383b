//! Runs a node on the real kernel (as opposed to the simulator): its startup, its shards, and the hosts that drive
//! them.
//!
//! [`prepare`] locks the data directory and returns one [`UnstartedShard`] for each shard. A *host* then drives each
//! shard on a single thread. The host is either the application's executor, one tick at a time ([`Shard`]), or a thread
//! that the engine owns ([`spawn`]). Both run the same function, and differ only in who blocks while the shard is idle.
//! The shards coordinate their startup and shutdown through a [`Rendezvous`].
//!
//! If a shard fails or its state machine panics, the whole node shuts down, and the other shards stop cleanly.

mod back_end;
pub(crate) mod checks;
mod host_defaults;
mod hosted;
mod rendezvous;
mod shard_runner;

pub use back_end::io_plan;
pub use host_defaults::{fit_to_host, resolve_shard_count};
pub use hosted::{Shard, UnstartedShard};
pub use rendezvous::OpenedNode;
pub(crate) use rendezvous::Rendezvous;

use crate::config::Config;
use crate::mailbox::node_thread::enter_node_thread;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::transport::Transport;
use crate::shard::MachineFactory;
use shard_runner::{ShardInputs, ShardRunner, ThreadOwner};
use std::sync::{Arc, Mutex, PoisonError};
use tidelog_types::ShardId;

/// Creates the transport of each shard, on that shard's thread.
pub type MakeTransport = Box<dyn Fn(&Options) -> Result<Box<dyn Transport>, Error> + Send + Sync>;

/// Runs the startup checks and locks the data directory. The WAL is not read yet.
///
/// # Errors
/// Returns the error of the first check that fails.
pub(crate) fn prepare(
    config: &Config,
    transport: MakeTransport,
    machine_factory: MachineFactory,
) -> Result<(Arc<Rendezvous>, Vec<UnstartedShard>), Error> {
    let options = Options { boot_id: tidelog_io::Machine::boot_id(), ..Options::from(config) };
    let (plan, shard_count, lock) = checks::on_unpinned_thread(|| {
        let plan = back_end::plan(config);
        let checks::StartChecks { mut io, shard_count } =
            checks::run(config, &options, &plan, &transport, &mut Err)?; // `Err` stops at the first failed check
        let lock = options.data_dir.lock(&mut *io)?;
        Ok::<_, Error>((plan, shard_count, lock))
    })??;
    let rendezvous = Rendezvous::new(shard_count, lock);
    let transport = Arc::new(transport);
    let machine_factory = Arc::new(Mutex::new(machine_factory));
    let make_shard = |shard_number| {
        let machine_factory = Arc::clone(&machine_factory);
        let inputs = ShardInputs {
            plan: plan.clone(),
            options: options.for_shard(ShardId(shard_number), shard_count),
            transport: Arc::clone(&transport),
            machine_factory: Box::new(move |name| {
                machine_factory.lock().unwrap_or_else(PoisonError::into_inner)(name)
            }),
        };
        UnstartedShard::new(ShardRunner::new(Arc::clone(&rendezvous), inputs))
    };
    let shards = (0..shard_count).map(make_shard).collect();
    Ok((rendezvous, shards))
}

/// Runs each shard on a dedicated thread.
///
/// # Errors
/// Fails if a thread cannot be started. The node then shuts down.
pub(crate) fn spawn(shards: Vec<UnstartedShard>) -> Result<(), Error> {
    shards.into_iter().try_for_each(|shard| {
        let number = shard.number();
        let run = move || {
            enter_node_thread();
            shard.into_runner().run(ThreadOwner::Engine);
        };
        let spawned = std::thread::Builder::new().name(format!("tidelog-shard-{number}")).spawn(run);
        spawned
            .map(drop)
            .map_err(|e| Error::Host { reason: format!("cannot start the thread of shard {number}: {e}") })
    })
}
