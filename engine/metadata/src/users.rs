//! Users: the clients that log in to the Kafka gateway with a password instead of a certificate.
//!
//! The core stores only *verifiers*, with which a node can check a password or a SCRAM proof (RFC 5802). It computes no
//! hashes itself. A user's permissions and quotas are those of the [`Account`](crate::Account) with the same name.
//!
//! The order of fields and variants is part of the serialization format.

use core::fmt;
use core::ops::RangeInclusive;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidelog_types::{Principal, PrincipalId};

const USERS_MAX: usize = 4096;

/// A SASL mechanism of the SCRAM family, which determines the hash function.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ScramMechanism {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl ScramMechanism {
    /// All mechanisms.
    pub const ALL: [ScramMechanism; 2] = [ScramMechanism::Sha256, ScramMechanism::Sha512];

    /// The mechanism's name in SASL.
    pub fn name(self) -> &'static str {
        match self {
            ScramMechanism::Sha256 => "SCRAM-SHA-256",
            ScramMechanism::Sha512 => "SCRAM-SHA-512",
        }
    }

    /// The length of the mechanism's hashes, keys and proofs.
    pub fn key_bytes(self) -> usize {
        match self {
            ScramMechanism::Sha256 => 32,
            ScramMechanism::Sha512 => 64,
        }
    }
}

/// The salted hashes of a password for one mechanism. They allow guessing the password offline, so `Debug` omits them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verifier {
    /// The mechanism.
    pub mechanism: ScramMechanism,
    /// The number of iterations of PBKDF2.
    pub iterations: u32,
    /// The salt.
    pub salt: Vec<u8>,
    /// The key with which the server checks the client's proof.
    pub stored_key: Vec<u8>,
    /// The key with which the server proves that it has the verifier.
    pub server_key: Vec<u8>,
}

impl Verifier {
    /// The allowed numbers of iterations, which are the same as in Kafka. The upper bound limits the work that an
    /// unauthenticated client can cause with one attempt.
    pub const ITERATIONS: RangeInclusive<u32> = 4096..=16_384;
    const SALT_BYTES: RangeInclusive<usize> = 1..=128;

    /// Checks that the core would accept the verifier.
    ///
    /// # Errors
    /// The reason why it would not.
    pub fn check(&self) -> Result<(), String> {
        let iterations = Verifier::ITERATIONS;
        let salt_bytes = Verifier::SALT_BYTES;
        if !iterations.contains(&self.iterations) {
            Err(format!(
                "the number of iterations must be between {} and {}",
                iterations.start(),
                iterations.end()
            ))
        } else if !salt_bytes.contains(&self.salt.len()) {
            Err(format!("a salt must have {} to {} bytes", salt_bytes.start(), salt_bytes.end()))
        } else if [self.stored_key.len(), self.server_key.len()] != [self.mechanism.key_bytes(); 2] {
            Err(format!(
                "the keys of {} must have {} bytes",
                self.mechanism.name(),
                self.mechanism.key_bytes()
            ))
        } else {
            Ok(())
        }
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} with {} iterations", self.mechanism.name(), self.iterations)
    }
}

/// The random secret from which the nodes derive the salts of users that do not exist, so that a login does not reveal
/// who exists. `Debug` omits it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DecoyKey(pub [u8; 32]);

impl fmt::Debug for DecoyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

/// A client that has a password.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct User {
    /// The client's name.
    pub name: String,
    /// The version of the partition map that added the user. It distinguishes the user from a removed one of the same
    /// name, whose connections must be closed.
    pub created_version: u64,
    /// One verifier for each of the user's mechanisms, in the order of [`ScramMechanism::ALL`].
    pub verifiers: Vec<Verifier>,
}

impl User {
    /// The user's verifier for `mechanism`.
    pub fn verifier(&self, mechanism: ScramMechanism) -> Option<&Verifier> {
        self.verifiers.iter().find(|verifier| verifier.mechanism == mechanism)
    }

    /// Describes the user without its secrets.
    pub fn view(&self) -> UserView {
        let mechanisms = self.verifiers.iter().map(|verifier| (verifier.mechanism, verifier.iterations));
        UserView { name: self.name.clone(), mechanisms: mechanisms.collect() }
    }
}

/// A user in a response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UserView {
    /// The client's name.
    pub name: String,
    /// The mechanisms for which the user has a verifier, each with its number of iterations.
    pub mechanisms: Vec<(ScramMechanism, u32)>,
}

/// A change to a [`User`]. Every change is idempotent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UserChange {
    /// Adds the user, or replaces its verifiers for these mechanisms. The caller supplies a random [`DecoyKey`],
    /// because the core cannot generate random numbers. The core keeps only the key that came with its first user.
    Set(Vec<Verifier>, DecoyKey),
    /// Like [`Self::Set`], but does not change an existing user, because its password may be newer than the backup's.
    Restore(Vec<Verifier>, DecoyKey),
    /// Removes the user.
    Remove,
    /// Removes one verifier, and the user if it has no other.
    RemoveVerifier(ScramMechanism),
}

/// All users. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Users {
    /// `None` until the first user is added.
    decoy_key: Option<DecoyKey>,
    by_id: Arc<BTreeMap<PrincipalId, Arc<User>>>,
}

impl Users {
    /// The user with this name.
    pub fn get(&self, name: &str) -> Option<&Arc<User>> {
        self.by_id.get(&PrincipalId::of(name)).filter(|user| user.name == name)
    }

    /// All users, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &User> {
        self.iter_from(PrincipalId::NONE)
    }

    /// The users with an id of at least `first`, in the order of their ids.
    pub fn iter_from(&self, first: PrincipalId) -> impl Iterator<Item = &User> {
        self.by_id.range(first..).map(|(_, user)| &**user)
    }

    /// The cluster's [`DecoyKey`], or `None` if it has never had a user.
    pub fn decoy_key(&self) -> Option<DecoyKey> {
        self.decoy_key
    }

    /// Applies a change to the user `name`. `version` is the version that the partition map will have afterwards.
    pub(crate) fn apply_change(
        &mut self,
        name: String,
        change: UserChange,
        version: u64,
    ) -> Result<(), String> {
        Principal::check_name(&name)?;
        let id = PrincipalId::of(&name);
        let existing = self.get(&name).cloned();
        if let Some(other) = self.by_id.get(&id).filter(|_| existing.is_none()) {
            return Err(format!(
                "the name {name} hashes to the same id as the existing user {}: choose another name",
                other.name
            ));
        }
        let new_user = User { name, created_version: version, verifiers: Vec::new() };
        let mut user = existing.as_deref().cloned().unwrap_or(new_user);
        match change {
            UserChange::Restore(..) if existing.is_some() => {}
            UserChange::Set(verifiers, decoy_key) | UserChange::Restore(verifiers, decoy_key) => {
                if existing.is_none() && self.by_id.len() >= USERS_MAX {
                    return Err(format!("too many users: the cluster has reached its limit of {USERS_MAX}"));
                } else if !(1..=ScramMechanism::ALL.len()).contains(&verifiers.len()) {
                    return Err("a user needs a verifier, and can have one for each mechanism".into());
                }
                for verifier in verifiers {
                    verifier.check()?;
                    user.verifiers.retain(|old| old.mechanism != verifier.mechanism);
                    user.verifiers.push(verifier);
                }
                user.verifiers.sort_by_key(|verifier| verifier.mechanism);
                self.decoy_key.get_or_insert(decoy_key);
            }
            UserChange::Remove => user.verifiers.clear(),
            UserChange::RemoveVerifier(mechanism) => user.verifiers.retain(|old| old.mechanism != mechanism),
        }
        let by_id = Arc::make_mut(&mut self.by_id);
        by_id.remove(&id);
        by_id.extend((!user.verifiers.is_empty()).then(|| (id, Arc::new(user))));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::ScramMechanism::{Sha256, Sha512};
    use super::*;
    use crate::{Command, Core, Outcome, Query, QueryResponse};
    use std::io::Read;
    use tidelog_types::Position;

    /// Returns a verifier whose salt and keys consist of `byte`.
    fn verifier(mechanism: ScramMechanism, byte: u8) -> Verifier {
        let key = vec![byte; mechanism.key_bytes()];
        Verifier { mechanism, iterations: 4096, salt: vec![byte], stored_key: key.clone(), server_key: key }
    }

    fn set(mechanism: ScramMechanism, byte: u8) -> UserChange {
        UserChange::Set(vec![verifier(mechanism, byte)], DecoyKey([byte; 32]))
    }

    fn apply(core: &mut Core, name: &str, change: UserChange) -> bool {
        let command = Command::User { name: name.into(), change };
        matches!(core.apply(Position::ZERO, &command.encode()), Outcome::Done { .. })
    }

    fn shop(core: &Core) -> Option<User> {
        core.map().access().users().get("shop").map(|user| User::clone(user))
    }

    #[test]
    fn user_keeps_its_identity_until_its_last_verifier_is_removed() {
        let core = &mut Core::default();
        assert!(apply(core, "shop", set(Sha512, 1)));
        let first = shop(core).unwrap();
        assert!(apply(core, "shop", set(Sha256, 2)) && apply(core, "shop", set(Sha512, 3)));
        assert!(apply(core, "shop", UserChange::Restore(vec![verifier(Sha256, 4)], DecoyKey([4; 32]))));
        let verifiers = vec![verifier(Sha256, 2), verifier(Sha512, 3)];
        assert_eq!(shop(core), Some(User { verifiers, ..first.clone() }));
        assert!(apply(core, "shop", UserChange::RemoveVerifier(Sha256)) && shop(core).is_some());
        assert!(apply(core, "shop", UserChange::RemoveVerifier(Sha512)) && shop(core).is_none());
        assert_eq!(core.map().access().version(), core.map().version(), "it is a change of permissions");
        assert!(apply(core, "shop", set(Sha512, 5)));
        assert_ne!(shop(core).unwrap().created_version, first.created_version);
        assert_eq!(core.map().access().users().decoy_key(), Some(DecoyKey([1; 32])));
    }

    #[test]
    fn invalid_user_changes_nothing() {
        let core = &mut Core::default();
        let valid = verifier(Sha256, 1);
        for invalid in [
            Verifier { iterations: 4095, ..verifier(Sha512, 1) },
            Verifier { iterations: 16_385, ..verifier(Sha512, 1) },
            Verifier { salt: Vec::new(), ..verifier(Sha512, 1) },
            Verifier { mechanism: Sha512, ..valid.clone() },
        ] {
            assert!(!apply(core, "shop", UserChange::Set(vec![valid.clone(), invalid], DecoyKey::default())));
        }
        assert!(!apply(core, "shop", UserChange::Set(Vec::new(), DecoyKey::default())));
        assert!(!apply(core, "a b", set(Sha256, 1)));
        assert_eq!(*core, Core::default());
    }

    #[test]
    fn snapshot_has_users_and_their_decoy_key() {
        let core = &mut Core::bootstrap([vec![tidelog_types::NodeId(1)]], 1);
        let assert_restores = |core: &Core| {
            let mut bytes = Vec::new();
            let mut restored = Core::default();
            core.save().read_to_end(&mut bytes).unwrap();
            restored.restore(&mut &bytes[..]).unwrap();
            assert_eq!(restored, *core);
        };
        assert_restores(core);
        assert!(apply(core, "shop", set(Sha256, 1)));
        assert_restores(core);
        assert!(apply(core, "shop", UserChange::Remove));
        assert_ne!(*core.map().access().users(), Users::default(), "the key for decoys outlasts the users");
        assert_restores(core);
    }

    #[test]
    fn neither_query_nor_debug_output_has_secrets() {
        let core = &mut Core::default();
        assert_eq!(format!("{:?}", set(Sha256, 77)), "Set([SCRAM-SHA-256 with 4096 iterations], ..)");
        assert!(apply(core, "shop", set(Sha256, 77)));
        let users = vec![UserView { name: "shop".into(), mechanisms: vec![(Sha256, 4096)] }];
        assert_eq!(
            core.query(&Query::Users(PrincipalId::NONE)),
            Some(QueryResponse::Users { users, next: None })
        );
    }
}
