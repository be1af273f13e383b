//! [`TypedLog`] and [`TypedPartition`]: the handles through which an application uses a typed state machine.

use super::schema::write_record;
use super::{Codec, ReplyCode, Schema, tag_of};
use crate::pending::into_appended;
use crate::{Error, Log, LogWriter, Partition, Pending};
use bytes::Bytes;
use std::cell::Cell;
use std::marker::PhantomData;
use std::time::Duration;
use tidelog_protocol::{Batch, ConsistencyLevel, InvalidReason, NoResult, Reply, RequestError};
use tidelog_types::BatchHead;
use tidelog_types::limits::RESULT_BYTES_MAX;

/// The memory that a thread keeps for encoding its next command.
const BUFFER_BYTES_MAX: usize = 16 << 10;
/// How often, and at which interval, a query is repeated while an embedded node rejects it for a transient reason.
const QUERY_RETRIES_MAX: u32 = 250;
const QUERY_RETRY_DELAY: Duration = Duration::from_millis(20);

thread_local! {
    /// Most commands are copied into an entry with others, so they need no allocation of their own.
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A handle to a log whose partitions run a state machine with the schema `S`, from [`Log::typed`] or
/// [`LogWriter::typed`].
///
/// Create it once and clone it. Clones share one [`LogWriter`], and are usable from any thread.
pub struct TypedLog<S> {
    writer: LogWriter,
    schema: PhantomData<fn() -> S>,
}

impl<S: Schema> TypedLog<S> {
    pub(crate) fn new(writer: LogWriter) -> TypedLog<S> {
        TypedLog { writer, schema: PhantomData }
    }

    /// Returns the partition with this number. Every log has a partition 0.
    ///
    /// # Panics
    /// If the log has no such partition.
    pub fn partition(&self, number: u32) -> TypedPartition<S> {
        self.log().assert_has_partition(number);
        TypedPartition { log: self.clone(), number }
    }

    /// Returns the partition that a routing key maps to: see [`Log::number_for`].
    #[inline]
    pub fn partition_for(&self, key: impl AsRef<[u8]>) -> TypedPartition<S> {
        TypedPartition { log: self.clone(), number: self.log().number_for(key) }
    }

    /// The byte-level handle to the same log.
    pub fn log(&self) -> &Log {
        self.writer.log()
    }

    /// See [`LogWriter::close`].
    pub fn close(self) -> Pending<()> {
        self.writer.close()
    }
}

/// A handle to one partition of a [`TypedLog`], and so to one replicated state. It is cheap to create and to clone.
///
/// A command of another type is a compile error:
/// ```compile_fail,E0308
/// # use tidelog::typed::{Schema, TypedPartition};
/// fn add<Counter: Schema<Command = u64>>(counter: TypedPartition<Counter>) {
///     counter.propose(&"one");
/// }
/// ```
pub struct TypedPartition<S> {
    log: TypedLog<S>,
    number: u32,
}

impl<S: Schema> TypedPartition<S> {
    /// Appends a command, and returns the state machine's reply once the command is durable on a quorum and the leader
    /// has applied it.
    ///
    /// The command is sent at once, so you can propose many before you wait for the first. Each is retried through
    /// failovers and applied at most once, in the order of the calls. [`LogWriter`] has the exact guarantees.
    ///
    /// # Errors
    /// [`Error::outcome`] says whether the command took effect. Besides the errors of [`LogWriter::send`], these occur:
    ///
    /// | Error | Cause | Outcome |
    /// |---|---|---|
    /// | [`InvalidReason::NewerVersion`] | A replica does not run the command's [version](Schema::version_of) yet. Other commands are not affected. | not done |
    /// | [`InvalidReason::Schema`] | The handle and a replica differ in their schema or codec, or the command cannot be encoded or decoded. | not done |
    /// | [`Error::NoResult`] | The reply is too large, or was lost in a failover. | done |
    #[inline]
    pub fn propose(&self, command: &S::Command) -> Pending<S::Reply> {
        let mut record = BUFFER.try_with(Cell::take).unwrap_or_default();
        record.clear();
        let sent = match write_record::<S>(command, &mut record) {
            Ok(version) => {
                let to_batch = || Batch::from(Bytes::copy_from_slice(&record));
                self.log.writer.send_to(self.number, (BatchHead::ONE, &record), version, to_batch)
            }
            Err(error) => Err(schema_error(format!("cannot encode the command: {error}"))),
        };
        record.shrink_to(BUFFER_BYTES_MAX);
        _ = BUFFER.try_with(|buffer| buffer.set(record));
        sent.map_or_else(|error| Pending::ready(Err(error)), |sent| sent.with_mapper(decode_reply::<S>))
    }

    /// Sends a query to the state machine, and returns its answer from a state that is as fresh as `consistency`
    /// requires.
    ///
    /// An embedded node answers from its own replica if it has one, and otherwise asks another node. A query is retried
    /// while a replica moves or a leader is elected.
    pub fn query(&self, query: &S::Query, consistency: ConsistencyLevel) -> Pending<S::Answer> {
        let mut encoded = tag_of::<S>().to_bytes().to_vec();
        if let Err(error) = S::Codec::encode(query, &mut encoded) {
            return Pending::ready(Err(schema_error(format!("cannot encode the query: {error}"))));
        }
        // A node's own replica would accept more, but the query must keep working when that replica moves away.
        if encoded.len() > RESULT_BYTES_MAX {
            return Pending::ready(Err(Error::too_large(encoded.len(), RESULT_BYTES_MAX)));
        }
        let answer = query_with_retries(self.untyped(), encoded.into(), consistency);
        Pending::start(async move {
            S::Codec::decode(&answer.await?).map_err(|error| {
                schema_error(format!(
                    "cannot decode the answer ({error}): check that the handle has the right types"
                ))
            })
        })
        .read_only()
    }

    /// The byte-level handle to the same partition. Its [id](Partition::id) selects an embedded node's own replica.
    pub fn untyped(&self) -> Partition {
        self.log.log().partition(self.number)
    }
}

/// Sends a query. A network client retries by itself, but an embedded node passes on the rejections of its replica.
async fn query_with_retries(
    partition: Partition,
    query: Bytes,
    consistency: ConsistencyLevel,
) -> Result<Bytes, Error> {
    use tidelog_protocol::UnavailableReason::{NotBootstrapped, Recovering};
    for _ in 0..QUERY_RETRIES_MAX {
        match partition.query(query.clone(), consistency).await {
            Err(Error::Rejected(
                RequestError::NotLeader { .. }
                | RequestError::Busy { .. }
                | RequestError::NoSuchPartition(_)
                | RequestError::Unavailable { reason: NotBootstrapped | Recovering, .. },
            )) => partition.backend().clock().sleep(QUERY_RETRY_DELAY).await,
            outcome => return outcome,
        }
    }
    partition.query(query, consistency).await
}

fn decode_reply<S: Schema>(reply: Reply) -> Result<S::Reply, Error> {
    const UNDECODABLE: NoResult = NoResult::of_applied(
        "the command was applied, but its reply cannot be decoded: check that the handle has the right types",
    );
    const UNENCODABLE: NoResult =
        NoResult::of_applied("the command was applied, but the codec cannot encode its reply");
    match &*into_appended(reply)?.result()? {
        [code, encoded @ ..] if *code == ReplyCode::Reply as u8 => {
            S::Codec::decode(encoded).map_err(|_| UNDECODABLE.into())
        }
        [code] if *code == ReplyCode::Unencodable as u8 => Err(UNENCODABLE.into()),
        _ => Err(UNDECODABLE.into()),
    }
}

fn schema_error(message: impl Into<String>) -> Error {
    Error::invalid(InvalidReason::Schema, message)
}

// Deriving these would require `S` to implement them.

impl<S> Clone for TypedLog<S> {
    fn clone(&self) -> Self {
        TypedLog { writer: self.writer.clone(), schema: PhantomData }
    }
}

impl<S> Clone for TypedPartition<S> {
    fn clone(&self) -> Self {
        TypedPartition { log: self.log.clone(), number: self.number }
    }
}

impl<S> std::fmt::Debug for TypedLog<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TypedLog").field(&self.writer.log().name()).finish()
    }
}

impl<S> std::fmt::Debug for TypedPartition<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TypedPartition").field(&self.log.writer.log().name()).field(&self.number).finish()
    }
}
