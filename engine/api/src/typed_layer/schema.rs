//! [`Schema`]: the types that a typed state machine and its callers exchange.

use super::Codec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use tidelog_types::SchemaTag;

/// The types that a typed state machine and its callers exchange.
///
/// Implement it for the type of the state. A remote client that does not link the state can implement it for a unit
/// struct instead, with the same name, types and codec.
///
/// # Changing a type
/// Commands stay in the log across upgrades, and nodes of two versions run together during one. So never change the
/// encoding or the effect of an existing command. Make the four types enums, and add variants at their ends. For a new
/// command, increment [`Self::VERSION`], and return the new version from [`Self::version_of`].
///
/// A snapshot has the version of the node that wrote it, so a node cannot be rolled back after its first snapshot. Use
/// a new variant of the reply only for a new command: an old handle cannot decode it, and would get `Error::NoResult`.
///
/// ```
/// use serde::{Deserialize, Serialize};
/// use tidelog::typed::{Postcard, Schema};
///
/// #[derive(Serialize, Deserialize)]
/// enum Command {
///     Add(u64),
///     Reset, // since version 2
/// }
///
/// struct Counter;
///
/// impl Schema for Counter {
///     const NAME: &str = "counter";
///     const VERSION: u16 = 2;
///     type Command = Command;
///     type Reply = u64;
///     type Query = ();
///     type Answer = u64;
///     type Codec = Postcard;
///
///     fn version_of(command: &Command) -> u16 {
///         match command {
///             Command::Add(_) => 1,
///             Command::Reset => 2,
///         }
///     }
/// }
/// # assert!(Counter::to_record(&Command::Reset).is_ok());
/// ```
///
/// A later version that does not implement `version_of` fails to compile:
/// ```compile_fail,E0080
/// # use tidelog::typed::{Postcard, Schema};
/// # struct Counter;
/// impl Schema for Counter {
///     const NAME: &str = "counter";
///     const VERSION: u16 = 2;
///     // …
/// #   type Command = u64;
/// #   type Reply = u64;
/// #   type Query = ();
/// #   type Answer = u64;
/// #   type Codec = Postcard;
/// }
/// # assert!(Counter::to_record(&1).is_ok());
/// ```
pub trait Schema: 'static {
    /// The name of the schema, which must never change. Every command and query carries a hash of it, so a handle for
    /// another schema gets an error.
    const NAME: &str;
    /// The version of the schema, starting at 1. Increment it when you add a command or change the snapshot's format.
    const VERSION: u16 = 1;

    /// A request to change the state. It is appended to the log, and applied on every replica.
    ///
    /// Avoid recursive types, or use a codec that limits their depth: decoding a deeply nested value from a hostile
    /// client would overflow the leader's stack.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command, of at most 32,767 bytes when encoded. Use a `Result` for a command that can fail.
    type Reply: Serialize + DeserializeOwned + Send;
    /// A request to read the state, of at most 32,760 bytes when encoded. It is not appended to the log.
    type Query: Serialize + DeserializeOwned;
    /// The result of a query, of at most 32 KiB when encoded.
    type Answer: Serialize + DeserializeOwned + Send;
    /// The encoding of these types, usually [`Postcard`](super::Postcard). It cannot be changed for an existing log.
    type Codec: Codec;

    /// Returns the version of the schema that introduced this command. The leader rejects the command until every
    /// replica runs that version, so the existing commands keep working during a rolling upgrade.
    fn version_of(command: &Self::Command) -> u16 {
        const { assert!(Self::VERSION == 1, "a schema whose VERSION is not 1 must implement `version_of`") };
        let _ = command;
        1
    }

    /// Returns the record that holds a command in the log. A handle does this for you. Use it to append a command with
    /// a fence, to append several atomically, or to generate commands for a simulation.
    ///
    /// # Errors
    /// If the codec cannot encode the command.
    fn to_record(command: &Self::Command) -> io::Result<Vec<u8>> {
        let mut record = Vec::new();
        write_record::<Self>(command, &mut record).map(|_| record)
    }

    /// Decodes a record of the log. Returns `None` unless it holds a command that this version can apply.
    fn from_record(record: &[u8]) -> Option<Self::Command> {
        read_record::<Self>(record).ok()
    }
}

/// Returns the tag of a schema, with its current version.
#[inline]
pub const fn tag_of<S: Schema + ?Sized>() -> SchemaTag {
    const {
        assert!(S::VERSION >= 1, "the first VERSION of a schema is 1");
        SchemaTag::new(S::NAME, S::Codec::NAME, S::VERSION)
    }
}

/// Appends the record of a command to `record`, and returns the command's version.
#[inline]
pub(super) fn write_record<S: Schema + ?Sized>(
    command: &S::Command,
    record: &mut Vec<u8>,
) -> io::Result<u16> {
    let version = S::version_of(command);
    if !(1..=S::VERSION).contains(&version) {
        let reason =
            format!("`version_of` returns {version}, which is not from 1 to `VERSION` ({})", S::VERSION);
        return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
    }
    record.extend_from_slice(&tag_of::<S>().with_version(version).to_bytes());
    S::Codec::encode(command, record).map(|()| version)
}

/// Decodes the command in a record.
///
/// # Errors
/// The reason why this node cannot apply the record, as a phrase that follows the node's name.
#[inline]
pub fn read_record<S: Schema + ?Sized>(record: &[u8]) -> Result<S::Command, String> {
    let (tag, encoded) = SchemaTag::split(record).ok_or("expects a command from a typed handle")?;
    tag_of::<S>().check_reads(tag).map_err(|mismatch| mismatch.to_string())?;
    S::Codec::decode(encoded).map_err(|error| {
        format!(
            "cannot decode it ({error}): check that the sender has the same types, that the codec supports them, and \
             that a new command has a new `Schema::VERSION`"
        )
    })
}

/// The first byte of a command's result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplyCode {
    /// The command was applied, and its reply follows.
    Reply = 1,
    /// The command was applied, but the codec could not encode its reply.
    Unencodable = 2,
}
