//! [`Partition`]: the handle to one ordered sequence of records.

use crate::backend::{Backend, Via, send};
use crate::pending::ReplyMapper;
use crate::reads::{Reader, Tail, Target};
use crate::token::Place;
use crate::writes::WriterOptions;
use crate::{Error, Pending, Token, Writer};
use bytes::Bytes;
use core::ops::RangeBounds;
use core::time::Duration;
use std::sync::Arc;
use tidelog_protocol::{
    Admin, AdminReply, Appended, Batch, Bounds, Description, InvalidReason, Level, Operation, Page, Read,
    ReadToken, Reply, Request, Start, Until, WaitPolicy, Write, read_bounds,
};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{
    AppendOptions, At, Authority, CursorName, Index, LogId, NodeId, Offset, PartitionId, Position, SessionId,
    SessionKey, SessionRef, SessionTerms,
};

/// Most bytes of records that a node is asked for at a time over the network.
const REMOTE_READ_BYTES_MAX: u32 = 1 << 20;

/// One partition of a log: a handle, cheap to clone, usable from any thread. It does not keep an engine open.
///
/// Writes go to the partition's leader. A client finds it, and an embedded node of a cluster forwards to it. A write
/// whose outcome is [unknown](Error::Unknown) may be in the log; a [`Writer`] resolves that by itself.
#[derive(Clone, Debug)]
pub struct Partition {
    backend: Arc<dyn Backend>,
    log: LogId,
    id: PartitionId,
    via: Via,
}

impl Partition {
    #[doc(hidden)]
    pub fn new(backend: Arc<dyn Backend>, log: LogId, id: PartitionId, via: Via) -> Partition {
        Partition { backend, log, id, via }
    }

    /// The internal id of the partition. It is never used for another one.
    pub fn id(&self) -> PartitionId {
        self.id
    }

    /// Returns a handle that sends its requests to this node. Any replica serves reads and tails.
    #[must_use]
    pub fn at(&self, target: Target) -> Partition {
        self.with(Via { target, ..self.via.clone() })
    }

    /// Returns a handle with this time-out for requests over the network, including retries, and for the wait of a
    /// read at an embedded node. [`Pending::wait_timeout`] bounds any wait.
    #[must_use]
    pub fn within(&self, timeout: Duration) -> Partition {
        self.with(Via { timeout: Some(timeout), ..self.via.clone() })
    }

    /// Returns a handle that uses this one of a client's connections to a node. Only the requests of one lane stay in
    /// order.
    #[must_use]
    pub fn on_lane(&self, lane: u32) -> Partition {
        self.with(Via { lane: Some(lane), ..self.via.clone() })
    }

    fn with(&self, via: Via) -> Partition {
        Partition { backend: Arc::clone(&self.backend), log: self.log, id: self.id, via }
    }

    // --- writing -----------------------------------------------------------------------------------------

    /// Takes the partition over: from now on it refuses the appends, trims and seals of every earlier writer, and those
    /// without a fence. [`Writer::end`] is the end of the log at that moment. See [`Writer`] for an example.
    pub fn take_over(&self) -> Pending<Writer> {
        self.writer_with(WriterOptions::take_over())
    }

    /// Returns a writer that shares the partition with others.
    pub fn writer(&self) -> Pending<Writer> {
        self.writer_with(WriterOptions::shared())
    }

    /// Returns a writer with these options.
    pub fn writer_with(&self, options: WriterOptions) -> Pending<Writer> {
        Writer::open(self.clone(), options)
    }

    /// Appends one record, or a [`Batch`] of records: all of them or none. The answer comes when they are durable on a
    /// quorum and, on a partition with a state machine, applied by the leader: then it holds the state machine's result
    /// ([`Appended::result`]).
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
    /// use tidelog::Batch;
    /// let first = orders.append("two apples").wait()?; // a task: .await
    /// let both = orders.append(Batch::from_iter(["debit a 5", "credit b 5"])).wait()?;
    /// assert_eq!((both.offsets.start, both.offsets.len()), (first.offsets.end, 2));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append(&self, batch: impl Into<Batch>) -> Pending<Appended> {
        self.append_with(AppendOptions::new(), batch)
    }

    /// Appends a batch at most once under (session, sequence). A retry gets the offsets of the first try, and its
    /// result [while that is kept](crate::NoResult::Forgotten). A [`Writer`] does all this by itself.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
    /// use tidelog::writes::{Sequence, SessionKey, SessionRef};
    /// let session = orders.open_session(SessionKey(7)).wait()?;
    /// let first = SessionRef { session, sequence: Sequence(1) };
    /// let at = orders.append_once(first, "two apples").wait()?;
    /// let again = orders.append_once(first, "two apples").wait()?;
    /// assert_eq!(again.offsets, at.offsets);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_once(&self, session: SessionRef, batch: impl Into<Batch>) -> Pending<Appended> {
        self.append_with(AppendOptions::new().session(session), batch)
    }

    /// Appends a batch if the log ends where the caller expects it, or if no later holder of a resource has appended,
    /// or both. Otherwise nothing is appended, and the error names the end of the log or the highest token.
    ///
    /// A client repeats an append with an expected end when its outcome is unknown, because only one batch can follow
    /// that end. The outcome stays unknown if a batch is there already, because it may be this one.
    ///
    /// # Examples
    /// Two writers that each append after what they have read do not overwrite each other's decisions:
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
    /// use tidelog::{RequestError, writes::AppendOptions};
    /// let read = orders.append("two apples").wait()?;
    /// let behind_it = AppendOptions::new().expect(read.end());
    /// let first = orders.append_with(behind_it, "three apples").wait()?;
    /// let second = orders.append_with(behind_it, "no apples").wait();
    /// assert_eq!(second, Err(RequestError::Mismatch { end: first.offsets.end }.into()));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_with(&self, options: AppendOptions, batch: impl Into<Batch>) -> Pending<Appended> {
        self.request(Request::append_in_process(self.id, options, batch.into()), appended)
    }

    /// Opens a session, or finds the one that is open under this key: see [`Self::append_once`].
    ///
    /// The session holds one of the partition's 4,096 places until it expires or is [closed](Self::close_session).
    pub fn open_session(&self, key: SessionKey) -> Pending<SessionId> {
        self.request(
            Request::Write(Write::OpenSession { partition: self.id, key, terms: SessionTerms::NAMED }),
            |reply| match reply {
                Reply::SessionOpened { session, .. } => Ok(session),
                _ => Err(Error::mismatched()),
            },
        )
    }

    /// Closes a session, if it is open under this key. Its requests are then refused, retries included. The key opens a
    /// new session, whose sequence numbers begin at 1.
    pub fn close_session(&self, key: SessionKey, session: SessionId) -> Pending<()> {
        let operation = Operation::CloseSession { key, session };
        self.request(Request::operate(self.id, operation), |_| Ok(()))
    }

    // --- reading -----------------------------------------------------------------------------------------

    /// Reads the committed records of a range of offsets. The read is linearizable, and stops at the end that the log
    /// has when it begins. See [`Reader`] for an example.
    pub fn read(&self, range: impl RangeBounds<Offset>) -> Reader {
        let (from, to) = read_bounds(&range);
        Reader::new(self.clone(), from, to)
    }

    /// Reads the committed records from an offset, a [place](At) or a time on, as [`Self::read`] does.
    pub fn read_from(&self, from: impl Into<Start>) -> Reader {
        Reader::new(self.clone(), from.into(), None)
    }

    /// Reads the first records of a range with one request: at most 1 MiB over the network and 3 MiB from an embedded
    /// node, or one larger batch. Every replica serves every [`Level`]. The read waits until that replica is as fresh
    /// as the level says.
    pub fn read_page(&self, range: impl RangeBounds<Offset>, level: Level) -> Pending<Page> {
        let (from, to) = read_bounds(&range);
        let (bytes_max, wait_policy) = (self.read_bytes_max(), WaitPolicy::NONE);
        self.request(
            Request::Read(Read::Records { partition: self.id, from, to, bytes_max, level, wait_policy }),
            page,
        )
        .without_effect()
    }

    /// Streams the committed records from `from` on, and each new record when it commits. See [`Tail`] for an example.
    /// A tail that begins beyond the end of the log fails, as a read does.
    pub fn tail(&self, from: impl Into<Start>) -> Tail {
        Tail::new(self.clone(), from.into())
    }

    /// Sends a query of at most 32 KiB to the partition's state machine, in that machine's own format. Any replica can
    /// answer, from a state that is as fresh as `level` says.
    pub fn query(&self, query: impl Into<Bytes>, level: Level) -> Pending<Bytes> {
        let wait_policy = WaitPolicy { time: Duration::ZERO, until: Until::Applied };
        let request =
            Request::Read(Read::Query { partition: self.id, level, wait_policy, query: query.into() });
        self.request(request, answered).without_effect()
    }

    /// Returns the place behind an [`Appended`] or a [`Record`](crate::Record), in the form that a program stores. [`Token`] has an example.
    pub fn token(&self, place: impl Into<Place>) -> Token {
        let Place(at, entry) = place.into();
        Token { log: self.log, partition: self.id, at, entry: entry.and_then(|entry| self.read_token(entry)) }
    }

    /// Returns `None` before a client has reached a node, or before an embedded node has opened its WAL.
    #[doc(hidden)]
    pub fn read_token(&self, entry: Position) -> Option<ReadToken> {
        self.backend.cluster_tag().map(|cluster| ReadToken::new(cluster, self.id, entry))
    }

    /// Returns the place of a stored token. A read, a trim, a cursor or an append with that place fails with
    /// [`Diverged`](crate::RequestError::Diverged) if the log has lost records below it.
    ///
    /// # Errors
    /// If the token belongs to another log or partition.
    pub fn resolve(&self, token: Token) -> Result<At, Error> {
        let is_known = ![self.log, token.log].contains(&LogId::default());
        if token.partition == self.id && (token.log == self.log || !is_known) {
            return Ok(token.at);
        }
        let why = format!(
            "the token {token} belongs to another log or partition, perhaps to a deleted log of this name"
        );
        Err(Error::invalid(InvalidReason::Token, why))
    }

    // --- the partition's state ---------------------------------------------------------------------------

    /// Removes the records below an offset or a place, on all replicas. The call can be repeated. It is refused beyond
    /// the end of the log, and beyond a cursor.
    ///
    /// A partition that requires fences or was taken over refuses this call. Use [`Writer::trim`] or [`Self::trim_with`].
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
    /// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
    /// let first = orders.append("two apples").wait()?;
    /// orders.set_cursor("billing", first.offsets.start).wait()?;
    /// assert!(orders.trim(first.end()).wait().is_err()); // the cursor holds the record
    /// orders.set_cursor("billing", first.end()).wait()?;
    /// assert_eq!(orders.trim(first.end()).wait()?.start, first.offsets.end);
    ///
    /// orders.seal().wait()?;
    /// assert!(orders.append("three pears").wait().is_err());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn trim(&self, before: impl Into<At>) -> Pending<Bounds> {
        self.trim_with(Authority::None, before)
    }

    /// Trims as [`Self::trim`] does: with the fence of the newest take-over or append, or with [`Authority::Force`].
    pub fn trim_with(&self, by: impl Into<Authority>, before: impl Into<At>) -> Pending<Bounds> {
        self.operate(Operation::Trim { before: before.into(), by: by.into() }, bounds)
    }

    /// Ends the partition for ever, and returns its extent. Tails are told. The call can be repeated.
    ///
    /// A partition that requires fences or was taken over refuses this call. Use [`Writer::seal`] or [`Self::seal_with`].
    pub fn seal(&self) -> Pending<Bounds> {
        self.seal_with(Authority::None)
    }

    /// Seals as [`Self::seal`] does: with the fence of the newest take-over or append, or with [`Authority::Force`].
    pub fn seal_with(&self, by: impl Into<Authority>) -> Pending<Bounds> {
        self.operate(Operation::Seal { by: by.into() }, bounds)
    }

    /// Creates or moves a cursor: a durable, named place. Neither a trim nor the retention removes a record from there
    /// on. [`Self::trim`] has an example.
    pub fn set_cursor(&self, name: &str, at: impl Into<At>) -> Pending<()> {
        self.set_cursor_with(Authority::None, name, at, None)
    }

    /// Sets a cursor that is deleted after `expiry`, unless it is set again. It suits a long read or a backup.
    /// A cursor that is set again at the same place may last up to an eighth longer.
    pub fn set_cursor_for(&self, name: &str, at: impl Into<At>, expiry: Duration) -> Pending<()> {
        self.set_cursor_with(Authority::None, name, at, Some(expiry))
    }

    /// Sets a cursor with a fence, such as [`Writer::fence`] or that of a consumer's lease. A caller with a lower token, or
    /// without one, can then neither move nor delete it. [`Authority::Force`] moves any cursor, and leaves its token.
    pub fn set_cursor_with(
        &self,
        by: impl Into<Authority>,
        name: &str,
        at: impl Into<At>,
        expiry: Option<Duration>,
    ) -> Pending<()> {
        self.change_cursor(name, |name| Operation::SetCursor {
            name: name.pack(),
            at: at.into(),
            expiry: expiry.into(),
            by: by.into(),
        })
    }

    /// Deletes a cursor, if it exists.
    pub fn delete_cursor(&self, name: &str) -> Pending<()> {
        self.delete_cursor_with(Authority::None, name)
    }

    /// Deletes a cursor that may have been [set with a token](Self::set_cursor_with).
    pub fn delete_cursor_with(&self, by: impl Into<Authority>, name: &str) -> Pending<()> {
        self.change_cursor(name, |name| Operation::DeleteCursor { name, by: by.into() })
    }

    fn change_cursor(&self, name: &str, operation: impl FnOnce(CursorName) -> Operation) -> Pending<()> {
        match name.parse::<CursorName>() {
            Ok(name) => self.operate(operation(name), |reply| bounds(reply).map(drop)),
            Err(error) => Pending::ready(Err(error.into())),
        }
    }

    /// Returns the offset of a cursor, or `None` if it does not exist.
    pub fn cursor(&self, name: &str) -> Pending<Option<Offset>> {
        let (partition, name) = (self.clone(), name.parse::<CursorName>());
        Pending::started(async move {
            let name = name?;
            let cursors = partition.describe().await?.cursors;
            Ok(cursors.iter().find(|cursor| cursor.name == name).map(|cursor| cursor.offset))
        })
        .without_effect()
    }

    /// Returns the partition's extent, size, settings and cursors, as its leader has committed them.
    pub fn describe(&self) -> Pending<Description> {
        self.operate(Operation::Describe, |reply| match reply {
            Reply::Described(description) => Ok(*description),
            _ => Err(Error::mismatched()),
        })
        .without_effect()
    }

    // --- replicas ----------------------------------------------------------------------------------------

    /// Changes the members of the partition. `expect` is the id of the configuration that the new one follows
    /// ([`PartitionStatus::configuration`](crate::status::PartitionStatus)). Returns the position of the new configuration's
    /// entry when it is committed. If the voters change, the leader completes the change by itself right after that.
    ///
    /// A node becomes a learner first, and a voter when it has caught up.
    /// [`MembersUnchanged`](crate::RequestError::MembersUnchanged) says why nothing was changed, and whether the same
    /// request may succeed later. The number of voters cannot fall below the log's number of replicas.
    pub fn change_members(
        &self,
        expect: Index,
        voters: impl Into<Vec<NodeId>>,
        learners: impl Into<Vec<NodeId>>,
    ) -> Pending<Position> {
        let (voters, learners) = (voters.into(), learners.into());
        let request =
            Request::Admin(Admin::Reconfigure { partition: self.id, expect, voters, learners, force: false });
        self.request(request, |reply| match reply {
            Reply::Admin(AdminReply::Reconfigured { position }) => Ok(position),
            _ => Err(Error::mismatched()),
        })
    }

    /// Transfers the leadership of this partition to `to`, or to the best-placed voter if `to` is `None`. Returns the
    /// new leader. Writers are told to try again meanwhile, for at most an election time-out.
    ///
    /// Fails with [`NotTransferred`](crate::RequestError::NotTransferred) and the reason if the leader stays.
    pub fn transfer_leadership(&self, to: Option<NodeId>) -> Pending<NodeId> {
        self.request(Request::Admin(Admin::Transfer { partition: self.id, to }), |reply| match reply {
            Reply::Admin(AdminReply::Transferred { leader, .. }) => Ok(leader),
            _ => Err(Error::mismatched()),
        })
        .without_effect()
    }

    /// Sends a request of the protocol.
    #[doc(hidden)]
    #[inline]
    pub fn request<T>(&self, request: Request, map: ReplyMapper<T>) -> Pending<T> {
        send(self.backend(), request, &self.via, map)
    }

    fn operate<T>(&self, operation: Operation, map: ReplyMapper<T>) -> Pending<T> {
        self.request(Request::operate(self.id, operation), map)
    }

    pub(crate) fn read_bytes_max(&self) -> u32 {
        if self.backend.reads_locally() { APPEND_BYTES_MAX as u32 } else { REMOTE_READ_BYTES_MAX }
    }

    #[inline]
    pub(crate) fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    #[inline]
    pub(crate) fn via(&self) -> &Via {
        &self.via
    }
}

#[inline]
pub(crate) fn appended(reply: Reply) -> Result<Appended, Error> {
    match reply {
        Reply::Appended { offsets, position, result } => Ok(Appended::new(offsets, position, result)),
        _ => Err(Error::mismatched()),
    }
}

pub(crate) fn page(reply: Reply) -> Result<Page, Error> {
    match reply {
        Reply::Records(records) => Ok(Page::try_from(&*records)?),
        _ => Err(Error::mismatched()),
    }
}

pub(crate) fn answered(reply: Reply) -> Result<Bytes, Error> {
    match reply {
        Reply::Answer { answer } => Ok(answer),
        _ => Err(Error::mismatched()),
    }
}

fn bounds(reply: Reply) -> Result<Bounds, Error> {
    match reply {
        Reply::Bounds(bounds) => Ok(bounds),
        _ => Err(Error::mismatched()),
    }
}
