//! Tests of the certificates that count as those of members.

use super::*;
use crate::common::{MS, PORT, SECOND};
use tidelog_net::reads::Target;

impl Cluster {
    fn peers_of(&self, id: u64) -> Vec<u64> {
        self.status(id).connected.into_iter().map(NodeId::get).collect()
    }

    fn until_bound(&mut self) {
        let is_bound = |c: &Cluster, id| {
            c.roster(id).members.values().filter(|(_, key)| key.is_some()).count() == c.running().count()
        };
        self.until("the keys", |c| c.running().all(|id| is_bound(c, id)));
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
        self.admit(id, false);
    }

    fn remove(&mut self, id: u64) {
        self.command(&Command::Remove { node: NodeId(id), force: true }).unwrap();
        self.until("the removal", |c| {
            c.running().all(|at| at == id || !c.roster(at).members.contains_key(&NodeId(id)))
        });
    }

    /// Asserts that node 1 takes these credentials neither from the running node `id` nor from a client.
    #[track_caller]
    fn shuts_out(&mut self, id: u64, tls: Tls) {
        self.until("the end of its channel", |c| !c.peers_of(1).contains(&id));
        assert!(!self.run_until(8 * SECOND, |c| c.peers_of(1).contains(&id)));
        self.connect(Some(tls.layers));
        let first = Target::Address(self.world.address(1, PORT).into());
        fails_with(self.ask(ClientRequest::status(first)), "only for the running member");
        self.act_as(ADMIN);
    }
}

#[test]
fn a_stranger_gets_nothing_and_a_client_with_tls_never_falls_back() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(1);
    cluster.connect(None);
    fails_with(
        cluster.ask(ClientRequest::admit(NodeId(66), cluster.world.address(66, PORT), false)),
        "accepts only TLS",
    );
    cluster.restart_with(1, Security::default());
    assert_eq!(cluster.append(P, "plain"), Ok(1));
    cluster.connect(Some(pki.credentials(&client("admin"))));
    fails_with(cluster.append(P, "secret"), "does not speak TLS");
}

#[test]
fn a_certificate_counts_only_with_the_key_of_the_admitted_directory() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3);
    cluster.until_bound();
    // The thief knows the cluster's id and the incarnation, and has a valid certificate.
    let (owner, thief) = (cluster.tls_of(3), pki.tls(3));
    cluster.restart_with(3, secured(thief.clone()));
    cluster.shuts_out(3, thief);
    let rotated = Tls { layers: pki.credentials(&node(3)), ..owner };
    cluster.restart_with(3, secured(rotated.clone()));
    cluster.until("the owner's return", |c| c.peers_of(3) == [1, 2]);
    cluster.connect(Some(rotated.layers.clone()));
    assert_eq!(cluster.append(P, "forwarded"), Ok(1));

    cluster.act_as(ADMIN);
    cluster.wipe(3);
    cluster.security.insert(3, secured(pki.tls(3)));
    cluster.boot(3);
    cluster.replace(3, P);
    // The replaced machine has even learned the incarnation of its successor.
    cluster.restart_with(3, secured(rotated.clone()));
    cluster.shuts_out(3, rotated);
}

#[test]
fn a_removed_node_is_refused_until_an_admin_adds_it_again() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3);
    cluster.until_bound();
    cluster.remove(3);
    cluster.shuts_out(3, cluster.tls_of(3));
    cluster.restart_with(1, secured(cluster.tls_of(1)));
    assert!(!cluster.roster(1).members.is_empty(), "the roster is there before the core's log is applied");
    cluster.shuts_out(3, cluster.tls_of(3));
    cluster.admit(3, false);
    cluster.until("its return", |c| c.peers_of(3) == [1, 2]);
}

#[test]
fn a_node_that_was_away_learns_new_members_from_one_that_it_knows_or_that_is_vouched_for() {
    for knows_one in [true, false] {
        let pki = Pki::new();
        let mut cluster = pki.cluster(3);
        cluster.until_bound();
        cluster.crash(3);
        cluster.add(&pki, 4);
        cluster.run_until(SECOND, |_| false);
        cluster.crash(1);
        if !knows_one {
            cluster.crash(2);
            // A seed proves nothing: a removed node may have its address.
            cluster.seeds = vec![cluster.world.address(4, PORT).into()];
            cluster.boot(3);
            assert!(!cluster.run_until(8 * SECOND, |c| c.peers_of(3).contains(&4)));
            cluster.crash(3);
            cluster.security.insert(3, secured(Tls { vouch_for: Some(NodeId(4)), ..cluster.tls_of(3) }));
        }
        cluster.boot(3);
        cluster.until("a channel to the new member", |c| {
            c.peers_of(3).contains(&4) && c.roster(3).members.len() == 4
        });
    }
}

#[test]
fn a_cluster_changes_its_mode_node_by_node_and_back() {
    let (pki, mut cluster) = (Pki::new(), Cluster::start(1, 3));
    let tls = [1, 2, 3].map(|id| pki.tls(id));
    let steps = [(false, false), (true, false), (true, true), (true, false), (false, false)];
    for (step, mode) in steps.map(Some).into_iter().chain([None]).enumerate() {
        for (id, tls) in (1..).zip(tls.clone()) {
            let security = mode.map(|(dials, is_required)| secured(Tls { dials, is_required, ..tls }));
            cluster.restart_with(id, security.unwrap_or_default());
            cluster.until("all channels", |c| c.running().all(|id| c.peers_of(id).len() == 2));
            cluster.run_until(2000 * MS, |_| false);
            cluster.connect((1..=4).contains(&step).then(|| pki.credentials(&client("admin")) as _));
            assert_eq!(cluster.append(P, "goes on"), Ok(3 * step as u64 + id));
        }
    }
}

#[test]
fn a_client_refuses_another_node_at_an_address_that_it_was_told() {
    use crate::common::{self, HEARTBEAT};
    let (pki, mut cluster) = (Pki::new(), common::Cluster::new(1));
    // Node 1 names the address of node 3 as that of node 2.
    for (id, nodes) in [(1, vec![(1, 1), (2, 3)]), (3, vec![(3, 3)])] {
        let nodes: Vec<_> = nodes.into_iter().map(|(id, at)| (NodeId(id), cluster.address(at))).collect();
        let mut options = tidelog_net::internal::NetOptions::new(NodeId(id), nodes, HEARTBEAT);
        options.security = secured(pki.tls(id));
        cluster.start_with(common::hello(id), options);
    }
    cluster.client(
        ADMIN,
        tidelog_net::ClientOptions::new(vec![cluster.address(1)]).tls(pki.credentials(&client("admin"))),
    );
    cluster.ask(ADMIN, 0, ClientRequest::status(Target::Node(NodeId(2))));
    assert!(cluster.run_until(10 * SECOND, |c| !c.done(ADMIN).is_empty()));
    fails_with(cluster.done(ADMIN)[0].result.clone(), "has the certificate of node 3, and should be node 2");
}

#[test]
fn a_node_reports_only_itself_and_its_own_replicas() {
    let core = tidelog_metadata::Core::bootstrap([vec![NodeId(1)]], 1);
    let members = core.map().held(P).unwrap().members.clone();
    for report in [
        Command::ReportDisk { node: NodeId(1), report: Default::default() },
        Command::Report(vec![(P, members)]),
        Command::Confirm(vec![(P, 1)]),
        Command::Attained(vec![(P, tidelog_metadata::Goal { deleted: true, ..Default::default() })]),
    ] {
        assert_eq!(
            [1, 2].map(|from| report.clone().reported_by(NodeId(from), core.map())),
            [Some(report), None]
        );
    }
    assert_eq!(Command::Left(NodeId(1)).reported_by(NodeId(1), core.map()), None);
}

/// These nodes are real, because forwarding needs a thread.
#[test]
fn an_embedded_node_forwards_under_its_own_certificate() {
    let pki = Pki::new();
    let files = [1, 2].map(|id| pki.issue(&node(id), ALWAYS));
    let nodes = crate::nodes::Nodes::start_with(&[1, 1], move |config| {
        let Files { ca, certificate, key } = files[config.node.id.0 as usize - 1].clone();
        let security = &mut config.security;
        [security.ca, security.certificate, security.key] = [ca, certificate, key].map(Some);
    });
    for id in [1, 2] {
        let cluster = nodes.engine(id).cluster().within(crate::nodes::LONG);
        cluster.create_log(&format!("of-{id}"), tidelog::LogOptions::until_trimmed()).wait().unwrap();
    }
    nodes.close();
}
