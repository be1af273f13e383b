//! [`Driver`]: a [`Client`] whose threads are replaced by calls, so that the simulator can run the handles.

use crate::leases::{Keeper, PendingRenewal};
use crate::worker::Worker;
use crate::{Client, ClientOptions};
use core::sync::atomic::{AtomicU64, Ordering};
use core::task::{Context, Waker};
use crossbeam_channel::unbounded;
use std::sync::Arc;
use tidelog_io::{Io, Wait};
use tidelog_types::Monotonic;

/// The source of time and of unique names for a client's handles.
#[derive(Clone, Debug, Default)]
pub(crate) enum Host {
    /// The operating system.
    #[default]
    System,
    /// A [`Driver`].
    Driven(Arc<Driven>),
}

#[derive(Debug)]
pub(crate) struct Driven {
    now: AtomicU64,
    random: u64,
    names: AtomicU64,
}

impl Host {
    pub(crate) fn now(&self) -> Monotonic {
        match self {
            Host::System => tidelog_io::monotonic(),
            Host::Driven(driven) => Monotonic(driven.now.load(Ordering::Relaxed)),
        }
    }

    /// A name that no other program has.
    pub(crate) fn random_name(&self) -> String {
        let (high, low) = match self {
            Host::System => (tidelog_io::random(), tidelog_io::random()),
            Host::Driven(driven) => (driven.random, driven.names.fetch_add(1, Ordering::Relaxed)),
        };
        // Without the letter, all digits could be decimal, and the core refuses a number as a name.
        format!("h{high:016x}{low:016x}")
    }
}

/// Does the work of the client's thread, and of the thread that keeps leases, one turn at a time.
///
/// The caller polls the futures of the handles. It must not block on them, because no other thread makes progress.
/// [`Client::nodes`] and [`Client::routing`] would block, and return nothing instead.
pub struct Driver {
    worker: Worker,
    client: Client,
    driven: Arc<Driven>,
    keeper: Arc<Keeper>,
    said: Vec<PendingRenewal>,
}

impl Driver {
    /// A client that takes its connections, its time and its random numbers from `io`.
    pub fn new(mut io: Box<dyn Io>, options: ClientOptions) -> Driver {
        let now = AtomicU64::new(io.clock().now.0);
        let driven = Arc::new(Driven { now, random: io.random(), names: AtomicU64::new(0) });
        let host = Host::Driven(Arc::clone(&driven));
        let (commands, inbox) = unbounded();
        let client = Client::new(commands, io.waker(), None, host.clone(), options.in_flight_max);
        // With a keeper already set, the client starts no keeper thread.
        let keeper = Arc::new(Keeper::new(host));
        *client.keeper() = Arc::downgrade(&keeper);
        Driver { worker: Worker::new(io, options, inbox), client, driven, keeper, said: Vec::new() }
    }

    /// Returns the client's handle.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Sets the time that the handles see between two turns.
    pub fn set_time(&self, now: Monotonic) {
        self.driven.now.fetch_max(now.0, Ordering::Relaxed);
    }

    /// Whether a handle has asked for something that needs a turn now.
    pub fn has_work(&self) -> bool {
        self.worker.has_commands() || self.keeper.has_changed()
    }

    /// Receives and sends without waiting. Returns the time of the next turn, if nothing arrives before.
    pub fn turn(&mut self) -> Option<Monotonic> {
        self.worker.receive(Wait::No);
        let now = self.worker.now();
        self.set_time(now);
        self.worker.send();
        self.worker.publish(&self.client.shared);
        self.keeper.take_news(&mut self.said, &mut Context::from_waker(Waker::noop()));
        let keep_after = self.keeper.turn(&self.client.consistent_core(), &mut self.said);
        self.worker.deadline().into_iter().chain(keep_after.map(|time| now.after(time))).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: one in 1,800 random holders of `tidelog lease grant` was refused.
    #[test]
    fn a_random_name_is_never_a_number() {
        let driven = Driven { now: AtomicU64::new(0), random: 0x1234, names: AtomicU64::new(0) };
        assert_eq!(tidelog_metadata::check_name(&Host::Driven(Arc::new(driven)).random_name()), Ok(()));
    }
}
