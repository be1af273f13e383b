//! Rolling upgrades of an application, and nodes that run an outdated version.

use super::*;

#[test]
fn rolling_upgrade_reads_old_commands_and_snapshots_and_ends_with_equal_states() {
    let mut deployment = Deployment::new([VERSION_1; 3]);
    let partition = deployment.partition();
    let old_handle = deployment.log.typed::<Journal1>().partition(0);
    let new_handle = deployment.log.typed::<Journal2>().partition(0);
    // Every node gets an old snapshot with the number 1, and has the number 2 only in its log.
    assert_eq!(deployment.cluster.run(old_handle.propose(&Command1::Add(1))), Ok(1));
    deployment.cluster.run_for(Duration::from_secs(1));
    for node in NODES {
        deployment.cluster.run(deployment.cluster.replica(node, partition).snapshot()).unwrap();
    }
    assert_eq!(deployment.cluster.run(old_handle.propose(&Command1::Add(2))), Ok(2));
    let mut expected = vec![(1, false), (2, false)];

    for node in NODES {
        // The new command is rejected by an old leader and by a new one, without affecting the commands around it.
        deployment.make_leader(NodeId(1));
        let numbers = [10, 20, 30].map(|number| number + node.0);
        let commands = [Command2::Add(numbers[0]), Command2::AddMarked(99), Command2::Add(numbers[1])];
        let [before, new, after] = commands.map(|command| new_handle.propose(&command));
        let outdated = format!("because node {node} runs version 1");
        assert_invalid(deployment.cluster.run(new), InvalidReason::NewerVersion, &outdated);
        assert_eq!(deployment.cluster.run(before), Ok(expected.len() + 1));
        assert_eq!(deployment.cluster.run(after), Ok(expected.len() + 2));
        assert_eq!(
            deployment.cluster.run(old_handle.propose(&Command1::Add(numbers[2]))),
            Ok(expected.len() + 3)
        );
        expected.extend(numbers.map(|number| (number, false)));
        assert_eq!(deployment.cluster.run(new_handle.query(&(), Linearizable)), Ok(expected.len()));
        deployment.deploy(node, VERSION_2);
    }

    expected.push((99, true));
    assert_eq!(deployment.cluster.run(new_handle.propose(&Command2::AddMarked(99))), Ok(expected.len()));
    assert_eq!(deployment.cluster.run(old_handle.query(&(), Linearizable)), Ok(expected.len()));
    for node in NODES {
        assert_eq!(deployment.state(node, partition), Ok(Journal2(expected.clone())));
    }
}

#[test]
fn new_leader_rejects_a_version_that_an_offline_member_lacks() {
    let mut deployment = Deployment::new([VERSION_1; 3]);
    deployment.cluster.run_for(Duration::from_secs(1));
    deployment.cluster.kill(NodeId(3));
    deployment.deploy(NodeId(1), VERSION_2);
    deployment.deploy(NodeId(2), VERSION_2);
    let proposed = deployment.log.typed::<Journal2>().partition(0).propose(&Command2::AddMarked(1));
    assert_invalid(deployment.cluster.run(proposed), InvalidReason::NewerVersion, "node 3");
}

#[test]
fn downgraded_node_stops_with_an_alarm_until_it_is_upgraded_again() {
    for (has_snapshot, cause) in
        [(false, "cannot apply the command at offset 0"), (true, "cannot install the snapshot")]
    {
        let mut deployment = Deployment::new([VERSION_2; 3]);
        let partition = deployment.partition();
        let handle = deployment.log.typed::<Journal2>().partition(0);
        assert_eq!(deployment.cluster.run(handle.propose(&Command2::AddMarked(1))), Ok(1));
        deployment.cluster.run_for(Duration::from_secs(1));
        if has_snapshot {
            deployment.cluster.run(deployment.cluster.replica(NodeId(3), partition).snapshot()).unwrap();
        }
        deployment.deploy(NodeId(3), VERSION_1);
        let alarms = deployment.alarms(NodeId(3));
        assert!(alarms.contains(cause) && alarms.contains("must be upgraded to version 2"), "{alarms}");
        assert_eq!(
            deployment.cluster.run(handle.propose(&Command2::AddMarked(2))),
            Ok(2),
            "the others continue"
        );

        deployment.deploy(NodeId(3), VERSION_2);
        assert_eq!(deployment.state(NodeId(3), partition), Ok(Journal2(vec![(1, true), (2, true)])));
    }
}

/// A release that has added a command, but has not incremented its version.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Unversioned(Vec<u64>);

impl Schema for Unversioned {
    const NAME: &str = "journal";
    type Command = Command2;
    type Reply = usize;
    type Query = ();
    type Answer = usize;
    type Codec = Postcard;
}

impl InMemory for Unversioned {
    fn apply(&mut self, (Command2::Add(number) | Command2::AddMarked(number)): Command2) -> usize {
        self.0.push(number);
        self.0.len()
    }

    fn query(&self, (): ()) -> usize {
        self.0.len()
    }
}

/// Regression: the old replica skipped the command, and its state diverged silently. The release that corrected the
/// version then skipped the acknowledged command too.
#[test]
fn new_command_without_a_new_version_never_makes_replicas_diverge() {
    let unversioned: Build = || Box::new(Unversioned::default());
    let mut deployment = Deployment::new([VERSION_1, unversioned, VERSION_2]);
    let handle = deployment.log.typed::<Unversioned>().partition(0);
    for (leader, cause) in [(1, "node 1 cannot decode it"), (3, "node 3 knows it as a command of version 2")]
    {
        deployment.make_leader(NodeId(leader));
        let proposed = handle.propose(&Command2::AddMarked(1));
        assert_invalid(deployment.cluster.run(proposed), InvalidReason::Schema, cause);
    }
    deployment.make_leader(NodeId(2));
    assert_eq!(deployment.cluster.run(handle.propose(&Command2::AddMarked(2))), Ok(1));
    let alarms = deployment.alarms(NodeId(1));
    assert!(alarms.contains("offset 0, because this node cannot decode it"), "{alarms}");

    deployment.deploy(NodeId(1), VERSION_2);
    for node in [NodeId(1), NodeId(3)] {
        assert_eq!(deployment.state(node, deployment.partition()), Ok(Journal2(vec![(2, true)])));
    }
}
