//! Notifications to systemd, if it started this process.

use crate::failure::Failure;
use sd_notify::NotifyState;
use tidelog::Engine;
use tidelog_admin::{SAMPLE_INTERVAL, ShardLiveness};

/// Reports that the node has recovered its WALs, and starts pinging the watchdog. systemd is not made to wait until the
/// cluster is available, because that depends on other nodes.
pub(crate) fn supervise(engine: Engine) -> Result<(), Failure> {
    notify(NotifyState::Ready);
    // The watchdog is pinged only while every shard is live, so that systemd notices a hung shard.
    let ping = move || {
        let mut liveness = ShardLiveness::default();
        while engine.ended().wait_timeout(SAMPLE_INTERVAL).is_none() {
            liveness.sample(&engine.reports());
            if liveness.check().is_ok() {
                notify(NotifyState::Watchdog);
            }
        }
    };
    let spawned = std::thread::Builder::new().name("watchdog".into()).spawn(ping);
    spawned.map(drop).map_err(|error| Failure::failed(format!("cannot start the thread `watchdog`: {error}")))
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}
