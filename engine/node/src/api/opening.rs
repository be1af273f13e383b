//! [`Opening`]: the wait until all shards of a node are open.

use crate::api::engine::Engine;
use crate::mailbox::own_thread::assert_may_wait;
use crate::model::error::Error;
use crate::runtime::Assembly;
use atomic_waker::AtomicWaker;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

/// Completes an engine before the program gets it.
pub type Finish = Box<dyn Fn(&Engine) + Send + Sync>;

/// The future of a node's [`Engine`], from [`Engine::hosted`]. It is ready when every shard is open, or with the error
/// of a node that has ended before.
///
/// Each thread may await a clone, and all get the same engine. A clone keeps the node open, as an [`Engine`] does.
#[must_use = "dropping it stops the node"]
pub struct Opening {
    shared: Arc<OpeningState>,
    waker: Arc<AtomicWaker>,
}

struct OpeningState {
    assembly: Arc<Assembly>,
    finish: Finish,
    engine: OnceLock<Engine>,
}

impl Opening {
    pub(super) fn new(assembly: Arc<Assembly>, finish: Finish) -> Opening {
        Opening {
            shared: Arc::new(OpeningState { assembly, finish, engine: OnceLock::new() }),
            waker: Arc::default(),
        }
    }

    /// Blocks this thread until the node is open. Other threads must turn its shards.
    ///
    /// # Errors
    /// The reason why the node ended before it was open.
    ///
    /// # Panics
    /// On a thread that hosts a shard, where it would wait for itself.
    pub fn wait(self) -> Result<Engine, Error> {
        assert_may_wait("Opening::wait");
        self.wait_for_threads()
    }

    /// Waits for a node whose shards have threads of their own. Any other thread may do so.
    pub(super) fn wait_for_threads(mut self) -> Result<Engine, Error> {
        tidelog_io::wait_on_this_thread(None, |cx| Pin::new(&mut self).poll(cx))
            .expect("there is no time limit")
    }
}

impl Future for Opening {
    type Output = Result<Engine, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let OpeningState { assembly, finish, engine } = &*self.shared;
        // Register before checking, so that a change in between is not missed.
        assembly.life_cycle.wake_at_change(&self.waker, cx);
        let outcome = assembly.life_cycle.outcome();
        if let Some((inboxes, ready)) = assembly.opened() {
            let make = || {
                let engine = Engine::new(inboxes, ready);
                finish(&engine);
                engine
            };
            return Poll::Ready(Ok(engine.get_or_init(make).clone()));
        }
        let stopped = || Error::Host { why: "the node ended while opening".into() };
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
            self.assembly.life_cycle.stop();
        }
    }
}

impl std::fmt::Debug for Opening {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Opening")
    }
}
