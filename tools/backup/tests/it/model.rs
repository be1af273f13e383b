//! Appends, trims, deletions, backups, prunes and kills at random, over a [`Bucket`]. After each step, every listed backup must
//! restore to the model's records. Each of `TIDELOG_TEST_ROUNDS` has four seeds. CI runs a quarter of a round.

use crate::bucket::Bucket;
use crate::rig::*;
use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, TryFutureExt, TryStreamExt};
use std::collections::BTreeMap;
use std::ops::Range;
use tidelog_backup::{Error, PruneOptions, RestoreOptions, prune};
use tidelog_client::{Batch, LogOptions, Offset};
use tidelog_testing::TestCluster;

/// The records of each log after each change. The key `change` has the number of the last one.
struct Model(Vec<BTreeMap<String, Range<u64>>>);

fn record(log: &str, offset: u64) -> String {
    format!("{log}/{offset}")
}

impl Model {
    fn change(&mut self, old: &mut TestCluster, random: &Bucket) {
        let mut logs = self.0.last().cloned().unwrap_or_default();
        match (logs.iter_mut().nth(random.below(2) as usize), random.below(10)) {
            (None, _) => {
                let name = format!("log-{}", self.0.len());
                create(old, &name, LogOptions::until_trimmed());
                logs.insert(name, 0..0);
            }
            (Some((name, _)), 0) => {
                let name = name.clone();
                old.run(old.client().cluster().delete_log(&name)).unwrap();
                logs.remove(&name);
            }
            (Some((name, kept)), 1..4) => {
                let (log, start) = (open(old, name), kept.end.min(kept.start + random.below(8)));
                let by = if random.below(2) == 0 {
                    tidelog::writes::Authority::Admin
                } else {
                    tidelog::writes::Authority::None
                };
                match old.run(log.trim_with(by, Offset(start))) {
                    Ok(_) => kept.start = start,
                    Err(error) => assert!(error.to_string().contains("tidelog-backup-"), "{error}"),
                }
            }
            (Some((name, kept)), _) => {
                let (log, end) = (open(old, name), kept.end + 1 + random.below(4));
                old.run(log.append(Batch::from_iter((kept.end..end).map(|offset| record(name, offset)))))
                    .unwrap();
                kept.end = end;
            }
        }
        old.run(old.client().consistent_core().put("change", self.0.len().to_le_bytes())).unwrap();
        self.0.push(logs);
    }

    /// A backup must have all records of the change that its key names. It has begun after the change `least`.
    fn check(&self, destination: &Destination, backup: u64, least: usize) {
        let mut new = cluster(1, 0, no_machines);
        let options = RestoreOptions { backup: Some(backup), clamp_times: true, ..Default::default() };
        let restored = destination.restore(&mut new, options).unwrap();
        let key = new.run(new.client().consistent_core().get("change")).unwrap().unwrap();
        let change = usize::from_le_bytes(key.value.try_into().unwrap());
        assert!(change >= least);
        for (name, then) in &self.0[change] {
            if restored.logs.iter().all(|log| log.name != *name) {
                assert!(!self.0.last().unwrap().contains_key(name), "backup {backup} lacks {name}");
                continue;
            }
            let log = open(&mut new, name);
            let bounds = new.run(log.describe()).unwrap().bounds;
            assert!(
                bounds.start.0 <= then.start && bounds.end.0 >= then.end,
                "{name}: {bounds:?} for {then:?}"
            );
            let found: Vec<_> = new.run(log.read(..).map_ok(|it| it.payload).try_collect()).unwrap();
            assert_eq!(
                found,
                Vec::from_iter((bounds.start.0..bounds.end.0).map(|offset| record(name, offset)))
            );
        }
    }
}

/// A backup gives its number, and the last change before it. A prune gives nothing.
type Call<'a> = LocalBoxFuture<'a, Result<Option<(u64, usize)>, Error>>;

/// Returns the number of backups that have ended, of prunes that have, and of late changes.
fn run(seed: u64) -> [usize; 3] {
    let (mut old, sound, mut model) = (cluster(1, 0, no_machines), Destination::new(), Model(Vec::new()));
    let (bucket, faulty) = &Bucket::before(&sound, &old, seed);
    let (mut calls, mut ended, mut files) = (Vec::<Call<'_>>::new(), BTreeMap::new(), Vec::new());
    let (mut prunes, mut late) = (0, 0);
    model.change(&mut old, bucket);
    sound.back_up(&mut old);
    for _ in 0..200 {
        let (any, change) = (bucket.below(calls.len().max(1) as u64) as usize, model.0.len() - 1);
        match bucket.below(24) {
            0..3 if calls.len() < 3 => calls.push(
                faulty.backing_up(&old).map_ok(move |it| Some((it.summary.backup, change))).boxed_local(),
            ),
            3..6 if calls.len() < 3 => {
                let now_ms = sound
                    .list()
                    .iter()
                    .rev()
                    .nth(bucket.below(2) as usize)
                    .map_or(0, |it| it.summary.began_ms);
                let options = PruneOptions { now_ms, ..Default::default() };
                calls.push(
                    async move { prune(&faulty.store, &options, faulty).await.map(|_| None) }.boxed_local(),
                );
            }
            6 if !calls.is_empty() => drop(calls.remove(any)),
            7..9 => late += usize::from(bucket.complete_one()),
            9..14 => model.change(&mut old, bucket),
            // The other calls stand still meanwhile.
            _ if !calls.is_empty() => {
                let logs = old.client().cluster();
                let now = || logs.backend().clock().now();
                let end = now().after(SECOND * (1 << bucket.below(7)) / 100);
                if let Some(result) = old
                    .until(|_| (&mut calls[any]).now_or_never().map(Some).or((now() >= end).then_some(None)))
                {
                    drop(calls.remove(any));
                    match result.unwrap() {
                        Some((backup, change)) => assert_eq!(ended.insert(backup, change), None),
                        None => prunes += 1,
                    }
                    files.clear();
                }
            }
            _ => {}
        }
        check(&model, &sound, &ended, &mut files);
    }
    // In the end, nothing is left that the last backup does not need.
    drop(calls);
    while bucket.complete_one() {}
    check(&model, &sound, &ended, &mut files);
    let last = sound.back_up(&mut old).summary;
    sound.prune(&[]).unwrap();
    let (entries, data): (Vec<_>, Vec<_>) =
        sound.files().into_iter().partition(|(path, _)| path.starts_with("backups"));
    assert_eq!((entries.len(), data.iter().map(|(_, bytes)| bytes.len() as u64).sum()), (3, last.bytes));
    [ended.len(), prunes, late]
}

/// Restores every listed backup, unless the destination still has the `files` of the last check.
fn check(
    model: &Model,
    sound: &Destination,
    ended: &BTreeMap<u64, usize>,
    files: &mut Vec<(String, bytes::Bytes)>,
) {
    if std::mem::replace(files, sound.files()) != *files {
        let listed = Vec::from_iter(sound.list().iter().map(|it| it.summary.backup));
        assert!(listed.last() >= ended.keys().last().or(Some(&1)), "the newest backup is gone");
        listed.iter().for_each(|backup| model.check(sound, *backup, ended.get(backup).copied().unwrap_or(0)));
    }
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn every_listed_backup_restores_to_the_records_of_the_model() {
    let seeds = std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| 4 * rounds.parse::<u64>().unwrap());
    let counts = Vec::from_iter((0..seeds).inspect(|seed| println!("seed {seed}")).map(run));
    assert!(
        (0..3).all(|kind| counts.iter().map(|it| it[kind]).sum::<usize>() > 2 * counts.len()),
        "{counts:?}"
    );
}
