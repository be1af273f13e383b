//! A randomized model test that interleaves appends, trims, deletions, backups, prunes and kills on a [`FaultyBucket`].
//! After each step, every listed backup must restore to the model's records. Each round of `TIDELOG_TEST_ROUNDS` runs
//! four seeds. CI runs a quarter of a round.

use crate::bucket::FaultyBucket;
use crate::harness::*;
use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, TryFutureExt, TryStreamExt};
use std::collections::BTreeMap;
use std::ops::Range;
use tidelog_backup::{Error, PruneOptions, RestoreOptions, prune};
use tidelog_client::{Batch, LogOptions, Offset};
use tidelog_testing::TestCluster;

/// The offsets of each log after each change. The metadata key `change` holds the index of the latest
/// change.
struct Model(Vec<BTreeMap<String, Range<u64>>>);

fn record(log: &str, offset: u64) -> String {
    format!("{log}/{offset}")
}

impl Model {
    fn apply_random_change(&mut self, old: &mut TestCluster, rng: &FaultyBucket) {
        let mut logs = self.0.last().cloned().unwrap_or_default();
        match (logs.iter_mut().nth(rng.random_below(2) as usize), rng.random_below(10)) {
            (None, _) => {
                let name = format!("log-{}", self.0.len());
                create_log(old, &name, LogOptions::until_trimmed());
                logs.insert(name, 0..0);
            }
            (Some((name, _)), 0) => {
                let name = name.clone();
                old.run(old.client().cluster().delete_log(&name)).unwrap();
                logs.remove(&name);
            }
            (Some((name, offsets)), 1..4) => {
                let (log, start) =
                    (open_log(old, name), offsets.end.min(offsets.start + rng.random_below(8)));
                let authority = if rng.random_below(2) == 0 {
                    tidelog::writes::Authority::Admin
                } else {
                    tidelog::writes::Authority::None
                };
                match old.run(log.trim_with(authority, Offset(start))) {
                    Ok(_) => offsets.start = start,
                    Err(error) => assert!(error.to_string().contains("tidelog-backup-"), "{error}"),
                }
            }
            (Some((name, offsets)), _) => {
                let (log, end) = (open_log(old, name), offsets.end + 1 + rng.random_below(4));
                old.run(log.append(Batch::from_iter((offsets.end..end).map(|offset| record(name, offset)))))
                    .unwrap();
                offsets.end = end;
            }
        }
        old.run(old.client().consistent_core().put("change", self.0.len().to_le_bytes())).unwrap();
        self.0.push(logs);
    }

    /// Checks that a backup contains all records as of the change that its `change` key names. The backup began after
    /// the change `min_change`.
    fn check(&self, destination: &Destination, backup: u64, min_change: usize) {
        let mut new = start_cluster(1, 0, no_state_machines);
        let options = RestoreOptions { backup: Some(backup), clamp_times: true, ..Default::default() };
        let restored = destination.restore(&mut new, options).unwrap();
        let key = new.run(new.client().consistent_core().get("change")).unwrap().unwrap();
        let change = usize::from_le_bytes(key.value.try_into().unwrap());
        assert!(change >= min_change);
        for (name, expected) in &self.0[change] {
            if restored.logs.iter().all(|log| log.name != *name) {
                assert!(!self.0.last().unwrap().contains_key(name), "backup {backup} is missing {name}");
                continue;
            }
            let log = open_log(&mut new, name);
            let bounds = new.run(log.describe()).unwrap().bounds;
            assert!(
                bounds.start.0 <= expected.start && bounds.end.0 >= expected.end,
                "{name}: {bounds:?} for {expected:?}"
            );
            let payloads: Vec<_> = new.run(log.read(..).map_ok(|it| it.payload).try_collect()).unwrap();
            assert_eq!(
                payloads,
                Vec::from_iter((bounds.start.0..bounds.end.0).map(|offset| record(name, offset)))
            );
        }
    }
}

/// A running backup or prune. A backup returns its number and the last change before it began, and a prune returns
/// `None`.
type Call<'a> = LocalBoxFuture<'a, Result<Option<(u64, usize)>, Error>>;

/// Runs one seed. Returns the numbers of completed backups, completed prunes and late mutations of the bucket.
fn run(seed: u64) -> [usize; 3] {
    let (mut old, reliable, mut model) =
        (start_cluster(1, 0, no_state_machines), Destination::new(), Model(Vec::new()));
    let (bucket, faulty) = &FaultyBucket::wrap(&reliable, &old, seed);
    let (mut calls, mut completed, mut files) = (Vec::<Call<'_>>::new(), BTreeMap::new(), Vec::new());
    let (mut prunes, mut late_mutations) = (0, 0);
    model.apply_random_change(&mut old, bucket);
    reliable.back_up(&mut old);
    for _ in 0..200 {
        let (call_index, change) =
            (bucket.random_below(calls.len().max(1) as u64) as usize, model.0.len() - 1);
        match bucket.random_below(24) {
            0..3 if calls.len() < 3 => calls.push(
                faulty.backup_future(&old).map_ok(move |it| Some((it.summary.backup, change))).boxed_local(),
            ),
            3..6 if calls.len() < 3 => {
                let now_ms = reliable
                    .list()
                    .iter()
                    .rev()
                    .nth(bucket.random_below(2) as usize)
                    .map_or(0, |it| it.summary.began_ms);
                let options = PruneOptions { now_ms, ..Default::default() };
                calls.push(
                    async move { prune(&faulty.store, &options, faulty).await.map(|_| None) }.boxed_local(),
                );
            }
            6 if !calls.is_empty() => drop(calls.remove(call_index)),
            7..9 => late_mutations += usize::from(bucket.complete_one()),
            9..14 => model.apply_random_change(&mut old, bucket),
            // Poll one call for a random time, while the other calls make no progress.
            _ if !calls.is_empty() => {
                let logs = old.client().cluster();
                let now = || logs.backend().clock().now();
                let end = now().after(SECOND * (1 << bucket.random_below(7)) / 100);
                if let Some(result) = old.until(|_| {
                    (&mut calls[call_index]).now_or_never().map(Some).or((now() >= end).then_some(None))
                }) {
                    drop(calls.remove(call_index));
                    match result.unwrap() {
                        Some((backup, change)) => assert_eq!(completed.insert(backup, change), None),
                        None => prunes += 1,
                    }
                    files.clear();
                }
            }
            _ => {}
        }
        check(&model, &reliable, &completed, &mut files);
    }
    // After a final backup and prune, only the files that the last backup needs may remain.
    drop(calls);
    while bucket.complete_one() {}
    check(&model, &reliable, &completed, &mut files);
    let last = reliable.back_up(&mut old).summary;
    reliable.prune(&[]).unwrap();
    let (entries, data): (Vec<_>, Vec<_>) =
        reliable.files().into_iter().partition(|(path, _)| path.starts_with("backups"));
    assert_eq!((entries.len(), data.iter().map(|(_, bytes)| bytes.len() as u64).sum()), (3, last.bytes));
    [completed.len(), prunes, late_mutations]
}

/// Restores and checks every listed backup, unless the destination's files are still the same as `files` from the
/// previous check.
fn check(
    model: &Model,
    reliable: &Destination,
    completed: &BTreeMap<u64, usize>,
    files: &mut Vec<(String, bytes::Bytes)>,
) {
    if std::mem::replace(files, reliable.files()) != *files {
        let listed = Vec::from_iter(reliable.list().iter().map(|it| it.summary.backup));
        assert!(listed.last() >= completed.keys().last().or(Some(&1)), "the newest backup is missing");
        listed
            .iter()
            .for_each(|backup| model.check(reliable, *backup, completed.get(backup).copied().unwrap_or(0)));
    }
}

#[test]
#[ignore = "randomized search: `cargo xtask sim` runs it"]
fn every_listed_backup_restores_to_model_records() {
    let seeds = std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| 4 * rounds.parse::<u64>().unwrap());
    let counts = Vec::from_iter((0..seeds).inspect(|seed| println!("seed {seed}")).map(run));
    assert!(
        (0..3).all(|kind| counts.iter().map(|it| it[kind]).sum::<usize>() > 2 * counts.len()),
        "{counts:?}"
    );
}
