//! Selects the I/O backend according to the configuration.

use crate::config::{self, Config};
use tidelog_io::{BackEnd, DisabledFeature, IoOptions, IoPlan, Storage, SyncMode};
use tidelog_types::filled;

/// Returns the I/O backend and options that a node with this configuration would use on this host, that is, what
/// `io.backend`, `wal.sync` and `io.polled` resolve to. This function writes nothing, and the data directory need not
/// exist.
///
/// # Examples
/// ```
/// let plan = tidelog::hosting::io_plan(&tidelog::config::Config::single("data"));
/// println!("{} with {}: {}", plan.back_end, plan.options.sync, plan.sync_reason);
/// ```
pub fn io_plan(config: &Config) -> IoPlan {
    let back_end = match config.io.backend {
        config::BackEnd::Auto => None,
        config::BackEnd::Uring => Some(BackEnd::Uring),
        config::BackEnd::Blocking => Some(BackEnd::Blocking),
    };
    let sync = match config.wal.sync {
        config::SyncMethod::Auto => SyncMode::Auto,
        config::SyncMethod::Fdatasync => SyncMode::Fdatasync,
        config::SyncMethod::Dsync => SyncMode::Dsync,
    };
    let connections = crate::model::transport::connections_max(config);
    let options = filled!(IoOptions {
        sync,
        spin: config.io.spin,
        polled: config.io.polled,
        offload: true,
        inline_writes: config.io.inline_writes,
        file_operations_max: u16::try_from(config.io.ring_entries).unwrap_or(u16::MAX),
        connections_max: u16::try_from(connections).unwrap_or(u16::MAX)
    });
    IoPlan::new(back_end, options, &Storage::of(&config.node.data_dir))
}

/// Creates the I/O plan for all shards of a node, and logs it.
pub(super) fn plan(config: &Config) -> IoPlan {
    let plan = io_plan(config);
    for DisabledFeature { name: feature, reason } in &plan.disabled_features {
        if *feature == DisabledFeature::URING {
            tracing::warn!(
                "io_uring is not available: {reason}. The node uses blocking calls, which are equally durable, but \
                 take more system calls and threads. Allow io_uring, or set `backend = \"blocking\"` under [io]"
            );
        } else {
            tracing::warn!("the node runs without {feature}: {reason}");
        }
    }
    let IoOptions { sync, polled, .. } = plan.options;
    tracing::debug!(backend = %plan.back_end, %sync, sync_reason = plan.sync_reason, polled, "I/O");
    plan
}
