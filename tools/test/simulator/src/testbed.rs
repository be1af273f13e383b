//! The testbed: a simulated cluster with its clients and its checkers. Random runs and scenarios both stand on it.
//!
//! The testbed starts, ticks and ends the processes of the nodes, and runs the checkers after every start and every
//! tick. While faults are injected, it restarts each node whose process ends. Once the *fault-free phase* has begun, a
//! node that crashes stays down until it is booted, and a node that fails by itself is a violation.
//!
//! The testbed does not know which faults exist or when they strike. It stands on the shared
//! [`EventLoop`](tidelog_testing::internal::EventLoop). A random run and a scenario each handle the events that they
//! have caused themselves, and pass the rest to [`Testbed::handle_event`]. A [fault](crate::faults) acts through the
//! public fields and the methods here.

mod event_loop;
mod fault_counts;
mod identities;
mod impostors;
mod restart_policy;
mod slowdowns;

pub(crate) use impostors::Impostor;
pub(crate) use restart_policy::RestartPolicy;

use crate::archives::Archives;
use crate::checkers::{CheckResult, Checkers, MapChecker, ensure, violated};
use crate::cluster::Cluster;
use crate::corruption::FaultAtlas;
use crate::kafka::{KAFKA_HOST, KafkaClients};
use crate::measuring_writer::{MEASURING_WRITER_ID, MeasuringWriter};
use crate::node::{Node, ProcessExit};
use crate::profile::Profile;
use crate::schedule::InjectedFault;
use crate::scheduled_event::ScheduledEvent;
use crate::wire;
use crate::workload::Workload;
use fault_counts::FaultCounts;
use identities::{BootstrapChecker, Identities};
use impostors::Impostors;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_metadata::PartitionMap;
use tidelog_sim::{CrashPoint, Random, SimEvent, World};
use tidelog_types::{NodeId, PartitionId};

/// The time limit for a clean stop. Operations in flight drain for a bounded time.
pub(crate) const STOP_MAX: Duration = Duration::from_secs(8);

/// A cluster in a simulated world, with its clients and its checkers.
pub(crate) struct Testbed {
    pub(crate) world: World,
    pub(crate) profile: Profile,
    pub(crate) random: Random,
    pub(crate) cluster: Cluster,
    pub(crate) workload: Workload,
    /// The client that measures latencies, while a trial needs it.
    pub(crate) measuring_writer: Option<MeasuringWriter>,
    pub(crate) kafka: Option<KafkaClients>,
    pub(crate) checkers: Checkers,
    /// Tracks all injected corruption, so that no more is injected than the cluster can repair.
    pub(crate) atlas: FaultAtlas,
    pub(crate) impostors: Impostors,
    pub(crate) restart_policy: RestartPolicy,
    pub(crate) fault_counts: FaultCounts,
    pub(crate) slowdowns: slowdowns::Slowdowns,
    /// The corrupt entries that no other replica retains any more, as (node, partition, index).
    pub(crate) lost_entries: Vec<(u64, u64, u64)>,
    bootstrap_checker: BootstrapChecker,
    /// The number of processes that crashed or were killed.
    crashes: u64,
    /// The nodes that have been ticked since [`Testbed::forget_ticks`].
    ticked_nodes: BTreeSet<u64>,
    /// The nodes that stay down until they are booted. The restart that a crash has scheduled must not start them.
    kept_down: BTreeSet<u64>,
    /// The extra time that a flush takes on each slow disk. It outlasts the node's process.
    flush_delays: BTreeMap<u64, Duration>,
    /// The nodes that a trial expects to fail, each with a text that its error must contain.
    expected_failures: Vec<(u64, String)>,
    /// Whether the fault-free phase has begun, in which no operation fails any more.
    fault_free: bool,
    /// Whether a node whose process exits is started again.
    restarts_after_exit: bool,
    /// Whether the nodes are stopping for good. A restart that an earlier crash has scheduled must not start them.
    is_shutting_down: bool,
}

impl Testbed {
    /// Creates a cluster whose nodes and clients have not started yet.
    pub(crate) fn new(
        world: World,
        profile: Profile,
        restart_policy: RestartPolicy,
        mut random: Random,
    ) -> Testbed {
        world.set_framing(&profile.all_nodes().collect::<Vec<_>>(), wire::frame_length);
        world.protect_frames(wire::is_sent_only_once);
        Testbed {
            cluster: Cluster::new(&world, &profile),
            checkers: Checkers::new(&world, &profile),
            workload: Workload::new(&world, &profile, &mut random),
            measuring_writer: None,
            kafka: None,
            atlas: FaultAtlas::new(profile.state_machine_profile.state_loss_node),
            world,
            profile,
            random,
            impostors: Impostors::default(),
            restart_policy,
            fault_counts: FaultCounts::default(),
            slowdowns: slowdowns::Slowdowns::default(),
            lost_entries: Vec::new(),
            bootstrap_checker: BootstrapChecker::default(),
            crashes: 0,
            ticked_nodes: BTreeSet::new(),
            kept_down: BTreeSet::new(),
            flush_delays: BTreeMap::new(),
            expected_failures: Vec::new(),
            fault_free: false,
            restarts_after_exit: true,
            is_shutting_down: false,
        }
    }

    // Phases.

    /// Begins the fault-free phase. The caller ends the faults that are still in effect.
    pub(crate) fn set_fault_free(&mut self) {
        self.fault_free = true;
    }

    pub(crate) fn is_fault_free(&self) -> bool {
        self.fault_free
    }

    /// From now on, leaves a node down when its process exits.
    pub(crate) fn disable_restarts_after_exit(&mut self) {
        self.restarts_after_exit = false;
    }

    /// Asks all nodes to stop cleanly and for good. They must have done so within [`STOP_MAX`].
    pub(crate) fn begin_shutdown(&mut self) {
        self.disable_restarts_after_exit();
        self.is_shutting_down = true;
        for id in self.cluster.running_nodes() {
            self.cluster.stop(id);
        }
    }

    // Events.

    /// Returns the simulated time in nanoseconds.
    pub(crate) fn now(&self) -> u64 {
        self.world.now()
    }

    /// Schedules an event for the time `at_ns`.
    pub(crate) fn schedule_at(&self, at_ns: u64, event: ScheduledEvent) {
        self.world.set_alarm(at_ns, event.tag());
    }

    /// Schedules an event for `delay_ns` from now.
    pub(crate) fn schedule_after(&self, delay_ns: u64, event: ScheduledEvent) {
        self.schedule_at(self.now() + delay_ns, event);
    }

    /// Handles the tick of a node or a client, the crash of a node, or one of the testbed's own scheduled events.
    ///
    /// After a node's tick, `inspect_node` gets the node's ID. It sees the node before the node's application acts and
    /// before an exit is handled, so it can aim a fault at a state that lasts for a single tick.
    pub(crate) fn handle_event(
        &mut self,
        event: SimEvent,
        inspect_node: impl FnOnce(&mut Testbed, u64),
    ) -> CheckResult {
        match event {
            SimEvent::Tick(id) if self.workload.is_client(id) => self.tick_client(id),
            SimEvent::Tick(MEASURING_WRITER_ID) => {
                self.measuring_writer.as_mut().map_or(Ok(()), |writer| writer.tick(&mut self.checkers))
            }
            SimEvent::Tick(KAFKA_HOST) => KafkaClients::tick(self),
            SimEvent::Tick(id) => self.tick_node(id, inspect_node),
            SimEvent::Down(id) => {
                if !self.world.is_up(id) {
                    self.on_process_lost(id);
                }
                Ok(())
            }
            SimEvent::Alarm(tag) => {
                ScheduledEvent::from_tag(tag).map_or(Ok(()), |event| self.on_scheduled_event(event))
            }
        }
    }

    /// Handles the scheduled events that any fault may use, and ignores those that belong to one fault.
    pub(crate) fn on_scheduled_event(&mut self, event: ScheduledEvent) -> CheckResult {
        match event {
            ScheduledEvent::Boot(_) if self.is_shutting_down => {}
            ScheduledEvent::Boot(id) if !self.kept_down.contains(&id) => self.boot(id)?,
            ScheduledEvent::HealNetwork(id) => {
                self.other_nodes(id).for_each(|other| self.world.heal(id, other))
            }
            ScheduledEvent::PowerLoss(id) if !self.fault_free && self.world.is_up(id) => {
                self.terminate(id, true)
            }
            ScheduledEvent::RestoreDiskSpeed(id) => self.world.slow_disk(id, 1),
            _ => {}
        }
        Ok(())
    }

    fn tick_client(&mut self, id: u64) -> CheckResult {
        let result = self.workload.tick(id, &mut self.checkers);
        if self.checkers.checks_client_responses() {
            return result;
        }
        // Responses to clients cannot be checked once a hostile member has sent false messages.
        if result.is_err() {
            self.world.wake(id);
        }
        Ok(())
    }

    fn tick_node(&mut self, id: u64, inspect_node: impl FnOnce(&mut Testbed, u64)) -> CheckResult {
        self.ticked_nodes.insert(id);
        let earlier_starts = self.cluster.nodes.get(&id).map(Node::shard_starts);
        let exit = self.cluster.tick(id);
        // Only shard 0 starts with its process. The others start in a tick, which a slow disk can delay.
        if let Some(node) = self.cluster.nodes.get(&id)
            && Some(node.shard_starts()) != earlier_starts
        {
            self.checkers.timestamps.on_shard_start(&self.world, node);
        }
        self.check_node(id)?;
        if let Some(process) = self.cluster.nodes.get(&id).and_then(|node| node.process.as_ref()) {
            self.slowdowns.charge_tick(&self.world, self.now(), id, process);
        }
        inspect_node(self, id);
        let may_send = self.workload.may_send();
        let app_result = self.cluster.tick_app(id, may_send, !self.fault_free, &mut self.checkers);
        if self.checkers.checks_client_responses() {
            app_result?;
        }
        Archives::check(self, id)?;
        if exit.is_none() {
            self.cluster.tick_services(id);
        }
        exit.map_or(Ok(()), |exit| self.on_process_exit(id, exit))
    }

    /// Runs the checkers on a node after it was ticked or started.
    pub(crate) fn check_node(&mut self, id: u64) -> CheckResult {
        let Some(node) = self.cluster.nodes.get_mut(&id) else { return Ok(()) };
        if self.impostors.contains(id) {
            self.checkers.leader_leases.record_heartbeats(&self.world, node);
            let identities = Identities::new(&self.world, &self.profile.nodes);
            self.impostors.check(node, identities)?;
            if !self.fault_free && self.impostors.is_left_out(id, identities) {
                self.restore_disk_and_reboot(id);
            }
            return Ok(());
        }
        self.bootstrap_checker.check(&self.world, node)?;
        self.checkers.after_tick(node)
    }

    // Starting and stopping processes.

    /// Starts a node unless it is running. Under faults, its configuration may change and its start may crash.
    pub(crate) fn boot(&mut self, id: u64) -> CheckResult {
        if self.world.is_up(id) {
            return Ok(());
        }
        self.kept_down.remove(&id);
        // Data that became durable during a crash belongs to the previous process.
        self.checkers.read_disk(id)?;
        let exit = if self.fault_free { self.start_process(id, None) } else { self.start_under_faults(id) };
        self.apply_call_delays(id);
        self.check_node(id)?;
        self.atlas.prune(&self.checkers);
        exit.map_or(Ok(()), |exit| self.on_process_exit(id, exit))
    }

    fn start_under_faults(&mut self, id: u64) -> Option<ProcessExit> {
        self.randomize_node_config(id);
        // WAL recovery is simulated as a single step, so no scheduled event could end a disk slowdown during it. In
        // seed 425389447 recovery took an hour for that reason.
        self.world.slow_disk(id, 1);
        self.world.slow_flushes(id, Duration::ZERO);
        let crash = self.restart_policy.draw_crash_in_recovery(&mut self.random);
        let exit = self.start_process(id, crash);
        self.world.slow_flushes(id, self.flush_delays.get(&id).copied().unwrap_or_default());
        exit
    }

    /// Randomly changes the zone, retention or address with which a node is about to start. The first node keeps its
    /// address, so that every node's seed list has at least one correct entry. No address changes while the others
    /// may reject the first node, because they cannot find each other through it then (invariant 38). With seed 23098,
    /// it awaits its admission after a wipe.
    fn randomize_node_config(&mut self, id: u64) {
        let is_bootstrapped = |node: &u64| self.identities().is_bootstrapped(*node);
        if !self.cluster.node_configs.randomize || !self.profile.nodes.iter().all(is_bootstrapped) {
            return;
        }
        let configs = &mut self.cluster.node_configs;
        if self.random.below(3) == 0 {
            let zone = self.random.pick(&["a", "b", "c"]).copied().unwrap_or_default();
            configs.zones.insert(id, zone.into());
            self.fault_counts.record("restarts: with another zone");
        }
        if self.random.below(8) == 0 {
            configs.short_retention.insert(id);
            self.fault_counts.record("restarts: with another retention");
        }
        let may_be_rejected =
            |node: u64| self.impostors.contains(node) || self.cluster.joined.contains(&node);
        let has_common_seed =
            self.profile.nodes.first().is_some_and(|first| *first != id && !may_be_rejected(*first));
        if configs.use_host_names && has_common_seed && self.random.coin() {
            configs.rename(&self.world, id);
            self.fault_counts.record("restarts: with another address");
        }
    }

    /// Starts a node's process, and leaves its checks and its exit to the caller. See [`Cluster::boot`].
    pub(crate) fn start_process(&mut self, id: u64, crash: Option<(u64, CrashPoint)>) -> Option<ProcessExit> {
        self.checkers.timestamps.on_shard_start(&self.world, self.cluster.nodes.get(&id)?);
        self.cluster.boot(id, crash)
    }

    /// Ends a node's process abruptly: by a power loss, which may lose writes that were not fsynced, if `power_lost` is
    /// true, and otherwise as SIGKILL does.
    pub(crate) fn terminate(&mut self, id: u64, power_lost: bool) {
        if power_lost {
            self.cluster.nodes.cut_power(id)
        } else {
            self.cluster.nodes.kill(id)
        }
        self.on_process_lost(id);
    }

    /// Cuts a node's power and shows the checkers what its disk has kept. No restart is scheduled.
    pub(crate) fn power_off(&mut self, id: u64) -> CheckResult {
        self.cluster.nodes.cut_power(id);
        self.cluster.reap_process(id);
        self.checkers.read_disk(id)
    }

    /// Cuts a node's power, and keeps it down until it is booted.
    pub(crate) fn keep_down(&mut self, id: u64) -> CheckResult {
        self.kept_down.insert(id);
        self.power_off(id)
    }

    /// Handles a process that crashed or was killed, and schedules its restart.
    fn on_process_lost(&mut self, id: u64) {
        self.crashes += 1;
        self.cluster.reap_process(id);
        if !self.fault_free {
            let restart_at = self.restart_policy.restart_after_crash(id, self.world.now(), &mut self.random);
            self.schedule_at(restart_at, ScheduledEvent::Boot(id));
        }
    }

    /// Handles a process that exited by itself: checks that a fault explains any failure, and schedules its restart.
    pub(crate) fn on_process_exit(&mut self, id: u64, exit: ProcessExit) -> CheckResult {
        if let ProcessExit::Mispredicted(reason) = exit {
            return violated(23, format!("node {id}: {reason}"));
        }
        let is_explained = matches!(&exit, ProcessExit::Failed(reason) if self.explains_failure(id, reason));
        self.cluster.reap_process(id);
        if exit == ProcessExit::Crashed {
            // The world reports this crash again later, which is harmless.
            self.fault_counts.record(InjectedFault::CrashInRecovery.name());
            self.on_process_lost(id);
            return Ok(());
        }
        if let ProcessExit::Failed(reason) = exit {
            ensure(17, is_explained, || {
                format!("node {id} failed, although no injected fault explains it: {reason}")
            })?;
        }
        if self.restarts_after_exit {
            // This includes a node that was asked to stop before the fault-free phase and stopped late.
            let downtime_ns =
                if self.fault_free { 0 } else { self.restart_policy.draw_downtime_ns(&mut self.random) };
            self.schedule_after(downtime_ns, ScheduledEvent::Boot(id));
        }
        Ok(())
    }

    /// Whether the `reason` for which a node's process has failed quotes an error that its disk has returned to it, is
    /// [expected](Self::expect_failure), or says that a disk which hangs or is slow has not completed its operations.
    fn explains_failure(&self, id: u64, reason: &str) -> bool {
        let failures = self.world.disk_failures(id);
        let quotes_error = failures.iter().any(|failure| reason.contains(&failure.error.to_string()));
        let waited_for_disk = reason.contains("the disk did not complete") && self.world.is_disk_delayed(id);
        let is_expected =
            self.expected_failures.iter().any(|(node, text)| *node == id && reason.contains(text));
        quotes_error || waited_for_disk || is_expected
    }

    /// Allows a node to fail with an error that contains `text`.
    pub(crate) fn expect_failure(&mut self, id: u64, text: String) {
        self.expected_failures.push((id, text));
    }

    // Disks and the network.

    /// Crashes the node and wipes its disk for good. At its next start, it requests to join the cluster.
    pub(crate) fn crash_and_wipe(&mut self, id: u64) -> CheckResult {
        self.keep_down(id)?;
        self.world.wipe(id);
        drop(self.world.take_durable(id));
        self.checkers.reset_disk(id);
        self.atlas.forget_disk(&self.checkers, id);
        self.lost_entries.retain(|(node, _, _)| *node != id);
        self.cluster.joined.insert(id);
        Ok(())
    }

    /// Wipes the disk of a node that is down, until [`Testbed::restore_original_disk`] is called.
    pub(crate) fn wipe_temporarily(&mut self, id: u64) {
        let original_disk = self.world.disk_image(id);
        self.world.wipe(id);
        self.impostors.insert(id, Impostor::Wiped(original_disk));
    }

    /// Cuts a node's power if it is running, and starts it on an earlier state of its disk.
    #[cfg(test)]
    pub(crate) fn start_on_older_disk(
        &mut self,
        id: u64,
        older_image: &tidelog_sim::DiskImage,
    ) -> CheckResult {
        if self.world.is_up(id) {
            self.power_off(id)?;
        }
        self.impostors.insert(id, Impostor::RolledBack(self.world.disk_image(id)));
        self.world.restore_image(id, older_image);
        self.fault_counts.record(InjectedFault::RollBackDisk.name());
        let exit = self.start_process(id, None);
        ensure(20, exit.is_none(), || {
            format!("node {id} does not start on an older disk of its own: {exit:?}")
        })
    }

    /// If a node runs on a disk other than its original one, crashes it and restores the original disk. Returns whether
    /// it did.
    pub(crate) fn restore_original_disk(&mut self, id: u64) -> bool {
        let identities = Identities::new(&self.world, &self.profile.nodes);
        let Some(original_disk) = self.impostors.remove(id, identities) else { return false };
        if self.world.is_up(id) {
            self.world.crash(id);
        }
        self.cluster.reap_process(id);
        // Discard the durable ranges of the other disk.
        drop(self.world.take_durable(id));
        self.world.restore_image(id, &original_disk);
        true
    }

    /// Restores a node's original disk, if it runs on another one, and schedules its boot.
    pub(crate) fn restore_disk_and_reboot(&mut self, id: u64) {
        if self.restore_original_disk(id) {
            self.schedule_after(1, ScheduledEvent::Boot(id));
        }
    }

    /// Allows the loss of entries that a recovery of a partition from the running nodes may cause.
    pub(crate) fn allow_loss_in_recovery(&mut self, partition: u64) {
        let nodes = self.cluster.running_nodes().into_iter().filter(|id| !self.impostors.contains(*id));
        let replicas =
            Vec::from_iter(nodes.filter_map(|id| self.cluster.replica(id, PartitionId(partition))));
        self.checkers.allow_loss_in_recovery(partition, &replicas);
    }

    /// Makes each flush of a node's disk take `delay` longer, also after restarts under faults.
    pub(crate) fn set_flush_delay(&mut self, id: u64, delay: Duration) {
        self.flush_delays.insert(id, delay);
        self.world.slow_flushes(id, delay);
    }

    /// Makes each call of a node's state machines with this name take `delay` longer, also after restarts. `apply`
    /// applies entries on an apply thread, and `read` produces a chunk of a snapshot.
    pub(crate) fn set_call_delay(&mut self, id: u64, name: &'static str, delay: Duration) {
        self.slowdowns.set_call_delay(id, name, delay);
        self.apply_call_delays(id);
    }

    fn apply_call_delays(&mut self, id: u64) {
        if let Some(process) = self.cluster.nodes.get_mut(&id).and_then(|node| node.process.as_mut()) {
            self.slowdowns.apply_call_delays(id, process);
        }
    }

    /// Ends the CPU limits, and makes all state machines fast and reliable again.
    pub(crate) fn end_slowdowns(&mut self) {
        self.slowdowns.clear();
        for id in Vec::from_iter(self.cluster.nodes.keys().copied()) {
            self.apply_call_delays(id);
            self.cluster.nodes[&id].journal.set_fails_snapshots(false);
        }
    }

    /// Partitions a node from all other nodes for `duration_ns`. Clients can still reach it.
    pub(crate) fn isolate_for(&self, id: u64, duration_ns: u64) {
        self.other_nodes(id).for_each(|other| self.world.partition(id, other));
        self.schedule_after(duration_ns, ScheduledEvent::HealNetwork(id));
    }

    // The state of the cluster.

    /// Returns all nodes except `id`, whether they are up or down.
    pub(crate) fn other_nodes(&self, id: u64) -> impl Iterator<Item = u64> {
        self.profile.nodes.iter().copied().filter(move |other| *other != id)
    }

    pub(crate) fn identities(&self) -> Identities<'_> {
        Identities::new(&self.world, &self.profile.nodes)
    }

    /// Whether a node is running on its own disk, and that disk records the bootstrap.
    pub(crate) fn is_running_member(&self, id: u64) -> bool {
        let is_running = self.cluster.nodes.get(&id).is_some_and(|node| node.process.is_some());
        is_running && !self.impostors.contains(id) && self.identities().is_bootstrapped(id)
    }

    /// Returns the number of processes that crashed or were killed.
    pub(crate) fn crashes(&self) -> u64 {
        self.crashes
    }

    /// Returns the nodes that have been ticked since [`Testbed::forget_ticks`].
    pub(crate) fn ticked_nodes(&self) -> &BTreeSet<u64> {
        &self.ticked_nodes
    }

    pub(crate) fn forget_ticks(&mut self) {
        self.ticked_nodes.clear();
    }

    /// Checks that every partition has a leader. The error says why not.
    pub(crate) fn check_leaders(&self) -> Result<(), String> {
        self.checkers.check_leaders(self.cluster.nodes.values())
    }

    /// Checks that the replicas of every partition are identical. The error says why not.
    pub(crate) fn check_converged(&self) -> Result<(), String> {
        self.checkers.check_converged(self.cluster.nodes.values())
    }

    /// Returns the partition map of the node that leads the core.
    pub(crate) fn leader_map(&self) -> Option<PartitionMap> {
        let core = PartitionId::CORE;
        let is_leader =
            |id: &&u64| self.cluster.replica(**id, core).is_some_and(|replica| replica.is_leader());
        let leader = self.profile.nodes.iter().find(is_leader)?;
        MapChecker::map_of(self.cluster.nodes.get(leader)?).cloned()
    }

    /// Whether the core has moved a node's replica of a partition to another node, or has planned to.
    pub(crate) fn is_moved_away(&self, node: u64, partition: PartitionId) -> bool {
        let Some(map) = self.leader_map() else { return false };
        let planned = map.move_request(partition).map(|request| &request.to);
        let members = planned.or(map.entry(partition).map(|entry| &entry.members));
        members.is_some_and(|members| !members.voters.contains(&NodeId(node)))
    }

    /// Checks that every node and the core have the currently configured address and zone of each node.
    pub(crate) fn check_registrations(&self) -> Result<(), String> {
        let configs = &self.cluster.node_configs;
        let nodes = &self.profile.nodes;
        for &id in nodes.iter().filter(|_| nodes.len() > 1) {
            let zone = configs.zones.get(&id).cloned().unwrap_or_default();
            let expected = Some((configs.address(&self.world, id), zone));
            for other in nodes {
                let process = self.cluster.nodes.get(other).and_then(|node| node.process.as_ref());
                let node_view =
                    process.and_then(|process| process.shard().addresses().node_registration(NodeId(id)));
                let node_view = node_view.map(|entry| {
                    (entry.registration.address.clone(), entry.registration.topology.zone.clone())
                });
                if node_view != expected {
                    return Err(format!(
                        "node {id} registers {expected:?}, and node {other} has {node_view:?}"
                    ));
                }
            }
            let core_view = self.leader_map().and_then(|map| map.registration(NodeId(id)));
            let core_view = core_view.map(|registration| (registration.address, registration.topology.zone));
            if core_view != expected {
                return Err(format!("node {id} registers {expected:?}, and the core has {core_view:?}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
impl Testbed {
    /// Returns a cluster of three without clients that has run for two seconds. Each downtime lasts one second.
    pub(crate) fn started(seed: u64) -> Testbed {
        let mut random = Random::new(seed);
        let mut profile = Profile::basic(&mut random);
        profile.clients = 0;
        let restart_policy = RestartPolicy::new((crate::time::SECOND, crate::time::SECOND), false);
        let mut testbed = Testbed::new(World::new(seed), profile, restart_policy, random);
        for id in testbed.profile.nodes.clone() {
            testbed.boot(id).unwrap();
        }
        testbed.run_for(2 * crate::time::SECOND, |_, _| {});
        testbed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::corruption::{RecordPart, locate_entry_byte};
    use crate::time::SECOND;

    #[test]
    fn crashed_node_restarts_only_under_faults() {
        let mut testbed = Testbed::started(1);
        testbed.terminate(1, true);
        testbed.run_for(2 * SECOND, |_, _| {});
        assert!(testbed.is_running_member(1));

        testbed.set_fault_free();
        testbed.terminate(1, true);
        testbed.run_for(2 * SECOND, |_, _| {});
        assert!(!testbed.world.is_up(1));
        assert_eq!(testbed.crashes(), 2);
    }

    /// The world's record of the fault is discarded, so the node's finding looks like a false alarm.
    #[test]
    fn corruption_is_excused_only_by_a_recorded_fault() {
        for is_recorded in [true, false] {
            let mut testbed = Testbed::started(1);
            testbed.power_off(1).unwrap();
            let entry = *testbed.checkers.log(1, 0).and_then(|log| log.entry(1)).unwrap();
            let (path, offset) =
                locate_entry_byte(&testbed.world, (1, 0), entry.batch, (0, 1), RecordPart::Header).unwrap();
            assert!(testbed.world.flip_bit(1, path, offset));
            if !is_recorded {
                drop(testbed.world.take_faulty_ranges(1));
            }
            let violation = testbed.boot(1).err();
            assert_eq!(violation.map(|violation| violation.invariant), (!is_recorded).then_some(8));
        }
    }

    #[test]
    fn disk_error_explains_only_the_failure_that_quotes_it() {
        let mut testbed = Testbed::started(1);
        testbed.power_off(1).unwrap();
        testbed.world.fail_at(1, 0, tidelog_sim::DiskFault::WriteError);
        let Some(ProcessExit::Failed(reason)) = testbed.start_process(1, None) else {
            panic!("the start succeeds")
        };
        assert!(testbed.explains_failure(1, &reason), "{reason}");
        assert!(!testbed.explains_failure(2, &reason) && !testbed.explains_failure(1, "another reason"));
    }

    #[test]
    fn scheduled_restart_skips_node_that_lost_its_disk() {
        let mut testbed = Testbed::started(2);
        testbed.schedule_after(SECOND, ScheduledEvent::Boot(1));
        testbed.crash_and_wipe(1).unwrap();
        testbed.run_for(2 * SECOND, |_, _| {});
        assert!(!testbed.world.is_up(1));
    }

    #[test]
    fn scheduled_restart_lapses_at_shutdown() {
        let mut testbed = Testbed::started(2);
        testbed.schedule_after(3 * SECOND, ScheduledEvent::Boot(1));
        testbed.begin_shutdown();
        testbed.run_for(4 * SECOND, |_, _| {});
        assert!(testbed.cluster.running_nodes().is_empty());
    }

    #[test]
    fn temporarily_wiped_member_gets_its_disk_back() {
        let mut testbed = Testbed::started(3);
        testbed.power_off(1).unwrap();
        testbed.wipe_temporarily(1);
        testbed.boot(1).unwrap();
        testbed.run_for(2 * SECOND, |_, _| {});
        assert!(testbed.is_running_member(1));
    }
}
