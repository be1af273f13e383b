//! Ids. Each is a plain number with a type of its own.

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($raw:ty) $(, $special:ident as $word:literal)?) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[derive(serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $raw);
        impl $name {
            /// The bare number, for encoding and for people.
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
    /// A process of the cluster. Given by configuration, never 0, and at most [`NodeId::MAX`].
    NodeId(u64)
);

impl NodeId {
    /// The highest id of a node. The next number is [`NodeId::NOBODY`], and a batch's footer cannot name the last one.
    pub const MAX: NodeId = NodeId(u64::MAX - 2);
    /// The vote of a replica that waits for a recovery. As a vote, it is durable with the replica's hard state.
    pub const NOBODY: NodeId = NodeId(u64::MAX - 1);
}

id!(
    /// One core of a node: a thread, a ring, a WAL. Dense from 0.
    ShardId(u32)
);
id!(
    /// The internal id of a partition, the unit of placement and replication. It is never used twice. The partitions
    /// that the bootstrap creates have the ids from 0 on; users name a partition by its log and its number there.
    PartitionId(u64), CORE as "core"
);
id!(
    /// The random id of a data directory, drawn when the directory is created. A wiped directory gets a new one, which
    /// distinguishes a wiped node from its former self.
    Incarnation(u64)
);
id!(
    /// The random id of a cluster, drawn once at bootstrap.
    ClusterId(u64)
);
id!(
    /// A client's identity in one partition for exactly-once appends: the index of the committed entry that
    /// opened it. The id that a client is given also says in which [era](SessionId::of) that was.
    SessionId(u64)
);

impl SessionId {
    /// Bits of an id that hold the index.
    const INDEX_BITS: u32 = 48;

    /// The id for clients of the session that the entry at `opening` has opened.
    ///
    /// After a lost majority, other entries get the indexes of the lost ones. The highest 16 bits, the *era*, keep a lost
    /// session apart from a later one at its index. They are 0 until the first such loss.
    ///
    /// # Examples
    /// ```
    /// use tidelog_types::{Generation, Index, Position, SessionId};
    /// let [lost, later] = [2, 65_538].map(|at| SessionId::of(Position::new(Index(7), Generation(at))));
    /// assert!(lost == SessionId(7) && lost < later && later.in_log() == SessionId(7));
    /// ```
    pub fn of(opening: crate::Position) -> SessionId {
        let era = (opening.generation.0 / crate::Generation::ERA).min(u16::MAX.into());
        SessionId(opening.index.0 | era << SessionId::INDEX_BITS)
    }

    /// The id as entries have it, and as state machines see it: without the era.
    #[must_use]
    pub const fn in_log(self) -> SessionId {
        SessionId(self.0 & ((1 << SessionId::INDEX_BITS) - 1))
    }
}
id!(
    /// Position of a request within its session: dense, from 1.
    Sequence(u64)
);
id!(
    /// A client's name for its session, which has no id yet: 128 bits, random or a hash of a name. Opening a
    /// session again under the same key returns the session that the first opening made.
    SessionKey(u128)
);
id!(
    /// The number of one durable step of one replica (an append, a truncation, a hard state). It strictly increases
    /// while the process runs. Durability is reported by ticket, because an index can be truncated and reused while its
    /// first write is still in flight.
    Ticket(u64)
);

impl PartitionId {
    /// The consistent core. It has this id in every cluster: on disk, on the wire and in the status. It takes
    /// commands, and refuses appends and sessions.
    pub const CORE: PartitionId = PartitionId(u64::MAX);
}

impl ClusterId {
    /// The 32 bits of the cluster's id that every record carries.
    pub const fn tag(self) -> u32 {
        (self.0 ^ (self.0 >> 32)) as u32
    }
}
