//! [`ResultSinks`]: the callers who wait for the requests in flight, and the delivery of their results.
//!
//! A coalesced request has several callers. If one response acknowledges all its appends, each group of consecutive
//! callers is completed with one lock acquisition. Otherwise the appends get their results one by one.

use crate::coalescer::Recipients;
use crate::{ClientRequest, Error, FinishedRequest};
use std::collections::BTreeSet;
use std::task::Waker;
use tidelog_api::backend::Responder;
use tidelog_connection::{Slab, SlabKey};
use tidelog_protocol::{Appended, COALESCED_APPENDS_MAX, Read, Reply, Request};
use tidelog_types::{Monotonic, Offsets};

/// The number of tags that each request gets, so that each append of a coalesced request has its own.
const TAGS_PER_REQUEST: u64 = COALESCED_APPENDS_MAX as u64;

#[derive(Debug)]
struct ResultSink {
    /// The responders in the order of the appends. A responder may cover several appends. As soon as an append gets a
    /// separate result, they are split so that each covers one append.
    responders: Recipients<Responder>,
    /// The number of appends without a result, or 1 for any other request.
    pending_count: usize,
    /// Whether the request is a long poll, which the thread does not wait for when it shuts down.
    is_long_poll: bool,
    /// Whether the request is a read or a query, which is cancelled when no caller waits for it.
    is_read: bool,
}

impl ResultSink {
    /// Whether the request is a read that no caller waits for. It can be cancelled, because it has no side effect.
    fn is_dropped(&self) -> bool {
        self.is_read && !self.responders.iter().any(Responder::is_awaited)
    }
}

/// The destinations of the results of all requests in flight.
#[derive(Debug)]
pub(crate) struct ResultSinks {
    sinks: Slab<ResultSink>,
    /// The tasks whose results are stored, and which have yet to be woken.
    pub(crate) wakers: Vec<Waker>,
}

impl ResultSinks {
    pub(crate) fn new() -> ResultSinks {
        ResultSinks { sinks: Slab::new(), wakers: Vec::new() }
    }

    /// Registers the callers of a request, and returns the tag under which to submit it.
    pub(crate) fn insert(&mut self, request: &ClientRequest, responders: Recipients<Responder>) -> u64 {
        let key = self.sinks.insert(ResultSink {
            pending_count: responders.iter().map(|responder| responder.request_count() as usize).sum(),
            responders,
            is_long_poll: request.is_long_poll(),
            is_read: matches!(request.request, Request::Read(Read::Records { .. } | Read::Query { .. })),
        });
        key.0 * TAGS_PER_REQUEST
    }

    /// Whether a client that is closing must still wait for a request.
    pub(crate) fn is_any_awaited(&self) -> bool {
        self.sinks.iter().any(|(_, sink)| !sink.is_long_poll && !sink.is_dropped())
    }

    /// Returns the tags of the reads that no caller waits for.
    pub(crate) fn dropped_reads(&self) -> BTreeSet<u64> {
        self.sinks
            .iter()
            .filter(|(_, sink)| sink.is_dropped())
            .map(|(key, _)| key.0 * TAGS_PER_REQUEST)
            .collect()
    }

    /// Stores a result for its callers. It wakes no task.
    pub(crate) fn deliver(&mut self, finished: FinishedRequest, now: Monotonic) {
        let key = SlabKey(finished.tag / TAGS_PER_REQUEST);
        let Some(sink) = self.sinks.get_mut(key) else { return };
        sink.pending_count -= finished.count;
        match finished.result {
            Ok(Reply::Appended { mut offsets, position, mut results }) if finished.count > 1 => {
                for responder in sink.responders.drain(..) {
                    let share = Offsets::new(offsets.start, responder.request_count());
                    offsets.start = share.end;
                    let appended = Appended::new(share, position, results.take_first(share.len()));
                    responder.acknowledge_each_at(appended, now, &mut self.wakers);
                }
            }
            _ => {
                if sink.responders.len() < sink.pending_count + finished.count {
                    sink.responders = sink.responders.drain(..).flat_map(Responder::split).collect();
                }
                for FinishedRequest { tag, result, .. } in finished.split() {
                    let responder = sink.responders[(tag % TAGS_PER_REQUEST) as usize].take();
                    self.wakers.extend(responder.finish_at(result, now));
                }
            }
        }
        if sink.pending_count == 0 {
            self.sinks.remove(key);
        }
    }

    /// Fails all requests, and wakes their callers.
    pub(crate) fn fail_all(&mut self, error: &Error) {
        for key in self.sinks.keys() {
            let responders = self.sinks.remove(key).into_iter().flat_map(|sink| sink.responders);
            responders.for_each(|responder| responder.fail(error.clone()));
        }
    }
}
