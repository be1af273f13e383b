//! [`RunningShard`]: the tick of a shard whose WAL is open.
//!
//! The WAL stays open for as long as a `RunningShard` exists, so none of its methods has to check that. A failure of
//! the WAL is only recorded here, and `Shard` changes the state between two phases of the tick.
//!
//! This file has the phases and the path of an append. `housekeeping` has the steps that appends do not need, which run
//! only if they are due or if `services.expire()` has made them due. `teardown` has the steps for a WAL that has failed
//! or is being closed.

mod housekeeping;
mod teardown;

use super::base::ShardBase;
use super::open_wal::OpenWal;
use super::replicas::{ReplicaChange, Replicas};
use super::requests::data_partition;
use super::wal_state::WalView;
use crate::config::Switch;
use crate::mailbox::events::Event;
use crate::mailbox::inbox::{READS_ARCHIVED, READS_CANCELLED};
use crate::mailbox::reply_to::ReplyTo;
use crate::mailbox::watermarks::Leadership;
use crate::model::transport::TransportEvent;
use crate::model::view::ShardEvent;
use crate::replica::Context;
use crate::request::Request;
use crate::request::{RequestError, UnavailableReason};
use crate::services::NO_ARCHIVE;
use tidelog_io::{Completion, Io, IoClass, Output, Wait};
use tidelog_types::memory::RETAINED_QUEUE_CAPACITY;
use tidelog_types::{Monotonic, PartitionId};
use tidelog_wal::WalEvent;

/// A shard whose WAL is open.
pub(super) struct RunningShard<'a> {
    pub(super) base: &'a mut ShardBase,
    pub(super) open: &'a mut OpenWal,
}

impl RunningShard<'_> {
    /// Waits for completions, passes each to its owner, and runs the timers of the transport and the WAL. Completions
    /// come first, so that timeouts are evaluated only after everything that has arrived was seen.
    #[inline]
    pub(super) fn begin_tick(&mut self, io: &mut dyn Io, wait: Wait) {
        let wait = match (self.open.batch_delay.deadline(), wait) {
            (Some(delay_end), Wait::Until(deadline)) => Wait::Briefly(delay_end.min(deadline)),
            _ => wait,
        };
        self.base.poll(io, wait);
        self.open.apply_budget.reset(self.base.clock.now);
        if self.base.may_have_expired_timers() {
            self.handle_elapsed_time(io);
        }
        // Handling a completion borrows the whole shard, so the list is popped instead of iterated.
        self.base.completions.reverse();
        while let Some(class) = self.base.completions.last().map(|completion| completion.tag.class) {
            self.complete(io, class, |completions| {
                completions.pop().expect("`last` has just returned a completion")
            });
        }
        self.base.network.transport.tick(io, &mut self.base.network.events);
        self.open.wal.tick(io, &mut self.base.wal_events);
        self.handle_wal_events(io);
    }

    /// Passes this tick's inputs to the replicas, writes everything that they append as one WAL batch, and sends their
    /// messages and responses.
    #[inline(always)]
    pub(super) fn serve(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        self.process_inputs(io, shard_events);
        // The replicas' timers run after the inputs, so that a peer whose message has just arrived does not time out.
        if self.base.may_have_expired_timers() {
            self.tick_replicas(io);
        }
        if self.needs_housekeeping() {
            self.run_services(io, shard_events);
            // An exclusion must close the channels before this tick's messages can be sent.
            self.handle_violations(io, shard_events);
        }
        if self.open.reads.queued_count() > 0 || self.open.reads.has_work() {
            self.serve_reads(io);
        }
        self.write_and_send(io, shard_events);
    }

    /// Ends the tick, and returns the time of the next tick.
    #[inline]
    pub(super) fn end_tick(&mut self, io: &mut dyn Io) -> Monotonic {
        let RunningShard { base, open } = self;
        if base.meter.is_stale(open.wal.written_bytes()) {
            base.publish_metrics(Some(open));
        }
        open.batch_delay.wake();
        base.on_tick_end(io.precise_now());
        // Appends may accumulate without waking the shard, because the end of the write or of the batch delay triggers
        // a tick anyway. That is turned off while housekeeping is pending, so that a stalled disk cannot delay
        // redirects.
        base.inbox.set_wake_threshold(match base.is_housekeeping_due() {
            true => 0,
            false => open.batch_delay.accumulation_limit(open.wal.may_submit() || open.wal.is_overdue()),
        });
        self.deadline()
    }

    /// The time of the next tick. Only the components that an append can change are queried, because the schedule of
    /// the housekeeping covers the others.
    fn deadline(&self) -> Monotonic {
        let RunningShard { base, open } = self;
        let now = base.clock.now;
        let mut earliest = base.deadline();
        let mut wake_by = |at: Option<Monotonic>| earliest = at.map_or(earliest, |at| earliest.min(at));
        wake_by(open.wal.deadline());
        wake_by(open.overdue_at());
        wake_by(open.batch_delay.deadline());
        wake_by(open.replicas.deadline(&open.wal, now));
        wake_by(base.services.disk.health.deadline());
        // Requests remain in the inbox when a tick reaches its limit, or when a blocked write queue holds them back.
        // Unless the queue is still blocked, the next tick must take them immediately.
        if base.inbox.needs_tick() && !open.replicas.writes.blocks_inbox() { now } else { earliest }
    }

    // --- time and I/O ------------------------------------------------------------------------------------

    /// Handles the time that has elapsed since the last tick, before any completion is processed.
    #[inline(never)]
    fn handle_elapsed_time(&mut self, io: &mut dyn Io) {
        let now = self.base.clock.now;
        if self.base.services.disk.health.deadline().is_some_and(|at| now >= at) {
            self.base.services.expire();
        }
        if self.open.overdue_at().is_some_and(|at| now >= at) && !self.has_wal_completion() {
            let waiting_partitions = self.open.wal.mark_overdue();
            self.with_replicas(io, |replicas, cx| replicas.running.apply(cx, waiting_partitions));
        }
        if self.base.detect_process_pause() {
            self.open.liveness.on_process_pause(now);
        }
        self.open.replicas.running.on_lost_time(self.base.meter.lost_time());
        if self.open.apply_budget.has_waiting() {
            let waiting_partitions = self.open.apply_budget.take_waiting();
            self.with_replicas(io, |replicas, cx| replicas.running.apply(cx, waiting_partitions));
        }
    }

    /// Whether this tick has a completion for the WAL. If so, the write may only seem overdue because the shard itself
    /// ran late.
    fn has_wal_completion(&self) -> bool {
        self.base.completions.iter().any(|completion| completion.tag.class == IoClass::Wal)
    }

    /// Passes a completion of this class to its owner. Completions are large, so `take` moves it only once the owner is
    /// known.
    #[inline]
    pub(super) fn complete(
        &mut self,
        io: &mut dyn Io,
        class: IoClass,
        take: impl FnOnce(&mut Vec<Completion>) -> Completion,
    ) {
        let base = &mut *self.base;
        match class {
            IoClass::Net => {
                base.network.transport.complete(io, take(&mut base.completions), &mut base.network.events)
            }
            IoClass::Wal => {
                let completion = take(&mut base.completions);
                if let Ok(Output::Read { bytes, .. }) = completion.result {
                    base.meter.on_wal_read(bytes);
                }
                self.open.wal.complete(io, completion, &mut base.wal_events);
                base.meter.on_wal_completion(self.open, base.options.admin.slow_write);
                self.handle_wal_events(io);
            }
            _ => {
                let completion = take(&mut base.completions);
                self.handle_rare_completion(io, completion);
            }
        }
    }

    #[inline(always)]
    fn handle_wal_events(&mut self, io: &mut dyn Io) {
        if !self.base.wal_events.is_empty() {
            self.dispatch_wal_events(io);
        }
    }

    #[inline(never)]
    fn dispatch_wal_events(&mut self, io: &mut dyn Io) {
        let RunningShard { base, open } = self;
        if !base.wal_events.iter().all(|event| matches!(event, WalEvent::Durable { .. })) {
            base.services.expire();
        }
        let (replicas, _, mut cx) = open.split(io, &mut base.network, base.clock);
        let events = &base.inbox.lifecycle.events;
        if let Some(failure) = replicas.handle_wal_events(&mut cx, &mut base.wal_events, events) {
            open.failure = Some(failure);
        }
    }

    /// Resumes the replicas whose state machines have finished a call.
    pub(super) fn resume_replicas(&mut self, io: &mut dyn Io, ids: impl IntoIterator<Item = PartitionId>) {
        self.with_replicas(io, |replicas, cx| replicas.running.apply(cx, ids));
    }

    // --- inputs ------------------------------------------------------------------------------------------

    /// Processes the messages from peers, and the requests from clients, from this process and from the other shards.
    #[inline(always)]
    fn process_inputs(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if !self.base.network.events.is_empty() {
            self.handle_transport_events(io, shard_events);
        }
        if let events @ 1.. = self.base.inbox.take_read_events() {
            self.handle_read_events(io, events);
        }
        if self.open.replicas.has_deliveries() {
            self.with_replicas(io, Replicas::deliver);
        }
        if self.needs_housekeeping() {
            self.process_peer_updates(io);
        }
        self.open.batch_delay.wake();
        if self.base.has_inbox_work() {
            self.process_inbox(io);
        }
        if self.base.awaits_siblings() {
            self.base.poll_siblings(WalView::Open(self.open));
        }
    }

    #[inline(never)]
    fn handle_transport_events(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        let mut cancelled_clients = Vec::new();
        // Events are large, so each is moved only when its kind is known.
        self.base.network.events.reverse();
        while let Some(event) = self.base.network.events.last() {
            match event {
                TransportEvent::Peer { message, .. } => {
                    // A peer that assumes the wrong number of shards for this node sends its messages to the wrong
                    // shard.
                    let is_owned = self.base.options.owns_partition(message.partition);
                    if let Some(TransportEvent::Peer { from, message }) = self.base.network.events.pop()
                        && is_owned
                    {
                        self.open.replicas.peer_inbox.receive(from.node, message);
                    }
                }
                TransportEvent::Request { .. } => {
                    if let Some(TransportEvent::Request { client, request }) = self.base.network.events.pop()
                    {
                        self.handle_request(io, ReplyTo::Client(client), request);
                    }
                }
                _ => self.handle_rare_event(io, &mut cancelled_clients, shard_events),
            }
        }
        self.submit_writes(io);
        if !cancelled_clients.is_empty() {
            cancelled_clients.sort_unstable();
            self.open.cancel_reads(&mut *self.base.network.transport, &|client| {
                cancelled_clients.binary_search(client).is_ok()
            });
        }
    }

    #[inline(never)]
    fn process_inbox(&mut self, io: &mut dyn Io) {
        let mut remaining_count = self.base.begin_inbox();
        while remaining_count > 0 && !self.open.replicas.writes.blocks_inbox() {
            let rejects_work = self.base.services.stop.rejects_work();
            let requests = self.base.oldest_requests();
            let Replicas { running, writes, .. } = &mut self.open.replicas;
            if !rejects_work
                && let enqueued_count @ 1.. = writes.enqueue_writes(running, requests, remaining_count)
            {
                remaining_count -= enqueued_count;
                if writes.remaining_capacity() == 0 {
                    self.submit_writes(io);
                }
            } else if let Some(queued) = requests.pop_front() {
                remaining_count -= 1;
                self.handle_request(io, queued.reply_to, queued.request);
            }
        }
        self.base.inbox.release_capacity();
        self.submit_writes(io);
    }

    /// Queues a write, or dispatches any other request. [`Self::submit_writes`] must follow the last request.
    #[inline]
    fn handle_request(&mut self, io: &mut dyn Io, reply_to: ReplyTo, request: Request) {
        if let Request::Write(write) = &request
            && !self.base.services.stop.rejects_work()
            && self.open.replicas.writes.can_enqueue(&self.open.replicas.running, write.partition())
        {
            if self.open.replicas.writes.push(reply_to, write.partition(), request) {
                self.submit_writes(io);
            }
        } else {
            // The request must see the effects of the writes that arrived before it.
            self.submit_writes(io);
            self.dispatch(io, reply_to, request);
        }
    }

    /// Submits the queued writes to their replicas.
    #[inline]
    fn submit_writes(&mut self, io: &mut dyn Io) {
        if self.open.replicas.writes.next_batch().is_some() {
            self.with_replicas(io, |replicas, cx| replicas.writes.submit_writes(&mut replicas.running, cx));
        }
    }

    /// Routes a read, or a write that may have to wait or be rejected, or handles an administrative request.
    fn dispatch(&mut self, io: &mut dyn Io, reply_to: ReplyTo, request: Request) {
        if let Some(partition) = data_partition(&request) {
            self.base.router().route(io, self.open, reply_to, partition, request);
        } else if let Some((reply_to, request)) =
            self.base.handle_admin(WalView::Open(self.open), reply_to, request)
        {
            self.base.admin().execute(io, self.open, reply_to, request);
        }
    }

    // --- outputs -----------------------------------------------------------------------------------------

    #[inline(never)]
    fn tick_replicas(&mut self, io: &mut dyn Io) {
        let (replicas, _, mut cx) = self.open.split(io, &mut self.base.network, self.base.clock);
        replicas.running.tick(&mut cx, self.base.services.node.map.as_deref());
    }

    #[inline(never)]
    fn serve_reads(&mut self, io: &mut dyn Io) {
        self.open.reads.begin_tick();
        if self.open.reads.queued_count() > 0 {
            self.with_replicas(io, Replicas::serve_reads);
            self.base.meter.on_reads_served();
            if self.open.reads.archived.has_unsent() {
                let rejected = self.open.reads.archived.submit(self.base.inbox.archive());
                let (_, _, mut cx) = self.open.split(io, &mut self.base.network, self.base.clock);
                for read in rejected {
                    let error = RequestError::unavailable(UnavailableReason::Unreadable, NO_ARCHIVE);
                    cx.network.clients().respond_to_readers(read, Err(error));
                }
            }
        }
    }

    #[cold]
    fn handle_read_events(&mut self, io: &mut dyn Io, events: u8) {
        if events & READS_CANCELLED != 0 {
            // A handle in this process was dropped, so no network client's read is cancelled here.
            self.open.cancel_reads(&mut *self.base.network.transport, &|_| false);
        }
        if events & READS_ARCHIVED != 0 {
            let results = self.base.inbox.archive().take_results();
            let (replicas, _, mut cx) = self.open.split(io, &mut self.base.network, self.base.clock);
            results.into_iter().for_each(|(id, result)| replicas.on_archive_result(&mut cx, id, result));
        }
    }

    /// Submits the WAL batch, replicates to the peers, publishes the watermarks, and flushes the sockets. The shard
    /// heartbeats are sent last, so that no other message of this tick arrives after them.
    fn write_and_send(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if self.open.outbox.has_blocked() {
            self.with_replicas(io, Replicas::write_blocked);
        }
        let (replicas, _, mut cx) = self.open.split(io, &mut self.base.network, self.base.clock);
        replicas.write_batch(&mut cx, !self.base.services.stop.rejects_work());
        if replicas.running.needs_poll() || self.base.is_housekeeping_due() {
            self.poll_touched(io, shard_events);
        }
        let RunningShard { base, open } = self;
        base.network.transport.record_durable(open.wal.epoch(), open.wal.reported_batch());
        // `Self::deadline` covers the time at which this write would count as a stall.
        base.services.modify_unscheduled().disk.health.set_oldest_write(open.oldest_write());

        if open.has_backlog() {
            base.services.expire();
        }
        if base.is_housekeeping_due() {
            open.send_heartbeats(&mut *base.network.transport, base.clock);
        }
        base.network.transport.flush(io);
    }

    /// Polls the replicas that were touched (marked as having work) in this tick, and reports their changes.
    #[inline(never)]
    fn poll_touched(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        let base = &mut *self.base;
        let (replicas, _, mut cx) = self.open.split(io, &mut base.network, base.clock);
        let now = base.clock.now;
        let mut leadership_changed = false;
        let leader_first = base.options.replication.leader_first == Switch::On;
        let idle_period_ended = replicas.poll_touched(&mut cx, leader_first, |id, change| match change {
            ReplicaChange::Leadership(Leadership { generation, leader, role }) => {
                // Events and metrics only cover partitions to which applications can have handles, which excludes the
                // core.
                if id != PartitionId::CORE {
                    let events = &base.inbox.lifecycle.events;
                    events.publish(Event::Leadership { partition: id, generation, leader, role });
                    base.meter.on_leadership_change(role);
                }
                leadership_changed = true;
                base.services.modify().control.controller.on_partition_change(now, id);
            }
            ReplicaChange::Members => base.services.modify().control.controller.on_partition_change(now, id),
            ReplicaChange::Core(core) => {
                if !base.services.control.controller.has_published(core) && !base.services.stop.rejects_work()
                {
                    base.services.modify().control.controller.publish(core, shard_events);
                }
            }
        });
        if idle_period_ended {
            base.network.events.shrink_to(RETAINED_QUEUE_CAPACITY);
            base.wal_events.shrink_to(RETAINED_QUEUE_CAPACITY);
        }
        if leadership_changed {
            base.services.modify().control.balancer.on_leader_change(now);
            base.inbox.lifecycle.wake_tasks();
        }
    }

    /// Calls `step` with the replicas and their context.
    fn with_replicas(&mut self, io: &mut dyn Io, step: impl FnOnce(&mut Replicas, &mut Context<'_>)) {
        let (replicas, _, mut cx) = self.open.split(io, &mut self.base.network, self.base.clock);
        step(replicas, &mut cx);
    }

    /// Whether the housekeeping is due, or the replicas have left urgent work for it, which makes it due.
    #[inline(always)]
    fn needs_housekeeping(&mut self) -> bool {
        if self.open.has_urgent_work() {
            self.base.services.expire();
        }
        self.base.is_housekeeping_due()
    }
}
