//! [`InboxReceiver`]: the shard's end of its [`Inbox`], together with the other state that it shares with the rest of
//! the process.

use crate::mailbox::archive::ArchiveMailbox;
use crate::mailbox::inbox::{Inbox, SharedQueue, stopped_error};
use crate::mailbox::lifecycle::Lifecycle;
use crate::mailbox::metrics::SharedMetrics;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::mailbox::shared_view::SharedView;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidelog_io::Waker;

/// The shard's end of the inbox. Dropping it rejects all queued requests.
#[derive(Debug, Default)]
pub struct InboxReceiver {
    shared: Arc<SharedQueue>,
    /// The remaining requests of the buffer that was last swapped out.
    received: VecDeque<QueuedRequest>,
    /// The last value passed to [`Self::set_wake_threshold`], which the senders see too.
    wake_threshold: usize,
    pub(crate) lifecycle: Arc<Lifecycle>,
    /// Whether the shard runs on a thread of its own and may use worker threads.
    pub(crate) has_threads: bool,
    pub(crate) metrics: Arc<SharedMetrics>,
    /// The state shared between the shards, if the node has several.
    pub(crate) shared_view: Option<Arc<SharedView>>,
}

impl InboxReceiver {
    /// Creates a receiver without senders, for a shard that gets work only from its transport.
    pub fn detached() -> InboxReceiver {
        InboxReceiver::default()
    }

    /// Returns the flags for what has happened to reads since the last call.
    #[inline]
    pub(crate) fn take_read_events(&self) -> u8 {
        if self.has_read_events() { self.shared.read_events.swap(0, Ordering::Acquire) } else { 0 }
    }

    #[inline]
    pub(crate) fn has_read_events(&self) -> bool {
        self.shared.read_events.load(Ordering::Relaxed) != 0
    }

    pub(crate) fn archive(&self) -> &ArchiveMailbox {
        &self.shared.archive
    }

    /// Returns the oldest requests, for the shard to pop. `on_received` sees each request once, before it is first
    /// returned. The last call in a tick must be followed by [`Self::release_capacity`].
    #[inline]
    pub(crate) fn oldest(
        &mut self,
        on_received: impl FnOnce(&mut VecDeque<QueuedRequest>),
    ) -> &mut VecDeque<QueuedRequest> {
        if self.received.is_empty() && !self.is_empty() {
            self.receive(on_received);
        }
        &mut self.received
    }

    /// Takes all queued requests. This is not inlined, because most calls of [`Self::oldest`] do not get here.
    #[inline(never)]
    fn receive(&mut self, on_received: impl FnOnce(&mut VecDeque<QueuedRequest>)) {
        let mut buffer = self.shared.lock();
        std::mem::swap(&mut self.received, &mut buffer.requests);
        self.shared.unprocessed.store(self.received.len(), Ordering::Relaxed);
        self.shared.queued.store(0, Ordering::Relaxed);
        drop(buffer);
        on_received(&mut self.received);
    }

    /// Lets up to `appends` small appends accumulate without a wake-up. Unless `appends` is 0, something else must
    /// trigger a tick soon. The shard must call [`Self::needs_tick`] afterwards, before it sleeps.
    #[inline]
    pub(crate) fn set_wake_threshold(&mut self, appends: usize) {
        if appends != self.wake_threshold {
            // Holding the lock ensures that a handle either sees the lower threshold or has already counted its append.
            let _lock = (appends < self.wake_threshold).then(|| self.shared.lock());
            self.shared.wake_threshold.store(appends, Ordering::Relaxed);
            self.wake_threshold = appends;
        }
    }

    /// Whether requests need a tick now, even though no wake-up may arrive for them.
    #[inline]
    pub(crate) fn needs_tick(&self) -> bool {
        !self.received.is_empty() || self.len() > self.wake_threshold
    }

    /// Stops counting the popped requests against the inbox's capacity, so that senders can queue new requests.
    pub(crate) fn release_capacity(&self) {
        self.shared.unprocessed.store(self.received.len(), Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of queued requests. A request is included at the latest by the time its wake-up arrives.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.received.len() + self.shared.queued.load(Ordering::Relaxed)
    }
}

impl Drop for InboxReceiver {
    /// Rejects the requests that the shard did not pop before it stopped. None of them was executed.
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        while let Some(QueuedRequest { reply_to: ReplyTo::Local(responder, _), .. }) =
            self.oldest(|_| {}).pop_front()
        {
            responder.fail(stopped_error(&self.lifecycle));
        }
    }
}

/// Creates both ends of an inbox that holds up to `capacity` requests.
pub(crate) fn inbox(capacity: usize, waker: Waker, lifecycle: Arc<Lifecycle>) -> (Inbox, InboxReceiver) {
    let mut receiver = InboxReceiver::detached();
    receiver.lifecycle = Arc::clone(&lifecycle);
    let shared = Arc::clone(&receiver.shared);
    let metrics = Arc::clone(&receiver.metrics);
    (Inbox::new(shared, capacity, waker, lifecycle, metrics), receiver)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mailbox::handle_counters::Caller;
    use crate::request::{Admin, Request};
    use tidelog_types::PartitionId;

    const REQUEST: Request = Request::Admin(Admin::AcceptTime);

    #[test]
    fn unprocessed_requests_count_against_capacity() {
        let (inbox, mut receiver) = inbox(3, Waker::new(|| {}), Arc::default());
        // Tries to queue more requests than fit, and returns how many were accepted.
        let fill = || {
            (0..9).filter(|_| inbox.enqueue(REQUEST, tidelog_api::backend::channel().0, Caller::Node)).count()
        };
        assert_eq!(fill(), 3);
        receiver.oldest(|_| {}).pop_front().unwrap();
        receiver.release_capacity();
        assert_eq!((fill(), receiver.len()), (1, 3));
    }

    #[test]
    fn only_small_appends_defer_wakeup_and_none_is_missed() {
        let (inbox, mut receiver) = inbox(100, Waker::new(|| {}), Arc::default());
        let wakes = |request| inbox.enqueue(request, tidelog_api::backend::channel().0, Caller::Node);
        let append = |bytes| Request::append(PartitionId(0), Default::default(), vec![0; bytes].into());
        receiver.set_wake_threshold(4);
        assert!(!wakes(append(1)) && !receiver.needs_tick());
        receiver.set_wake_threshold(0);
        assert!(receiver.needs_tick());
        receiver.set_wake_threshold(4);
        // An admin request and a large append always wake the shard. A small append does so only as the fifth request.
        assert_eq!([REQUEST, append(5000), append(1), append(1)].map(wakes), [true, true, false, true]);
    }

    #[test]
    fn requests_racing_with_shutdown_are_rejected() {
        for _ in 0..200 {
            let (inbox, mut receiver) = inbox(100, Waker::new(|| {}), Arc::default());
            let [_, unprocessed_response] = [(); 2].map(|()| inbox.request(REQUEST));
            receiver.oldest(|_| {}).pop_front().unwrap();
            let shard = std::thread::spawn(move || drop(receiver));
            let racing_responses = [(); 50].map(|()| inbox.request(REQUEST));
            shard.join().unwrap();
            for mut response in racing_responses.into_iter().chain([unprocessed_response]) {
                let cx = &mut std::task::Context::from_waker(std::task::Waker::noop());
                assert_eq!(response.poll(cx), Err(inbox.stopped_error()).into());
            }
        }
    }
}
