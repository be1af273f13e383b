//! [`WatchIndex`]: finds the waiting queries that a change of the core can answer, without evaluating the others.
//!
//! Four queries can wait: for changes of keys, for a free resource, for a change of a task group, and for a log to settle. The
//! index orders them by their subject, so the work for a change depends on the queries that it matches.
//!
//! Nothing here is replicated or stored. If the index cannot tell what has changed, for example after a snapshot was
//! installed, it returns every query, because a needless evaluation only costs time.

use crate::leases::{self, Claim};
use crate::{Answer, Command, Core, ITEMS_MAX, Query};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_types::{Index, LogId};

/// The most entries of a [`ClaimHistory`].
const CLAIMS_MAX: usize = 4 * ITEMS_MAX;

/// The resources and task groups that the last commands may have changed. Keys need no such list, because their history is
/// part of the state.
#[derive(Debug, Default)]
pub struct ClaimHistory {
    claims: VecDeque<(Index, Claim)>,
    /// The list is complete for the entries after this one.
    complete_after: Index,
    last: Index,
}

impl ClaimHistory {
    /// Returns the history of a state that comes from a snapshot at `index`.
    pub fn after_snapshot(index: Index) -> ClaimHistory {
        ClaimHistory { claims: VecDeque::new(), complete_after: index, last: index }
    }

    /// Records a command before it is applied to `core`. The eviction of a group without members is not recorded, so a query
    /// that waits for such a group learns of it when its wait ends.
    pub fn record(&mut self, core: &Core, index: Index, command: &[u8]) {
        self.last = index;
        let claim_of = |id: u64| Some(core.leases.leases.get(&leases::key(id))?.claim.clone());
        let claims = match Command::decode_authored(command).map(|(command, _)| command.bounded()) {
            // A grant first ends an invalidated lease, and may then fail.
            Some(Command::Grant { resource, .. }) => vec![Claim::Resource(resource)],
            Some(Command::Join { group, .. } | Command::GiveBack { group, .. }) => vec![Claim::Group(group)],
            Some(Command::Assign(all)) => all.into_iter().map(|it| Claim::Group(it.group)).collect(),
            Some(Command::Revoke(id)) => Vec::from_iter(claim_of(id)),
            Some(Command::Expire(all)) => all.into_iter().filter_map(|(id, _)| claim_of(id)).collect(),
            _ => return,
        };
        let is_valid =
            |(Claim::Resource(name) | Claim::Group(name)): &Claim| name.len() <= leases::NAME_BYTES_MAX;
        self.claims.extend(claims.into_iter().filter(is_valid).map(|claim| (index, claim)));
        while self.claims.len() > CLAIMS_MAX
            && let Some((dropped, _)) = self.claims.pop_front()
        {
            self.complete_after = dropped;
        }
    }

    /// Returns the claims of the entries after `index`, or `None` if they are not all known.
    fn after(&self, index: Index) -> Option<impl Iterator<Item = &Claim>> {
        let newer = self.claims.iter().rev().take_while(move |(at, _)| *at > index);
        (self.complete_after..=self.last).contains(&index).then(|| newer.map(|(_, claim)| claim))
    }
}

/// The thing that a query waits for.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Subject {
    Prefix(Vec<u8>),
    Resource(String),
    Group(String),
    Log(LogId),
}

impl Subject {
    /// Returns the subject of a query that can wait, and the lowest version of it that answers the query.
    fn of(query: &[u8]) -> Option<(Subject, u64)> {
        Some(match Query::decode(query)? {
            Query::Changes { prefix, from } => (Subject::Prefix(prefix), from),
            Query::Free(name) => (Subject::Resource(name), 0),
            Query::Group { name, seen } => (Subject::Group(name), seen.saturating_add(1)),
            Query::Settled(log) => (Subject::Log(log), 0),
            _ => return None,
        })
    }
}

/// The waiting queries of one replica of the core. The caller numbers them, and keeps their encodings.
#[derive(Debug, Default)]
pub struct WatchIndex {
    /// For each subject, the versions that queries wait for, with the numbers of the queries.
    waiting: BTreeMap<Subject, BTreeSet<(u64, u64)>>,
    /// No change up to this version of the keys, this entry and this version of the map matches a query in the index.
    key_version: u64,
    applied: Index,
    map_version: Option<u64>,
}

/// The proof that a watch of keys has missed nothing up to a version, although it was not evaluated.
///
/// The watch continues from there. Otherwise unrelated changes could push its first version out of the history.
#[derive(Clone, Copy, Debug)]
pub struct WatchProgress(u64);

impl WatchProgress {
    /// Returns the query that continues a watch of keys, and the answer that only reports this progress. Returns `None` for
    /// other queries, and if there is no progress.
    pub fn advance(self, query: &[u8]) -> Option<(Query, Answer)> {
        let next = self.0.saturating_add(1);
        match Query::decode(query)? {
            Query::Changes { prefix, from } if from < next => {
                Some((Query::Changes { prefix, from: next }, Answer::Changes { changes: Vec::new(), next }))
            }
            _ => None,
        }
    }
}

impl WatchIndex {
    /// An index without queries.
    pub const EMPTY: WatchIndex =
        WatchIndex { waiting: BTreeMap::new(), key_version: 0, applied: Index::ZERO, map_version: None };

    /// Adds a query that `core` has just left without an answer. Returns `false` if it is of a kind that has no subject.
    pub fn insert(&mut self, core: &Core, claims: &ClaimHistory, number: u64, query: &[u8]) -> bool {
        let Some((subject, version)) = Subject::of(query) else { return false };
        if self.waiting.is_empty() {
            (self.key_version, self.applied) = (core.keys.version, claims.last);
        }
        // The state goes back if its state machine is opened again.
        (self.key_version, self.applied) =
            (self.key_version.min(core.keys.version), self.applied.min(claims.last));
        self.map_version = self.map_version.filter(|version| *version == core.map.version());
        self.waiting.entry(subject).or_default().insert((version, number));
        true
    }

    /// Removes a query.
    pub fn remove(&mut self, number: u64, query: &[u8]) {
        let Some((subject, version)) = Subject::of(query) else { return };
        if self.waiting.get_mut(&subject).is_some_and(|all| all.remove(&(version, number)) && all.is_empty())
        {
            self.waiting.remove(&subject);
        }
    }

    /// The progress of all watches of keys that are in the index.
    pub fn progress(&self) -> WatchProgress {
        WatchProgress(self.key_version)
    }

    /// Returns the queries that the changes since the last call may answer, and their progress before these changes. The
    /// caller must remove them all before the next call of any other method.
    pub fn matches(&mut self, core: &Core, claims: &ClaimHistory) -> (BTreeSet<u64>, WatchProgress) {
        let (mut found, progress) = (BTreeSet::new(), self.progress());
        let has_keys = (core.keys.history.first() - 1..=core.keys.version).contains(&self.key_version);
        match claims.after(self.applied).filter(|_| has_keys) {
            Some(changed) => {
                for change in core.keys.history.from(self.key_version.saturating_add(1)) {
                    self.match_key(&change.key, change.version, &mut found);
                }
                changed.for_each(|claim| self.match_claim(core, claim, &mut found));
                if self.map_version != Some(core.map.version()) {
                    self.match_logs(core, &mut found);
                }
            }
            None => found.extend(self.waiting.values().flatten().map(|(_, number)| number)),
        }
        (self.key_version, self.applied) = (core.keys.version, claims.last);
        self.map_version = Some(core.map.version());
        (found, progress)
    }

    fn collect(&self, subject: &Subject, reached: u64, found: &mut BTreeSet<u64>) {
        let waiting = self.waiting.get(subject).into_iter().flat_map(|all| all.range(..=(reached, u64::MAX)));
        found.extend(waiting.map(|(_, number)| number));
    }

    /// Visits the watched prefixes of a key, longest first. No prefix is longer than the part that the key has in common
    /// with its predecessor in the index, so each step shortens the key.
    fn match_key(&self, mut key: &[u8], version: u64, found: &mut BTreeSet<u64>) {
        while let Some((subject @ Subject::Prefix(before), _)) =
            self.waiting.range(..=Subject::Prefix(key.into())).next_back()
        {
            let mut common = before.iter().zip(key).take_while(|(a, b)| a == b).count();
            if common == before.len() {
                self.collect(subject, version, found);
                let Some(shorter) = common.checked_sub(1) else { return };
                common = shorter;
            }
            key = &key[..common];
        }
    }

    fn match_claim(&self, core: &Core, claim: &Claim, found: &mut BTreeSet<u64>) {
        let is_free = |name: &str| core.leases.resource(name).is_none_or(|(_, lease)| lease == 0);
        match claim {
            Claim::Resource(name) if is_free(name) => {
                self.collect(&Subject::Resource(name.clone()), 0, found)
            }
            Claim::Resource(_) => {}
            Claim::Group(name) => {
                let changed = core.leases.groups.get(name.as_bytes()).map_or(u64::MAX, |group| group.changed);
                self.collect(&Subject::Group(name.clone()), changed, found);
                // The names of its tasks begin with "name#", and `$` follows `#`.
                let [first, end] = ['#', '$'].map(|mark| Subject::Resource(format!("{name}{mark}")));
                for (task, _) in self.waiting.range(first..end) {
                    if matches!(task, Subject::Resource(name) if is_free(name)) {
                        self.collect(task, 0, found);
                    }
                }
            }
        }
    }

    /// Looks once at each log that queries wait for. These logs have pending partitions, so there are few.
    fn match_logs(&self, core: &Core, found: &mut BTreeSet<u64>) {
        for (subject, _) in self.waiting.range(Subject::Log(LogId(0))..) {
            if matches!(subject, Subject::Log(id) if core.map.log(*id).is_none_or(|log| log.pending == 0)) {
                self.collect(subject, 0, found);
            }
        }
    }
}
