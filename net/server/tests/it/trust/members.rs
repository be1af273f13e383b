//! Tests of node identity under TLS. A node's certificate alone does not make it a member. Each data directory has its
//! own key pair, and the node must also prove that it has the key of the directory that was admitted to the cluster.
//!
//! The consistent core records these keys. Each node copies them into its peer allowlist, and accepts channels only
//! from the members on it.

use super::*;
use crate::common::{MS, PORT, SECOND};
use tidelog_net::reads::Target;

impl Cluster {
    /// Returns the nodes to which node `id` has a channel.
    fn peers_of(&self, id: u64) -> Vec<u64> {
        self.status(id).connected.into_iter().map(NodeId::get).collect()
    }

    /// Waits until every running node's peer allowlist has the directory keys of all running nodes.
    fn wait_for_directory_keys(&mut self) {
        let has_all_keys = |c: &Cluster, id| {
            c.allowlist(id).members.values().filter(|(_, key)| key.is_some()).count() == c.running().count()
        };
        self.until("the directory keys", |c| c.running().all(|id| has_all_keys(c, id)));
    }

    fn restart_with(&mut self, id: u64, security: Security) {
        self.crash(id);
        self.security.insert(id, security);
        self.boot(id);
    }

    fn tls_of(&self, id: u64) -> Tls {
        self.security[&id].tls.clone().unwrap()
    }

    /// Adds a node with a new data directory.
    fn add(&mut self, pki: &Pki, id: u64) {
        self.security.insert(id, secured(pki.tls(id)));
        self.wiped.insert(id);
        self.boot(id);
        let replace = false;
        self.admit(id, replace);
    }

    fn remove(&mut self, id: u64) {
        self.command(&Command::Remove { node: NodeId(id), force: true }).unwrap();
        self.until("the removal", |c| {
            c.running().all(|peer| peer == id || !c.allowlist(peer).members.contains_key(&NodeId(id)))
        });
    }

    /// Asserts that node 1 rejects these credentials, both from the running node `id` and from a client.
    #[track_caller]
    fn assert_excluded(&mut self, id: u64, tls: Tls) {
        self.until("the channel to close", |c| !c.peers_of(1).contains(&id));
        assert!(!self.run_until(8 * SECOND, |c| c.peers_of(1).contains(&id)));
        self.connect(Some(tls.layer_factory));
        let node_1 = Target::Address(self.world.address(1, PORT).into());
        assert_fails_with(self.request(ClientRequest::status(node_1)), "only be used by the running member");
        self.act_as(ADMIN);
    }
}

#[test]
fn plaintext_client_is_rejected_and_tls_client_never_downgrades() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    // A client without TLS tries to add a node.
    cluster.connect(None);
    assert_fails_with(
        cluster.request(ClientRequest::admit(NodeId(66), cluster.world.address(66, PORT), false)),
        "accepts only TLS",
    );
    // Restart the node in plaintext mode.
    cluster.restart_with(1, Security::default());
    assert_eq!(cluster.append(PARTITION, "plain"), Ok(1));
    cluster.connect(Some(pki.credentials(&client("admin"))));
    assert_fails_with(cluster.append(PARTITION, "secret"), "does not use TLS");
}

#[test]
fn node_certificate_requires_key_of_admitted_directory() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3);
    cluster.wait_for_directory_keys();
    // The impostor runs on node 3's disk, so it knows the cluster ID and the incarnation. It also has a valid
    // certificate, but not the directory key.
    let original_tls = cluster.tls_of(3);
    let impostor_tls = pki.tls(3);
    cluster.restart_with(3, secured(impostor_tls.clone()));
    cluster.assert_excluded(3, impostor_tls);
    // With the original directory key, a new certificate is accepted, both from the node and from a client.
    let rotated_tls = Tls { layer_factory: pki.credentials(&node(3)), ..original_tls };
    cluster.restart_with(3, secured(rotated_tls.clone()));
    cluster.until("the real node 3 to reconnect", |c| c.peers_of(3) == [1, 2]);
    cluster.connect(Some(rotated_tls.layer_factory.clone()));
    assert_eq!(cluster.append(PARTITION, "forwarded"), Ok(1));

    cluster.act_as(ADMIN);
    cluster.wipe(3);
    cluster.security.insert(3, secured(pki.tls(3)));
    cluster.boot(3);
    cluster.replace(3, PARTITION);
    // The old directory key is now rejected, even from a node that knows the incarnation of the new directory.
    cluster.restart_with(3, secured(rotated_tls.clone()));
    cluster.assert_excluded(3, rotated_tls);
}

#[test]
fn removed_node_is_rejected_until_readmitted() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3);
    cluster.wait_for_directory_keys();
    cluster.remove(3);
    cluster.assert_excluded(3, cluster.tls_of(3));
    cluster.restart_with(1, secured(cluster.tls_of(1)));
    assert!(
        !cluster.allowlist(1).members.is_empty(),
        "the peer allowlist is loaded before the core's log is applied"
    );
    cluster.assert_excluded(3, cluster.tls_of(3));
    let replace = false;
    cluster.admit(3, replace);
    cluster.until("node 3 to reconnect", |c| c.peers_of(3) == [1, 2]);
}

/// Node 4 joins while node 3 is offline. Node 3 accepts it only once a member that it already knows has sent a newer
/// allowlist, or once an operator starts it with node 4 as the trusted member.
#[test]
fn offline_node_learns_new_members_from_known_or_vouched_peer() {
    for has_known_peer in [true, false] {
        let pki = Pki::new();
        let mut cluster = pki.cluster(3);
        cluster.wait_for_directory_keys();
        cluster.crash(3);
        cluster.add(&pki, 4);
        cluster.run_until(SECOND, |_| false);
        cluster.crash(1);
        if !has_known_peer {
            cluster.crash(2);
            // A seed address is not enough to trust a node, because a removed node may be listening there.
            cluster.seeds = vec![cluster.world.address(4, PORT).into()];
            cluster.boot(3);
            assert!(!cluster.run_until(8 * SECOND, |c| c.peers_of(3).contains(&4)));
            cluster.crash(3);
            cluster.security.insert(3, secured(Tls { trusted_member: Some(NodeId(4)), ..cluster.tls_of(3) }));
        }
        cluster.boot(3);
        cluster.until("a channel to the new member", |c| {
            c.peers_of(3).contains(&4) && c.allowlist(3).members.len() == 4
        });
    }
}

#[test]
fn rolling_restart_enables_and_disables_tls() {
    let pki = Pki::new();
    let mut cluster = Cluster::start(1, 3);
    let tls = [1, 2, 3].map(|id| pki.tls(id));
    // Each step is `(dials_with_tls, is_required)` for one rolling restart. A final step removes TLS altogether.
    let steps = [(false, false), (true, false), (true, true), (true, false), (false, false)];
    for (step, mode) in steps.map(Some).into_iter().chain([None]).enumerate() {
        for (id, tls) in (1..).zip(tls.clone()) {
            let security =
                mode.map(|(dials_with_tls, is_required)| secured(Tls { dials_with_tls, is_required, ..tls }));
            cluster.restart_with(id, security.unwrap_or_default());
            cluster.until("all channels", |c| c.running().all(|id| c.peers_of(id).len() == 2));
            cluster.run_until(2000 * MS, |_| false);
            // The client uses TLS whenever all three nodes have certificates.
            cluster.connect((1..=4).contains(&step).then(|| pki.credentials(&client("admin")) as _));
            // Each restart adds one record, so no record was lost if the offset is the number of restarts.
            assert_eq!(cluster.append(PARTITION, "goes on"), Ok(3 * step as u64 + id));
        }
    }
}

#[test]
fn client_rejects_wrong_node_at_advertised_address() {
    use crate::common::{self, HEARTBEAT};
    let pki = Pki::new();
    let mut cluster = common::Cluster::new(1);
    // Node 1 advertises the address of node 3 as the address of node 2. Each node gets a list of node IDs, with the
    // machines at whose addresses it believes them to be.
    for (id, nodes) in [(1, vec![(1, 1), (2, 3)]), (3, vec![(3, 3)])] {
        let nodes: Vec<_> =
            nodes.into_iter().map(|(id, machine)| (NodeId(id), cluster.address(machine))).collect();
        let mut options = tidelog_net::internal::NetOptions::new(NodeId(id), nodes, HEARTBEAT);
        options.security = secured(pki.tls(id));
        cluster.start_with(common::hello(id), options);
    }
    cluster.add_client(
        ADMIN,
        tidelog_net::ClientOptions::new(vec![cluster.address(1)]).tls(pki.credentials(&client("admin"))),
    );
    cluster.submit(ADMIN, 0, ClientRequest::status(Target::Node(NodeId(2))));
    assert!(cluster.run_until(10 * SECOND, |c| !c.finished(ADMIN).is_empty()));
    assert_fails_with(
        cluster.finished(ADMIN)[0].result.clone(),
        "expected node 2, but found the certificate of node 3",
    );
}

/// Nodes send reports to the consistent core. The only partition has its replica on node 1, so the core must accept
/// these reports from node 1, and drop them if they come from node 2.
#[test]
fn node_may_report_only_itself_and_its_replicas() {
    let core = tidelog_metadata::Core::bootstrap([vec![NodeId(1)]], 1);
    let members = core.map().entry(PARTITION).unwrap().members.clone();
    for report in [
        Command::ReportDisk { node: NodeId(1), report: Default::default() },
        Command::ReportMembers(vec![(PARTITION, members)]),
        Command::ConfirmMoves(vec![(PARTITION, 1)]),
        Command::ReportCommittedState(vec![(
            PARTITION,
            tidelog_metadata::DesiredState { deleted: true, ..Default::default() },
        )]),
    ] {
        assert_eq!(
            [1, 2].map(|from| report.clone().restrict_to_sender(NodeId(from), core.map())),
            [Some(report), None]
        );
    }
    // This command is not a report, so it is dropped whichever node sends it.
    assert_eq!(Command::NodeLeft(NodeId(1)).restrict_to_sender(NodeId(1), core.map()), None);
}

/// A node that is embedded in an application forwards requests to the leader, and authenticates them with its own
/// certificate. The test uses real nodes instead of simulated ones, because forwarding needs a thread.
#[test]
fn embedded_node_forwards_with_its_own_certificate() {
    let pki = Pki::new();
    let files = [1, 2].map(|id| pki.issue(&node(id), ALWAYS_VALID));
    // Two nodes with one address each, so that one of them is a follower and has to forward.
    let nodes = crate::nodes::Nodes::start_with(&[1, 1], move |config| {
        let Files { ca, certificate, key } = files[config.node.id.0 as usize - 1].clone();
        let security = &mut config.security;
        [security.ca, security.certificate, security.key] = [ca, certificate, key].map(Some);
    });
    for id in [1, 2] {
        let cluster = nodes.engine(id).cluster().within(crate::nodes::LONG_TIMEOUT);
        cluster.create_log(&format!("of-{id}"), tidelog::LogOptions::until_trimmed()).wait().unwrap();
    }
    nodes.close();
}
