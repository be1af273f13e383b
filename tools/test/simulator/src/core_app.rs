//! A simulated application of the consistent core. It is a member of a task group, owns keys that are attached to its
//! lease, and watches the key space.
//!
//! Each application has its own production client and consists of several components, each with at most one request in
//! flight. The client library's `Membership` and `Watch` are not used here; the components send the same requests with
//! their own code.

mod key_owner;
mod member;
mod watcher;

use crate::checkers::{CheckResult, Checkers, Violation, violated};
use crate::profile::CoreAppProfile;
use key_owner::KeyOwner;
use member::{Member, TaskHolder};
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::internal::request::{ConsistencyLevel, Reply};
use tidelog_io::Wait;
use tidelog_metadata::{Command, Outcome, Query, QueryResponse};
use tidelog_net::reads::Target;
use tidelog_net::{ClientOptions, ClientRequest, Error};
use tidelog_sim::{Random, World};
use tidelog_testing::internal::BareClient;
use tidelog_types::{Generation, Monotonic, NodeId, PartitionId};
use watcher::Watcher;

/// The id of the first of these applications in the simulated world.
const FIRST_APP_ID: u64 = 151;
/// One millisecond in nanoseconds.
const MILLI: u64 = 1_000_000;
/// The range of the pause between two rounds of requests.
const PAUSE_NS: (u64, u64) = (20 * MILLI, 200 * MILLI);
/// The longest time for which a query waits for a change.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// A request of one component.
enum AppRequest {
    Command(Command),
    /// A linearizable query.
    Query(Query),
    /// A query that waits for a change. Any replica may respond, even a stale one.
    LongPoll(Query),
}

/// The response to a component's request.
#[derive(Debug)]
enum AppResponse {
    /// The outcome of a command, and the generation of its entry.
    Outcome(Outcome, Generation),
    Query(QueryResponse),
    /// An error, an unknown outcome, or a long poll that timed out without a change.
    NoResult,
}

impl AppResponse {
    fn decode(result: Result<Reply, Error>) -> Result<AppResponse, Violation> {
        let response = match &result {
            Err(_) => Some(AppResponse::NoResult),
            Ok(Reply::Appended { position, results, .. }) => match results.last() {
                Ok(bytes) => {
                    Outcome::decode(&bytes).map(|outcome| AppResponse::Outcome(outcome, position.generation))
                }
                Err(_) => Some(AppResponse::NoResult),
            },
            Ok(Reply::QueryResult { result: encoded }) if encoded.is_empty() => Some(AppResponse::NoResult),
            Ok(Reply::QueryResult { result: encoded }) => {
                QueryResponse::decode(encoded).map(AppResponse::Query)
            }
            Ok(_) => None,
        };
        response.map_or_else(
            || violated(17, format!("unexpected response from the consistent core: {result:?}")),
            Ok,
        )
    }
}

/// The components, whose numbers are also the tags of their requests.
const MEMBER: usize = 0;
const HOLDER: usize = 1;
const OWNER: usize = 2;
const WATCHER: usize = 3;
/// The task holder's query of the group, which runs concurrently with its requests to release tasks.
const GROUP: usize = 4;

/// One application, with its client and its components.
pub(crate) struct CoreApp {
    client: BareClient,
    nodes: Vec<u64>,
    random: Random,
    timeout: Duration,
    next_round_at: Monotonic,
    /// Each component's request in flight, and the simulated (drift-free) time at which it was sent.
    in_flight: [Option<(AppRequest, u64)>; 5],
    member: Member,
    holder: TaskHolder,
    owner: KeyOwner,
    watcher: Watcher,
}

impl CoreApp {
    /// Draws the application with this number. Returns it with its id in the simulated world.
    pub(crate) fn draw(
        number: u64,
        profile: CoreAppProfile,
        world: &World,
        nodes: &[(NodeId, SocketAddr)],
        random: &mut Random,
    ) -> (u64, CoreApp) {
        let id = FIRST_APP_ID + number;
        let mut random = Random::new(random.bits());
        let addresses = nodes.iter().map(|(_, address)| *address).collect();
        let app = CoreApp {
            client: BareClient::new(
                Box::new(world.boot(id)),
                ClientOptions::new(addresses).cluster("simulated"),
            ),
            nodes: nodes.iter().map(|(node, _)| node.0).collect(),
            timeout: Duration::from_millis(random.between((300, 2_000))),
            next_round_at: Monotonic(0),
            in_flight: [const { None }; 5],
            member: Member::new(id, profile.tasks),
            holder: TaskHolder::default(),
            owner: KeyOwner::new(profile),
            watcher: Watcher::new(number == 0),
            random,
        };
        (id, app)
    }

    /// Whether no request is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.iter().all(Option::is_none)
    }

    /// Handles responses, and sends new requests if `may_send`. Returns the deadline for the next tick.
    pub(crate) fn run_tick(
        &mut self,
        may_send: bool,
        checkers: &mut Checkers,
    ) -> Result<Option<Monotonic>, Violation> {
        self.client.tick(Wait::No);
        let checks_responses = checkers.checks_core_apps();
        for completion in std::mem::take(&mut self.client.finished) {
            let component = completion.tag as usize;
            let Some((request, sent_ns)) = self.in_flight[component].take() else {
                return violated(17, "an application received a second response to a request");
            };
            if checks_responses {
                self.on_response(
                    component,
                    request,
                    sent_ns,
                    AppResponse::decode(completion.result)?,
                    checkers,
                )?;
            }
        }
        let now = self.client.io.clock().now;
        let may_send = may_send && checks_responses;
        if may_send && now >= self.next_round_at {
            self.next_round_at = now.after(Duration::from_nanos(self.random.between(PAUSE_NS)));
            (0..self.in_flight.len()).for_each(|component| self.send_request(component, checkers));
        }
        if may_send && self.owner.is_flooding() {
            self.send_request(OWNER, checkers);
        }
        if may_send && self.watcher.is_lagging() {
            self.send_request(WATCHER, checkers);
        }
        if may_send && self.holder.view_changed() {
            self.send_request(GROUP, checkers);
        }
        let deadline = self.client.flush();
        Ok(may_send.then_some(self.next_round_at).into_iter().chain(deadline).min())
    }

    fn on_response(
        &mut self,
        component: usize,
        request: AppRequest,
        sent_ns: u64,
        response: AppResponse,
        checkers: &mut Checkers,
    ) -> CheckResult {
        match component {
            MEMBER => self.member.on_response(&request, sent_ns, response, &mut self.random, checkers),
            HOLDER | GROUP => self.holder.on_response(response, checkers),
            OWNER => KeyOwner::on_response(request, sent_ns, response, checkers),
            _ => self.watcher.on_response(response, checkers),
        }
    }

    /// Sends the next request of a component, unless its previous one is still in flight.
    fn send_request(&mut self, component: usize, checkers: &mut Checkers) {
        if self.in_flight[component].is_some() {
            return;
        }
        let random = &mut self.random;
        let app_request = match component {
            MEMBER => self.member.next_request(random, checkers),
            HOLDER => self.holder.next_request(self.member.lease(), random, checkers),
            GROUP => Some(self.holder.watch_request()),
            OWNER => self.owner.next_request(self.member.lease(), random, checkers),
            _ => Some(self.watcher.next_request(random)),
        };
        let Some(app_request) = app_request else { return };
        let query =
            |query: &Query, consistency| ClientRequest::query(PartitionId::CORE, query.encode(), consistency);
        let mut request = match &app_request {
            AppRequest::Command(command) => ClientRequest::command(command).within(self.timeout),
            AppRequest::Query(core_query) => {
                query(core_query, ConsistencyLevel::Linearizable).within(self.timeout)
            }
            AppRequest::LongPoll(core_query) => {
                let consistency =
                    if random.coin() { ConsistencyLevel::Local } else { ConsistencyLevel::Linearizable };
                query(core_query, consistency)
                    .wait_for_result(LONG_POLL_TIMEOUT)
                    .within(LONG_POLL_TIMEOUT + self.timeout)
            }
        };
        if !matches!(app_request, AppRequest::Command(_))
            && random.coin()
            && let Some(node) = random.pick(&self.nodes)
        {
            request = request.at(Target::Node(NodeId(*node)));
        }
        if self.client.submit(request, component as u64) {
            self.in_flight[component] = Some((app_request, checkers.history.now));
        }
    }
}

/// Whether the consistent core recovered from a lost quorum between the grant of a lease and an entry of this
/// generation. In that case the lease is rejected, although it has not expired yet (`docs/reference/guarantees.md`,
/// "Recovery epochs").
const fn is_from_before_recovery(lease: u64, generation: Generation) -> bool {
    // Compare the recovery epochs, which are the high 16 bits of a lease ID and the generation divided by 2^16.
    lease >> 48 < generation.0 >> 16
}
