//! [`Opening`]: a future that completes when all shards of a node are open.

use crate::api::engine::Engine;
use crate::mailbox::node_thread::assert_may_block;
use crate::model::error::Error;
use crate::runtime::Rendezvous;
use atomic_waker::AtomicWaker;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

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
    rendezvous: Arc<Rendezvous>,
    on_open: OpenHook,
    engine: OnceLock<Engine>,
}

impl Opening {
    pub(super) fn new(rendezvous: Arc<Rendezvous>, on_open: OpenHook) -> Opening {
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
    pub(super) fn wait_for_threads(mut self) -> Result<Engine, Error> {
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
        let stopped = || Error::Host { reason: "the node ended while opening".into() };
        outcome.map_or(Poll::Pending, |outcome| Poll::Ready(Err(outcome.err().unwrap_or_else(stopped))))
    }
}

impl Clone for Opening {
    fn clone(&self) -> Opening {
        Opening { shared: Arc::clone(&self.shared), waker: Arc::default() }
    }
}

impl Drop for OpeningState {
    fn drop(&mut self) {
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
