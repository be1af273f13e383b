//! Taking a backup. Each step ends for all partitions before the next one begins:
//!
//! 1. the starts, with a hold on the records that the destination lacks
//! 2. the cursors
//! 3. the keys, the accounts and the settings of the logs, as of one entry of the consistent core
//! 4. the states of the state machines
//! 5. the ends and the tokens
//!
//! So whatever describes a log is newer than its saved start, and older than its saved end. Then the records are copied, and
//! the manifest is written.

use crate::codec::Recipient;
use crate::copy::{PartitionCopy, Uploader};
use crate::file::BackupFile;
use crate::holds::Holds;
use crate::inventory::{Coverage, Gap};
use crate::manifest::{BackupKind, Manifest, SavedCore, SavedLog, SavedPartition, Summary};
use crate::needs::{Directory, Needs};
use crate::nodes::Nodes;
use crate::remote::{CORE, RemotePartition};
use crate::sequence::Sequence;
use crate::{COPIES_MAX, Error, LISTINGS_MAX, Progress, REQUESTS_MAX, RUNS_MAX, Result, Store, each};
use futures_util::future::{Either, select};
use serde::Serialize;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::pin::{Pin, pin};
use tidelog_client::Client;
use tidelog_client::logs::{LogInfo, LogState};
use tidelog_metadata::{Command, Core};
use tidelog_types::{At, CursorName, Offset, PartitionId};

/// The most rounds of the first three steps. Each takes in the partitions that were created during the one before.
const ROUNDS_MAX: u32 = 4;
/// The most earlier manifests that are searched for a complete one.
const EARLIER_MAX: usize = 8;

/// The options of a backup. The default takes a complete one that is not encrypted.
#[derive(Clone, Debug, Default)]
pub struct BackupOptions {
    /// The most bytes to read in a second.
    pub rate: Option<NonZeroU64>,
    /// The names of the logs to leave out. The backup is then [partial](BackupKind::Partial).
    pub skip: Vec<String>,
    /// The public keys for which the files are encrypted.
    pub recipients: Vec<Recipient>,
    /// Whether the backup is [stale](BackupKind::Stale). It writes nothing to the cluster.
    pub stale: bool,
    /// Whether the cluster does not count it: trims go on waiting, and the age of its last backup stays.
    pub copy_only: bool,
}

/// The result of a backup.
#[derive(Clone, Debug, Serialize)]
pub struct BackupOutcome {
    /// The new backup.
    #[serde(flatten)]
    pub summary: Summary,
    /// The bytes of the files that this call has written, without the manifest.
    pub new_bytes: u64,
    /// The logs that were skipped, or were being created, deleted or restored, and are not in the backup.
    pub left_out: Vec<String>,
    /// The records that were removed since the last backup, and are in none.
    pub gaps: Vec<Gap>,
    /// Sentences for the operator.
    pub warnings: Vec<String>,
}

/// Takes a backup. When `interrupted` ends, the call releases its holds and fails.
///
/// # Errors
/// If a partition or the store fails. The next call uses the files of this one.
pub async fn create(
    client: &Client,
    store: &Store,
    options: &BackupOptions,
    progress: &dyn Progress,
    interrupted: Pin<&mut dyn Future<Output = ()>>,
) -> Result<BackupOutcome> {
    let (recipients, rate, holds) = (&options.recipients, options.rate, &Holds::new(client));
    let (run, new_bytes) = (Cell::default(), Cell::default());
    let read_at = Cell::new(client.cluster().backend().clock().now());
    let uploader = &Uploader { client, store, progress, recipients, rate, run, new_bytes, read_at };
    let runs = async {
        let (mut failure, starts) = (Error::overtaken(store), &mut BTreeMap::new());
        for _ in 0..RUNS_MAX {
            let (nodes, sequence) = (Nodes::ask(client).await?, Sequence::read(store).await?);
            uploader.run.set(sequence.next());
            let (earlier, copies, lost, warnings) = Default::default();
            match (BackupAttempt {
                options,
                uploader,
                holds,
                nodes,
                sequence,
                earlier,
                copies,
                lost,
                warnings,
            })
            .run(starts)
            .await
            {
                Ok(Some(outcome)) => return Ok(outcome),
                Ok(None) => {}
                // An admin has passed a hold.
                Err(error) if error.is_trimmed() => failure = error,
                Err(error) => return Err(error),
            }
        }
        Err(failure)
    };
    let created = match select(pin!(runs), select(pin!(holds.renew(client)), interrupted)).await {
        Either::Left((created, _)) => created,
        Either::Right(_) => Err(Error::Refused("the backup was interrupted".into())),
    };
    holds.release_all().await;
    created
}

/// One attempt at a backup.
struct BackupAttempt<'a> {
    options: &'a BackupOptions,
    uploader: &'a Uploader<'a>,
    holds: &'a Holds,
    nodes: Nodes,
    sequence: Sequence<'a>,
    /// The manifests from the last complete one on.
    earlier: Vec<Manifest>,
    copies: Copies<'a>,
    /// The partitions of a stale backup that have no replica.
    lost: BTreeSet<PartitionId>,
    warnings: Vec<String>,
}

/// The partitions that were begun. That of a deleted log is `None`.
#[derive(Default)]
struct Copies<'a>(BTreeMap<PartitionId, Option<PartitionCopy<'a>>>);

impl<'a> Copies<'a> {
    async fn step(
        &mut self,
        at_once: usize,
        step: impl AsyncFn(&mut PartitionCopy<'a>) -> Result<()>,
    ) -> Result<()> {
        let steps = self.0.values_mut().map(async |slot| {
            if let Some(copy) = slot
                && Error::unless_deleted(step(copy).await)?.is_none()
            {
                *slot = None;
            }
            Ok(())
        });
        each(at_once, steps).await.map(drop)
    }
}

impl BackupAttempt<'_> {
    /// Returns `None` if the run was overtaken. `starts` has the first start that any run has fixed for each directory.
    async fn run(mut self, starts: &mut BTreeMap<String, Offset>) -> Result<Option<BackupOutcome>> {
        let (began_ms, holds, mut source) =
            (self.nodes.now_ms(), self.holds, RemotePartition::core(self.uploader.client));
        if self.options.stale {
            source = self.nodes.best_replica(&source, self.nodes.up.keys().copied()).await?.unwrap_or(source);
        }
        let (mut core, mut taken) = source.read_core().await?;
        let cluster = format!("{:08x}", taken.cluster);
        self.read_destination(&cluster).await?;
        if core.map().logs().count() > 0 && core.map().logs().all(|log| log.settings.is_restoring()) {
            return Err(Error::Refused(
                "the cluster is being restored: let `tidelog restore` end first".into(),
            ));
        }
        for _ in 0..ROUNDS_MAX {
            if !self.begin_partitions(&core, &cluster).await? {
                break;
            }
            self.copies.step(REQUESTS_MAX, async |copy| copy.read_cursors(holds).await).await?;
            (core, taken) = source.read_core().await?;
        }
        for PartitionCopy { saved, .. } in self.copies.0.values().flatten() {
            starts.entry(saved.dir.clone()).or_insert(saved.bounds.start);
        }
        self.uploader
            .progress
            .stage("copying", self.copies.0.values().flatten().map(|it| it.missing_bytes).sum());
        let is_fed = |partition| core.map().held(partition).is_some_and(|it| it.machines.fed);
        self.copies.step(COPIES_MAX, async |copy| copy.copy_state(is_fed(copy.remote.id)).await).await?;
        let fixed_ms = self.nodes.now_ms();
        let read_end = async |copy: &mut PartitionCopy<'_>| {
            copy.read_end().await?;
            if !copy.lacks_records() {
                drop(holds.release(copy.remote.id).await);
            }
            Ok(())
        };
        self.copies.step(REQUESTS_MAX, read_end).await?;
        self.copies.step(COPIES_MAX, async |copy| copy.copy_records(holds).await).await?;

        let (logs, left_out) = self.saved_logs(&core, &cluster);
        let kind = match left_out.iter().any(|name| self.options.skip.contains(name)) {
            _ if self.options.stale => BackupKind::Stale,
            true => BackupKind::Partial,
            false => BackupKind::Complete,
        };
        let mut manifest = Manifest {
            number: 0,
            after_prune: 0,
            kind,
            keys: self.save_core(&core, &cluster).await?,
            cluster,
            cluster_name: self.nodes.cluster_name(),
            began_ms,
            fixed_ms,
            recipients: self.uploader.public_keys(),
            era: taken.generation.era(),
            logs,
        };
        if !publish(&mut self.sequence, &mut manifest).await? {
            return Ok(None);
        }
        if let Err(error) = self.tell_cluster(&manifest).await {
            self.warnings.push(format!("the backup is whole, but the cluster has not noted it: {error}"));
        }
        let mut coverage = Coverage::default();
        self.earlier.iter().for_each(|earlier| _ = coverage.add(earlier));
        self.warnings.extend(manifest.losses());
        let (summary, mut gaps, new_bytes) =
            (manifest.summary(), coverage.add(&manifest), self.uploader.new_bytes.get());
        let before = BTreeMap::from_iter(
            self.earlier
                .iter()
                .flat_map(|it| it.partitions().map(|saved| (&saved.dir, (it.number, saved.bounds)))),
        );
        let is_first = self.earlier.iter().all(|it| it.kind != BackupKind::Complete);
        for (log, partition, SavedPartition { dir, bounds, .. }) in
            manifest.named_partitions().filter(|_| !self.options.stale)
        {
            match (before.get(dir), starts.get(dir)) {
  (None, Some(&start)) if is_first && start < bounds.start => gaps.push(Gap { log: log.into(), partition, start, end: bounds.start }),
  (Some((backup, then)), _) if then.end > Offset::ZERO && then.era != bounds.era || then.end > bounds.end => self.warnings.push(format!(
   "partition {partition} of the log {log} was recovered or set back: backup {backup} may have the only copy of its lost records")),
  _ => {}
 }
        }
        Ok(Some(BackupOutcome { summary, new_bytes, left_out, gaps, warnings: self.warnings }))
    }

    /// Checks that this backup belongs into the destination, and reads the earlier manifests.
    async fn read_destination(&mut self, cluster: &str) -> Result<()> {
        let store = self.sequence.store;
        let refuse = |why: String| Err(Error::Refused(format!("{} has {why}", store.destination())));
        // The newest backup of a destination is the one that is restored, so a new, empty cluster must not add one.
        let owners = match self.sequence.cluster.clone() {
            Some(owner) => [owner].into(),
            None => store.clusters().await?,
        };
        if let Some(other) = owners.iter().find(|owner| *owner != cluster) {
            return refuse(format!(
                "the backups of another cluster ({other}): give this one a destination of its own"
            ));
        }
        for &number in self.sequence.backups.iter().rev().take(EARLIER_MAX) {
            match self.sequence.manifest(number).await? {
                Ok(manifest) => self.earlier.insert(0, manifest),
                Err(damage) => self.warnings.push(damage.to_string()),
            }
            if self.earlier.first().is_some_and(|it| it.kind == BackupKind::Complete) {
                break;
            }
        }
        match self.earlier.last().filter(|it| !it.recipients.is_empty() && self.options.recipients.is_empty())
        {
            Some(last) => {
                refuse(format!("encrypted backups: add --encrypt-to {}", last.recipients.join(",")))
            }
            None => self.uploader.encode(&[]).map(drop),
        }
    }

    fn is_wanted(&self, log: &LogInfo) -> bool {
        !self.options.skip.contains(&log.name)
            && log.state != LogState::Deleting
            && !log.settings.is_restoring()
    }

    /// Fixes the starts of the partitions that were not begun yet. Returns whether there were any.
    async fn begin_partitions(&mut self, core: &Core, cluster: &str) -> Result<bool> {
        let (map, recipients) = (core.map(), self.uploader.public_keys());
        let earlier =
            self.earlier.iter().filter(|it| it.recipients == recipients).flat_map(Manifest::partitions);
        let before = BTreeMap::from_iter(earlier.filter(|it| !it.lost).map(|it| (&it.dir, it)));
        let full = BTreeSet::from_iter(map.nodes().full());
        let begin = async |mut remote: RemotePartition, dir: String| {
            let members = Vec::from_iter(map.held(remote.id).into_iter().flat_map(|it| it.members.all()));
            if self.options.stale {
                let Some(replica) = self.nodes.best_replica(&remote, members.iter().copied()).await? else {
                    return Ok(None);
                };
                remote = replica;
            }
            let (files, before) = (self.sequence.files(&dir).await?.0, before.get(&dir).copied());
            let mut copy = PartitionCopy::begin(self.uploader, remote, dir, &files, before).await?;
            // A full disk needs its reserve, and its trims.
            if !self.options.stale && !members.iter().any(|node| full.contains(node)) {
                copy.hold(self.holds).await?;
            }
            Ok(Some(copy))
        };
        let all = map.logs().filter(|log| self.is_wanted(log));
        let all =
            all.flat_map(|log| RemotePartition::all_of(self.uploader.client, log).zip(dirs(cluster, log)));
        let new = all.filter(|(remote, _)| !self.copies.0.contains_key(&remote.id));
        let begun =
            new.map(async |(remote, dir)| Ok((remote.id, Error::unless_deleted(begin(remote, dir).await)?)));
        let begun = each(LISTINGS_MAX, begun).await?;
        let has_new = !begun.is_empty();
        for (partition, copy) in begun {
            self.lost.extend(matches!(copy, Some(None)).then_some(partition));
            self.copies.0.insert(partition, copy.flatten());
        }
        Ok(has_new)
    }

    /// Returns the logs that were copied, and the names of the others.
    fn saved_logs(&self, core: &Core, cluster: &str) -> (Vec<SavedLog>, Vec<String>) {
        let (mut logs, mut left_out) = (Vec::new(), Vec::new());
        for log @ &LogInfo { owner, replicas, settings, .. } in core.map().logs() {
            let begun = log.partitions.iter().zip(dirs(cluster, log)).map_while(|(id, dir)| {
                let lost =
                    self.lost.contains(&id).then(|| SavedPartition { dir, lost: true, ..Default::default() });
                Some(self.copies.0.get(&id)?.as_ref().map(|copy| copy.saved.clone()).or(lost))
            });
            match begun.collect::<Option<Vec<_>>>().filter(|begun| self.is_wanted(log) && !begun.is_empty()) {
                Some(partitions) => logs.push(SavedLog {
                    name: log.name.clone(),
                    owner,
                    replicas,
                    settings,
                    properties: log.properties.clone(),
                    partitions,
                }),
                None => left_out.push(log.name.clone()),
            }
        }
        (logs, left_out)
    }

    async fn save_core(&self, core: &Core, cluster: &str) -> Result<BackupFile> {
        let keys =
            core.unleased_keys().map(|(key, value, owner)| (key.into(), (value.into(), owner))).collect();
        let saved = SavedCore { keys, accounts: core.map().access().accounts().cloned().collect() };
        let encoded =
            self.uploader.encode(&postcard::to_allocvec(&saved).expect("keys are lists of bytes"))?;
        if let Some(Manifest { keys, .. }) = self.earlier.last().filter(|last| last.keys.has(&encoded.bytes))
            && self
                .sequence
                .store
                .read(&keys.0, keys.bytes())
                .await
                .is_ok_and(|stored| stored == encoded.bytes)
        {
            return Ok(keys.clone());
        }
        self.uploader.write(&format!("{cluster}/core/keys"), encoded).await
    }

    /// Releases the records that have waited for this backup, and notes its time.
    async fn tell_cluster(&mut self, manifest: &Manifest) -> Result<()> {
        if self.options.stale || self.options.copy_only {
            return Ok(());
        }
        let name: CursorName = CursorName::NEXT_BACKUP.parse().expect("the name is valid");
        let release = async |PartitionCopy { remote, saved, .. }: &mut PartitionCopy<'_>| {
            let waits = |it: &tidelog_protocol::Cursor| it.name == name && it.offset < saved.bounds.end;
            // The cursor may have been deleted or moved since it was saved.
            if saved.cursors.iter().any(waits) && remote.cursors().await?.iter().any(waits) {
                remote.set_cursor(name, At::new(saved.bounds.end, saved.bounds.era), None).await?;
            }
            Ok(())
        };
        self.copies.step(REQUESTS_MAX, release).await?;
        if manifest.kind == BackupKind::Complete {
            let core = self.uploader.client.consistent_core();
            core.outcome(Command::BackedUp { began_ms: manifest.began_ms }).await.map_err(Error::of(CORE))?;
        }
        Ok(())
    }
}

/// The directories of a log's partitions.
fn dirs(cluster: &str, log: &LogInfo) -> impl Iterator<Item = String> {
    (0u32..).map(move |number| format!("{cluster}/{}/{number}", log.id))
}

/// Gives the manifest the next number, and writes it. Returns false if the backup must be taken again: another one has ended
/// first, and may be newer, or a prune has condemned one of its files.
async fn publish(sequence: &mut Sequence<'_>, manifest: &mut Manifest) -> Result<bool> {
    let (first, mut needs) = (sequence.next(), Needs::default());
    needs.add(manifest);
    for _ in 0..RUNS_MAX {
        (manifest.number, manifest.after_prune) = (sequence.next(), sequence.prune.number);
        if !manifest.is_possible() {
            return Err(Error::Refused(
                "the answers of the nodes contradict each other: run the backup again".into(),
            ));
        } else if sequence.append(manifest).await? {
            return Ok(true);
        }
        let lacks_files = needs.0.iter().map(async |(dir, needs)| {
            Ok(Directory::new(dir, needs, &sequence.files(dir).await?.0)
                .missing(sequence.store)
                .next()
                .is_some())
        });
        if sequence.backups.last() >= Some(&first) || each(LISTINGS_MAX, lacks_files).await?.contains(&true) {
            break;
        }
    }
    Ok(false)
}
