//! The node: the part that all shards of a process have in common.
//!
//! A node knows its [`Identity`], bootstraps the cluster together with the other initial members
//! ([`crate::model::bootstrap`]), and has its shards open their WALs once there is a cluster. It also reports whether it
//! serves. A node has no thread. Its owner calls [`Node::turn`], which runs a turn of shard 0 and then handles the
//! events that the shards report (`ShardEvent`). The engine does this on the thread of shard 0, the simulator on its own.
//!
//! A shard sees its node only as an immutable `NodeView`. The node replaces the view when something changes. The other
//! shards get views, and send events, through a [`SharedView`](crate::mailbox::shared_view::SharedView). Each of them is a
//! [`sibling::Sibling`] on a thread of its own. A node with one shard has no `SharedView`.

pub(crate) mod adoption;
pub(crate) mod data_dir;
mod other_shards;
mod shard_identity;
pub(crate) mod sibling;

use crate::mailbox::inbox::Commands;
use crate::mailbox::life_cycle::{LifeCycle, Serving};
use crate::mailbox::marks::SharedMarks;
use crate::model::address_book::AddressBook;
use crate::model::bootstrap::{Bootstrapped, Hello, Member};
use crate::model::error::Error;
use crate::model::feature_level;
use crate::model::identity::Identity;
use crate::model::options::Options;
use crate::model::transport::{Learned, Transport};
use crate::model::view::{NodeView, ShardEvent};
use crate::request::NodeStatus;
use crate::shard::{MachineFactory, Shard, Turn, peer_memory};
use other_shards::Siblings;
use shard_identity::ShardIdentity;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidelog_io::{Io, Wait};
use tidelog_types::{Address, ClusterId, Monotonic, NodeId, PartitionId, ShardId};

/// Time for which a refusal is reported as the reason for waiting. A refused node reconnects within a few seconds.
const REFUSAL_KEPT: Duration = Duration::from_secs(15);

/// The part that all shards of a process have in common: the identity, the bootstrap and the address book.
pub struct Node {
    options: Options,
    /// The identity of the data directory, with the openings of shard 0's WAL.
    record: ShardIdentity,
    /// Hellos received before the bootstrap.
    hellos: BTreeMap<NodeId, Hello>,
    /// The latest refusal by or of each peer since it was last connected, with its time.
    refusals: BTreeMap<NodeId, (Monotonic, String)>,
    /// The nodes of the cluster. The view has a copy.
    book: AddressBook,
    /// The content of the file `addresses`, as last read or submitted for writing.
    stored_book: Vec<u8>,
    view: Arc<NodeView>,
    /// The time at which the node began to listen.
    opened: Monotonic,
    life_cycle: Arc<LifeCycle>,
    /// The serving state that was last published.
    serving: Option<Serving>,
    /// Shard 0.
    shard: Shard,
    shard_events: Vec<ShardEvent>,
    /// `None` if the node has only one shard.
    siblings: Option<Siblings>,
    /// Whether the disk is full, for each shard that has reported it.
    full: BTreeMap<ShardId, bool>,
}

impl Node {
    /// Opens the data directory, recovers the WAL if the cluster is bootstrapped, and begins to listen.
    ///
    /// # Errors
    /// If the directory belongs to another node or cluster, its WAL is damaged, or the address is not free.
    pub fn open(
        io: &mut dyn Io,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: Commands,
        machines: MachineFactory,
    ) -> Result<Node, Error> {
        let identity = data_dir::open(io, &options)?;
        let options = options.of_shard(ShardId(0), identity.shard_count);
        let known = peer_memory::load(io, &options)?;
        let book = peer_memory::load_book(io, &options)?;
        let process = io.random();
        let life_cycle = Arc::clone(&inbox.life_cycle);
        let siblings =
            inbox.shared_view.clone().map(|shared_view| Siblings::new(shared_view, identity.shard_count));
        let mut shard = Shard::new(io, options.clone(), transport, inbox, machines);
        shard.load_time(io)?;
        let mut node = Node {
            record: ShardIdentity::new(identity.clone(), &options),
            options,
            hellos: BTreeMap::new(),
            refusals: BTreeMap::new(),
            view: Arc::new(NodeView {
                bootstrapped: identity.bootstrapped.clone(),
                shards: identity.shard_count,
                feature_level: identity.feature_level,
                process,
                book: Arc::new(book.clone()),
                ..NodeView::default()
            }),
            stored_book: book.encode(),
            book,
            opened: io.clock().now,
            life_cycle,
            serving: None,
            shard,
            shard_events: Vec::new(),
            siblings,
            full: BTreeMap::new(),
        };
        if node.is_alone() && node.record.identity.bootstrapped.is_none() {
            node.bootstrap(io)?;
        } else {
            // The other shards open their WALs at the same time.
            node.publish(|_| {});
            node.record.prepare(io, &mut node.shard)?;
        }
        let address = node.shard.listen(io, &node.record.identity, known)?;
        node.publish(|view| view.address = address);
        node.state(io);
        node.opened = io.clock().now;
        Ok(node)
    }

    /// Runs one turn of shard 0, and then of the node. `wait` says how long the shard may wait for work.
    ///
    /// # Errors
    /// If the node cannot continue. It must end with this error.
    pub fn turn(&mut self, io: &mut dyn Io, wait: Wait) -> Result<Turn, Error> {
        let turn = self.shard.turn(io, wait, &mut self.shard_events)?;
        if turn == Turn::Stopped {
            return Ok(turn);
        }
        let mut shard_events = std::mem::take(&mut self.shard_events);
        let told = !shard_events.is_empty();
        for shard_events in shard_events.drain(..) {
            self.heed(io, shard_events)?;
        }
        self.shard_events = shard_events;
        let told = self.hear_siblings(io)? || told;
        let opens = self.record.reopen(io, &mut self.shard)?;
        let now = self.shard.clock().now;
        self.refusals.retain(|_, (at, _)| now.since(*at) < REFUSAL_KEPT);
        self.say_serving();
        Ok(if told || opens { Turn::Until(self.shard.hurry(io)) } else { turn })
    }

    fn heed(&mut self, io: &mut dyn Io, shard_events: ShardEvent) -> Result<(), Error> {
        match shard_events {
            ShardEvent::Hello { hello, dialled, admitted } => {
                // The other shards connect to a node only when its shards are known.
                let is_new = self.siblings.is_some() && self.book.host(hello.node).is_none();
                if self.book.hears(&hello) || is_new {
                    self.share_book(io);
                }
                self.heard(io, hello, dialled, admitted)?;
            }
            ShardEvent::Up(node) => _ = self.refusals.remove(&node),
            ShardEvent::Down(node) => _ = self.hellos.remove(&node),
            ShardEvent::Refused(node, why) => _ = self.refusals.insert(node, (io.clock().now, why)),
            ShardEvent::Excluded(excluded) if self.record.identity.excluded.is_none() => {
                tracing::error!(
                    "{excluded}. The node no longer votes or confirms records, also after a restart. {}",
                    excluded.advice()
                );
                self.record.identity.excluded = Some(excluded);
                self.store(io)?;
                self.publish(|_| {});
            }
            ShardEvent::Excluded(_) => {}
            ShardEvent::Raise(level) if level > self.record.identity.feature_level => {
                let before = std::mem::replace(&mut self.record.identity.feature_level, level);
                if let Err(error) = self.store(io) {
                    self.record.identity.feature_level = before;
                    tracing::warn!(%error, level, "the feature level is not raised: the file `identity` cannot be written");
                    self.shard.raise_failed(error.to_string());
                    return Ok(());
                }
                tracing::info!(
                    level,
                    "the feature level is raised: earlier programs are refused from now on"
                );
                self.publish(|view| view.feature_level = level);
                self.introduce(io);
            }
            ShardEvent::Learned(learned) => self.learn(io, learned),
            ShardEvent::Map(map) => {
                let changed = self.book.follow(&map);
                self.publish(|view| view.map = Some(map));
                if changed {
                    self.share_book(io);
                }
            }
            ShardEvent::Granted(granted) => self.publish(|view| view.granted = granted),
            ShardEvent::Full(full) => self.note_full(ShardId(0), full),
            ShardEvent::Raise(_) | ShardEvent::Listens(_) | ShardEvent::Log(_) => {}
        }
        Ok(())
    }

    /// The address at which peers and clients reach this node. `None` before it listens, and without a network.
    fn advertised(&self) -> Option<Address> {
        let (_, own) = self.options.nodes.iter().find(|(node, _)| *node == self.options.node)?;
        let listens = self.view.address?;
        Some(if own.port() == 0 { own.with_port(listens.port()) } else { own.clone() })
    }

    /// Puts this node's own address and zone into the address book.
    fn state(&mut self, io: &mut dyn Io) {
        let Identity { incarnation, joined, .. } = self.record.identity;
        if let Some(address) = self.advertised() {
            self.book.state((incarnation, joined), address, &self.options.zone);
            self.share_book(io);
        }
    }

    fn learn(&mut self, io: &mut dyn Io, learned: Learned) {
        let changed = match learned {
            Learned::Statement(stated) => self.book.adopt(&stated),
            Learned::Leads(leads) => leads.iter().filter(|(node, at)| self.book.lead(*node, at)).count() > 0,
            Learned::Held(number) => self.book.outdo(number),
        };
        if changed {
            self.share_book(io);
        }
    }

    /// Publishes the current address book to the shards, the peers and the file `addresses`.
    fn share_book(&mut self, io: &mut dyn Io) {
        let book = Arc::new(self.book.clone());
        self.publish(|view| view.book = book);
        self.introduce(io);
        self.shard.meet(io);
        let file = self.book.encode();
        // A node without peers does not need the file.
        let is_needed = self.record.identity.bootstrapped.is_some() && self.book.peers().next().is_some();
        if is_needed && file != self.stored_book {
            self.stored_book.clone_from(&file);
            self.shard.store_book(io, file);
        }
    }

    /// Records whether the disk of a shard is full.
    fn note_full(&mut self, shard: ShardId, full: bool) {
        self.full.insert(shard, full);
        let any = self.full.values().any(|full| *full);
        let is_known = any || self.full.len() == self.view.shards as usize;
        if is_known && self.view.full != Some(any) {
            self.publish(|view| view.full = Some(any));
        }
    }

    /// Handles the events of the other shards. Returns whether there were any.
    fn hear_siblings(&mut self, io: &mut dyn Io) -> Result<bool, Error> {
        let mut told = false;
        while let Some((shard, shard_events)) = self.siblings.as_ref().and_then(Siblings::next) {
            told = true;
            match shard_events {
                ShardEvent::Listens(address) => {
                    let ports = self.siblings.as_mut().and_then(|siblings| siblings.listens(shard, address));
                    if let (Some(others), Some(own), Some(stated)) =
                        (ports, self.view.address, self.advertised())
                    {
                        // A port mapping shifts the ports of all shards by the same offset.
                        let moved = |port: u16| port.wrapping_sub(own.port()).wrapping_add(stated.port());
                        let ports = std::iter::once(own.port()).chain(others).map(moved).collect();
                        self.publish(|view| view.ports = ports);
                        self.introduce(io);
                    }
                }
                ShardEvent::Log(trouble) => {
                    self.siblings.iter_mut().for_each(|siblings| siblings.note(shard, trouble.clone()));
                }
                ShardEvent::Full(full) => self.note_full(shard, full),
                ShardEvent::Excluded(excluded) => {
                    self.shard.exclude(excluded);
                    self.heed(io, ShardEvent::Excluded(excluded))?;
                }
                shard_events => self.heed(io, shard_events)?,
            }
        }
        Ok(told)
    }

    /// Makes the identity durable.
    fn store(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.record.store(io, &mut self.shard)
    }

    fn publish(&mut self, change: impl FnOnce(&mut NodeView)) {
        let mut view = NodeView::clone(&self.view);
        change(&mut view);
        if self.siblings.is_some() {
            view.identity = Some(self.record.identity.clone());
        }
        self.view = Arc::new(view);
        self.shard.see(Arc::clone(&self.view));
        self.siblings.iter().for_each(|siblings| siblings.post(&self.view));
    }

    /// Returns the hello of shard 0.
    pub fn hello(&self) -> Hello {
        self.shard.hello(&self.record.identity)
    }

    // --- bootstrap: see `model::bootstrap` -----------------------------------------------------------------

    /// Handles a peer's hello, before or after the bootstrap. Only hellos from the configured addresses can bootstrap
    /// the cluster or supply its member list, because anyone can connect to this node and claim the id of an initial
    /// member.
    fn heard(&mut self, io: &mut dyn Io, hello: Hello, dialled: bool, admitted: bool) -> Result<(), Error> {
        let first = self.options.nodes.first().map(|(n, _)| *n) == Some(self.options.node);
        if self.record.identity.bootstrapped.is_some() || !dialled && (first || hello.bootstrapped.is_some())
        {
            return Ok(());
        }
        if let Some(bootstrapped) = &hello.bootstrapped {
            let own = Member { node: self.options.node, incarnation: self.record.identity.incarnation };
            if bootstrapped.members.contains(&own) || self.record.identity.joined && admitted {
                let (bootstrapped, level) = (bootstrapped.clone(), hello.feature_level_used);
                return self.become_bootstrapped(io, bootstrapped, level);
            }
            return Ok(());
        }
        if self.record.identity.joined {
            return Ok(()); // a joining node takes no part in a bootstrap
        }
        self.hellos.insert(hello.node, hello);
        let initial_members = self.options.nodes.iter().map(|(n, _)| *n);
        if first && initial_members.filter(|n| *n != self.options.node).all(|n| self.hellos.contains_key(&n))
        {
            return self.bootstrap(io);
        }
        Ok(())
    }

    /// Bootstraps the cluster. This node has the lowest id, and every other initial member has sent a hello without a
    /// cluster.
    fn bootstrap(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let mut members: Vec<Member> =
            self.hellos.values().map(|h| Member { node: h.node, incarnation: h.incarnation }).collect();
        members.push(Member { node: self.options.node, incarnation: self.record.identity.incarnation });
        members.sort();
        let cluster = ClusterId(io.random().max(1));
        let level = feature_level::of_initial_members(self.options.feature_level, self.hellos.values());
        self.become_bootstrapped(io, Bootstrapped { cluster, members }, level)
    }

    fn become_bootstrapped(
        &mut self,
        io: &mut dyn Io,
        bootstrapped: Bootstrapped,
        level: u32,
    ) -> Result<(), Error> {
        let what = if self.record.identity.joined {
            "the cluster has admitted this node"
        } else {
            "cluster bootstrapped"
        };
        tracing::info!(cluster = format!("{:016x}", bootstrapped.cluster.get()), initial_members = ?bootstrapped.members.iter().map(|m| m.node.get()).collect::<Vec<_>>(), "{what}");
        self.record.identity.bootstrapped = Some(bootstrapped.clone());
        self.record.identity.feature_level = level.max(feature_level::FIRST);
        self.store(io)?;
        self.hellos.clear();
        self.publish(|view| {
            view.bootstrapped = Some(bootstrapped.clone());
            view.feature_level = level.max(feature_level::FIRST);
        });
        self.record.open_wal(io, &mut self.shard)?;
        self.share_book(io);
        Ok(())
    }

    /// Sends the current hello to the peers.
    fn introduce(&mut self, io: &mut dyn Io) {
        self.shard.introduce(io, &self.record.identity);
    }

    // --- status ------------------------------------------------------------------------------------------

    /// Why the node does not serve its log, or takes no part in its cluster.
    pub fn waiting(&self) -> Option<String> {
        if let Some(excluded) = &self.record.identity.excluded {
            return Some(format!(
                "{excluded}. The node no longer votes or confirms records. {}",
                excluded.advice()
            ));
        }
        let refused = || {
            let reasons = self.refusals.iter().map(|(node, (_, why))| format!("node {node}: {why}"));
            reasons.collect::<Vec<_>>().join("; ")
        };
        if self.shard.is_bootstrapped() {
            // One connected peer is enough, whatever the others' refusals are. The node also serves its log if its
            // peers are merely down.
            let heard = self.shard.is_connected() || self.is_alone();
            let early = self.shard.clock().now.since(self.opened) < self.options.election_timeout;
            if let Some(trouble) = self.siblings.as_ref().and_then(Siblings::trouble) {
                return Some(trouble);
            }
            return match (heard, self.refusals.is_empty()) {
                (true, _) => None,
                (false, false) => Some(refused()),
                (false, true) => early.then(|| "no peer has been heard yet".to_owned()),
            };
        }
        if self.record.identity.bootstrapped.is_some() {
            let why = self.shard.space_trouble();
            return Some(why.unwrap_or_else(|| "the WAL is being opened again after a failure".to_owned()));
        }
        if self.record.identity.joined {
            let node = self.options.node;
            let address = self.advertised().filter(|address| !address.is_wildcard());
            let at = address.map_or(String::new(), |address| format!(" --address {address}"));
            let others = if self.refusals.is_empty() { String::new() } else { format!(". {}", refused()) };
            let is_late = self.shard.clock().now.since(self.opened) >= self.options.election_timeout;
            if is_late && self.book.peers().next().is_none() && !self.options.seeds.is_empty() {
                let seeds: Vec<String> = self.options.seeds.iter().map(Address::to_string).collect();
                return Some(format!("no node of a cluster answers at {}", seeds.join(", ")));
            }
            return Some(format!(
                "this node joins a running cluster, and no partition has it as a member yet: give `tidelog member add {node}{at}`, or `tidelog member replace {node}{at}` if it takes the place of a lost node with its id{others}"
            ));
        }
        if !self.refusals.is_empty() {
            return Some(format!("the cluster is not bootstrapped yet; {}", refused()));
        }
        let missing: Vec<String> = (self.options.nodes.iter())
            .filter(|(node, _)| *node != self.options.node && !self.hellos.contains_key(node))
            .map(|(node, _)| node.to_string())
            .collect();
        Some(match missing.is_empty() {
            true => {
                "the cluster is not bootstrapped yet: the initial member with the lowest id bootstraps it"
                    .to_owned()
            }
            false => format!(
                "the cluster is not bootstrapped yet: all nodes in [cluster] nodes must run and be connected at the same time. Not connected: {}",
                missing.join(", ")
            ),
        })
    }

    /// Publishes the serving state to its waiters, if it has changed.
    fn say_serving(&mut self) {
        let waiting = self.waiting();
        if self.view.waiting != waiting {
            self.publish(|view| view.waiting.clone_from(&waiting));
        }
        let now = waiting.map_or(Ok(()), Err);
        if self.serving.as_ref() != Some(&now) {
            self.serving = Some(now.clone());
            self.life_cycle.say_serving(now);
        }
    }

    /// Whether this node is the only initial member of its cluster.
    pub(crate) fn is_alone(&self) -> bool {
        self.options.nodes.len() == 1 && !self.record.identity.joined
    }

    /// The address on which the node listens.
    pub fn address(&self) -> Option<SocketAddr> {
        self.view.address
    }

    /// The directory's identity.
    pub fn identity(&self) -> &Identity {
        &self.record.identity
    }

    /// State of this node and its replicas.
    pub fn status(&self) -> NodeStatus {
        self.shard.status_of(PartitionId(0), u32::MAX)
    }

    /// Shard 0, for checkers and measurements.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    pub(crate) fn shared_marks(&self) -> Arc<BTreeMap<PartitionId, Arc<SharedMarks>>> {
        self.shard.shared_marks()
    }

    /// Begins a clean stop of shard 0: new work is refused, work in flight drains, and the WAL is sealed.
    pub fn stop(&mut self) {
        self.shard.stop();
    }
}
