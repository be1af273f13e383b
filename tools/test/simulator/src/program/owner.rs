//! A program's keys. All programs use the same few keys, so keys also move from one lease to another.

use super::{ProgramAnswer, ProgramRequest, Programs, is_from_before_recovery};
use crate::checkers::{Checkers, OWNED, Verdict, Violation, broken};
use tidelog_metadata::{Answer, Change, Command, Outcome, Query, VALUE_BYTES_MAX};
use tidelog_sim::Random;

const KEYS: u64 = 12;
/// Programs delete only the first keys. The deletion of any other one is the end of a lease.
const DELETED_KEYS: u64 = 3;
/// Bytes of the large values of all programs: several answers to a watch, or more than the history keeps.
const LARGE_BYTES: u64 = 128 << 10;
const FLOOD_BYTES: u64 = 4_608 << 10;

/// Puts, deletes and lists keys, and lists the leases.
pub(super) struct Owner {
    flood: bool,
    /// The bytes of large values that remain to be written.
    large_bytes: u64,
    /// The current lease and the previous one.
    leases: [u64; 2],
}

impl Owner {
    pub(super) const fn new(all: Programs) -> Owner {
        let large_bytes = if all.flood { FLOOD_BYTES } else { LARGE_BYTES } / all.count;
        Owner { flood: all.flood, large_bytes, leases: [0; 2] }
    }

    pub(super) fn ask(
        &mut self,
        lease: Option<u64>,
        random: &mut Random,
        checkers: &mut Checkers,
    ) -> Option<ProgramRequest> {
        if let Some(lease) = lease.filter(|lease| *lease != self.leases[0]) {
            self.leases = [lease, self.leases[0]];
        }
        let key = |keys, random: &mut Random| format!("{OWNED}{}", random.below(keys)).into_bytes();
        let mut put = |key, lease: u64, bytes: u64, random: &mut Random| {
            let mut value = [lease.to_le_bytes(), random.bits().to_le_bytes()].concat();
            value.resize(bytes as usize, 0xAB);
            checkers.watches.puts(value.len());
            Some(ProgramRequest::Command(Command::Put { key, value, expected: None, lease }))
        };
        // A program with a lease knows that the core works.
        if lease.is_some() && self.large_bytes > 0 && random.below(8) < if self.flood { 7 } else { 1 } {
            let most = VALUE_BYTES_MAX as u64;
            let bytes = if self.flood { most } else { random.between((most / 4, most)) };
            self.large_bytes = self.large_bytes.saturating_sub(bytes);
            return put(b"large".to_vec(), 0, bytes, random);
        }
        match random.below(16) {
            0..=4 => put(key(KEYS, random), self.leases[0], 16, random),
            5 => put(key(KEYS, random), if random.coin() { self.leases[1] } else { 0 }, 16, random),
            6 => {
                let key = key(DELETED_KEYS, random);
                checkers.attached.deletes(&key);
                Some(ProgramRequest::Command(Command::Delete { key, expected: None }))
            }
            7 | 8 => Some(ProgramRequest::Query(Query::List { prefix: OWNED.into(), behind: None })),
            9 => Some(ProgramRequest::Query(Query::Leases(0))),
            _ => None,
        }
    }

    pub(super) fn hear(
        ask: ProgramRequest,
        sent: u64,
        told: ProgramAnswer,
        checkers: &mut Checkers,
    ) -> Verdict {
        let now = checkers.history.now;
        let of_keys = |why: Violation| Violation { invariant: 34, ..why };
        match (ask, told) {
            (_, ProgramAnswer::Nothing)
            | (
                ProgramRequest::Command(Command::Delete { .. }),
                ProgramAnswer::Outcome(Outcome::Done { .. }, _),
            ) => Ok(()),
            (
                ProgramRequest::Command(Command::Put { key, value, lease, .. }),
                ProgramAnswer::Outcome(Outcome::Done { version }, _),
            ) => {
                checkers.tenures.lives(lease, sent, "a key was attached to it").map_err(of_keys)?;
                checkers.watches.acknowledged(Change { version, key, value: Some(value) })
            }
            (
                ProgramRequest::Command(Command::Put { lease: lease @ 1.., .. }),
                ProgramAnswer::Outcome(Outcome::Refused(_), generation),
            ) => {
                if is_from_before_recovery(lease, generation) {
                    return Ok(());
                }
                checkers.tenures.ended(lease, now, "a key was refused").map_err(of_keys)
            }
            (_, ProgramAnswer::Answer(Answer::Keys { version, keys, more: false })) => {
                checkers.attached.listed(version, &keys, &checkers.tenures, sent)
            }
            (_, ProgramAnswer::Answer(Answer::Leases { leases, more: false })) => {
                let leases: Vec<u64> = leases.iter().map(|view| view.lease).collect();
                checkers.tenures.listed(&leases, sent, now)
            }
            (_, told) => broken(34, format!("a request about keys was answered with {told:?}")),
        }
    }
}
