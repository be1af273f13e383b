//! [`Cluster`]: the logs of a cluster, by their names.

use crate::backend::{Backend, Via, send};
use crate::cached_catalog::CachedCatalog;
use crate::logs::{LogChange, PerPartition};
use crate::partition::{answered, appended};
use crate::reads::Target;
use crate::writes::RequestQueue;
use crate::{Error, Log, LogOptions, Partition, Pending};
use core::time::Duration;
use std::sync::Arc;
use tidelog_metadata::{
    Answer, Command, FirstCursors, LogInfo, LogRefusal, LogState, LogView, Outcome, Query,
};
use tidelog_protocol::{
    InvalidReason, Level, Read, Reply, Request, RequestError, UnavailableReason, Until, WaitPolicy, Write,
};
use tidelog_types::{LogId, LogName, LogSettings, Monotonic, PartitionId, PrincipalId};

/// The first and the longest pause before a request to the consistent core is repeated.
const BACK_OFF: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));
/// The longest wait of one query at a node, which may be cut off from its peers.
const ASKED_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// A cluster, from `Engine::cluster` or `tidelog_client::connect`: a handle, cheap to clone, usable from any thread.
/// It does not keep an engine open.
///
/// Its calls go to the consistent core, and are repeated until their time is up. Appends and reads do not need the
/// core.
#[derive(Clone, Debug)]
pub struct Cluster {
    backend: Arc<dyn Backend>,
    /// The time for a call to the consistent core.
    time: Duration,
    /// The time-out that partitions inherit.
    timeout: Option<Duration>,
    /// The client for which a gateway sends commands.
    author: PrincipalId,
    /// Whether the partitions of this handle were looked up in a cached copy of the catalog.
    pub(crate) uses_cached_catalog: bool,
}

impl Cluster {
    #[doc(hidden)]
    pub fn new(backend: Arc<dyn Backend>, time: Duration) -> Cluster {
        Cluster { backend, time, timeout: None, author: PrincipalId::NONE, uses_cached_catalog: false }
    }

    #[doc(hidden)]
    pub fn backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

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

    /// Sets the time for each call, including retries. The logs and partitions from this handle inherit it.
    #[must_use]
    pub fn within(self, time: Duration) -> Cluster {
        Cluster { time, timeout: Some(time), ..self }
    }

    /// Creates a log. It can be written at once. If a log of this name exists with the same options, the call returns
    /// that one, so a program can make it at every start.
    ///
    /// Fails with [`Error::InvalidName`], or with [`Error::Log`]: for example, the log exists with other options.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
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
        let (call, name) = (self.call(), name.parse::<LogName>());
        Pending::started(async move {
            let (name, spec) = (name?, options.spec()?);
            let id = LogId(call.cluster.backend.clock().unique());
            let info = match call.command(Command::create_log(id, name.as_str(), options.spec()?)).await {
                Err(exists @ Error::Log(LogRefusal::Exists { .. })) => {
                    let is_equal = |info: &LogInfo| {
                        // A program that creates its log at each start must find it after a restore, too.
                        let settings = LogSettings { suspended: spec.settings.suspended, ..info.settings };
                        (info.partitions.len(), settings) == (spec.partitions, spec.settings)
                            && spec.replicas.is_none_or(|replicas| replicas == info.replicas)
                    };
                    call.find(&name).await.ok().filter(is_equal).ok_or(exists)?
                }
                created => created?.info,
            };
            Ok(Log::new(call.cluster, info))
        })
    }

    /// Opens the log of this name. Fails with [`Error::NoSuchLog`].
    pub fn open_log(&self, name: &str) -> Pending<Log> {
        let (call, name) = (self.call(), name.parse::<LogName>());
        Pending::started(async move { call.open(&name?).await }).without_effect()
    }

    /// Opens a log from the nodes' cached copies of the catalog, so it works while the consistent core has no majority. Each
    /// node has a second to answer, and the newest description counts.
    ///
    /// A copy may be out of date, so it never proves that a log does not exist. If no copy has the log, the call waits for
    /// the consistent core, like [`Self::open_log`]. If the log of the copy turns out to be deleted, requests through the
    /// handle fail with [`Error::StaleCatalog`], because another log may have its name now.
    pub fn open_log_known(&self, name: &str) -> Pending<Log> {
        let (call, name) = (CoreCall { level: Level::Local, ..self.call() }, name.parse::<LogName>());
        Pending::started(async move {
            let name = name?;
            match call.find_cached(&name).await? {
                Some(info) => Ok(Log::new(call.cluster.with_cached_catalog(), info)),
                None => CoreCall { level: Level::Linearizable, ..call }.open(&name).await,
            }
        })
        .without_effect()
    }

    /// Changes a log, and waits until every partition enforces the new settings. [`Error::Incomplete`] names the
    /// partitions that do not yet when the time is up. A sealed log gets no further partitions.
    ///
    /// Added partitions begin with the cursors that all other partitions have, at offset 0 and without a token.
    pub fn alter_log(&self, name: &str, change: LogChange) -> Pending<Log> {
        let (call, name) = (self.call(), name.parse::<LogName>());
        Pending::started(async move {
            let name = name?;
            let altered = loop {
                let info = call.find(&name).await?;
                let spec = change.applied_to(info.spec())?;
                if spec.partitions > info.partitions.len() && call.is_sealed(&info).await {
                    return Err(LogRefusal::Sealed { name: info.name }.into());
                }
                let (log, expected) = (info.id, Some(info.version));
                let command = if spec.partitions > info.partitions.len() {
                    let cursors = call.common_cursors(&info).await?;
                    Command::GrowLog { log, expected, spec, sites: Default::default(), cursors }
                } else {
                    Command::alter_log(log, expected, spec)
                };
                match call.command(command).await {
                    // Another change came first, and this one must not undo it.
                    Err(Error::Log(LogRefusal::Changed { .. })) if !call.left().is_zero() => {}
                    altered => break altered?,
                }
            };
            let info = call.settle(altered).await?.ok_or_else(|| no_such_log(&name))?;
            Ok(Log::new(call.cluster, info))
        })
    }

    /// Deletes a log with all its records, and waits until no partition serves it. [`Error::Incomplete`] names the
    /// partitions that still may when the time is up. The handles of the log never reach a later log of this name.
    pub fn delete_log(&self, name: &str) -> Pending<()> {
        self.delete(name, false)
    }

    /// Deletes a log without waiting for its partitions, because some have lost their quorum for good.
    ///
    /// **Nodes that are away must not start again without the others.** A replica serves the deleted log until its node
    /// hears of the deletion, and **records that it acknowledges meanwhile are lost**.
    pub fn delete_log_by_force(&self, name: &str) -> Pending<()> {
        self.delete(name, true)
    }

    fn delete(&self, name: &str, force: bool) -> Pending<()> {
        let (call, name) = (self.call(), name.parse::<LogName>());
        Pending::started(async move {
            let log = call.find(&name?).await?.id;
            match call.command(Command::DeleteLog { log, force }).await {
                Ok(view) => call.settle(view).await.map(drop),
                // An earlier try, or another caller, has deleted it.
                Err(Error::Log(LogRefusal::NotFound)) => Ok(()),
                Err(error) => Err(error),
            }
        })
    }

    /// Returns all logs, ordered by name.
    pub fn list_logs(&self) -> Pending<Vec<LogInfo>> {
        let cluster = self.clone();
        Pending::started(async move {
            let mut all: Vec<LogInfo> = Vec::new();
            loop {
                let query = Query::Logs { behind: all.last().map(|log| log.name.clone()) };
                let Answer::Logs { logs, more } = cluster.call().ask(query).await? else {
                    return Err(Error::mismatched());
                };
                let is_last = !more || logs.is_empty();
                all.extend(logs.into_iter().map(|log| log.info));
                if is_last {
                    return Ok(all);
                }
            }
        })
        .without_effect()
    }

    /// Returns the partition with this internal id, without a request. The partitions with which the log `default`
    /// began have the ids from 0 on.
    pub fn partition_by_id(&self, id: PartitionId) -> Partition {
        self.partition(LogId::default(), id)
    }

    pub(crate) fn partition(&self, log: LogId, id: PartitionId) -> Partition {
        let via = Via { timeout: self.timeout, ..Via::default() };
        let backend = Arc::clone(&self.backend).for_partition(id);
        let backend = if self.uses_cached_catalog { Arc::new(CachedCatalog(backend)) } else { backend };
        Partition::new(backend, log, id, via)
    }

    /// A queue for many appends of one thread or task, at most `in_flight_max` (and 65,536) at a time, answered in
    /// bulk.
    pub fn request_queue(&self, in_flight_max: usize) -> RequestQueue {
        RequestQueue::new(Arc::clone(&self.backend), in_flight_max, appended)
    }

    /// Carries out a command of the catalog as it is, and waits for the log's partitions. Returns `None` if the log is gone.
    #[doc(hidden)]
    pub async fn command_log(&self, command: Command) -> Result<Option<LogInfo>, Error> {
        let call = self.call();
        call.settle(call.command(command).await?).await
    }

    /// Bars further partitions of a log, and returns the log with all that it has.
    pub(crate) async fn freeze_partition_count(&self, log: LogId) -> Result<LogInfo, Error> {
        Ok(self.call().command(Command::SealLog { log }).await?.info)
    }

    #[doc(hidden)]
    pub fn ask(&self, query: Query) -> Pending<Answer> {
        let call = self.call();
        Pending::started(async move { call.ask(query).await })
    }

    fn call(&self) -> CoreCall {
        let core = Arc::clone(&self.backend).for_partition(PartitionId::CORE);
        CoreCall {
            cluster: self.clone(),
            core,
            level: Level::Linearizable,
            until: self.backend.clock().now().after(self.time),
        }
    }
}

/// The requests of one call to the consistent core. They share a deadline, and each is safe to repeat.
struct CoreCall {
    cluster: Cluster,
    core: Arc<dyn Backend>,
    level: Level,
    until: Monotonic,
}

impl CoreCall {
    fn left(&self) -> Duration {
        self.until.since(self.core.clock().now())
    }

    /// Sends a request until `map` accepts its reply, it is refused for good, or the time is up.
    async fn repeat<T>(&self, request: Request, map: fn(Reply) -> Result<T, Error>) -> Result<T, Error> {
        let (mut pause, mut unknown) = (BACK_OFF.0, None);
        loop {
            let via = Via { timeout: Some(self.left().max(BACK_OFF.1)), ..Via::default() };
            let error = match send(&*self.core, request.clone(), &via, map).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if !error.is_worth_a_retry() || self.left() <= pause {
                // This try does not undo what an earlier one may have done.
                return Err(unknown.unwrap_or(error));
            }
            if matches!(error, Error::Unknown { .. }) {
                unknown = Some(error);
            }
            self.core.clock().sleep(pause).await;
            pause = (pause * 2).min(BACK_OFF.1);
        }
    }

    async fn command(&self, command: Command) -> Result<LogView, Error> {
        let command = Command::with_author(&command.encode(), self.cluster.author).into();
        let request = Request::Write(Write::Command { command });
        let outcome = self.repeat(request, |reply| {
            match appended(reply)?.result.as_deref().ok().map(Outcome::decode) {
                Some(Some(Outcome::Log(view))) => Ok(Ok(view)),
                // An earlier try may itself have changed the version. The outcome then stays unknown.
                Some(Some(Outcome::LogRefused(changed @ LogRefusal::Changed { .. }))) => Err(changed.into()),
                Some(Some(Outcome::LogRefused(refusal))) => Ok(Err(refusal)),
                Some(Some(Outcome::NotYet(why))) => {
                    Err(RequestError::unavailable(UnavailableReason::Other, why).into())
                }
                Some(Some(Outcome::Refused(why))) => Err(Error::invalid(InvalidReason::NotPermitted, why)),
                Some(Some(Outcome::Denied(why))) => Err(RequestError::Denied { why }.into()),
                Some(_) => Err(Error::mismatched()),
                None => {
                    let why =
                        "the consistent core has the command, but its outcome is not known. Give it again";
                    Err(Error::Unknown { why: why.into() })
                }
            }
        });
        Ok(outcome.await??)
    }

    async fn ask(&self, query: Query) -> Result<Answer, Error> {
        let at_once = WaitPolicy { time: Duration::ZERO, until: Until::Applied };
        let mut pause = BACK_OFF.0;
        loop {
            if let Some(answer) = self.query(query.clone(), at_once).await? {
                return Ok(answer);
            } else if self.left() <= pause {
                let why = "the node has no catalog of logs yet: try again";
                return Err(RequestError::unavailable(UnavailableReason::NotBootstrapped, why).into());
            }
            self.core.clock().sleep(pause).await;
            pause = (pause * 2).min(BACK_OFF.1);
        }
    }

    /// Returns `None` if the core has no answer yet.
    async fn query(&self, query: Query, wait_policy: WaitPolicy) -> Result<Option<Answer>, Error> {
        let (partition, level, query) = (PartitionId::CORE, self.level, query.encode().into());
        let answer = self
            .repeat(Request::Read(Read::Query { partition, level, wait_policy, query }), answered)
            .await?;
        (!answer.is_empty()).then(|| Answer::decode(&answer).ok_or_else(Error::mismatched)).transpose()
    }

    async fn open(self, name: &LogName) -> Result<Log, Error> {
        let info = self.find(name).await?;
        if info.state == LogState::Deleting {
            return Err(no_such_log(name));
        }
        Ok(Log::new(self.cluster, info))
    }

    /// Finds the newest description of a log in the copies of all nodes, because the first node that answers may be cut
    /// off. Returns `None` if no copy has the log, or if the newest one shows its deletion.
    async fn find_cached(&self, name: &LogName) -> Result<Option<LogInfo>, Error> {
        let first = match self.find(name).await {
            Err(Error::NoSuchLog { .. }) => None,
            found => Some(found?),
        };
        let (partition, level) = (PartitionId::CORE, Level::Local);
        let Reply::Routes(routes) =
            self.repeat(Request::Read(Read::Routes { around: partition }), Ok).await?
        else {
            return Err(Error::mismatched());
        };
        let wait_policy = WaitPolicy { time: Duration::ZERO, until: Until::Applied };
        let query = Query::Log(name.as_str().into()).encode().into();
        let request = Request::Read(Read::Query { partition, level, wait_policy, query });
        let asked = Vec::from_iter(routes.hosts.iter().map(|host| {
            let via =
                Via { target: Target::Node(host.node), timeout: Some(ASKED_AGAIN_AFTER), ..Via::default() };
            send(&*self.core, request.clone(), &via, answered)
        }));
        let mut copies = Vec::from_iter(first);
        for answer in asked {
            if let Some(Answer::Log(Some(view))) = answer.await.ok().and_then(|it| Answer::decode(&it)) {
                copies.push(view.info);
            }
        }
        // Versions rise through all logs of a name, but not at the beginning of a deletion.
        let newest = copies.into_iter().max_by_key(|info| (info.version, info.state == LogState::Deleting));
        Ok(newest.filter(|info| info.state != LogState::Deleting))
    }

    async fn find(&self, name: &LogName) -> Result<LogInfo, Error> {
        match self.ask(Query::Log(name.as_str().into())).await? {
            Answer::Log(view) => view.map(|view| view.info).ok_or_else(|| no_such_log(name)),
            _ => Err(Error::mismatched()),
        }
    }

    /// Whether every partition answers that it is sealed. The catalog knows only of the seal of a whole log.
    async fn is_sealed(&self, info: &LogInfo) -> bool {
        let log = Log::new(self.cluster.clone().within(ASKED_AGAIN_AFTER), info.clone());
        // An open log costs one request.
        log.partition(0).describe().await.is_ok_and(|first| first.bounds.sealed)
            && log
                .describe()
                .await
                .and_then(PerPartition::all)
                .is_ok_and(|all| all.iter().all(|it| it.bounds.sealed))
    }

    /// Returns the cursors that all partitions have. A partition that does not answer is taken to have them, but one
    /// must answer.
    async fn common_cursors(&self, info: &LogInfo) -> Result<FirstCursors, Error> {
        let log = Log::new(self.cluster.clone().within(self.left() / 2), info.clone());
        let answers = log.describe().await?;
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
        let each = answers.clone().into_iter().filter_map(|(_, answer)| answer.ok()).map(|described| {
            FirstCursors::from_iter(described.cursors.iter().map(|it| (it.name, it.expires_in.map_or(0, ms))))
        });
        let longer = |a: u64, b: u64| if a.min(b) == 0 { 0 } else { a.max(b) };
        let common = each.reduce(|common, next| {
            common.into_iter().filter_map(|(name, ms)| Some((name, longer(ms, *next.get(&name)?)))).collect()
        });
        common.map_or_else(|| answers.all().map(|_| FirstCursors::new()), Ok)
    }

    /// Waits until every partition has committed the last change of a log. Returns `None` if the log is gone.
    async fn settle(&self, mut view: LogView) -> Result<Option<LogInfo>, Error> {
        while view.info.pending > 0 {
            let time = self.left().min(ASKED_AGAIN_AFTER);
            if time.is_zero() {
                break;
            }
            match self.query(Query::Settled(view.info.id), WaitPolicy { time, until: Until::Answered }).await
            {
                Ok(Some(Answer::Log(Some(now)))) => view = now,
                Ok(Some(Answer::Log(None))) => return Ok(None),
                Ok(None) => {}
                _ => break,
            }
        }
        if view.info.pending > 0 {
            // The error is to name the partitions that are pending now, not those of the command's answer.
            match self
                .cluster
                .clone()
                .within(ASKED_AGAIN_AFTER)
                .call()
                .ask(Query::LogById(view.info.id))
                .await
            {
                Ok(Answer::Log(Some(now))) => view = now,
                Ok(Answer::Log(None)) => return Ok(None),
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
