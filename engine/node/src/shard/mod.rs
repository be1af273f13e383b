//! The shard: one thread that owns a WAL, the replicas stored in it, and a network transport.
//!
//! `Shard::run_tick` is the body of the event loop. A tick collects I/O completions, peer messages and requests, passes
//! each to the replica that it concerns, writes all new records as one WAL batch, sends the outgoing messages, and
//! returns the time at which it must run again. Nothing in a tick blocks, and the shard never calls back into the node
//! above it.
//!
//! A shard is a `ShardBase` and a `WalState`. Each phase of a tick checks the state once, and then runs as a
//! `RunningShard`, which has the open WAL and its replicas, or as an `OfflineShard`.
//!
//! | Module | Content |
//! |---|---|
//! | `running` | the tick of a shard whose WAL is open |
//! | `offline` | the tick of a shard whose WAL is not open |
//! | `base` | the parts of a shard that outlive its WAL |
//! | `housekeeping` | the steps of a tick that appends do not need, and that may change the state of the WAL |
//! | `shard_services` | the components that only the housekeeping and rare inputs change, and the list of their tasks |
//! | `scheduler` | decides which ticks run the housekeeping |
//! | `requests` | the path of a request to its replica: routing, rejections, admin requests |
//! | `replicas` | the replicas and their pending work: `ReplicaSet`, `PeerInbox`, `WriteQueue`, `AbsentReplicas` |
//! | `replica_manager` | starts and removes replicas and their state machines |
//! | `catalog` | the shard's progress through the catalog of logs |
//! | `open_wal` | an open WAL, and everything that exists only with it |
//! | `wal_state` | the states of the WAL |
//! | `lifecycle` | the transitions between these states |
//! | `recovery` | builds the state of each partition from the records of the WAL |
//! | `stop` | the phases of a graceful shutdown |
//! | `status` | reports for operators: the status, counters, alarms |
//! | `network` | the transport, the connected peers and their addresses |
//! | `link_reports` | exchanges reports of missing channels with the peers |
//! | `disk_watch` | disk stalls and free space |
//! | `files` | the small files next to the WAL, the steady clock, and the scrubber of these files and the snapshots |
//! | `control` | executes the control plane's decisions |
//!
//! Further components are in [`crate::services`] and [`crate::control`].
//!
//! After a failed write or fsync, the shard has *failed*: waiting writers get `Unknown`, the replicas are dropped, and
//! the node reopens the WAL from disk. The replicas then restart as followers, so nothing is acknowledged that may not
//! be durable (requirement R12 in `docs/internals/requirements.md`). The third failure within ten minutes stops the
//! node. Running out of space does not count towards this limit.

mod base;
mod catalog;
mod control;
mod disk_watch;
pub(crate) mod files;
mod housekeeping;
mod lifecycle;
mod link_reports;
mod network;
mod offline;
mod open_wal;
pub(crate) mod recovery;
pub(crate) mod replica_manager;
mod replicas;
mod requests;
mod running;
mod scheduler;
mod shard_services;
mod status;
mod stop;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod wal_state;

use base::ShardBase;
use catalog::CatalogFollower;
use network::Network;
use offline::OfflineShard;
use open_wal::OpenWal;
use requests::siblings::Siblings;
use running::RunningShard;
use status::StatusView;
use wal_state::{OfflineWal, WalState};

use crate::mailbox::inbox_receiver::InboxReceiver;
use crate::model::address_book::AddressBook;
use crate::model::bootstrap::Hello;
use crate::model::error::Error;
use crate::model::identity::{ExclusionReason, Identity};
use crate::model::options::Options;
use crate::model::partition_name::PartitionName;
use crate::model::state_machine::StateMachine;
use crate::model::transport::{QueueLevel, Transport};
use crate::model::view::{NodeView, ShardEvent};
use crate::model::wal_epochs::PeerEpochs;
use crate::replica::PartitionReplica;
use crate::request::{BusyReason, RequestError};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::Replica;
use tidelog_io::{Io, Wait};
use tidelog_metadata::PartitionMap;
use tidelog_types::{Clock, Monotonic, PartitionId};
use tidelog_wal::{RecoveryReport, Wal};

/// The error that a writer gets when the disk is full.
const DISK_FULL: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(500), reason: BusyReason::DiskFull };
/// How long a stopping shard waits for the disk to finish its writes, after all requests have been responded to.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the state machine of a partition, or returns `None` if it has none. The factory is called on a shard's
/// thread whenever a replica starts, so work that may block belongs in [`StateMachine::open`].
pub type MachineFactory = Box<dyn FnMut(&PartitionName) -> Option<Box<dyn StateMachine>> + Send>;

/// The result of a tick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TickOutcome {
    /// The shard must tick again when an operation completes, and at this time at the latest.
    WakeAt(Monotonic),
    /// The shard has stopped cleanly.
    Stopped,
}

/// One shard with its WAL, its replicas and its transport.
pub struct Shard {
    state: WalState,
    /// Declared after `state`, so that it is dropped after the replicas and can wait for the last calls of their state
    /// machines.
    base: ShardBase,
    ran_housekeeping: bool,
}

impl Shard {
    /// Creates a shard that has no WAL and does not listen yet.
    pub(crate) fn new(
        io: &mut dyn Io,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: InboxReceiver,
        machine_factory: MachineFactory,
    ) -> Shard {
        let base = ShardBase::new(io, options, transport, inbox, machine_factory);
        Shard { state: WalState::Offline(OfflineWal::Unopened), base, ran_housekeeping: false }
    }

    /// Loads the time of day that the shard saved last. This must be called before the WAL is opened.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub(crate) fn load_saved_time(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.base.services.modify().steady_clock.load(io, &self.base.options)
    }

    /// Loads the WAL epochs that the shard has seen of its peers. This must be called before the WAL is opened.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub(crate) fn load_peer_epochs(&mut self, io: &mut dyn Io) -> Result<PeerEpochs, Error> {
        self.base.services.modify().peer_files.load_peer_epochs(io, &self.base.options)
    }

    /// Loads the node's address book. This must be called before the WAL is opened.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub(crate) fn load_address_book(&mut self, io: &mut dyn Io) -> Result<AddressBook, Error> {
        self.base.services.modify().peer_files.load_address_book(io, &self.base.options)
    }

    /// Starts listening and connecting to peers. Returns the listen address.
    ///
    /// # Errors
    /// If the shard cannot listen on its address.
    pub(crate) fn listen(
        &mut self,
        io: &mut dyn Io,
        identity: &Identity,
        peer_epochs: PeerEpochs,
    ) -> Result<Option<SocketAddr>, Error> {
        self.apply_addresses(io);
        let hello = self.hello(identity);
        self.base.network.transport.restore_peer_epochs(peer_epochs);
        let address = self.base.network.transport.start(io, hello)?;
        self.base
            .services
            .modify()
            .steady_clock
            .start(io.clock(), self.state.as_open().map(OpenWal::newest_timestamp).unwrap_or_default());
        // The time spent on WAL recovery must not count as a process pause, or against the peers' timeouts.
        self.base.clock = self.base.services.modify().steady_clock.read(io.clock());
        self.base.next_tick_at = self.base.clock.now;
        Ok(address)
    }

    /// The node's current hello.
    pub(crate) fn hello(&self, identity: &Identity) -> Hello {
        self.base.services.node.hello(&self.base.options, identity)
    }

    /// Sends the node's current hello to the peers.
    pub(crate) fn send_hello(&mut self, io: &mut dyn Io, identity: &Identity) {
        let hello = self.hello(identity);
        self.base.network.transport.update_hello(io, hello);
    }

    /// Applies a new view of the node.
    pub(crate) fn apply_view(&mut self, node: Arc<NodeView>) {
        if self.base.options.owns_partition(PartitionId::CORE)
            && let Ok(mut catalog) = self.base.inbox.lifecycle.catalog.lock()
        {
            (catalog.map, catalog.access_version) =
                (node.map.clone(), node.addresses.allowlist().access_version);
        }
        let previous_view = std::mem::replace(&mut self.base.services.modify().node, node);
        let replicas = match &mut self.state {
            WalState::Open(open) => {
                open.granted_tokens = Arc::clone(&self.base.services.node.granted_tokens);
                Some(&*open.replicas.running)
            }
            WalState::Offline(_) => None,
        };
        self.base.control_host().on_view_changed(replicas, &previous_view);
    }

    /// The nodes of the cluster as this shard knows them, for the simulator's checkers.
    pub fn addresses(&self) -> &AddressBook {
        &self.base.network.addresses
    }

    pub(crate) fn network(&self) -> &Network {
        &self.base.network
    }

    /// Starts writing the file `addresses`.
    pub(crate) fn store_address_book(&mut self, io: &mut dyn Io, content: Vec<u8>) {
        self.base.services.modify().peer_files.addresses.store(io, content);
    }

    /// Applies the node's address book, if it has changed.
    pub(crate) fn apply_addresses(&mut self, io: &mut dyn Io) {
        if Arc::ptr_eq(&self.base.network.addresses, &self.base.services.node.addresses) {
            return;
        }
        let services = self.base.services.modify();
        services
            .control
            .admission
            .on_address_book_change(&self.base.network.addresses, &services.node.addresses);
        self.base.network.addresses = Arc::clone(&self.base.services.node.addresses);
        self.base.network.transport.set_address_book(io, &self.base.network.addresses);
    }

    /// Marks the node as excluded from the cluster. The next tick closes the shard's channels.
    pub(crate) fn exclude(&mut self, reason: ExclusionReason) {
        if let WalState::Open(open) = &mut self.state {
            open.outbox.exclude(reason);
        }
    }

    /// Records why the node could not make a raised feature level durable.
    pub(crate) fn on_feature_level_raise_failed(&mut self, reason: String) {
        self.base.services.modify().control.feature_upgrade.record_failure(reason);
    }

    /// Whether the node should open this shard's WAL now.
    pub(crate) fn should_open_wal(&self) -> bool {
        matches!(&self.state, WalState::Offline(wal) if wal.should_reopen())
            && !self.base.services.stop.rejects_work()
    }

    /// Whether the node should replace this shard's identity file now, because the scrubber has found it corrupt.
    pub(crate) fn should_replace_identity(&self) -> bool {
        self.base.services.scrubber.should_replace_identity(self.base.clock.now)
    }

    /// Records the node's attempt to replace the corrupt identity file.
    pub(crate) fn on_identity_written(&mut self, has_succeeded: bool) {
        self.base.services.modify().scrubber.on_identity_written(self.base.clock.now, has_succeeded);
    }

    /// Requests an immediate tick after the node has changed this shard. That tick runs the housekeeping.
    pub(crate) fn request_tick(&mut self, io: &mut dyn Io) -> Monotonic {
        self.base.clock = self.base.services.modify().steady_clock.read(io.clock());
        self.base.next_tick_at = self.base.clock.now;
        self.base.next_tick_at
    }

    pub(crate) fn clock(&self) -> Clock {
        self.base.clock
    }

    /// The report of the last WAL recovery, or `None` before the cluster is bootstrapped.
    pub fn recovery(&self) -> Option<&RecoveryReport> {
        self.base.services.replica_manager.recovery_report.as_ref()
    }

    /// Whether the cluster is bootstrapped and the WAL is open.
    pub fn is_bootstrapped(&self) -> bool {
        self.state.as_open().is_some()
    }

    /// Whether every replica on this shard is a leader with its whole log committed and applied. A single-node cluster
    /// waits for this before it is handed to the application. A full disk also counts as settled, because nothing can
    /// be committed then. This checks every replica, so a serving node must not call it in every tick.
    pub fn is_settled(&self) -> bool {
        if self.state.view().space_wait().is_some() {
            return true;
        }
        let Some(open) = self.state.as_open() else { return false };
        if open.replicas.writes.is_disk_full() {
            return true;
        }
        let published_map = self.base.services.node.map.as_ref();
        let is_ready = |partition| {
            leads_with_everything_applied(partition)
                && is_map_published(partition, published_map)
                && !awaits_settings_from(partition, &open.catalog)
        };
        open.catalog.is_caught_up(published_map)
            && open.replicas.running.iter().all(|(_, partition)| is_stuck(partition) || is_ready(partition))
    }

    /// The replica of a partition, for the simulator's checkers and for the status.
    pub fn replica(&self, partition: PartitionId) -> Option<&Replica> {
        self.state.as_open()?.replicas.running.get(partition).map(PartitionReplica::replica)
    }

    /// How often a replica was polled since the WAL was opened. The simulator charges CPU time for that.
    pub fn poll_count(&self) -> u64 {
        self.state.as_open().map_or(0, |open| open.replicas.running.poll_count())
    }

    /// Makes each later call of a state machine with this name, such as `apply`, take `delay` longer. It has no effect
    /// on a node with apply threads, and is meant for the simulator.
    pub fn delay_calls(&mut self, name: &'static str, delay: std::time::Duration) {
        self.base.services.modify().replica_manager.state_machines.threads.delay_calls(name, delay);
    }

    /// The WAL, for the simulator's checkers and for measurements.
    pub fn wal(&self) -> Option<&Wal> {
        self.state.as_open().map(|open| &open.wal)
    }

    /// The partitions that have a replica on this shard, for the simulator's checkers.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.state.as_open().into_iter().flat_map(|open| open.replicas.running.iter().map(|(id, _)| id))
    }

    /// The partition map, if this shard hosts the consistent core's replica. Used by the simulator's checkers.
    pub fn partition_map(&self) -> Option<&PartitionMap> {
        self.state.as_open()?.core()?.core().map(tidelog_metadata::Core::map)
    }

    /// The reason why the consistent core's state machine has halted, if it is on this shard and has halted. Used by
    /// the simulator's checkers.
    pub fn core_failure(&self) -> Option<&str> {
        Some(&self.state.as_open()?.core()?.machine().halt()?.reason)
    }

    /// The queues whose limits do not depend on the configuration, for the simulator's checkers.
    pub fn queues(&self) -> impl Iterator<Item = QueueLevel> {
        self.status().queues()
    }

    pub(crate) fn status(&self) -> StatusView<'_> {
        self.base.status(self.state.view())
    }

    /// The number of WAL failures since the start.
    #[cfg(test)]
    pub(crate) fn failures(&self) -> usize {
        self.base.services.disk.health.failures()
    }

    /// Begins a graceful stop: leaderships are transferred, new work is rejected, in-flight work drains, and the WAL is
    /// closed.
    pub fn stop(&mut self) {
        self.base.begin_stop();
    }

    /// Drops the state machines after the last tick, and polls `io` until their outstanding calls have finished.
    ///
    /// # Errors
    /// If a call does not return, or panics.
    pub(crate) fn shutdown_state_machines(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        if let WalState::Open(open) = &mut self.state {
            drop(open.replicas.running.take_all());
        }
        self.base.services.modify().replica_manager.state_machines.retain(Default::default());
        self.base.services.modify().replica_manager.state_machines.threads.shutdown(io)
    }

    /// Whether a stop of the node has been requested.
    pub(crate) fn is_stop_requested(&self) -> bool {
        self.base.is_stop_requested()
    }

    /// The number of requests and responses that are waiting for this shard. A caller that drives the shard without a
    /// thread must tick it when this number has grown since the last tick.
    pub fn pending_messages(&self) -> usize {
        let response_count = self.base.siblings.as_ref().map_or(0, Siblings::response_count);
        self.base.inbox.len() + response_count + usize::from(self.base.inbox.has_read_events())
    }

    /// Runs one iteration of the event loop. `wait` limits how long it may block for work, and events for the node are
    /// added to `shard_events`.
    ///
    /// # Errors
    /// If the shard cannot continue. The node must stop with this error.
    pub(crate) fn run_tick(
        &mut self,
        io: &mut dyn Io,
        wait: Wait,
        shard_events: &mut Vec<ShardEvent>,
    ) -> Result<TickOutcome, Error> {
        let base = &mut self.base;
        match &mut self.state {
            WalState::Open(open) => RunningShard { base, open }.begin_tick(io, wait),
            WalState::Offline(wal) => OfflineShard { base, wal }.begin_tick(io, wait),
        }
        // Each of the next steps may find that the WAL has failed, and then drops it before any further input can reach
        // its replicas. New partitions are started before their inputs are processed.
        if base.is_housekeeping_due() {
            self.run_maintenance(io)?;
            self.follow_catalog(io)?;
        }
        let now = self.base.clock.now;
        if self.base.services.replica_manager.state_machines.threads.deadline(now).is_some_and(|at| at <= now)
        {
            self.resume_state_machines(io)?;
        }
        let base = &mut self.base;
        match &mut self.state {
            WalState::Open(open) => RunningShard { base, open }.serve(io, shard_events),
            WalState::Offline(wal) => OfflineShard { base, wal }.serve(io, shard_events),
        }
        self.ran_housekeeping = base.is_housekeeping_due();
        if self.ran_housekeeping && self.finish_housekeeping(io)? {
            return Ok(TickOutcome::Stopped);
        }
        let base = &mut self.base;
        let deadline = match &mut self.state {
            WalState::Open(open) => RunningShard { base, open }.end_tick(io),
            WalState::Offline(wal) => OfflineShard { base, wal }.end_tick(io),
        };
        // A deadline in the past is clamped to now, because the next tick would otherwise appear to be late.
        base.next_tick_at = deadline.max(base.clock.now);
        Ok(TickOutcome::WakeAt(base.next_tick_at))
    }

    /// Whether the last tick ran the housekeeping. Only such a tick can change anything that concerns the node.
    pub(crate) fn ran_housekeeping(&self) -> bool {
        self.ran_housekeeping
    }

    /// Resumes the replicas whose state machines have finished a call.
    ///
    /// # Errors
    /// If a call has panicked.
    fn resume_state_machines(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let mut other_completions = Vec::new();
        let finished_partitions = self
            .base
            .services
            .modify_unscheduled()
            .replica_manager
            .state_machines
            .threads
            .take_finished(io, &mut other_completions)?;
        // Collecting the results may have waited for I/O, in which case the clock must be read again.
        if !other_completions.is_empty() || io.clock().now != self.base.clock.now {
            self.handle_completions(io, other_completions);
        }
        if let Some(mut running) = self.running() {
            running.resume_replicas(io, finished_partitions);
        }
        Ok(())
    }

    /// Borrows the shard in its running state, if the WAL is open.
    fn running(&mut self) -> Option<RunningShard<'_>> {
        match &mut self.state {
            WalState::Open(open) => Some(RunningShard { base: &mut self.base, open }),
            WalState::Offline(_) => None,
        }
    }
}

/// Whether waiting would not make a replica ready, because corruption prevents the only voter from becoming leader, or
/// because the state machine needs a snapshot or an operator.
fn is_stuck(partition: &PartitionReplica) -> bool {
    let is_blocked_by_corruption = partition.is_corrupt()
        && partition.replica().first_blocking_entry().is_some()
        && !partition.machine().is_restoring();
    is_blocked_by_corruption || partition.machine().is_blocked()
}

/// Whether a replica is a leader that has committed and applied its whole log.
fn leads_with_everything_applied(partition: &PartitionReplica) -> bool {
    let watermarks = partition.watermarks();
    partition.replica().is_leader()
        && watermarks.high_water == partition.replica().watermarks().last
        && watermarks.applied == watermarks.high_water
        && !partition.machine().is_restoring()
}

/// Whether the node has published the bootstrapped map that a replica of the consistent core holds. This is true for
/// any other replica.
fn is_map_published(partition: &PartitionReplica, published_map: Option<&Arc<PartitionMap>>) -> bool {
    let Some(core) = partition.core() else { return true };
    core.map().is_bootstrapped() && published_map.is_some_and(|map| map.version() == core.map().version())
}

/// Whether a replica's log has no settings yet, although the catalog can supply them.
fn awaits_settings_from(partition: &PartitionReplica, catalog: &CatalogFollower) -> bool {
    partition.replica().awaits_settings()
        && catalog.map().is_some_and(|map| map.entry(partition.id()).is_some())
}
