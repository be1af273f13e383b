//! Both ends of a TLS connection, with an attacker between them. Each process makes its own keys.

use bytes::Bytes;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tidelog_connection::{ByteLayer, LayerFactory, ProvenIdentity};
use tidelog_tls::{Authority, Credentials};
use tidelog_types::{NodeId, Principal};

/// Credentials, and the identity that they can prove.
type Party = (Arc<Credentials>, ProvenIdentity);

/// The nodes 1 and 2, a client, and a client whose certificate is from another CA.
pub(crate) static PARTIES: LazyLock<[Party; 4]> = LazyLock::new(|| {
    let folder = || tempfile::tempdir().expect("a temporary folder");
    let folders = [folder(), folder()];
    let [own, other] = folders.each_ref().map(|it| Authority::create(it.path(), "fuzz").expect("a CA"));
    let (node, client) = (|id| Principal::Node(NodeId(id)), || Principal::Client("shop".into()));
    [(&own, node(1)), (&own, node(2)), (&own, client()), (&other, client())].map(|(ca, principal)| {
        let valid = Duration::ZERO..Duration::from_secs(1 << 33);
        let mut files = ca.issue(&principal, &[], valid).expect("a certificate");
        files.ca = folders[0].path().join("ca.pem");
        let credentials = Credentials::load(files).expect("credentials");
        let key =
            (principal != client()).then(|| credentials.open_directory(folder().path()).expect("a key"));
        (credentials, ProvenIdentity { principal, key })
    })
});

struct End {
    layer: Box<dyn ByteLayer>,
    /// The frames that it has sent, and those that it has passed on.
    sent: Vec<u8>,
    passed: Vec<u8>,
    /// All its bytes for the socket, and those that the attacker still holds.
    recorded: Vec<u8>,
    held: Vec<u8>,
    failed: bool,
}

impl End {
    fn new(layer: Box<dyn ByteLayer>) -> End {
        let (sent, passed, recorded, held, failed) = Default::default();
        let mut end = End { layer, sent, passed, recorded, held, failed };
        end.send(&[]);
        end
    }

    fn send(&mut self, frames: &[Bytes]) {
        let frames = if self.failed || self.layer.proven().is_none() { &[] } else { frames };
        let bytes = self.layer.encode(frames);
        self.sent.extend(frames.concat());
        self.recorded.extend(&bytes);
        self.held.extend(bytes);
    }

    /// Receives at most `count` of the other end's bytes. Like a pipe, it gives none to a layer that has failed.
    fn receive(&mut self, from: &mut End, count: usize) {
        let bytes: Vec<_> = from.held.drain(..count.min(from.held.len())).collect();
        self.failed = self.failed || self.layer.decode(&bytes, &mut |it| self.passed.extend(it)).is_err();
        self.send(&[]);
        assert!(from.sent.starts_with(&self.passed), "only frames that were sent are passed on");
        assert!(self.passed.is_empty() || self.layer.proven().is_some(), "no frame passes before the proof");
    }
}

/// The first byte chooses the party that dials node 1. Each step then has an action, whose lowest bit is the end, a place
/// in two bytes, and a count. The attacker cuts, changes, drops, inserts, repeats and reflects bytes.
pub fn tls(data: &[u8]) {
    let Some((first, mut rest)) = data.split_first() else { return };
    let (node, dialler, is_stranger) = (&PARTIES[0], &PARTIES[1 + usize::from(first % 3)], first % 3 == 2);
    let (mut a, mut b) = (End::new(dialler.0.dialled()), End::new(node.0.accepted()));
    let mut is_tampered = false;
    while let &[action, low, high, byte, ref more @ ..] = rest {
        let (from, to) = if action % 2 == 0 { (&mut a, &mut b) } else { (&mut b, &mut a) };
        let (place, count) = (usize::from(u16::from_le_bytes([low, high])), usize::from(byte));
        let at = place.min(from.held.len());
        rest = more;
        is_tampered |= action / 2 % 7 > 1;
        match action / 2 % 7 {
            0 => to.receive(from, place),
            1 => from.send(&[more.len().to_string().into(), vec![byte; place / 2].into()]),
            2 => from.held.get_mut(at).into_iter().for_each(|it| *it ^= byte),
            3 => drop(from.held.drain(at..from.held.len().min(at + count))),
            4 => {
                let inserted = rest.split_off(..count.min(more.len())).unwrap_or_default();
                from.held.splice(at..at, inserted.iter().copied());
            }
            5 => from.held.extend(&from.recorded[from.recorded.len().saturating_sub(place)..]),
            _ => from.held.extend(&to.recorded[to.recorded.len().saturating_sub(place)..]),
        }
    }
    while !(a.held.is_empty() && b.held.is_empty()) {
        b.receive(&mut a, usize::MAX);
        a.receive(&mut b, usize::MAX);
    }
    assert!(!is_stranger || b.layer.proven().is_none(), "a certificate of another CA proves nothing");
    // A node proves its directory only to a node.
    let answerer = ProvenIdentity { key: dialler.1.key.and(node.1.key), ..node.1.clone() };
    for (end, other, identity) in [(&a, &b, &answerer), (&b, &a, &dialler.1)] {
        assert!(end.layer.proven().is_none_or(|it| it == identity), "only the true identity is proven");
        let is_complete = end.layer.proven().is_some() && end.passed == other.sent;
        assert!(is_complete || is_tampered || is_stranger, "bytes that are only cut all arrive");
    }
}
