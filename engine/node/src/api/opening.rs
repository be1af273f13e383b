//! The preparation of a node, and [`Opening`]: a future that completes when all its shards are open.

use crate::api::engine::Engine;
use crate::api::service::Service;
use crate::config::Config;
use crate::mailbox::node_thread::assert_may_block;
use crate::model::error::Error;
use crate::model::transport::NoTransport;
use crate::runtime::{self, MakeTransport, Rendezvous, UnstartedShard};
use crate::shard::MachineFactory;
use atomic_waker::AtomicWaker;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll};

/// A node whose data directory is locked, and whose shards have not started.
pub type Prepared = (Opening, Vec<UnstartedShard>);

/// Checks the configuration, and creates and locks the data directory. The shards do everything else.
///
/// # Errors
/// If a check fails, or the directory cannot be used. The [`Opening`] returns the errors of the recovery.
pub fn prepare(
    config: &Config,
    transport: MakeTransport,
    machines: MachineFactory,
) -> Result<Prepared, Error> {
    let (rendezvous, shards) = runtime::prepare(config, transport, machines)?;
    let state = OpeningState { rendezvous, services: Mutex::default(), engine: OnceLock::new() };
    Ok((Opening::new(Ok(Arc::new(state))), shards))
}

/// Like [`prepare`], for a single node that listens on no port.
///
/// # Errors
/// As [`prepare`], and if the configuration lists several nodes.
pub fn prepare_without_network(config: &Config, machines: MachineFactory) -> Result<Prepared, Error> {
    if config.cluster.nodes.len() > 1 {
        let reason = "cluster.nodes lists several nodes, but this node runs without a network".into();
        return Err(Error::Config { reason });
    }
    let mut config = config.clone();
    config.node.create = true;
    prepare(&config, Box::new(|_| Ok(Box::new(NoTransport))), machines)
}

/// The future of a node's [`Engine`], from `tidelog::open`. It completes when every shard has recovered its WAL, or with
/// the error that prevents the node from starting.
///
/// Each thread may await a clone, and all get the same engine. A clone keeps the node open, as an [`Engine`] does.
#[must_use = "dropping it stops the node: await it, or call wait()"]
pub struct Opening {
    shared: Result<Arc<OpeningState>, Error>,
    waker: Arc<AtomicWaker>,
    /// Whether the shards run on their own threads, so that any other thread may block on them.
    has_threads: bool,
}

struct OpeningState {
    /// The state that the node's shards share during startup and shutdown. Each shard reports there that it is open.
    rendezvous: Arc<Rendezvous>,
    /// The services that have not been started yet.
    services: Mutex<Vec<Arc<dyn Service>>>,
    /// Created by the first clone of the [`Opening`] that finds the node open.
    engine: OnceLock<Result<Engine, Error>>,
}

impl Opening {
    fn new(shared: Result<Arc<OpeningState>, Error>) -> Opening {
        Opening { shared, waker: Arc::default(), has_threads: false }
    }

    /// Runs each shard of a prepared node on its own thread.
    #[doc(hidden)]
    pub fn on_threads(prepared: Result<Prepared, Error>) -> Opening {
        let spawn = |(opening, shards): Prepared| match runtime::spawn(shards) {
            Ok(()) => opening.shared,
            Err(error) => {
                // The shards that did start must release the directory before the error is reported.
                drop(Opening { has_threads: true, ..opening }.wait());
                Err(error)
            }
        };
        Opening { has_threads: true, ..Opening::new(prepared.and_then(spawn)) }
    }

    /// Runs `service` for as long as the node runs. If the shards have started already, the service may never
    /// be told to stop. The call must precede the first poll.
    #[doc(hidden)]
    pub fn attach(&self, service: Arc<dyn Service>) {
        let Ok(shared) = &self.shared else { return service.stop() };
        shared.services.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&service));
        shared.rendezvous.on_exit(Box::new(move || service.stop()));
    }

    /// Blocks this thread until the node is open.
    ///
    /// # Errors
    /// The reason why the node did not start.
    ///
    /// # Panics
    /// If the application runs the shards and this thread hosts one, because blocking would deadlock.
    pub fn wait(mut self) -> Result<Engine, Error> {
        if !self.has_threads {
            assert_may_block("Opening::wait");
        }
        tidelog_io::wait_on_this_thread(None, |cx| Pin::new(&mut self).poll(cx))
            .expect("a wait without a timeout returns a value")
    }
}

impl Future for Opening {
    type Output = Result<Engine, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let OpeningState { rendezvous, services, engine } = &**self.shared.as_ref().map_err(Error::clone)?;
        // Register before checking, so that a change in between is not missed.
        rendezvous.lifecycle.wake_on_change(&self.waker, cx);
        let outcome = rendezvous.lifecycle.outcome();
        if let Some((inboxes, mut opened)) = rendezvous.opened() {
            let create_engine = || {
                let services = std::mem::take(&mut *services.lock().unwrap_or_else(PoisonError::into_inner));
                services.iter().for_each(|service| service.describe(&mut opened));
                let engine = Engine::new(inboxes, opened);
                services.iter().try_for_each(|service| service.start(engine.for_service()))?;
                Ok(engine)
            };
            return Poll::Ready(engine.get_or_init(create_engine).clone());
        }
        let stopped_error = || Error::Host { reason: "the node stopped during startup".into() };
        outcome.map_or(Poll::Pending, |outcome| Poll::Ready(Err(outcome.err().unwrap_or_else(stopped_error))))
    }
}

impl Clone for Opening {
    fn clone(&self) -> Opening {
        Opening { has_threads: self.has_threads, ..Opening::new(self.shared.clone()) }
    }
}

impl Drop for OpeningState {
    fn drop(&mut self) {
        // If no engine was created, the application has no other handle with which it could stop the node.
        if self.engine.get().is_none() {
            self.rendezvous.lifecycle.stop();
        }
    }
}

impl std::fmt::Debug for Opening {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Opening")
    }
}
