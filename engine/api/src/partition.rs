//! [`Partition`]: the handle to one ordered sequence of records.

use crate::backend::{Backend, SendOptions, send};
use crate::pending::{ReplyMapper, into_appended};
use crate::reads::{Reader, Tail, Target};
use crate::token::TokenSource;
use crate::writes::WriterOptions;
use crate::{Error, Pending, Token, Writer};
use bytes::Bytes;
use core::ops::RangeBounds;
use core::time::Duration;
use std::sync::Arc;
use tidelog_protocol::{
    Admin, AdminReply, Appended, Batch, Bounds, ConsistencyLevel, Description, InvalidReason, Operation,
    Page, Read, ReadToken, Reply, Request, Start, Until, WaitPolicy, Write, read_bounds,
};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{
    AppendOptions, Authority, BatchHead, CursorName, Index, LogId, NodeId, Offset, OffsetAndEpoch,
    PartitionId, Position, SessionId, SessionKey, SessionRef, SessionTerms,
};

/// The maximum number of record bytes that one read requests from a node over the network.
const REMOTE_READ_BYTES_MAX: u32 = 1 << 20;

/// A handle to one partition of a log. It is cheap to clone and usable from any thread. It does not keep an engine
/// open.
///
/// Writes go to the partition's leader: a client locates the leader, and an embedded node of a cluster forwards to it.
/// A write whose outcome is [unknown](Error::Unknown) may be in the log; a [`Writer`] resolves such outcomes
/// automatically.
#[derive(Clone, Debug)]
pub struct Partition {
    /// The embedded node or the network client that carries out the requests.
    backend: Arc<dyn Backend>,
    log: LogId,
    id: PartitionId,
    send_options: SendOptions,
}

impl Partition {
    #[doc(hidden)]
    pub fn new(
        backend: Arc<dyn Backend>,
        log: LogId,
        id: PartitionId,
        send_options: SendOptions,
    ) -> Partition {
        Partition { backend, log, id, send_options }
    }

    /// The internal id of the partition. It is never reused for another partition.
    pub fn id(&self) -> PartitionId {
        self.id
    }

    /// Returns a handle that sends its requests to the node that `target` selects. Any replica serves reads and tails.
    #[must_use]
    pub fn at(&self, target: Target) -> Partition {
        self.with_send_options(SendOptions { target, ..self.send_options.clone() })
    }

    /// Returns a handle with this timeout. It applies to requests over the network, including retries, and to the time
    /// that a read waits at an embedded node. It does not apply to a write that an embedded node has received as the
    /// leader, even if the node then forwards it to its successor. A read does not time out while its records are
    /// arriving. [`Pending::wait_timeout`] bounds any wait.
    #[must_use]
    pub fn within(&self, timeout: Duration) -> Partition {
        self.with_send_options(SendOptions { timeout: Some(timeout), ..self.send_options.clone() })
    }

    /// Returns a handle that uses the given lane, and so one specific connection of the client to a node. Requests are
    /// ordered only within a lane.
    #[must_use]
    pub fn on_lane(&self, lane: u32) -> Partition {
        self.with_send_options(SendOptions { lane: Some(lane), ..self.send_options.clone() })
    }

    fn with_send_options(&self, send_options: SendOptions) -> Partition {
        Partition { backend: Arc::clone(&self.backend), log: self.log, id: self.id, send_options }
    }

    // --- writing -----------------------------------------------------------------------------------------

    /// Acquires the partition's exclusive writer, and fences all earlier writers: from now on the partition rejects
    /// their appends, trims and seals, as well as those that carry no fence. [`Writer::end`] is the end of the log at
    /// that moment. See [`Writer`] for an example.
    pub fn acquire_writer(&self) -> Pending<Writer> {
        self.writer_with(WriterOptions::exclusive())
    }

    /// Returns a writer that shares the partition with other writers.
    pub fn writer(&self) -> Pending<Writer> {
        self.writer_with(WriterOptions::shared())
    }

    /// Returns a writer with these options.
    pub fn writer_with(&self, options: WriterOptions) -> Pending<Writer> {
        Writer::open(self.clone(), options)
    }

    /// Atomically appends one record, or a [`Batch`] of records. The call completes when the records are durable on a
    /// quorum. On a partition with a state machine it also waits until the leader has applied them, and returns the
    /// state machine's result for each record ([`Appended::results`]).
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
    /// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
    /// use tidelog::Batch;
    /// let first = orders.append("two apples").wait()?; // in async code, use .await instead of .wait()
    /// let both = orders.append(Batch::from_iter(["debit a 5", "credit b 5"])).wait()?;
    /// assert_eq!((both.offsets.start, both.offsets.len()), (first.offsets.end, 2));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append(&self, batch: impl Into<Batch>) -> Pending<Appended> {
        let batch = batch.into();
        if batch.head() == BatchHead::ONE
            && let Some(member) = self.backend.try_coalesce(self.id, batch.payload(), &self.send_options)
        {
            return Pending::appended(member);
        }
        self.append_with(AppendOptions::new(), batch)
    }

    /// Appends a batch idempotently, at most once per (session, sequence). A retry returns the offsets of the first
    /// attempt, and also the state machine's result [while that is retained](crate::NoResult). A [`Writer`]
    /// does all this automatically.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
    /// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
    /// use tidelog::writes::{Sequence, SessionKey, SessionRef};
    /// let session = orders.open_session(SessionKey(7)).wait()?;
    /// let first = SessionRef { session, sequence: Sequence(1) };
    /// let appended = orders.append_once(first, "two apples").wait()?;
    /// let retried = orders.append_once(first, "two apples").wait()?;
    /// assert_eq!(retried.offsets, appended.offsets);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_once(&self, session: SessionRef, batch: impl Into<Batch>) -> Pending<Appended> {
        self.append_with(AppendOptions::new().session(session), batch)
    }

    /// Appends a batch conditionally. `options` can require that the log ends where the caller expects, or that no
    /// append has carried a higher fencing token for the same resource, or both. If a condition fails, nothing is
    /// appended, and the error reports the end of the log or the highest fencing token.
    ///
    /// A client retries an append with an expected end when its outcome is unknown. That is safe, because only one
    /// batch can follow that end. If the retry finds a batch already there, the outcome stays unknown, because that
    /// batch may come from the first attempt.
    ///
    /// # Examples
    /// Two writers that each append after what they have read do not overwrite each other's decisions:
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
    /// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
    /// use tidelog::{RequestError, writes::AppendOptions};
    /// let last_seen = orders.append("two apples").wait()?;
    /// let at_end = AppendOptions::new().expect(last_seen.end());
    /// let first = orders.append_with(at_end, "three apples").wait()?;
    /// let second = orders.append_with(at_end, "no apples").wait();
    /// assert_eq!(second, Err(RequestError::Mismatch { end: first.offsets.end }.into()));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_with(&self, options: AppendOptions, batch: impl Into<Batch>) -> Pending<Appended> {
        self.request(Request::append_in_process(self.id, options, batch.into()), into_appended)
    }

    /// Opens a session, or returns the session that is already open under this key: see [`Self::append_once`].
    ///
    /// The session occupies one of the partition's 4,096 session slots until it expires or is
    /// [closed](Self::close_session).
    pub fn open_session(&self, key: SessionKey) -> Pending<SessionId> {
        self.request(
            // `NAMED` says that the caller chose the key.
            Request::Write(Write::OpenSession { partition: self.id, key, terms: SessionTerms::NAMED }),
            |reply| match reply {
                Reply::SessionOpened { session, .. } => Ok(session),
                _ => Err(Error::unexpected_reply()),
            },
        )
    }

    /// Closes a session, if it is open under this key. Its requests are then rejected, including retries. Using the key
    /// again opens a new session, whose sequence numbers begin at 1.
    pub fn close_session(&self, key: SessionKey, session: SessionId) -> Pending<()> {
        let operation = Operation::CloseSession { key, session };
        self.request(Request::operate(self.id, operation), |_| Ok(()))
    }

    // --- reading -----------------------------------------------------------------------------------------

    /// Reads the committed records of a range of offsets. The read is linearizable, and stops at the end that the log
    /// has when it begins. In a compacted log, a range without an end may stop later, because compaction may meanwhile
    /// have replaced a key's record with a newer one past that end. See [`Reader`] for an example.
    pub fn read(&self, range: impl RangeBounds<Offset>) -> Reader {
        let (from, to) = read_bounds(&range);
        Reader::new(self.clone(), from, to)
    }

    /// Reads the committed records like [`Self::read`], starting at an offset, a [position](OffsetAndEpoch) or a time.
    pub fn read_from(&self, from: impl Into<Start>) -> Reader {
        Reader::new(self.clone(), from.into(), None)
    }

    /// Reads the first records of a range with one request: at most 1 MiB over the network and 3 MiB from an embedded
    /// node, or a single larger batch. Every replica serves every [`ConsistencyLevel`]. The read waits until that
    /// replica is as fresh as the consistency level requires.
    pub fn read_page(&self, range: impl RangeBounds<Offset>, consistency: ConsistencyLevel) -> Pending<Page> {
        let (from, to) = read_bounds(&range);
        let bytes_max = self.read_bytes_max();
        let wait_policy = WaitPolicy::NONE;
        self.request(
            Request::Read(Read::Records {
                partition: self.id,
                from,
                to,
                bytes_max,
                is_strict: false,
                consistency,
                wait_policy,
            }),
            into_page,
        )
        .read_only()
    }

    /// Streams the committed records from `from` on, and each new record when it commits. See [`Tail`] for an example.
    /// A tail that starts past the end of the log fails, as a read does.
    pub fn tail(&self, from: impl Into<Start>) -> Tail {
        Tail::new(self.clone(), from.into())
    }

    /// Sends a query of at most 32 KiB to the partition's state machine, in that state machine's own format. Any
    /// replica can respond, from a state that is as fresh as `consistency` requires.
    pub fn query(&self, query: impl Into<Bytes>, consistency: ConsistencyLevel) -> Pending<Bytes> {
        let wait_policy = WaitPolicy { time: Duration::ZERO, until: Until::Applied };
        let request = Request::Read(Read::Query {
            partition: self.id,
            consistency,
            wait_policy,
            query: query.into().into(),
        });
        self.request(request, into_query_result).read_only()
    }

    /// Returns the position after an [`Appended`] or a [`Record`](crate::Record), in a form that an application can
    /// store. [`Token`] has an example. It is unrelated to fencing tokens.
    pub fn token(&self, source: impl Into<TokenSource>) -> Token {
        let TokenSource(position, last_entry) = source.into();
        Token {
            log: self.log,
            partition: self.id,
            position,
            entry: last_entry.and_then(|entry| self.read_token(entry)),
        }
    }

    /// Returns a read token, with which a read at any replica waits until it reflects the log entry at `entry` (a Raft
    /// index and term). The token names the cluster, so this returns `None` before a client has reached a node, or
    /// before an embedded node has opened its WAL.
    #[doc(hidden)]
    pub fn read_token(&self, entry: Position) -> Option<ReadToken> {
        self.backend.cluster_tag().map(|cluster| ReadToken::new(cluster, self.id, entry))
    }

    /// Returns the position of a stored token. A read, trim, cursor update or append at that position fails with
    /// [`Diverged`](crate::RequestError::Diverged) if the log has lost records below it.
    ///
    /// # Errors
    /// If the token belongs to another log or partition.
    pub fn resolve(&self, token: Token) -> Result<OffsetAndEpoch, Error> {
        // A handle from `Cluster::partition_by_id` does not know its log and has the default id, as do its tokens. The
        // log ids are compared only if both are known.
        let has_log_ids = ![self.log, token.log].contains(&LogId::default());
        if token.partition == self.id && (token.log == self.log || !has_log_ids) {
            return Ok(token.position);
        }
        let reason = format!(
            "read token {token} belongs to another log or partition, possibly a deleted log with the same name"
        );
        Err(Error::invalid(InvalidReason::Token, reason))
    }

    // --- the partition's state ---------------------------------------------------------------------------

    /// Removes the records below an offset or a position, on all replicas. The call is idempotent. A trim past the end
    /// of the log or past a cursor is rejected.
    ///
    /// A partition that requires fences, or whose writer has been acquired, rejects this call. Use [`Writer::trim`] or
    /// [`Self::trim_with`].
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
    /// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
    /// let first = orders.append("two apples").wait()?;
    /// orders.set_cursor("billing", first.offsets.start).wait()?;
    /// assert!(orders.trim(first.end()).wait().is_err()); // the cursor protects the record
    /// orders.set_cursor("billing", first.end()).wait()?;
    /// assert_eq!(orders.trim(first.end()).wait()?.start, first.offsets.end);
    ///
    /// orders.seal().wait()?;
    /// assert!(orders.append("three pears").wait().is_err());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn trim(&self, before: impl Into<OffsetAndEpoch>) -> Pending<Bounds> {
        self.trim_with(Authority::None, before)
    }

    /// Trims like [`Self::trim`], with the fence of the latest writer acquisition or append, or with
    /// [`Authority::Force`].
    pub fn trim_with(
        &self,
        authority: impl Into<Authority>,
        before: impl Into<OffsetAndEpoch>,
    ) -> Pending<Bounds> {
        self.send_operation(Operation::Trim { before: before.into(), by: authority.into() }, into_bounds)
    }

    /// Closes the partition permanently for appends, and returns its bounds. Tails are notified. The call is
    /// idempotent.
    ///
    /// A partition that requires fences, or whose writer has been acquired, rejects this call. Use [`Writer::seal`] or
    /// [`Self::seal_with`].
    pub fn seal(&self) -> Pending<Bounds> {
        self.seal_with(Authority::None)
    }

    /// Seals like [`Self::seal`], with the fence of the latest writer acquisition or append, or with
    /// [`Authority::Force`].
    pub fn seal_with(&self, authority: impl Into<Authority>) -> Pending<Bounds> {
        self.send_operation(Operation::Seal { by: authority.into() }, into_bounds)
    }

    /// Creates or moves a cursor. Records at or after a cursor are never trimmed or expired. [`Self::trim`] has an
    /// example.
    pub fn set_cursor(&self, name: &str, position: impl Into<OffsetAndEpoch>) -> Pending<()> {
        self.set_cursor_with(Authority::None, name, position, None)
    }

    /// Sets a cursor that is deleted after `expiry` unless it is set again, which suits a long read or a backup. A
    /// cursor that is set again at the same position may outlive `expiry` by up to an eighth.
    pub fn set_cursor_for(
        &self,
        name: &str,
        position: impl Into<OffsetAndEpoch>,
        expiry: Duration,
    ) -> Pending<()> {
        self.set_cursor_with(Authority::None, name, position, Some(expiry))
    }

    /// Sets a cursor with a fence, such as [`Writer::fence`] or the fence of a consumer's lease. A caller with a lower
    /// fencing token, or without one, can then neither move nor delete the cursor. [`Authority::Force`] moves any
    /// cursor, and leaves its fencing token unchanged.
    pub fn set_cursor_with(
        &self,
        authority: impl Into<Authority>,
        name: &str,
        position: impl Into<OffsetAndEpoch>,
        expiry: Option<Duration>,
    ) -> Pending<()> {
        self.change_cursor(name, |name| Operation::SetCursor {
            name: name.pack(),
            at: position.into(),
            expiry: expiry.into(),
            by: authority.into(),
        })
    }

    /// Deletes a cursor, if it exists.
    pub fn delete_cursor(&self, name: &str) -> Pending<()> {
        self.delete_cursor_with(Authority::None, name)
    }

    /// Deletes a cursor that may have been [set with a fencing token](Self::set_cursor_with).
    pub fn delete_cursor_with(&self, authority: impl Into<Authority>, name: &str) -> Pending<()> {
        self.change_cursor(name, |name| Operation::DeleteCursor { name, by: authority.into() })
    }

    fn change_cursor(&self, name: &str, operation: impl FnOnce(CursorName) -> Operation) -> Pending<()> {
        match name.parse::<CursorName>() {
            Ok(name) => self.send_operation(operation(name), |reply| into_bounds(reply).map(drop)),
            Err(error) => Pending::ready(Err(error.into())),
        }
    }

    /// Returns the offset of a cursor, or `None` if it does not exist.
    pub fn cursor(&self, name: &str) -> Pending<Option<Offset>> {
        let partition = self.clone();
        let name = name.parse::<CursorName>();
        Pending::start(async move {
            let name = name?;
            let cursors = partition.describe().await?.cursors;
            Ok(cursors.iter().find(|cursor| cursor.name == name).map(|cursor| cursor.offset))
        })
        .read_only()
    }

    /// Returns the partition's bounds, size, settings and cursors, as committed by its leader.
    pub fn describe(&self) -> Pending<Description> {
        self.send_operation(Operation::Describe, |reply| match reply {
            Reply::Described(description) => Ok(*description),
            _ => Err(Error::unexpected_reply()),
        })
        .read_only()
    }

    // --- replicas ----------------------------------------------------------------------------------------

    /// Changes the members of the partition. `expected_configuration` is the id of the configuration that the new one
    /// replaces ([`PartitionStatus::configuration`](crate::status::PartitionStatus)). Returns the position of the new
    /// configuration's entry once it is committed. If the set of voters changes, the leader completes the change
    /// automatically right after that.
    ///
    /// A node first becomes a learner, and then a voter once it has caught up.
    /// [`MembersUnchanged`](crate::RequestError::MembersUnchanged) reports why nothing was changed, and whether the
    /// same request may succeed later. The number of voters cannot fall below the log's number of replicas.
    pub fn change_members(
        &self,
        expected_configuration: Index,
        voters: impl Into<Vec<NodeId>>,
        learners: impl Into<Vec<NodeId>>,
    ) -> Pending<Position> {
        let voters = voters.into();
        let learners = learners.into();
        let request = Request::Admin(Admin::Reconfigure {
            partition: self.id,
            expected_configuration,
            voters,
            learners,
            force: false,
        });
        self.request(request, |reply| match reply {
            Reply::Admin(AdminReply::Reconfigured { position }) => Ok(position),
            _ => Err(Error::unexpected_reply()),
        })
    }

    /// Transfers the leadership of this partition to `to`, or to the most suitable voter if `to` is `None`. Returns the
    /// new leader. During the transfer, which takes at most an election timeout, writes are rejected with an error that
    /// asks for a retry.
    ///
    /// Fails with [`NotTransferred`](crate::RequestError::NotTransferred) and the reason if the leader does not change.
    pub fn transfer_leadership(&self, to: Option<NodeId>) -> Pending<NodeId> {
        self.request(Request::Admin(Admin::Transfer { partition: self.id, to }), |reply| match reply {
            Reply::Admin(AdminReply::Transferred { leader, .. }) => Ok(leader),
            _ => Err(Error::unexpected_reply()),
        })
        .read_only()
    }

    /// Sends a raw protocol request.
    #[doc(hidden)]
    #[inline]
    pub fn request<T>(&self, request: Request, map_reply: ReplyMapper<T>) -> Pending<T> {
        send(self.backend(), request, &self.send_options, map_reply)
    }

    fn send_operation<T>(&self, operation: Operation, map_reply: ReplyMapper<T>) -> Pending<T> {
        self.request(Request::operate(self.id, operation), map_reply)
    }

    /// The maximum number of record bytes that one read requests.
    pub(crate) fn read_bytes_max(&self) -> u32 {
        if self.backend.reads_locally() { APPEND_BYTES_MAX as u32 } else { REMOTE_READ_BYTES_MAX }
    }

    #[inline]
    pub(crate) fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    #[inline]
    pub(crate) fn send_options(&self) -> &SendOptions {
        &self.send_options
    }
}

fn into_page(reply: Reply) -> Result<Page, Error> {
    match reply {
        Reply::Records(records) => Ok(Page::try_from(&*records)?),
        _ => Err(Error::unexpected_reply()),
    }
}

pub(crate) fn into_query_result(reply: Reply) -> Result<Bytes, Error> {
    match reply {
        Reply::QueryResult { result } => Ok(result),
        _ => Err(Error::unexpected_reply()),
    }
}

fn into_bounds(reply: Reply) -> Result<Bounds, Error> {
    match reply {
        Reply::Bounds(bounds) => Ok(bounds),
        _ => Err(Error::unexpected_reply()),
    }
}
