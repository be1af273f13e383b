//! The admin port of `tidelog serve`: metrics, probes, and the facts for a debug bundle. It also feeds systemd's watchdog.
//!
//! It runs on threads of its own and reads the reports that the shards publish, so it answers while a shard hangs or the WAL is
//! being recovered. It changes nothing.

pub(crate) mod http;
mod metrics;
mod probes;
mod process;
mod secured;

use crate::clock;
use crate::failure::Failure;
use crate::logging;
use http::Response;
use probes::ShardLiveness;
use sd_notify::NotifyState;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::{Engine, Level};
use tidelog_io::{Machine, Storage};
use tidelog_metadata::{Answer, Query, Right};
use tidelog_net::internal::{Audit, audit_allowed};
use tidelog_types::{Monotonic, PartitionId, Principal, PrincipalId};

/// The longest wait for the status, which the metrics of logs need.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
const PAGES: &str =
    "/metrics\n/metrics/logs\n/metrics/clients\n/livez\n/readyz\n/debug/config\n/debug/host\n/debug/log\n";

/// The node as the admin port sees it.
pub(crate) struct AdminPort {
    config: Config,
    /// Empty while the node is being opened.
    engine: OnceLock<Engine>,
    pulse: Mutex<ShardLiveness>,
    started: Monotonic,
    audit: Mutex<Audit>,
    /// The last page of the logs, and the time until which it is served again.
    logs: Mutex<Option<(Monotonic, Response)>>,
}

impl AdminPort {
    /// Begins to listen, if the configuration has `admin.listen`. Also returns the address.
    pub(crate) fn start(config: &Config) -> Result<(Arc<AdminPort>, Option<SocketAddr>), Failure> {
        let (engine, pulse, audit, logs) = Default::default();
        let port =
            Arc::new(AdminPort { config: config.clone(), engine, pulse, started: clock::now(), audit, logs });
        let Some(listener) = listen(config).map_err(Failure::failed)? else { return Ok((port, None)) };
        let (address, served) = (listener.local_addr().ok(), Arc::clone(&port));
        let tls = tidelog_net::internal::credentials(config).map_err(Failure::failed)?;
        spawn("admin", move || http::serve(&listener, tls.as_deref(), &*served))?;
        Ok((port, address))
    }

    /// Begins to watch the node, whose WALs are recovered. systemd does not wait for the cluster, which needs other nodes.
    pub(crate) fn opened(self: Arc<AdminPort>, engine: &Engine) -> Result<(), Failure> {
        let engine = self.engine.get_or_init(|| engine.clone()).clone();
        notify(NotifyState::Ready);
        spawn("pulse", move || {
            while engine.ended().wait_timeout(probes::BEAT).is_none() {
                drop(self.audit()); // it logs the count of the refusals without a line
                self.pulse().beat(&engine.reports());
                if self.pulse().check().is_ok() {
                    notify(NotifyState::Watchdog);
                }
            }
        })
    }

    fn pulse(&self) -> std::sync::MutexGuard<'_, ShardLiveness> {
        self.pulse.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The audit, in its current period.
    fn audit(&self) -> std::sync::MutexGuard<'_, Audit> {
        let mut audit = self.audit.lock().unwrap_or_else(PoisonError::into_inner);
        audit.tick(Monotonic(0).after(clock::now().since(self.started)));
        audit
    }

    /// The reason why a caller may not see a page. Only the pages with names need the consistent core.
    fn denial(&self, path: &str, who: Option<&Principal>) -> Option<&'static str> {
        let Config { security, admin, .. } = &self.config;
        match (path, who) {
            ("/" | "/livez" | "/readyz", _) | ("/metrics", Some(_)) => None,
            (_, None) if admin.tls => Some("This page needs HTTPS and a certificate of the cluster.\n"),
            ("/metrics", None) => None,
            (_, Some(Principal::Client(name))) if security.admins.contains(name) => None,
            _ if security.accepts_plain() => None,
            ("/metrics/logs" | "/metrics/clients", _) => match who {
                Some(Principal::Client(name)) if self.may_observe(name) => None,
                _ => Some("This page needs HTTPS and the certificate of a client with the right observe.\n"),
            },
            _ => Some("This page needs HTTPS and the certificate of a client in security.admins.\n"),
        }
    }

    /// Whether the node's copy of the core gives a client the right `observe`.
    fn may_observe(&self, name: &str) -> bool {
        let Some(engine) = self.engine.get() else { return false };
        let asked = engine
            .partition_by_id(PartitionId::CORE)
            .query(Query::Accounts(PrincipalId::of(name)).encode(), Level::Local);
        let answer = asked.wait_timeout(STATUS_TIMEOUT).ok().and_then(|bytes| Answer::decode(&bytes));
        let Some(Answer::Accounts { accounts, .. }) = answer else { return false };
        accounts
            .iter()
            .any(|it| it.name == name && (it.has(Right::Observe, None) || it.has(Right::Admin, None)))
    }

    /// The page that visits every replica. Callers that come while it is made share it, and it takes a fifth of the time at most.
    fn logs(&self, engine: &Engine) -> Response {
        let (asked, mut last) = (clock::now(), self.logs.lock().unwrap_or_else(PoisonError::into_inner));
        if let Some((_, page)) = last.as_ref().filter(|(until, _)| asked < *until) {
            return page.clone();
        }
        let page = match engine.status().wait_timeout(STATUS_TIMEOUT) {
            Ok(status) => metrics::page(&self.config, metrics::LogMetrics::of(&status)),
            Err(error) => Response::text(503, format!("the node gives no status: {error}\n")),
        };
        *last = Some((asked.after(5 * clock::now().since(asked)), page.clone()));
        page
    }
}

impl http::Site for AdminPort {
    fn refused(&self, who: Option<&Principal>, from: SocketAddr, why: &str) {
        self.audit().refused(who, from, &format!("the admin port: {why}"));
    }

    fn page(&self, path: &str, who: Option<&Principal>, from: SocketAddr) -> Response {
        if let Some(why) = self.denial(path, who) {
            self.refused(who, from, &format!("{path:.64}: {}", why.trim_end()));
            return Response::text(403, why);
        }
        // These pages show the configuration and the log, including the audit. Probes and metrics are polled, and get no line.
        if path.starts_with("/debug/") {
            audit_allowed(who, from, &format!("the admin port: {path:.64}"));
        }
        let engine = self.engine.get();
        let (reports, live) = (engine.map(Engine::reports).unwrap_or_default(), self.pulse().check());
        let ready = probes::readiness(&reports, live.clone(), engine.and_then(why_waiting));
        match path {
            "/" => Response::text(200, PAGES),
            "/livez" => probes::page(&[("shards", live)]),
            "/readyz" => probes::page(&ready),
            "/metrics" => {
                let is_ready = ready.iter().all(|(_, check)| check.is_ok());
                let process = process::ProcessUsage::read(&self.config.node.data_dir);
                metrics::page(
                    &self.config,
                    metrics::NodeMetrics { reports, is_live: live.is_ok(), is_ready, process },
                )
            }
            "/metrics/logs" => {
                engine.map_or(Response::text(503, "the node is being opened\n"), |engine| self.logs(engine))
            }
            "/metrics/clients" => metrics::page(&self.config, metrics::ClientMetrics(reports)),
            "/debug/config" => Response::text(200, self.config.to_toml()),
            "/debug/host" => Response::text(200, format!("{:#}\n", host(&self.config.node.data_dir))),
            "/debug/log" => Response::text(200, logging::recent()),
            _ => Response::text(404, format!("This port has no such page. It has:\n{PAGES}")),
        }
    }
}

/// Describes the machine and the device that holds `dir`, with the same fields as a benchmark's report.
fn host(dir: &Path) -> serde_json::Value {
    let (mut host, Storage { device, mount, .. }) = (serde_json::json!(Machine::read()), &Storage::of(dir));
    let (device, mount) = (device.as_ref(), mount.as_ref());
    let cache = device.and_then(|device| device.volatile_cache);
    host["device"] = device.map(|device| device.name.as_str()).into();
    host["device_model"] = device.and_then(|device| device.model.as_deref()).into();
    host["write_cache"] = cache.map(|volatile| if volatile { "write back" } else { "write through" }).into();
    host["fua"] = device.and_then(|device| device.fua).into();
    host["filesystem"] = mount.map(|mount| mount.file_system.as_str()).into();
    host["mount_options"] = mount.map(|mount| mount.options.as_str()).into();
    host
}

/// Opens the socket of `admin.listen`. Returns `None` if the key is not set.
pub(crate) fn listen(config: &Config) -> Result<Option<TcpListener>, String> {
    let Some(address) = &config.admin.listen else { return Ok(None) };
    TcpListener::bind(address.to_string()).map(Some).map_err(|error| {
        format!("cannot listen on {address} for admin.listen: {error}. Stop the program that has this port, or change the key")
    })
}

/// The reason why the node does not serve its log now.
pub(crate) fn why_waiting(engine: &Engine) -> Option<String> {
    let mut why = None;
    let _ = engine.wait_serving(|now| why = Some(now.to_owned())).wait_timeout(Duration::ZERO);
    why
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(run);
    spawned.map(drop).map_err(|error| Failure::failed(format!("cannot start the thread `{name}`: {error}")))
}

/// Tells systemd, if it has started this process.
fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::debug!(%error, "systemd was not notified");
    }
}
