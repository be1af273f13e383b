//! Fuzzes both ends of a TLS connection, with a man-in-the-middle attacker between them. Each process generates its own
//! keys.

use bytes::Bytes;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tidelog_connection::{ByteLayer, LayerFactory, VerifiedIdentity};
use tidelog_tls::{Authority, Credentials};
use tidelog_types::{NodeId, Principal};

/// Credentials, and the identity that they can prove.
type Party = (Arc<Credentials>, VerifiedIdentity);

/// Nodes 1 and 2, a client, and a client whose certificate was issued by an untrusted CA.
pub(crate) static PARTIES: LazyLock<[Party; 4]> = LazyLock::new(|| {
    let temp_dir = || tempfile::tempdir().expect("a temporary directory");
    let ca_dirs = [temp_dir(), temp_dir()];
    let [trusted_ca, untrusted_ca] =
        ca_dirs.each_ref().map(|dir| Authority::create(dir.path(), "fuzz").expect("a CA can be created"));
    let node = |id| Principal::Node(NodeId(id));
    let client = || Principal::Client("shop".into());
    [(&trusted_ca, node(1)), (&trusted_ca, node(2)), (&trusted_ca, client()), (&untrusted_ca, client())].map(
        |(ca, principal)| {
            let validity = Duration::ZERO..Duration::from_secs(1 << 33);
            let mut files = ca.issue(&principal, &[], validity).expect("the CA issues a certificate");
            // Every party trusts only the first CA, whichever CA issued its own certificate.
            files.ca = ca_dirs[0].path().join("ca.pem");
            let credentials = Credentials::load(files).expect("the credentials can be loaded");
            let key = (principal != client()).then(|| {
                credentials.open_directory(temp_dir().path()).expect("a data directory's key can be created")
            });
            (credentials, VerifiedIdentity { principal, key })
        },
    )
});

struct Endpoint {
    layer: Box<dyn ByteLayer>,
    /// The plaintext frames that this endpoint has sent, and those that it has decrypted and delivered.
    sent: Vec<u8>,
    delivered: Vec<u8>,
    /// All bytes that this endpoint has written to the socket, and those that are still in transit, where the attacker
    /// can change them.
    recorded: Vec<u8>,
    in_transit: Vec<u8>,
    failed: bool,
}

impl Endpoint {
    fn new(layer: Box<dyn ByteLayer>) -> Endpoint {
        let (sent, delivered, recorded, in_transit, failed) = Default::default();
        let mut endpoint = Endpoint { layer, sent, delivered, recorded, in_transit, failed };
        endpoint.send(&[]);
        endpoint
    }

    fn send(&mut self, frames: &[Bytes]) {
        let frames = if self.failed || self.layer.verified_identity().is_none() { &[] } else { frames };
        let bytes = self.layer.encode(frames);
        self.sent.extend(frames.concat());
        self.recorded.extend(&bytes);
        self.in_transit.extend(bytes);
    }

    /// Receives at most `count` of the other endpoint's bytes. Like a real connection, it feeds no more bytes to a
    /// layer that has failed.
    fn receive(&mut self, from: &mut Endpoint, count: usize) {
        let bytes: Vec<_> = from.in_transit.drain(..count.min(from.in_transit.len())).collect();
        self.failed = self.failed
            || self.layer.decode(&bytes, &mut |plaintext| self.delivered.extend(plaintext)).is_err();
        self.send(&[]);
        assert!(from.sent.starts_with(&self.delivered), "only frames that were sent are delivered");
        assert!(
            self.delivered.is_empty() || self.layer.verified_identity().is_some(),
            "no frame is delivered before authentication"
        );
    }
}

/// The first byte selects the party that connects to node 1. Each step then consists of an action byte, whose lowest
/// bit selects the endpoint, a two-byte position, and a count. The attacker splits, corrupts, drops, inserts, replays
/// and reflects bytes.
pub fn tls(data: &[u8]) {
    let Some((party_byte, mut remaining_steps)) = data.split_first() else { return };
    let node = &PARTIES[0];
    let initiator = &PARTIES[1 + usize::from(party_byte % 3)];
    let is_untrusted = party_byte % 3 == 2;
    let mut client = Endpoint::new(initiator.0.client_layer());
    let mut server = Endpoint::new(node.0.server_layer());
    let mut is_tampered = false;
    while let &[action, low, high, byte, ref after_step @ ..] = remaining_steps {
        let (from, to) =
            if action % 2 == 0 { (&mut client, &mut server) } else { (&mut server, &mut client) };
        let position = usize::from(u16::from_le_bytes([low, high]));
        let count = usize::from(byte);
        let clamped_position = position.min(from.in_transit.len());
        remaining_steps = after_step;
        is_tampered |= action / 2 % 7 > 1;
        match action / 2 % 7 {
            // Actions 0 and 1 are honest: they deliver some bytes, or send frames.
            0 => to.receive(from, position),
            1 => from.send(&[after_step.len().to_string().into(), vec![byte; position / 2].into()]),
            // Actions 2 to 4 corrupt, drop and insert bytes.
            2 => from.in_transit.get_mut(clamped_position).into_iter().for_each(|target| *target ^= byte),
            3 => drop(
                from.in_transit.drain(clamped_position..from.in_transit.len().min(clamped_position + count)),
            ),
            4 => {
                let inserted = remaining_steps.split_off(..count.min(after_step.len())).unwrap_or_default();
                from.in_transit.splice(clamped_position..clamped_position, inserted.iter().copied());
            }
            // Action 5 replays the sender's bytes, and action 6 reflects the receiver's own bytes back to it.
            5 => from.in_transit.extend(&from.recorded[from.recorded.len().saturating_sub(position)..]),
            _ => from.in_transit.extend(&to.recorded[to.recorded.len().saturating_sub(position)..]),
        }
    }
    while !(client.in_transit.is_empty() && server.in_transit.is_empty()) {
        server.receive(&mut client, usize::MAX);
        client.receive(&mut server, usize::MAX);
    }
    assert!(
        !is_untrusted || server.layer.verified_identity().is_none(),
        "a certificate from an untrusted CA is never accepted"
    );
    // A node proves the key of its data directory only to other nodes.
    let server_identity = VerifiedIdentity { key: initiator.1.key.and(node.1.key), ..node.1.clone() };
    for (endpoint, other, identity) in
        [(&client, &server, &server_identity), (&server, &client, &initiator.1)]
    {
        assert!(
            endpoint.layer.verified_identity().is_none_or(|proven| proven == identity),
            "only the true identity is proven"
        );
        let is_complete = endpoint.layer.verified_identity().is_some() && endpoint.delivered == other.sent;
        assert!(is_complete || is_tampered || is_untrusted, "all bytes arrive if they are only split");
    }
}
