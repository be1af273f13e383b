//! The two ends of a network connection, for tests that drive them directly: a client without its async handles, and a
//! transport without a shard.

use tidelog::internal::transport::{Transport, TransportEvent};
use tidelog_client::ClientOptions;
use tidelog_client::wire::{ClientCore, ClientRequest, FinishedRequest};
use tidelog_io::{Completion, Io, IoClass, Wait};
use tidelog_types::Monotonic;

/// A low-level client that accepts tagged requests and collects their results.
pub struct BareClient {
    pub io: Box<dyn Io>,
    pub core: ClientCore,
    /// The results that the caller has not taken yet.
    pub finished: Vec<FinishedRequest>,
    completions: Vec<Completion>,
}

impl BareClient {
    /// Creates a client without connections.
    pub fn new(io: Box<dyn Io>, options: ClientOptions) -> BareClient {
        BareClient { io, core: ClientCore::new(options), finished: Vec::new(), completions: Vec::new() }
    }

    /// Queues a request. Returns false if the queue is full.
    #[must_use]
    pub fn submit(&mut self, request: ClientRequest, tag: u64) -> bool {
        self.core.submit(&mut *self.io, request, tag).is_ok()
    }

    /// Runs one event-loop iteration, which receives and sends. Returns the deadline for the next iteration.
    pub fn tick(&mut self, wait: Wait) -> Option<Monotonic> {
        self.io.poll(wait, &mut self.completions);
        self.completions.drain(..).for_each(|completion| self.core.complete(&mut *self.io, completion));
        self.core.tick(&mut *self.io);
        self.core.flush(&mut *self.io);
        self.core.drain(&mut self.finished);
        self.core.deadline()
    }

    /// Sends without receiving. Returns the deadline for the next iteration.
    pub fn flush(&mut self) -> Option<Monotonic> {
        self.core.flush(&mut *self.io);
        self.core.deadline()
    }
}

/// Delivers I/O completions to a transport and runs its timers. The caller must handle the returned events, and then
/// flush the transport.
pub fn poll_transport(transport: &mut dyn Transport, io: &mut dyn Io, wait: Wait) -> Vec<TransportEvent> {
    let (mut completions, mut events) = (Vec::new(), Vec::new());
    io.poll(wait, &mut completions);
    for completion in completions {
        assert_eq!(completion.tag.class, IoClass::Net);
        transport.complete(io, completion, &mut events);
    }
    transport.tick(io, &mut events);
    events
}
