//! The terms that a client states when it opens a session.

use crate::Sequence;

/// The origin of a session's key. It decides whether a full table may evict the session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KeyKind {
    /// The client does not say. The session may be evicted, and its key is then refused until its expiry.
    #[default]
    Unstated = 0,
    /// A user has chosen the key, and may open it again to repeat appends. The session is never evicted.
    Named = 1,
    /// The key is never opened again once the session has been used. The session may be evicted.
    Random = 2,
    /// The key is that of a Kafka producer, with its epoch in the low 16 bits. The session ends that of a lower epoch. Its client
    /// would not notice an eviction, so it stays for 15 minutes after its last use.
    Producer = 3,
}

/// A client's promises about a session. The default promises nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SessionTerms {
    /// The origin of the key.
    pub key: KeyKind,
    /// The client sends the sequence `n` only when it has the answers up to `n - window`. 0 promises nothing.
    pub window: u16,
}

impl SessionTerms {
    /// The terms of a session under a user's own key.
    pub const NAMED: SessionTerms = SessionTerms { key: KeyKind::Named, window: 0 };

    /// The terms of a Kafka producer, which has at most five batches in flight.
    pub const PRODUCER: SessionTerms = SessionTerms { key: KeyKind::Producer, window: 5 };

    /// The terms of a session under a random key.
    pub const fn random(window: u16) -> SessionTerms {
        SessionTerms { key: KeyKind::Random, window }
    }

    /// The terms as formats have them: the window in the low 16 bits, and the kind of the key above.
    pub const fn to_number(self) -> u64 {
        (self.key as u64) << 16 | self.window as u64
    }

    /// Reads the result of [`Self::to_number`].
    pub fn from_number(number: u64) -> Option<SessionTerms> {
        let key = match number >> 16 {
            0 => KeyKind::Unstated,
            1 => KeyKind::Named,
            2 => KeyKind::Random,
            3 => KeyKind::Producer,
            _ => return None,
        };
        Some(SessionTerms { key, window: u16::try_from(number & 0xffff).ok()? })
    }
}

/// The place that a Kafka producer claims for a batch. A request has it as its [`Sequence`], and the leader numbers the entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducerSequence {
    /// The producer's number of the first record, below 2³¹.
    pub first: u32,
    /// Whether the batch may be the first of its session.
    pub may_begin: bool,
}

impl From<ProducerSequence> for Sequence {
    fn from(claim: ProducerSequence) -> Sequence {
        Sequence(u64::from(claim.may_begin) << 32 | u64::from(claim.first))
    }
}

impl From<Sequence> for ProducerSequence {
    fn from(Sequence(number): Sequence) -> ProducerSequence {
        ProducerSequence { first: number as u32, may_begin: number >> 32 != 0 }
    }
}
