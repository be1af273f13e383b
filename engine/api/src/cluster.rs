//! [`Cluster`]: creates, opens, alters, deletes and lists the logs of a cluster by name.
//!
//! The catalog is stored in the consistent core, and the nodes cache copies of it. A change to a log commits in the
//! core first, and then in each of the log's partitions. The log is *settled* once all of them have committed it.

use crate::backend::{Backend, SendOptions, send};
use crate::cached_catalog::CachedCatalog;
use crate::logs::{LogChange, PerPartition};
use crate::partition::into_query_result;
use crate::pending::into_appended;
use crate::reads::Target;
use crate::writes::RequestQueue;
use crate::{Error, Log, LogOptions, Partition, Pending};
use core::time::Duration;
use std::sync::Arc;
use tidelog_metadata::{
    Command, InitialCursors, LogInfo, LogRejection, LogState, LogView, Outcome, Query, QueryResponse,
};
use tidelog_protocol::{
    ConsistencyLevel, InvalidReason, Read, Reply, Request, RequestError, UnavailableReason, Until,
    WaitPolicy, Write,
};
use tidelog_types::{LogId, LogName, Monotonic, PartitionId, PrincipalId};

/// The initial and the maximum backoff before a request to the consistent core is retried.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(100);
/// The maximum time that one query waits at a node, because that node may be partitioned from its peers.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to a cluster, from `Engine::cluster` or `tidelog_client::connect`. It is cheap to clone and usable from any
/// thread. It does not keep an engine open.
///
/// Its calls go to the consistent core, and are retried until they time out. Appends and reads do not depend on the
/// core.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The embedded node or the network client that carries out the requests.
    backend: Arc<dyn Backend>,
    /// The timeout of a call to the consistent core.
    core_timeout: Duration,
    /// The timeout that partition handles inherit.
    partition_timeout: Option<Duration>,
    /// The client on whose behalf a gateway, such as the Kafka gateway, sends commands. Otherwise `PrincipalId::NONE`.
    author: PrincipalId,
    /// Whether the partitions of this handle were looked up in a cached copy of the catalog.
    pub(crate) uses_cached_catalog: bool,
}

impl Cluster {
    #[doc(hidden)]
    pub fn new(backend: Arc<dyn Backend>, core_timeout: Duration) -> Cluster {
        Cluster {
            backend,
            core_timeout,
            partition_timeout: None,
            author: PrincipalId::NONE,
            uses_cached_catalog: false,
        }
    }

    #[doc(hidden)]
    pub fn backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

    /// Returns a handle whose commands name `author` as the client that issued them.
    #[doc(hidden)]
    #[must_use]
    pub fn on_behalf_of(self, author: PrincipalId) -> Cluster {
        Cluster { author, ..self }
    }

    /// Returns a handle for partitions whose log the consistent core has not confirmed. They report
    /// [`Error::StaleCatalog`] instead of a deletion.
    #[doc(hidden)]
    #[must_use]
    pub fn with_cached_catalog(self) -> Cluster {
        Cluster { uses_cached_catalog: true, ..self }
    }

    /// Sets the timeout of each call, including retries. The logs and partitions opened through this handle inherit it.
    #[must_use]
    pub fn within(self, timeout: Duration) -> Cluster {
        Cluster { core_timeout: timeout, partition_timeout: Some(timeout), ..self }
    }

    /// Creates a log, which accepts writes immediately. If a log with this name already exists, the call returns that
    /// log and leaves its settings as they are, because an operator may have changed them. An application can therefore
    /// call this at every startup. [`Log::is_new`] says which has happened, and [`Log::info`] has the actual settings.
    ///
    /// Fails with [`Error::InvalidName`], or with [`Error::Log`], for example if the log exists with fewer partitions.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
    /// # let cluster = engine.cluster();
    /// use tidelog::{Error, LogOptions, logs::LogChange};
    /// let orders = cluster.create_log("orders", LogOptions::until_trimmed().partitions(4)).wait()?;
    /// orders.partition_for("customer 7").append("two apples").wait()?;
    ///
    /// cluster.alter_log("orders", LogChange::new().quota(Some(1 << 30))).wait()?;
    /// assert!(cluster.list_logs().wait()?.iter().any(|log| log.name == "orders"));
    ///
    /// cluster.delete_log("orders").wait()?;
    /// assert!(matches!(cluster.open_log("orders").wait(), Err(Error::NoSuchLog { .. })));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn create_log(&self, name: &str, options: LogOptions) -> Pending<Log> {
        let call = self.start_call();
        let name = name.parse::<LogName>();
        Pending::start(async move {
            let name = name?;
            let spec = options.spec()?;
            let id = LogId(call.cluster.backend.clock().unique_id());
            let command = match options.properties() {
                properties if properties.is_empty() => Command::create_log(id, name.as_str(), spec),
                properties => {
                    let name = name.as_str().into();
                    let placement_nodes = Default::default();
                    Command::CreateTopic { log: id, name, spec, placement_nodes, properties }
                }
            };
            let existing = match call.command(command).await {
                Ok(view) => return Ok(Log::created(call.cluster, view.info)),
                Err(Error::Log(LogRejection::Exists { .. })) => call.open(&name).await?,
                Err(error) => return Err(error),
            };
            // An operator may have changed any other option, but cannot have removed partitions.
            if existing.partition_count() < spec.partitions {
                let name = name.as_str().into();
                let existing = existing.partition_count();
                return Err(
                    LogRejection::FewerPartitions { name, existing, requested: spec.partitions }.into()
                );
            }
            Ok(existing)
        })
    }

    /// Opens the log with this name. Fails with [`Error::NoSuchLog`] if there is none.
    pub fn open_log(&self, name: &str) -> Pending<Log> {
        let call = self.start_call();
        let name = name.parse::<LogName>();
        Pending::start(async move { call.open(&name?).await }).read_only()
    }

    /// Opens a log from the nodes' cached copies of the catalog, so it works while the consistent core has no quorum.
    /// Each node has one second to respond, and the newest description wins.
    ///
    /// A copy may be stale, so it never proves that a log does not exist. If no copy has the log, the call waits for
    /// the consistent core, like [`Self::open_log`]. If the log found in a copy turns out to be deleted, requests
    /// through the handle fail with [`Error::StaleCatalog`], because another log may have its name by now.
    pub fn open_log_cached(&self, name: &str) -> Pending<Log> {
        let call = CoreCall { consistency: ConsistencyLevel::Local, ..self.start_call() };
        let name = name.parse::<LogName>();
        Pending::start(async move {
            let name = name?;
            match call.find_cached(&name).await? {
                Some(info) => Ok(Log::new(call.cluster.with_cached_catalog(), info)),
                None => CoreCall { consistency: ConsistencyLevel::Linearizable, ..call }.open(&name).await,
            }
        })
        .read_only()
    }

    /// Changes a log, and waits until every partition enforces the new settings. On a timeout, [`Error::Incomplete`]
    /// lists the partitions that do not enforce them yet. Partitions cannot be added to a sealed log, and only
    /// [by force](LogChange::force) to a log with a state machine.
    ///
    /// New partitions start with the cursors that all existing partitions have, at offset 0 and without a fencing
    /// token.
    pub fn alter_log(&self, name: &str, change: LogChange) -> Pending<Log> {
        let call = self.start_call();
        let name = name.parse::<LogName>();
        Pending::start(async move {
            let name = name?;
            let altered_view = loop {
                let info = call.find(&name).await?;
                let spec = change.applied_to(info.spec())?;
                if spec.partitions > info.partitions.len() && call.is_sealed(&info).await {
                    return Err(LogRejection::Sealed { name: info.name }.into());
                }
                // The command is a compare-and-set: it applies only if the log still has the `expected` version.
                let log = info.id;
                let expected = Some(info.version);
                let properties = change.applied_to_properties(info.properties.clone());
                let changes_properties = properties != info.properties;
                let command = if changes_properties {
                    Command::AlterTopic { log, expected: info.version, settings: spec.settings, properties }
                } else if spec.partitions > info.partitions.len() {
                    let cursors = call.common_cursors(&info).await?;
                    let force = change.is_forced;
                    Command::GrowLog {
                        log,
                        expected,
                        spec,
                        placement_nodes: Default::default(),
                        cursors,
                        force,
                    }
                } else {
                    Command::alter_log(log, expected, spec)
                };
                match call.command(command).await {
                    // A concurrent change won the race. Read the log's settings again, so that this change does not
                    // undo the concurrent change.
                    Err(Error::Log(LogRejection::VersionConflict { .. })) if !call.remaining().is_zero() => {}
                    // That command cannot change the partitions and the replicas, so another one follows.
                    Ok(_) if changes_properties => {}
                    result => break result?,
                }
            };
            let info = call.wait_until_settled(altered_view).await?.ok_or_else(|| no_such_log(&name))?;
            Ok(Log::new(call.cluster, info))
        })
    }

    /// Sets the bucket to which [tiered logs](LogOptions::local_retention_age) move their old records:
    /// `s3://BUCKET/PREFIX`, or the absolute path of a directory that all nodes share. It needs an admin's permissions.
    ///
    /// If the cluster has used another location before, the new one must have a copy of its objects. `None` stops all
    /// uploads, and makes archived records unavailable until the bucket is set again. Embedded nodes need the crate
    /// `tidelog-archive`.
    pub fn set_archive(&self, url: Option<&str>) -> Pending<()> {
        let request = Request::Write(Write::Command {
            command: Command::SetArchive(url.map(Into::into)).encode().into(),
        });
        let call = self.start_call();
        let checked = url.map_or(Ok(()), tidelog_metadata::ArchiveBucket::check_url);
        Pending::start(async move {
            checked.map_err(|reason| Error::invalid(InvalidReason::Other, reason))?;
            call.send_with_retries(request, |reply| into_appended(reply).map(drop)).await
        })
    }

    /// Returns the location of the [cluster's bucket](Self::set_archive), if it has one.
    pub fn archive(&self) -> Pending<Option<String>> {
        let call = self.start_call();
        Pending::start(async move {
            match call.run_query(Query::Archive).await? {
                QueryResponse::Archive(bucket) => Ok(bucket.map(|bucket| bucket.url)),
                _ => Err(Error::unexpected_reply()),
            }
        })
        .read_only()
    }

    /// Deletes a log with all its records, and waits until no partition serves it. On a timeout, [`Error::Incomplete`]
    /// lists the partitions that may still serve it. Existing handles never refer to a later log with the same name.
    pub fn delete_log(&self, name: &str) -> Pending<()> {
        let force = false;
        self.delete(name, force)
    }

    /// Deletes a log without waiting for its partitions. Use this if some partitions have permanently lost their
    /// quorum.
    ///
    /// **Do not restart a node that was offline during the deletion unless it can reach the other nodes.** A replica
    /// serves the deleted log until its node learns of the deletion, and **records that it acknowledges in the meantime
    /// are lost**.
    pub fn delete_log_by_force(&self, name: &str) -> Pending<()> {
        let force = true;
        self.delete(name, force)
    }

    fn delete(&self, name: &str, force: bool) -> Pending<()> {
        let call = self.start_call();
        let name = name.parse::<LogName>();
        Pending::start(async move {
            let log = call.find(&name?).await?.id;
            match call.command(Command::DeleteLog { log, force }).await {
                Ok(view) => call.wait_until_settled(view).await.map(drop),
                // An earlier attempt, or another caller, has already deleted the log.
                Err(Error::Log(LogRejection::NotFound)) => Ok(()),
                Err(error) => Err(error),
            }
        })
    }

    /// Returns all logs, ordered by name.
    pub fn list_logs(&self) -> Pending<Vec<LogInfo>> {
        let cluster = self.clone();
        Pending::start(async move {
            let mut all_logs: Vec<LogInfo> = Vec::new();
            loop {
                let query = Query::Logs { after: all_logs.last().map(|log| log.name.clone()) };
                let QueryResponse::Logs { logs, more } = cluster.start_call().run_query(query).await? else {
                    return Err(Error::unexpected_reply());
                };
                let is_last_page = !more || logs.is_empty();
                all_logs.extend(logs.into_iter().map(|log| log.info));
                if is_last_page {
                    return Ok(all_logs);
                }
            }
        })
        .read_only()
    }

    /// Returns the partition with this internal id, without sending a request. A new cluster starts with one log, named
    /// `default`, whose initial partitions have consecutive ids starting at 0.
    pub fn partition_by_id(&self, id: PartitionId) -> Partition {
        // The partition's log is not looked up, so the handle gets the log id 0 as a placeholder.
        let unknown_log = LogId::default();
        self.partition(unknown_log, id)
    }

    pub(crate) fn partition(&self, log: LogId, id: PartitionId) -> Partition {
        let send_options = SendOptions { timeout: self.partition_timeout, ..SendOptions::default() };
        let backend = Arc::clone(&self.backend).for_partition(id);
        let backend = if self.uses_cached_catalog { Arc::new(CachedCatalog(backend)) } else { backend };
        Partition::new(backend, log, id, send_options)
    }

    /// Returns a queue through which one thread or task can pipeline many appends and receive their results in bulk. At
    /// most `in_flight_max` appends (capped at 65,536) are in flight at a time.
    pub fn request_queue(&self, in_flight_max: usize) -> RequestQueue {
        RequestQueue::new(Arc::clone(&self.backend), in_flight_max, into_appended)
    }

    /// Executes a raw catalog command, and waits until the log's partitions have committed the change. Returns `None`
    /// if the log has been deleted.
    #[doc(hidden)]
    pub async fn execute_log_command(&self, command: Command) -> Result<Option<LogInfo>, Error> {
        let call = self.start_call();
        call.wait_until_settled(call.command(command).await?).await
    }

    /// Prevents partitions from being added to a log, and returns the log with its final list of partitions.
    pub(crate) async fn freeze_partition_count(&self, log: LogId) -> Result<LogInfo, Error> {
        Ok(self.start_call().command(Command::SealLog { log }).await?.info)
    }

    /// Sends a raw, linearizable query to the consistent core.
    #[doc(hidden)]
    pub fn query_core(&self, query: Query) -> Pending<QueryResponse> {
        let call = self.start_call();
        Pending::start(async move { call.run_query(query).await })
    }

    fn start_call(&self) -> CoreCall {
        let core = Arc::clone(&self.backend).for_partition(PartitionId::CORE);
        CoreCall {
            cluster: self.clone(),
            core,
            consistency: ConsistencyLevel::Linearizable,
            deadline: self.backend.clock().now().after(self.core_timeout),
        }
    }
}

/// The requests of one call to the consistent core. They share a deadline, and each is safe to retry.
struct CoreCall {
    cluster: Cluster,
    /// The backend for the core's own partition.
    core: Arc<dyn Backend>,
    /// The consistency level of the call's queries.
    consistency: ConsistencyLevel,
    deadline: Monotonic,
}

impl CoreCall {
    fn remaining(&self) -> Duration {
        self.deadline.since(self.core.clock().now())
    }

    /// Retries a request until `map_reply` accepts its reply, it fails permanently, or the deadline passes.
    async fn send_with_retries<T>(
        &self,
        request: Request,
        map_reply: fn(Reply) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut backoff = BACKOFF_MIN;
        let mut earlier_unknown_outcome = None;
        loop {
            // Even the last attempt before the deadline gets enough time to succeed.
            let send_options =
                SendOptions { timeout: Some(self.remaining().max(BACKOFF_MAX)), ..SendOptions::default() };
            let error = match send(&*self.core, request.clone(), &send_options, map_reply).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if !error.is_retryable() || self.remaining() <= backoff {
                // An earlier attempt may have taken effect, so its unknown outcome takes precedence over this error.
                return Err(earlier_unknown_outcome.unwrap_or(error));
            }
            if matches!(error, Error::Unknown { .. }) {
                earlier_unknown_outcome = Some(error);
            }
            self.core.clock().sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Executes a command on a log in the core, and returns the resulting state of the log.
    async fn command(&self, command: Command) -> Result<LogView, Error> {
        let command = Command::with_author(&command.encode(), self.cluster.author).into();
        let request = Request::Write(Write::Command { command });
        // The outer `Result` decides about retries. A rejection in the inner `Result` is the command's final result,
        // even if an earlier attempt had an unknown outcome.
        let outcome = self.send_with_retries(request, |reply| {
            // The outer `Option` is `None` if the reply carries no result, and the inner one if the result cannot be
            // decoded.
            match into_appended(reply)?.result().as_deref().ok().map(Outcome::decode) {
                Some(Some(Outcome::Log(view))) => Ok(Ok(view)),
                // An earlier attempt may itself have caused the version conflict. As an outer error, the conflict gives
                // way to that attempt's unknown outcome.
                Some(Some(Outcome::LogRejected(conflict @ LogRejection::VersionConflict { .. }))) => {
                    Err(conflict.into())
                }
                Some(Some(Outcome::LogRejected(rejection))) => Ok(Err(rejection)),
                Some(Some(Outcome::NotYet(reason))) => {
                    Err(RequestError::unavailable(UnavailableReason::Other, reason).into())
                }
                Some(Some(Outcome::Rejected(reason))) => {
                    Err(Error::invalid(InvalidReason::NotPermitted, reason))
                }
                Some(Some(Outcome::Denied(reason))) => Err(RequestError::Denied { reason }.into()),
                Some(_) => Err(Error::unexpected_reply()),
                None => {
                    let reason =
                        "the metadata change was committed, but its result is unknown. It is safe to retry";
                    Err(Error::Unknown { reason: reason.into() })
                }
            }
        });
        Ok(outcome.await??)
    }

    /// Runs a query, and retries with backoff while the core has no result for it, as before the cluster's bootstrap.
    async fn run_query(&self, query: Query) -> Result<QueryResponse, Error> {
        let no_wait = WaitPolicy { time: Duration::ZERO, until: Until::Applied };
        let mut backoff = BACKOFF_MIN;
        loop {
            if let Some(response) = self.poll_query(query.clone(), no_wait).await? {
                return Ok(response);
            } else if self.remaining() <= backoff {
                let reason = "it has not received the cluster's metadata yet. Retry in a moment";
                return Err(RequestError::unavailable(UnavailableReason::NotBootstrapped, reason).into());
            }
            self.core.clock().sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Sends a query that waits at the node according to `wait_policy`. Returns `None` if the core has no result for
    /// the query yet.
    async fn poll_query(
        &self,
        query: Query,
        wait_policy: WaitPolicy,
    ) -> Result<Option<QueryResponse>, Error> {
        let partition = PartitionId::CORE;
        let consistency = self.consistency;
        let query = query.encode().into();
        let result = self
            .send_with_retries(
                Request::Read(Read::Query { partition, consistency, wait_policy, query }),
                into_query_result,
            )
            .await?;
        (!result.is_empty())
            .then(|| QueryResponse::decode(&result).ok_or_else(Error::unexpected_reply))
            .transpose()
    }

    async fn open(self, name: &LogName) -> Result<Log, Error> {
        let info = self.find(name).await?;
        if info.state == LogState::Deleting {
            return Err(no_such_log(name));
        }
        Ok(Log::new(self.cluster, info))
    }

    /// Finds the newest description of a log in the cached catalogs of all nodes, because the first node to respond may
    /// be partitioned from the others. Returns `None` if no copy has the log, or if the newest copy shows that it is
    /// being deleted.
    async fn find_cached(&self, name: &LogName) -> Result<Option<LogInfo>, Error> {
        let first_copy = match self.find(name).await {
            Err(Error::NoSuchLog { .. }) => None,
            result => Some(result?),
        };
        // Request the routing table, because it lists all nodes of the cluster. `around` only selects the partitions
        // whose leaders the response includes, and those leaders are not needed here.
        let partition = PartitionId::CORE;
        let consistency = ConsistencyLevel::Local;
        let Reply::Routes(routes) =
            self.send_with_retries(Request::Read(Read::Routes { around: partition }), Ok).await?
        else {
            return Err(Error::unexpected_reply());
        };
        let wait_policy = WaitPolicy { time: Duration::ZERO, until: Until::Applied };
        let query = Query::Log(name.as_str().into()).encode().into();
        let request = Request::Read(Read::Query { partition, consistency, wait_policy, query });
        let pending_responses = Vec::from_iter(routes.hosts.iter().map(|host| {
            let send_options = SendOptions {
                target: Target::Node(host.node),
                timeout: Some(QUERY_TIMEOUT),
                ..SendOptions::default()
            };
            send(&*self.core, request.clone(), &send_options, into_query_result)
        }));
        let mut copies = Vec::from_iter(first_copy);
        for response in pending_responses {
            if let Some(QueryResponse::Log(Some(view))) =
                response.await.ok().and_then(|encoded| QueryResponse::decode(&encoded))
            {
                copies.push(view.info);
            }
        }
        // Versions increase across all logs with the same name, but starting a deletion does not increment the version.
        let newest = copies.into_iter().max_by_key(|info| (info.version, info.state == LogState::Deleting));
        Ok(newest.filter(|info| info.state != LogState::Deleting))
    }

    /// Looks a log up by its name, even if it is being deleted.
    async fn find(&self, name: &LogName) -> Result<LogInfo, Error> {
        match self.run_query(Query::Log(name.as_str().into())).await? {
            QueryResponse::Log(view) => view.map(|view| view.info).ok_or_else(|| no_such_log(name)),
            _ => Err(Error::unexpected_reply()),
        }
    }

    /// Whether every partition reports that it is sealed. The catalog cannot tell, because it only records that an
    /// entire log was sealed, and partitions can also be sealed one by one.
    async fn is_sealed(&self, info: &LogInfo) -> bool {
        let log = Log::new(self.cluster.clone().within(QUERY_TIMEOUT), info.clone());
        // Check partition 0 first, so that an unsealed log costs only one request.
        log.partition(0).describe().await.is_ok_and(|description| description.bounds.sealed)
            && log
                .describe()
                .await
                .and_then(PerPartition::all)
                .is_ok_and(|descriptions| descriptions.iter().all(|it| it.bounds.sealed))
    }

    /// Returns the cursors that all partitions have in common, each with its longest remaining lifetime in
    /// milliseconds, or 0 if it never expires. A partition that does not respond is assumed to have them, but at least
    /// one partition must respond.
    async fn common_cursors(&self, info: &LogInfo) -> Result<InitialCursors, Error> {
        // Use only half of the remaining time, so that the command can still be sent if a partition does not respond.
        let log = Log::new(self.cluster.clone().within(self.remaining() / 2), info.clone());
        let descriptions = log.describe().await?;
        // Round up to at least 1 ms, because 0 means that the cursor never expires.
        let to_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
        let cursor_sets =
            descriptions.clone().into_iter().filter_map(|(_, result)| result.ok()).map(|description| {
                InitialCursors::from_iter(
                    description
                        .cursors
                        .iter()
                        .map(|cursor| (cursor.name, cursor.expires_in.map_or(0, to_ms))),
                )
            });
        let longer_expiry = |a: u64, b: u64| if a.min(b) == 0 { 0 } else { a.max(b) };
        let common = cursor_sets.reduce(|common, other_cursors| {
            common
                .into_iter()
                .filter_map(|(name, expiry_ms)| {
                    Some((name, longer_expiry(expiry_ms, *other_cursors.get(&name)?)))
                })
                .collect()
        });
        // If no partition responded, `all` returns the first error.
        common.map_or_else(|| descriptions.all().map(|_| InitialCursors::new()), Ok)
    }

    /// Waits until every partition has committed the latest change to a log. Returns `None` if the log has been
    /// deleted.
    async fn wait_until_settled(&self, mut view: LogView) -> Result<Option<LogInfo>, Error> {
        // `pending` is the number of partitions that have not committed the change yet.
        while view.info.pending > 0 {
            let wait_time = self.remaining().min(QUERY_TIMEOUT);
            if wait_time.is_zero() {
                break;
            }
            match self
                .poll_query(
                    Query::WaitUntilSettled(view.info.id),
                    WaitPolicy { time: wait_time, until: Until::NonEmptyResult },
                )
                .await
            {
                Ok(Some(QueryResponse::Log(Some(latest)))) => view = latest,
                Ok(Some(QueryResponse::Log(None))) => return Ok(None),
                Ok(None) => {}
                _ => break,
            }
        }
        if view.info.pending > 0 {
            // Refresh the view, because the error must list the partitions that are pending now, not those in the
            // command's response.
            match self
                .cluster
                .clone()
                .within(QUERY_TIMEOUT)
                .start_call()
                .run_query(Query::LogById(view.info.id))
                .await
            {
                Ok(QueryResponse::Log(Some(latest))) => view = latest,
                Ok(QueryResponse::Log(None)) => return Ok(None),
                _ => {}
            }
        }
        if view.info.pending > 0 {
            let LogView { info: LogInfo { name, pending, .. }, pending_numbers: partitions } = view;
            return Err(Error::Incomplete { name, pending, partitions });
        }
        Ok(Some(view.info).filter(|info| info.state != LogState::Deleting))
    }
}

fn no_such_log(name: &LogName) -> Error {
    Error::NoSuchLog { name: name.as_str().into() }
}
