//! [`Candidate`] is the verifier against which a login is checked. A name that has none gets a *decoy*, so that neither
//! the messages nor the work of a login reveal who exists.

use super::scram;
use std::sync::Arc;
use tidelog_metadata::{Access, ScramMechanism, User, Users, Verifier};
use tidelog_types::PrincipalId;

/// The digits of the salts that Kafka's Java client generates.
const JAVA_SALT_DIGITS: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyz";
/// The length of a decoy's salt while the cluster has no user to imitate.
const SALT_BYTES: usize = 32;

pub(super) struct Candidate {
    pub(super) verifier: Verifier,
    /// The user who owns the verifier, or the reason why even the right password does not log in.
    user: Result<Arc<User>, &'static str>,
}

impl Candidate {
    /// Looks up the verifier of `name` for a SCRAM mechanism, or for PLAIN if `mechanism` is `None`.
    pub(super) fn look_up(access: &Access, name: &str, mechanism: Option<ScramMechanism>) -> Candidate {
        // The decoy is computed in any case, so that the time does not depend on the name.
        let decoy = decoy(access.users(), name, mechanism);
        let Some(user) = access.users().get(name) else {
            return Candidate { verifier: decoy, user: Err("there is no such user") };
        };
        let Some(verifier) = verifier_for(user, mechanism).cloned() else {
            return Candidate { verifier: decoy, user: Err("the user has no password for this mechanism") };
        };
        let is_revoked = access.account(name).is_some_and(|account| account.revoked);
        Candidate {
            verifier,
            user: if is_revoked { Err("the client is revoked") } else { Ok(Arc::clone(user)) },
        }
    }

    /// Returns the user who has logged in, or the reason for the audit log. `matches` says whether the client's password
    /// or proof matches the verifier.
    pub(super) fn into_user(self, matches: bool) -> Result<Arc<User>, &'static str> {
        self.user.and_then(|user| if matches { Ok(user) } else { Err("the password is wrong") })
    }
}

fn verifier_for(user: &User, mechanism: Option<ScramMechanism>) -> Option<&Verifier> {
    mechanism.map_or(user.verifiers.first(), |mechanism| user.verifier(mechanism))
}

/// Returns a verifier that no password matches. It is the same on all nodes, and looks like that of a real user.
fn decoy(users: &Users, name: &str, mechanism: Option<ScramMechanism>) -> Verifier {
    let key = users.decoy_key().unwrap_or_default();
    let pseudorandom = |purpose: &str, length: usize| {
        scram::derive(
            ScramMechanism::Sha256,
            &key.0,
            format!("{purpose}:{length}:{name}").as_bytes(),
            1,
            length,
        )
    };
    // The decoy imitates the next user on a ring of ids, so adding a user changes the decoys of only a few names.
    let position = PrincipalId(tidelog_types::checksum(&pseudorandom("model", 4)));
    let model = users.iter_from(position).chain(users.iter()).next();
    let model = model.and_then(|user| verifier_for(user, mechanism).or(user.verifiers.first()));
    let mechanism = mechanism.or(model.map(|model| model.mechanism)).unwrap_or(ScramMechanism::Sha256);
    let mut salt = pseudorandom(mechanism.name(), model.map_or(SALT_BYTES, |model| model.salt.len()));
    if model.is_some_and(|model| model.salt.iter().all(|byte| JAVA_SALT_DIGITS.contains(byte))) {
        for byte in &mut salt {
            *byte = JAVA_SALT_DIGITS[usize::from(*byte) % JAVA_SALT_DIGITS.len()];
        }
    }
    let iterations = model.map_or(*Verifier::ITERATIONS.start(), |model| model.iterations);
    let key = vec![0; mechanism.key_bytes()];
    Verifier { mechanism, iterations, salt, stored_key: key.clone(), server_key: key }
}
