//! The constructors of [`Engine`], and [`Opening`]: a future that completes when all shards of a node are open.

use crate::api::engine::{Engine, no_machines};
use crate::config::Config;
use crate::mailbox::node_thread::assert_may_block;
use crate::model::error::Error;
use crate::model::transport::NoTransport;
use crate::runtime::{self, MakeTransport, Rendezvous, UnstartedShard};
use crate::shard::MachineFactory;
use atomic_waker::AtomicWaker;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

impl Engine {
    /// Opens a single node without a network, so the configuration must list only one node. The data directory is
    /// created if it does not exist.
    ///
    /// # Errors
    /// If the configuration lists several nodes, the directory cannot be used, or the log cannot be recovered.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// use tidelog::{Engine, config::Config};
    /// let engine = Engine::open(Config::single(dir.path()))?;
    /// engine.cluster().open_log("default").wait()?.partition(0).append("two apples").wait()?;
    /// engine.close()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open(config: Config) -> Result<Engine, Error> {
        Engine::open_with(config, no_machines())
    }

    /// Like [`Self::open`], with a state machine on each partition for which `machines` returns one.
    ///
    /// # Errors
    /// As [`Self::open`].
    ///
    /// # Examples
    /// ```
    /// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/doc/counter.rs")); }
    /// # use doc::Counter;
    /// # let dir = tempfile::tempdir()?;
    /// use tidelog::{Engine, config::Config, machines};
    /// let engine = Engine::open_with(Config::single(dir.path()), machines(|_| Some(Counter(0))))?;
    /// let appended = engine.cluster().open_log("default").wait()?.partition(0).append("two apples").wait()?;
    /// assert_eq!(appended.result?, "1");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_with(config: Config, machines: MachineFactory) -> Result<Engine, Error> {
        Engine::run_on_threads(Engine::hosted(config, machines)?)
    }

    /// Prepares a single node like [`Self::open_with`], but the application runs the shards on its own threads. Returns
    /// a future of the engine, and the shards in order. [`Shard`](crate::hosting::Shard) has an example.
    ///
    /// This call blocks while it checks the configuration, and creates and locks the data directory. The shards do
    /// everything else in their event loops. `node.cores`, `io.spin` and `io.polled` have no effect on them.
    ///
    /// # Errors
    /// If the configuration lists several nodes, or the directory cannot be used. Errors during recovery are returned
    /// by the [`Opening`].
    pub fn hosted(
        mut config: Config,
        machines: MachineFactory,
    ) -> Result<(Opening, Vec<UnstartedShard>), Error> {
        if config.cluster.nodes.len() > 1 {
            let reason = "[cluster] nodes lists several nodes, which requires networking: open this node with \
                 tidelog_net::open";
            return Err(Error::Config { reason: reason.into() });
        }
        config.node.create = true;
        Engine::prepare(&config, Box::new(|_| Ok(Box::new(NoTransport))), machines, Box::new(|_| {}))
    }

    /// Prepares a node over a transport. The network crate calls this.
    ///
    /// # Errors
    /// As [`Self::hosted`], plus the errors of the transport.
    #[doc(hidden)]
    pub fn prepare(
        config: &Config,
        transport: MakeTransport,
        machines: MachineFactory,
        on_open: OpenHook,
    ) -> Result<(Opening, Vec<UnstartedShard>), Error> {
        let (rendezvous, shards) = runtime::prepare(config, transport, machines)?;
        Ok((Opening::new(rendezvous, on_open), shards))
    }

    /// Runs each shard of a prepared node on its own thread, and waits until the node is open.
    ///
    /// # Errors
    /// The reason why the node stopped before it was open.
    #[doc(hidden)]
    pub fn run_on_threads((opening, shards): (Opening, Vec<UnstartedShard>)) -> Result<Engine, Error> {
        let spawn_result = runtime::spawn(shards);
        spawn_result.and(opening.wait_for_threads())
    }
}

/// A hook that finishes setting up an engine before the application receives it.
pub type OpenHook = Box<dyn Fn(&Engine) + Send + Sync>;

/// The future of a node's [`Engine`], from [`Engine::hosted`]. It completes when every shard is open, or with an error
/// if the node stops before that.
///
/// Each thread may await a clone, and all get the same engine. A clone keeps the node open, as an [`Engine`] does.
#[must_use = "dropping it stops the node"]
pub struct Opening {
    shared: Arc<OpeningState>,
    waker: Arc<AtomicWaker>,
}

struct OpeningState {
    /// The state that the node's shards share during startup and shutdown. Each shard reports there that it is open.
    rendezvous: Arc<Rendezvous>,
    on_open: OpenHook,
    /// Created by the first clone of the [`Opening`] that finds the node open.
    engine: OnceLock<Engine>,
}

impl Opening {
    fn new(rendezvous: Arc<Rendezvous>, on_open: OpenHook) -> Opening {
        Opening {
            shared: Arc::new(OpeningState { rendezvous, on_open, engine: OnceLock::new() }),
            waker: Arc::default(),
        }
    }

    /// Blocks this thread until the node is open. Other threads must drive its shards.
    ///
    /// # Errors
    /// The reason why the node stopped before it was open.
    ///
    /// # Panics
    /// On a thread that hosts a shard, where blocking would deadlock.
    pub fn wait(self) -> Result<Engine, Error> {
        assert_may_block("Opening::wait");
        self.wait_for_threads()
    }

    /// Waits for a node whose shards run on their own threads, so any other thread may block here.
    fn wait_for_threads(mut self) -> Result<Engine, Error> {
        tidelog_io::wait_on_this_thread(None, |cx| Pin::new(&mut self).poll(cx))
            .expect("a wait without a timeout returns a value")
    }
}

impl Future for Opening {
    type Output = Result<Engine, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let OpeningState { rendezvous, on_open, engine } = &*self.shared;
        // Register before checking, so that a change in between is not missed.
        rendezvous.lifecycle.wake_on_change(&self.waker, cx);
        let outcome = rendezvous.lifecycle.outcome();
        if let Some((inboxes, opened)) = rendezvous.opened() {
            let create_engine = || {
                let engine = Engine::new(inboxes, opened);
                on_open(&engine);
                engine
            };
            return Poll::Ready(Ok(engine.get_or_init(create_engine).clone()));
        }
        let stopped_error = || Error::Host { reason: "the node stopped during startup".into() };
        outcome.map_or(Poll::Pending, |outcome| Poll::Ready(Err(outcome.err().unwrap_or_else(stopped_error))))
    }
}

impl Clone for Opening {
    fn clone(&self) -> Opening {
        Opening { shared: Arc::clone(&self.shared), waker: Arc::default() }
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
