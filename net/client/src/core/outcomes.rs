//! The outcomes of requests: answered, refused, retried or unknown.

use super::routing::may_exist;
use super::runs::RequestNumber;
use super::{ClientCore, FinishedRequest, RequestLocation};
use crate::Error;
use crate::link::LinkState;
use crate::request::is_long_poll;
use crate::route::AddressId;
use crate::route::RouteKey;
use core::time::Duration;
use std::collections::BTreeSet;
use tidelog_connection::{Pipe, SlabKey};
use tidelog_io::Io;
use tidelog_protocol::frame::Answer;
use tidelog_protocol::{Read, Reply, Request, RequestError};
use tidelog_types::Monotonic;

/// The number of redirects that a request follows without back-off.
const REDIRECTS_MAX: u32 = 3;
/// The wait for the answers to a node's other appends, after it has said that it is not the leader. It repeats while the node is heard.
const GATHER_FOR: Duration = Duration::from_millis(250);

impl ClientCore {
    pub(super) fn finish(&mut self, key: SlabKey, result: Result<Reply, Error>) {
        let Some(asked) = self.requests.remove(key) else { return };
        self.long_polls -= usize::from(is_long_poll(&asked.request));
        if let Some((session, sequence)) = asked.session()
            && let Some(sequences) = self.sessions.get_mut(&session)
        {
            sequences.remove(&sequence);
            if sequences.is_empty() {
                self.sessions.remove(&session);
            }
        }
        if asked.place == RequestLocation::Waiting
            && let Some(route) = self.routes.get_mut(&asked.route)
        {
            route.waiting.remove(&asked.order);
            if route.waiting.is_empty() {
                self.waiting.remove(&asked.route);
            }
        }
        if asked.question {
            self.questions.remove(&asked.route);
            return;
        }
        self.in_flight -= asked.requests();
        if let Some(run) = asked.run {
            self.finish_run(*run, result);
        } else {
            self.request_bytes -= asked.request.written_bytes();
            self.done.push(FinishedRequest { tag: asked.tag, result });
        }
    }

    /// Ends a request without an answer. `what` describes the cause.
    pub(super) fn give_up(&mut self, key: SlabKey, what: &str) {
        let Some(asked) = self.requests.get(key) else { return };
        let sent = asked.ambiguous || matches!(asked.place, RequestLocation::Sent(_));
        let error = if asked.is_write() && sent {
            Error::Unknown { why: asked.unknown(what) }
        } else {
            let why = asked.not_done(what);
            match asked.busy {
                Some(reason) => Error::Busy { reason, why },
                None => Error::Unavailable { why },
            }
        };
        self.finish(key, Err(error));
    }

    /// Ends a request whose time is up.
    pub(super) fn time_out(&mut self, key: SlabKey, now: Monotonic) {
        let Some(asked) = self.requests.get(key) else { return };
        let within = asked.timeout.as_millis();
        let out = match asked.place {
            RequestLocation::Sent(link) => self.links.get(link).map(|l| l.address),
            RequestLocation::Waiting | RequestLocation::Queued(_) => None,
        };
        let named = match asked.route {
            RouteKey::Leader(_) => None,
            RouteKey::Node(node) => self.nodes.get(&node).copied(),
            RouteKey::Address(address) => Some(address),
        };
        let what = match (out, named) {
            (Some(address), Some(_)) => {
                format!("{} received the request and did not answer within {within} ms", self.met[address])
            }
            (Some(address), None) => {
                let (others, address) = (self.tried(Some(address), now), &self.met[address]);
                format!("it had {within} ms; {address} received the request and has not answered; {others}")
            }
            (None, Some(address)) => {
                let (last, address) = (self.last_of(address, now), &self.met[address]);
                format!("it had {within} ms; {address}: {last}")
            }
            (None, None) => format!("it had {within} ms; {}", self.tried(None, now)),
        };
        self.give_up(key, &what);
    }

    pub(super) fn answered(&mut self, io: &mut dyn Io, link: SlabKey, answer: Answer) {
        let number = RequestNumber(answer.number);
        let Some(from) = self.links.get_mut(link) else { return };
        from.in_flight = from.in_flight.saturating_sub(number.requests());
        let address = from.address;
        // Late answers to requests that have ended are dropped.
        let Some(key) = self.request_of(number, link) else { return };
        let Some(asked) = self.requests.get_mut(key) else { return };
        if asked.place != RequestLocation::Sent(link) {
            // This node was slow, and another one was asked as well. A successful reply is valid from either node.
            if let Ok(reply) = answer.response
                && asked.earlier.contains(&link)
            {
                self.finish(key, Ok(reply));
            }
            return;
        }
        if let Some(sent_at) = asked.answered_by_leader(&answer.response) {
            let route = asked.route;
            self.leader_answered(route, address, sent_at);
        }
        if let Err(RequestError::NotLeader { hint: Some(node), address: Some(at) }) = &answer.response
            && self.options.tls.is_some()
            && let Ok(at) = at.parse()
        {
            let at = self.met.resolve_wildcard(at, address);
            self.expect(at, *node);
        }
        let Some(asked) = self.requests.get_mut(key) else { return };
        // Only a refusal leads to a back-off, and random bits cost a system call now and then.
        let (now, random) = (io.clock().now, if answer.response.is_err() { io.random() } else { 0 });
        let back_off = self.options.back_off;
        let leads = matches!(asked.route, RouteKey::Leader(_));
        let route = self.routes.entry(asked.route).or_default();
        if route.newest_append == Some(key) && route.gathers_until != Monotonic(0) {
            (route.gathers_until, self.pump_at) = (Monotonic(0), Monotonic(0));
        }
        asked.busy = match &answer.response {
            Err(RequestError::Busy { reason, .. }) => Some(*reason),
            _ => None,
        };
        match answer.response {
            Ok(reply) => {
                route.note_success();
                if leads && route.leader.is_none() {
                    route.leader = Some(address);
                }
                let route = asked.route;
                match &reply {
                    Reply::Routes(routes) => self.follow(routes, address, now),
                    _ => self.note_answer(link, route, now),
                }
                self.finish(key, Ok(reply));
            }
            // The node redirects to another of its shards.
            Err(RequestError::NotLeader { hint: Some(node), address: Some(at) })
                if asked.route == RouteKey::Node(node)
                    && asked.redirects < REDIRECTS_MAX
                    && let Ok(at) = at.parse() =>
            {
                asked.redirects += 1;
                route.leader = Some(self.met.resolve_wildcard(at, address));
                asked.shard = route.leader;
                self.wait(key);
            }
            Err(RequestError::NotLeader { hint, address: at }) if leads => {
                let leader = at
                    .and_then(|a| a.parse().ok())
                    .map(|a| self.met.resolve_wildcard(a, address))
                    .or_else(|| hint.and_then(|n| self.nodes.get(&n).copied()))
                    .filter(|a| *a != address);
                let said = match (leader, hint) {
                    (Some(leader), _) => {
                        format!("does not lead, and names {} as the leader", self.met[leader])
                    }
                    (None, Some(hint)) => {
                        format!("does not lead, and names node {hint}, whose address is not known")
                    }
                    (None, None) => {
                        "does not lead, and knows no leader: an election may be in progress".into()
                    }
                };
                let sites = &self.sites;
                let doubted = |a: &AddressId| sites.get(a).is_some_and(|site| site.doubted);
                // Nodes without a replica may redirect to each other for ever, so past the limit every address is tried
                // in turn.
                match leader.filter(|a| !doubted(a) && asked.redirects < REDIRECTS_MAX) {
                    Some(leader) => {
                        // Forget an earlier leader that is unreachable now.
                        let away = |known: &AddressId| sites.get(known).is_some_and(|s| s.retry_at > now);
                        route.leader = route.leader.filter(|known| !away(known));
                        route.redirected(address, leader);
                        asked.redirects += 1;
                    }
                    None => {
                        route.note_miss(address, &self.addresses);
                        route.hold(now, back_off, Duration::ZERO, random);
                    }
                }
                let route = asked.route;
                self.note_redirect(link, route, now);
                self.note(address, said);
                self.wait(key);
                self.gather(route, link, now);
            }
            Err(error @ (RequestError::Busy { .. } | RequestError::Unavailable { .. })) => {
                let at_least = match &error {
                    RequestError::Busy { retry_after, .. } => *retry_after,
                    _ => {
                        route.note_miss(address, &self.addresses);
                        Duration::ZERO
                    }
                };
                route.hold(now, back_off, at_least.min(back_off.1), random);
                self.note(address, error.to_string());
                self.wait(key);
            }
            // This node timed out waiting for the token's entry. Another node may have it.
            Err(error @ RequestError::Ahead { high_water, .. })
                if leads && asked.may_find_token(high_water, now) =>
            {
                route.note_miss(address, &self.addresses);
                self.note(address, error.to_string());
                self.wait(key);
            }
            // This node has no replica of the partition; another one may, which the client may not know yet.
            Err(error @ RequestError::NoSuchPartition(partition))
                if leads && may_exist(self.partitions, partition) =>
            {
                asked.redirects += 1;
                route.note_miss(address, &self.addresses);
                if asked.redirects as usize >= self.addresses.len() {
                    route.hold(now, back_off, Duration::ZERO, random);
                }
                let route = asked.route;
                self.ask_routes(link, route, now);
                self.note(address, error.to_string());
                self.wait(key);
            }
            Err(RequestError::Unknown) => {
                if asked.is_plain_append() {
                    let why = format!("{} stopped leading before it was committed", self.met[address]);
                    return self.give_up(key, &why);
                }
                asked.ambiguous = true;
                route.note_miss(address, &self.addresses);
                route.hold(now, back_off, Duration::ZERO, random);
                self.note(address, "stopped leading before it was committed");
                self.wait(key);
            }
            // An earlier attempt may be in the log, or may still get there. Only some refusals rule that out.
            Err(error) if asked.ambiguous && asked.is_write() && !asked.settles(&error) => {
                let why = format!(
                    "the outcome of an earlier attempt is unknown; the next one, at {}, failed: {error}",
                    self.met[address]
                );
                self.give_up(key, &why);
            }
            Err(error @ RequestError::SequenceGap { .. }) => {
                let earlier = asked.session().is_some_and(|(session, sequence)| {
                    self.sessions.get(&session).and_then(BTreeSet::first).is_some_and(|s| *s < sequence)
                });
                if !earlier && asked.ambiguous {
                    let why = format!(
                        "the outcome of an earlier attempt is unknown; the next one, at {}, failed: {error}",
                        self.met[address]
                    );
                    return self.give_up(key, &why);
                }
                if !earlier {
                    return self.finish(key, Err(Error::Refused(error)));
                }
                // An earlier sequence was refused temporarily and is being retried.
                route.hold(now, back_off, Duration::ZERO, random);
                self.note(address, error.to_string());
                self.wait(key);
            }
            Err(error) => self.finish(key, Err(Error::Refused(error))),
        }
    }

    /// Makes the route wait for the appends still pending on `link`, whose node is not the leader.
    fn gather(&mut self, route: RouteKey, link: SlabKey, now: Monotonic) {
        let route = self.routes.entry(route).or_default();
        let newest = route.newest_append.and_then(|key| self.requests.get(key));
        if newest.is_some_and(|asked| {
            asked.place == RequestLocation::Queued(link) || asked.place == RequestLocation::Sent(link)
        }) {
            route.gathers_until = now.after(GATHER_FOR);
        }
    }

    /// Repeats the wait of [`Self::gather`], unless the node is silent. A node that throttles this client redirects slowly.
    pub(super) fn keep_gathering(&mut self, key: RouteKey, now: Monotonic) {
        let Some(route) = self.routes.get_mut(&key).filter(|it| (1..=now.0).contains(&it.gathers_until.0))
        else {
            return;
        };
        route.gathers_until = Monotonic(0);
        if let Some(newest) = route.newest_append.and_then(|key| self.requests.get(key))
            && let RequestLocation::Queued(link) | RequestLocation::Sent(link) = newest.place
            && self.links.get(link).is_some_and(|link| !self.is_suspected(link.address))
        {
            self.gather(key, link, now);
        }
    }

    /// Handles a connection that broke or could not be made. Its requests are rerouted, or end as unknown.
    pub(super) fn lost(&mut self, io: &mut dyn Io, key: SlabKey, why: &str) {
        let Some(link) = self.links.get_mut(key).filter(|l| l.state != LinkState::Closed) else { return };
        let (address, lane) = (link.address, link.lane);
        let dialling = link.state == LinkState::Dialling;
        let denies = link.state == LinkState::Greeting
            && (link.is_denied || link.pipe.as_ref().is_some_and(Pipe::has_failed));
        link.state = LinkState::Closed;
        link.queue.clear();
        match &mut link.pipe {
            Some(pipe) => pipe.close(io),
            None => {
                self.links.remove(key);
            }
        }
        self.by_place.remove(&(address, lane));
        if dialling {
            self.abandon_dial(key, address);
        }
        let (now, random) = (io.clock().now, io.random());
        let site = self.sites.entry(address).or_default();
        site.failed(now, self.options.back_off, random);
        (site.doubted, site.denies) = (false, denies);
        why.clone_into(&mut site.said);
        let held: Vec<SlabKey> = self
            .requests
            .iter()
            .filter(
                |(_, a)| matches!(a.place, RequestLocation::Queued(l) | RequestLocation::Sent(l) if l == key),
            )
            .map(|(k, _)| k)
            .collect();
        let why = format!("the request was sent to {}, which did not answer: {why}", self.met[address]);
        for request in held {
            let Some(asked) = self.requests.get_mut(request) else { continue };
            let sent = matches!(asked.place, RequestLocation::Sent(_));
            self.routes.entry(asked.route).or_default().note_miss(address, &self.addresses);
            // An answer with routes may have broken the connection, so it is not retried. Later redirects ask again.
            let asks_for_routes =
                asked.question && matches!(asked.request, Request::Read(Read::Routes { .. }));
            if asks_for_routes || sent && asked.is_plain_append() {
                self.give_up(request, &why);
            } else {
                asked.busy = None;
                asked.ambiguous |= sent;
                self.wait(request);
            }
        }
        if denies {
            self.end_denied(address);
        }
    }

    /// Ends the requests that only nodes which deny this client could answer. A retry would not help them.
    fn end_denied(&mut self, address: AddressId) {
        let why = format!("{}: {}", self.met[address], self.sites[&address].said);
        let all_deny = self.addresses.iter().all(|at| self.sites.get(at).is_some_and(|site| site.denies))
            && self.links.iter().all(|(_, link)| link.state != LinkState::Up);
        for key in self.requests.keys() {
            match self.requests.get(key).filter(|it| {
                all_deny || it.route == RouteKey::Address(address) && it.place == RequestLocation::Waiting
            }) {
                Some(asked) if asked.ambiguous && asked.is_write() => self.give_up(key, &why),
                Some(_) => self.finish(key, Err(RequestError::Denied { why: why.clone() }.into())),
                None => {}
            }
        }
    }
}
