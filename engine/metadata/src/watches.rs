//! [`WatchIndex`]: finds the waiting queries that a change to the consistent core's state can satisfy, without
//! evaluating the others.
//!
//! Four kinds of query can wait: for changes to keys, for a resource to become free, for a change to a task group, and
//! for a log to have no pending partitions. The index orders them by their subject, so the cost of a change depends
//! only on the queries that it matches.
//!
//! Nothing here is replicated or stored. If the index cannot tell what has changed, for example after a snapshot was
//! installed, it returns every query, because a needless evaluation only costs time.
//!
//! A *claim* names a resource or a task group. A partition is *pending* until it has committed its log's latest
//! settings.

use crate::claim::{Claim, NAME_BYTES_MAX};
use crate::leases;
use crate::{Command, Core, ITEMS_MAX, Query, QueryResponse};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_types::{Index, LogId};

/// The maximum number of entries in a [`ClaimHistory`].
const CLAIMS_MAX: usize = 4 * ITEMS_MAX;

/// The resources and task groups that recent commands may have changed. Keys need no such list, because their history
/// is part of the replicated state.
#[derive(Debug, Default)]
pub struct ClaimHistory {
    /// Each claim with the index of the log entry that may have changed it, oldest first.
    claims: VecDeque<(Index, Claim)>,
    /// `claims` is complete for the log entries after this index.
    complete_after: Index,
    last_applied: Index,
}

impl ClaimHistory {
    /// Returns the history for a state that was restored from a snapshot at `index`.
    pub fn after_snapshot(index: Index) -> ClaimHistory {
        ClaimHistory { claims: VecDeque::new(), complete_after: index, last_applied: index }
    }

    /// Records a command before it is applied to `core`. The eviction of a group without members is not recorded, so a
    /// query that waits for such a group only learns of the eviction when its wait times out.
    pub fn record(&mut self, core: &Core, index: Index, command: &[u8]) {
        self.last_applied = index;
        let claim_of = |id: u64| Some(core.leases.leases.get(&leases::lease_key(id))?.claim.clone());
        let claims = match Command::decode_with_author(command).map(|(command, _)| command.truncated()) {
            // Even a grant that fails can free the resource, because it first ends a lease that a forced recovery has
            // invalidated.
            Some(Command::Grant { resource, .. }) => vec![Claim::Resource(resource)],
            Some(Command::Join { group, .. } | Command::ReleaseTask { group, .. }) => {
                vec![Claim::Group(group)]
            }
            Some(Command::Assign(items)) => {
                items.into_iter().map(|assignment| Claim::Group(assignment.group)).collect()
            }
            Some(Command::Revoke(id)) => Vec::from_iter(claim_of(id)),
            Some(Command::Expire(items)) => items.into_iter().filter_map(|(id, _)| claim_of(id)).collect(),
            _ => return,
        };
        let is_valid = |(Claim::Resource(name) | Claim::Group(name)): &Claim| name.len() <= NAME_BYTES_MAX;
        self.claims.extend(claims.into_iter().filter(is_valid).map(|claim| (index, claim)));
        while self.claims.len() > CLAIMS_MAX
            && let Some((dropped_index, _)) = self.claims.pop_front()
        {
            self.complete_after = dropped_index;
        }
    }

    /// Returns the claims of the entries after `index`, or `None` if they are not all known.
    fn after(&self, index: Index) -> Option<impl Iterator<Item = &Claim>> {
        let newer_claims = self.claims.iter().rev().take_while(move |(entry_index, _)| *entry_index > index);
        (self.complete_after..=self.last_applied)
            .contains(&index)
            .then(|| newer_claims.map(|(_, claim)| claim))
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
    /// Returns the subject of a query that can wait, and the lowest version of the subject that satisfies the query.
    fn from_query(query: &[u8]) -> Option<(Subject, u64)> {
        Some(match Query::decode(query)? {
            Query::Changes { prefix, from } => (Subject::Prefix(prefix), from),
            Query::WaitUntilFree(name) => (Subject::Resource(name), 0),
            Query::Group { name, seen_version } => (Subject::Group(name), seen_version.saturating_add(1)),
            Query::WaitUntilSettled(log) => (Subject::Log(log), 0),
            _ => return None,
        })
    }
}

/// The waiting queries of one replica of the core. The caller assigns each query an id, and retains its encoding.
#[derive(Debug, Default)]
pub struct WatchIndex {
    /// For each subject, the versions that queries wait for, each with the id of its query.
    waiting: BTreeMap<Subject, BTreeSet<(u64, u64)>>,
    /// The key space version up to which changes have been matched against the queries.
    key_version: u64,
    /// The last log entry whose claims have been matched against the queries.
    matched_index: Index,
    /// The version of the partition map at which the logs were last checked, or `None` if they must be checked again.
    map_version: Option<u64>,
}

/// Proof that a key watch has missed nothing up to a version, although it was not evaluated.
///
/// The watch continues from that version, because otherwise unrelated changes could push its starting version out of
/// the history.
#[derive(Clone, Copy, Debug)]
pub struct WatchProgress(u64);

impl WatchProgress {
    /// Returns the query that continues a key watch, and a response that only reports this progress. Returns `None` for
    /// other queries, and if there is no progress.
    pub fn advance(self, query: &[u8]) -> Option<(Query, QueryResponse)> {
        let next = self.0.saturating_add(1);
        match Query::decode(query)? {
            Query::Changes { prefix, from } if from < next => Some((
                Query::Changes { prefix, from: next },
                QueryResponse::Changes { changes: Vec::new(), next },
            )),
            _ => None,
        }
    }
}

impl WatchIndex {
    /// An index without queries.
    pub const EMPTY: WatchIndex = WatchIndex {
        waiting: BTreeMap::new(),
        key_version: 0,
        matched_index: Index::ZERO,
        map_version: None,
    };

    /// Adds a query that `core` has just evaluated without producing a response. Returns `false` if this kind of query
    /// has no subject.
    pub fn insert(&mut self, core: &Core, claims: &ClaimHistory, query_id: u64, query: &[u8]) -> bool {
        let Some((subject, version)) = Subject::from_query(query) else { return false };
        if self.waiting.is_empty() {
            (self.key_version, self.matched_index) = (core.keys.version, claims.last_applied);
        }
        // The state can move backwards if the state machine is reopened.
        (self.key_version, self.matched_index) =
            (self.key_version.min(core.keys.version), self.matched_index.min(claims.last_applied));
        self.map_version = self.map_version.filter(|version| *version == core.map.version());
        self.waiting.entry(subject).or_default().insert((version, query_id));
        true
    }

    /// Removes a query.
    pub fn remove(&mut self, query_id: u64, query: &[u8]) {
        let Some((subject, version)) = Subject::from_query(query) else { return };
        if self
            .waiting
            .get_mut(&subject)
            .is_some_and(|queries| queries.remove(&(version, query_id)) && queries.is_empty())
        {
            self.waiting.remove(&subject);
        }
    }

    /// The progress of all key watches in the index.
    pub fn progress(&self) -> WatchProgress {
        WatchProgress(self.key_version)
    }

    /// Returns the ids of the queries that the changes since the last call may satisfy, and their progress before these
    /// changes. The caller must remove all these queries before it calls any other method.
    pub fn matches(&mut self, core: &Core, claims: &ClaimHistory) -> (BTreeSet<u64>, WatchProgress) {
        let mut matched_ids = BTreeSet::new();
        let progress = self.progress();
        let has_key_history =
            (core.keys.history.first_version() - 1..=core.keys.version).contains(&self.key_version);
        match claims.after(self.matched_index).filter(|_| has_key_history) {
            Some(changed_claims) => {
                for change in core.keys.history.iter_from(self.key_version.saturating_add(1)) {
                    self.match_key(&change.key, change.version, &mut matched_ids);
                }
                changed_claims.for_each(|claim| self.match_claim(core, claim, &mut matched_ids));
                if self.map_version != Some(core.map.version()) {
                    self.match_logs(core, &mut matched_ids);
                }
            }
            None => matched_ids.extend(self.waiting.values().flatten().map(|(_, query_id)| query_id)),
        }
        (self.key_version, self.matched_index) = (core.keys.version, claims.last_applied);
        self.map_version = Some(core.map.version());
        (matched_ids, progress)
    }

    /// Adds the queries that `version` of the subject satisfies to `matched_ids`.
    fn collect(&self, subject: &Subject, version: u64, matched_ids: &mut BTreeSet<u64>) {
        let waiting =
            self.waiting.get(subject).into_iter().flat_map(|queries| queries.range(..=(version, u64::MAX)));
        matched_ids.extend(waiting.map(|(_, query_id)| query_id));
    }

    /// Collects the watches on all prefixes of a key, longest first. No watched prefix can be longer than the part that
    /// the key has in common with its predecessor in the index, so each step shortens the key.
    fn match_key(&self, mut key: &[u8], version: u64, matched_ids: &mut BTreeSet<u64>) {
        while let Some((subject @ Subject::Prefix(predecessor), _)) =
            self.waiting.range(..=Subject::Prefix(key.into())).next_back()
        {
            let mut common_len = predecessor.iter().zip(key).take_while(|(a, b)| a == b).count();
            if common_len == predecessor.len() {
                self.collect(subject, version, matched_ids);
                let Some(shorter_len) = common_len.checked_sub(1) else { return };
                common_len = shorter_len;
            }
            key = &key[..common_len];
        }
    }

    /// Collects the queries that a change to a resource or a task group satisfies, including those that wait for one of
    /// the group's tasks to become free.
    fn match_claim(&self, core: &Core, claim: &Claim, matched_ids: &mut BTreeSet<u64>) {
        let is_free = |name: &str| core.leases.resource(name).is_none_or(|(_, lease)| lease == 0);
        match claim {
            Claim::Resource(name) if is_free(name) => {
                self.collect(&Subject::Resource(name.clone()), 0, matched_ids)
            }
            Claim::Resource(_) => {}
            Claim::Group(name) => {
                let version = core.leases.groups.get(name.as_bytes()).map_or(u64::MAX, |group| group.version);
                self.collect(&Subject::Group(name.clone()), version, matched_ids);
                // The names of the group's tasks begin with "name#", and `$` follows `#` in byte order.
                let [first, end] = ['#', '$'].map(|suffix| Subject::Resource(format!("{name}{suffix}")));
                for (task, _) in self.waiting.range(first..end) {
                    if matches!(task, Subject::Resource(name) if is_free(name)) {
                        self.collect(task, 0, matched_ids);
                    }
                }
            }
        }
    }

    /// Checks each log that queries wait for. Only logs with pending partitions are waited for, so there are few.
    fn match_logs(&self, core: &Core, matched_ids: &mut BTreeSet<u64>) {
        for (subject, _) in self.waiting.range(Subject::Log(LogId(0))..) {
            if matches!(subject, Subject::Log(id) if core.map.log(*id).is_none_or(|log| log.pending == 0)) {
                self.collect(subject, 0, matched_ids);
            }
        }
    }
}
