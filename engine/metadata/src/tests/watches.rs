//! Tests of the [`WatchIndex`], which compare it with an evaluation of every query.

use super::*;
use std::collections::BTreeSet;

/// A core with waiting queries.
struct Watched {
    log: Log,
    claims: ClaimHistory,
    index: WatchIndex,
    waiting: BTreeMap<u64, Query>,
    last: u64,
}

impl Watched {
    fn new() -> Watched {
        Watched {
            log: Log::new(),
            claims: ClaimHistory::default(),
            index: WatchIndex::EMPTY,
            waiting: BTreeMap::new(),
            last: 0,
        }
    }

    fn apply(&mut self, command: &Command) {
        self.claims.record(&self.log.0, Index(self.log.1 + 1), &command.encode());
        self.log.apply(command);
    }

    /// Sets a key without a command, because encoding large values is slow in a debug build.
    fn put(&mut self, key: &str, bytes: usize) {
        let outcome = self.log.0.put(key.into(), vec![0; bytes], None, 0, PrincipalId::NONE);
        assert!(matches!(outcome, Outcome::Done { .. }), "{outcome:?}");
    }

    /// Lets a query wait, unless it has an answer.
    fn wait(&mut self, query: Query) {
        if self.log.0.answer(&query).is_none() {
            self.last += 1;
            assert!(self.index.insert(&self.log.0, &self.claims, self.last, &query.encode()));
            self.waiting.insert(self.last, query);
        }
    }

    fn watch(&mut self, prefix: &str) {
        self.wait(Query::Changes { prefix: prefix.into(), from: self.log.0.keys.version + 1 });
    }

    /// Removes the queries that the index finds, and returns their answers.
    fn wake(&mut self) -> BTreeMap<u64, Option<Answer>> {
        let (numbers, progress) = self.index.matches(&self.log.0, &self.claims);
        let answer = |number| {
            let query = self.waiting.remove(&number).unwrap();
            self.index.remove(number, &query.encode());
            (number, self.log.0.answer(&progress.advance(&query.encode()).map_or(query, |(next, _)| next)))
        };
        numbers.into_iter().map(answer).collect()
    }
}

#[test]
fn a_change_of_a_key_wakes_only_the_watches_of_its_prefixes() {
    let mut core = Watched::new();
    ["", "a", "a/b", "a/bc", "a/a", "a/b/", "a/bcd", "b"].into_iter().for_each(|prefix| core.watch(prefix));
    core.wait(Query::Changes { prefix: "a".into(), from: 1000 });
    core.put("a/bc", 1);
    assert!(core.wake().into_keys().eq(1..=4));
    assert!(core.wake().is_empty());
}

#[test]
fn an_idle_watch_survives_more_unrelated_changes_than_the_history_keeps() {
    let mut core = Watched::new();
    core.watch("a/250/");
    // So many keys make the summary of dropped changes cover the watched prefix.
    for n in 0..1000 {
        core.put(&format!("a/{n:03}"), 16 << 10);
        assert!(core.wake().is_empty());
    }
    assert!(matches!(core.log.changes("a/250/", 1), Some(Answer::Compacted { .. })));
    core.put("a/250/x", 1);
    assert!(matches!(&core.wake()[&1], Some(Answer::Changes { changes, .. }) if changes.len() == 1));
}

#[test]
fn all_queries_are_evaluated_after_changes_that_the_index_cannot_see() {
    let mut core = Watched::new();
    core.watch("a");
    core.put("a", 1);
    (0..300).for_each(|_| core.put("b", 16 << 10));
    assert!(matches!(core.wake()[&1], Some(Answer::Compacted { .. })));

    core.apply(&Command::Grant { resource: "lock".into(), holder: "a".into(), time_ms: 5000 });
    core.wait(Query::Free("lock".into()));
    core.log.apply(&Command::Revoke(core.log.1));
    core.claims = ClaimHistory::after_snapshot(Index(core.log.1));
    assert!(matches!(core.wake()[&2], Some(Answer::Resource { lease: 0, .. })));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_index_finds_exactly_the_queries_that_have_an_answer(
        steps in proptest::collection::vec((prop_oneof![3 => commands(), 1 => log_commands()], any::<bool>()), 1..60),
    ) {
        let mut core = Watched::new();
        for (command, assigns) in steps {
            core.apply(&command);
            if assigns {
                core.apply(&Command::Assign(core.log.0.assignments()));
            }
            let state = core.log.0.clone();
            let answered = core.waiting.iter().filter(|(_, query)| state.answer(query).is_some());
            let answered = BTreeSet::from_iter(answered.map(|(number, _)| *number));
            prop_assert_eq!(BTreeSet::from_iter(core.wake().into_keys()), answered);

            let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
            core.watch("");
            state.keys.values.from(b"").for_each(|(key, _)| core.watch(&text(key)));
            state.leases.resources.from(b"").for_each(|(name, _)| core.wait(Query::Free(text(name))));
            for (name, group) in state.leases.groups.from(b"") {
                core.wait(Query::Group { name: text(name), seen: group.changed });
                core.wait(Query::Free(format!("{}#0", text(name))));
            }
            state.map.logs().for_each(|log| core.wait(Query::Settled(log.id)));
        }
    }
}
