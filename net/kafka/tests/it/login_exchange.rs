//! Property tests of the SASL exchange, without a cluster.

use crate::harness::*;
use crate::scram_client::ScramClient;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use proptest::prelude::*;
use tidelog_kafka::sasl::{Login, Progress, Step, verifier_of_password, verifier_of_salted_password};
use tidelog_kafka::wire::Decoder;
use tidelog_metadata::ScramMechanism::{self, Sha256, Sha512};
use tidelog_metadata::{Access, AccountChange, Command, Core, DecoyKey, Outcome, UserChange, Verifier};
use tidelog_types::Position;

const SALTED_PASSWORD: &[u8] = b"the hash of a password";
/// A salt as Kafka's Java client generates it.
const SALT: &[u8] = b"1abcdefghijklmnopqrstuvwx9";

fn access_after(commands: impl IntoIterator<Item = Command>) -> Access {
    let mut core = Core::default();
    for command in commands {
        assert!(matches!(core.apply(Position::ZERO, &command.encode()), Outcome::Done { .. }));
    }
    core.map().access().clone()
}

fn set_shop(verifiers: Vec<Verifier>, decoy_byte: u8) -> Command {
    Command::User { name: "shop".into(), change: UserChange::Set(verifiers, DecoyKey([decoy_byte; 32])) }
}

/// Returns the command that adds the user `shop` with both mechanisms.
fn add_shop(decoy_byte: u8) -> Command {
    let verifiers =
        ScramMechanism::ALL.map(|it| verifier_of_salted_password(it, SALTED_PASSWORD, SALT.into(), 8192));
    set_shop(verifiers.into(), decoy_byte)
}

/// A login whose mechanism has been chosen.
struct Exchange {
    login: Login,
    /// The version of SaslAuthenticate, or `None` for bare tokens.
    version: Option<i16>,
}

fn receive<C: ApiRequest>(login: &mut Login, request: &C, version: i16, access: &Access) -> Step {
    login.receive(Bytes::from(encode_request(request, version)).slice(4..), access)
}

impl Exchange {
    fn begin(mechanism: &str, version: Option<i16>, server_nonce: u128) -> Exchange {
        let mut login = Login::new(server_nonce);
        let request = sasl_handshake::Request { mechanism: mechanism.into() };
        let step = receive(&mut login, &request, version.is_some().into(), &Access::default());
        assert!(matches!(step.progress, Progress::Incomplete));
        Exchange { login, version }
    }

    fn step(&mut self, token: &[u8], access: &Access) -> Step {
        let token = Bytes::copy_from_slice(token);
        match self.version {
            Some(version) => receive(&mut self.login, &sasl_authenticate::Request { token }, version, access),
            None => self.login.receive(token, access),
        }
    }

    /// Sends a token. Returns the server's token, and whether the client has logged in as `shop`.
    fn send(&mut self, token: &[u8], access: &Access) -> (Vec<u8>, bool) {
        let Step { response, progress, .. } = self.step(token, access);
        let response = response.concat();
        let token = match (self.version, &progress) {
            (_, Progress::Rejected(_)) => Vec::new(),
            (None, _) => response[4..].to_vec(),
            (Some(version), _) => {
                let mut body = Decoder::new(Bytes::from(response).slice(8..));
                let response: sasl_authenticate::Response =
                    body.body(&sasl_authenticate::Request::API, version).unwrap();
                response.token.to_vec()
            }
        };
        (token, matches!(progress, Progress::LoggedIn(user) if user.name == "shop"))
    }
}

fn mechanisms() -> impl Strategy<Value = ScramMechanism> {
    prop_oneof![Just(Sha256), Just(Sha512)]
}

fn versions() -> impl Strategy<Value = Option<i16>> {
    proptest::option::of(0..=2i16)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn scram_client_with_password_logs_in_and_can_verify_server(
        mechanism in mechanisms(),
        version in versions(),
        server_nonce in any::<u128>(),
        nonce in "[!-+.-~]{1,40}",
        extensions in "(,[a-z]{2,9}=[a-z]{1,9}){0,2}",
        repeats_nonce in any::<bool>(),
    ) {
        let access = &access_after([add_shop(1)]);
        let mut exchange = Exchange::begin(mechanism.name(), version, server_nonce);
        let first_bare = format!("n=shop,r={nonce}{extensions}");
        let client = ScramClient { first_bare, ..ScramClient::new(mechanism, "shop", SALTED_PASSWORD) };
        let (server_first, is_logged_in) = exchange.send(&client.first(), access);
        let (client_final, server_final) = client.finish(&server_first, if repeats_nonce { &nonce } else { "" });
        prop_assert!(!is_logged_in);
        prop_assert_eq!(exchange.send(&client_final, access), (server_final, true));
        // The recorded messages are useless on another connection.
        let mut replay = Exchange::begin(mechanism.name(), version, server_nonce ^ 1);
        prop_assert!(!replay.send(&client.first(), access).1 && !replay.send(&client_final, access).1);
    }

    #[test]
    fn altered_scram_message_never_logs_in(
        mechanism in mechanisms(),
        version in versions(),
        alters_first in any::<bool>(),
        position in any::<prop::sample::Index>(),
        // `None` cuts the message off at the position.
        flipped_bits in proptest::option::of(1..=u8::MAX),
    ) {
        let access = &access_after([add_shop(1)]);
        let mut exchange = Exchange::begin(mechanism.name(), version, 1);
        let alter = |mut message: Vec<u8>, is_chosen: bool| {
            // The first byte of the header has a second valid value, and the proof does not cover it.
            let index = 1 + position.index(message.len() - 1);
            match flipped_bits {
                _ if !is_chosen => {}
                Some(bits) => message[index] ^= bits,
                None => message.truncate(index),
            }
            message
        };
        let client = ScramClient::new(mechanism, "shop", SALTED_PASSWORD);
        let (server_first, _) = exchange.send(&alter(client.first(), alters_first), access);
        let (client_final, _) = client.finish(&server_first, "");
        prop_assert!(!exchange.send(&alter(client_final.clone(), !alters_first), access).1);
        prop_assert!(!exchange.send(&client_final, access).1, "a connection gets no second attempt");
    }

    #[test]
    fn unknown_user_looks_like_user_with_other_password(
        mechanism in mechanisms(),
        version in versions(),
        name in "[A-Z][a-z]{0,9}",
    ) {
        // Returns the salt, the rest of the challenge, and the bytes of the failure.
        let attempt = |name: &str, access: &Access| {
            let client = ScramClient::new(mechanism, name, b"a guess");
            let mut exchange = Exchange::begin(mechanism.name(), version, 1);
            let challenge = String::from_utf8(exchange.send(&client.first(), access).0).unwrap();
            let failure = exchange.step(&client.finish(challenge.as_bytes(), "").0, access);
            assert!(matches!(failure.progress, Progress::Rejected(_)));
            let salt = challenge.split(',').find_map(|it| it.strip_prefix("s=")).unwrap();
            (BASE64.decode(salt).unwrap(), challenge.replace(salt, ""), failure.response.concat())
        };
        let access = &access_after([add_shop(1)]);
        let known = attempt("shop", access);
        let unknown = attempt(&name, access);
        prop_assert_eq!((&unknown.1, &unknown.2), (&known.1, &known.2));
        prop_assert!(unknown.0.len() == SALT.len() && unknown.0.iter().all(u8::is_ascii_alphanumeric));
        // Like a real salt, it is the same at each attempt, differs between names, and cannot be predicted.
        prop_assert_eq!(&attempt(&name, access).0, &unknown.0);
        prop_assert_ne!(&attempt("other", access).0, &unknown.0);
        prop_assert_ne!(&attempt(&name, &access_after([add_shop(2)])).0, &unknown.0);
    }

    #[test]
    fn arbitrary_frames_end_in_rejection(
        version in versions(),
        has_chosen in any::<bool>(),
        frames in prop::collection::vec(prop::collection::vec(prop::sample::select(&b"\0\0\0\x01\x11\x12\x24n,=rp\xff"[..]), 0..24), 9),
    ) {
        let access = &access_after([add_shop(1)]);
        let mut login = if has_chosen { Exchange::begin(Sha256.name(), version, 1).login } else { Login::new(1) };
        let last_step = frames.into_iter().map(|frame| login.receive(frame.into(), access)).find(|step| !matches!(step.progress, Progress::Incomplete));
        prop_assert!(last_step.is_some_and(|step| matches!(step.progress, Progress::Rejected(_))));
    }
}

#[test]
fn scram_login_fails_if_user_loses_access_after_challenge() {
    let new_password = set_shop(vec![verifier_of_salted_password(Sha256, b"new", SALT.into(), 8192)], 1);
    for change in [
        new_password,
        Command::User { name: "shop".into(), change: UserChange::Remove },
        Command::Account { name: "shop".into(), change: AccountChange::Revoke },
    ] {
        let client = ScramClient::new(Sha256, "shop", SALTED_PASSWORD);
        let mut exchange = Exchange::begin(Sha256.name(), None, 1);
        let (server_first, _) = exchange.send(&client.first(), &access_after([add_shop(1)]));
        assert!(!exchange.send(&client.finish(&server_first, "").0, &access_after([add_shop(1), change])).1);
    }
}

#[test]
fn plain_login_needs_own_name_and_password() {
    let access =
        &access_after([set_shop(vec![verifier_of_password(Sha512, b"secret", SALT.into(), 4096)], 1)]);
    let attempt = |token: &str| Exchange::begin("PLAIN", Some(2), 1).step(token.as_bytes(), access);
    assert_eq!(Exchange::begin("PLAIN", None, 1).send(b"shop\0shop\0secret", access), (Vec::new(), true));
    let wrong_password = attempt("\0shop\0secrets");
    assert!(
        matches!(&wrong_password.progress, Progress::Rejected(reason) if reason.contains("\"shop\" failed: the password is wrong"))
    );
    for token in ["\0shoq\0secret", "admin\0shop\0secret", "\0shop\0secret\0", "shop\0secret"] {
        assert_eq!(attempt(token).response, wrong_password.response, "{token:?}");
    }
}

#[test]
fn only_few_negotiating_requests_may_precede_login() {
    let access = &Access::default();
    let is_rejected = |step: &Step| matches!(step.progress, Progress::Rejected(_));
    let step = receive(&mut Login::new(1), &metadata_request(TOPIC), 1, access);
    assert!(is_rejected(&step) && step.response.is_empty());
    let step =
        receive(&mut Login::new(1), &sasl_handshake::Request { mechanism: "GSSAPI".into() }, 1, access);
    // The error code 33 is followed by the three mechanisms.
    assert!(is_rejected(&step) && step.response.concat()[8..].starts_with(b"\0\x21\0\0\0\x03\0\x05PLAIN"));
    let login = &mut Login::new(1);
    let answered =
        (0..100).take_while(|_| !is_rejected(&receive(login, &api_versions::Request::default(), 0, access)));
    assert_eq!(answered.count(), 8);
}
