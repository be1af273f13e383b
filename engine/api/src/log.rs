//! [`Log`]: a named log, and its partitions.

use crate::open_logs::Layout;
use crate::{Cluster, Error, Partition, Pending};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use tidelog_metadata::{LogInfo, PartitionIds};
use tidelog_protocol::{Bounds, Description, RequestError};
use tidelog_types::{Authority, LogId, Offset};

/// The most partitions that one call asks at a time.
const ASKED_AT_ONCE: usize = 256;

/// A log: a handle, cheap to clone, usable from any thread. It never reaches a later log of the same name.
///
/// The handle learns of added partitions: at once if its own client or engine adds them, and otherwise within about a
/// second, while the consistent core answers.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
/// let log = engine.cluster().open_log("default").wait()?;
/// log.partition_for("customer 7").append("two apples").wait()?;
/// for (number, partition) in log.describe().wait()?.all()?.iter().enumerate() {
///     println!("partition {number} has the offsets {}..{}", partition.bounds.start, partition.bounds.end);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Log {
    cluster: Cluster,
    info: Arc<LogInfo>,
    layout: Arc<Layout>,
    /// The handles that were asked for. Making one takes a lock, and a program may ask for every record.
    partitions: Arc<[OnceLock<Box<Partition>>]>,
}

impl Log {
    pub(crate) fn new(cluster: Cluster, info: LogInfo) -> Log {
        let partitions = (0..info.partitions.len()).map(|_| OnceLock::new()).collect();
        let layout = cluster.backend().open_logs().layout(&cluster, &info);
        Log { cluster, info: Arc::new(info), layout, partitions }
    }

    /// The name of the log.
    pub fn name(&self) -> &str {
        &self.info.name
    }

    /// The id of the log.
    pub fn id(&self) -> LogId {
        self.info.id
    }

    /// The log's settings and state, as of its opening.
    pub fn info(&self) -> &LogInfo {
        &self.info
    }

    /// Whether the log was [opened from a cached copy](Cluster::open_log_known) of the catalog. Its settings and its number
    /// of partitions may then be out of date.
    pub fn uses_cached_catalog(&self) -> bool {
        self.cluster.uses_cached_catalog
    }

    /// The number of partitions. It can rise between two calls.
    pub fn partition_count(&self) -> u32 {
        self.layout.with(PartitionIds::len)
    }

    /// Returns the partition with this number. Every log has a partition 0.
    ///
    /// # Panics
    /// If the log has no such partition. [`Self::get_partition`] does not panic.
    pub fn partition(&self, number: u32) -> Partition {
        self.get_partition(number).unwrap_or_else(|| {
            panic!(
                "the log {} has {} partitions, and none is number {number}",
                self.name(),
                self.partition_count()
            )
        })
    }

    /// Returns the partition with this number, if the log has it.
    pub fn get_partition(&self, number: u32) -> Option<Partition> {
        let id = self.layout.with(|partitions| partitions.get(number))?;
        let make = || self.cluster.partition(self.id(), id);
        let known =
            self.partitions.get(number as usize).map(|known| &**known.get_or_init(|| Box::new(make())));
        Some(known.filter(|known| known.id() == id).map_or_else(make, Partition::clone))
    }

    /// Returns all partitions, in the order of their numbers.
    pub fn partitions(&self) -> impl Iterator<Item = Partition> {
        (0..self.partition_count()).map(|number| self.partition(number))
    }

    /// The number of the partition that a key belongs to: the same in every program. Adding partitions to the log
    /// moves some keys to the new ones.
    pub fn number_for(&self, key: impl AsRef<[u8]>) -> u32 {
        tidelog_metadata::partition_of(key.as_ref(), self.partition_count())
    }

    /// Returns the partition that a key belongs to: see [`Self::number_for`].
    pub fn partition_for(&self, key: impl AsRef<[u8]>) -> Partition {
        self.partition(self.number_for(key))
    }

    /// Describes every partition: see [`Partition::describe`].
    pub fn describe(&self) -> Pending<PerPartition<Description>> {
        self.each(Partition::describe).without_effect()
    }

    /// Bars new partitions in the catalog, which needs the consistent core, and then seals every partition: see
    /// [`Partition::seal`]. A partition that fails does not stop the others, and the call can
    /// be repeated.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let log = engine.cluster().open_log("default").wait()?;
    /// for (number, sealed) in log.seal().wait()? {
    ///     match sealed {
    ///         Ok(bounds) => println!("partition {number} ends at offset {}", bounds.end),
    ///         Err(error) => println!("partition {number} may still be open: {error}"),
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn seal(&self) -> Pending<PerPartition<Bounds>> {
        self.seal_with(Authority::None)
    }

    /// Seals as [`Self::seal`] does, with a fence or by force. If a partition refuses the fence, the call fails
    /// before it changes anything.
    pub fn seal_with(&self, by: impl Into<Authority>) -> Pending<PerPartition<Bounds>> {
        let (log, by) = (self.clone(), by.into());
        Pending::started(async move {
            if !matches!(by, Authority::Force | Authority::Admin) {
                log.check_authority(by).await?;
            }
            let info = log.cluster.freeze_partition_count(log.id()).await?;
            log.layout.learn(Some(&info), info.version);
            log.each(move |partition| partition.seal_with(by)).await
        })
    }

    /// Fails if a partition refuses this authority, or if none accepts it. A trim to offset 0 is judged like a seal,
    /// and changes nothing.
    async fn check_authority(&self, by: Authority) -> Result<(), Error> {
        let PerPartition(answers) = self.each(move |partition| partition.trim_with(by, Offset::ZERO)).await?;
        let weight = |answer: &Result<Bounds, Error>| match answer {
            Err(Error::Refused(RequestError::FenceRequired | RequestError::TokenTooOld { .. })) => 2,
            answer => u8::from(answer.is_ok()),
        };
        // The core denies the same clients, and names the seal in its error. But it does not see whose token they use.
        answers
            .into_iter()
            .filter(|answer| by.fence().is_some() || !answer.as_ref().is_err_and(Error::is_denied))
            .max_by_key(weight)
            .transpose()
            .map(drop)
    }

    fn each<T: Send + 'static>(
        &self,
        call: impl Fn(&Partition) -> Pending<T> + Send + 'static,
    ) -> Pending<PerPartition<T>> {
        let log = self.clone();
        Pending::started(async move {
            let (mut numbers, mut asked, mut all) = (0..log.partition_count(), VecDeque::new(), Vec::new());
            loop {
                let room = ASKED_AT_ONCE - asked.len();
                asked.extend(numbers.by_ref().take(room).map(|number| call(&log.partition(number))));
                let Some(first) = asked.pop_front() else { return Ok(PerPartition(all)) };
                all.push(first.await);
            }
        })
    }
}

/// The results of a call to all partitions of a log. It iterates over their numbers and results, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use = "some partitions may have failed"]
pub struct PerPartition<T>(Vec<Result<T, Error>>);

impl<T> PerPartition<T> {
    /// Returns the values of all partitions, in the order of their numbers.
    ///
    /// # Errors
    /// That of the first partition which has failed.
    pub fn all(self) -> Result<Vec<T>, Error> {
        self.0.into_iter().collect()
    }
}

impl<T> IntoIterator for PerPartition<T> {
    type Item = (u32, Result<T, Error>);
    type IntoIter = std::iter::Zip<std::ops::RangeFrom<u32>, std::vec::IntoIter<Result<T, Error>>>;

    fn into_iter(self) -> Self::IntoIter {
        (0..).zip(self.0)
    }
}
