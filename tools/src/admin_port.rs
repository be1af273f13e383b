//! The admin port of `tidelog serve`: metrics, probes, and the facts for a debug bundle. It also feeds systemd's watchdog.
//!
//! It runs on threads of its own and reads the reports that the shards publish, so it answers while a shard hangs or the WAL is
//! being recovered. It changes nothing.

pub(crate) mod http;
mod metrics;
mod probes;
mod process;
mod secured;

use crate::failure::Failure;
use crate::logging;
use http::Response;
use probes::Pulse;
use sd_notify::NotifyState;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tidelog::Engine;
use tidelog::config::Config;
use tidelog_types::Principal;

/// The longest wait for the status, which the metrics of logs need.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
const PAGES: &str = "/metrics\n/metrics/logs\n/livez\n/readyz\n/debug/config\n/debug/host\n/debug/log\n";

/// The node as the admin port sees it.
pub(crate) struct AdminPort {
    config: Config,
    /// Empty while the node is being opened.
    engine: OnceLock<Engine>,
    pulse: Mutex<Pulse>,
}

impl AdminPort {
    /// Begins to listen, if the configuration has `admin.listen`. Also returns the address.
    pub(crate) fn start(config: &Config) -> Result<(Arc<AdminPort>, Option<SocketAddr>), Failure> {
        let port =
            Arc::new(AdminPort { config: config.clone(), engine: OnceLock::new(), pulse: Mutex::default() });
        let Some(listener) = listen(config).map_err(Failure::failed)? else { return Ok((port, None)) };
        let (address, served) = (listener.local_addr().ok(), Arc::clone(&port));
        let tls = tidelog_net::internal::credentials(config).map_err(Failure::failed)?;
        spawn("admin", move || http::serve(&listener, tls.as_deref(), &|path, who| served.page(path, who)))?;
        Ok((port, address))
    }

    /// Begins to watch the node, whose WALs are recovered. systemd does not wait for the cluster, which needs other nodes.
    pub(crate) fn opened(self: Arc<AdminPort>, engine: &Engine) -> Result<(), Failure> {
        let engine = self.engine.get_or_init(|| engine.clone()).clone();
        notify(NotifyState::Ready);
        spawn("pulse", move || {
            while engine.ended().wait_timeout(probes::BEAT).is_none() {
                self.pulse().beat(&engine.reports());
                if self.pulse().check().is_ok() {
                    notify(NotifyState::Watchdog);
                }
            }
        })
    }

    fn pulse(&self) -> std::sync::MutexGuard<'_, Pulse> {
        self.pulse.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The reason why a caller may not see a page. The port works without the consistent core, so it knows no grants.
    fn denial(&self, path: &str, who: Option<&Principal>) -> Option<&'static str> {
        let Config { security, admin, .. } = &self.config;
        match (path, who) {
            ("/" | "/livez" | "/readyz", _) | ("/metrics" | "/metrics/logs", Some(_)) => None,
            (_, None) if admin.tls => Some("This page needs HTTPS and a certificate of the cluster.\n"),
            ("/metrics" | "/metrics/logs", None) => None,
            (_, Some(Principal::Client(name))) if security.admins.contains(name) => None,
            _ if security.accepts_plain() => None,
            _ => Some("This page needs HTTPS and the certificate of a client in security.admins.\n"),
        }
    }

    fn page(&self, path: &str, who: Option<&Principal>) -> Response {
        if let Some(why) = self.denial(path, who) {
            return Response::text(403, why);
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
            "/metrics/logs" => match engine.map(|engine| engine.status().wait_timeout(STATUS_TIMEOUT)) {
                Some(Ok(status)) => metrics::page(&self.config, metrics::LogMetrics::of(&status)),
                Some(Err(error)) => Response::text(503, format!("the node gives no status: {error}\n")),
                None => Response::text(503, "the node is being opened\n"),
            },
            "/debug/config" => Response::text(200, self.config.to_toml()),
            "/debug/host" => {
                let host = tidelog_bench::host::Host::of(Some(&self.config.node.data_dir));
                Response::text(200, format!("{:#}\n", serde_json::json!(host)))
            }
            "/debug/log" => Response::text(200, logging::recent()),
            _ => Response::text(404, format!("This port has no such page. It has:\n{PAGES}")),
        }
    }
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
