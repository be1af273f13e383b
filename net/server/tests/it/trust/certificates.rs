//! Tests of certificate validation and the TLS layer. Most connect the two ends of a connection directly, without a
//! network.

use super::*;
use crate::common::{self, HEARTBEAT, SECOND};
use std::os::unix::fs::PermissionsExt;
use tidelog_connection::{ByteLayer, LayerFactory};
use tidelog_net::internal::NetOptions;

/// Runs a handshake, delivering the bytes in chunks of seven. Returns the dialling and the accepting end, or their
/// errors.
fn handshake(dialer: &Credentials, acceptor: &Credentials) -> [Result<Box<dyn ByteLayer>, String>; 2] {
    let mut ends = [dialer.client_layer(), acceptor.server_layer()];
    let mut results = [Ok(()), Ok(())];
    // The two ends take turns sending, starting with the dialler. Five turns deliver the handshake and any alert.
    for sender in [0, 1, 0, 1, 0] {
        for chunk in ends[sender].encode(&[]).chunks(7) {
            if results[1 - sender].is_ok() {
                results[1 - sender] = ends[1 - sender].decode(chunk, &mut |_| panic!("no frame was sent"));
            }
        }
    }
    let mut results = results.into_iter();
    ends.map(|end| results.next().unwrap().map(|()| end))
}

#[test]
fn both_ends_report_why_certificate_is_invalid() {
    let pki = Pki::new();
    let other_pki = Pki::new();
    let valid_credentials = pki.credentials(&node(1));
    let other_ca_files =
        Files { ca: pki.dir.path().join("ca.pem"), ..other_pki.issue(&node(2), ALWAYS_VALID) };
    // The CA reads the cluster's name from this file, so it now issues certificates for another cluster.
    std::fs::write(pki.dir.path().join("cluster"), "staging").unwrap();
    let other_cluster_files =
        Authority::open(pki.dir.path()).unwrap().issue(&node(3), &[], ALWAYS_VALID).unwrap();
    // Each case has the error at the end that verifies the invalid certificate, and the error at the end that holds it.
    for (files, verifier_error, holder_error) in [
        (pki.issue(&node(2), years(1)..years(2)), "has expired", "has expired or"),
        (pki.issue(&node(2), years(400)..years(500)), "is not valid yet", "is not valid yet"),
        (other_ca_files, "not signed by a CA", "not signed by a CA"),
        (other_cluster_files, "cluster", "cluster"),
    ] {
        let invalid_credentials = Credentials::load(files).unwrap();
        let [invalid_dialer, valid_acceptor] = handshake(&invalid_credentials, &valid_credentials);
        let [valid_dialer, invalid_acceptor] = handshake(&valid_credentials, &invalid_credentials);
        [valid_acceptor, valid_dialer].into_iter().for_each(|end| assert_fails_with(end, verifier_error));
        [invalid_acceptor, invalid_dialer].into_iter().for_each(|end| assert_fails_with(end, holder_error));
    }
    assert!(
        handshake(&valid_credentials, &pki.credentials(&client("shop"))).iter().all(Result::is_err),
        "a client cannot pose as a node"
    );
}

#[test]
fn node_rejects_unusable_certificate_files() {
    let pki = Pki::new();
    let (files, load) = (pki.issue(&node(1), ALWAYS_VALID), |files| Credentials::load_node(files, NodeId(1)));
    let validity = load(files.clone()).unwrap().validity().unwrap();
    assert_eq!(
        Duration::from_millis(validity.start.get())..Duration::from_millis(validity.end.get()),
        ALWAYS_VALID
    );
    assert_fails_with(load(pki.issue(&node(2), ALWAYS_VALID)), "is for node 2, but this is node 1");
    assert_fails_with(load(pki.issue(&node(1), years(1)..years(2))), "has expired");
    assert_fails_with(
        load(Files { key: pki.issue(&node(1), ALWAYS_VALID).key, ..files.clone() }),
        "does not match the certificate",
    );
    assert_fails_with(load(Files { certificate: files.ca.clone(), ..files.clone() }), "has no valid name");
    std::fs::set_permissions(&files.key, PermissionsExt::from_mode(0o644)).unwrap();
    assert_fails_with(load(files), "accessible to other users");
}

#[test]
fn keys_on_p521_are_rejected_with_the_supported_types() {
    let pki = Pki::new();
    let load = |files| Credentials::load_node(files, NodeId(1));
    let files = pki.issue(&node(1), ALWAYS_VALID);
    // PKCS #8 for the curve P-521, with the scalar 1.
    let key = format!("MGACAQAwEAYHKoZIzj0CAQYFK4EEACMESTBHAgEBBEIA{}AAE=", "A".repeat(84));
    let label = "PRIVATE KEY";
    std::fs::write(&files.key, format!("-----BEGIN {label}-----\n{key}\n-----END {label}-----\n")).unwrap();
    assert_fails_with(load(files), "the type of this key is not supported: use ECDSA on P-256");
    let files = pki.issue(&node(1), ALWAYS_VALID);
    std::fs::write(&files.ca, include_str!("p521/ca.pem")).unwrap();
    std::fs::write(&files.certificate, include_str!("p521/node.pem")).unwrap();
    assert_fails_with(
        load(files),
        "has a CA whose key or signature algorithm is not supported: use ECDSA on P-256",
    );
}

#[test]
fn frames_are_encrypted_and_tamper_proof() {
    let pki = Pki::new();
    let [mut sender, mut receiver] =
        handshake(&pki.credentials(&client("shop")), &pki.credentials(&node(1))).map(Result::unwrap);
    assert_eq!(receiver.verified_identity().unwrap().principal, client("shop"));
    let secret = "secret".repeat(10_000);
    let mut received = Vec::new();
    let ciphertext = sender.encode(&[secret.clone().into()]);
    assert!(!ciphertext.windows(6).any(|bytes| bytes == b"secret"));
    receiver.decode(&ciphertext, &mut |bytes| received.extend_from_slice(bytes)).unwrap();
    assert_eq!(received, secret.as_bytes());
    let mut ciphertext = sender.encode(&[secret.into()]);
    ciphertext[100] ^= 1;
    assert!(receiver.decode(&ciphertext, &mut |_| panic!("a tampered record was delivered")).is_err());
}

/// A node proves to its peers which data directory it has, with a key pair that is stored in that directory. The key
/// must stay the same when the certificate files change.
#[test]
fn rotated_certificate_is_reloaded_and_keeps_directory_key() {
    let old_pki = Pki::new();
    let new_pki = Pki::new();
    let files = old_pki.issue(&node(1), years(1)..years(400));
    let new_files = new_pki.issue(&node(1), ALWAYS_VALID);
    let local = Credentials::load_node(files.clone(), NodeId(1)).unwrap();
    let peer = new_pki.credentials(&node(2));
    let [directory_key, _] = [&local, &peer].map(|it| it.open_directory(&new_pki.new_dir()).unwrap());
    // The peer trusts only the new CA, so it rejects the old certificate.
    assert!(handshake(&local, &peer)[1].is_err());
    let old_validity = local.validity();
    for (from, to) in
        [(new_files.key, files.key), (new_files.certificate, files.certificate), (new_files.ca, files.ca)]
    {
        std::fs::rename(from, to).unwrap();
    }
    crate::nodes::wait_for("the reload", || (local.validity() != old_validity).then_some(()));
    let [_, acceptor] = handshake(&local, &peer);
    assert_eq!(acceptor.unwrap().verified_identity().unwrap().key, Some(directory_key));
}

/// Starts three nodes that have only a network layer, with these TLS settings.
fn start_transports(seed: u64, tls: [Tls; 3]) -> common::Cluster {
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
fn messages_of_any_size_arrive_intact_over_tls() {
    let pki = Pki::new();
    for seed in 0..3 {
        let mut cluster = start_transports(seed, [1, 2, 3].map(|id| pki.tls(id)));
        assert!(cluster.run_until(2 * SECOND, common::Cluster::all_up), "seed {seed}");
        cluster.run(SECOND);
        // Raft appends of 64 bytes to 1 MiB.
        let appends: Vec<_> = (0..15).map(|round| common::append(round, 64 << round)).collect();
        assert!(appends.iter().all(|message| cluster.send(1, 2, message.clone())));
        cluster.until(5 * SECOND, |c| c.nodes[&2].received.len() == 15);
        for ((_, received), sent) in cluster.nodes[&2].received.iter().zip(&appends) {
            assert!(
                received.records == sent.records && common::is_aligned_if_large(&received.records[0]),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn node_with_wrong_certificate_gets_no_channel_and_leaks_no_connections() {
    let pki = Pki::new();
    let other_pki = Pki::new();
    // Node 3 has a certificate from another CA, that of another node, or that of a client.
    for wrong_tls in
        [other_pki.tls(3), pki.tls(7), Tls { layer_factory: pki.credentials(&client("admin")), ..pki.tls(3) }]
    {
        let mut cluster = start_transports(1, [pki.tls(1), pki.tls(2), wrong_tls]);
        cluster.run(10 * SECOND);
        assert_eq!(
            [1, 2, 3].map(|node| cluster.nodes[&node].connected_peers.clone()),
            [vec![2], vec![1], vec![]]
        );
        cluster.until(60 * SECOND, |c| [1, 2, 3].map(|node| c.nodes[&node].net.connections()) == [1, 1, 0]);
    }
}

#[test]
fn failed_handshake_is_reported_with_its_peer() {
    let pki = Pki::new();
    let other_pki = Pki::new();
    let mut cluster = start_transports(1, [pki.tls(1), pki.tls(2), other_pki.tls(3)]);
    cluster.run(10 * SECOND);
    let rejections = &cluster.nodes[&3].rejections;
    for peer in [1, 2] {
        let prefix = format!("no connection to node {peer}: TLS: ");
        assert!(rejections.iter().any(|reason| reason.starts_with(&prefix)), "{rejections:?}");
    }
}

#[test]
fn handshake_limits_chain_length_and_size() {
    let pki = Pki::new();
    let node_credentials = pki.credentials(&node(1));
    // Runs a handshake in which the client sends `count` further certificates after its own.
    let with_chain = |count: usize| {
        let files = pki.issue(&client("shop"), ALWAYS_VALID);
        let [leaf, ca] = [&files.certificate, &files.ca].map(|path| std::fs::read_to_string(path).unwrap());
        std::fs::write(&files.certificate, leaf + &ca.repeat(count)).unwrap();
        let [_, acceptor] = handshake(&Credentials::load(files).unwrap(), &node_credentials);
        acceptor
    };
    with_chain(4).unwrap();
    assert_fails_with(with_chain(5), "has 5 intermediate certificates");
    assert_fails_with(with_chain(100), "handshake exceeds");
}
