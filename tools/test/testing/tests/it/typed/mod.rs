//! Tests of typed state machines and of the writer for a whole log, with an application that has two versions.

mod misuse;
mod random;
mod upgrades;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::rc::Rc;
use std::time::Duration;
use tidelog::ConsistencyLevel::Linearizable;
use tidelog::errors::InvalidReason;
use tidelog::state_machine::{Result as MachineResult, StateMachine};
use tidelog::typed::{Codec, InMemory, Postcard, Schema};
use tidelog::{Error, Log, LogOptions, NodeId, Outcome, PartitionId, RequestError};
use tidelog_testing::TestCluster;

const LOG: &str = "journal";
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Version 1 of the application: a list of the numbers that were added. A reply is the new length of the list.
#[derive(Serialize, Deserialize)]
struct Journal1<C = Postcard>(Vec<u64>, PhantomData<fn() -> C>);

impl<C> Clone for Journal1<C> {
    fn clone(&self) -> Self {
        Journal1(self.0.clone(), PhantomData)
    }
}

#[derive(Serialize, Deserialize)]
enum Command1 {
    Add(u64),
}

impl<C: Codec + 'static> Schema for Journal1<C> {
    const NAME: &str = "journal";
    type Command = Command1;
    type Reply = usize;
    type Query = ();
    type Answer = usize;
    type Codec = C;
}

impl<C: Codec + 'static> InMemory for Journal1<C> {
    fn apply(&mut self, Command1::Add(number): Command1) -> usize {
        self.0.push(number);
        self.0.len()
    }

    fn query(&self, (): ()) -> usize {
        self.0.len()
    }
}

/// Version 2 has a new command, and a state of another type: it also stores whether each number was marked.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
struct Journal2(Vec<(u64, bool)>);

#[derive(Serialize, Deserialize)]
enum Command2 {
    Add(u64),
    AddMarked(u64),
}

impl Schema for Journal2 {
    const NAME: &str = "journal";
    const VERSION: u16 = 2;
    type Command = Command2;
    type Reply = usize;
    type Query = ();
    type Answer = usize;
    type Codec = Postcard;

    fn version_of(command: &Command2) -> u16 {
        match command {
            Command2::Add(_) => 1,
            Command2::AddMarked(_) => 2,
        }
    }
}

impl InMemory for Journal2 {
    fn apply(&mut self, command: Command2) -> usize {
        self.0.push(match command {
            Command2::Add(number) => (number, false),
            Command2::AddMarked(number) => (number, true),
        });
        self.0.len()
    }

    fn query(&self, (): ()) -> usize {
        self.0.len()
    }

    fn upgrade(version: u16, snapshot: &[u8]) -> MachineResult<Journal2> {
        assert_eq!(version, 1);
        let old: Journal1 = Postcard::decode(snapshot)?;
        Ok(Journal2(old.0.into_iter().map(|number| (number, false)).collect()))
    }
}

struct Json;

impl Codec for Json {
    const NAME: &str = "json";

    fn encode(value: &impl Serialize, out: impl io::Write) -> io::Result<()> {
        Ok(serde_json::to_writer(out, value)?)
    }

    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// Creates the state machine of a build of the application.
type Build = fn() -> Box<dyn StateMachine>;

const VERSION_1: Build = || Box::new(Journal1::<Postcard>(Vec::new(), PhantomData));
const VERSION_1_WITH_JSON: Build = || Box::new(Journal1::<Json>(Vec::new(), PhantomData));
const VERSION_2: Build = || Box::new(Journal2::default());

/// A cluster whose nodes can be restarted with another build of the application.
struct Deployment {
    cluster: TestCluster,
    /// The log, as a remote client sees it.
    log: Log,
    builds: Rc<RefCell<BTreeMap<NodeId, Build>>>,
}

impl Deployment {
    fn new(builds: [Build; 3]) -> Deployment {
        Deployment::with(1, 1, builds)
    }

    fn with(seed: u64, partitions: u32, builds: [Build; 3]) -> Deployment {
        let builds = Rc::new(RefCell::new(BTreeMap::from_iter(NODES.into_iter().zip(builds))));
        let installed = Rc::clone(&builds);
        let mut cluster = TestCluster::with(seed, 3, &[], move |node| {
            let build = installed.borrow()[&node];
            Box::new(move |partition| (partition.log.as_str() == LOG).then(build))
        });
        let options = LogOptions::until_snapshotted().partitions(partitions);
        let log = cluster.run(cluster.client().cluster().create_log(LOG, options)).unwrap();
        Deployment { cluster, log, builds }
    }

    fn partition(&self) -> PartitionId {
        self.log.partition(0).id()
    }

    /// Restarts a node with this build, and lets it report its schema.
    fn deploy(&mut self, node: NodeId, build: Build) {
        self.cluster.kill(node);
        self.builds.borrow_mut().insert(node, build);
        self.cluster.start(node);
        self.cluster.run_for(Duration::from_secs(3));
    }

    fn make_leader(&mut self, node: NodeId) {
        self.cluster.leader(self.partition());
        assert_eq!(self.cluster.run(self.log.partition(0).transfer_leadership(Some(node))), Ok(node));
    }

    /// Reads the state of a node that runs version 2.
    fn state(&mut self, node: NodeId, partition: PartitionId) -> Result<Journal2, Error> {
        let replica = self.cluster.engine(node).replica(partition);
        self.cluster.run(replica.read_state(Linearizable, Journal2::clone))
    }

    /// Returns the texts of a node's alarms.
    fn alarms(&mut self, node: NodeId) -> String {
        self.cluster.run_for(Duration::from_secs(3));
        let reports = self.cluster.engine(node).reports();
        reports.iter().flat_map(|report| &report.alarms).map(|alarm| format!("{alarm:?}\n")).collect()
    }
}

/// Asserts that a request was rejected as invalid, with this reason and with this text in its message.
#[track_caller]
fn assert_invalid<T: std::fmt::Debug>(outcome: Result<T, Error>, expected_reason: InvalidReason, text: &str) {
    let error = outcome.unwrap_err();
    let is_expected =
        matches!(error.rejection(), Some(RequestError::Invalid { reason, .. }) if *reason == expected_reason);
    assert!(is_expected && error.to_string().contains(text), "{error:?}");
}
