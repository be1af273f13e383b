//! Tests of the [`WatchIndex`], which check its matches against a brute-force evaluation of every waiting query.

use super::*;
use std::collections::BTreeSet;

/// The state machine of the consistent core, together with the queries (watches) that wait for it to change.
struct WatchedCore {
    harness: Harness,
    claims: ClaimHistory,
    index: WatchIndex,
    waiting: BTreeMap<u64, Query>,
    last_query_id: u64,
}

impl WatchedCore {
    fn new() -> WatchedCore {
        WatchedCore {
            harness: Harness::new(),
            claims: ClaimHistory::default(),
            index: WatchIndex::EMPTY,
            waiting: BTreeMap::new(),
            last_query_id: 0,
        }
    }

    fn apply(&mut self, command: &Command) {
        self.claims.record(&self.harness.core, Index(self.harness.last_index + 1), &command.encode());
        self.harness.apply(command);
    }

    /// Sets a key without a command, because encoding large values is slow in a debug build.
    fn put(&mut self, key: &str, bytes: usize) {
        let outcome = self.harness.core.put(key.into(), vec![0; bytes], None, 0, PrincipalId::NONE);
        assert!(matches!(outcome, Outcome::Done { .. }), "{outcome:?}");
    }

    /// Registers `query` as waiting, unless it can be answered immediately.
    fn register(&mut self, query: Query) {
        if self.harness.core.query(&query).is_none() {
            self.last_query_id += 1;
            assert!(self.index.insert(&self.harness.core, &self.claims, self.last_query_id, &query.encode()));
            self.waiting.insert(self.last_query_id, query);
        }
    }

    fn watch(&mut self, prefix: &str) {
        self.register(Query::Changes { prefix: prefix.into(), from: self.harness.core.keys.version + 1 });
    }

    /// Removes the queries that the index matches, and returns their results by query ID.
    fn wake(&mut self) -> BTreeMap<u64, Option<QueryResponse>> {
        let (query_ids, progress) = self.index.matches(&self.harness.core, &self.claims);
        let evaluate = |query_id| {
            let query = self.waiting.remove(&query_id).unwrap();
            self.index.remove(query_id, &query.encode());
            (
                query_id,
                self.harness.core.query(&progress.advance(&query.encode()).map_or(query, |(next, _)| next)),
            )
        };
        query_ids.into_iter().map(evaluate).collect()
    }
}

#[test]
fn key_change_wakes_only_watches_on_its_prefixes() {
    let mut core = WatchedCore::new();
    ["", "a", "a/b", "a/bc", "a/a", "a/b/", "a/bcd", "b"].into_iter().for_each(|prefix| core.watch(prefix));
    core.register(Query::Changes { prefix: "a".into(), from: 1000 });
    core.put("a/bc", 1);
    // Query IDs count from 1, so these are the first four watches. The last query waits for a later version.
    assert!(core.wake().into_keys().eq(1..=4));
    assert!(core.wake().is_empty());
}

#[test]
fn idle_watch_survives_history_compaction_by_unrelated_changes() {
    let mut core = WatchedCore::new();
    core.watch("a/250/");
    // With this many keys, the summary of the changes that were dropped from the history covers the watched prefix.
    for n in 0..1000 {
        core.put(&format!("a/{n:03}"), 16 << 10);
        assert!(core.wake().is_empty());
    }
    assert!(matches!(core.harness.changes("a/250/", 1), Some(QueryResponse::Compacted { .. })));
    core.put("a/250/x", 1);
    assert!(matches!(&core.wake()[&1], Some(QueryResponse::Changes { changes, .. }) if changes.len() == 1));
}

#[test]
fn all_queries_are_evaluated_after_gap_in_history() {
    let mut core = WatchedCore::new();
    core.watch("a");
    core.put("a", 1);
    // These values push the change of `a` out of the history before the index has seen it.
    (0..300).for_each(|_| core.put("b", 16 << 10));
    assert!(matches!(core.wake()[&1], Some(QueryResponse::Compacted { .. })));

    core.apply(&Command::Grant { resource: "lock".into(), holder: "a".into(), ttl_ms: 5000 });
    core.register(Query::WaitUntilFree("lock".into()));
    // The revocation bypasses the claim history, as if it had arrived in a snapshot. The lease's id is the index of its
    // grant.
    core.harness.apply(&Command::Revoke(core.harness.last_index));
    core.claims = ClaimHistory::after_snapshot(Index(core.harness.last_index));
    assert!(matches!(core.wake()[&2], Some(QueryResponse::Resource { lease: 0, .. })));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn index_matches_exactly_the_answerable_queries(
        steps in proptest::collection::vec((prop_oneof![3 => commands(), 1 => log_commands()], any::<bool>()), 1..60),
    ) {
        let mut core = WatchedCore::new();
        for (command, assign_tasks) in steps {
            core.apply(&command);
            if assign_tasks {
                core.apply(&Command::Assign(core.harness.core.assignments()));
            }
            let state = core.harness.core.clone();
            let answerable = core.waiting.iter().filter(|(_, query)| state.query(query).is_some());
            let answerable = BTreeSet::from_iter(answerable.map(|(query_id, _)| *query_id));
            prop_assert_eq!(BTreeSet::from_iter(core.wake().into_keys()), answerable);

            let to_string = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
            // Register a query for everything that exists, for the next command to wake.
            core.watch("");
            state.keys.values.iter_from(b"").for_each(|(key, _)| core.watch(&to_string(key)));
            state.leases.resources.iter_from(b"")
                .for_each(|(name, _)| core.register(Query::WaitUntilFree(to_string(name))));
            for (name, group) in state.leases.groups.iter_from(b"") {
                core.register(Query::Group { name: to_string(name), seen_version: group.version });
                core.register(Query::WaitUntilFree(format!("{}#0", to_string(name))));
            }
            state.map.logs().for_each(|log| core.register(Query::WaitUntilSettled(log.id)));
        }
    }
}
