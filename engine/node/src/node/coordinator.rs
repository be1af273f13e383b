//! The work that shard 0 does on behalf of the entire node.
//!
//! The coordinator holds the node's [`Identity`], bootstraps the cluster together with the other initial members
//! ([`crate::model::bootstrap`]), maintains the address book, and reports whether the node is serving. It handles the
//! events of all shards, and publishes a new [`NodeView`] when something changes.

use super::directory_checks;
use super::peer_rejections::PeerRejections;
use super::shard_identity::ShardIdentity;
use crate::mailbox::inbox_receiver::InboxReceiver;
use crate::mailbox::lifecycle::{Lifecycle, ServingStatus};
use crate::mailbox::shared_view::SharedView;
use crate::model::address_book::AddressBook;
use crate::model::bootstrap::{BootstrapRecord, Hello, Member, layout_error};
use crate::model::error::Error;
use crate::model::feature_level;
use crate::model::identity::Identity;
use crate::model::options::Options;
use crate::model::peer_allowlist::PeerAllowlist;
use crate::model::space::ShardSpace;
use crate::model::transport::{AddressUpdate, Transport};
use crate::model::view::{NodeView, ShardEvent};
use crate::shard::{MachineFactory, Shard};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use tidelog_io::Io;
use tidelog_types::{Address, ClusterId, Monotonic, NodeId, ShardId};

/// The node-wide state: the node's identity, its bootstrap progress and its address book.
pub(super) struct Coordinator {
    options: Options,
    /// The identity of the data directory, with the epoch history of shard 0's WAL.
    shard_identity: ShardIdentity,
    /// Hellos received before the bootstrap.
    hellos: BTreeMap<NodeId, Hello>,
    rejections: PeerRejections,
    /// The nodes of the cluster. The view has a copy.
    addresses: AddressBook,
    /// The content of the file `addresses`, as last read or submitted for writing.
    stored_addresses: Vec<u8>,
    view: Arc<NodeView>,
    /// The time at which the node started listening.
    listening_since: Monotonic,
    lifecycle: Arc<Lifecycle>,
    /// The serving state that was last published.
    serving: Option<ServingStatus>,
    /// `None` if the node has only one shard.
    shared_view: Option<Arc<SharedView>>,
    /// The port of each other shard that is listening.
    ports: BTreeMap<ShardId, u16>,
    /// For each other shard whose WAL is not open, the reason.
    closed_wal_reasons: BTreeMap<ShardId, String>,
    /// The disk usage of each shard that has reported it.
    shard_usage: BTreeMap<ShardId, ShardSpace>,
}

impl Coordinator {
    /// Opens the data directory, recovers the WAL if the cluster is bootstrapped, and starts listening.
    pub(super) fn open(
        io: &mut dyn Io,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: InboxReceiver,
        machines: MachineFactory,
    ) -> Result<(Coordinator, Shard), Error> {
        let identity = directory_checks::open(io, &options)?;
        let options = options.for_shard(ShardId(0), identity.shard_count);
        let lifecycle = Arc::clone(&inbox.lifecycle);
        let shared_view = inbox.shared_view.clone();
        let other_shards = (1..identity.shard_count).filter(|_| shared_view.is_some());
        let closed_wal_reasons = other_shards
            .map(|shard_number| (ShardId(shard_number), format!("shard {shard_number} is opening its WAL")))
            .collect();
        let mut shard = Shard::new(io, options.clone(), transport, inbox, machines);
        let peer_epochs = shard.load_peer_epochs(io)?;
        let addresses = shard.load_address_book(io)?;
        let process_nonce = io.random();
        shard.load_saved_time(io)?;
        let mut coordinator = Coordinator {
            shard_identity: ShardIdentity::new(identity.clone(), &options),
            options,
            hellos: BTreeMap::new(),
            rejections: PeerRejections::default(),
            view: Arc::new(NodeView {
                bootstrapped: identity.bootstrapped.clone(),
                shards: identity.shard_count,
                feature_level: identity.feature_level,
                process_nonce,
                addresses: Arc::new(addresses.clone()),
                ..NodeView::default()
            }),
            stored_addresses: addresses.encode(),
            addresses,
            listening_since: io.clock().now,
            lifecycle,
            serving: None,
            shared_view,
            ports: BTreeMap::new(),
            closed_wal_reasons,
            shard_usage: BTreeMap::new(),
        };
        if coordinator.shard_identity.is_sole_initial_member()
            && coordinator.shard_identity.identity.bootstrapped.is_none()
        {
            coordinator.bootstrap(io, &mut shard)?;
        } else {
            // Publish the view first, so that the other shards open their WALs concurrently.
            coordinator.publish(&mut shard, |_| {});
            coordinator.shard_identity.open_wal_if_bootstrapped(io, &mut shard)?;
        }
        let address = shard.listen(io, &coordinator.shard_identity.identity, peer_epochs)?;
        coordinator.publish(&mut shard, |view| view.address = address);
        coordinator.register_local_node(io, &mut shard);
        coordinator.listening_since = io.clock().now;
        Ok((coordinator, shard))
    }

    /// Handles the events of all shards after a tick of shard 0. Returns whether the shard needs another tick
    /// immediately.
    pub(super) fn after_tick(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        events: &mut Vec<ShardEvent>,
    ) -> Result<bool, Error> {
        let mut had_events = !events.is_empty();
        for event in events.drain(..) {
            self.handle_shard_event(io, shard, ShardId(0), event)?;
        }
        while let Some((from, event)) = self.shared_view.as_deref().and_then(SharedView::next_event) {
            had_events = true;
            if let ShardEvent::Excluded(reason) = &event {
                shard.exclude(*reason);
            }
            self.handle_shard_event(io, shard, from, event)?;
        }
        let has_changed_shard = self.shard_identity.maintain(io, shard)?;
        let now = shard.clock().now;
        if !self.rejections.is_empty() {
            self.rejections.expire(now);
        }
        self.publish_serving(shard);
        Ok(had_events || has_changed_shard)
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
                // The other shards connect to a node only once its shards are known.
                let had_unknown_shards =
                    self.shared_view.is_some() && self.addresses.shards(hello.node).is_none();
                if self.addresses.record_shards(hello.node, hello.shards()) || had_unknown_shards {
                    self.publish_addresses(io, shard);
                }
                self.on_hello(io, shard, hello, dialled, admitted)?;
            }
            ShardEvent::Up(node) => self.rejections.remove(node),
            ShardEvent::Down(node) => _ = self.hellos.remove(&node),
            ShardEvent::Rejected(node, reason) => self.rejections.record(io.clock().now, node, reason),
            ShardEvent::Excluded(excluded) if self.shard_identity.identity.excluded.is_none() => {
                tracing::error!(
                    "{excluded}. The node no longer votes or acknowledges records, even after a restart. {}",
                    excluded.advice()
                );
                self.shard_identity.identity.excluded = Some(excluded);
                self.shard_identity.store(io, shard)?;
                self.publish(shard, |_| {});
            }
            ShardEvent::RaiseFeatureLevel(level) if level > self.shard_identity.identity.feature_level => {
                let previous_level =
                    std::mem::replace(&mut self.shard_identity.identity.feature_level, level);
                if let Err(error) = self.shard_identity.store(io, shard) {
                    self.shard_identity.identity.feature_level = previous_level;
                    tracing::warn!(%error, level, "cannot raise the feature level, because the `identity` file cannot be written");
                    shard.on_feature_level_raise_failed(error.to_string());
                    return Ok(());
                }
                tracing::info!(
                    level,
                    "raised the feature level; nodes that run older versions are rejected from now on"
                );
                self.publish(shard, |view| view.feature_level = level);
                shard.send_hello(io, &self.shard_identity.identity);
            }
            ShardEvent::AddressUpdate(update) => self.apply_address_update(io, shard, update),
            ShardEvent::Map(map) => {
                // The peer allowlist is needed only with TLS, which is when the directory has a key.
                let cluster =
                    shard.network().directory_key().and(self.shard_identity.identity.bootstrapped.as_ref());
                let addresses_changed = self.addresses.update_from_map(&map)
                    | cluster.is_some_and(|cluster| {
                        let members = cluster.members.iter().map(|member| (member.node, member.incarnation));
                        self.addresses.update_allowlist(PeerAllowlist::from_map(&map, members))
                    });
                self.publish(shard, |view| view.map = Some(map));
                if addresses_changed {
                    self.publish_addresses(io, shard);
                }
            }
            ShardEvent::TokensGranted(tokens) => self.publish(shard, |view| view.granted_tokens = tokens),
            ShardEvent::Space(space) => self.on_shard_usage(shard, from, space),
            ShardEvent::Listening(address) => self.on_shard_listening(io, shard, from, address),
            ShardEvent::WalStatus(Some(reason)) => _ = self.closed_wal_reasons.insert(from, reason),
            ShardEvent::WalStatus(None) => _ = self.closed_wal_reasons.remove(&from),
            ShardEvent::Excluded(_) | ShardEvent::RaiseFeatureLevel(_) => {}
        }
        Ok(())
    }

    /// The address at which peers and clients reach this node. `None` before it is listening, or if it has no network.
    fn advertised_address(&self) -> Option<Address> {
        let (_, configured_address) =
            self.options.nodes.iter().find(|(node, _)| *node == self.options.node)?;
        let listen_address = self.view.address?;
        Some(if configured_address.port() == 0 {
            configured_address.with_port(listen_address.port())
        } else {
            configured_address.clone()
        })
    }

    /// Puts this node's own address and topology into the address book.
    fn register_local_node(&mut self, io: &mut dyn Io, shard: &mut Shard) {
        let Identity { incarnation, joined, .. } = self.shard_identity.identity;
        if let Some(address) = self.advertised_address() {
            self.addresses.set_local_registration(
                (incarnation, joined),
                address,
                self.options.topology(),
                shard.network().directory_key(),
            );
            self.publish_addresses(io, shard);
        }
    }

    fn apply_address_update(&mut self, io: &mut dyn Io, shard: &mut Shard, update: AddressUpdate) {
        let addresses_changed = match update {
            AddressUpdate::Registration(registration) => self.addresses.accept_registration(&registration),
            AddressUpdate::Hints(hints) => {
                hints.iter().filter(|(node, address)| self.addresses.add_hint(*node, address)).count() > 0
            }
            AddressUpdate::KnownVersion(version) => self.addresses.raise_local_version_above(version),
            AddressUpdate::PeerAllowlist(allowlist) => {
                self.view.map.as_ref().is_none_or(|map| map.version() < allowlist.version)
                    && self.addresses.update_allowlist(allowlist)
            }
        };
        if addresses_changed {
            self.publish_addresses(io, shard);
        }
    }

    /// Publishes the current address book to the shards, the peers and the file `addresses`.
    fn publish_addresses(&mut self, io: &mut dyn Io, shard: &mut Shard) {
        let addresses = Arc::new(self.addresses.clone());
        self.publish(shard, |view| view.addresses = addresses);
        shard.send_hello(io, &self.shard_identity.identity);
        shard.apply_addresses(io);
        let file = self.addresses.encode();
        // A node without peers and without a peer allowlist (no TLS) does not need the file.
        let needs_file = self.shard_identity.identity.bootstrapped.is_some()
            && (self.addresses.peers().next().is_some() || shard.network().directory_key().is_some());
        if needs_file && file != self.stored_addresses {
            self.stored_addresses.clone_from(&file);
            shard.store_address_book(io, file);
        }
    }

    /// Records a shard's disk usage, and publishes the node's total if it has changed enough.
    fn on_shard_usage(&mut self, shard: &mut Shard, from: ShardId, space: ShardSpace) {
        self.shard_usage.insert(from, space);
        let usage = space.usage(self.shard_usage.values(), self.view.disk.is_some_and(|disk| disk.is_full));
        let is_usage_known = usage.is_full || self.shard_usage.len() == self.view.shards as usize;
        if is_usage_known && self.view.disk.is_none_or(|previous| usage.should_report(&previous)) {
            self.publish(shard, |view| view.disk = Some(usage));
        }
    }

    /// Records the address of a shard other than 0, and publishes all ports once the last shard is listening.
    fn on_shard_listening(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        from: ShardId,
        address: Option<SocketAddr>,
    ) {
        self.ports.extend(address.map(|address| (from, address.port())));
        if self.ports.len() + 1 == self.view.shards as usize
            && let (Some(listen_address), Some(advertised)) = (self.view.address, self.advertised_address())
        {
            // A port mapping shifts the ports of all shards by the same offset.
            let map_port =
                |port: u16| port.wrapping_sub(listen_address.port()).wrapping_add(advertised.port());
            let ports = std::iter::once(listen_address.port())
                .chain(self.ports.values().copied())
                .map(map_port)
                .collect();
            self.publish(shard, |view| view.ports = ports);
            shard.send_hello(io, &self.shard_identity.identity);
        }
    }

    /// Replaces the view with a copy to which `change` was applied, and passes the new view to all shards.
    fn publish(&mut self, shard: &mut Shard, change: impl FnOnce(&mut NodeView)) {
        let mut view = NodeView::clone(&self.view);
        change(&mut view);
        if self.shared_view.is_some() {
            view.identity = Some(self.shard_identity.identity.clone());
        }
        self.view = Arc::new(view);
        shard.apply_view(Arc::clone(&self.view));
        self.shared_view.iter().for_each(|shared_view| shared_view.publish(&self.view));
    }

    // --- Bootstrap: see `model::bootstrap` ---------------------------------------------------------------

    /// Handles a peer's hello, before or after the bootstrap. Only hellos from the configured addresses can bootstrap
    /// the cluster or supply its member list, because anyone can connect to this node and claim the id of an initial
    /// member. See [`ShardEvent::Hello`] for `dialled` and `admitted`.
    fn on_hello(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        hello: Hello,
        dialled: bool,
        admitted: bool,
    ) -> Result<(), Error> {
        let has_lowest_id = self.options.nodes.first().map(|(node, _)| *node) == Some(self.options.node);
        if self.shard_identity.identity.bootstrapped.is_some()
            || !dialled && (has_lowest_id || hello.bootstrapped.is_some())
        {
            return Ok(());
        }
        if let Some(bootstrapped) = &hello.bootstrapped {
            let local_member =
                Member { node: self.options.node, incarnation: self.shard_identity.identity.incarnation };
            if bootstrapped.members.contains(&local_member) || self.shard_identity.identity.joined && admitted
            {
                let bootstrapped = bootstrapped.clone();
                let level = hello.feature_level_used;
                return self.become_bootstrapped(io, shard, bootstrapped, level);
            }
            return Ok(());
        }
        if self.shard_identity.identity.joined {
            return Ok(()); // A joining node takes no part in a bootstrap.
        }
        self.hellos.insert(hello.node, hello);
        let initial_members = self.options.nodes.iter().map(|(node, _)| *node);
        // A hello includes the registration, which names the node's host, only once the node is listening.
        let has_registered = |node| self.hellos.get(&node).is_some_and(|hello| hello.registration.is_some());
        if has_lowest_id
            && initial_members.filter(|node| *node != self.options.node).all(has_registered)
            && self.layout_error().is_none()
        {
            return self.bootstrap(io, shard);
        }
        Ok(())
    }

    /// The reason why the hosts or shard counts of the initial members, as their hellos describe them, do not allow a
    /// bootstrap.
    fn layout_error(&self) -> Option<String> {
        layout_error(self.shard_identity.identity.shard_count, self.hellos.values())
    }

    /// Bootstraps the cluster. This node must have the lowest id, and every other initial member must have sent a hello
    /// that says it is not bootstrapped.
    fn bootstrap(&mut self, io: &mut dyn Io, shard: &mut Shard) -> Result<(), Error> {
        let mut members: Vec<Member> = self
            .hellos
            .values()
            .map(|hello| Member { node: hello.node, incarnation: hello.incarnation })
            .collect();
        members
            .push(Member { node: self.options.node, incarnation: self.shard_identity.identity.incarnation });
        members.sort();
        let cluster = ClusterId(io.random().max(1));
        let level = feature_level::common_level(self.options.feature_level, self.hellos.values());
        self.become_bootstrapped(io, shard, BootstrapRecord { cluster, members }, level)
    }

    fn become_bootstrapped(
        &mut self,
        io: &mut dyn Io,
        shard: &mut Shard,
        bootstrapped: BootstrapRecord,
        level: u32,
    ) -> Result<(), Error> {
        let message = if self.shard_identity.identity.joined {
            "the cluster has admitted this node"
        } else {
            "cluster bootstrapped"
        };
        tracing::info!(cluster = %format!("{:?} ({:08x})", self.shard_identity.identity.cluster_name, bootstrapped.cluster.tag()), initial_members = ?bootstrapped.members.iter().map(|member| member.node.get()).collect::<Vec<_>>(), "{message}");
        self.shard_identity.identity.bootstrapped = Some(bootstrapped.clone());
        self.shard_identity.identity.feature_level = level.max(feature_level::INITIAL_LEVEL);
        self.shard_identity.store(io, shard)?;
        self.hellos.clear();
        self.publish(shard, |view| {
            view.bootstrapped = Some(bootstrapped.clone());
            view.feature_level = level.max(feature_level::INITIAL_LEVEL);
        });
        self.shard_identity.open_wal(io, shard)?;
        self.publish_addresses(io, shard);
        Ok(())
    }

    // --- Status ------------------------------------------------------------------------------------------

    /// The reason why the node is not serving its log or takes no part in its cluster.
    fn not_serving_reason(&self, shard: &Shard) -> Option<String> {
        if let Some(excluded) = &self.shard_identity.identity.excluded {
            return Some(format!(
                "{excluded}. The node no longer votes or acknowledges records. {}",
                excluded.advice()
            ));
        }
        if shard.is_bootstrapped() {
            // One connected peer is enough, even if the others have rejected this node. The node also serves its log if
            // its peers are merely down.
            let is_connected = shard.network().is_connected() || self.shard_identity.is_sole_initial_member();
            let just_started =
                || shard.clock().now.since(self.listening_since) < self.options.replication.election_timeout;
            if let Some((_, wal_reason)) = self.closed_wal_reasons.first_key_value() {
                return Some(wal_reason.clone());
            }
            return match (is_connected, self.rejections.is_empty()) {
                (true, _) => None,
                (false, false) => Some(self.rejections.summary()),
                (false, true) => just_started().then(|| "no peer has connected yet".to_owned()),
            };
        }
        if self.shard_identity.identity.bootstrapped.is_some() {
            let reason = shard.status().describe_space_shortage();
            return Some(reason.unwrap_or_else(|| "the WAL is being reopened after a failure".to_owned()));
        }
        if self.shard_identity.identity.joined {
            let node = self.options.node;
            let address = self.advertised_address().filter(|address| !address.is_wildcard());
            let address_flag = address.map_or(String::new(), |address| format!(" --address {address}"));
            let rejections_suffix = if self.rejections.is_empty() {
                String::new()
            } else {
                format!(". {}", self.rejections.summary())
            };
            let has_waited_for_seeds =
                shard.clock().now.since(self.listening_since) >= self.options.replication.election_timeout;
            if has_waited_for_seeds
                && self.addresses.peers().next().is_none()
                && !self.options.seeds.is_empty()
            {
                let seeds: Vec<String> = self.options.seeds.iter().map(Address::to_string).collect();
                return Some(format!("no cluster node responds at {}", seeds.join(", ")));
            }
            return Some(format!(
                "this node is waiting to be added to the cluster: run `tidelog node add {node}{address_flag}`, or \
                 `tidelog node replace {node}{address_flag}` if it replaces a lost node with the same \
                 id{rejections_suffix}"
            ));
        }
        if !self.rejections.is_empty() {
            return Some(format!("this node is not bootstrapped yet; {}", self.rejections.summary()));
        }
        if let Some(reason) = self.layout_error() {
            return Some(format!("the cluster is not bootstrapped: {reason}"));
        }
        let missing_nodes: Vec<String> = (self.options.nodes.iter())
            .filter(|(node, _)| *node != self.options.node && !self.hellos.contains_key(node))
            .map(|(node, _)| node.to_string())
            .collect();
        Some(match missing_nodes.is_empty() {
            true => {
                "the cluster is not bootstrapped yet: waiting for the initial member with the lowest id to bootstrap \
                 it"
                    .to_owned()
            }
            false => format!(
                "the cluster is not bootstrapped yet: all nodes in [cluster] nodes must be running and connected at \
                 the same time. Not connected: {}",
                missing_nodes.join(", ")
            ),
        })
    }

    /// Publishes the serving state to its waiters, if it has changed.
    fn publish_serving(&mut self, shard: &mut Shard) {
        let reason = self.not_serving_reason(shard);
        if self.view.not_serving_reason != reason {
            self.publish(shard, |view| view.not_serving_reason.clone_from(&reason));
        }
        let status = reason.map_or(Ok(()), Err);
        if self.serving.as_ref() != Some(&status) {
            self.serving = Some(status.clone());
            self.lifecycle.publish_serving(status);
        }
    }

    /// The address on which shard 0 is listening.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.view.address
    }

    pub(super) fn shard_identity(&self) -> &ShardIdentity {
        &self.shard_identity
    }

    /// Whether events from the other shards are pending.
    #[inline]
    pub(super) fn has_pending_events(&self) -> bool {
        self.shared_view.as_ref().is_some_and(|shared_view| shared_view.has_shard_events())
    }
}
