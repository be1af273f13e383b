//! The *housekeeping* of a shard: the steps of a turn that appends do not need. `Shard::turn` calls each in its place, if
//! the `Agenda` says so. Each step may be called when it has nothing to do.
//!
//! A service gets its step in one of three ways (invariant 49). An input marks the agenda. Or the service names a time in
//! `Shard::housekeeping_deadline`. Or it appears in `Shard::unfinished_work`, and then runs in every turn.

use super::disk_watch::SPACE_QUERY;
use super::lifecycle::open_wal::split;
use super::lifecycle::state::State;
use super::lifecycle::stop::Stop;
use super::requests::siblings::Siblings;
use super::status::monitor::SymptomInputs;
use super::{Shard, newest_timestamp};
use crate::model::error::Error;
use crate::model::transport::{ClientRef, TransportEvent};
use crate::model::view::ShardEvent;
use crate::request::ShardReport;
use crate::services::{RunningCall, STALLS_AFTER};
use tidelog_consensus::{DiskHealth, Observation};
use tidelog_io::{Completion, Io, IoClass, IoTag};
use tidelog_types::{Monotonic, ShardId, filled};

impl Shard {
    /// Handles a completion that belongs neither to the transport nor to the open WAL.
    #[cold]
    #[inline(never)]
    pub(super) fn complete_rare(&mut self, io: &mut dyn Io, completion: Completion) {
        self.agenda.mark();
        if completion.tag == IoTag::engine(SPACE_QUERY) {
            return self.disk.space_reported(self.clock.now, &mut self.state, &completion);
        }
        match (completion.tag.class, &mut self.state) {
            _ if completion.tag == IoTag::time() => self.steady.complete(io, completion.result),
            (IoClass::Peers, _) => self.network.complete(io, completion),
            (IoClass::Engine, State::Open(open)) => open.snapshots.complete(completion, self.clock.now),
            (IoClass::Wal | IoClass::Engine, State::Draining(draining)) => draining.complete(io, completion),
            _ => {}
        }
    }

    /// Runs the timers of the files, watches the disk and the state machines, and changes the state of the WAL.
    #[cold]
    #[inline(never)]
    pub(super) fn maintain(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.network.retry_files(io);
        self.steady.tick(io, || newest_timestamp(self.state.open()));
        if let Some(open) = self.state.open_mut() {
            self.disk.watch_writes(self.clock.now, open, &self.inbox.life_cycle.events);
            self.control.balancer.note_space(self.clock.now, open.wal.is_full());
            if self.control.balancer.yields_leadership() && open.disk.health == DiskHealth::Steady {
                open.disk.health = DiskHealth::Behind; // so that other nodes are preferred as leaders
            }
        }
        self.state.check_machines()?;
        self.teardown().drop_failed_wal(io);
        self.drain(io)?;
        self.disk.watch_space(io, self.clock.now, &mut self.state, &self.inbox.life_cycle.events);
        self.population.machines.threads.watch(self.clock.now, |&RunningCall { partition, call, .. }| {
            tracing::warn!(%partition, call, "a call of the state machine has not returned for {} s", STALLS_AFTER.as_secs());
            self.inbox.life_cycle.events.publish(crate::mailbox::events::Event::MachineStalled { partition, call });
        });
        Ok(())
    }

    /// Begins and drops the replicas of created and deleted logs, and releases the inputs that have waited for them.
    #[cold]
    #[inline(never)]
    pub(super) fn follow_catalog(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let Some(open) = self.state.open_mut() else { return Ok(()) };
        let (network, map, stops) = (&mut self.network, self.node.map.as_ref(), self.stop.refuses_work());
        if let Some(others) = self.population.follow_catalog(io, open, network, self.clock, map, stops)? {
            self.complete_all(io, others);
        }
        if let Some(open) = self.state.open_mut().filter(|open| !open.replicas.early.is_empty()) {
            open.replicas.receive_early(self.clock.now);
        }
        self.router().poll_new_partitions(io);
        Ok(())
    }

    /// Takes the last event of the transport's list, which is neither a replica's message nor a request.
    #[cold]
    #[inline(never)]
    pub(super) fn handle_rare_event(
        &mut self,
        io: &mut dyn Io,
        cancelled: &mut Vec<ClientRef>,
        shard_events: &mut Vec<ShardEvent>,
    ) {
        let Some(event) = self.network.events.pop() else { return };
        self.agenda.mark();
        match event {
            TransportEvent::Hello { hello, dialled, admitted } => {
                self.control.directories.connected(hello.node, hello.incarnation, hello.feature_level);
                // Shard 0 of a node speaks for the node.
                if hello.shard == 0 {
                    shard_events.push(ShardEvent::Hello { hello: *hello, dialled, admitted });
                }
            }
            TransportEvent::Remember(known) => self.network.peer_memory.store(io, known.encode()),
            TransportEvent::Learned(learned) => shard_events.push(ShardEvent::Learned(learned)),
            TransportEvent::Sought { node, found } => self.control.admission.found(node, found),
            TransportEvent::Up(peer) => {
                self.network.connected.insert(peer);
                if let Some(open) = self.state.open() {
                    self.control.directories.note_accepted(peer.node, open.wal.epoch());
                }
                shard_events.push(ShardEvent::Up(peer.node));
                if let Some(open) = self.state.open_mut() {
                    open.replicas.peer_up(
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
                    self.control.directories.disconnected(peer.node);
                }
                if peer.shard == ShardId(0) {
                    shard_events.push(ShardEvent::Down(peer.node));
                }
                if let Some(open) = self.state.open_mut() {
                    open.replicas.peer_down(&mut open.liveness, self.clock, peer);
                }
            }
            TransportEvent::Ended(peer) => {
                if let Some(open) = self.state.open_mut() {
                    open.replicas.peer_ended(self.clock, peer, self.options.replication.election_timeout);
                }
            }
            TransportEvent::Refused { node, reason, verdict } => {
                if self.network.addresses.peers().any(|peer| peer == node) {
                    shard_events.push(ShardEvent::Refused(node, reason));
                    verdict.into_iter().for_each(|verdict| self.control_host().note_expelled(node, verdict));
                }
            }
            TransportEvent::ShardHeartbeat { from, heartbeat } => {
                if let Some(open) = self.state.open_mut() {
                    open.replicas.receive_heartbeat(from, heartbeat);
                }
            }
            TransportEvent::Cancelled { client } => cancelled.push(client),
            TransportEvent::ClientGone { connection } => {
                self.siblings.iter_mut().for_each(|siblings| siblings.forget(connection));
                if let Some(open) = self.state.open_mut() {
                    open.cancel_reads(&mut *self.network.transport, &|client| {
                        client.connection == connection
                    });
                }
            }
            TransportEvent::Peer { .. } | TransportEvent::Request { .. } => {
                unreachable!("the append path takes these")
            }
        }
    }

    /// Processes the shard heartbeats, and begins and ends the replicas that the peers' messages have added and removed.
    #[cold]
    #[inline(never)]
    pub(super) fn follow_peers(&mut self, io: &mut dyn Io) {
        self.with_replicas(io, |replicas, cx| {
            replicas.process_heartbeats(cx);
            replicas.deletions.run(cx, &replicas.partitions, &mut replicas.strays);
        });
        if let Some(open) = self.state.open_mut() {
            let is_taken = open.wal.free_bytes().is_some_and(|free| self.node.is_disk_taken(free));
            open.replicas.release_logs(&mut open.wal, self.clock.now, is_taken);
            self.population.follow_members(io, open, &mut self.network, self.clock);
        }
        self.router().poll_new_partitions(io);
    }

    /// Takes the next steps of a stop, of the control plane and of the snapshots.
    #[cold]
    #[inline(never)]
    pub(super) fn run_services(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if self.stop.has_begun() {
            let open = split(&mut self.state, io, &mut self.network, self.clock);
            let transfer =
                open.map(|(replicas, mut cx)| move |left| replicas.transfer_leaderships(&mut cx, left));
            self.stop.advance(self.clock.now, self.options.replication.heartbeat, transfer);
        }
        let counted = self.disk.space.reported().and_then(|disk| Some((self.monitor.take_sizes()?, disk)));
        let mut host = self.control_host();
        counted.into_iter().for_each(|(sizes, disk)| host.report_sizes(sizes, disk, shard_events));
        host.balance_leaders(io);
        host.run_controller(io, shard_events);
        self.admin().send_commands(io);
        if let Some(open) = self.state.open_mut()
            && (open.snapshots.has_work() || open.replicas.want_snapshots() || open.outbox.has_news())
        {
            let (replicas, snapshots, mut cx) = open.split(io, &mut self.network, self.clock);
            replicas.run_snapshots(&mut cx, snapshots);
        }
    }

    /// Acts on the protocol violations and the exclusion that this turn's messages have revealed.
    #[cold]
    #[inline(never)]
    pub(super) fn handle_violations(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if let Some(level) = self.control.level_raise.take_accepted() {
            shard_events.push(ShardEvent::Raise(level));
        }
        let Some(open) = self.state.open_mut().filter(|open| open.outbox.has_news()) else { return };
        let accused = open.outbox.take_violations();
        let excluded = open.outbox.take_exclusion();
        for (peer, partition, why) in accused {
            self.network.transport.report_violation(io, peer, partition, why);
        }
        let (Some(excluded), Some(open)) = (excluded, self.state.open_mut()) else { return };
        // Close the channels before anything else is sent, which drops what this turn has queued. The node makes the
        // exclusion durable.
        self.network.transport.excluded(io);
        open.is_excluded = true;
        open.replicas.partitions.iter_mut().for_each(|p| p.observe(self.clock.now, Observation::Excluded));
        open.replicas.touch_all();
        shard_events.push(ShardEvent::Excluded(excluded));
    }

    /// Ends a stop that is complete, or plans the next housekeeping. Returns whether the shard has stopped.
    #[cold]
    #[inline(never)]
    pub(super) fn end_housekeeping(&mut self, io: &mut dyn Io) -> Result<bool, Error> {
        self.state.check_machines()?;
        self.state.wake_answered();
        let stops =
            matches!(self.stop, Stop::Finishing { until } if self.state.drained() || self.clock.now >= until);
        let closed = if stops { self.close(io) } else { Ok(()) };
        self.meter.read_disk(self.state.open(), &self.disk);
        self.publish_metrics();
        if self.monitor.is_due(self.clock.now) {
            self.run_monitor();
        }
        if self.unfinished_work().is_some() {
            self.agenda.mark();
        }
        self.agenda.plan(self.clock.now, self.housekeeping_deadline());
        closed.map(|()| stops)
    }

    /// Lets the monitor count some replicas, and gives it the figures for a report if one is due.
    fn run_monitor(&mut self) {
        let (now, open, map) = (self.clock.now, self.state.open(), self.node.map.as_deref());
        if !self.monitor.count(self.clock, open, map) {
            return;
        }
        let node = self.options.node;
        let backed_up = map.and_then(|map| map.last_backup_ms());
        let report = filled!(ShardReport {
            shard: self.options.shard.get(),
            uptime_ms: u64::try_from(now.since(self.started).as_millis()).unwrap_or(u64::MAX),
            leaves: self.is_stop_requested() || map.is_some_and(|map| map.leaves(node) || map.is_gone(node)),
            metrics: self.inbox.metrics.load(),
            traffic: self.network.transport.traffic(),
            queues: self.status().shard_bounds(),
            backup_age_ms: backed_up.map(|began| self.steady.wall().get().saturating_sub(began)),
            ..self.meter.report(open)
        });
        let scene = SymptomInputs {
            now,
            open,
            steady: &self.steady,
            delays: std::mem::take(&mut self.meter.delays),
            is_full: self.state.lacks_space().is_some() || open.is_some_and(|open| open.wal.is_full()),
            is_space_low: self.disk.space.is_low() || self.node.is_above_disk_high(),
            moves: map.into_iter().flat_map(|map| self.control.controller.waits(now, map)).collect(),
        };
        self.inbox.metrics.publish_report(self.monitor.complete(report, &scene));
    }

    /// Whether the replica of the core has a map or tokens that the node lacks.
    pub(super) fn has_core_news(&self) -> bool {
        self.state
            .core()
            .and_then(|replica| replica.core())
            .is_some_and(|core| !self.control.controller.has_published(core))
    }

    /// Names a service that any turn may bring a step further.
    fn unfinished_work(&self) -> Option<&'static str> {
        let Some(open) = self.state.open() else { return Some("the opening of the WAL") };
        first_true([
            (self.stop.has_begun(), "the stop"),
            (open.has_backlog(), "the work that replicas have left"),
            (open.is_blocked() || self.disk.health.stalled_ms() > 0, "a stall of the disk"),
            (open.snapshots.has_work(), "the snapshots"),
            (
                self.population.has_steps_left || !open.catalog.has_followed(self.node.map.as_ref()),
                "the catalog",
            ),
            (!open.dropped.is_empty(), "dropped partitions"),
            (!open.replicas.early.is_empty(), "early messages"),
            (self.has_core_news(), "the news of the core"),
        ])
    }

    /// The earliest time at which a service has work without any input.
    fn housekeeping_deadline(&self) -> Option<Monotonic> {
        let (open, now) = (self.state.open(), self.clock.now);
        Monotonic::earliest([
            self.network.deadline(),
            open.and_then(|open| open.housekeeping_deadline(now)),
            self.state.deadline(now),
            self.stop.deadline(),
            open.filter(|_| !self.stop.has_begun()).and_then(|_| self.control.balancer.deadline()),
            self.siblings.as_ref().and_then(Siblings::deadline),
            open.and(self.control.controller.deadline()),
            self.disk.space.deadline(),
            (self.population.has_steps_left && open.is_some()).then_some(now),
        ])
    }

    /// Names work that the last turn has skipped, and that the next one may skip too. There is none (invariant 49). This
    /// asks every service, for checkers.
    pub fn overlooked_work(&self) -> Option<&'static str> {
        // A shard other than 0 has no turn before its node has published a view.
        if self.agenda.is_marked() || matches!(self.state, State::Unopened) {
            return None;
        }
        let Some(open) = self.state.open() else { return self.unfinished_work() };
        self.unfinished_work().or(first_true([
            (self.housekeeping_deadline().is_some_and(|at| at < self.agenda.deadline()), "a deadline"),
            (open.failure.is_some(), "a failure of the WAL"),
            (open.replicas.has_heartbeats() || open.liveness.owes_message(), "shard heartbeats"),
            (!self.control.commands.is_empty(), "commands for the core"),
            (!self.meter.is_current(&self.inbox.metrics.load(), open), "the metrics"),
        ]))
    }
}

fn first_true<const N: usize>(findings: [(bool, &'static str); N]) -> Option<&'static str> {
    findings.into_iter().find_map(|(holds, name)| holds.then_some(name))
}
