//! Two ends of one connection, without a network.

use super::*;
use crate::common::{self, HEARTBEAT, SECOND};
use std::os::unix::fs::PermissionsExt;
use tidelog_connection::{ByteLayer, LayerFactory};
use tidelog_net::internal::NetOptions;

/// Runs a handshake, in pieces of seven bytes. Returns the dialling and the accepting end, or their errors.
fn shake(dials: &Credentials, accepts: &Credentials) -> [Result<Box<dyn ByteLayer>, String>; 2] {
    let (mut ends, mut results) = ([dials.dialled(), accepts.accepted()], [Ok(()), Ok(())]);
    for from in [0, 1, 0, 1, 0] {
        for piece in ends[from].encode(&[]).chunks(7) {
            if results[1 - from].is_ok() {
                results[1 - from] = ends[1 - from].decode(piece, &mut |_| panic!("no frame was sent"));
            }
        }
    }
    let mut results = results.into_iter();
    ends.map(|end| results.next().unwrap().map(|()| end))
}

#[test]
fn both_ends_name_the_fault_of_a_certificate() {
    let (pki, other) = (Pki::new(), Pki::new());
    let good = pki.credentials(&node(1));
    let of_other_ca = Files { ca: pki.dir.path().join("ca.pem"), ..other.issue(&node(2), ALWAYS) };
    std::fs::write(pki.dir.path().join("cluster"), "staging").unwrap();
    let of_other_cluster = Authority::open(pki.dir.path()).unwrap().issue(&node(3), &[], ALWAYS).unwrap();
    for (files, judge_says, holder_hears) in [
        (pki.issue(&node(2), years(1)..years(2)), "has expired", "has expired or"),
        (pki.issue(&node(2), years(400)..years(500)), "is not valid yet", "is not valid yet"),
        (of_other_ca, "not signed by a CA", "not signed by a CA"),
        (of_other_cluster, "cluster", "cluster"),
    ] {
        let bad = Credentials::load(files).unwrap();
        let ([bad_dials, good_accepts], [good_dials, bad_accepts]) = (shake(&bad, &good), shake(&good, &bad));
        [good_accepts, good_dials].into_iter().for_each(|end| fails_with(end, judge_says));
        [bad_accepts, bad_dials].into_iter().for_each(|end| fails_with(end, holder_hears));
    }
    assert!(
        shake(&good, &pki.credentials(&client("shop"))).iter().all(Result::is_err),
        "a client cannot pose as a node"
    );
}

#[test]
fn a_node_does_not_start_with_files_that_cannot_work() {
    let pki = Pki::new();
    let (files, load) = (pki.issue(&node(1), ALWAYS), |files| Credentials::load_node(files, NodeId(1)));
    let valid = load(files.clone()).unwrap().validity().unwrap();
    assert_eq!(Duration::from_millis(valid.start.get())..Duration::from_millis(valid.end.get()), ALWAYS);
    fails_with(load(pki.issue(&node(2), ALWAYS)), "names node 2, and this is node 1");
    fails_with(load(pki.issue(&node(1), years(1)..years(2))), "has expired");
    fails_with(load(Files { key: pki.issue(&node(1), ALWAYS).key, ..files.clone() }), "not the key of");
    fails_with(load(Files { certificate: files.ca.clone(), ..files.clone() }), "has no valid name");
    std::fs::set_permissions(&files.key, PermissionsExt::from_mode(0o644)).unwrap();
    fails_with(load(files), "others have access");
}

#[test]
fn keys_on_p521_are_rejected_with_the_supported_types() {
    let (pki, load) = (Pki::new(), |files| Credentials::load_node(files, NodeId(1)));
    let files = pki.issue(&node(1), ALWAYS);
    // PKCS #8 for the curve P-521, with the scalar 1.
    let key = format!("MGACAQAwEAYHKoZIzj0CAQYFK4EEACMESTBHAgEBBEIA{}AAE=", "A".repeat(84));
    let label = "PRIVATE KEY";
    std::fs::write(&files.key, format!("-----BEGIN {label}-----\n{key}\n-----END {label}-----\n")).unwrap();
    fails_with(load(files), "the type of this key is not supported: use ECDSA on P-256");
    let files = pki.issue(&node(1), ALWAYS);
    std::fs::write(&files.ca, include_str!("p521/ca.pem")).unwrap();
    std::fs::write(&files.certificate, include_str!("p521/node.pem")).unwrap();
    fails_with(load(files), "has a CA whose key or signature algorithm is not supported: use ECDSA on P-256");
}

#[test]
fn frames_are_neither_readable_nor_changeable_on_the_way() {
    let pki = Pki::new();
    let [mut sender, mut receiver] =
        shake(&pki.credentials(&client("shop")), &pki.credentials(&node(1))).map(Result::unwrap);
    assert_eq!(receiver.proven().unwrap().principal, client("shop"));
    let (secret, mut got) = ("secret".repeat(10_000), Vec::new());
    let wire = sender.encode(&[secret.clone().into()]);
    assert!(!wire.windows(6).any(|bytes| bytes == b"secret"));
    receiver.decode(&wire, &mut |bytes| got.extend_from_slice(bytes)).unwrap();
    assert_eq!(got, secret.as_bytes());
    let mut wire = sender.encode(&[secret.into()]);
    wire[100] ^= 1;
    assert!(receiver.decode(&wire, &mut |_| panic!("a changed record is passed on")).is_err());
}

#[test]
fn new_files_are_taken_and_prove_the_same_directory() {
    let (old, new) = (Pki::new(), Pki::new());
    let (files, next) = (old.issue(&node(1), years(1)..years(400)), new.issue(&node(1), ALWAYS));
    let (own, peer) = (Credentials::load_node(files.clone(), NodeId(1)).unwrap(), new.credentials(&node(2)));
    let [key, _] = [&own, &peer].map(|it| it.open_directory(&new.new_dir()).unwrap());
    assert!(shake(&own, &peer)[1].is_err());
    let before = own.validity();
    for (from, to) in [(next.key, files.key), (next.certificate, files.certificate), (next.ca, files.ca)] {
        std::fs::rename(from, to).unwrap();
    }
    crate::nodes::wait_for("the reload", || (own.validity() != before).then_some(()));
    let [_, accepted] = shake(&own, &peer);
    assert_eq!(accepted.unwrap().proven().unwrap().key, Some(key));
}

/// Starts the transports of three nodes.
fn transports(seed: u64, tls: [Tls; 3]) -> common::Cluster {
    let mut cluster = common::Cluster::new(seed);
    let nodes: Vec<_> = (1..=3).map(|node| (NodeId(node), cluster.address(node))).collect();
    for (id, tls) in (1..).zip(tls) {
        let options =
            NetOptions { security: secured(tls), ..NetOptions::new(NodeId(id), nodes.clone(), HEARTBEAT) };
        cluster.start_with(common::hello(id), options);
    }
    cluster
}

#[test]
fn messages_of_any_size_arrive_whole_through_tls() {
    let pki = Pki::new();
    for seed in 0..3 {
        let mut cluster = transports(seed, [1, 2, 3].map(|id| pki.tls(id)));
        assert!(cluster.run_until(2 * SECOND, common::Cluster::all_up), "seed {seed}");
        cluster.run(SECOND);
        let appends: Vec<_> = (0..15).map(|round| common::append(round, 64 << round)).collect();
        assert!(appends.iter().all(|message| cluster.send(1, 2, message.clone())));
        cluster.until(5 * SECOND, |c| c.nodes[&2].heard.len() == 15);
        for ((_, heard), sent) in cluster.nodes[&2].heard.iter().zip(&appends) {
            assert!(
                heard.records == sent.records && common::is_aligned_if_large(&heard.records[0]),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn a_node_with_a_wrong_certificate_gets_no_channel_and_leaves_nothing_behind() {
    let (pki, other) = (Pki::new(), Pki::new());
    for wrong in [other.tls(3), pki.tls(7), Tls { layers: pki.credentials(&client("admin")), ..pki.tls(3) }] {
        let mut cluster = transports(1, [pki.tls(1), pki.tls(2), wrong]);
        cluster.run(10 * SECOND);
        assert_eq!([1, 2, 3].map(|node| cluster.nodes[&node].up.clone()), [vec![2], vec![1], vec![]]);
        cluster.until(60 * SECOND, |c| [1, 2, 3].map(|node| c.nodes[&node].net.connections()) == [1, 1, 0]);
    }
}

#[test]
fn a_handshake_has_few_certificates_and_few_bytes() {
    let pki = Pki::new();
    let good = pki.credentials(&node(1));
    let with_chain = |count: usize| {
        let files = pki.issue(&client("shop"), ALWAYS);
        let [own, ca] = [&files.certificate, &files.ca].map(|path| std::fs::read_to_string(path).unwrap());
        std::fs::write(&files.certificate, own + &ca.repeat(count)).unwrap();
        let [_, accepted] = shake(&Credentials::load(files).unwrap(), &good);
        accepted
    };
    with_chain(4).unwrap();
    fails_with(with_chain(5), "comes with 5 further certificates");
    fails_with(with_chain(100), "handshake has more than");
}
