//! A randomized model test that interleaves appends, trims, deletions of logs, backups, prunes and kills of running
//! backups and prunes on a [`FaultyBucket`]. After each step, every listed backup must restore to the model's records.
//! The test runs four seeds for each round of `TIDELOG_TEST_ROUNDS`, or a single seed if that variable is unset, as in
//! CI.

use crate::bucket::FaultyBucket;
use crate::harness::*;
use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, TryFutureExt, TryStreamExt};
use std::collections::BTreeMap;
use std::ops::Range;
use tidelog_backup::{Error, PruneOptions, RestoreOptions, prune};
use tidelog_client::{Batch, LogOptions, Offset};
use tidelog_testing::TestCluster;

/// The history of the source cluster: for each change, the range of offsets in each log after that change. The
/// cluster's metadata key `change` holds the index of the latest change, so a restored backup shows which change it
/// reflects.
struct Model {
    history: Vec<BTreeMap<String, Range<u64>>>,
}

fn payload_at(log: &str, offset: u64) -> String {
    format!("{log}/{offset}")
}

impl Model {
    /// Creates, deletes, trims or appends to one of up to two logs. The bucket serves only as a source of random
    /// numbers.
    fn apply_random_change(&mut self, source: &mut TestCluster, rng: &FaultyBucket) {
        let mut logs = self.history.last().cloned().unwrap_or_default();
        match (logs.iter_mut().nth(rng.random_below(2) as usize), rng.random_below(10)) {
            (None, _) => {
                let name = format!("log-{}", self.history.len());
                create_log(source, &name, LogOptions::until_trimmed());
                logs.insert(name, 0..0);
            }
            (Some((name, _)), 0) => {
                let name = name.clone();
                source.run(source.client().cluster().delete_log(&name)).unwrap();
                logs.remove(&name);
            }
            (Some((name, offsets)), 1..4) => {
                let log = open_log(source, name);
                let start = offsets.end.min(offsets.start + rng.random_below(8));
                let authority = if rng.random_below(2) == 0 {
                    tidelog::writes::Authority::Admin
                } else {
                    tidelog::writes::Authority::None
                };
                match source.run(log.trim_with(authority, Offset(start))) {
                    Ok(_) => offsets.start = start,
                    // A running backup blocks ordinary trims with a cursor of this name.
                    Err(error) => assert!(error.to_string().contains("tidelog-backup-"), "{error}"),
                }
            }
            (Some((name, offsets)), _) => {
                let log = open_log(source, name);
                let end = offsets.end + 1 + rng.random_below(4);
                source
                    .run(
                        log.append(Batch::from_iter(
                            (offsets.end..end).map(|offset| payload_at(name, offset)),
                        )),
                    )
                    .unwrap();
                offsets.end = end;
            }
        }
        source
            .run(source.client().consistent_core().put("change", self.history.len().to_le_bytes()))
            .unwrap();
        self.history.push(logs);
    }

    /// Checks that a backup contains all records as of the change that its `change` key names. That change must be at
    /// least `min_change`, the last one before the backup began.
    fn check_backup(&self, destination: &Destination, backup: u64, min_change: usize) {
        // A cluster of one node, with an age of 0 s.
        let mut target = start_cluster(1, 0, no_state_machines);
        let options = RestoreOptions { backup: Some(backup), clamp_times: true, ..Default::default() };
        // A restore leaves a file at its destination, so it uses a copy.
        let restored = destination.copy().restore(&mut target, options).unwrap();
        let key = target.run(target.client().consistent_core().get("change")).unwrap().unwrap();
        let change = usize::from_le_bytes(key.value.try_into().unwrap());
        assert!(change >= min_change, "backup {backup} is missing a change from before it began");
        for (name, expected) in &self.history[change] {
            if restored.logs.iter().all(|log| log.name != *name) {
                // A log may be left out only if it was deleted.
                assert!(
                    !self.history.last().unwrap().contains_key(name),
                    "backup {backup} is missing {name}"
                );
                continue;
            }
            let log = open_log(&mut target, name);
            let bounds = target.run(log.describe()).unwrap().bounds;
            assert!(
                bounds.start.0 <= expected.start && bounds.end.0 >= expected.end,
                "{name}: {bounds:?} for {expected:?}"
            );
            let payloads: Vec<_> = target.run(log.read(..).map_ok(|it| it.payload).try_collect()).unwrap();
            assert_eq!(
                payloads,
                Vec::from_iter((bounds.start.0..bounds.end.0).map(|offset| payload_at(name, offset)))
            );
        }
    }
}

/// A running backup or prune. A backup returns its number and the last change before it began, and a prune returns
/// `None`.
type Call<'a> = LocalBoxFuture<'a, Result<Option<(u64, usize)>, Error>>;

/// Runs one seed. Returns the numbers of completed backups, of completed prunes, and of late mutations: puts and
/// deletions that the test applied to the bucket while they were still in flight.
fn run_seed(seed: u64) -> [usize; 3] {
    let mut source = start_cluster(1, 0, no_state_machines);
    let reliable_destination = Destination::new();
    let mut model = Model { history: Vec::new() };
    let (bucket, faulty_destination) = &FaultyBucket::wrap(&reliable_destination, &source, seed);
    // `completed_backups` maps the number of each backup to the last change before it began.
    let mut calls = Vec::<Call<'_>>::new();
    let mut completed_backups = BTreeMap::new();
    let mut checked_files = Vec::new();
    let mut prunes = 0;
    let mut late_mutations = 0;
    model.apply_random_change(&mut source, bucket);
    reliable_destination.back_up(&mut source);
    for _ in 0..200 {
        let call_index = bucket.random_below(calls.len().max(1) as u64) as usize;
        let change = model.history.len() - 1;
        match bucket.random_below(24) {
            // Start a backup. At most three calls run at a time.
            0..3 if calls.len() < 3 => calls.push(
                faulty_destination
                    .backup_future(&source)
                    .map_ok(move |it| Some((it.summary.backup, change)))
                    .boxed_local(),
            ),
            // Start a prune that keeps one or two of the newest backups.
            3..6 if calls.len() < 3 => {
                let now_ms = reliable_destination
                    .list()
                    .iter()
                    .rev()
                    .nth(bucket.random_below(2) as usize)
                    .map_or(0, |it| it.summary.began_ms);
                let options = PruneOptions { now_ms, ..Default::default() };
                calls.push(
                    async move {
                        prune(&faulty_destination.store, &options, faulty_destination).await.map(|_| None)
                    }
                    .boxed_local(),
                );
            }
            // Kill a call.
            6 if !calls.is_empty() => drop(calls.remove(call_index)),
            7..9 => late_mutations += usize::from(bucket.apply_one_in_flight()),
            9..14 => model.apply_random_change(&mut source, bucket),
            // Poll one call for a random time of 10 to 640 ms, while the other calls make no progress.
            _ if !calls.is_empty() => {
                let cluster = source.client().cluster();
                let now = || cluster.backend().clock().now();
                let deadline = now().after(SECOND * (1 << bucket.random_below(7)) / 100);
                if let Some(result) = source.until(|_| {
                    (&mut calls[call_index]).now_or_never().map(Some).or((now() >= deadline).then_some(None))
                }) {
                    drop(calls.remove(call_index));
                    match result.unwrap() {
                        Some((backup, change)) => assert_eq!(completed_backups.insert(backup, change), None),
                        None => prunes += 1,
                    }
                    // Forces the next check, even if no file has changed.
                    checked_files.clear();
                }
            }
            _ => {}
        }
        check_all_backups(&model, &reliable_destination, &completed_backups, &mut checked_files);
    }
    // After a final backup and prune, only the files that the last backup needs may remain.
    drop(calls);
    while bucket.apply_one_in_flight() {}
    check_all_backups(&model, &reliable_destination, &completed_backups, &mut checked_files);
    let last_backup = reliable_destination.back_up(&mut source).summary;
    reliable_destination.prune(&[]).unwrap();
    let (history_files, data_files): (Vec<_>, Vec<_>) =
        reliable_destination.files().into_iter().partition(|(path, _)| path.starts_with("backups"));
    // The three history files are the backup's manifest, the prune's record, and the empty file that confirms this
    // record.
    assert_eq!(
        (history_files.len(), data_files.iter().map(|(_, bytes)| bytes.len() as u64).sum()),
        (3, last_backup.bytes)
    );
    [completed_backups.len(), prunes, late_mutations]
}

/// Restores and checks every listed backup, unless the destination's files still equal `checked_files`, the files at
/// the previous check.
fn check_all_backups(
    model: &Model,
    destination: &Destination,
    completed_backups: &BTreeMap<u64, usize>,
    checked_files: &mut Vec<(String, bytes::Bytes)>,
) {
    if std::mem::replace(checked_files, destination.files()) != *checked_files {
        let listed_backups = Vec::from_iter(destination.list().iter().map(|it| it.summary.backup));
        assert!(
            listed_backups.last() >= completed_backups.keys().last().or(Some(&1)),
            "the newest backup is missing"
        );
        listed_backups.iter().for_each(|backup| {
            model.check_backup(destination, *backup, completed_backups.get(backup).copied().unwrap_or(0))
        });
    }
}

#[test]
#[ignore = "randomized search: `cargo xtask sim` runs it"]
fn every_listed_backup_restores_to_model_records() {
    let seeds = std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| 4 * rounds.parse::<u64>().unwrap());
    let counts = Vec::from_iter((0..seeds).inspect(|seed| println!("seed {seed}")).map(run_seed));
    // The test is meaningful only if backups, prunes and late mutations each average more than two per seed.
    assert!(
        (0..3).all(|kind| counts.iter().map(|it| it[kind]).sum::<usize>() > 2 * counts.len()),
        "too few backups, prunes or late mutations: {counts:?}"
    );
}
