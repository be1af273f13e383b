//! [`Conversation`] is the server's side of one SASL mechanism: PLAIN (RFC 4616) or SCRAM (RFC 5802). It exchanges
//! tokens, and knows nothing about the Kafka requests that carry them.

use super::candidate::Candidate;
use super::scram;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use std::sync::Arc;
use tidelog_metadata::{Access, ScramMechanism, User};

const PLAIN: &str = "PLAIN";
const MALFORMED: &str = "a message is malformed";
const OTHER_IDENTITY: &str = "the client asks to act as another user";

/// The names of the supported mechanisms.
pub(super) fn mechanism_names() -> Vec<String> {
    [PLAIN].into_iter().chain(ScramMechanism::ALL.map(ScramMechanism::name)).map(String::from).collect()
}

/// The token to send, and the user if the login is complete. The error is the reason for the audit log.
type Answer = Result<(String, Option<Arc<User>>), &'static str>;

/// The state between the two exchanges of SCRAM.
struct Challenge {
    /// The client's nonce followed by the server's.
    nonce: String,
    /// The first message of each side, which the proof covers.
    first_messages: String,
}

pub(super) struct Conversation {
    /// `None` for PLAIN.
    mechanism: Option<ScramMechanism>,
    server_nonce: u128,
    /// The name that the client has claimed, which is empty before its first token.
    name: String,
    challenge: Option<Challenge>,
    /// The iterations of PBKDF2 that the last token has cost.
    pub(super) hash_iterations: u32,
}

impl Conversation {
    /// Returns `None` if the mechanism is not supported.
    pub(super) fn new(mechanism_name: &str, server_nonce: u128) -> Option<Conversation> {
        let mechanism = ScramMechanism::ALL.into_iter().find(|mechanism| mechanism.name() == mechanism_name);
        let conversation = Conversation {
            mechanism,
            server_nonce,
            name: String::new(),
            challenge: None,
            hash_iterations: 0,
        };
        (mechanism.is_some() || mechanism_name == PLAIN).then_some(conversation)
    }

    pub(super) fn mechanism_name(&self) -> &'static str {
        self.mechanism.map_or(PLAIN, ScramMechanism::name)
    }

    /// Describes a failure for the audit log. The name is the client's own text, so it is shortened and escaped.
    pub(super) fn describe_failure(&self, reason: &str) -> String {
        let name = String::from_iter(self.name.chars().take(64));
        format!("the {} login of user {name:?} failed: {reason}", self.mechanism_name())
    }

    /// Answers the client's next token. The conversation is over after an error or a user.
    pub(super) fn answer(&mut self, token: &[u8], access: &Access) -> Answer {
        let token = str::from_utf8(token).map_err(|_| MALFORMED)?;
        match (self.mechanism, self.challenge.take()) {
            (None, _) => self.check_password(token, access),
            (Some(_), None) => self.send_challenge(token, access),
            (Some(_), Some(challenge)) => self.check_proof(token, &challenge, access),
        }
    }

    /// Records the name that the client claims. Its authorization identity must be empty or the same.
    fn claim(&mut self, name: &str, authorization_id: &str) -> Result<(), &'static str> {
        name.clone_into(&mut self.name);
        if authorization_id.is_empty() || authorization_id == name { Ok(()) } else { Err(OTHER_IDENTITY) }
    }

    fn check_password(&mut self, token: &str, access: &Access) -> Answer {
        let [authorization_id, name, password] = Vec::from_iter(token.splitn(4, '\0'))[..] else {
            return Err(MALFORMED);
        };
        self.claim(name, authorization_id)?;
        let candidate = Candidate::look_up(access, name, None);
        self.hash_iterations = candidate.verifier.iterations;
        let matches = scram::is_password(&candidate.verifier, password.as_bytes());
        Ok((String::new(), Some(candidate.into_user(matches)?)))
    }

    /// Answers `n,[a=AUTHORIZATION_ID],n=NAME,r=NONCE[,EXTENSIONS]`. A client that supports channel binding but has not
    /// been offered it begins with `y`. The escapes for `,` and `=` need no decoding, because no valid name has them.
    fn send_challenge(&mut self, token: &str, access: &Access) -> Answer {
        let ["n" | "y", authorization, client_first] = Vec::from_iter(token.splitn(3, ','))[..] else {
            return Err(MALFORMED);
        };
        let authorization_id =
            if authorization.is_empty() { "" } else { value_of(Some(authorization), "a=")? };
        let mut attributes = client_first.split(',');
        let name = value_of(attributes.next(), "n=")?;
        let client_nonce = value_of(attributes.next(), "r=")?;
        self.claim(name, authorization_id)?;
        let verifier = Candidate::look_up(access, name, self.mechanism).verifier;
        let nonce = format!("{client_nonce}{:032x}", self.server_nonce);
        let server_first = format!("r={nonce},s={},i={}", BASE64.encode(&verifier.salt), verifier.iterations);
        self.challenge = Some(Challenge { nonce, first_messages: format!("{client_first},{server_first}") });
        Ok((server_first, None))
    }

    /// Answers `c=BINDING,r=NONCE[,EXTENSIONS],p=PROOF`.
    fn check_proof(&self, token: &str, challenge: &Challenge, access: &Access) -> Answer {
        let (client_final, proof) = token.rsplit_once(",p=").ok_or(MALFORMED)?;
        let mut attributes = client_final.split(',');
        let _binding = value_of(attributes.next(), "c=")?;
        let nonce = value_of(attributes.next(), "r=")?;
        // librdkafka before 2.6.1 puts its own nonce in front once more.
        if !nonce.ends_with(&challenge.nonce) {
            return Err("the nonce is not that of this login");
        }
        let proof = BASE64.decode(proof).map_err(|_| MALFORMED)?;
        // The user is looked up again, because it may have been removed or changed since the challenge.
        let candidate = Candidate::look_up(access, &self.name, self.mechanism);
        let transcript = format!("{},{client_final}", challenge.first_messages);
        let signature = scram::check_proof(&candidate.verifier, &transcript, &proof);
        let user = candidate.into_user(signature.is_some())?;
        Ok((format!("v={}", BASE64.encode(signature.unwrap_or_default())), Some(user)))
    }
}

/// Returns the value of a SCRAM attribute, which must begin with `prefix` and must not be empty.
fn value_of<'t>(attribute: Option<&'t str>, prefix: &str) -> Result<&'t str, &'static str> {
    attribute.and_then(|text| text.strip_prefix(prefix)).filter(|value| !value.is_empty()).ok_or(MALFORMED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_metadata::{Command, Core, DecoyKey, UserChange};

    /// The example in section 3 of RFC 7677. Its nonce is not one that this server would choose.
    #[test]
    fn scram_sha_256_matches_example_of_rfc() {
        let salt = BASE64.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let verifier = scram::verifier_of_password(ScramMechanism::Sha256, b"pencil", salt, 4096);
        let mut core = Core::default();
        let change = UserChange::Set(vec![verifier], DecoyKey::default());
        core.apply(tidelog_types::Position::ZERO, &Command::User { name: "user".into(), change }.encode());
        let access = core.map().access();
        let mut conversation = Conversation::new("SCRAM-SHA-256", 10).unwrap();
        let (server_first, _) = conversation.answer(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO", access).unwrap();
        let own_nonce = format!("rOprNGfwEbeRWgbNEkqO{}a", "0".repeat(31));
        assert_eq!(server_first, format!("r={own_nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"));
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let challenge = conversation.challenge.as_mut().unwrap();
        (challenge.nonce, challenge.first_messages) =
            (nonce.into(), challenge.first_messages.replace(&own_nonce, nonce));
        let client_final = format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        let (server_final, user) = conversation.answer(client_final.as_bytes(), access).unwrap();
        assert_eq!(
            (&*server_final, &*user.unwrap().name),
            ("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=", "user")
        );
    }
}
