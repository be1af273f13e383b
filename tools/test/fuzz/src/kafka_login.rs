//! Fuzzes the SASL exchange of the Kafka gateway. The input is a series of frames, each after its length in one byte.
//!
//! The frames go to two clusters, of which only one has the user `shop`. No input has a password, so no input may log in,
//! and the responses of the two clusters may differ only in the bytes of the salt.

use bytes::Bytes;
use std::sync::LazyLock;
use tidelog_kafka::sasl::{Login, Progress, verifier_of_salted_password};
use tidelog_metadata::{Access, Command, Core, DecoyKey, ScramMechanism, UserChange};
use tidelog_types::Position;

/// The length of a salt, and of its text in base64.
const SALT_BYTES: usize = 24;
const SALT_CHARS: usize = 32;

static CLUSTERS: LazyLock<[Access; 2]> = LazyLock::new(|| ["shop", "other"].map(with_user));

fn with_user(name: &str) -> Access {
    let verifiers = ScramMechanism::ALL.map(|mechanism| {
        verifier_of_salted_password(mechanism, b"no password has this hash", vec![0xfe; SALT_BYTES], 4096)
    });
    let mut core = Core::default();
    let change = UserChange::Set(verifiers.into(), DecoyKey([7; 32]));
    core.apply(Position::ZERO, &Command::User { name: name.into(), change }.encode());
    assert!(core.map().access().users().get(name).is_some());
    core.map().access().clone()
}

pub(crate) fn login(mut data: &[u8]) {
    let mut logins = [Login::new(1), Login::new(1)];
    while let [length, rest @ ..] = data {
        let (frame, rest) = rest.split_at(usize::from(*length).min(rest.len()));
        data = rest;
        let [with_shop, without_shop] = [0, 1].map(|index| {
            let step = logins[index].receive(Bytes::copy_from_slice(frame), &CLUSTERS[index]);
            assert!(
                !matches!(step.progress, Progress::LoggedIn(_)),
                "a client has logged in without the password"
            );
            (matches!(step.progress, Progress::Incomplete), without_salt(step.response.concat()))
        });
        assert_eq!(with_shop, without_shop, "the responses reveal whether the user exists");
    }
}

/// Blanks the salt in a SCRAM challenge. The client's nonce comes before it, and has no comma.
fn without_salt(mut response: Vec<u8>) -> Vec<u8> {
    let start = response.windows(3).rposition(|bytes| bytes == b",s=").map(|position| position + 3);
    if let Some(salt) = start.and_then(|start| response.get_mut(start..start + SALT_CHARS)) {
        salt.fill(0);
    }
    response
}
