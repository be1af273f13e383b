//! Detection of slow nodes. A node is *in doubt* when it has been silent for longer than its share of a request's
//! time-out. The client then tries other nodes as well.
//!
//! The connection to a node in doubt stays open. The doubt ends when bytes arrive from the node, or when the
//! connection ends. A plain append that such a node may have taken is never sent to another node. It waits
//! until one of these happens: the node answers, the request's time is up, the connection is given up, or
//! another node answers as the leader.

use super::{ClientCore, PendingRequest, RequestLocation};
use crate::link::LinkState;
use crate::route::AddressId;
use crate::route::RouteKey;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_connection::SlabKey;
use tidelog_io::Io;
use tidelog_protocol::{Level, Read, Request, Start, WaitPolicy};
use tidelog_types::Monotonic;

/// Lower and upper bound of the time to wait for a node's hello.
const GREETING: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// Lower bound of the silence that is tolerated after a node's hello.
const ANSWER_MIN: Duration = Duration::from_millis(50);
/// The most slow connections that a request remembers. Answers from further ones are ignored.
const EARLIER_MAX: usize = 8;

impl ClientCore {
    pub(super) fn is_suspected(&self, address: AddressId) -> bool {
        self.sites.get(&address).is_some_and(|site| site.doubted)
    }

    /// Returns the silence that is tolerated for a request with this deadline. Each known address gets an equal share
    /// of the remaining time, and one share is spare.
    fn share(&self, deadline: Monotonic, now: Monotonic) -> Duration {
        let shares = u32::try_from(self.addresses.len()).unwrap_or(u32::MAX).saturating_add(1);
        deadline.since(now) / shares
    }

    /// The time for which a request with this deadline waits for the hello of a node.
    pub(super) fn hello_timeout(&self, deadline: Monotonic, now: Monotonic) -> Duration {
        self.share(deadline, now).clamp(GREETING.0, GREETING.1)
    }

    /// Returns the longest silence that is tolerated from a node with unanswered requests. Such a node sends a
    /// keepalive every 0.4 s. The default of 0.6 s is a little less than the usual time to replace a silent leader.
    fn silence_max(&self) -> Duration {
        self.options.link_timeout / 5
    }

    /// Starts timing the node's silence, after a request was queued for a connection or sent over it.
    pub(super) fn watch(&mut self, link: SlabKey, deadline: Monotonic, now: Monotonic) {
        let (share, silence_max) = (self.share(deadline, now), self.silence_max());
        let greeting = self.hello_timeout(deadline, now);
        let Some(link) = self.links.get_mut(link) else { return };
        let patience = match link.state {
            LinkState::Up => share.max(ANSWER_MIN).min(silence_max),
            _ => greeting,
        };
        if link.watched.is_none_or(|(_, least)| patience < least) {
            let since = link.watched.map_or(now, |(since, _)| since);
            link.watched = Some((since, patience));
            let due = since.after(patience);
            self.doubt_at = Some(self.doubt_at.map_or(due, |at| at.min(due)));
        }
    }

    /// Finds connections that have been silent for too long.
    pub(super) fn detect_silent_nodes(&mut self, now: Monotonic) {
        if self.doubt_at.is_none_or(|at| at > now) {
            return;
        }
        self.doubt_at = None;
        let mut doubted = Vec::new();
        for key in self.links.keys() {
            let Some(link) = self.links.get_mut(key) else { continue };
            let asked = match link.state {
                LinkState::Up => link.in_flight > 0,
                LinkState::Closed => false,
                LinkState::Idle | LinkState::Dialling | LinkState::Greeting => !link.queue.is_empty(),
            };
            let Some((since, patience)) = link.watched.filter(|_| asked) else {
                link.watched = None;
                continue;
            };
            let heard = link.pipe.as_ref().map_or(since, |p| p.last_received.max(since));
            let since = if link.state == LinkState::Up { heard } else { since };
            let due = since.after(patience);
            if due <= now {
                link.watched = None;
                doubted.push((link.address, link.state, now.since(since)));
            } else {
                self.doubt_at = Some(self.doubt_at.map_or(due, |at| at.min(due)));
            }
        }
        for (address, state, silent) in doubted {
            let after = silent.as_millis();
            self.suspect(
                address,
                &match state {
                    LinkState::Up => format!("received requests and has not answered for {after} ms"),
                    LinkState::Greeting => {
                        format!("accepted the connection, and did not greet within {after} ms")
                    }
                    _ => format!("did not accept the connection within {after} ms"),
                },
            );
        }
    }

    /// Puts the node at `address` in doubt.
    pub(super) fn suspect(&mut self, address: AddressId, why: &str) {
        let site = self.sites.entry(address).or_default();
        if !site.denies {
            why.clone_into(&mut site.said);
        }
        if !std::mem::replace(&mut site.doubted, true) {
            self.reroute_from_suspected();
        }
    }

    /// Ends the doubt about `address`, after bytes arrived from it.
    pub(super) fn heard(&mut self, address: AddressId) {
        let Some(site) = self.sites.get_mut(&address) else { return };
        if std::mem::take(&mut site.doubted) {
            self.reroute_from_suspected();
        }
    }

    /// Reroutes the requests at nodes in doubt that may be sent to another node.
    fn reroute_from_suspected(&mut self) {
        if self.addresses.iter().all(|a| self.is_suspected(*a)) {
            return; // no other node is better
        }
        let mut moved = Vec::new();
        for key in self.requests.keys() {
            let Some(asked) = self.requests.get(key) else { continue };
            let (link, sent) = match asked.place {
                RequestLocation::Queued(link) => (link, false),
                RequestLocation::Sent(link) => (link, true),
                RequestLocation::Waiting => continue,
            };
            let Some(link) = self.links.get(link).filter(|l| self.is_suspected(l.address)) else { continue };
            if matches!(asked.route, RouteKey::Leader(_)) && !(sent && asked.is_plain_append()) {
                moved.push((key, link.address, asked.place));
            }
        }
        for (key, address, place) in moved {
            let Some(asked) = self.requests.get_mut(key) else { continue };
            if let RequestLocation::Sent(link) = place {
                asked.ambiguous |= asked.is_write();
                if asked.earlier.len() < EARLIER_MAX {
                    asked.earlier.push(link);
                }
            }
            let route = self.routes.entry(asked.route).or_default();
            route.note_miss(address, &self.addresses);
            self.wait(key);
        }
        self.probe_leaders();
    }

    /// Returns the plain appends that nodes in doubt may have accepted, with the addresses of these nodes.
    fn stuck(&self) -> impl Iterator<Item = (SlabKey, &PendingRequest, AddressId)> {
        self.requests.iter().filter_map(|(key, asked)| {
            let RequestLocation::Sent(link) = asked.place else { return None };
            let address = self.links.get(link)?.address;
            (asked.is_plain_append() && self.is_suspected(address)).then_some((key, asked, address))
        })
    }

    /// Probes for the leader of each partition whose plain appends wait at a node in doubt, because there may be no
    /// other request that would find it. The probe is a linearizable read at the end of the log: only a leader
    /// answers it, and the answer has no records.
    fn probe_leaders(&mut self) {
        let mut wanted: BTreeMap<RouteKey, (Monotonic, AddressId)> = BTreeMap::new();
        for (_, asked, silent) in self.stuck() {
            let (deadline, _) = wanted.entry(asked.route).or_insert((asked.deadline, silent));
            *deadline = asked.deadline.max(*deadline);
        }
        for (route, (deadline, silent)) in wanted {
            let RouteKey::Leader(partition) = route else { continue };
            // Otherwise the silent node would remain the known leader, and no node that names another would be asked.
            self.routes.entry(route).or_default().note_miss(silent, &self.addresses);
            let (from, level, wait_policy) = (Start::End, Level::Linearizable, WaitPolicy::default());
            self.ask(
                route,
                0,
                Request::Read(Read::Records { partition, from, to: None, bytes_max: 1, level, wait_policy }),
                deadline,
            );
        }
    }

    /// Submits an internal request, unless one is in flight on that route.
    pub(super) fn ask(&mut self, route: RouteKey, lane: u32, request: Request, deadline: Monotonic) {
        if self.questions.contains_key(&route) {
            return;
        }
        self.orders += 1;
        let key = self.requests.insert(PendingRequest {
            tag: 0,
            request,
            run: None,
            route,
            lane,
            order: self.orders,
            deadline,
            place: RequestLocation::Waiting,
            timeout: self.options.timeout,
            sent_at: Monotonic(0),
            earlier: Vec::new(),
            question: true,
            ambiguous: false,
            once: false,
            redirects: 0,
            shard: None,
            busy: None,
        });
        self.sweep_at = Some(self.sweep_at.map_or(deadline, |at| at.min(deadline)));
        self.questions.insert(route, key);
        self.wait(key);
    }

    /// Handles an answer that proves `leader` to be the leader, to a request sent at `sent_at`. Plain appends sent
    /// earlier to a silent node end as unknown: that node was deposed, or will not answer in time.
    pub(super) fn leader_answered(&mut self, route: RouteKey, leader: AddressId, sent_at: Monotonic) {
        if !self.sites.values().any(|site| site.doubted) {
            return;
        }
        let left: Vec<(SlabKey, AddressId)> = self
            .stuck()
            .filter(|(_, asked, at)| asked.route == route && *at != leader && asked.sent_at < sent_at)
            .map(|(key, _, at)| (key, at))
            .collect();
        for (key, at) in left {
            let (at, leader) = (&self.met[at], &self.met[leader]);
            let why = format!(
                "{at} received the request and stopped answering, and {leader} leads the partition now"
            );
            self.give_up(key, &why);
        }
    }

    /// Abandons a connect that is still in progress in the kernel.
    pub(super) fn abandon_dial(&mut self, link: SlabKey, address: AddressId) {
        let attempt = self.dials.iter().find(|(_, key)| **key == link).map(|(attempt, _)| *attempt);
        if let Some(attempt) = attempt {
            self.dials.remove(&attempt);
            self.abandoned.insert(attempt, address);
            self.sites.entry(address).or_default().abandoned += 1;
        }
    }

    /// Handles the completion of an abandoned connect.
    pub(super) fn abandoned_ended(&mut self, attempt: u64, connected: bool) {
        let Some(address) = self.abandoned.remove(&attempt) else { return };
        if let Some(site) = self.sites.get_mut(&address) {
            site.abandoned = site.abandoned.saturating_sub(1);
            if connected {
                site.retry_at = Monotonic(0);
            }
        }
    }

    /// Describes the last answer or failure of each node except `but`, for error messages.
    pub(super) fn tried(&self, but: Option<AddressId>, now: Monotonic) -> String {
        const NAMED_MAX: usize = 5;
        let known: BTreeSet<AddressId> = self.addresses.iter().chain(self.sites.keys()).copied().collect();
        let others: Vec<_> = known.into_iter().filter(|address| Some(*address) != but).collect();
        let named = others.iter().take(NAMED_MAX);
        let mut words: Vec<String> =
            named.map(|address| format!("{}: {}", self.met[*address], self.last_of(*address, now))).collect();
        if others.len() > NAMED_MAX {
            words.push(format!("and {} more nodes", others.len() - NAMED_MAX));
        }
        words.join("; ")
    }

    /// Describes the last answer or failure of a node, for error messages.
    pub(super) fn last_of(&self, address: AddressId, now: Monotonic) -> String {
        let mut links = self.by_place.range((address, 0)..=(address, u32::MAX));
        let coming = links.find_map(|(_, key)| {
            self.links.get(*key).filter(|l| !matches!(l.state, LinkState::Up | LinkState::Closed))
        });
        // An attempt that has only just begun says less than the outcome of the one before.
        let has_outcome = self.sites.get(&address).is_some_and(|site| !site.said.is_empty());
        let coming = coming.filter(|_| self.sites.get(&address).is_none_or(|site| !site.denies));
        if let Some(link) = coming.filter(|link| !has_outcome || now.since(link.since) >= GREETING.1) {
            let after = now.since(link.since).as_millis();
            return match link.state {
                LinkState::Greeting => {
                    format!("accepted the connection, and did not greet within {after} ms")
                }
                _ => format!("did not accept the connection within {after} ms"),
            };
        }
        match self.sites.get(&address).map(|site| site.said.as_str()) {
            None | Some("") => "not tried yet".into(),
            Some(said) => said.into(),
        }
    }

    /// Notes the last answer or failure of a node.
    pub(super) fn note(&mut self, address: AddressId, what: impl Into<String>) {
        self.sites.entry(address).or_default().said = what.into();
    }

    /// Puts a node in doubt if a request timed out and the node has been silent since the request was sent.
    pub(super) fn suspect_after_timeout(&mut self, key: SlabKey, io: &dyn Io) {
        let Some(asked) = self.requests.get(key) else { return };
        let RequestLocation::Sent(link) = asked.place else { return };
        let silent = self
            .links
            .get(link)
            .filter(|l| l.pipe.as_ref().is_some_and(|p| p.last_received <= asked.sent_at));
        if let Some(address) = silent.map(|l| l.address) {
            let after = io.clock().now.since(asked.sent_at).as_millis();
            self.suspect(address, &format!("received requests and has not answered for {after} ms"));
        }
    }
}
