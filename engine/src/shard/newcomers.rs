//! Nodes that join the cluster after its bootstrap.
//!
//! An operator names the node's id and an address. The leader of the consistent core connects to that address, and
//! learns the data directory and the statement of the node that waits there. The core records both in its register.
//! Every node follows the register: it connects to the joined node, accepts it, and tells clients its address.
//!
//! Clients are never told the name of a data directory, so a leader finds it out itself. The operator's
//! command asks again until it is known.

use super::Shard;
use super::consistent_core::newcomer_in;
use crate::model::address_book::{AddressBook, NEWCOMERS_MAX, Stated};
use crate::model::formation::Hello;
use crate::model::identity::Barred;
use crate::model::transport::{Introduced, NotFound, PeerShard};
use crate::request::{InvalidReason, Reply, RequestError, UnavailableReason};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{Newcomer, Replica};
use tidelog_io::Io;
use tidelog_metadata::Command;
use tidelog_types::{Address, Incarnation, Monotonic, NodeId, PartitionId};

/// How long the answer of a node is used before it is asked again. A node that is emptied meanwhile has
/// another directory.
const FOUND_FOR: Duration = Duration::from_secs(5);
/// Time between two lookups of a node that was not found.
const SEEK_AGAIN: Duration = Duration::from_millis(500);
/// Time after which a lookup without an answer is restarted.
const SEEK_MAX: Duration = Duration::from_secs(3);
/// The maximum number of concurrent lookups.
const SOUGHT_MAX: usize = 64;

/// The data directories of other nodes, as those nodes report them.
#[derive(Debug, Default)]
pub(super) struct Newcomers {
    /// The directory of each connected peer, and the feature level that its program supports.
    heard: BTreeMap<NodeId, (Incarnation, u32)>,
    /// The lookups of nodes that an operator wants to admit.
    sought: BTreeMap<NodeId, Sought>,
    /// Nodes that report that another directory has replaced this one.
    replaced_by: BTreeSet<NodeId>,
    /// The epoch of the last opening of this node's WAL that each peer has accepted.
    accepted_by: BTreeMap<NodeId, u64>,
}

/// The result of a lookup.
type Found = Result<Introduced, NotFound>;

#[derive(Debug)]
struct Sought {
    address: Address,
    since: Monotonic,
    found: Option<Found>,
}

impl Newcomers {
    /// Records a peer's hello.
    pub(super) fn heard(&mut self, hello: &Hello) {
        self.heard.insert(hello.node, (hello.incarnation, hello.feature_level));
    }

    /// Whether the node is connected.
    pub(super) fn is_heard(&self, node: NodeId) -> bool {
        self.heard.contains_key(&node)
    }

    /// The data directory on which a node runs, if it is connected.
    pub(super) fn directory(&self, node: NodeId) -> Option<Incarnation> {
        self.heard.get(&node).map(|(incarnation, _)| *incarnation)
    }

    /// Forgets a peer whose connection is closed.
    pub(super) fn gone(&mut self, peer: PeerShard) {
        self.heard.remove(&peer.node);
    }

    /// Records the result of a lookup.
    pub(super) fn found(&mut self, node: NodeId, found: Found) {
        if let Some(sought) = self.sought.get_mut(&node) {
            sought.found = Some(found);
        }
    }

    /// Returns the directory of the node that waits at an address. Calls `seek` to start a lookup if there is no recent
    /// one.
    fn at(&mut self, now: Monotonic, node: NodeId, address: &Address, seek: impl FnOnce()) -> Found {
        let told = self.sought.get(&node).filter(|sought| sought.address == *address);
        let known = told.and_then(|sought| {
            let age = now.since(sought.since);
            match &sought.found {
                Some(Ok(_)) if age >= FOUND_FOR => None,
                Some(Err(_)) if age >= SEEK_AGAIN => None,
                None if age >= SEEK_MAX => None,
                found => Some(found.clone()),
            }
        });
        let last = told.and_then(|sought| sought.found.clone());
        if known.is_none() {
            if self.sought.len() >= SOUGHT_MAX {
                self.sought.clear();
            }
            self.sought.insert(node, Sought { address: address.clone(), since: now, found: None });
            seek();
        }
        let looking =
            || NotFound { again: true, why: format!("node {node} is being looked for at {address}") };
        match (known.flatten(), last) {
            // A final error is reported only once, because the operator may fix its cause and ask again.
            (Some(Err(not_found)), _) if !not_found.again => {
                self.sought.remove(&node);
                Err(not_found)
            }
            (Some(found), _) => found,
            // During a repeated lookup, report the previous error, unless it was final and the operator may have fixed
            // it.
            (None, Some(Err(not_found))) if not_found.again => Err(not_found),
            (None, _) => Err(looking()),
        }
    }
}

impl Shard {
    /// Admits the node at an address to the cluster. The core carries the admission out by itself; the request is refused as
    /// too early until the node is a member of the core.
    pub(super) fn admit(
        &mut self,
        io: &mut dyn Io,
        (node, address): (NodeId, Address),
        replace: bool,
    ) -> Result<Reply, RequestError> {
        let core = PartitionId::CORE;
        let is_member = self.replica(core).is_some_and(|core| core.member_of(node).is_some());
        let leads = self.replica(core).is_some_and(Replica::is_leader);
        // This node needs no lookup at its own address.
        let own = self.addresses.stated(node).filter(|_| leads && node == self.options.node);
        let stated = match own.filter(|own| own.statement.address == address) {
            Some(own) => own.clone(),
            // A node that has left, or that a recovery has left out, may come back on any directory.
            None => self.newcomer(io, core, node, &address, replace || !is_member)?,
        };
        let found = stated.joined.then_some(Newcomer { node, incarnation: stated.incarnation });
        let Some((replica, map)) = self.replica(core).zip(self.partition_map()) else {
            return Err(RequestError::unavailable(
                UnavailableReason::Opening,
                "the state of the core is being restored",
            ));
        };
        let (named, position) = (replica.configuration(), replica.configured_at());
        let refused =
            |again, why| Err(RequestError::MembersUnchanged { current: position.index, again, why });
        let joins = map.joining().any(|other| other == node);
        if replace && !is_member && !joins && !map.holds(node) {
            let why = format!(
                "node {node} is no member of the cluster: `tidelog member add {node} --address {address}` adds it"
            );
            return refused(false, why);
        }
        if map.register().is_replaced(node, stated.incarnation, stated.joined) {
            let why = format!(
                "node {node} runs on a data directory that was replaced: start it on the one that replaced it"
            );
            return refused(false, why);
        }
        if found != newcomer_in(map, node) || !is_member && !joins || map.leaves(node) && !replace {
            let replaces = map.register().get(node).map(|it| it.incarnation);
            self.command_core(io, &Command::Admit { stated, replaces });
            return refused(true, format!("the consistent core is recording the admission of node {node}"));
        }
        // With an even number of voters, a vote is about to go to a learner.
        let is_seated = named.is_voter(node) || named.voters().len() % 2 == 1 || map.is_full(node);
        let is_settled = !named.is_joint() && position.index <= replica.marks().high_water;
        match is_member && named.newcomer(node) == found && is_seated && is_settled {
            true => Ok(Reply::Reconfigured { position }),
            false => refused(
                true,
                format!("node {node} is admitted, and is becoming a member of the consistent core"),
            ),
        }
    }

    /// The data directory and the statement of the node at an address.
    fn newcomer(
        &mut self,
        io: &mut dyn Io,
        partition: PartitionId,
        node: NodeId,
        address: &Address,
        replace: bool,
    ) -> Result<Stated, RequestError> {
        let Some(replica) = self.replica(partition) else {
            return Err(RequestError::NoSuchPartition(partition));
        };
        if !replica.is_leader() {
            let hint = replica.leader();
            let address =
                hint.and_then(|leader| self.addresses.of(leader, partition)).map(|at| at.to_string());
            return Err(RequestError::NotLeader { hint, address });
        }
        let current = replica.configured_at().index;
        let refused = |NotFound { again, why }| RequestError::MembersUnchanged { current, again, why };
        let never = |why: String| refused(NotFound { again: false, why });
        if node == self.options.node {
            return Err(never(format!(
                "node {node} leads the consistent core: it is a member, and runs at another address than {address}. A node states its own address (node.advertise)"
            )));
        }
        let connected = self.newcomers.directory(node);
        // A connected node is dialled too: the connection to a machine that has lost its power looks alive for a while.
        let (transport, now) = (&mut self.transport, self.clock.now);
        let found = self.newcomers.at(now, node, address, || transport.seek(io, node, address.clone()));
        let Introduced { waits, statement } = found.map_err(refused)?;
        if let Some(found) = waits
            && connected.is_none()
            && self.addresses.admits(node, found)
        {
            // The node was admitted and has yet to connect, or it was emptied since, so look it up again.
            self.newcomers.sought.remove(&node);
            let why = format!("node {node} was admitted, and is not connected to the leader yet");
            return Err(refused(NotFound { again: true, why }));
        }
        let incarnation = match (waits, connected) {
            (Some(waits), Some(runs)) if waits != runs => {
                let why = format!(
                    "node {node} runs already, on another data directory than the node that waits at {address}. Give the new node another id. If it is to take the place of the other one, stop that one first"
                );
                // Allow a retry, because the connection to a node that lost power stays open for a while.
                return Err(refused(NotFound { again: true, why }));
            }
            (Some(incarnation), _) | (None, Some(incarnation)) => incarnation,
            (None, None) => {
                let why = format!(
                    "node {node} runs at {address}, does not wait to be admitted, and is not connected to the leader. A node of this cluster connects by itself. If this lasts, check the address: it may be that of a node of another cluster"
                );
                return Err(refused(NotFound { again: true, why }));
            }
        };
        if self.founder(node) == Some(incarnation) {
            return Ok(Stated { node, incarnation, joined: false, statement });
        }
        // A directory that is connected was admitted before, though a recovery of the core may have lost that.
        let another = match self.addresses.newcomer(node) {
            Some(known) => known.incarnation != incarnation,
            None => self.founder(node).is_some(),
        };
        if another && !replace && connected != Some(incarnation) {
            return Err(never(format!(
                "node {node} is a member with another data directory. If that is lost, `tidelog member replace {node}` gives its place to the new one"
            )));
        }
        if !self.addresses.has_room_for(node) {
            return Err(never(format!(
                "{NEWCOMERS_MAX} nodes of the cluster have joined it after its formation, and this version admits no more"
            )));
        }
        Ok(Stated { node, incarnation, joined: true, statement })
    }

    /// Handles an operator's request to raise the feature level to the one that this program supports.
    ///
    /// # Errors
    /// If a member of some partition here is not connected or supports only a lower level, or if the previous raise
    /// could not be made durable.
    pub(super) fn raise(&mut self) -> Result<u32, RequestError> {
        let (own, level) = (self.options.node, self.options.feature_level);
        if let Some(why) = self.not_raised.take() {
            let why = format!("node {own} cannot write its file `identity`: {why}");
            return Err(RequestError::unavailable(UnavailableReason::Other, why));
        }
        let replicas = self.state.open().into_iter().flat_map(|life| life.replicas.partitions.iter());
        let members: BTreeSet<NodeId> =
            replicas.flat_map(|(_, p)| p.replica().configuration().members()).filter(|n| *n != own).collect();
        let cannot = |node: &NodeId| match self.newcomers.heard.get(node) {
            None => Some(format!("node {node} is not connected to node {own}")),
            Some((_, speaks)) => (*speaks < level)
                .then(|| format!("node {node} runs an earlier program, which speaks level {speaks}")),
        };
        match members.iter().find_map(cannot) {
            Some(why) => {
                let why = format!("the feature level is not raised to {level}: {why}");
                Err(RequestError::invalid(InvalidReason::NotPermitted, why))
            }
            None => {
                self.raises = (level > self.node.feature_level).then_some(level);
                Ok(self.node.feature_level)
            }
        }
    }

    /// The directory with which a node took part in the bootstrap.
    pub(super) fn founder(&self, node: NodeId) -> Option<Incarnation> {
        self.node.formed.as_ref()?.member(node).map(|member| member.incarnation)
    }

    /// Whether a node is connected that runs on a directory that the register here does not name.
    pub(super) fn is_strange(&self, node: NodeId) -> bool {
        let heard = self.newcomers.heard.get(&node);
        heard
            .map(|(heard, _)| *heard)
            .is_some_and(|heard| self.founder(node) != Some(heard) && !self.addresses.admits(node, heard))
    }

    /// Handles a node's report that another data directory has replaced this one. If a second node reports it, or there
    /// is only one other node, this directory is excluded, even after a restart. One report is not enough, because
    /// anybody who listens at a node's address can impersonate it.
    pub(super) fn note_replaced(&mut self, by: NodeId) {
        self.newcomers.replaced_by.insert(by);
        let others = self.addresses.iter().filter(|(node, _)| *node != self.options.node).count();
        if let Some(life) = self.state.open_mut()
            && self.newcomers.replaced_by.len() >= others.clamp(1, 2)
        {
            life.outbox.exclude(Barred::Replaced);
        }
    }

    /// Records that a peer has accepted the current opening of this node's WAL, since its channel is up.
    pub(super) fn note_accepted(&mut self, by: NodeId) {
        if let Some(life) = self.state.open() {
            self.newcomers.accepted_by.insert(by, life.wal.epoch());
        }
    }

    /// Handles a node's report that it remembers a newer state of this data directory. The directory is excluded, even
    /// after a restart. One report is enough, because the other nodes may not have seen what this directory has lost. A
    /// report from a node that has accepted the current opening is ignored, since it must come from an impostor.
    pub(super) fn note_older(&mut self, by: NodeId) {
        let Some(life) = self.state.open_mut() else { return };
        if self.newcomers.accepted_by.get(&by) == Some(&life.wal.epoch()) {
            tracing::warn!(%by, "a node that had accepted this data directory says now that it is an older state: it is not believed");
            return;
        }
        life.outbox.exclude(Barred::Older { by });
    }

    /// Applies the node's address book, if it has changed.
    pub(crate) fn meet(&mut self, io: &mut dyn Io) {
        if Arc::ptr_eq(&self.addresses, &self.node.book) {
            return;
        }
        let before = std::mem::replace(&mut self.addresses, Arc::clone(&self.node.book));
        // A lookup from before an admission may have found the directory that the admission replaced.
        self.newcomers.sought.retain(|node, _| before.newcomer(*node) == self.addresses.newcomer(*node));
        self.transport.follow(io, &self.addresses);
    }

    /// The nodes of the cluster as this shard knows them: for checkers.
    pub fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    /// Begins to write the file `addresses`.
    pub(crate) fn store_book(&mut self, io: &mut dyn Io, file: Vec<u8>) {
        self.address_file.store(io, file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: an operator fixed the error that a lookup had found, and got the same error again.
    #[test]
    fn a_final_answer_is_forgotten_when_a_node_is_looked_for_again() {
        let (node, address) = (NodeId(3), "db3:7301".parse::<Address>().unwrap());
        let mut newcomers = Newcomers::default();
        let mut ask = |ms, answer: Option<Found>| {
            let now = Monotonic(0).after(Duration::from_millis(ms));
            answer.into_iter().for_each(|found| newcomers.found(node, found));
            newcomers.at(now, node, &address, || {}).map_err(|not_found| not_found.again)
        };
        let wrong = Err(NotFound { again: false, why: "it was started without --join".into() });
        assert_eq!((ask(0, None), ask(100, Some(wrong))), (Err(true), Err(false)));
        assert_eq!(ask(5000, None), Err(true), "it is looked for");
        let statement =
            tidelog_metadata::Statement { number: 1, address: address.clone(), zone: String::new() };
        let found = Introduced { waits: Some(Incarnation(7)), statement };
        assert_eq!(ask(5100, Some(Ok(found.clone()))), Ok(found));
    }
}
