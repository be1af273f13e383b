//! The two ends of a network connection, for tests that drive them directly: a client without its async handles, and a
//! transport without a shard.

use super::Host;
use std::collections::BTreeMap;
use std::convert::Infallible;
use tidelog::internal::transport::{Transport, TransportEvent};
use tidelog_client::ClientOptions;
use tidelog_client::internal::Coalescer;
use tidelog_client::wire::{ClientRequest, Dispatcher, FinishedRequest, Request, Write};
use tidelog_io::{Completion, Io, IoClass, Wait};
use tidelog_types::{Monotonic, framed_bytes};

/// A low-level client that accepts tagged requests and collects their results. Like the real client, it coalesces the
/// small appends that are submitted between two flushes.
pub struct BareClient {
    pub io: Box<dyn Io>,
    pub dispatcher: Dispatcher,
    /// The results that the caller has not taken yet.
    pub finished: Vec<FinishedRequest>,
    completions: Vec<Completion>,
    queue: Coalescer<u64>,
    /// The number of appends in `queue`, and an upper bound on their payload.
    queued: (usize, usize),
    /// The caller's tag for each tag in `dispatcher`, where the appends of a coalesced request have consecutive tags.
    tags: BTreeMap<u64, u64>,
    next_tag: u64,
}

impl BareClient {
    /// Creates a client without connections.
    pub fn new(io: Box<dyn Io>, options: ClientOptions) -> BareClient {
        let queue = Coalescer::new(&options);
        let dispatcher = Dispatcher::new(options);
        let (finished, completions, queued, tags) = Default::default();
        BareClient { io, dispatcher, finished, completions, queue, queued, tags, next_tag: 0 }
    }

    /// The number of submitted requests that have no result yet.
    pub fn in_flight(&self) -> usize {
        self.dispatcher.in_flight() + self.queued.0
    }

    /// Queues a request. Returns false if the queue is full.
    #[must_use]
    pub fn submit(&mut self, request: ClientRequest, tag: u64) -> bool {
        let queued = (self.queued.0 + 1, self.queued.1 + framed_bytes(request.request.written_bytes()));
        let is_append = matches!(request.request, Request::Write(Write::Append { .. }));
        if !is_append || !self.dispatcher.has_room_for(queued.0, queued.1) {
            self.submit_queued();
            return self.submit_to_core(request, &[tag]);
        }
        let (request, send_options) = request.into();
        self.queue.set_appends_max(self.dispatcher.coalesced_appends_max());
        if let Err(tag) = self.queue.try_add(&request, &send_options, tag) {
            self.queue.push(request, &send_options, tag);
        }
        self.queued = queued;
        true
    }

    fn submit_queued(&mut self) {
        self.queued = (0, 0);
        for (request, tags) in Vec::from_iter(self.queue.drain()) {
            assert!(self.submit_to_core(request, &tags), "an append is only queued if there is room for it");
        }
    }

    fn submit_to_core(&mut self, request: ClientRequest, tags: &[u64]) -> bool {
        let is_accepted = self.dispatcher.submit(&mut *self.io, request, self.next_tag).is_ok();
        if is_accepted {
            self.tags.extend((self.next_tag..).zip(tags.iter().copied()));
            self.next_tag += tags.len() as u64;
        }
        is_accepted
    }

    /// Adds the available results to [`Self::finished`].
    pub fn take_results(&mut self) {
        let mut results = Vec::new();
        self.dispatcher.drain(&mut results);
        for mut finished in results.into_iter().flat_map(FinishedRequest::split) {
            finished.tag = self.tags.remove(&finished.tag).expect("each request gets one result");
            self.finished.push(finished);
        }
    }

    /// Runs one event-loop iteration, which receives and sends. Returns the deadline for the next iteration.
    pub fn tick(&mut self, wait: Wait) -> Option<Monotonic> {
        self.submit_queued();
        self.io.poll(wait, &mut self.completions);
        self.completions.drain(..).for_each(|completion| self.dispatcher.complete(&mut *self.io, completion));
        self.dispatcher.tick(&mut *self.io);
        self.dispatcher.flush(&mut *self.io);
        self.take_results();
        self.dispatcher.deadline()
    }

    /// Sends without receiving. Returns the deadline for the next iteration.
    pub fn flush(&mut self) -> Option<Monotonic> {
        self.submit_queued();
        self.dispatcher.flush(&mut *self.io);
        self.dispatcher.deadline()
    }
}

impl Host for BareClient {
    type Exit = Infallible;

    fn tick(&mut self) -> Result<Option<Monotonic>, Infallible> {
        Ok(BareClient::tick(self, Wait::No))
    }
}

/// Delivers I/O completions to a transport and runs its timers. The caller must handle the returned events, and then
/// flush the transport.
pub fn poll_transport(transport: &mut dyn Transport, io: &mut dyn Io, wait: Wait) -> Vec<TransportEvent> {
    let mut completions = Vec::new();
    let mut events = Vec::new();
    io.poll(wait, &mut completions);
    for completion in completions {
        assert_eq!(completion.tag.class, IoClass::Net);
        transport.complete(io, completion, &mut events);
    }
    transport.tick(io, &mut events);
    events
}
