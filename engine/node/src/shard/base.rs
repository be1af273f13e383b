//! [`ShardBase`]: the parts of a shard that outlive its WAL, and the steps of a tick that are the same in every state
//! of the WAL.
//!
//! The *siblings* are the other shards of the same node.

use super::MachineFactory;
use super::control::ControlHost;
use super::files::scrubber::SCRUB_TAG;
use super::network::Network;
use super::open_wal::OpenWal;
use super::requests::admin::AdminHandler;
use super::requests::router::RequestRouter;
use super::requests::siblings::{NodeRequest, Siblings};
use super::scheduler::Scheduled;
use super::shard_services::ShardServices;
use super::status::meter::Meter;
use super::status::monitor::AlarmInputs;
use super::status::{self, StatusView};
use super::wal_state::WalView;
use crate::mailbox::inbox_receiver::InboxReceiver;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::model::options::Options;
use crate::model::transport::{Transport, TransportEvent};
use crate::model::view::ShardEvent;
use crate::request::ArchiveReport;
use crate::request::{AlarmKind, Read, Reply, Request, ShardReport};
use crate::services::ApplyThreads;
use crate::services::NO_ARCHIVE;
use std::collections::VecDeque;
use tidelog_io::{Completion, Io, IoClass, IoTag, Wait};
use tidelog_types::{Clock, Monotonic, ShardId, filled};
use tidelog_wal::WalEvent;

/// The maximum number of requests taken from the inbox in one tick.
const INBOX_REQUESTS_PER_TICK: usize = 4096;

/// The parts of a shard that exist in every state of its WAL.
pub(super) struct ShardBase {
    pub(super) options: Options,
    pub(super) network: Network,
    /// The requests from other threads of this process.
    pub(super) inbox: InboxReceiver,
    pub(super) services: Scheduled<ShardServices>,
    pub(super) started_at: Monotonic,
    /// Collects the shard's metrics.
    pub(super) meter: Meter,
    /// The time at which the last tick asked to run again.
    pub(super) next_tick_at: Monotonic,
    /// The clock readings for this tick, with the steady clock (a time of day that does not jump) in place of the wall
    /// clock.
    pub(super) clock: Clock,
    pub(super) completions: Vec<Completion>,
    pub(super) wal_events: Vec<WalEvent>,
    /// The other shards of this node, or `None` if the node has only one shard.
    pub(super) siblings: Option<Siblings>,
}

impl ShardBase {
    pub(super) fn new(
        io: &mut dyn Io,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: InboxReceiver,
        machine_factory: MachineFactory,
    ) -> ShardBase {
        let clock = io.clock();
        let waker = inbox.has_threads.then(|| io.waker());
        let threads = ApplyThreads::new(waker, options.call_delay_max(), options.limits.result_cache_bytes);
        let siblings = inbox.shared_view.clone().map(|shared_view| Siblings::new(shared_view, io.waker()));
        ShardBase {
            network: Network::new(&options, transport),
            services: Scheduled::new(ShardServices::new(&options, clock, &inbox, machine_factory, threads)),
            options,
            inbox,
            started_at: clock.now,
            meter: Meter::default(),
            next_tick_at: clock.now,
            clock,
            completions: Vec::new(),
            wal_events: Vec::new(),
            siblings,
        }
    }

    /// Begins a graceful stop, unless it has already begun.
    pub(super) fn begin_stop(&mut self) {
        self.services.modify().stop.begin(self.clock.now, self.options.replication.election_timeout);
    }

    /// Whether a stop of the node has been requested.
    pub(super) fn is_stop_requested(&self) -> bool {
        self.services.stop.has_begun() || self.inbox.lifecycle.is_stopping()
    }

    // --- time and I/O ------------------------------------------------------------------------------------

    /// Begins a tick: waits for completions, and reads the clock.
    #[inline]
    pub(super) fn poll(&mut self, io: &mut dyn Io, wait: Wait) {
        io.poll(wait, &mut self.completions);
        self.clock = self.services.modify_unscheduled().steady_clock.read(io.clock());
    }

    /// Reads the clock after the shard has blocked on an operation of its own, so that the wait does not count as a
    /// pause of the process.
    pub(super) fn resume_after_blocking(&mut self, io: &mut dyn Io) {
        self.clock = self.services.modify().steady_clock.read(io.clock());
        self.next_tick_at = self.next_tick_at.max(self.clock.now);
    }

    /// Whether this tick runs the housekeeping.
    #[inline]
    pub(super) fn is_housekeeping_due(&self) -> bool {
        self.services.is_due(self.clock.now)
    }

    /// Whether a timer may have expired. Timers that were set on the append path, outside of the housekeeping, are all
    /// covered by `next_tick_at`.
    pub(super) fn may_have_expired_timers(&self) -> bool {
        self.is_housekeeping_due() || self.clock.now >= self.next_tick_at
    }

    /// Records the duration of the tick that ends at `now`, and the latencies of the appends that it has acknowledged.
    #[inline]
    pub(super) fn on_tick_end(&mut self, now: Monotonic) {
        self.meter.on_tick_end(self.clock.now, now);
        self.network.handle_counters.on_tick_end(now);
    }

    /// Detects a pause of this process, so that the lack of messages during the pause does not count against its peers
    /// (requirement R7 in `docs/internals/requirements.md`). Returns whether there was a pause.
    pub(super) fn detect_process_pause(&mut self) -> bool {
        let lateness = self.clock.now.since(self.next_tick_at);
        self.meter.on_tick_start(lateness);
        let is_paused = lateness > self.options.replication.election_timeout / 2;
        if is_paused {
            self.meter.on_pause();
            if !self.services.monitor.has_alarm(AlarmKind::NodeSlow) {
                tracing::warn!(
                    late_ms = lateness.as_millis() as u64,
                    "this process was paused; one round of failure detection is skipped"
                );
            }
            self.services.modify().disk.health.on_process_pause(self.clock.now);
        }
        is_paused
    }

    /// Handles a completion of the transport, of a small file or of their scrubber, and ignores any other.
    pub(super) fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        match completion.tag.class {
            IoClass::Net => self.network.transport.complete(io, completion, &mut self.network.events),
            _ if completion.tag == IoTag::time() => {
                self.services.modify().steady_clock.complete(io, completion.result)
            }
            _ if completion.tag == SCRUB_TAG => self.services.modify().scrubber.complete(completion.result),
            IoClass::Peers => self.services.modify().peer_files.complete(io, completion),
            _ => {}
        }
    }

    /// Handles the completions that arrived while the shard was opening or closing a WAL, except those of that WAL.
    pub(super) fn handle_non_wal_completions(&mut self, io: &mut dyn Io, completions: Vec<Completion>) {
        self.resume_after_blocking(io);
        for completion in completions {
            if matches!(completion.tag.class, IoClass::Net | IoClass::Peers) {
                self.complete(io, completion);
            }
        }
    }

    // --- inputs ------------------------------------------------------------------------------------------

    /// Handles the effects of a transport's event that do not depend on the WAL.
    pub(super) fn handle_event(
        &mut self,
        io: &mut dyn Io,
        event: TransportEvent,
        shard_events: &mut Vec<ShardEvent>,
    ) {
        match event {
            TransportEvent::Hello { hello, dialled, admitted } => {
                self.services.modify().control.directories.on_connected(
                    hello.node,
                    hello.incarnation,
                    hello.feature_level,
                );
                // Shard 0 of a node represents the whole node.
                if hello.shard == 0 {
                    shard_events.push(ShardEvent::Hello { hello: *hello, dialled, admitted });
                }
            }
            TransportEvent::PeerEpochsChanged(peer_epochs) => {
                self.services.modify().peer_files.peers.store(io, peer_epochs.encode())
            }
            TransportEvent::AddressUpdate(update) => shard_events.push(ShardEvent::AddressUpdate(update)),
            TransportEvent::Probed { lookup, result } => {
                self.services.modify().control.admission.on_lookup_result(lookup, result)
            }
            TransportEvent::Up(peer) => {
                self.network.connected.insert(peer);
                shard_events.push(ShardEvent::Up(peer.node));
            }
            TransportEvent::Down(peer) => {
                self.network.connected.remove(&peer);
                if !self.network.connected.iter().any(|other| other.node == peer.node) {
                    self.services.modify().control.directories.on_disconnected(peer.node);
                }
                if peer.shard == ShardId(0) {
                    shard_events.push(ShardEvent::Down(peer.node));
                }
            }
            TransportEvent::Rejected { node, reason, .. } => {
                if self.network.is_peer(node) {
                    shard_events.push(ShardEvent::Rejected(node, reason));
                }
            }
            TransportEvent::ClientDisconnected { connection } => {
                self.siblings.iter_mut().for_each(|siblings| siblings.forget(connection));
            }
            TransportEvent::Peer { .. }
            | TransportEvent::ShardHeartbeat { .. }
            | TransportEvent::ProcessExited(_)
            | TransportEvent::Cancelled { .. } => {} // these concern only the replicas
            TransportEvent::Request { .. } => unreachable!("the caller dispatches the requests"),
        }
    }

    /// Whether the inbox has requests, or the node has been asked to stop.
    #[inline]
    pub(super) fn has_inbox_work(&self) -> bool {
        !self.inbox.is_empty() || self.inbox.lifecycle.is_stopping()
    }

    /// Begins a stop if the node has been asked to stop, and returns how many requests this tick takes from the inbox.
    /// Requests that arrive in the meantime are left for the next tick, so that the shard does not contend with their
    /// senders.
    #[inline]
    pub(super) fn begin_inbox(&mut self) -> usize {
        if self.inbox.lifecycle.is_stopping() {
            self.begin_stop();
        }
        self.inbox.len().max(self.oldest_requests().len()).min(INBOX_REQUESTS_PER_TICK)
    }

    /// Returns the oldest requests of the inbox, and counts those that are new.
    #[inline]
    pub(super) fn oldest_requests(&mut self) -> &mut VecDeque<QueuedRequest> {
        self.inbox.oldest(|requests| self.network.handle_counters.on_received(requests, self.clock.now))
    }

    /// Handles an administrative request, or returns it if it needs a replica of this shard.
    pub(super) fn handle_admin(
        &mut self,
        wal: WalView<'_>,
        reply_to: ReplyTo,
        request: Request,
    ) -> Option<(ReplyTo, Request)> {
        let (reply_to, request) = self.admin().handle(wal.as_open(), reply_to, request)?;
        let Request::Read(Read::Status { first, partitions_max }) = request else {
            return Some((reply_to, request));
        };
        let status = Box::new(self.status(wal).page(first, partitions_max));
        self.network.respond(reply_to, Ok(Reply::Status(status)));
        None
    }

    /// Whether any request is waiting for the node's other shards.
    #[inline]
    pub(super) fn awaits_siblings(&self) -> bool {
        self.siblings.as_ref().is_some_and(|siblings| siblings.queue_level().used > 0)
    }

    /// Forwards the responses of the node's other shards, and completes the node-wide requests that have all their
    /// responses.
    pub(super) fn poll_siblings(&mut self, wal: WalView<'_>) {
        let Some(siblings) = &mut self.siblings else { return };
        let completed_requests =
            siblings.poll(self.clock.now, |reply_to, response| self.network.respond(reply_to, response));
        for NodeRequest { reply_to, request, responses, missing, .. } in completed_requests {
            let response = match request {
                Request::Read(Read::Status { first, partitions_max }) => {
                    let mut status = self.status(wal).page(first, partitions_max);
                    status::merge(&mut status, responses, missing, (first, partitions_max));
                    Ok(Reply::Status(Box::new(status)))
                }
                _ => self.admin().merge_replies(wal.as_open(), &request, responses, missing),
            };
            self.network.respond(reply_to, response);
        }
    }

    // --- reports -----------------------------------------------------------------------------------------

    /// Reports the sizes of the replicas to the control plane, if a scan has measured them.
    pub(super) fn report_sizes(&mut self, wal: WalView<'_>, shard_events: &mut Vec<ShardEvent>) {
        if let Some(disk) = self.services.disk.space.last_report()
            && let Some(sizes) = self.services.modify().monitor.take_sizes()
        {
            self.control_host().report_sizes(sizes, disk, wal, shard_events);
        }
    }

    /// Asks the node to persist a feature level that an admin request has raised.
    pub(super) fn report_feature_level(&mut self, shard_events: &mut Vec<ShardEvent>) {
        shard_events.extend(
            self.services.modify().control.feature_upgrade.take_accepted().map(ShardEvent::RaiseFeatureLevel),
        );
    }

    /// Publishes the counters and the gauges. `open` is `None` while the WAL is not open.
    pub(super) fn publish_metrics(&mut self, open: Option<&OpenWal>) {
        let waiting_requests = self.inbox.len() + open.map_or(0, |open| open.replicas.writes.paced_count());
        let metrics = self.meter.update(open, waiting_requests);
        self.inbox.metrics.publish(metrics);

        // A new segment has changed the free space. Only the housekeeping updates the disk metrics, so make it due.
        if open
            .and_then(|open| open.wal.free_bytes())
            .is_some_and(|free_bytes| free_bytes != metrics.free_bytes)
        {
            self.services.expire();
        }
    }

    /// Returns the report of the node's archive, if this is shard 0 and the cluster uses tiering.
    fn archive_report(&self, map: Option<&tidelog_metadata::PartitionMap>) -> Option<ArchiveReport> {
        let has_bucket = self.options.shard.get() == 0 && map.is_some_and(|map| map.archive().is_some());
        match self.inbox.metrics.archive_report() {
            Some(report) => Some(report).filter(|report| has_bucket || report.problem.is_some()),
            None => has_bucket.then(|| filled!(ArchiveReport { problem: Some(NO_ARCHIVE.into()) })),
        }
    }

    /// Lets the monitor scan some more replicas, and gives it the figures for a report if a report is due.
    pub(super) fn run_monitor(&mut self, wal: WalView<'_>) {
        let now = self.clock.now;
        let open = wal.as_open();
        let services = self.services.modify();
        if !services.monitor.step_scan(self.clock, open, services.node.map.as_deref()) {
            return;
        }
        let map = self.services.node.map.as_deref();
        let node = self.options.node;
        let last_backup_ms = map.and_then(|map| map.last_backup_ms());
        let mut traffic = self.network.transport.traffic();
        traffic.requests.extend(self.network.handle_counters.reports(&self.inbox.metrics));
        let report = filled!(ShardReport {
            shard: self.options.shard.get(),
            uptime_ms: u64::try_from(now.since(self.started_at).as_millis()).unwrap_or(u64::MAX),
            is_leaving: self.is_stop_requested()
                || map.is_some_and(|map| map.is_leaving(node) || map.has_left(node)),
            metrics: self.inbox.metrics.load(),
            traffic,
            kafka: self.inbox.metrics.take_kafka_report().or_else(|| self
                .services
                .monitor
                .last_report()
                .kafka
                .clone()),
            archive: self.archive_report(map),
            queues: self.status(wal).shard_queue_statuses(),
            backup_age_ms: last_backup_ms.map(|backup_ms| self
                .services
                .steady_clock
                .wall()
                .get()
                .saturating_sub(backup_ms)),
            ..self.meter.report(open)
        });
        let services = self.services.modify();
        let map = services.node.map.as_deref();
        let alarm_inputs = AlarmInputs {
            now,
            open,
            steady_clock: &services.steady_clock,
            corrupt_files: services.corrupt_file_count(),
            delays: std::mem::take(&mut self.meter.delays),
            is_disk_full: wal.out_of_space_reason().is_some() || open.is_some_and(|open| open.wal.is_full()),
            is_space_low: services.disk.space.is_low() || services.node.is_above_disk_high(),
            moves: map
                .into_iter()
                .flat_map(|map| services.control.controller.wait_statuses(now, map))
                .collect(),
        };
        self.inbox.metrics.publish_report(services.monitor.complete_report(report, &alarm_inputs));
    }

    /// The time at which a part of the base needs the next tick.
    #[inline(always)]
    pub(super) fn deadline(&self) -> Monotonic {
        let mut earliest = self.services.deadline();
        let mut wake_by = |at: Option<Monotonic>| earliest = at.map_or(earliest, |at| earliest.min(at));
        wake_by(self.network.transport.deadline());
        wake_by(self.siblings.as_ref().and_then(Siblings::deadline));
        wake_by(self.services.replica_manager.state_machines.threads.deadline(self.clock.now));
        earliest
    }

    // --- borrowed parts ----------------------------------------------------------------------------------

    #[inline]
    pub(super) fn router(&mut self) -> RequestRouter<'_> {
        RequestRouter {
            options: &self.options,
            node: &self.services.node,
            stop: &self.services.stop,
            network: &mut self.network,
            siblings: &mut self.siblings,
            clock: self.clock,
        }
    }

    #[inline]
    pub(super) fn admin(&mut self) -> AdminHandler<'_> {
        let ShardBase { options, network, siblings, services, .. } = self;
        let ShardServices { node, stop, control, steady_clock, .. } = services.modify();
        AdminHandler {
            router: RequestRouter { options, node, stop, network, siblings, clock: self.clock },
            control,
            steady_clock,
        }
    }

    #[inline]
    pub(super) fn control_host(&mut self) -> ControlHost<'_> {
        let ShardServices { node, stop, control, .. } = self.services.modify();
        ControlHost {
            control,
            network: &mut self.network,
            options: &self.options,
            node,
            stop,
            clock: self.clock,
        }
    }

    pub(super) fn status<'a>(&'a self, state: WalView<'a>) -> StatusView<'a> {
        StatusView {
            options: &self.options,
            node: &self.services.node,
            state,
            network: &self.network,
            steady_clock: &self.services.steady_clock,
            disk: &self.services.disk,
            monitor: &self.services.monitor,
            scrubber: &self.services.scrubber,
            corrupt_files: self.services.corrupt_file_count(),
            control: &self.services.control,
            apply_threads: &self.services.replica_manager.state_machines.threads,
            siblings: self.siblings.as_ref(),
            inbox_requests: self.inbox.len(),
            started_at: self.started_at,
            clock: self.clock,
        }
    }
}
