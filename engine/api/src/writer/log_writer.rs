//! [`LogWriter`]: a shared writer for each partition of a log, which is replaced when it terminates.

use super::protocol::PROBABLY_TOO_LARGE;
use super::{Writer, WriterOptions};
use crate::typed::{Schema, TypedLog};
use crate::{Error, Log, Pending};
use std::sync::{Arc, PoisonError, RwLock};
use tidelog_protocol::{Appended, Batch, InvalidReason};
use tidelog_types::BatchHead;

/// Writes to all partitions of a log, from [`Log::writer`]. It is the counterpart of Kafka's idempotent producer.
///
/// Create it once and clone it. Clones share its sessions and its packing, and are usable from any thread. It opens a
/// session in a partition with the first send to that partition.
///
/// - **Order.** The records of a routing key are in the log in the order of the calls to [`Self::send`], unless
///   partitions are added to the log meanwhile.
/// - **No duplicates.** The writer retries through failovers and lost connections, and appends each record at most
///   once.
/// - **Failure.** A permanent rejection, or the [timeout](WriterOptions::timeout), fails the sends that are waiting in
///   that partition. Unlike a [`Writer`], this writer then accepts further sends, so a failed record can leave a gap
///   among the records of its key. A record that exceeds the size limit in [`Log::info`] fails alone.
///
/// # After an unknown outcome
/// A send fails with [`Error::Unknown`] if the writer gives up while the record may be in the log. The writer does not
/// send that record again, and it closes the record's session before it appends anything else to the partition. So the
/// record is either in the log before every later send of this writer, or will never be in the log.
///
/// To find out which, wait until a later send to the same partition has succeeded, and then read. Until then, a read
/// that does not find the record proves nothing.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
/// use tidelog::LogOptions;
/// let orders = engine.cluster().create_log("orders", LogOptions::until_trimmed().partitions(4)).wait()?;
/// let writer = orders.writer();
/// let first = writer.send("customer 7", "two apples");
/// let second = writer.send("customer 7", "three pears"); // both are in flight
/// assert!(first.wait()?.offsets.start < second.wait()?.offsets.start); // in async code, use .await
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct LogWriter(Arc<PartitionWriters>);

#[derive(Debug)]
struct PartitionWriters {
    log: Log,
    options: WriterOptions,
    /// The latest writer of each partition, by the partition's number.
    writers: RwLock<Vec<Option<Writer>>>,
}

impl LogWriter {
    pub(crate) fn new(log: Log, options: WriterOptions) -> LogWriter {
        LogWriter(Arc::new(PartitionWriters { log, options, writers: RwLock::default() }))
    }

    /// Sends one record, or a [`Batch`], to the partition that the routing key [maps to](Log::number_for). The key is
    /// not stored. The records are sent at once, and the returned future completes when they are durable on a quorum.
    ///
    /// # Errors
    /// [`Error::Full`] if the partition already has [16 MiB](WriterOptions::buffer_bytes) of unacknowledged records, in
    /// which case you should wait for earlier sends. [`Error::outcome`] says whether the records may be in the log.
    pub fn send(&self, key: impl AsRef<[u8]>, batch: impl Into<Batch>) -> Pending<Appended> {
        let batch = batch.into();
        let version = 0; // the records need no particular version of a schema
        self.send_to(self.log().number_for(key), (batch.head(), batch.payload()), version, || batch.clone())
            .unwrap_or_else(|error| Pending::ready(Err(error)))
    }

    /// Returns a handle that proposes typed commands through this writer.
    pub fn typed<S: Schema>(&self) -> TypedLog<S> {
        TypedLog::new(self.clone())
    }

    /// The writer's log.
    pub fn log(&self) -> &Log {
        &self.0.log
    }

    /// Waits until every earlier send has its outcome. If no other clone exists, it also closes the sessions, which
    /// would otherwise stay open until they expire. An application that is about to exit should call this.
    ///
    /// The call never fails, because each send reports its own outcome.
    pub fn close(self) -> Pending<()> {
        let writers = match Arc::try_unwrap(self.0) {
            Ok(unshared) => unshared.writers.into_inner().unwrap_or_else(PoisonError::into_inner),
            Err(shared) => shared.writers.read().unwrap_or_else(PoisonError::into_inner).clone(),
        };
        let closing = Vec::from_iter(writers.into_iter().flatten().map(Writer::close));
        Pending::from_future(async move {
            for closed in closing {
                _ = closed.await;
            }
            Ok(())
        })
    }

    /// Sends records to the partition with this number. See [`Writer::offer`] for the other parameters.
    #[inline]
    pub(crate) fn send_to(
        &self,
        number: u32,
        records: (BatchHead, &[u8]),
        version: u16,
        to_batch: impl Fn() -> Batch,
    ) -> Result<Pending<Appended>, Error> {
        // The limit may have changed since the log was opened, so the partition decides.
        let (head, payload) = records;
        let bytes_max = self.log().info().settings.record_bytes_max as usize;
        let is_too_large =
            payload.len() > bytes_max && head.records(payload).any(|record| record.len() > bytes_max);
        let version = if is_too_large { PROBABLY_TOO_LARGE } else { version };
        // A send may run the wakers of other sends, which may send again, so it must not hold the lock.
        let mut writer = self
            .0
            .writers
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(number as usize)
            .cloned()
            .flatten();
        // A new writer cannot terminate before its first send, so this repeats only while other threads' sends fail.
        loop {
            if let Some(sent) = writer.as_ref().and_then(|writer| writer.offer(records, version, &to_batch)) {
                return sent;
            }
            writer = Some(self.replace(number, writer)?);
        }
    }

    /// Replaces the terminated writer of a partition, or creates its first one, unless another thread has just done so.
    /// Returns the partition's writer.
    fn replace(&self, number: u32, terminated: Option<Writer>) -> Result<Writer, Error> {
        let PartitionWriters { log, options, writers } = &*self.0;
        if !options.is_shared() {
            let reason = "a writer for a whole log cannot be exclusive: use `WriterOptions::shared`";
            return Err(Error::invalid(InvalidReason::Other, reason));
        }
        let stale_session = terminated.as_ref().and_then(Writer::unclosed_session);
        let mut writers = writers.write().unwrap_or_else(PoisonError::into_inner);
        let index = number as usize;
        if writers.len() <= index {
            writers.resize(index + 1, None);
        }
        if let Some(current) = &writers[index]
            && !terminated.as_ref().is_some_and(|terminated| terminated.is_clone_of(current))
        {
            return Ok(current.clone());
        }
        let successor = Writer::unopened(log.partition(number), *options, stale_session);
        writers[index] = Some(successor.clone());
        Ok(successor)
    }
}
