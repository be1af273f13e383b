//! The errors for wrong types, wrong codecs and wrong operations.

use super::*;
use tidelog::errors::LogRejection;
use tidelog::logs::LogChange;

/// A state machine whose reply has as many bytes as its command asks for.
#[derive(Clone, Serialize, Deserialize)]
struct Padding;

impl Schema for Padding {
    const NAME: &str = "padding";
    type Command = usize;
    type Reply = String;
    type Query = usize;
    type Answer = String;
    type Codec = Postcard;
}

impl InMemory for Padding {
    fn apply(&mut self, len: usize) -> String {
        "x".repeat(len)
    }

    fn query(&self, len: usize) -> String {
        "x".repeat(len)
    }
}

/// A schema with the journal's name, but with other types.
struct Impostor<Command, Reply>(PhantomData<(Command, Reply)>);

impl<C, R> Schema for Impostor<C, R>
where
    C: Serialize + DeserializeOwned + 'static,
    R: Serialize + DeserializeOwned + Send + 'static,
{
    const NAME: &str = "journal";
    type Command = C;
    type Reply = R;
    type Query = C;
    type Answer = R;
    type Codec = Postcard;
}

#[test]
fn handle_with_the_wrong_types_gets_an_error_and_stops_no_replica() {
    let mut deployment = Deployment::new([VERSION_2; 3]);
    let Deployment { cluster, log, .. } = &mut deployment;
    let other = log.typed::<Padding>().partition(0);
    assert_invalid(cluster.run(other.propose(&1)), InvalidReason::Schema, "`Schema::NAME` differs");
    assert_invalid(
        cluster.run(other.query(&1, Linearizable)),
        InvalidReason::NotPermitted,
        "`Schema::NAME` differs",
    );
    assert_invalid(cluster.run(log.partition(0).append("raw")), InvalidReason::Schema, "typed handle");

    let wrong_command = log.typed::<Impostor<String, usize>>().partition(0);
    assert_invalid(
        cluster.run(wrong_command.propose(&"text".into())),
        InvalidReason::Schema,
        "cannot decode it",
    );
    let wrong_query = cluster.run(wrong_command.query(&"text".into(), Linearizable));
    assert_invalid(wrong_query, InvalidReason::NotPermitted, "right types");

    let wrong_reply = log.typed::<Impostor<Command1, String>>().partition(0);
    let error = cluster.run(wrong_reply.propose(&Command1::Add(7))).unwrap_err();
    assert!(error.outcome() == Outcome::Done && error.to_string().contains("right types"), "{error}");

    let replica = cluster.engine(NodeId(1)).replica(log.partition(0).id());
    assert_invalid(
        cluster.run(replica.read_state(Linearizable, |_: &Padding| ())),
        InvalidReason::Schema,
        "Padding",
    );
    for node in NODES {
        assert_eq!(deployment.state(node, deployment.partition()), Ok(Journal2(vec![(7, false)])));
    }
}

#[test]
fn new_log_accepts_no_command_while_a_codec_differs() {
    for odd_node in NODES {
        let build_of = |node| if node == odd_node { VERSION_1_WITH_JSON } else { VERSION_1 };
        let mut deployment = Deployment::new(NODES.map(build_of));
        // Whichever node leads, a command in the odd node's codec never enters the log.
        let in_json = deployment.log.typed::<Journal1<Json>>().partition(0).propose(&Command1::Add(1));
        assert_invalid(deployment.cluster.run(in_json), InvalidReason::Schema, "uses another codec");
        deployment.cluster.run_for(Duration::from_secs(1));
        let handle = deployment.log.typed::<Journal1>().partition(0);
        let cause = format!("because node {odd_node} uses another codec");
        assert_invalid(
            deployment.cluster.run(handle.propose(&Command1::Add(2))),
            InvalidReason::Schema,
            &cause,
        );

        deployment.deploy(odd_node, VERSION_1);
        assert_eq!(deployment.cluster.run(handle.propose(&Command1::Add(3))), Ok(1));
    }
}

#[test]
fn node_that_restarts_with_another_codec_stops_instead_of_diverging() {
    let mut deployment = Deployment::new([VERSION_1; 3]);
    let handle = deployment.log.typed::<Journal1>().partition(0);
    assert_eq!(deployment.cluster.run(handle.propose(&Command1::Add(1))), Ok(1));
    deployment.cluster.run_for(Duration::from_secs(1));
    deployment.deploy(NodeId(1), VERSION_1_WITH_JSON);
    let alarms = deployment.alarms(NodeId(1));
    assert!(alarms.contains("uses another codec"), "{alarms}");
    assert_eq!(deployment.cluster.run(handle.propose(&Command1::Add(2))), Ok(2));
}

#[test]
fn oversized_reply_says_that_the_command_was_applied() {
    let Deployment { mut cluster, log, .. } = Deployment::new([|| Box::new(Padding); 3]);
    let handle = log.typed::<Padding>().partition(0);
    // The length of the string takes three bytes.
    let largest = 32_767 - 3;
    assert_eq!(cluster.run(handle.propose(&largest)).map(|reply| reply.len()), Ok(largest));
    let error = cluster.run(handle.propose(&(largest + 1))).unwrap_err();
    assert!(matches!(&error, Error::NoResult(cause) if cause.was_applied()), "{error:?}");
    assert!(error.outcome() == Outcome::Done && error.to_string().contains("32 KiB"), "{error}");
    let answer = cluster.run(handle.query(&40_000, Linearizable));
    assert!(matches!(answer, Err(Error::Rejected(RequestError::TooLarge { .. }))), "{answer:?}");
}

/// Regression: the commands around it failed too, with an error that said that they were too large.
#[test]
fn oversized_command_fails_alone() {
    let Deployment { mut cluster, .. } = Deployment::new([VERSION_1; 3]);
    let options = LogOptions::until_trimmed().record_bytes_max(1000);
    let writer = cluster.run(cluster.client().cluster().create_log("limited", options)).unwrap().writer();
    let sends = [10, 2000, 1000, 1001, 10].map(|bytes| writer.send("key", vec![0; bytes]));
    let offsets = sends.map(|send| cluster.run(send).ok().map(|appended| appended.offsets.start.0));
    assert_eq!(offsets, [Some(0), None, Some(1), None, Some(2)]);
}

/// Regression: such a query succeeded only while the node had a replica.
#[test]
fn oversized_query_fails_on_a_node_with_a_replica_too() {
    let Deployment { mut cluster, .. } = Deployment::new([VERSION_1; 3]);
    let engine = cluster.engine(NodeId(1));
    let log = cluster.run(engine.cluster().open_log(LOG)).unwrap().typed::<Impostor<String, usize>>();
    let answer = cluster.run(log.partition(0).query(&"x".repeat(32 << 10), Linearizable));
    assert!(matches!(answer, Err(Error::Rejected(RequestError::TooLarge { .. }))), "{answer:?}");
}

/// A state that postcard encodes, but cannot decode.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Unreadable {
    count: usize,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

impl Schema for Unreadable {
    const NAME: &str = "unreadable";
    type Command = ();
    type Reply = usize;
    type Query = ();
    type Answer = ();
    type Codec = Postcard;
}

impl InMemory for Unreadable {
    fn apply(&mut self, (): ()) -> usize {
        self.count += 1;
        self.count
    }

    fn query(&self, (): ()) {}
}

/// Regression: the snapshot replaced the log, and the state was lost at the next restart.
#[test]
fn snapshot_that_cannot_be_decoded_does_not_replace_the_log() {
    let build: Build = || Box::new(Unreadable::default());
    let mut deployment = Deployment::new([build; 3]);
    let handle = deployment.log.typed::<Unreadable>().partition(0);
    assert_eq!(deployment.cluster.run(handle.propose(&())), Ok(1));
    deployment.cluster.run_for(Duration::from_secs(1));
    for node in NODES {
        let snapshot = deployment.cluster.replica(node, deployment.partition()).snapshot();
        let error = deployment.cluster.run(snapshot).unwrap_err();
        assert!(error.to_string().contains("check the serde attributes"), "{error}");
        deployment.deploy(node, build);
    }
    assert_eq!(deployment.cluster.run(handle.propose(&())), Ok(2));
}

/// Regression: the first command could be acknowledged before the consistent core knew of the state machine.
#[test]
fn log_with_any_retention_cannot_grow_after_its_first_command() {
    let mut cluster = TestCluster::new(1, |_| tidelog::machines(|_| Some(Padding)));
    let catalog = cluster.engine(NodeId(1)).cluster();
    for number in 0..10 {
        let name = format!("log-{number}");
        let log = cluster.run(catalog.create_log(&name, LogOptions::until_trimmed())).unwrap();
        cluster.run(log.typed::<Padding>().partition(0).propose(&1)).unwrap();
        let error = cluster.run(catalog.alter_log(&name, LogChange::new().partitions(2))).unwrap_err();
        assert_eq!(error, Error::from(LogRejection::HasStateMachine { name }));
    }
}

/// Regression: after partitions were added to a ledger, most of its accounts read as empty.
#[test]
fn adding_partitions_to_a_log_with_a_state_machine_needs_force() {
    let Deployment { mut cluster, .. } = Deployment::new([VERSION_1; 3]);
    let catalog = cluster.client().cluster();
    let growth = || LogChange::new().partitions(2);
    // The retention setting protects a new log, and the replicas' reports protect any other.
    for until_snapshotted in [true, false] {
        if !until_snapshotted {
            cluster.run(catalog.alter_log(LOG, LogChange::new().until_snapshotted(false))).unwrap();
            cluster.run_for(Duration::from_secs(1));
        }
        let error = cluster.run(catalog.alter_log(LOG, growth())).unwrap_err();
        assert_eq!(error, Error::from(LogRejection::HasStateMachine { name: LOG.into() }));
    }
    assert_eq!(cluster.run(catalog.alter_log(LOG, growth().force())).unwrap().partition_count(), 2);
}

/// Regression: once an operator had set a quota, the application did not come back from its next restart.
#[test]
fn creating_a_log_at_every_start_survives_changed_settings() {
    let Deployment { mut cluster, log, .. } = Deployment::new([VERSION_1; 3]);
    let catalog = cluster.client().cluster();
    cluster.run(catalog.alter_log(LOG, LogChange::new().quota(Some(1 << 30)).partitions(2).force())).unwrap();
    let again = cluster.run(catalog.create_log(LOG, LogOptions::until_snapshotted())).unwrap();
    assert_eq!((log.is_new(), again.is_new(), again.id()), (true, false, log.id()));
    assert_eq!(again.info().settings.quota_bytes.map(u64::from), Some(1 << 30));
    let error =
        cluster.run(catalog.create_log(LOG, LogOptions::until_snapshotted().partitions(3))).unwrap_err();
    assert_eq!(
        error,
        Error::from(LogRejection::FewerPartitions { name: LOG.into(), existing: 2, requested: 3 })
    );
}

#[test]
fn node_without_a_replica_says_so_and_forwards_queries() {
    let mut deployment = Deployment::new([VERSION_2; 3]);
    let partition = deployment.partition();
    deployment.cluster.run(deployment.cluster.client().consistent_core().set_balancing(false)).unwrap();
    deployment.builds.borrow_mut().insert(NodeId(4), VERSION_2);
    deployment.cluster.add(NodeId(4)).unwrap();
    deployment.cluster.run_for(Duration::from_secs(3));
    assert_eq!(deployment.state(NodeId(4), partition), Err(RequestError::NoSuchPartition(partition).into()));

    let cluster = &mut deployment.cluster;
    let engine = cluster.engine(NodeId(4));
    let handle = cluster.run(engine.cluster().open_log(LOG)).unwrap().typed::<Journal2>().partition(0);
    assert_eq!(cluster.run(handle.propose(&Command2::Add(1))), Ok(1));
    assert_eq!(cluster.run(handle.query(&(), Linearizable)), Ok(1));
    cluster.kill(NodeId(4));
    assert_eq!(
        cluster.run(handle.propose(&Command2::Add(2))).map_err(|error| error.outcome()),
        Err(Outcome::NotDone)
    );
}
