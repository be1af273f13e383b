//! The terms of a session: what a client declares about its behaviour when it opens the session. They are unrelated to
//! Raft terms.
//!
//! A *session* makes appends idempotent. The client numbers its appends, and the partition's *session table* remembers
//! the sequence numbers, so that it can recognise a retry. The client opens a session with a *key* that identifies it.

use crate::Sequence;

/// How a session's key was chosen. It determines whether the session may be evicted when the session table is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KeyKind {
    /// The user chose the key, and may reopen the session with it to retry appends. The session is never evicted.
    #[default]
    Named = 1,
    /// The key is random and is never reused once the session has been used. The session may be evicted.
    Random = 2,
    /// The key identifies a Kafka producer, with the producer epoch in the low 16 bits. Opening the session closes the
    /// same producer's session of a lower epoch. A producer would not notice an eviction, so the session is not evicted
    /// for 15 minutes after its last use.
    Producer = 3,
}

/// A client's guarantees about how it uses a session. The default is [`Self::NAMED`], which guarantees nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SessionTerms {
    /// How the session key was chosen.
    pub key: KeyKind,
    /// The in-flight limit: the client sends sequence number `n` only after it has received the responses up to
    /// `n - window`. 0 means no limit.
    pub window: u16,
}

impl SessionTerms {
    /// The terms of a session with a user-chosen key.
    pub const NAMED: SessionTerms = SessionTerms { key: KeyKind::Named, window: 0 };

    /// The terms of a Kafka producer, which has at most five batches in flight.
    pub const PRODUCER: SessionTerms = SessionTerms { key: KeyKind::Producer, window: 5 };

    /// The terms of a session with a random key.
    pub const fn random(window: u16) -> SessionTerms {
        SessionTerms { key: KeyKind::Random, window }
    }

    /// Encodes the terms as the disk and wire formats store them: the window in the low 16 bits, and the key kind above
    /// it.
    pub const fn to_word(self) -> u64 {
        (self.key as u64) << 16 | self.window as u64
    }

    /// The inverse of [`Self::to_word`]. Returns `None` for an unknown key kind.
    pub fn from_word(word: u64) -> Option<SessionTerms> {
        let key = match word >> 16 {
            1 => KeyKind::Named,
            2 => KeyKind::Random,
            3 => KeyKind::Producer,
            _ => return None,
        };
        Some(SessionTerms { key, window: u16::try_from(word & 0xffff).ok()? })
    }
}

/// The sequence number that a Kafka producer gives a batch. An append request carries it in place of a session's
/// [`Sequence`], because the leader assigns the entry's sequence number within the session itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducerSequence {
    /// The producer's sequence number of the first record, below 2³¹.
    pub first: u32,
    /// Whether the leader is allowed to accept this batch as the first of its session. A new session accepts any
    /// sequence number, so this must be `false` while an earlier batch of the producer could still be retried.
    pub may_start_session: bool,
}

impl From<ProducerSequence> for Sequence {
    fn from(sequence: ProducerSequence) -> Sequence {
        Sequence(u64::from(sequence.may_start_session) << 32 | u64::from(sequence.first))
    }
}

impl From<Sequence> for ProducerSequence {
    fn from(Sequence(number): Sequence) -> ProducerSequence {
        ProducerSequence { first: number as u32, may_start_session: number >> 32 != 0 }
    }
}
