//! The two ends of the network without their owners: a client without handles, and a transport without a shard.

use tidelog::internal::transport::{Transport, TransportEvent};
use tidelog_client::ClientOptions;
use tidelog_client::wire::{ClientCore, ClientRequest, FinishedRequest};
use tidelog_io::{Completion, Io, IoClass, Wait};
use tidelog_types::Monotonic;

/// A client that takes tagged requests, and collects their results.
pub struct BareClient {
    pub io: Box<dyn Io>,
    pub core: ClientCore,
    /// The results that the caller has not taken yet.
    pub done: Vec<FinishedRequest>,
    completions: Vec<Completion>,
}

impl BareClient {
    /// Creates a client without connections.
    pub fn new(io: Box<dyn Io>, options: ClientOptions) -> BareClient {
        BareClient { io, core: ClientCore::new(options), done: Vec::new(), completions: Vec::new() }
    }

    /// Queues a request. Returns whether there was room.
    #[must_use]
    pub fn submit(&mut self, request: ClientRequest, tag: u64) -> bool {
        self.core.submit(&mut *self.io, request, tag).is_ok()
    }

    /// Receives and sends. Returns the time of the next turn.
    pub fn turn(&mut self, wait: Wait) -> Option<Monotonic> {
        self.io.poll(wait, &mut self.completions);
        self.completions.drain(..).for_each(|completion| self.core.complete(&mut *self.io, completion));
        self.core.tick(&mut *self.io);
        self.core.flush(&mut *self.io);
        self.core.drain(&mut self.done);
        self.core.deadline()
    }

    /// Only sends. Returns the time of the next turn.
    pub fn flush(&mut self) -> Option<Monotonic> {
        self.core.flush(&mut *self.io);
        self.core.deadline()
    }
}

/// Gives a transport its completions and the time. The caller handles the events, and then flushes the transport.
pub fn poll_transport(net: &mut dyn Transport, io: &mut dyn Io, wait: Wait) -> Vec<TransportEvent> {
    let (mut completions, mut events) = (Vec::new(), Vec::new());
    io.poll(wait, &mut completions);
    for completion in completions {
        assert_eq!(completion.tag.class, IoClass::Net);
        net.complete(io, completion, &mut events);
    }
    net.tick(io, &mut events);
    events
}
