//! Searches: probe connections that only ask which node listens at an address. Both ends send an introduction, a
//! reduced hello that gives a stranger nothing with which to impersonate a node.

use super::{NetTransport, Role};
use crate::peers::Channel;
use crate::wire::PeerHello;
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog::internal::formation::{Hello, judge_newcomer};
use tidelog::internal::transport::{Event, Introduced, Learned, NotFound};
use tidelog_connection::{Key, NetOp, token};
use tidelog_io::{Io, IoError, Op, Output};
use tidelog_types::{Address, Monotonic, NodeId, ShardId};

/// Most connects in flight that look for nodes to admit.
const ADMISSIONS_MAX: usize = 16;
/// Most connects in flight of any other search.
const CONNECTS_MAX: usize = 2;
/// The interval between dial-backs of a node, and between probes of a seed while no peer is connected.
const AGAIN: Duration = Duration::from_secs(1);
/// The interval between probes of a seed while only some peers are missing. Those may be gone permanently.
const AGAIN_CONNECTED: Duration = Duration::from_secs(10);

/// The purpose of a search.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Search {
    /// An operator wants to admit the node. `stated` is set if the address is the one that the node advertises, rather
    /// than the one that the operator gave.
    Admission { node: NodeId, stated: bool },
    /// A connected node advertises a new address, which must be verified.
    DialBack(NodeId),
    /// The seed at this index in the options may name other nodes.
    Seed(usize),
}

/// The searches that are under way, and the times of the next ones.
#[derive(Debug, Default)]
pub(super) struct Searches {
    /// The searches that are connecting, by attempt number.
    connecting: BTreeMap<u64, (Search, Address)>,
    not_before: BTreeMap<Search, Monotonic>,
}

impl Searches {
    /// Removes and returns the search that a completed connect belongs to.
    pub(super) fn connected(&mut self, attempt: u64) -> Option<(Search, Address)> {
        self.connecting.remove(&attempt)
    }

    fn count(&self, counts: impl Fn(&Search) -> bool) -> usize {
        self.connecting.values().filter(|(search, _)| counts(search)).count()
    }

    /// Whether a periodic search is due now. If so, schedules the next one after `again`.
    fn is_due(&mut self, search: Search, now: Monotonic, again: Duration) -> bool {
        self.not_before.retain(|_, at| *at > now);
        let is_due = !self.not_before.contains_key(&search) && self.count(|of| *of == search) < CONNECTS_MAX;
        if is_due {
            self.not_before.insert(search, now.after(again));
        }
        is_due
    }
}

impl NetTransport {
    fn search(&mut self, io: &mut dyn Io, search: Search, address: Address) {
        self.attempts += 1;
        self.searches.connecting.insert(self.attempts, (search, address.clone()));
        io.submit(token(NetOp::Connect, Key(self.attempts)), Op::Connect { address });
    }

    /// Looks for a node that is to be admitted.
    pub(super) fn seek_at(&mut self, io: &mut dyn Io, node: NodeId, address: Address, stated: bool) {
        if self.searches.count(|search| matches!(search, Search::Admission { .. })) >= ADMISSIONS_MAX {
            let found = Err(NotFound { again: true, why: "too many nodes are being looked for".into() });
            return self.pending.push(Event::Sought { node, found });
        }
        self.search(io, Search::Admission { node, stated }, address);
    }

    /// Asks the seeds for the other nodes, as long as any peer is not connected.
    pub(super) fn ask_seeds(&mut self, io: &mut dyn Io) {
        if self.options.seeds.is_empty() || self.hello.as_ref().is_none_or(|own| own.shard != 0 || own.barred)
        {
            return;
        }
        let up = self.book.peers().filter(|node| self.channel_of(*node).is_some()).count();
        if up > 0 && up == self.book.peers().count() {
            return;
        }
        let again = if up > 0 { AGAIN_CONNECTED } else { AGAIN };
        for (place, seed) in self.options.seeds.clone().into_iter().enumerate() {
            if self.searches.is_due(Search::Seed(place), io.clock().now, again) {
                self.search(io, Search::Seed(place), seed);
            }
        }
    }

    /// The established channel between the first shards of this node and of another one.
    fn channel_of(&self, node: NodeId) -> Option<&Channel> {
        let key = self.peers.get(&(node, ShardId(0)))?.channel?;
        match (&self.conns.get(key)?.role, self.hello.as_ref()?.shard) {
            (Role::Peer(channel), 0) if channel.established => Some(channel),
            _ => None,
        }
    }

    /// Compares the hello on a node's channel with the address book. Only that hello counts, so a second process under
    /// the node's id changes nothing while the channel is up.
    pub(super) fn check_statement(&mut self, io: &mut dyn Io, node: NodeId, events: &mut Vec<Event>) {
        let Some(channel) = self.channel_of(node) else { return };
        let own = self.hello.as_ref().and_then(|own| own.statement.as_ref());
        if own.is_some_and(|own| own.number < channel.holds) {
            events.push(Event::Learned(Learned::Held(channel.holds)));
        }
        let Some(hello) = &channel.hello else { return };
        if hello.statement.as_ref() == self.book.statement(node, hello.incarnation) {
            return;
        }
        let Some(stated) = hello.stated().filter(|stated| self.book.news(stated).is_some()) else { return };
        let address = &stated.statement.address;
        if channel.address.as_ref() == Some(address) || self.book.get(&node) == Some(address) {
            events.push(Event::Learned(Learned::Statement(stated)));
        } else if self.searches.is_due(Search::DialBack(node), io.clock().now, AGAIN) {
            self.search(io, Search::DialBack(node), stated.statement.address);
        }
    }

    /// Reports the addresses in `named` that are new to this node.
    pub(super) fn note_leads(&self, mut named: Vec<(NodeId, Address)>, events: &mut Vec<Event>) {
        named.retain(|(node, address)| self.book.is_lead(*node, address));
        if !named.is_empty() {
            events.push(Event::Learned(Learned::Leads(named)));
        }
    }

    /// Handles the result of a search's connect.
    pub(super) fn reached(
        &mut self,
        io: &mut dyn Io,
        attempt: u64,
        (search, address): (Search, Address),
        result: Result<Output, IoError>,
        events: &mut Vec<Event>,
    ) {
        match result {
            Ok(Output::Connected { conn, peer: remote }) => {
                let mut channel = self.channel(attempt);
                (channel.search, channel.address) = (Some(search), Some(address));
                self.introduction(attempt, false)
                    .into_iter()
                    .for_each(|hello| hello.put(channel.lanes.control()));
                let key = self.insert(io, conn, remote, Role::Peer(channel));
                self.mark(key);
            }
            Ok(_) => {}
            Err(error) => self.not_found(search, &address, &format!("nobody answers there: {error}"), events),
        }
    }

    /// Builds this node's introduction, for a probe or for the answer to one. An answer also lists the known nodes,
    /// which every client is told anyway.
    fn introduction(&self, attempt: u64, answers: bool) -> Option<PeerHello> {
        let own = self.hello.as_ref()?;
        let names = answers && own.formed.is_some();
        let known = self.book.iter().filter(|_| names).map(|(node, at)| (node, at.clone())).collect();
        let (hello, to_shard) = (own.introduction(), own.shard);
        Some(PeerHello { hello, attempt, to_shard, introduces: true, known, ..PeerHello::default() })
    }

    /// Answers a probe with this node's introduction, and ends the connection.
    pub(super) fn answer_search(&mut self, io: &mut dyn Io, key: Key, events: &mut Vec<Event>) {
        let mut answer = Vec::new();
        self.introduction(0, true).into_iter().for_each(|hello| hello.put(&mut answer));
        self.leave(io, key, answer, events);
    }

    /// Ends the connection of a search. `answer` is the introduction, or the reason why none came.
    pub(super) fn end_search(
        &mut self,
        io: &mut dyn Io,
        key: Key,
        answer: Result<PeerHello, String>,
        events: &mut Vec<Event>,
    ) {
        let Some(Role::Peer(channel)) = self.conns.get_mut(key).map(|conn| &mut conn.role) else { return };
        let Some((search, address)) = channel.search.take().zip(channel.address.take()) else { return };
        self.close(io, key, events);
        let PeerHello { hello, mut known, .. } = match answer {
            Ok(answer) => answer,
            Err(why) => return self.not_found(search, &address, &why, events),
        };
        match search {
            Search::Admission { node, stated } => self.found(io, (node, stated), &address, &hello, events),
            Search::DialBack(node) => {
                let Some(theirs) = self.channel_of(node).and_then(|channel| channel.hello.as_ref()) else {
                    return;
                };
                let is_same = (hello.node, hello.shard, &hello.cluster_name, &hello.statement)
                    == (node, 0, &theirs.cluster_name, &theirs.statement);
                match theirs.stated().filter(|stated| is_same && stated.statement.address == address) {
                    Some(stated) => events.push(Event::Learned(Learned::Statement(stated))),
                    None => self.not_found(search, &address, "another process answers there", events),
                }
            }
            Search::Seed(_) => {
                // A node of another cluster is dialled all the same: its refusal tells the operator what is wrong.
                if self.hello.as_ref().is_none_or(|own| own.cluster_name != hello.cluster_name) {
                    known.clear();
                }
                known.extend((hello.shard == 0).then_some((hello.node, address)));
                self.note_leads(known, events);
            }
        }
    }

    /// Handles the introduction that a search for a node to admit has received from `address`.
    fn found(
        &mut self,
        io: &mut dyn Io,
        (node, stated): (NodeId, bool),
        address: &Address,
        hello: &Hello,
        events: &mut Vec<Event>,
    ) {
        let Some(own) = &self.hello else { return };
        let found = match (judge_newcomer(own, hello), hello.statement.clone()) {
            _ if node != hello.node => Err(format!("node {} answers there, not node {node}", hello.node)),
            (Err(refused), _) => Err(refused.to_string()),
            (Ok(waits), Some(statement)) if statement.address == *address && hello.shard == 0 => {
                Ok(Introduced { waits, statement })
            }
            (Ok(_), Some(statement)) if !stated && statement.is_dialable() => {
                return self.seek_at(io, node, statement.address, true);
            }
            (Ok(_), _) => {
                Err(format!("node {node} states no address at which it answers: set its node.advertise"))
            }
        };
        events.push(Event::Sought { node, found: found.map_err(|why| NotFound { again: false, why }) });
    }

    /// Handles a search that received no introduction.
    pub(super) fn not_found(
        &mut self,
        search: Search,
        address: &Address,
        why: &str,
        events: &mut Vec<Event>,
    ) {
        match search {
            Search::Admission { node, stated } => {
                let why = match stated {
                    true => format!("node {node} states the address {address} (node.advertise), and {why}"),
                    false => why.to_owned(),
                };
                events.push(Event::Sought { node, found: Err(NotFound { again: true, why }) });
            }
            Search::DialBack(node) if self.told.first(format!("node {node} at {address}"), why) => {
                tracing::warn!(%node, %address, why, "a node states an address at which it is not reached, and the address is not adopted: check its node.advertise");
            }
            Search::DialBack(_) | Search::Seed(_) => tracing::debug!(%address, why, "a search has failed"),
        }
    }
}
