//! The load: production clients over their own I/O interfaces. They append, retry and read, and record every
//! answer.

use crate::checkers::{Checkers, Verdict};
use crate::client::Client;
use crate::lull::Lulls;
use crate::owner::{Owner, OwnerEvent};
use crate::profile::{CLIENTS_FROM, PORT, Profile};
use crate::program::Program;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog_sim::{Random, World};

/// All clients of a run.
pub(crate) struct Workload {
    world: World,
    partitions: u64,
    nodes: Vec<u64>,
    payload_max: usize,
    clients: BTreeMap<u64, Client>,
    programs: BTreeMap<u64, Program>,
    /// The owners of logs, and the program that follows the log `default`.
    owners: BTreeMap<u64, Owner>,
    /// Whether owners may begin anything.
    owners_act: bool,
    acked: Vec<u64>,
    acked_to_appenders: Vec<u64>,
    stopping: bool,
    /// Whether clients are paused.
    resting: bool,
    /// The idle time after which a session expires.
    session_expiry: Duration,
    /// Whether clients write into each other's sessions.
    rivals: bool,
    /// Definite refusals of appends: expired session, reused sequence, sequence gap, unexpected log end, stale token.
    refusals: [u64; 5],
    /// An unreachable former leader, and the time until which clients prefer it for reads. A new leader commits entries
    /// meanwhile that it does not know.
    stale: Option<(u64, u64)>,
    lulls: Lulls,
}

impl Workload {
    pub(crate) fn new(world: &World, profile: &Profile, random: &mut Random) -> Workload {
        let addresses: Vec<_> = profile.addresses(world).into_iter().map(|(_, address)| address).collect();
        let mut clients = BTreeMap::new();
        for id in CLIENTS_FROM..CLIENTS_FROM + profile.clients {
            let mut client = Client::draw(id, world, &addresses, random);
            client.payload_min = profile.payload_min;
            (client.transfers, client.leases) = (profile.transfers, profile.leases.is_some());
            client.tells_core = profile.transfers;
            clients.insert(id, client);
        }
        let (all, nodes) = (profile.programs, profile.addresses(world));
        let programs =
            (0..all.count).map(|number| Program::draw(number, all, world, &nodes, random)).collect();
        let owners = Owner::draw_all(world, profile, random);
        Workload {
            owners,
            owners_act: true,
            world: world.clone(),
            partitions: profile.partitions,
            nodes: profile.nodes.clone(),
            payload_max: profile.payload_max,
            clients,
            programs,
            acked: vec![0; usize::try_from(profile.partitions).unwrap_or(0)],
            acked_to_appenders: vec![0; usize::try_from(profile.partitions).unwrap_or(0)],
            stopping: false,
            resting: false,
            session_expiry: profile.session_expiry,
            rivals: profile.rivals,
            refusals: [0; 5],
            stale: None,
            lulls: Lulls::new(u64::try_from(profile.session_expiry.as_nanos()).unwrap_or(u64::MAX)),
        }
    }

    /// Makes clients keep asking an unreachable leader until `until_ns`.
    pub(crate) fn leader_lost(&mut self, node: u64, until_ns: u64) {
        self.stale = Some((node, until_ns));
    }

    /// Gives every client its first turn.
    pub(crate) fn start(&self) {
        for id in self.clients.keys().chain(self.programs.keys()).chain(self.owners.keys()) {
            self.world.wake(*id);
        }
    }

    pub(crate) fn is_client(&self, id: u64) -> bool {
        self.clients.contains_key(&id) || self.programs.contains_key(&id) || self.owners.contains_key(&id)
    }

    /// Appends acknowledged so far, by partition.
    pub(crate) fn acked(&self) -> &[u64] {
        &self.acked
    }

    /// Stops the clients' operator commands about nodes and moves.
    pub(crate) fn leave_core_alone(&mut self) {
        self.clients.values_mut().for_each(|client| client.tells_core = false);
    }

    /// Whether clients send new requests.
    pub(crate) fn asks(&self) -> bool {
        !self.stopping && !self.resting
    }

    /// Pauses or resumes new requests.
    pub(crate) fn rest(&mut self, rest: bool) {
        if std::mem::replace(&mut self.resting, rest) && !rest {
            self.start();
        }
    }

    /// Stops new requests for good. Sessions still complete their pending appends.
    pub(crate) fn stop(&mut self) {
        self.stopping = true;
        self.wake_owners();
    }

    fn wake_owners(&self) {
        self.owners.keys().for_each(|id| self.world.wake(*id));
    }

    /// Lets the owners of logs go on, or makes them end their requests and begin no others.
    pub(crate) fn let_owners_act(&mut self, act: bool) {
        self.owners_act = act;
        self.wake_owners();
    }

    /// Makes an owner take over and read every partition that was created.
    pub(crate) fn prove_logs(&mut self) {
        self.owners.values_mut().next_back().into_iter().for_each(Owner::prove);
        self.wake_owners();
    }

    pub(crate) fn owners_are_idle(&self) -> bool {
        self.owners.values().all(Owner::is_idle)
    }

    /// Returns how often the owners did each thing, by its name in reports.
    pub(crate) fn deeds(&self) -> impl Iterator<Item = (&'static str, u64)> {
        OwnerEvent::ALL
            .iter()
            .map(|(deed, name)| (*name, self.owners.values().map(|owner| owner.count(*deed)).sum()))
    }

    /// Whether no request is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.clients.values().all(Client::is_idle) && self.programs.values().all(Program::is_idle)
    }

    pub(crate) fn end_lulls(&mut self) {
        self.lulls.end();
    }

    /// Sessions that were used first after a lull.
    pub(crate) fn used_after_lulls(&self) -> u64 {
        self.lulls.used()
    }

    pub(crate) fn refusals(&self) -> [u64; 5] {
        self.refusals
    }

    /// Returns the partition, id and next sequence of a session of another client.
    fn rival_of(&self, id: u64) -> Option<(u64, tidelog_types::SessionId, u64)> {
        let others = self.clients.values().filter(|client| client.id() != id);
        others.flat_map(Client::sessions).next()
    }

    /// Adds a client that only appends, so that a slow node that readers wait for does not hold it up. It knows only
    /// one node.
    pub(crate) fn add_appender(&mut self, known: u64, timeout: Duration, random: &mut Random) {
        let id = CLIENTS_FROM + self.clients.len() as u64;
        let known = self.world.address(known, PORT);
        let appender = Client::appender(id, &self.world, known, self.partitions, timeout, random);
        self.clients.insert(id, appender);
        self.world.wake(id);
    }

    /// Returns the acknowledged appends of the append-only clients, by partition.
    pub(crate) fn acked_to_appenders(&self) -> &[u64] {
        &self.acked_to_appenders
    }

    /// Stops the append-only clients.
    pub(crate) fn rest_appenders(&mut self) {
        self.clients.values_mut().for_each(Client::rest_if_appender);
    }

    /// Gives an operator's request to the first client.
    fn operate(&mut self, request: impl FnOnce(&mut Client)) {
        if let Some((id, client)) = self.clients.iter_mut().next() {
            request(client);
            self.world.wake(*id);
        }
    }

    /// Makes a client request a membership change.
    pub(crate) fn change_members(&mut self, partition: u64, expect: u64, voters: &[u64], learners: &[u64]) {
        self.operate(|client| client.change_members(partition, expect, voters, learners));
    }

    /// A client asks a node for a later feature level.
    #[cfg(test)]
    pub(crate) fn raise(&mut self, node: u64) {
        self.operate(|client| client.raise(node));
    }

    /// A client sends a command to the consistent core.
    pub(crate) fn command_core(&mut self, command: &tidelog_metadata::Command) {
        self.operate(|client| client.command_core(command));
    }

    /// A client requests a forced trim.
    pub(crate) fn trim(&mut self, partition: u64, before: u64) {
        self.operate(|client| client.trim(partition, before));
    }

    /// A client says that the majority of a partition is lost, and asks for a step of its recovery.
    pub(crate) fn recover(&mut self, step: tidelog_net::ClientRequest) {
        self.operate(|client| client.recover(step));
    }

    /// A client asks the core to admit a node; with `replace`, in place of a lost data directory.
    pub(crate) fn admit(&mut self, node: u64, address: SocketAddr, replace: bool) {
        self.operate(|client| client.admit(node, address, replace));
    }

    /// Whether a membership request is pending.
    pub(crate) fn changes_members(&self) -> bool {
        self.clients.values().any(Client::changes_members)
    }

    /// Describes the clients' pending requests, for reports.
    pub(crate) fn describe(&self) -> Vec<String> {
        self.clients.values().map(Client::describe).collect()
    }

    /// A client's turn.
    pub(crate) fn turn(&mut self, id: u64, checkers: &mut Checkers) -> Verdict {
        let asks = self.asks();
        if let Some(owner) = self.owners.get_mut(&id) {
            return owner.turn(asks, self.owners_act, checkers);
        }
        if let Some(program) = self.programs.get_mut(&id) {
            self.world.sleep_until(id, program.turn(asks, checkers)?);
            return Ok(());
        }
        let rival = if self.rivals { self.rival_of(id) } else { None };
        let expiry_ms = u64::try_from(self.session_expiry.as_millis()).unwrap_or(u64::MAX);
        let Some(client) = self.clients.get_mut(&id) else { return Ok(()) };
        for partition in client.take_answers(checkers, expiry_ms, &mut self.refusals)? {
            let Ok(at) = usize::try_from(partition) else { continue };
            self.acked.get_mut(at).into_iter().for_each(|count| *count += 1);
            if client.only_appends() {
                self.acked_to_appenders.get_mut(at).into_iter().for_each(|count| *count += 1);
            }
        }
        while self.asks() && self.clients.get_mut(&id).is_some_and(Client::is_due) {
            self.ask(id, rival, checkers);
        }
        let Some(client) = self.clients.get_mut(&id) else { return Ok(()) };
        let deadline = client.end_turn(asks);
        self.world.sleep_until(id, deadline);
        Ok(())
    }

    /// Makes a client send one more request, if it is below its limit.
    fn ask(&mut self, id: u64, rival: Option<(u64, tidelog_types::SessionId, u64)>, checkers: &mut Checkers) {
        let Workload { world, partitions, nodes, payload_max, clients, stale, lulls, .. } = self;
        let Some(client) = clients.get_mut(&id).filter(|client| client.has_place()) else { return };
        if client.only_appends() {
            return client.append(*partitions, *payload_max, checkers);
        }
        let quiet = lulls.quiet(world.now());
        if let Some(partition) = lulls.awaits(world.now())
            && client.uses_at_once(partition)
        {
            client.ask_session(partition, checkers, *payload_max);
            return lulls.use_first(world.now());
        }
        lulls.draw(world.now(), &client.usable_sessions(), client.random());
        let stale = stale.filter(|(_, until)| world.now() < *until && client.random().coin());
        match stale {
            Some((node, _)) if client.random().coin() => client.read_at(*partitions, node, checkers),
            Some((node, _)) if quiet.is_none() => client.append_beside(*partitions, nodes, node, checkers),
            None if rival.is_some_and(|(p, ..)| Some(p) != quiet) && client.random().below(20) == 0 => {
                client.append_as_rival(rival, checkers);
            }
            _ => client.ask(*partitions, nodes, *payload_max, quiet, checkers),
        }
    }
}
