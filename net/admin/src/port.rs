//! [`Port`]: the endpoints of the admin port, who may read them, and its threads.

use crate::http::{self, Response};
use crate::probes::{self, ShardLiveness};
use crate::{metrics, process};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tidelog_io::{Machine, Storage};
use tidelog_metadata::{PermissionKind, Query, QueryResponse};
use tidelog_net::internal::{Audit, ServiceSocket, audit_allowed, credentials};
use tidelog_node::config::Config;
use tidelog_node::embedded::OpenedNode;
use tidelog_node::internal::engine::Service;
use tidelog_node::{ConsistencyLevel, Engine, EngineError};
use tidelog_types::{Monotonic, PartitionId, Principal, PrincipalId};

/// How long to wait for the node's status, which the per-log metrics need.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
const ENDPOINTS: &str = "/metrics\n/metrics/logs\n/metrics/groups\n/metrics/clients\n\
                         /livez\n/readyz\n/debug/config\n/debug/host\n/debug/log\n";

/// Returns the recent log lines of the process.
static LOG_SOURCE: OnceLock<fn() -> String> = OnceLock::new();

/// Makes `/debug/log` show the text that `source` returns. Like the logger whose lines it shows, the source belongs to
/// the whole process, and only the first call has an effect.
pub fn set_log_source(source: fn() -> String) {
    LOG_SOURCE.get_or_init(|| source);
}

/// The port `admin.listen`. It serves requests from the moment when it is bound until the node has stopped.
pub struct Port {
    socket: Arc<ServiceSocket>,
    endpoints: Arc<Endpoints>,
}

/// The state from which the admin port serves its endpoints.
struct Endpoints {
    config: Config,
    /// Unset while the node is being opened.
    engine: OnceLock<Engine>,
    liveness: Mutex<ShardLiveness>,
    started_at: Monotonic,
    /// Logs rejected requests, at a limited rate.
    audit: Mutex<Audit>,
    /// The cached response for `/metrics/logs`, and the time at which it expires.
    log_metrics_cache: Mutex<Option<(Monotonic, Response)>>,
}

impl Port {
    /// Starts listening. Returns `None` if `admin.listen` is not set.
    ///
    /// # Errors
    /// If the address is in use, the certificates cannot be read, or a thread cannot be started.
    pub fn bind(config: &Config) -> Result<Option<Port>, EngineError> {
        let Some(socket) = listen(config)?.map(Arc::new) else { return Ok(None) };
        let (engine, liveness, audit, log_metrics_cache) = Default::default();
        let config = config.clone();
        let started_at = tidelog_io::monotonic();
        let tls = credentials(&config)?;
        let endpoints =
            Arc::new(Endpoints { config, engine, liveness, started_at, audit, log_metrics_cache });
        let port = Port { socket: Arc::clone(&socket), endpoints: Arc::clone(&endpoints) };
        spawn("admin", move || http::serve(&socket, tls.as_deref(), &*endpoints))?;
        Ok(Some(port))
    }

    /// Returns the reason why [`Port::bind`] could not listen now, if any.
    pub fn rejection(config: &Config) -> Option<EngineError> {
        listen(config).err()
    }
}

impl Service for Port {
    fn describe(&self, opened: &mut OpenedNode) {
        opened.admin_address = Some(self.socket.address());
    }

    fn start(&self, engine: Engine) -> Result<(), EngineError> {
        let endpoints = Arc::clone(&self.endpoints);
        endpoints.engine.get_or_init(|| engine.clone());
        spawn("admin-probes", move || {
            while engine.ended().wait_timeout(probes::SAMPLE_INTERVAL).is_none() {
                drop(endpoints.audit()); // ticks the audit log, which reports how many rejections were suppressed
                endpoints.liveness().sample(&engine.reports());
            }
        })
    }

    fn stop(&self) {
        self.socket.close();
    }
}

impl Endpoints {
    fn liveness(&self) -> std::sync::MutexGuard<'_, ShardLiveness> {
        self.liveness.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the audit log, after advancing it to the current rate-limiting period.
    fn audit(&self) -> std::sync::MutexGuard<'_, Audit> {
        let mut audit = self.audit.lock().unwrap_or_else(PoisonError::into_inner);
        audit.tick(Monotonic(0).after(tidelog_io::monotonic().since(self.started_at)));
        audit
    }

    /// Returns the reason why a caller may not access `path`, or `None` if access is allowed. Only the endpoints that
    /// expose the names of logs, groups or clients need to consult the consistent core, which stores the permissions.
    fn denial_reason(&self, path: &str, principal: Option<&Principal>) -> Option<&'static str> {
        let Config { security, admin, .. } = &self.config;
        match (path, principal) {
            ("/" | "/livez" | "/readyz", _) | ("/metrics", Some(_)) => None,
            (_, None) if admin.tls => {
                Some("This endpoint requires HTTPS and a certificate from the cluster's CA.\n")
            }
            ("/metrics", None) => None,
            (_, Some(Principal::Client(name))) if security.admins.contains(name) => None,
            _ if security.accepts_plaintext() => None,
            ("/metrics/logs" | "/metrics/groups" | "/metrics/clients", _) => match principal {
                Some(Principal::Client(name)) if self.may_observe(name) => None,
                _ => Some(
                    "This endpoint requires HTTPS and the certificate of a client with the observe \
                    permission.\n",
                ),
            },
            _ => Some("This endpoint requires HTTPS and the certificate of a client in security.admins.\n"),
        }
    }

    /// Whether the node's local replica of the consistent core grants a client the `observe` permission.
    fn may_observe(&self, name: &str) -> bool {
        let Some(engine) = self.engine.get() else { return false };
        let request = engine
            .partition_by_id(PartitionId::CORE)
            .query(Query::Accounts(PrincipalId::of(name)).encode(), ConsistencyLevel::Local);
        let response =
            request.wait_timeout(STATUS_TIMEOUT).ok().and_then(|bytes| QueryResponse::decode(&bytes));
        let Some(QueryResponse::Accounts { accounts, .. }) = response else { return false };
        accounts.iter().any(|account| {
            account.name == name
                && (account.has_permission(PermissionKind::Observe, None)
                    || account.has_permission(PermissionKind::Admin, None))
        })
    }

    /// Serves `/metrics/logs`, which has to inspect every replica. Callers that arrive while the response is being
    /// built share it, and it is cached long enough that building it takes at most a fifth of the time.
    fn log_metrics(&self, engine: &Engine) -> Response {
        let requested_at = tidelog_io::monotonic();
        let mut cache = self.log_metrics_cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, response)) = cache.as_ref().filter(|(expires_at, _)| requested_at < *expires_at) {
            return response.clone();
        }
        let response = match engine.status().wait_timeout(STATUS_TIMEOUT) {
            Ok(status) => metrics::render(&self.config, metrics::LogMetrics::of(&status)),
            Err(error) => Response::text(503, format!("cannot get the status of the node: {error}\n")),
        };
        *cache =
            Some((requested_at.after(5 * tidelog_io::monotonic().since(requested_at)), response.clone()));
        response
    }
}

impl http::Handler for Endpoints {
    fn on_rejected(&self, principal: Option<&Principal>, from: SocketAddr, reason: &str) {
        self.audit().log_rejection(principal, from, &format!("the admin port: {reason}"));
    }

    fn handle(&self, path: &str, principal: Option<&Principal>, from: SocketAddr) -> Response {
        if let Some(reason) = self.denial_reason(path, principal) {
            self.on_rejected(principal, from, &format!("{path:.64}: {}", reason.trim_end()));
            return Response::text(403, reason);
        }
        // These endpoints expose the configuration and the node's log, including its audit entries, so access is
        // audited. Probes and metrics are not, because they are polled.
        if path.starts_with("/debug/") {
            audit_allowed(principal, from, &format!("the admin port: {path:.64}"));
        }
        let engine = self.engine.get();
        let reports = engine.map(Engine::reports).unwrap_or_default();
        let liveness = self.liveness().check();
        let readiness_checks =
            probes::readiness(&reports, liveness.clone(), engine.and_then(Engine::waiting_reason));
        match path {
            "/" => Response::text(200, ENDPOINTS),
            "/livez" => probes::render(&[("shards", liveness)]),
            "/readyz" => probes::render(&readiness_checks),
            "/metrics" => {
                let is_ready = readiness_checks.iter().all(|(_, check)| check.is_ok());
                let process = process::ProcessUsage::read(&self.config.node.data_dir);
                metrics::render(
                    &self.config,
                    metrics::NodeMetrics { reports, is_live: liveness.is_ok(), is_ready, process },
                )
            }
            "/metrics/logs" => engine.map_or(Response::text(503, "the node is still starting\n"), |engine| {
                self.log_metrics(engine)
            }),
            "/metrics/groups" => metrics::render(&self.config, metrics::GroupMetrics(reports)),
            "/metrics/clients" => metrics::render(&self.config, metrics::ClientMetrics(reports)),
            "/debug/config" => Response::text(200, self.config.to_toml()),
            "/debug/host" => Response::text(200, format!("{:#}\n", host_info(&self.config.node.data_dir))),
            "/debug/log" => match LOG_SOURCE.get() {
                Some(recent_lines) => Response::text(200, recent_lines()),
                None => Response::text(
                    404,
                    "This node is embedded in an application, so its log messages are in the log of that application.\n",
                ),
            },
            _ => Response::text(404, format!("Not found. The admin port has these endpoints:\n{ENDPOINTS}")),
        }
    }
}

/// Describes the host and the device that `dir` is on, with the same fields as a benchmark report.
fn host_info(dir: &Path) -> serde_json::Value {
    let mut info = serde_json::json!(Machine::read());
    let Storage { device, mount, .. } = &Storage::of(dir);
    let device = device.as_ref();
    let mount = mount.as_ref();
    let has_volatile_cache = device.and_then(|device| device.volatile_cache);
    info["device"] = device.map(|device| device.name.as_str()).into();
    info["device_model"] = device.and_then(|device| device.model.as_deref()).into();
    info["write_cache"] =
        has_volatile_cache.map(|volatile| if volatile { "write back" } else { "write through" }).into();
    info["fua"] = device.and_then(|device| device.fua).into();
    info["filesystem"] = mount.map(|mount| mount.file_system.as_str()).into();
    info["mount_options"] = mount.map(|mount| mount.options.as_str()).into();
    info
}

/// Binds the socket for `admin.listen`. Returns `None` if the key is not set.
fn listen(config: &Config) -> Result<Option<ServiceSocket>, EngineError> {
    config.admin.listen.as_ref().map(|address| ServiceSocket::bind(address, "admin.listen")).transpose()
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), EngineError> {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(run);
    spawned
        .map(drop)
        .map_err(|error| EngineError::Host { reason: format!("cannot start the thread `{name}`: {error}") })
}
