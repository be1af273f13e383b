//! [`Driver`]: a [`Client`] whose threads are replaced by calls, so that the simulator can run the handles.

use crate::commands::Commands;
use crate::leases::{LeaseRenewer, PendingRenewal};
use crate::worker::{Worker, WorkerHandle};
use crate::{Client, ClientOptions};
use core::task::{Context, Waker};
use std::sync::Arc;
use tidelog_api::backend::Clock;
use tidelog_io::{Io, Wait};
use tidelog_types::Monotonic;

/// Does the work of the client's thread, and of the thread that keeps leases, one turn at a time.
///
/// The caller polls the futures of the handles. It must not block on them, because no other thread makes progress.
/// [`Client::nodes`] and [`Client::routing`] would block, and return nothing instead.
pub struct Driver {
    io: Box<dyn Io>,
    worker: Worker,
    client: Client,
    keeper: Arc<LeaseRenewer>,
    said: Vec<PendingRenewal>,
    /// The result of the last turn.
    next_turn: Option<Monotonic>,
}

impl Driver {
    /// A client that takes its connections, its time and its random numbers from `io`.
    pub fn new(mut io: Box<dyn Io>, options: ClientOptions) -> Driver {
        let clock = Clock::driven(io.clock().now, io.random());
        let inbox = Arc::new(Commands::new());
        let handle = WorkerHandle {
            commands: Arc::clone(&inbox),
            waker: io.waker(),
            sender: io.waker(),
            thread: None,
        };
        let client = Client::new(vec![handle], Arc::default(), clock.clone(), &options);
        let worker = Worker::new(options, inbox, Arc::clone(&client.shared.cluster));
        // With a keeper already set, the client starts no keeper thread.
        let keeper = Arc::new(LeaseRenewer::new(clock));
        *client.keeper() = Arc::downgrade(&keeper);
        Driver { io, worker, client, keeper, said: Vec::new(), next_turn: None }
    }

    /// Returns the client's handle.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Sets the time that the handles see between two turns, and runs their timers.
    pub fn set_time(&self, now: Monotonic) {
        self.client.shared.clock.advance(now);
    }

    /// Whether a handle has asked for something that needs a turn now.
    pub fn has_work(&self) -> bool {
        let timer = self.client.shared.clock.next_timer();
        let has_new_timer = timer.is_some_and(|timer| self.next_turn.is_none_or(|turn| timer < turn));
        self.worker.has_commands() || self.keeper.has_changed() || has_new_timer
    }

    /// Receives and sends without waiting. Returns the time of the next turn, if nothing arrives before.
    pub fn turn(&mut self) -> Option<Monotonic> {
        self.worker.receive(self.io.as_mut(), Wait::No);
        let now = self.io.clock().now;
        self.set_time(now);
        self.worker.send(self.io.as_mut());
        self.worker.wake();
        self.keeper.poll_answers(&mut self.said, &mut Context::from_waker(Waker::noop()));
        let keep_after = self.keeper.turn(&self.client.consistent_core(), &mut self.said);
        let due = [
            self.worker.deadline(),
            keep_after.map(|time| now.after(time)),
            self.client.shared.clock.next_timer(),
        ];
        self.next_turn = due.into_iter().flatten().min();
        self.next_turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: one in 1,800 random holders of `tidelog lease grant` was refused.
    #[test]
    fn a_random_name_is_never_a_number() {
        let name = crate::worker::random_name(&Clock::driven(Monotonic(0), 0x1234));
        assert_eq!(tidelog_metadata::check_name(&name), Ok(()));
    }
}
