//! The work that shard 0 does for its whole node.
//!
//! The coordinator knows the node's [`Identity`], bootstraps the cluster together with the other initial members
//! ([`crate::model::bootstrap`]), keeps the address book, and reports whether the node serves. It handles the events of
//! all shards, and publishes a new [`NodeView`] when something changes.

use super::directory_checks;
use super::shard_identity::ShardIdentity;
use crate::mailbox::inbox::Commands;
use crate::mailbox::life_cycle::{LifeCycle, ServingStatus};
use crate::mailbox::shared_view::SharedView;
use crate::model::address_book::AddressBook;
use crate::model::bootstrap::{BootstrapRecord, Hello, Member, wrong_layout};
use crate::model::error::Error;
use crate::model::feature_level;
use crate::model::identity::Identity;
use crate::model::options::Options;
use crate::model::roster::Roster;
use crate::model::space::ShardSpace;
use crate::model::transport::{AddressUpdate, Transport};
use crate::model::view::{NodeView, ShardEvent};
use crate::shard::files::peer_memory;
use crate::shard::{MachineFactory, Shard};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidelog_io::Io;
use tidelog_types::{Address, ClusterId, Monotonic, NodeId, ShardId};

/// Time for which a refusal is reported as the reason for waiting. A refused node reconnects within a few seconds.
const REFUSAL_KEPT: Duration = Duration::from_secs(15);

/// The state that a node has once: its identity, its bootstrap and its address book.
pub(super) struct Coordinator {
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
    serving: Option<ServingStatus>,
    /// `None` if the node has only one shard.
    shared_view: Option<Arc<SharedView>>,
    /// The port of each other shard that listens.
    ports: BTreeMap<ShardId, u16>,
    /// For each other shard whose WAL is not open, the reason.
    troubles: BTreeMap<ShardId, String>,
    /// The part of the disk of each shard that has reported it.
    spaces: BTreeMap<ShardId, ShardSpace>,
}

impl Coordinator {
    /// Opens the data directory, recovers the WAL if the cluster is bootstrapped, and begins to listen.
    pub(super) fn open(
        io: &mut dyn Io,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: Commands,
        machines: MachineFactory,
    ) -> Result<(Coordinator, Shard), Error> {
        let identity = directory_checks::open(io, &options)?;
        let options = options.of_shard(ShardId(0), identity.shard_count);
        let known = peer_memory::load(io, &options)?;
        let book = peer_memory::load_book(io, &options)?;
        let process = io.random();
        let life_cycle = Arc::clone(&inbox.life_cycle);
        let shared_view = inbox.shared_view.clone();
        let others = (1..identity.shard_count).filter(|_| shared_view.is_some());
        let troubles = others.map(|other| (ShardId(other), format!("shard {other} opens its WAL"))).collect();
        let mut shard = Shard::new(io, options.clone(), transport, inbox, machines);
        shard.load_time(io)?;
        let mut node = Coordinator {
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
            shared_view,
            ports: BTreeMap::new(),
            troubles,
            spaces: BTreeMap::new(),
        };
        if node.record.is_alone() && node.record.identity.bootstrapped.is_none() {
            node.bootstrap(io, &mut shard)?;
        } else {
            // The other shards open their WALs at the same time.
            node.publish(&mut shard, |_| {});
            node.record.prepare(io, &mut shard)?;
        }
        let address = shard.listen(io, &node.record.identity, known)?;
        node.publish(&mut shard, |view| view.address = address);
        node.state(io, &mut shard);
        node.opened = io.clock().now;
        Ok((node, shard))
    }

    /// Handles the events of all shards after a turn of shard 0. Returns whether the shard needs another turn at once.
    pub(super) fn end_turn(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        events: &mut Vec<ShardEvent>,
    ) -> Result<bool, Error> {
        let mut told = !events.is_empty();
        for event in events.drain(..) {
            self.handle_shard_event(io, shard, ShardId(0), event)?;
        }
        while let Some((from, event)) = self.shared_view.as_deref().and_then(SharedView::next) {
            told = true;
            if let ShardEvent::Excluded(excluded) = &event {
                shard.exclude(*excluded);
            }
            self.handle_shard_event(io, shard, from, event)?;
        }
        let opens = self.record.reopen(io, shard)?;
        let now = shard.clock().now;
        if !self.refusals.is_empty() {
            self.refusals.retain(|_, (at, _)| now.since(*at) < REFUSAL_KEPT);
        }
        self.publish_serving(shard);
        Ok(told || opens)
    }

    fn handle_shard_event(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        from: ShardId,
        event: ShardEvent,
    ) -> Result<(), Error> {
        match event {
            ShardEvent::Hello { hello, dialled, admitted } => {
                // The other shards connect to a node only when its shards are known.
                let is_new = self.shared_view.is_some() && self.book.host(hello.node).is_none();
                if self.book.hears(&hello) || is_new {
                    self.share_book(io, shard);
                }
                self.heard(io, shard, hello, dialled, admitted)?;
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
                self.record.store(io, shard)?;
                self.publish(shard, |_| {});
            }
            ShardEvent::Raise(level) if level > self.record.identity.feature_level => {
                let before = std::mem::replace(&mut self.record.identity.feature_level, level);
                if let Err(error) = self.record.store(io, shard) {
                    self.record.identity.feature_level = before;
                    tracing::warn!(%error, level, "the feature level is not raised: the file `identity` cannot be written");
                    shard.raise_failed(error.to_string());
                    return Ok(());
                }
                tracing::info!(
                    level,
                    "the feature level is raised: earlier programs are refused from now on"
                );
                self.publish(shard, |view| view.feature_level = level);
                shard.introduce(io, &self.record.identity);
            }
            ShardEvent::Learned(learned) => self.learn(io, shard, learned),
            ShardEvent::Map(map) => {
                let cluster = shard.network.directory_key().and(self.record.identity.bootstrapped.as_ref());
                let changed = self.book.follow(&map)
                    | cluster.is_some_and(|it| self.book.take_roster(Roster::of(&map, it)));
                self.publish(shard, |view| view.map = Some(map));
                if changed {
                    self.share_book(io, shard);
                }
            }
            ShardEvent::Granted(granted) => self.publish(shard, |view| view.granted = granted),
            ShardEvent::Space(space) => self.note_space(shard, from, space),
            ShardEvent::Listens(address) => self.note_listening(io, shard, from, address),
            ShardEvent::Log(Some(why)) => _ = self.troubles.insert(from, why),
            ShardEvent::Log(None) => _ = self.troubles.remove(&from),
            ShardEvent::Excluded(_) | ShardEvent::Raise(_) => {}
        }
        Ok(())
    }

    /// The address at which peers and clients reach this node. `None` before it listens, and without a network.
    fn advertised(&self) -> Option<Address> {
        let (_, own) = self.options.nodes.iter().find(|(node, _)| *node == self.options.node)?;
        let listens = self.view.address?;
        Some(if own.port() == 0 { own.with_port(listens.port()) } else { own.clone() })
    }

    /// Puts this node's own address and site into the address book.
    fn state(&mut self, io: &mut dyn Io, shard: &mut Shard) {
        let Identity { incarnation, joined, .. } = self.record.identity;
        if let Some(address) = self.advertised() {
            self.book.state(
                (incarnation, joined),
                address,
                self.options.site(),
                shard.network.directory_key(),
            );
            self.share_book(io, shard);
        }
    }

    fn learn(&mut self, io: &mut dyn Io, shard: &mut Shard, learned: AddressUpdate) {
        let changed = match learned {
            AddressUpdate::Statement(stated) => self.book.adopt(&stated),
            AddressUpdate::Leads(leads) => {
                leads.iter().filter(|(node, at)| self.book.lead(*node, at)).count() > 0
            }
            AddressUpdate::Held(number) => self.book.raise_statement_above(number),
            AddressUpdate::Roster(roster) => {
                self.view.map.as_ref().is_none_or(|map| map.version() < roster.version)
                    && self.book.take_roster(roster)
            }
        };
        if changed {
            self.share_book(io, shard);
        }
    }

    /// Publishes the current address book to the shards, the peers and the file `addresses`.
    fn share_book(&mut self, io: &mut dyn Io, shard: &mut Shard) {
        let book = Arc::new(self.book.clone());
        self.publish(shard, |view| view.book = book);
        shard.introduce(io, &self.record.identity);
        shard.apply_addresses(io);
        let file = self.book.encode();
        // A node without peers and without a roster does not need the file.
        let is_needed = self.record.identity.bootstrapped.is_some()
            && (self.book.peers().next().is_some() || shard.network.directory_key().is_some());
        if is_needed && file != self.stored_book {
            self.stored_book.clone_from(&file);
            shard.network.store_book(io, file);
        }
    }

    /// Records a shard's part of the disk.
    fn note_space(&mut self, shard: &mut Shard, from: ShardId, space: ShardSpace) {
        self.spaces.insert(from, space);
        let usage = space.usage(self.spaces.values(), self.view.disk.is_some_and(|disk| disk.is_full));
        let is_known = usage.is_full || self.spaces.len() == self.view.shards as usize;
        if is_known && self.view.disk.is_none_or(|before| usage.differs_from(&before)) {
            self.publish(shard, |view| view.disk = Some(usage));
        }
    }

    /// Records the address of a shard other than 0, and publishes all ports once the last shard listens.
    fn note_listening(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        from: ShardId,
        address: Option<SocketAddr>,
    ) {
        self.ports.extend(address.map(|address| (from, address.port())));
        if self.ports.len() + 1 == self.view.shards as usize
            && let (Some(own), Some(stated)) = (self.view.address, self.advertised())
        {
            // A port mapping shifts the ports of all shards by the same offset.
            let moved = |port: u16| port.wrapping_sub(own.port()).wrapping_add(stated.port());
            let ports = std::iter::once(own.port()).chain(self.ports.values().copied()).map(moved).collect();
            self.publish(shard, |view| view.ports = ports);
            shard.introduce(io, &self.record.identity);
        }
    }

    fn publish(&mut self, shard: &mut Shard, change: impl FnOnce(&mut NodeView)) {
        let mut view = NodeView::clone(&self.view);
        change(&mut view);
        if self.shared_view.is_some() {
            view.identity = Some(self.record.identity.clone());
        }
        self.view = Arc::new(view);
        shard.apply_view(Arc::clone(&self.view));
        self.shared_view.iter().for_each(|shared_view| shared_view.post(&self.view));
    }

    // --- bootstrap: see `model::bootstrap` -----------------------------------------------------------------

    /// Handles a peer's hello, before or after the bootstrap. Only hellos from the configured addresses can bootstrap
    /// the cluster or supply its member list, because anyone can connect to this node and claim the id of an initial
    /// member.
    fn heard(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        hello: Hello,
        dialled: bool,
        admitted: bool,
    ) -> Result<(), Error> {
        let first = self.options.nodes.first().map(|(n, _)| *n) == Some(self.options.node);
        if self.record.identity.bootstrapped.is_some() || !dialled && (first || hello.bootstrapped.is_some())
        {
            return Ok(());
        }
        if let Some(bootstrapped) = &hello.bootstrapped {
            let own = Member { node: self.options.node, incarnation: self.record.identity.incarnation };
            if bootstrapped.members.contains(&own) || self.record.identity.joined && admitted {
                let (bootstrapped, level) = (bootstrapped.clone(), hello.feature_level_used);
                return self.become_bootstrapped(io, shard, bootstrapped, level);
            }
            return Ok(());
        }
        if self.record.identity.joined {
            return Ok(()); // a joining node takes no part in a bootstrap
        }
        self.hellos.insert(hello.node, hello);
        let initial_members = self.options.nodes.iter().map(|(n, _)| *n);
        // A hello names the host only once its node listens.
        let has_stated = |node| self.hellos.get(&node).is_some_and(|hello| hello.statement.is_some());
        if first
            && initial_members.filter(|n| *n != self.options.node).all(has_stated)
            && self.wrong_layout().is_none()
        {
            return self.bootstrap(io, shard);
        }
        Ok(())
    }

    fn wrong_layout(&self) -> Option<String> {
        wrong_layout(self.record.identity.shard_count, self.hellos.values())
    }

    /// Bootstraps the cluster. This node has the lowest id, and every other initial member has sent a hello without a
    /// cluster.
    fn bootstrap(&mut self, io: &mut dyn Io, shard: &mut Shard) -> Result<(), Error> {
        let mut members: Vec<Member> =
            self.hellos.values().map(|h| Member { node: h.node, incarnation: h.incarnation }).collect();
        members.push(Member { node: self.options.node, incarnation: self.record.identity.incarnation });
        members.sort();
        let cluster = ClusterId(io.random().max(1));
        let level = feature_level::of_initial_members(self.options.feature_level, self.hellos.values());
        self.become_bootstrapped(io, shard, BootstrapRecord { cluster, members }, level)
    }

    fn become_bootstrapped(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        bootstrapped: BootstrapRecord,
        level: u32,
    ) -> Result<(), Error> {
        let what = if self.record.identity.joined {
            "the cluster has admitted this node"
        } else {
            "cluster bootstrapped"
        };
        tracing::info!(cluster = %format!("{:?} ({:08x})", self.record.identity.cluster_name, bootstrapped.cluster.tag()), initial_members = ?bootstrapped.members.iter().map(|m| m.node.get()).collect::<Vec<_>>(), "{what}");
        self.record.identity.bootstrapped = Some(bootstrapped.clone());
        self.record.identity.feature_level = level.max(feature_level::FIRST);
        self.record.store(io, shard)?;
        self.hellos.clear();
        self.publish(shard, |view| {
            view.bootstrapped = Some(bootstrapped.clone());
            view.feature_level = level.max(feature_level::FIRST);
        });
        self.record.open_wal(io, shard)?;
        self.share_book(io, shard);
        Ok(())
    }

    // --- status ------------------------------------------------------------------------------------------

    /// Why the node does not serve its log, or takes no part in its cluster.
    fn waiting(&self, shard: &Shard) -> Option<String> {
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
        if shard.is_bootstrapped() {
            // One connected peer is enough, whatever the others' refusals are. The node also serves its log if its
            // peers are merely down.
            let heard = shard.network.is_connected() || self.record.is_alone();
            let early = || shard.clock().now.since(self.opened) < self.options.replication.election_timeout;
            if let Some((_, trouble)) = self.troubles.first_key_value() {
                return Some(trouble.clone());
            }
            return match (heard, self.refusals.is_empty()) {
                (true, _) => None,
                (false, false) => Some(refused()),
                (false, true) => early().then(|| "no peer has been heard yet".to_owned()),
            };
        }
        if self.record.identity.bootstrapped.is_some() {
            let why = shard.status().describe_space_shortage();
            return Some(why.unwrap_or_else(|| "the WAL is being opened again after a failure".to_owned()));
        }
        if self.record.identity.joined {
            let node = self.options.node;
            let address = self.advertised().filter(|address| !address.is_wildcard());
            let at = address.map_or(String::new(), |address| format!(" --address {address}"));
            let others = if self.refusals.is_empty() { String::new() } else { format!(". {}", refused()) };
            let is_late = shard.clock().now.since(self.opened) >= self.options.replication.election_timeout;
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
        if let Some(why) = self.wrong_layout() {
            return Some(format!("the cluster is not bootstrapped: {why}"));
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
    fn publish_serving(&mut self, shard: &mut Shard) {
        let waiting = self.waiting(shard);
        if self.view.waiting != waiting {
            self.publish(shard, |view| view.waiting.clone_from(&waiting));
        }
        let now = waiting.map_or(Ok(()), Err);
        if self.serving.as_ref() != Some(&now) {
            self.serving = Some(now.clone());
            self.life_cycle.publish_serving(now);
        }
    }

    /// The address on which shard 0 listens.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.view.address
    }

    pub(super) fn record(&self) -> &ShardIdentity {
        &self.record
    }

    /// Whether events of the other shards wait.
    #[inline]
    pub(super) fn has_news(&self) -> bool {
        self.shared_view.as_ref().is_some_and(|shared_view| shared_view.has_shard_events())
    }
}
