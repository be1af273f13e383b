//! A program that relies on the consistent core: it takes part in a group of tasks, owns keys, and watches the key space.
//!
//! It has a production client of its own. Each of its parts has at most one request in flight. The client library's
//! `Membership` and `Watch` do not run here; the parts send the same requests with their own code.

mod member;
mod owner;
mod watcher;

use crate::checkers::{Checkers, Verdict, Violation, broken};
use member::{Holder, Member};
use owner::Owner;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::internal::request::{Level, Reply};
use tidelog_io::Wait;
use tidelog_metadata::{Answer, Command, Outcome, Query};
use tidelog_net::reads::Target;
use tidelog_net::{ClientOptions, ClientRequest, Error};
use tidelog_sim::{Random, World};
use tidelog_testing::internal::BareClient;
use tidelog_types::{Generation, Monotonic, NodeId, PartitionId};
use watcher::Watcher;

/// The first program's id in the world.
const PROGRAMS_FROM: u64 = 151;
const MILLI: u64 = 1_000_000;
/// The range of the pause between two rounds of requests.
const PAUSE_NS: (u64, u64) = (20 * MILLI, 200 * MILLI);
/// The longest time for which a query waits for a change.
const WAIT: Duration = Duration::from_secs(1);

/// The programs of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Programs {
    pub(crate) count: u64,
    /// The number of tasks in their group.
    pub(crate) tasks: u32,
    /// Whether they write more than the history of the key space keeps.
    pub(crate) flood: bool,
}

/// A request of a part.
enum ProgramRequest {
    Command(Command),
    /// A linearizable query.
    Query(Query),
    /// A query that waits for a change. Any state may answer it, even a stale one.
    Await(Query),
}

/// The answer to a part's request.
#[derive(Debug)]
enum ProgramAnswer {
    /// The outcome of a command, and the generation of its entry.
    Outcome(Outcome, Generation),
    Answer(Answer),
    /// An error, an unknown outcome, or no change in time.
    Nothing,
}

impl ProgramAnswer {
    fn of(result: Result<Reply, Error>) -> Result<ProgramAnswer, Violation> {
        let told = match &result {
            Err(_) | Ok(Reply::Appended { result: Err(_), .. }) => Some(ProgramAnswer::Nothing),
            Ok(Reply::Appended { position, result: Ok(bytes), .. }) => {
                Outcome::decode(bytes).map(|outcome| ProgramAnswer::Outcome(outcome, position.generation))
            }
            Ok(Reply::Answer { answer }) if answer.is_empty() => Some(ProgramAnswer::Nothing),
            Ok(Reply::Answer { answer }) => Answer::decode(answer).map(ProgramAnswer::Answer),
            Ok(_) => None,
        };
        told.map_or_else(|| broken(17, format!("the consistent core has answered with {result:?}")), Ok)
    }
}

/// The parts; their numbers are the tags of their requests.
const MEMBER: usize = 0;
const HOLDER: usize = 1;
const OWNER: usize = 2;
const WATCHER: usize = 3;
/// The holder's query of the group, which runs concurrently with its requests to give tasks back.
const GROUP: usize = 4;

/// One program, with its client and its parts.
pub(crate) struct Program {
    net: BareClient,
    nodes: Vec<u64>,
    random: Random,
    timeout: Duration,
    next_at: Monotonic,
    /// Each part's request in flight, and the true time at which it was sent.
    asked: [Option<(ProgramRequest, u64)>; 5],
    member: Member,
    holder: Holder,
    owner: Owner,
    watcher: Watcher,
}

impl Program {
    /// Draws the program with this number. Returns it with its id in the world.
    pub(crate) fn draw(
        number: u64,
        all: Programs,
        world: &World,
        nodes: &[(NodeId, SocketAddr)],
        random: &mut Random,
    ) -> (u64, Program) {
        let (id, mut random) = (PROGRAMS_FROM + number, Random::new(random.bits()));
        let addresses = nodes.iter().map(|(_, address)| *address).collect();
        let program = Program {
            net: BareClient::new(
                Box::new(world.node(id)),
                ClientOptions::new(addresses).cluster("simulated"),
            ),
            nodes: nodes.iter().map(|(node, _)| node.0).collect(),
            timeout: Duration::from_millis(random.between((300, 2_000))),
            next_at: Monotonic(0),
            asked: [const { None }; 5],
            member: Member::new(id, all.tasks),
            holder: Holder::default(),
            owner: Owner::new(all),
            watcher: Watcher::new(number == 0),
            random,
        };
        (id, program)
    }

    /// Whether no request is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.asked.iter().all(Option::is_none)
    }

    /// Takes answers, and sends new requests if it `asks`. Returns when it wants its next turn.
    pub(crate) fn turn(
        &mut self,
        asks: bool,
        checkers: &mut Checkers,
    ) -> Result<Option<Monotonic>, Violation> {
        self.net.turn(Wait::No);
        // Answers mean nothing once a member sends false messages.
        let believes = checkers.believes_clients();
        for done in std::mem::take(&mut self.net.done) {
            let part = done.tag as usize;
            let Some((ask, sent)) = self.asked[part].take() else {
                return broken(17, "a program got a second answer to a request");
            };
            if believes {
                self.hear(part, ask, sent, ProgramAnswer::of(done.result)?, checkers)?;
            }
        }
        let (now, asks) = (self.net.io.clock().now, asks && believes);
        if asks && now >= self.next_at {
            self.next_at = now.after(Duration::from_nanos(self.random.between(PAUSE_NS)));
            (0..self.asked.len()).for_each(|part| self.ask(part, checkers));
        }
        if asks && self.watcher.is_behind() {
            self.ask(WATCHER, checkers);
        }
        if asks && self.holder.has_news() {
            self.ask(GROUP, checkers);
        }
        let deadline = self.net.flush();
        Ok(asks.then_some(self.next_at).into_iter().chain(deadline).min())
    }

    fn hear(
        &mut self,
        part: usize,
        ask: ProgramRequest,
        sent: u64,
        told: ProgramAnswer,
        checkers: &mut Checkers,
    ) -> Verdict {
        match part {
            MEMBER => self.member.hear(&ask, sent, told, &mut self.random, checkers),
            HOLDER | GROUP => self.holder.hear(told, checkers),
            OWNER => Owner::hear(ask, sent, told, checkers),
            _ => self.watcher.hear(told, checkers),
        }
    }

    /// Sends the next request of a part, unless its last one is still under way.
    fn ask(&mut self, part: usize, checkers: &mut Checkers) {
        if self.asked[part].is_some() {
            return;
        }
        let random = &mut self.random;
        let ask = match part {
            MEMBER => self.member.ask(random, checkers),
            HOLDER => self.holder.ask(self.member.lease(), random, checkers),
            GROUP => Some(self.holder.look()),
            OWNER => self.owner.ask(self.member.lease(), random, checkers),
            _ => Some(self.watcher.ask(random)),
        };
        let Some(ask) = ask else { return };
        let query = |query: &Query, level| ClientRequest::query(PartitionId::CORE, query.encode(), level);
        let mut request = match &ask {
            ProgramRequest::Command(command) => ClientRequest::command(command).within(self.timeout),
            ProgramRequest::Query(question) => query(question, Level::Linearizable).within(self.timeout),
            ProgramRequest::Await(question) => {
                let level = if random.coin() { Level::Local } else { Level::Linearizable };
                query(question, level).wait_for_answer(WAIT).within(WAIT + self.timeout)
            }
        };
        if !matches!(ask, ProgramRequest::Command(_))
            && random.coin()
            && let Some(node) = random.pick(&self.nodes)
        {
            request = request.at(Target::Node(NodeId(*node)));
        }
        if self.net.submit(request, part as u64) {
            self.asked[part] = Some((ask, checkers.history.now));
        }
    }
}

/// Whether the core recovered from a lost quorum between the grant of a lease and an entry of this generation. The
/// lease is refused then, although it has not ended yet (`docs/guarantees.md`, "A log that loses its end").
const fn is_from_before_recovery(lease: u64, generation: Generation) -> bool {
    lease >> 48 < generation.0 >> 16
}
