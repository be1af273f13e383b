//! The nodes of a cluster as one node knows them. The node owns its book; its shards have copies.
//!
//! | Fact | Owner | Source |
//! |---|---|---|
//! | address and site | the node itself, by a [`Statement`] | its hello, after a dial-back; the core's register; the file `addresses` |
//! | admitted data directory | the consistent core | the register in the partition map |
//! | number and ports of shards | the node itself | its hello |
//!
//! All other addresses are only candidates to try: *seeds* from the configuration, and *leads*, which are unverified
//! addresses that other nodes have reported. So a node finds its peers without any quorum.

mod file;

pub use tidelog_metadata::{DirectoryStatement, Site, Statement};

use crate::model::bootstrap::Hello;
use crate::model::roster::Roster;
use crate::model::router;
use std::collections::BTreeMap;
use tidelog_consensus::JoinedNode;
use tidelog_metadata::{PartitionMap, Register};
use tidelog_types::limits::NODES_MAX;
use tidelog_types::{Address, DirectoryKey, Incarnation, NodeId, PartitionId, ShardId};

/// The maximum number of nodes with a statement in the book, and of nodes that a hello names.
pub const KNOWN_MAX: usize = 160;
/// The maximum number of leads for one node. A new lead replaces the oldest.
const LEADS_MAX: usize = 3;

/// The shards of a node, as its hello names them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeShards {
    /// Number of shards.
    pub shards: u32,
    /// The ports of the shards. Empty until all of them listen.
    ports: Vec<u16>,
}

impl NodeShards {
    pub(crate) fn of(hello: &Hello) -> NodeShards {
        NodeShards { shards: hello.shard_count.max(1), ports: hello.ports.clone() }
    }

    /// The ports of its shards; empty while they are not known.
    pub(crate) fn ports(&self) -> &[u16] {
        &self.ports
    }

    /// Returns the address of a shard, or `None` if it is unknown. `base` is the address of the node's shard 0.
    pub fn address(&self, base: &Address, shard: ShardId) -> Option<Address> {
        let port = self.ports.get(usize::try_from(shard.get()).ok()?);
        if shard.get() == 0 { Some(base.clone()) } else { port.map(|port| base.with_port(*port)) }
    }
}

/// The addresses, admitted data directories and shards of the cluster's nodes, as one node knows them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AddressBook {
    own: NodeId,
    seeds: BTreeMap<NodeId, Address>,
    /// The adopted statements, this node's own included.
    statements: BTreeMap<NodeId, DirectoryStatement>,
    register: Register,
    /// Unverified addresses of each node, oldest first.
    leads: BTreeMap<NodeId, Vec<Address>>,
    /// The shards of each node. A node that is not listed is assumed to have one shard.
    hosts: BTreeMap<NodeId, NodeShards>,
    /// Only a node with a certificate keeps it.
    roster: Roster,
}

impl AddressBook {
    /// The book of the node `own`, with the nodes of its configuration.
    pub fn new(own: NodeId, seeds: impl IntoIterator<Item = (NodeId, Address)>) -> AddressBook {
        AddressBook { own, seeds: seeds.into_iter().collect(), ..AddressBook::default() }
    }

    // --- changes: each returns whether the book changed --------------------------------------------------

    /// Sets this node's address, site and key. The statement's number rises if they differ from the previous ones.
    pub fn state(
        &mut self,
        (incarnation, joined): (Incarnation, bool),
        address: Address,
        site: Site,
        key: Option<DirectoryKey>,
    ) -> bool {
        let before = self.statement(self.own, incarnation);
        if before.is_some_and(|before| before.address == address && before.site == site && before.key == key)
        {
            return false;
        }
        let number = before.map_or(0, |before| before.number).saturating_add(1);
        let statement = Statement { number, address, site, key };
        // Nobody would keep it up to date.
        if key.is_none() {
            self.roster = Roster::default();
        }
        self.statements
            .insert(self.own, DirectoryStatement { node: self.own, incarnation, joined, statement });
        true
    }

    /// Raises the number of this node's statement above `number`, which another node holds for it. The current
    /// statement must be the newer one, even if this node has forgotten the other.
    pub fn raise_statement_above(&mut self, number: u64) -> bool {
        let own = self.statements.get_mut(&self.own).map(|own| &mut own.statement.number);
        let Some(own) = own.filter(|own| **own < number) else { return false };
        *own = number.min(own.saturating_add(Statement::STEP_MAX - 1)).saturating_add(1);
        true
    }

    /// Adopts the statement of another node, if it is the newest. The caller has reached the node at that address.
    pub fn adopt(&mut self, stated: &DirectoryStatement) -> bool {
        let Some(statement) = self.news(stated) else { return false };
        self.leads.remove(&stated.node);
        self.statements.insert(stated.node, DirectoryStatement { statement, ..*stated });
        true
    }

    /// Records an unverified address of another node.
    pub fn lead(&mut self, node: NodeId, address: &Address) -> bool {
        if !self.is_new_hint(node, address) {
            return false;
        }
        let leads = self.leads.entry(node).or_default();
        leads.drain(..leads.len().saturating_sub(LEADS_MAX - 1));
        leads.push(address.clone());
        true
    }

    /// Updates the book from the core's register. The core's leader has verified its statements by a dial-back.
    pub fn follow(&mut self, map: &PartitionMap) -> bool {
        if self.register == *map.register() {
            return false;
        }
        self.register.clone_from(map.register());
        let (own, register) = (self.own, map.register());
        self.statements.retain(|node, stated| *node == own || !is_out(register, stated));
        self.leads.retain(|node, _| register.get(*node).is_none_or(|it| !it.left));
        for (node, it) in register.iter() {
            let Some(statement) = map.statement(node) else { continue };
            let held = self.statements.get(&node);
            // Keep a statement of another directory that is not replaced yet: this copy of the register may be older.
            if held
                .is_some_and(|held| held.incarnation != it.incarnation || held.statement.number >= it.number)
            {
                continue;
            }
            if node == own {
                self.raise_statement_above(it.number);
            } else if it.joined || !self.seeds.contains_key(&node) {
                // An initial member in the configuration is dialled at its configured address. A restored copy of a
                // cluster has the register of the original, and must not connect to the original's nodes.
                self.adopt(&DirectoryStatement {
                    node,
                    incarnation: it.incarnation,
                    joined: it.joined,
                    statement,
                });
            }
        }
        true
    }

    /// Takes a roster if it is newer.
    pub fn take_roster(&mut self, roster: Roster) -> bool {
        roster.replaces(&self.roster).then(|| self.roster = roster).is_some()
    }

    /// Records a node's shard count and ports from its hello. A first report of one shard is no change.
    pub fn hears(&mut self, hello: &Hello) -> bool {
        let host = NodeShards::of(hello);
        self.hosts.insert(hello.node, host.clone()).map_or(host.shards > 1, |before| before != host)
    }

    // --- queries -----------------------------------------------------------------------------------------

    /// The newest roster that this node knows.
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Returns the statement that [`Self::adopt`] would keep, or `None` if it would change nothing.
    pub fn news(&self, stated: &DirectoryStatement) -> Option<Statement> {
        let has_room = self.statements.len() < KNOWN_MAX
            || self.statements.contains_key(&stated.node)
            || self.register.get(stated.node).is_some();
        let statement = stated.statement.after(self.statement(stated.node, stated.incarnation))?;
        let counts = stated.node != self.own && has_room && !is_out(&self.register, stated);
        (counts && statement.is_dialable()).then_some(statement)
    }

    /// Whether [`Self::lead`] would keep this address.
    pub fn is_new_hint(&self, node: NodeId, address: &Address) -> bool {
        node != self.own
            && !address.is_wildcard()
            && address.port() != 0
            && !self.candidates(node).contains(address)
            && self.register.get(node).is_none_or(|it| !it.left)
            && (self.leads.len() < NODES_MAX || self.leads.contains_key(&node))
    }

    /// The adopted statement of a node, of whichever data directory.
    pub fn stated(&self, node: NodeId) -> Option<&DirectoryStatement> {
        self.statements.get(&node)
    }

    /// The adopted statement of a data directory.
    pub fn statement(&self, node: NodeId, incarnation: Incarnation) -> Option<&Statement> {
        self.stated(node).filter(|held| held.incarnation == incarnation).map(|held| &held.statement)
    }

    /// The address of a node: the one that it has stated, or else its seed.
    pub fn get(&self, node: &NodeId) -> Option<&Address> {
        self.stated(*node).map(|held| &held.statement.address).or(self.seeds.get(node))
    }

    /// Whether the node's address is known.
    pub fn contains_key(&self, node: &NodeId) -> bool {
        self.get(node).is_some()
    }

    /// All nodes with their addresses, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Address)> {
        let stated = self.statements.iter().map(|(node, held)| (*node, &held.statement.address));
        let seeds = self.seeds.iter().map(|(node, address)| (*node, address));
        seeds.chain(stated).collect::<BTreeMap<_, _>>().into_iter().take(KNOWN_MAX)
    }

    /// The other nodes to connect to: those with an address, and those with only a lead.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> {
        let led_to = self.leads.keys().copied().filter(|node| !self.contains_key(node));
        self.iter().map(|(node, _)| node).chain(led_to).filter(|node| *node != self.own)
    }

    /// The addresses at which a node is looked for, each once. The first one is that of [`Self::get`], if there is one.
    pub fn candidates(&self, node: NodeId) -> Vec<Address> {
        let leads = self.leads.get(&node).into_iter().flatten().rev();
        let mut all = Vec::new();
        for address in self.get(&node).into_iter().chain(self.seeds.get(&node)).chain(leads) {
            if !all.contains(address) {
                all.push(address.clone());
            }
        }
        all
    }

    /// Whether the configuration, or an admitted directory of the node, has named this address. Leads do not count.
    pub fn vouches_for(&self, node: NodeId, address: &Address) -> bool {
        let admitted = self.stated(node).filter(|it| !it.joined || self.admits(node, it.incarnation));
        admitted.is_some_and(|it| it.statement.address == *address) || self.seeds.get(&node) == Some(address)
    }

    /// The shards of a node, if they are known.
    pub fn host(&self, node: NodeId) -> Option<&NodeShards> {
        self.hosts.get(&node)
    }

    /// The address of the shard that holds a partition on a node.
    pub(crate) fn of(&self, node: NodeId, partition: PartitionId) -> Option<Address> {
        let base = self.get(&node)?;
        let host = self.hosts.get(&node);
        let exact = host.and_then(|host| host.address(base, router::owner(partition, host.shards)));
        Some(exact.unwrap_or_else(|| base.clone()))
    }

    /// The admitted data directory of a node, if the cluster was not bootstrapped with it.
    pub fn joined_node(&self, node: NodeId) -> Option<JoinedNode> {
        self.register.directory(node).map(|incarnation| JoinedNode { node, incarnation })
    }

    /// Whether the core has admitted this directory as that of a joined node.
    pub fn admits(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.register.directory(node) == Some(incarnation)
    }

    /// Whether another directory has replaced this one. `joined` says that this one belongs to a joined node.
    pub fn is_replaced(&self, node: NodeId, incarnation: Incarnation, joined: bool) -> bool {
        self.register.is_replaced(node, incarnation, joined)
    }
}

/// Whether the directory that made a statement was replaced, or has left the cluster.
fn is_out(
    register: &Register,
    &DirectoryStatement { node, incarnation, joined, .. }: &DirectoryStatement,
) -> bool {
    register.is_replaced(node, incarnation, joined)
        || register.get(node).is_some_and(|it| it.left && it.incarnation == incarnation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_metadata::{Command, Core};
    use tidelog_types::Position;

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn at(port: u16) -> Address {
        format!("db:{port}").parse().unwrap()
    }

    pub(super) fn stated(node: u64, incarnation: u64, number: u64, port: u16) -> DirectoryStatement {
        let statement = Statement { number, address: at(port), site: Site::default(), key: None };
        DirectoryStatement {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            joined: node > 3,
            statement,
        }
    }

    /// The book of node 1 in a cluster of three initial members at the ports 1, 2 and 3.
    pub(super) fn book() -> AddressBook {
        AddressBook::new(NodeId(1), (1..=3).map(|node| (NodeId(node.into()), at(node))))
    }

    /// The map of a core that has admitted these directories, one after the other.
    fn admitted(all: &[DirectoryStatement]) -> PartitionMap {
        let mut core = Core::bootstrap([nodes(&[1, 2, 3])], 3);
        for stated in all.iter().cloned() {
            let replaces = core.map().register().get(stated.node).map(|it| it.incarnation);
            core.apply(Position::ZERO, &Command::Admit { stated, replaces }.encode());
        }
        core.map().clone()
    }

    #[test]
    fn a_first_hello_with_one_shard_is_no_news() {
        let mut book = AddressBook::default();
        for (node, shard_count) in [(2, 4), (3, 6), (4, 1)] {
            let hello = Hello { node: NodeId(node), shard_count, ..Hello::default() };
            assert_eq!((book.hears(&hello), book.hears(&hello)), (shard_count > 1, false));
        }
    }

    #[test]
    fn the_newest_statement_wins_and_seeds_and_leads_are_only_tried() {
        let (mut book, two) = (book(), NodeId(2));
        assert!(book.adopt(&stated(2, 7, 5, 50)) && book.adopt(&stated(2, 7, 6, 40)));
        assert!(!book.adopt(&stated(2, 7, 5, 50)) && !book.adopt(&stated(2, 7, 6, 40)));
        assert!((60..65).all(|port| book.lead(two, &at(port))) && !book.lead(two, &at(2)));
        assert_eq!(book.candidates(two), [40, 2, 64, 63, 62].map(at));
        assert_eq!([40, 2, 64].map(|port| book.vouches_for(two, &at(port))), [true, true, false]);
        assert!(book.lead(NodeId(9), &at(9)) && !book.contains_key(&NodeId(9)));
        assert_eq!(book.peers().collect::<Vec<_>>(), nodes(&[2, 3, 9]));
        assert!(!book.adopt(&stated(1, 7, 9, 90)), "nobody else speaks for this node");
    }

    #[test]
    fn the_register_ends_a_statement_and_an_old_register_does_not() {
        let (mut book, four) = (book(), NodeId(4));
        let (first, second) = (stated(4, 99, 8, 80), stated(4, 11, 1, 10));
        assert!(book.adopt(&second) && book.follow(&admitted(std::slice::from_ref(&first))));
        assert_eq!(book.get(&four), Some(&at(10)));
        assert!(!book.is_replaced(four, second.incarnation, true));
        assert!(book.adopt(&first) && book.follow(&admitted(&[first.clone(), second.clone()])));
        assert_eq!((book.get(&four), book.admits(four, second.incarnation)), (Some(&at(10)), true));
        assert!(book.is_replaced(four, first.incarnation, true) && !book.adopt(&first));
    }

    #[test]
    fn a_node_s_number_rises_above_those_that_others_hold() {
        let (mut book, own) = (book(), (Incarnation(7), false));
        let number = |book: &AddressBook| book.statement(NodeId(1), own.0).unwrap().number;
        assert!(
            book.state(own, at(1), Site { zone: "".into(), ..Site::default() }, None)
                && !book.state(own, at(1), Site { zone: "".into(), ..Site::default() }, None)
                && book.state(own, at(1), Site { zone: "a".into(), ..Site::default() }, None)
        );
        assert!(!book.raise_statement_above(2) && book.raise_statement_above(5));
        assert_eq!(number(&book), 6);
        book.follow(&admitted(&[stated(1, 7, 20, 30)]));
        assert_eq!((number(&book), book.get(&NodeId(1))), (21, Some(&at(1))));
        assert!(book.raise_statement_above(u64::MAX));
        assert_eq!(number(&book), 21 + Statement::STEP_MAX);
    }
}
