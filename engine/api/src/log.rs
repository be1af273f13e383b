//! [`Log`]: a named log, and its partitions.
//!
//! The log's settings and its list of partitions come from the catalog in the consistent core.

use crate::open_logs::Layout;
use crate::typed::{Schema, TypedLog};
use crate::writes::WriterOptions;
use crate::{Cluster, Error, LogWriter, Partition, Pending};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use tidelog_metadata::LogInfo;
use tidelog_protocol::{Bounds, Description, RequestError};
use tidelog_types::{Authority, LogId, Offset};

/// The maximum number of partitions to which one call has requests in flight.
const CONCURRENT_REQUESTS_MAX: usize = 256;

/// A handle to a log. It is cheap to clone and usable from any thread. It never refers to a later log with the same
/// name.
///
/// The handle discovers added partitions immediately if its own client or engine adds them, and otherwise within about
/// a second, as long as the consistent core is available.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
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
    /// The current list of partitions, which all handles of this log share and a background refresh updates.
    layout: Arc<Layout>,
    /// The partition handles created so far, with a slot for each partition that existed when the log was opened. They
    /// are cached because creating a handle takes a lock, and an application may look up a partition for every record.
    partitions: Arc<[OnceLock<Box<Partition>>]>,
    is_new: bool,
}

impl Log {
    pub(crate) fn new(cluster: Cluster, info: LogInfo) -> Log {
        let partitions = (0..info.partitions.len()).map(|_| OnceLock::new()).collect();
        let layout = cluster.backend().open_logs().layout(&cluster, &info);
        Log { cluster, info: Arc::new(info), layout, partitions, is_new: false }
    }

    pub(crate) fn created(cluster: Cluster, info: LogInfo) -> Log {
        Log { is_new: true, ..Log::new(cluster, info) }
    }

    /// Whether this handle comes from the call of [`Cluster::create_log`] that created the log.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// The name of the log.
    pub fn name(&self) -> &str {
        &self.info.name
    }

    /// The id of the log.
    pub fn id(&self) -> LogId {
        self.info.id
    }

    /// The log's settings and state at the time when this handle was opened.
    pub fn info(&self) -> &LogInfo {
        &self.info
    }

    /// Whether the log was [opened from a cached copy](Cluster::open_log_cached) of the catalog. Its settings and its number
    /// of partitions may then be out of date.
    pub fn uses_cached_catalog(&self) -> bool {
        self.cluster.uses_cached_catalog
    }

    /// The number of partitions. It can increase between two calls.
    pub fn partition_count(&self) -> u32 {
        self.layout.partition_count()
    }

    /// Returns the partition with this number. Every log has a partition 0.
    ///
    /// # Panics
    /// If the log has no such partition. [`Self::get_partition`] does not panic.
    pub fn partition(&self, number: u32) -> Partition {
        self.assert_has_partition(number);
        self.get_partition(number).expect("the number of partitions never decreases")
    }

    pub(crate) fn assert_has_partition(&self, number: u32) {
        let count = self.partition_count();
        assert!(
            number < count,
            "partition {number} does not exist: log \"{}\" has {count} partitions",
            self.name()
        );
    }

    /// Returns the partition with this number, if the log has it.
    pub fn get_partition(&self, number: u32) -> Option<Partition> {
        let id = self.layout.with_partitions(|partitions| partitions.get(number))?;
        let create_handle = || self.cluster.partition(self.id(), id);
        let cached_handle = self
            .partitions
            .get(number as usize)
            .map(|slot| &**slot.get_or_init(|| Box::new(create_handle())));
        Some(cached_handle.filter(|handle| handle.id() == id).map_or_else(create_handle, Partition::clone))
    }

    /// Returns all partitions, in the order of their numbers.
    pub fn partitions(&self) -> impl Iterator<Item = Partition> {
        (0..self.partition_count()).map(|number| self.partition(number))
    }

    /// Returns the number of the partition that a routing key maps to. The mapping is the same in every application.
    /// Adding partitions to the log moves some keys to the new partitions.
    pub fn number_for(&self, key: impl AsRef<[u8]>) -> u32 {
        tidelog_metadata::partition_of(key.as_ref(), self.partition_count())
    }

    /// Returns the partition that a routing key maps to: see [`Self::number_for`].
    pub fn partition_for(&self, key: impl AsRef<[u8]>) -> Partition {
        self.partition(self.number_for(key))
    }

    /// Returns a new writer for all partitions of the log. [`LogWriter`] has an example.
    pub fn writer(&self) -> LogWriter {
        self.writer_with(WriterOptions::shared())
    }

    /// Returns a new writer for all partitions, with these options for each of them. If the options are those of an
    /// exclusive writer, every send fails.
    pub fn writer_with(&self, options: WriterOptions) -> LogWriter {
        LogWriter::new(self.clone(), options)
    }

    /// Returns a new handle to the log's typed state machine, with a [writer](Self::writer) of its own.
    pub fn typed<S: Schema>(&self) -> TypedLog<S> {
        self.writer().typed()
    }

    /// Describes every partition: see [`Partition::describe`].
    pub fn describe(&self) -> Pending<PerPartition<Description>> {
        self.call_each_partition(Partition::describe).read_only()
    }

    /// Freezes the number of partitions in the catalog, which requires the consistent core, and then seals every
    /// partition: see [`Partition::seal`]. A failure on one partition does not stop the others, and the call is
    /// idempotent.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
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

    /// Seals the log like [`Self::seal`], with a fence or by force (without a check of fencing tokens). If a partition
    /// rejects the fence, the call fails before it changes anything.
    pub fn seal_with(&self, authority: impl Into<Authority>) -> Pending<PerPartition<Bounds>> {
        let log = self.clone();
        let authority = authority.into();
        Pending::start(async move {
            if !matches!(authority, Authority::Force | Authority::Admin) {
                log.check_authority(authority).await?;
            }
            let info = log.cluster.freeze_partition_count(log.id()).await?;
            log.layout.update(Some(&info), info.version);
            log.call_each_partition(move |partition| partition.seal_with(authority)).await
        })
    }

    /// Fails if any partition rejects this authority, or if none accepts it. It probes with a trim to offset 0, which
    /// is authorized like a seal but changes nothing.
    async fn check_authority(&self, authority: Authority) -> Result<(), Error> {
        let PerPartition(results) =
            self.call_each_partition(move |partition| partition.trim_with(authority, Offset::ZERO)).await?;
        // The result with the highest precedence decides: a rejected fence (2), then a success (1), then any other
        // error (0).
        let precedence = |result: &Result<Bounds, Error>| match result {
            Err(Error::Rejected(RequestError::FenceRequired | RequestError::TokenTooOld { .. })) => 2,
            result => u8::from(result.is_ok()),
        };
        // Without a fence, ignore permission errors: the consistent core will deny the same clients, and its error
        // mentions the seal instead of this trim. With a fence, permission errors count, because the core cannot check
        // whether the client may use that fencing token.
        results
            .into_iter()
            .filter(|result| authority.fence().is_some() || !result.as_ref().is_err_and(Error::is_denied))
            .max_by_key(precedence)
            .transpose()
            .map(drop)
    }

    /// Runs `call` on every partition, with at most `CONCURRENT_REQUESTS_MAX` calls in flight.
    fn call_each_partition<T: Send + 'static>(
        &self,
        call: impl Fn(&Partition) -> Pending<T> + Send + 'static,
    ) -> Pending<PerPartition<T>> {
        let log = self.clone();
        Pending::start(async move {
            let mut remaining_numbers = 0..log.partition_count();
            let mut in_flight = VecDeque::new();
            let mut results = Vec::new();
            loop {
                let free_slots = CONCURRENT_REQUESTS_MAX - in_flight.len();
                in_flight.extend(
                    remaining_numbers.by_ref().take(free_slots).map(|number| call(&log.partition(number))),
                );
                let Some(oldest) = in_flight.pop_front() else { return Ok(PerPartition(results)) };
                results.push(oldest.await);
            }
        })
    }
}

/// The results of a call to all partitions of a log. It iterates over the partition numbers and their results, in
/// order.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use = "some partitions may have failed"]
pub struct PerPartition<T>(Vec<Result<T, Error>>);

impl<T> PerPartition<T> {
    /// Returns the values of all partitions, in the order of their numbers.
    ///
    /// # Errors
    /// Returns the error of the first partition that failed.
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
