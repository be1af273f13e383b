//! [`Driver`] runs a [`Client`] through explicit calls instead of threads, so that the deterministic simulator can use
//! the client's API.

use crate::commands::CommandQueue;
use crate::leases::{LeaseRenewer, PendingRenewal};
use crate::worker::{Worker, WorkerHandle};
use crate::{Client, ClientOptions};
use core::task::{Context, Waker};
use std::sync::Arc;
use tidelog_api::backend::Clock;
use tidelog_io::{Io, Wait};
use tidelog_types::Monotonic;

/// Does the work of the client's thread and of the lease renewal thread, one tick at a time.
///
/// The caller polls the futures that the client's handles return. It must not block on them, because no other thread
/// makes progress. [`Client::nodes`] and [`Client::routing`] would have to block, so they return empty results instead.
pub struct Driver {
    io: Box<dyn Io>,
    worker: Worker,
    client: Client,
    renewer: Arc<LeaseRenewer>,
    pending_renewals: Vec<PendingRenewal>,
    /// The time at which the next tick is due, as returned by the last tick.
    next_tick: Option<Monotonic>,
}

impl Driver {
    /// Creates a client that takes its connections, its time and its random numbers from `io`.
    pub fn new(mut io: Box<dyn Io>, options: ClientOptions) -> Driver {
        let clock = Clock::manual(io.clock().now, io.random());
        let commands = Arc::new(CommandQueue::new(&options));
        let handle = WorkerHandle {
            commands: Arc::clone(&commands),
            waker: io.waker(),
            send_waker: io.waker(),
            thread: None,
            exit: None,
        };
        let client = Client::new(vec![handle], Arc::default(), clock.clone(), &options);
        let worker = Worker::new(options, commands, Arc::clone(&client.shared.cluster_tag));
        // The client starts no renewal thread if a renewer is already set.
        let renewer = Arc::new(LeaseRenewer::new(clock));
        *client.lock_renewer() = Arc::downgrade(&renewer);
        Driver { io, worker, client, renewer, pending_renewals: Vec::new(), next_tick: None }
    }

    /// Returns the client's handle.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Sets the time that the handles see between two ticks, and fires their timers.
    pub fn set_time(&self, now: Monotonic) {
        self.client.shared.clock.advance(now);
    }

    /// Whether a handle has submitted work that needs a tick now.
    pub fn has_work(&self) -> bool {
        let next_timer = self.client.shared.clock.next_timer();
        let has_new_timer = next_timer
            .is_some_and(|next_timer| self.next_tick.is_none_or(|next_tick| next_timer < next_tick));
        self.worker.has_commands() || self.renewer.has_changed() || has_new_timer
    }

    /// Receives and sends without blocking. Returns the time at which the next tick is due if nothing arrives earlier.
    pub fn tick(&mut self) -> Option<Monotonic> {
        self.worker.receive(self.io.as_mut(), Wait::No);
        let now = self.io.clock().now;
        self.set_time(now);
        self.worker.send(self.io.as_mut());
        self.worker.wake();
        self.renewer.poll_responses(&mut self.pending_renewals, &mut Context::from_waker(Waker::noop()));
        let renew_after = self.renewer.tick(&self.client.consistent_core(), &mut self.pending_renewals);
        let deadlines = [
            self.worker.deadline(),
            renew_after.map(|delay| now.after(delay)),
            self.client.shared.clock.next_timer(),
        ];
        self.next_tick = deadlines.into_iter().flatten().min();
        self.next_tick
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The name of a lease holder must not be a number. With this seed, the random part has only decimal digits.
    /// Regression test: for this reason, one in 1,800 random holder names of `tidelog lease grant` was rejected.
    #[test]
    fn random_name_is_never_numeric() {
        let name = crate::worker::random_name(&Clock::manual(Monotonic(0), 0x1234));
        assert_eq!(tidelog_metadata::check_name(&name), Ok(()));
    }
}
