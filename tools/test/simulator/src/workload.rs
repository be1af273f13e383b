//! The workload: production clients, each with its own simulated I/O interface. They append, retry and read, and report
//! every response to the checkers.

use crate::checkers::{CheckResult, Checkers};
use crate::client::Client;
use crate::core_app::CoreApp;
use crate::idle_periods::IdlePeriods;
use crate::log_owner::{LogOwner, OwnerEvent};
use crate::profile::{FIRST_CLIENT_ID, PORT, Profile};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_sim::{Random, World};

/// All clients of a run.
pub(crate) struct Workload {
    world: World,
    partitions: u64,
    nodes: Vec<u64>,
    payload_max: usize,
    clients: BTreeMap<u64, Client>,
    /// The applications that use the consistent core's task groups, keys and watches.
    core_apps: BTreeMap<u64, CoreApp>,
    /// The log owners, which are applications that create, write, trim and delete logs, and the application that tails
    /// the log `default`.
    owners: BTreeMap<u64, LogOwner>,
    /// Whether log owners may start new operations.
    owners_may_operate: bool,
    /// The number of acknowledged appends, by partition.
    acked: Vec<u64>,
    /// Like `acked`, but only for the append-only clients that `add_appender` creates.
    acked_to_appenders: Vec<u64>,
    stopping: bool,
    /// Whether clients are paused.
    paused: bool,
    /// The idle time after which a session expires.
    session_expiry: Duration,
    /// Whether clients write into each other's sessions.
    shared_sessions: bool,
    /// The counts of definite rejections of appends: expired session, reused sequence number, sequence gap, unexpected
    /// log end, stale fencing token.
    rejections: [u64; 5],
    /// An unreachable former leader, and the time until which clients prefer it for reads. Meanwhile a new leader
    /// commits entries that the former leader does not know, which provokes stale reads.
    stale_leader: Option<(u64, u64)>,
    /// Schedules periods in which no client appends to a partition, so that its sessions expire.
    idle_periods: IdlePeriods,
}

impl Workload {
    pub(crate) fn new(world: &World, profile: &Profile, random: &mut Random) -> Workload {
        let addresses: Vec<_> = profile.addresses(world).into_iter().map(|(_, address)| address).collect();
        let mut clients = BTreeMap::new();
        for id in FIRST_CLIENT_ID..FIRST_CLIENT_ID + profile.clients {
            let mut client = Client::draw(id, world, &addresses, random);
            client.slow_down(profile.request_interval_factor);
            client.payload_min = profile.payload_min;
            (client.requests_transfers, client.uses_lease_reads) =
                (profile.leader_transfers, profile.lease_drift_ppm.is_some());
            client.sends_core_commands = profile.leader_transfers;
            clients.insert(id, client);
        }
        let app_profile = profile.core_apps;
        let nodes = profile.addresses(world);
        let core_apps = (0..app_profile.count)
            .map(|number| CoreApp::draw(number, app_profile, world, &nodes, random))
            .collect();
        let owners = LogOwner::draw_all(world, profile, random);
        Workload {
            owners,
            owners_may_operate: true,
            world: world.clone(),
            partitions: profile.partitions,
            nodes: profile.nodes.clone(),
            payload_max: profile.payload_max,
            clients,
            core_apps,
            acked: vec![0; usize::try_from(profile.partitions).unwrap_or(0)],
            acked_to_appenders: vec![0; usize::try_from(profile.partitions).unwrap_or(0)],
            stopping: false,
            paused: false,
            session_expiry: profile.session_expiry,
            shared_sessions: profile.shared_sessions,
            rejections: [0; 5],
            stale_leader: None,
            idle_periods: IdlePeriods::new(
                u64::try_from(profile.session_expiry.as_nanos()).unwrap_or(u64::MAX),
            ),
        }
    }

    /// Makes clients continue to send requests to an unreachable leader until `until_ns`.
    pub(crate) fn target_stale_leader(&mut self, node: u64, until_ns: u64) {
        self.stale_leader = Some((node, until_ns));
    }

    /// Schedules a tick for every client.
    pub(crate) fn start(&self) {
        for id in self.clients.keys().chain(self.core_apps.keys()).chain(self.owners.keys()) {
            self.world.wake(*id);
        }
    }

    pub(crate) fn is_client(&self, id: u64) -> bool {
        self.clients.contains_key(&id) || self.core_apps.contains_key(&id) || self.owners.contains_key(&id)
    }

    /// Appends acknowledged so far, by partition.
    pub(crate) fn acked(&self) -> &[u64] {
        &self.acked
    }

    /// Stops clients from sending operator commands about nodes and replica moves to the consistent core.
    pub(crate) fn stop_core_commands(&mut self) {
        self.clients.values_mut().for_each(|client| client.sends_core_commands = false);
    }

    /// Whether clients may send new requests.
    pub(crate) fn may_send(&self) -> bool {
        !self.stopping && !self.paused
    }

    /// Pauses or resumes new requests.
    pub(crate) fn set_paused(&mut self, paused: bool) {
        if std::mem::replace(&mut self.paused, paused) && !paused {
            self.start();
        }
    }

    /// Stops new requests permanently. Sessions still complete their pending appends.
    pub(crate) fn stop(&mut self) {
        self.stopping = true;
        self.wake_owners();
    }

    fn wake_owners(&self) {
        self.owners.keys().for_each(|id| self.world.wake(*id));
    }

    /// Sets whether log owners may start new operations. Operations in progress are completed either way.
    pub(crate) fn set_owners_may_operate(&mut self, may_operate: bool) {
        self.owners_may_operate = may_operate;
        self.wake_owners();
    }

    /// Makes one log owner acquire the writer of every created partition and read the partition.
    pub(crate) fn verify_logs(&mut self) {
        self.owners.values_mut().next_back().into_iter().for_each(LogOwner::verify_logs);
        self.wake_owners();
    }

    pub(crate) fn owners_are_idle(&self) -> bool {
        self.owners.values().all(LogOwner::is_idle)
    }

    /// Returns the count of each owner event, by its name in reports.
    pub(crate) fn owner_event_counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        OwnerEvent::ALL
            .iter()
            .map(|(event, name)| (*name, self.owners.values().map(|owner| owner.count(*event)).sum()))
    }

    /// Whether no request is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.clients.values().all(Client::is_idle) && self.core_apps.values().all(CoreApp::is_idle)
    }

    pub(crate) fn disable_idle_periods(&mut self) {
        self.idle_periods.disable();
    }

    /// Returns how often a session was the first to append after an idle period.
    pub(crate) fn first_uses_after_idle(&self) -> u64 {
        self.idle_periods.first_uses()
    }

    /// Returns the rejection counts, in the order that the field `rejections` describes.
    pub(crate) fn rejections(&self) -> [u64; 5] {
        self.rejections
    }

    /// Returns the partition, id and next sequence number of another client's session.
    fn other_client_session(&self, id: u64) -> Option<(u64, tidelog_types::SessionId, u64)> {
        let others = self.clients.values().filter(|client| client.id() != id);
        others.flat_map(Client::sessions).next()
    }

    /// Adds a client that only appends, so that it is not held up by reads that wait for a slow node. It initially
    /// knows only the address of the node `seed_node`.
    pub(crate) fn add_appender(&mut self, seed_node: u64, timeout: Duration, random: &mut Random) {
        let id = FIRST_CLIENT_ID + self.clients.len() as u64;
        let seed_node = self.world.address(seed_node, PORT);
        let appender = Client::appender(id, &self.world, seed_node, self.partitions, timeout, random);
        self.clients.insert(id, appender);
        self.world.wake(id);
    }

    /// Returns the acknowledged appends of the append-only clients, by partition.
    pub(crate) fn acked_to_appenders(&self) -> &[u64] {
        &self.acked_to_appenders
    }

    /// Stops the append-only clients.
    pub(crate) fn stop_appenders(&mut self) {
        self.clients.values_mut().for_each(Client::stop_if_appender);
    }

    /// Has the first client send an operator request.
    fn send_as_operator(&mut self, request: impl FnOnce(&mut Client)) {
        if let Some((id, client)) = self.clients.iter_mut().next() {
            request(client);
            self.world.wake(*id);
        }
    }

    /// Makes a client request a membership change.
    pub(crate) fn change_members(
        &mut self,
        partition: u64,
        expected_configuration: u64,
        voters: &[u64],
        learners: &[u64],
    ) {
        self.send_as_operator(|client| {
            client.change_members(partition, expected_configuration, voters, learners)
        });
    }

    /// Makes a client send a command to the consistent core.
    pub(crate) fn send_core_command(&mut self, command: &tidelog_metadata::Command) {
        self.send_as_operator(|client| client.send_core_command(command));
    }

    /// Makes a client request a forced trim of the records below the offset `before`.
    pub(crate) fn trim(&mut self, partition: u64, before: u64) {
        self.send_as_operator(|client| client.trim(partition, before));
    }

    /// Makes a client request that the consistent core admit a node. With `replace`, the node replaces a lost data
    /// directory.
    #[cfg(test)]
    pub(crate) fn admit(&mut self, node: u64, address: std::net::SocketAddr, replace: bool) {
        self.send_as_operator(|client| client.admit(node, address, replace));
    }

    /// Whether a membership request is pending.
    pub(crate) fn is_changing_members(&self) -> bool {
        self.clients.values().any(Client::has_pending_membership_request)
    }

    /// Describes the clients' pending requests, for reports.
    pub(crate) fn describe(&self) -> Vec<String> {
        self.clients.values().map(Client::describe).collect()
    }

    /// Runs one tick of the client `id`.
    pub(crate) fn tick(&mut self, id: u64, checkers: &mut Checkers) -> CheckResult {
        let may_send = self.may_send();
        if let Some(owner) = self.owners.get_mut(&id) {
            return owner.tick(may_send, self.owners_may_operate, checkers);
        }
        if let Some(app) = self.core_apps.get_mut(&id) {
            self.world.sleep_until(id, app.run_tick(may_send, checkers)?);
            return Ok(());
        }
        let other_session = if self.shared_sessions { self.other_client_session(id) } else { None };
        let expiry_ms = u64::try_from(self.session_expiry.as_millis()).unwrap_or(u64::MAX);
        let Some(client) = self.clients.get_mut(&id) else { return Ok(()) };
        for partition in client.process_responses(checkers, expiry_ms, &mut self.rejections)? {
            let Ok(partition_index) = usize::try_from(partition) else { continue };
            self.acked.get_mut(partition_index).into_iter().for_each(|count| *count += 1);
            if client.only_appends() {
                self.acked_to_appenders.get_mut(partition_index).into_iter().for_each(|count| *count += 1);
            }
        }
        while self.may_send() && self.clients.get_mut(&id).is_some_and(Client::is_due) {
            self.send_request(id, other_session, checkers);
        }
        let Some(client) = self.clients.get_mut(&id) else { return Ok(()) };
        let deadline = client.end_tick(may_send);
        self.world.sleep_until(id, deadline);
        Ok(())
    }

    /// Makes a client send one more request, if it is below its limit.
    fn send_request(
        &mut self,
        id: u64,
        other_session: Option<(u64, tidelog_types::SessionId, u64)>,
        checkers: &mut Checkers,
    ) {
        let Workload { world, partitions, nodes, payload_max, clients, stale_leader, idle_periods, .. } =
            self;
        let Some(client) = clients.get_mut(&id).filter(|client| client.has_capacity()) else { return };
        if client.only_appends() {
            return client.append(*partitions, *payload_max, checkers);
        }
        let idle_partition = idle_periods.idle_partition(world.now());
        if let Some(partition) = idle_periods.awaiting_first_use(world.now())
            && client.is_session_ready(partition)
        {
            client.submit_session_append(partition, checkers, *payload_max);
            return idle_periods.record_first_use(world.now());
        }
        idle_periods.maybe_start(world.now(), &client.usable_sessions(), client.random());
        let stale_leader = stale_leader.filter(|(_, until)| world.now() < *until && client.random().coin());
        // While there is a stale leader, mix reads from it with appends through other nodes, so that it falls behind.
        match stale_leader {
            Some((node, _)) if client.random().coin() => client.submit_read_at(*partitions, node, checkers),
            Some((node, _)) if idle_partition.is_none() => {
                client.append_to_other_node(*partitions, nodes, node, checkers)
            }
            None if other_session.is_some_and(|(partition, ..)| Some(partition) != idle_partition)
                && client.random().below(20) == 0 =>
            {
                client.append_in_foreign_session(other_session, checkers);
            }
            _ => client.submit_random_request(*partitions, nodes, *payload_max, idle_partition, checkers),
        }
    }
}
