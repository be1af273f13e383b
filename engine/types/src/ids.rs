//! Identifiers. Each is a newtype around an integer.

/// Declares a newtype around an integer. With `, CONSTANT as "word"`, that constant is displayed as the word instead of
/// its number.
macro_rules! id {
    ($(#[$doc:meta])* $name:ident($raw:ty) $(, $special:ident as $word:literal)?) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[derive(serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $raw);
        impl $name {
            /// Returns the raw value, for encoding and display.
            pub const fn get(self) -> $raw {
                self.0
            }
        }
        impl core::fmt::Debug for $name {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }
        impl core::fmt::Display for $name {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                $(if *self == $name::$special {
                    return f.write_str($word);
                })?
                write!(f, "{}", self.0)
            }
        }
    };
}
pub(crate) use id;

id!(
    /// Identifies a node of the cluster. It comes from the configuration, is never 0, and is at most [`NodeId::MAX`].
    NodeId(u64)
);

impl NodeId {
    /// The highest valid node id. The two values above it are reserved: the first is [`NodeId::NOBODY`], and `u64::MAX`
    /// cannot be encoded in the footer of a WAL batch.
    pub const MAX: NodeId = NodeId(u64::MAX - 2);
    /// A placeholder for the vote of a replica that is waiting for an operator's recovery from a lost quorum. The
    /// replica records that it is waiting by voting for this id, so the fact is durable with its hard state.
    pub const NOBODY: NodeId = NodeId(u64::MAX - 1);
}

id!(
    /// Identifies a shard: one CPU core of a node, with its own thread, io_uring and WAL. Shard ids are consecutive
    /// from 0.
    ShardId(u32)
);
id!(
    /// The internal id of a partition, the unit of placement and replication. Ids are never reused, and the partitions
    /// created at bootstrap are numbered from 0. Users refer to a partition by its log and its number within that log
    /// instead.
    PartitionId(u64), CORE as "core"
);
id!(
    /// The random id of a data directory, generated when the directory is created. A wiped directory gets a new id, so
    /// peers can detect that the node has lost its data.
    Incarnation(u64)
);
id!(
    /// The random id of a cluster, generated once at bootstrap.
    ClusterId(u64)
);
id!(
    /// Identifies a client's session for exactly-once appends in one partition. It is the index of the committed entry
    /// that opened the session. The id returned to the client also includes that entry's [recovery
    /// epoch](SessionId::of).
    SessionId(u64)
);

impl SessionId {
    /// The number of low bits that hold the entry's index.
    const INDEX_BITS: u32 = 48;

    /// Returns the client-visible id of the session opened by the entry at `open_entry`.
    ///
    /// After recovery from a lost quorum, new entries reuse the indexes of the lost ones. The high 16 bits hold the
    /// recovery epoch, which distinguishes a lost session from a later session at the same index. They are 0 until the
    /// first such recovery.
    ///
    /// # Examples
    /// ```
    /// use tidelog_types::{Generation, Index, Position, SessionId};
    /// let [lost, later] = [2, 65_538].map(|term| SessionId::of(Position::new(Index(7), Generation(term))));
    /// assert!(lost == SessionId(7) && lost < later && later.without_recovery_epoch() == SessionId(7));
    /// ```
    pub fn of(open_entry: crate::Position) -> SessionId {
        let recovery_epoch =
            (open_entry.generation.0 / crate::Generation::PER_RECOVERY_EPOCH).min(u16::MAX.into());
        SessionId(open_entry.index.0 | recovery_epoch << SessionId::INDEX_BITS)
    }

    /// Returns the id without its recovery epoch. This is the form that log entries store and state machines see.
    #[must_use]
    pub const fn without_recovery_epoch(self) -> SessionId {
        SessionId(self.0 & ((1 << SessionId::INDEX_BITS) - 1))
    }
}
id!(
    /// The sequence number of a request within its session. Sequence numbers are consecutive from 1.
    Sequence(u64)
);
id!(
    /// The client-chosen key of a session, used before the session has an id: 128 bits, either random or the hash of a
    /// name. Opening a session again with the same key returns the existing session.
    SessionKey(u128)
);
id!(
    /// The sequence number of a replica's write to its WAL (an append, a truncation or a hard state). Tickets strictly
    /// increase while the process runs. Durability is reported by ticket rather than by log index, because an index can
    /// be truncated and reused while its first write is still in flight.
    Ticket(u64)
);

impl PartitionId {
    /// The partition of the consistent core. It has this id in every cluster: on disk, on the wire and in status
    /// reports. It accepts commands, and rejects appends and sessions.
    pub const CORE: PartitionId = PartitionId(u64::MAX);
}

impl ClusterId {
    /// Returns the 32-bit digest of the cluster id that every WAL record carries.
    pub const fn tag(self) -> u32 {
        (self.0 ^ (self.0 >> 32)) as u32
    }
}
