//! The threads of a node: one for each shard.
//!
//! The node lives on the thread of shard 0, which starts the others and waits for their end. So the lock of the
//! data directory is released when the last of them has ended. A shard that fails, or whose state machine
//! panics, ends the node: the other shards stop cleanly.

mod back_end;
pub(crate) mod checks;

pub use back_end::io_plan;

use crate::config::Config;
use crate::mailbox::inbox::{Inbox, inbox};
use crate::mailbox::inboxes::Inboxes;
use crate::mailbox::life_cycle::{LifeCycle, words};
use crate::mailbox::own_thread::enter_node_thread;
use crate::mailbox::shared_view::SharedView;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::transport::Transport;
use crate::node::{Node, data_dir};
use crate::shard::{MachineFactory, Shard, Turn};
use crossbeam_channel::{Receiver, Sender, bounded};
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use tidelog_io::{Io, IoPlan, Wait, Waker};
use tidelog_types::ShardId;

/// Makes the transport of each shard, on the shard's thread.
pub type MakeTransport = Box<dyn Fn(&Options) -> Result<Box<dyn Transport>, Error> + Send + Sync>;

/// The result of opening a node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Ready {
    /// The address on which shard 0 listens, or `None` without a network.
    pub address: Option<SocketAddr>,
    /// A description of what recovery found. Empty before the cluster's bootstrap.
    pub recovery: String,
}

/// The parts from which the handles of an open node are built.
pub(crate) type Opened = (Inboxes, Ready);

/// Starts the threads of a node, and waits until it is open.
///
/// # Errors
/// The reason why the node ended before it was open.
pub(crate) fn start(
    config: Config,
    transport: MakeTransport,
    machines: MachineFactory,
) -> Result<Opened, Error> {
    let options = Options::from(&config);
    let (opened, opening) = bounded(1);
    let life_cycle = Arc::<LifeCycle>::default();
    let own = Arc::clone(&life_cycle);
    std::thread::Builder::new()
        .name("tidelog-shard-0".into())
        .spawn(move || {
            let commands = Arc::clone(&own);
            own.run(move || run(&config, options, commands, transport, machines, &opened));
        })
        .map_err(|e| Error::Host { why: format!("cannot start the shard's thread: {e}") })?;
    opening.recv().map_err(|_| match life_cycle.wait() {
        Err(error) => error,
        Ok(()) => Error::Host { why: "the node ended while opening".into() },
    })
}

/// Runs the node and shard 0 on the calling thread.
fn run(
    config: &Config,
    options: Options,
    life_cycle: Arc<LifeCycle>,
    transport: MakeTransport,
    machines: MachineFactory,
    opened: &Sender<Opened>,
) -> Result<(), Error> {
    let open = || -> Result<_, Error> {
        let (plan, dir) = (back_end::plan(config), &config.node.data_dir);
        let checks::Checked { mut io, shards } = checks::run(config, &options, &plan, &transport, &mut Err)?;
        data_dir::make(&mut *io, dir).map_err(|e| data_dir::unusable(dir, &e))?;
        let lock = tidelog_io::lock_directory(dir).map_err(|e| data_dir::not_held(dir, e))?;
        let (inbox, mut commands) = inbox(options.inbox_max, io.waker(), Arc::clone(&life_cycle));
        commands.has_threads = true;
        if shards == 1 {
            let own_transport = transport(&options)?;
            let node = Node::open(&mut *io, options, own_transport, commands, machines)?;
            return Ok((io, lock, Threads::default(), node, inbox));
        }
        // Shard 0 gets only its share of the connections and of their memory.
        let options = options.of_shard(ShardId(0), shards);
        let own_transport = transport(&options)?;
        let machines = Arc::new(Mutex::new(machines));
        let spawn = Spawn { plan: &plan, options: &options, life_cycle: &life_cycle, node: io.waker() };
        let (threads, shared_view) = spawn.all(&inbox, Arc::new(transport), &machines)?;
        commands.shared_view = Some(shared_view);
        let node = Node::open(&mut *io, options, own_transport, commands, shared(&machines))?;
        Ok((io, lock, threads, node, inbox))
    };
    // Dropped in the opposite order: the lock outlives what it protects.
    let (mut io, lock, mut threads, node, inbox) = open()?;
    let outcome = drive(&mut *io, node, |node| {
        if threads.opening.iter().any(Receiver::is_empty) {
            return false;
        }
        let mut recovery = describe(node.shard());
        recovery.extend(threads.opening.iter().flat_map(Receiver::try_iter));
        let inboxes = Inboxes::new(inbox.clone(), std::mem::take(&mut threads.inboxes));
        drop(opened.send((inboxes, Ready { address: node.address(), recovery })));
        true
    });
    if let Err(error) = &outcome {
        tracing::error!(%error, "the node ends");
    }
    let outcome = threads.end(&life_cycle, outcome);
    if matches!(outcome, Err(Error::DiskHangs { .. })) {
        // The kernel may still write from this memory into the directory, so both stay held until the process ends.
        std::mem::forget((io, lock));
    }
    outcome
}

/// Runs the turns of a shard until it ends. Once the shard is ready, `announce` is called before each turn until it
/// returns `true`.
fn drive(io: &mut dyn Io, mut node: Node, mut announce: impl FnMut(&Node) -> bool) -> Result<(), Error> {
    let (mut wait, mut announced) = (Wait::No, false);
    loop {
        announced = announced || node.is_ready() && announce(&node);
        match node.turn(io, wait)? {
            Turn::Until(deadline) => wait = Wait::Until(deadline),
            Turn::Stopped => return Ok(()),
        }
    }
}

/// Pins the calling thread to the shard's CPU core, if one is configured.
fn take_core(options: &Options) -> Result<(), Error> {
    options.core().map_or(Ok(()), |core| Ok(tidelog_io::pin_to_core(core)?))
}

/// Returns a description of what recovery found.
fn describe(shard: &Shard) -> String {
    shard.recovery().map(crate::shard::recovery::describe).unwrap_or_default()
}

/// Returns a state machine factory that forwards to one shared between threads.
fn shared(machines: &Arc<Mutex<MachineFactory>>) -> MachineFactory {
    let machines = Arc::clone(machines);
    Box::new(move |partition| machines.lock().unwrap_or_else(PoisonError::into_inner)(partition))
}

/// The threads of the other shards. Dropping it ends them.
#[derive(Default)]
struct Threads {
    threads: Vec<JoinHandle<Result<(), Error>>>,
    /// Each shard sends its recovery report here when it is open.
    opening: Vec<Receiver<String>>,
    inboxes: Vec<Inbox>,
    life_cycle: Option<Arc<LifeCycle>>,
}

impl Threads {
    /// Stops and joins the threads. Returns the first failure. `own` is the outcome of shard 0.
    fn end(mut self, life_cycle: &LifeCycle, own: Result<(), Error>) -> Result<(), Error> {
        if !self.threads.is_empty() {
            life_cycle.stop();
        }
        let mut outcomes = vec![own];
        outcomes.extend(std::mem::take(&mut self.threads).into_iter().map(|thread| {
            thread.join().unwrap_or_else(|panic| Err(Error::Panicked { what: words(&*panic) }))
        }));
        // A hanging disk takes precedence, because the memory and the lock must then stay held.
        let hangs = outcomes.iter().position(|outcome| matches!(outcome, Err(Error::DiskHangs { .. })));
        match hangs {
            Some(at) => outcomes.swap_remove(at),
            None => outcomes.into_iter().collect(),
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(life_cycle) = self.life_cycle.take().filter(|_| !self.threads.is_empty()) {
            life_cycle.stop();
            // Shard 0 did not open, or panicked. That failure is the outcome, so these results are ignored.
            std::mem::take(&mut self.threads).into_iter().for_each(|thread| drop(thread.join()));
        }
    }
}

/// The inputs for starting the threads of the other shards.
struct Spawn<'a> {
    plan: &'a IoPlan,
    options: &'a Options,
    life_cycle: &'a Arc<LifeCycle>,
    /// Wakes shard 0.
    node: Waker,
}

impl Spawn<'_> {
    /// Starts a thread for each shard but shard 0, and connects all of them.
    fn all(
        self,
        first: &Inbox,
        transport: Arc<MakeTransport>,
        machines: &Arc<Mutex<MachineFactory>>,
    ) -> Result<(Threads, Arc<SharedView>), Error> {
        let Spawn { plan, options, life_cycle, node } = self;
        let shared_view = Arc::<SharedView>::default();
        let mut threads = Threads::default();
        threads.life_cycle = Some(Arc::clone(life_cycle));
        life_cycle.enlist(node.clone());
        let mut inboxes = vec![first.clone()];
        for shard in (1..options.shards).map(ShardId) {
            let (started_tx, started_rx) = bounded(1);
            let (open, opening) = bounded(1);
            let of = ShardThread {
                plan: plan.clone(),
                options: options.of_shard(shard, options.shards),
                life_cycle: Arc::clone(life_cycle),
                shared_view: Arc::clone(&shared_view),
                machines: shared(machines),
                node: node.clone(),
            };
            let transport = Arc::clone(&transport);
            let thread = std::thread::Builder::new()
                .name(format!("tidelog-shard-{shard}"))
                .spawn(move || {
                    enter_node_thread();
                    let life_cycle = Arc::clone(&of.life_cycle);
                    let run = AssertUnwindSafe(|| of.run(|options| transport(options), &started_tx, &open));
                    let outcome = catch_unwind(run)
                        .unwrap_or_else(|panic| Err(Error::Panicked { what: words(&*panic) }));
                    if let Err(error) = &outcome {
                        tracing::error!(%shard, %error, "the shard ends, and with it the node");
                    }
                    life_cycle.stop(); // a node cannot continue without one of its shards
                    outcome
                })
                .map_err(|e| Error::Host { why: format!("cannot start the thread of shard {shard}: {e}") })?;
            threads.threads.push(thread);
            threads.opening.push(opening);
            match started_rx.recv() {
                Ok(inbox) => inboxes.push(inbox),
                Err(_) => {
                    let failed = "a shard ended while it was started".to_owned();
                    return Err(threads.end(life_cycle, Ok(())).err().unwrap_or(Error::Host { why: failed }));
                }
            }
        }
        threads.inboxes = inboxes[1..].to_vec();
        shared_view.set_inboxes(inboxes);
        Ok((threads, shared_view))
    }
}

/// The initial state of one shard's thread.
struct ShardThread {
    plan: IoPlan,
    options: Options,
    life_cycle: Arc<LifeCycle>,
    shared_view: Arc<SharedView>,
    machines: MachineFactory,
    node: Waker,
}

impl ShardThread {
    fn run(
        self,
        transport: impl Fn(&Options) -> Result<Box<dyn Transport>, Error>,
        started_tx: &Sender<Inbox>,
        open: &Sender<String>,
    ) -> Result<(), Error> {
        let ShardThread { plan, options, life_cycle, shared_view, machines, node } = self;
        take_core(&options)?;
        let mut io: Box<dyn Io> = back_end::open(&plan)?;
        life_cycle.enlist(io.waker());
        let (inbox, mut commands) = inbox(options.inbox_max, io.waker(), life_cycle);
        (commands.has_threads, commands.shared_view) = (true, Some(shared_view));
        let (shard, own_transport) = (options.shard, transport(&options)?);
        let own = Node::open(&mut *io, options, own_transport, commands, machines)?;
        drop(started_tx.send(inbox));
        let outcome = drive(&mut *io, own, |own| {
            let recovery = format!("; shard {shard}: {}", describe(own.shard()));
            drop(open.send(recovery));
            node.wake();
            true
        });
        if matches!(outcome, Err(Error::DiskHangs { .. })) {
            std::mem::forget(io); // as for shard 0
        }
        outcome
    }
}
