//! The housekeeping of a running shard.
//!
//! A completion or an event is *rare* if it is not on the path of an append. Handling a rare input calls
//! `services.expire()`, which makes this tick run the housekeeping.

use super::RunningShard;
use crate::mailbox::archive::BucketAccess;
use crate::model::transport::{ClientRef, TransportEvent};
use crate::model::view::ShardEvent;
use crate::replica::DiskRoom;
use crate::shard::disk_watch::SPACE_QUERY_ID;
use crate::shard::files::scrubber::FileOwners;
use crate::shard::link_reports;
use crate::shard::shard_services::ShardServices;
use crate::shard::wal_state::WalView;
use tidelog_consensus::Observation;
use tidelog_io::{Completion, Io, IoClass, IoTag, Waker};

impl RunningShard<'_> {
    /// Handles a completion that belongs neither to the transport nor to the WAL.
    pub(super) fn handle_rare_completion(&mut self, io: &mut dyn Io, completion: Completion) {
        let RunningShard { base, open } = self;
        base.services.expire();
        if completion.tag == IoTag::engine(SPACE_QUERY_ID) {
            base.services.modify().disk.on_space_report(base.clock.now, &mut open.wal, &completion);
        } else if completion.tag.class == IoClass::Engine {
            open.snapshots.complete(completion, base.clock.now);
        } else {
            base.complete(io, completion);
        }
    }

    /// Pops and handles the last event in the transport's list, which must be neither a replica's message nor a
    /// request. A client that has cancelled its read is added to `cancelled_clients`.
    pub(super) fn handle_rare_event(
        &mut self,
        io: &mut dyn Io,
        cancelled_clients: &mut Vec<ClientRef>,
        shard_events: &mut Vec<ShardEvent>,
    ) {
        let RunningShard { base, open } = self;
        let Some(event) = base.network.events.pop() else { return };
        let clock = base.clock;
        let election_timeout = base.options.replication.election_timeout;
        base.services.expire();
        match event {
            TransportEvent::ShardHeartbeat { from, heartbeat } => {
                return open.replicas.peer_inbox.receive_heartbeat(from, heartbeat);
            }
            TransportEvent::Up(peer) => {
                base.services.modify().control.directories.record_accepted_epoch(peer.node, open.wal.epoch());
                open.replicas.running.on_peer_connected(&mut open.liveness, clock, peer, election_timeout);
            }
            TransportEvent::Down(peer) => {
                open.replicas.peer_inbox.forget(peer);
                open.replicas.running.on_peer_disconnected(&mut open.liveness, clock, peer);
            }
            TransportEvent::ProcessExited(peer) => {
                open.replicas.running.on_peer_exited(clock, peer, election_timeout)
            }
            TransportEvent::Rejected { node, exclusion: Some(exclusion), .. }
                if base.network.is_peer(node) =>
            {
                base.control_host().on_exclusion_report(open, node, exclusion);
            }
            TransportEvent::Cancelled { client } => cancelled_clients.push(client),
            TransportEvent::ClientDisconnected { connection } => {
                open.cancel_reads(&mut *base.network.transport, &|client| client.connection == connection);
            }
            _ => {}
        }
        base.handle_event(io, event, shard_events);
    }

    /// Checks whether the disk has stalled or is full, and updates the health that the replicas report for it.
    pub(in crate::shard) fn check_disk(&mut self) {
        let RunningShard { base, open } = self;
        let services = base.services.modify();
        services.disk.check_stall(base.clock.now, open, &base.inbox.lifecycle.events);
        services.control.balancer.record_disk_full(base.clock.now, open.wal.is_full());
        services.control.balancer.record_disk_lag(base.clock.now, services.disk.health.is_lagging());
        open.disk.health = services.reported_disk_health();
        open.wal
            .keep_free(services.monitor.snapshot_room_bytes().saturating_sub(open.snapshots.written_bytes()));
        open.replicas.running.set_disk_room(DiskRoom::of(&open.wal));
    }

    /// Follows the node's access to the cluster's bucket. Idle replicas have no timer, so a change wakes them all.
    pub(in crate::shard) fn check_bucket_access(&mut self, io: &mut dyn Io) {
        let has_bucket = self.open.catalog.map().is_some_and(|map| map.archive().is_some());
        let access = match has_bucket.then(|| self.base.inbox.archive().access()) {
            // A successor with a cut link would leave a follower without entries, which is worse than late uploads.
            Some(BucketAccess::Lost) if self.base.services.control.links.is_cut_between_peers() => {
                BucketAccess::Uncertain
            }
            access => access.unwrap_or(BucketAccess::Working),
        };
        if std::mem::replace(&mut self.open.bucket_access, access) != access {
            self.with_replicas(io, |replicas, cx| {
                replicas.running.update_all(|replica| replica.assess_fitness(cx))
            });
        }
    }

    /// Advances the scrubbing of the small files and the snapshots.
    pub(in crate::shard) fn scrub_files(&mut self, io: &mut dyn Io) {
        let RunningShard { base, open } = self;
        let ShardServices { scrubber, peer_files, steady_clock, .. } = base.services.modify();
        let owners =
            FileOwners { options: &base.options, peer_files, time_file: &mut steady_clock.file, open };
        scrubber.run(io, base.clock.now, owners);
    }

    /// Releases the messages and requests that were waiting for their partitions to start.
    pub(in crate::shard) fn release_early_inputs(&mut self, io: &mut dyn Io) {
        let replicas = &mut self.open.replicas;
        if replicas.peer_inbox.has_early_messages() {
            replicas.peer_inbox.receive_early(&replicas.running, self.base.clock.now);
        }
        self.base.router().poll_new_partitions(io, self.open);
    }

    /// Processes the shard heartbeats, and starts or removes the replicas that peer messages have added or removed.
    #[cold]
    pub(super) fn process_peer_updates(&mut self, io: &mut dyn Io) {
        self.with_replicas(io, |replicas, cx| {
            replicas.peer_inbox.process_heartbeats(&mut replicas.running, cx);
            replicas.deletion_probe.run(cx, &replicas.running, replicas.peer_inbox.unrouted_mut());
        });
        let RunningShard { base, open } = self;
        link_reports::exchange(&mut base.control_host(), open.replicas.peer_inbox.unrouted_mut());
        open.liveness.has_cut_link = base.services.control.balancer.has_cut_link();
        let is_disk_nearly_full =
            open.wal.free_bytes().is_some_and(|free_bytes| base.services.node.is_disk_space_low(free_bytes));
        open.replicas.absent.delete_expired_logs(&mut open.wal, base.clock.now, is_disk_nearly_full);
        base.services.modify().replica_manager.apply_membership_changes(
            io,
            open,
            &mut base.network,
            base.clock,
        );
        base.router().poll_new_partitions(io, open);
    }

    /// Advances a graceful stop, the control plane and the snapshots.
    #[cold]
    pub(super) fn run_services(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        let RunningShard { base, open } = self;
        if base.services.stop.has_begun() {
            let (replicas, _, mut cx) = open.split(io, &mut base.network, base.clock);
            let transfer = |remaining| replicas.running.transfer_leaderships(&mut cx, remaining);
            base.services.modify().stop.advance(
                base.clock.now,
                base.options.replication.heartbeat,
                Some(transfer),
            );
        }
        base.report_sizes(WalView::Open(open), shard_events);
        let mut host = base.control_host();
        host.balance_leaders(io, open);
        host.run_controller(io, open, shard_events);
        base.admin().send_commands(io, open);
        if open.snapshots.has_work()
            || open.replicas.has_snapshot_requests()
            || open.outbox.has_pending_events()
        {
            let (replicas, snapshots, mut cx) = open.split(io, &mut base.network, base.clock);
            replicas.run_snapshots(&mut cx, snapshots);
        }
    }

    /// Acts on the protocol violations, and on an exclusion of this node, that this tick's messages have revealed. A
    /// node is excluded from the cluster if its data directory was replaced, was rolled back, or has lost an
    /// acknowledged entry.
    #[cold]
    pub(super) fn handle_violations(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        let RunningShard { base, open } = self;
        base.report_feature_level(shard_events);
        if !open.outbox.has_pending_events() {
            return;
        }
        for (peer, partition, reason) in open.outbox.take_violations() {
            base.network.transport.report_violation(io, peer, partition, reason);
        }
        for (request, responder) in open.outbox.take_forwarded() {
            let forwarder = base.inbox.lifecycle.forwarder.get().expect("the handle has found a forwarder");
            forwarder.forward(request, &Default::default(), responder).into_iter().for_each(Waker::wake);
        }
        let Some(exclusion) = open.outbox.take_exclusion() else { return };
        // Close the channels before anything else is sent, which discards the messages that this tick has queued. The
        // node then makes the exclusion durable.
        base.network.transport.on_excluded(io);
        open.is_excluded = true;
        open.replicas.running.update_all(|replica| replica.observe(base.clock.now, Observation::Excluded));
        shard_events.push(ShardEvent::Excluded(exclusion));
    }
}
