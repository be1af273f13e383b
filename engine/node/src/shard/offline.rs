//! [`OfflineShard`]: the tick of a shard whose WAL is not open.
//!
//! Such a shard has no replicas. It stays connected to its peers, reports its status, forwards requests to the node's
//! other shards, and rejects the requests for its own partitions. Each of its ticks runs the housekeeping.

use super::base::ShardBase;
use super::disk_watch::SPACE_QUERY_ID;
use super::requests::data_partition;
use super::wal_state::{OfflineWal, WalView};
use crate::mailbox::reply_to::ReplyTo;
use crate::model::error::Error;
use crate::model::transport::{ReportedExclusion, TransportEvent};
use crate::model::view::ShardEvent;
use crate::request::Request;
use tidelog_io::{Completion, Io, IoClass, IoTag, Wait};
use tidelog_types::Monotonic;

/// A shard whose WAL is not open.
pub(super) struct OfflineShard<'a> {
    pub(super) base: &'a mut ShardBase,
    pub(super) wal: &'a mut OfflineWal,
}

impl OfflineShard<'_> {
    /// Waits for completions, passes each to its owner, and runs the timers of the transport.
    pub(super) fn begin_tick(&mut self, io: &mut dyn Io, wait: Wait) {
        self.base.poll(io, wait);
        self.base.detect_process_pause();
        for completion in std::mem::take(&mut self.base.completions) {
            self.complete(io, completion);
        }
        self.base.network.transport.tick(io, &mut self.base.network.events);
    }

    /// Passes a completion to its owner.
    pub(super) fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        match (completion.tag.class, &mut *self.wal) {
            (_, wal) if completion.tag == IoTag::engine(SPACE_QUERY_ID) => self
                .base
                .services
                .modify()
                .disk
                .on_space_report_offline(self.base.clock.now, wal, &completion),
            (IoClass::Wal | IoClass::Engine, OfflineWal::Draining(draining)) => {
                draining.complete(io, completion)
            }
            _ => self.base.complete(io, completion),
        }
    }

    /// Closes a failed WAL once all its operations have completed, so that it may be reopened. Meanwhile the shard
    /// rejects its clients' requests, because a disk that has failed once may take long to complete the remaining
    /// operations.
    ///
    /// # Errors
    /// If the WAL has failed too often. The node must stop with this error.
    pub(super) fn drain_failed_wal(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        if let OfflineWal::Draining(draining) = &self.wal
            && draining.is_drained(self.base.clock.now)
            && let Some(mut draining) = self.wal.take_draining()
        {
            let other_completions = draining.wal_mut().close(io).other_completions;
            self.base.handle_non_wal_completions(io, other_completions);
            return draining.into_result();
        }
        Ok(())
    }

    /// Closes a failed WAL because the shard stops. Returns the number of its operations that have not completed by
    /// the deadline.
    pub(super) fn close_wal(&mut self, io: &mut dyn Io, deadline: Monotonic) -> usize {
        let Some(mut draining) = self.wal.take_draining() else { return 0 };
        let close_outcome = draining.wal_mut().close_until(io, Some(deadline));
        self.base.handle_non_wal_completions(io, close_outcome.other_completions);
        close_outcome.unfinished
    }

    /// Processes the inputs of this tick, advances a graceful stop and the control plane, and sends the responses.
    pub(super) fn serve(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        for event in std::mem::take(&mut self.base.network.events) {
            self.handle_event(io, event, shard_events);
        }
        self.base.inbox.take_read_events(); // only clears the flags, because no read can be waiting
        if self.base.has_inbox_work() {
            for _ in 0..self.base.begin_inbox() {
                let Some(queued) = self.base.oldest_requests().pop_front() else { break };
                self.handle_request(queued.reply_to, queued.request);
            }
            self.base.inbox.release_capacity();
        }
        let base = &mut *self.base;
        let wal = WalView::Offline(self.wal);
        if base.awaits_siblings() {
            base.poll_siblings(wal);
        }
        base.services.modify().stop.advance(
            base.clock.now,
            base.options.replication.heartbeat,
            None::<fn(_) -> _>, // there are no leaderships to transfer
        );
        base.report_sizes(wal, shard_events);
        base.control_host().run_controller_offline();
        base.admin().send_commands_offline();
        base.report_feature_level(shard_events);
        base.network.transport.flush(io);
    }

    /// Ends the tick, and returns the time of the next tick.
    pub(super) fn end_tick(&mut self, io: &mut dyn Io) -> Monotonic {
        let base = &mut *self.base;
        base.on_tick_end(io.precise_now());
        base.inbox.set_wake_threshold(0); // every request wakes the shard
        if base.inbox.needs_tick() { base.clock.now } else { base.deadline() }
    }

    fn handle_event(&mut self, io: &mut dyn Io, event: TransportEvent, shard_events: &mut Vec<ShardEvent>) {
        match event {
            TransportEvent::Request { client, request } => {
                return self.handle_request(ReplyTo::Client(client), request);
            }
            // The peer reports that another data directory has replaced this node's. The report counts towards
            // excluding this node from the cluster, but only a running shard carries out the exclusion.
            TransportEvent::Rejected { node, exclusion: Some(ReportedExclusion::Replaced), .. }
                if self.base.network.is_peer(node) =>
            {
                self.base.control_host().on_replaced_report(node);
            }
            _ => {}
        }
        self.base.handle_event(io, event, shard_events);
    }

    fn handle_request(&mut self, reply_to: ReplyTo, request: Request) {
        if let Some(partition) = data_partition(&request) {
            self.base.router().route_offline(self.wal, reply_to, partition, request);
        } else if let Some((reply_to, request)) =
            self.base.handle_admin(WalView::Offline(self.wal), reply_to, request)
        {
            self.base.admin().reject_offline(self.wal, reply_to, &request);
        }
    }
}
