//! The *housekeeping* of a shard: the steps of a tick that appends do not need. `Shard::run_tick` calls each step at
//! its place in the tick, but only if the `Scheduler` says that the housekeeping is due. Every step is safe to call
//! when it has nothing to do.
//!
//! A service gets its step called in one of three ways (invariant 49): an input requests the housekeeping from the
//! scheduler; the service contributes a time to `Shard::housekeeping_deadline`; or it is listed in
//! `Shard::unfinished_work`, and then runs in every tick.

use super::disk_watch::SPACE_QUERY_ID;
use super::requests::siblings::Siblings;
use super::status::monitor::AlarmInputs;
use super::stop::StopState;
use super::wal_state::WalState;
use super::wal_state::split;
use super::{Shard, newest_timestamp};
use crate::model::error::Error;
use crate::model::transport::{ClientRef, TransportEvent};
use crate::model::view::ShardEvent;
use crate::request::ShardReport;
use crate::services::{CALL_STALL_THRESHOLD, RunningCall};
use tidelog_consensus::{DiskHealth, Observation};
use tidelog_io::{Completion, Io, IoClass, IoTag};
use tidelog_types::{Monotonic, ShardId, filled};

impl Shard {
    /// Handles a completion that belongs neither to the transport nor to the open WAL.
    pub(super) fn handle_rare_completion(&mut self, io: &mut dyn Io, completion: Completion) {
        self.scheduler.request_housekeeping();
        if completion.tag == IoTag::engine(SPACE_QUERY_ID) {
            return self.disk.on_space_report(self.clock.now, &mut self.state, &completion);
        }
        match (completion.tag.class, &mut self.state) {
            _ if completion.tag == IoTag::time() => self.steady_clock.complete(io, completion.result),
            (IoClass::Peers, _) => self.network.complete(io, completion),
            (IoClass::Engine, WalState::Open(open)) => open.snapshots.complete(completion, self.clock.now),
            (IoClass::Wal | IoClass::Engine, WalState::Draining(draining)) => {
                draining.complete(io, completion)
            }
            _ => {}
        }
    }

    /// Runs the timers of the small files, monitors the disk and the state machines, and advances the state of the WAL.
    pub(super) fn run_maintenance(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.network.retry_files(io);
        self.steady_clock.tick(io, || newest_timestamp(self.state.as_open()));
        if let Some(open) = self.state.as_open_mut() {
            self.disk.check_stall(self.clock.now, open, &self.inbox.lifecycle.events);
            self.control.balancer.record_disk_full(self.clock.now, open.wal.is_full());
            if self.control.balancer.yields_leadership() && open.disk.health == DiskHealth::Steady {
                open.disk.health = DiskHealth::Deprioritized; // so that other nodes are preferred as leaders
            }
        }
        self.state.check_state_machines()?;
        self.teardown().drop_failed_wal(io);
        self.drain_failed_wal(io)?;
        self.disk.check_space(io, self.clock.now, &mut self.state, &self.inbox.lifecycle.events);
        self.replica_manager.state_machines.threads.check_stalls(self.clock.now, |&RunningCall { partition, call, .. }| {
            tracing::warn!(%partition, call, "a state machine call has not returned for {} s", CALL_STALL_THRESHOLD.as_secs());
            self.inbox.lifecycle.events.publish(crate::mailbox::events::Event::StateMachineStalled { partition, call });
        });
        Ok(())
    }

    /// Starts the replicas of created logs, drops those of deleted logs, and releases the inputs that were waiting for
    /// them.
    pub(super) fn follow_catalog(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let Some(open) = self.state.as_open_mut() else { return Ok(()) };
        let (network, map, is_stopping) =
            (&mut self.network, self.node.map.as_ref(), self.stop.rejects_work());
        if let Some(other_completions) =
            self.replica_manager.follow_catalog(io, open, network, self.clock, map, is_stopping)?
        {
            self.handle_completions(io, other_completions);
        }
        if let Some(open) = self.state.as_open_mut().filter(|open| !open.replicas.early_messages.is_empty()) {
            open.replicas.receive_early(self.clock.now);
        }
        self.router().poll_new_partitions(io);
        Ok(())
    }

    /// Pops and handles the last event in the transport's list, which must be neither a replica's message nor a
    /// request.
    pub(super) fn handle_rare_event(
        &mut self,
        io: &mut dyn Io,
        cancelled: &mut Vec<ClientRef>,
        shard_events: &mut Vec<ShardEvent>,
    ) {
        let Some(event) = self.network.events.pop() else { return };
        self.scheduler.request_housekeeping();
        match event {
            TransportEvent::Hello { hello, dialled, admitted } => {
                self.control.directories.on_connected(hello.node, hello.incarnation, hello.feature_level);
                // Shard 0 of a node represents the whole node.
                if hello.shard == 0 {
                    shard_events.push(ShardEvent::Hello { hello: *hello, dialled, admitted });
                }
            }
            TransportEvent::PeerEpochsChanged(peer_epochs) => {
                self.network.peers_file.store(io, peer_epochs.encode())
            }
            TransportEvent::AddressUpdate(update) => shard_events.push(ShardEvent::AddressUpdate(update)),
            TransportEvent::Probed { node, result } => self.control.admission.on_lookup_result(node, result),
            TransportEvent::Up(peer) => {
                self.network.connected.insert(peer);
                if let Some(open) = self.state.as_open() {
                    self.control.directories.record_accepted_epoch(peer.node, open.wal.epoch());
                }
                shard_events.push(ShardEvent::Up(peer.node));
                if let Some(open) = self.state.as_open_mut() {
                    open.replicas.on_peer_connected(
                        &mut open.liveness,
                        self.clock,
                        peer,
                        self.options.replication.election_timeout,
                    );
                }
            }
            TransportEvent::Down(peer) => {
                self.network.connected.remove(&peer);
                if !self.network.connected.iter().any(|other| other.node == peer.node) {
                    self.control.directories.on_disconnected(peer.node);
                }
                if peer.shard == ShardId(0) {
                    shard_events.push(ShardEvent::Down(peer.node));
                }
                if let Some(open) = self.state.as_open_mut() {
                    open.replicas.on_peer_disconnected(&mut open.liveness, self.clock, peer);
                }
            }
            TransportEvent::ProcessExited(peer) => {
                if let Some(open) = self.state.as_open_mut() {
                    open.replicas.on_peer_exited(self.clock, peer, self.options.replication.election_timeout);
                }
            }
            TransportEvent::Rejected { node, reason, exclusion } => {
                if self.network.addresses.peers().any(|peer| peer == node) {
                    shard_events.push(ShardEvent::Rejected(node, reason));
                    exclusion
                        .into_iter()
                        .for_each(|exclusion| self.control_host().on_exclusion_report(node, exclusion));
                }
            }
            TransportEvent::ShardHeartbeat { from, heartbeat } => {
                if let Some(open) = self.state.as_open_mut() {
                    open.replicas.receive_heartbeat(from, heartbeat);
                }
            }
            TransportEvent::Cancelled { client } => cancelled.push(client),
            TransportEvent::ClientDisconnected { connection } => {
                self.siblings.iter_mut().for_each(|siblings| siblings.forget(connection));
                if let Some(open) = self.state.as_open_mut() {
                    open.cancel_reads(&mut *self.network.transport, &|client| {
                        client.connection == connection
                    });
                }
            }
            TransportEvent::Peer { .. } | TransportEvent::Request { .. } => {
                unreachable!("peer messages and requests are handled on the append path")
            }
        }
    }

    /// Processes the shard heartbeats, and starts or removes the replicas that peer messages have added or removed.
    pub(super) fn process_peer_updates(&mut self, io: &mut dyn Io) {
        self.with_replicas(io, |replicas, cx| {
            replicas.process_heartbeats(cx);
            replicas.deletion_probe.run(cx, &replicas.partitions, &mut replicas.unrouted_messages);
        });
        if let Some(open) = self.state.as_open_mut() {
            let is_disk_nearly_full =
                open.wal.free_bytes().is_some_and(|free| self.node.is_disk_space_low(free));
            open.replicas.delete_expired_logs(&mut open.wal, self.clock.now, is_disk_nearly_full);
            self.replica_manager.apply_membership_changes(io, open, &mut self.network, self.clock);
        }
        self.router().poll_new_partitions(io);
    }

    /// Advances a graceful stop, the control plane and the snapshots.
    pub(super) fn run_services(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if self.stop.has_begun() {
            let open = split(&mut self.state, io, &mut self.network, self.clock);
            let transfer = open
                .map(|(replicas, mut cx)| move |remaining| replicas.transfer_leaderships(&mut cx, remaining));
            self.stop.advance(self.clock.now, self.options.replication.heartbeat, transfer);
        }
        let measured_sizes =
            self.disk.space.last_report().and_then(|disk| Some((self.monitor.take_sizes()?, disk)));
        let mut host = self.control_host();
        measured_sizes.into_iter().for_each(|(sizes, disk)| host.report_sizes(sizes, disk, shard_events));
        host.balance_leaders(io);
        host.run_controller(io, shard_events);
        self.admin().send_commands(io);
        if let Some(open) = self.state.as_open_mut()
            && (open.snapshots.has_work()
                || open.replicas.has_snapshot_requests()
                || open.outbox.has_pending_events())
        {
            let (replicas, snapshots, mut cx) = open.split(io, &mut self.network, self.clock);
            replicas.run_snapshots(&mut cx, snapshots);
        }
    }

    /// Acts on the protocol violations, and on an exclusion of this node, that this tick's messages have revealed.
    pub(super) fn handle_violations(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if let Some(level) = self.control.feature_upgrade.take_accepted() {
            shard_events.push(ShardEvent::RaiseFeatureLevel(level));
        }
        let Some(open) = self.state.as_open_mut().filter(|open| open.outbox.has_pending_events()) else {
            return;
        };
        let violations = open.outbox.take_violations();
        let exclusion = open.outbox.take_exclusion();
        for (peer, partition, reason) in violations {
            self.network.transport.report_violation(io, peer, partition, reason);
        }
        let (Some(exclusion), Some(open)) = (exclusion, self.state.as_open_mut()) else { return };
        // Close the channels before anything else is sent, which discards the messages that this tick has queued. The
        // node then makes the exclusion durable.
        self.network.transport.on_excluded(io);
        open.is_excluded = true;
        open.replicas
            .partitions
            .iter_mut()
            .for_each(|replica| replica.observe(self.clock.now, Observation::Excluded));
        open.replicas.touch_all();
        shard_events.push(ShardEvent::Excluded(exclusion));
    }

    /// Completes a stop that has drained, or schedules the next housekeeping. Returns whether the shard has stopped.
    pub(super) fn finish_housekeeping(&mut self, io: &mut dyn Io) -> Result<bool, Error> {
        self.state.check_state_machines()?;
        self.state.wake_responded_callers();
        let should_close = matches!(self.stop, StopState::Finishing { deadline: until } if self.state.is_drained() || self.clock.now >= until);
        let closed = if should_close { self.close(io) } else { Ok(()) };
        self.meter.update_disk_metrics(self.state.as_open(), &self.disk);
        self.publish_metrics();
        if self.monitor.is_due(self.clock.now) {
            self.run_monitor();
        }
        if self.unfinished_work().is_some() {
            self.scheduler.request_housekeeping();
        }
        self.scheduler.schedule_next(self.clock.now, self.housekeeping_deadline());
        closed.map(|()| should_close)
    }

    /// Lets the monitor scan some more replicas, and gives it the figures for a report if a report is due.
    fn run_monitor(&mut self) {
        let (now, open, map) = (self.clock.now, self.state.as_open(), self.node.map.as_deref());
        if !self.monitor.step_scan(self.clock, open, map) {
            return;
        }
        let node = self.options.node;
        let last_backup_ms = map.and_then(|map| map.last_backup_ms());
        let report = filled!(ShardReport {
            shard: self.options.shard.get(),
            uptime_ms: u64::try_from(now.since(self.started_at).as_millis()).unwrap_or(u64::MAX),
            is_leaving: self.is_stop_requested()
                || map.is_some_and(|map| map.is_leaving(node) || map.has_left(node)),
            metrics: self.inbox.metrics.load(),
            traffic: self.network.transport.traffic(),
            queues: self.status().shard_queue_statuses(),
            backup_age_ms: last_backup_ms.map(|backup_ms| self
                .steady_clock
                .wall()
                .get()
                .saturating_sub(backup_ms)),
            ..self.meter.report(open)
        });
        let alarm_inputs = AlarmInputs {
            now,
            open,
            steady_clock: &self.steady_clock,
            delays: std::mem::take(&mut self.meter.delays),
            is_disk_full: self.state.out_of_space_reason().is_some()
                || open.is_some_and(|open| open.wal.is_full()),
            is_space_low: self.disk.space.is_low() || self.node.is_above_disk_high(),
            moves: map.into_iter().flat_map(|map| self.control.controller.wait_statuses(now, map)).collect(),
        };
        self.inbox.metrics.publish_report(self.monitor.complete_report(report, &alarm_inputs));
    }

    /// Whether the consistent core's replica has a partition map or fencing tokens that are not published to the node
    /// yet.
    pub(super) fn has_unpublished_core_state(&self) -> bool {
        self.state
            .core()
            .and_then(|replica| replica.core())
            .is_some_and(|core| !self.control.controller.has_published(core))
    }

    /// Returns the name of a service that may make progress in any tick, if there is such a service.
    fn unfinished_work(&self) -> Option<&'static str> {
        let Some(open) = self.state.as_open() else { return Some("the opening of the WAL") };
        first_true([
            (self.stop.has_begun(), "the stop"),
            (open.has_backlog(), "the work that replicas have left"),
            (open.is_blocked() || self.disk.health.stalled_ms() > 0, "a stall of the disk"),
            (open.snapshots.has_work(), "the snapshots"),
            (
                self.replica_manager.has_pending_steps || !open.catalog.is_caught_up(self.node.map.as_ref()),
                "the catalog",
            ),
            (!open.pending_drops.is_empty(), "dropped partitions"),
            (!open.replicas.early_messages.is_empty(), "early messages"),
            (self.has_unpublished_core_state(), "the news of the core"),
        ])
    }

    /// The earliest time at which a service has work without any input.
    fn housekeeping_deadline(&self) -> Option<Monotonic> {
        let (open, now) = (self.state.as_open(), self.clock.now);
        Monotonic::earliest([
            self.network.deadline(),
            open.and_then(|open| open.housekeeping_deadline(now)),
            self.state.deadline(now),
            self.stop.deadline(),
            open.filter(|_| !self.stop.has_begun()).and_then(|_| self.control.balancer.deadline()),
            self.siblings.as_ref().and_then(Siblings::deadline),
            open.and(self.control.controller.deadline()),
            self.disk.space.deadline(),
            (self.replica_manager.has_pending_steps && open.is_some()).then_some(now),
        ])
    }

    /// Returns the name of any work that the last tick has skipped and that the next tick may skip too. By invariant
    /// 49, there must be none. This queries every service, and is meant for the simulator's checkers.
    pub fn missed_work(&self) -> Option<&'static str> {
        // A shard other than shard 0 does not tick until its node has published a view.
        if self.scheduler.is_housekeeping_requested() || matches!(self.state, WalState::Unopened) {
            return None;
        }
        let Some(open) = self.state.as_open() else { return self.unfinished_work() };
        self.unfinished_work().or(first_true([
            (self.housekeeping_deadline().is_some_and(|at| at < self.scheduler.deadline()), "a deadline"),
            (open.failure.is_some(), "a failure of the WAL"),
            (open.replicas.has_heartbeats() || open.liveness.has_pending_message(), "shard heartbeats"),
            (!self.control.commands.is_empty(), "commands for the core"),
            (!self.meter.is_current(&self.inbox.metrics.load(), open), "the metrics"),
        ]))
    }
}

fn first_true<const N: usize>(conditions: [(bool, &'static str); N]) -> Option<&'static str> {
    conditions.into_iter().find_map(|(is_true, name)| is_true.then_some(name))
}
