//! `tidelog cluster set`: shows or changes the cluster-wide settings, which the consistent core (the Raft group that
//! holds the cluster's metadata) stores. They control when the replicas of an offline node are re-replicated to other
//! nodes ("healing"), and the disk watermarks: the usage percentages that limit the placement of replicas.

use crate::commands::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::OutputArgs;
use std::time::Duration;
use tidelog::config::unit::format_duration;
use tidelog_metadata::{ClusterSettings, DiskWatermark};

pub(super) const EXAMPLES: &str = "Examples:
  tidelog cluster set --cluster 127.0.0.1:7101
  tidelog cluster set --rereplicate-after 15min --disk-high 85 --cluster 127.0.0.1:7101

The command changes the settings that you give, and then prints the current values. The second example shows the \
defaults. These settings apply to the whole cluster and take effect without a restart. The settings of a single node \
are in its configuration file (see `tidelog config`).";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// How long a node may be offline before its replicas are re-replicated to other nodes: 15s to 7d, or 0s for never
    #[arg(long = "rereplicate-after", value_name = "DURATION", value_parser = flag::duration)]
    heal_after: Option<Duration>,
    /// Disk usage above which replicas are moved off a disk: 30 to 100 percent. Re-replication fills a disk to 5
    /// percentage points below this value, and balancing to 15 points below
    #[arg(long, value_name = "PERCENT")]
    disk_high: Option<u8>,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let defaults = ClusterSettings::default();
    // A non-zero time becomes at least 1 ms, because 0 means "never".
    let to_millis =
        |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max((!time.is_zero()).into());
    let rereplicate_after_ms = args.heal_after.map_or(defaults.rereplicate_after_ms, to_millis);
    // Validate the flags before connecting. The defaults only stand in for flags that were not given.
    let requested = ClusterSettings {
        rereplicate_after_ms,
        disk_high_percent: args.disk_high.unwrap_or(defaults.disk_high_percent),
    };
    requested.check().map_err(Failure::usage)?;
    let core = args.cluster.connect()?.consistent_core();
    if args.heal_after.is_some() || args.disk_high.is_some() {
        core.update_settings(args.heal_after, args.disk_high).wait().map_err(Failure::failed)?;
    }
    let settings = core.settings().wait().map_err(Failure::failed)?;
    let rereplication = match Duration::from_millis(settings.rereplicate_after_ms) {
        Duration::ZERO => {
            "0s: the replicas of an offline node are not re-replicated until you drain it".to_owned()
        }
        time => format!(
            "{}: the replicas of a node that is offline for this long are re-replicated to other nodes",
            format_duration(time)
        ),
    };
    // The other watermarks lie at fixed distances below `disk-high`. The message says what each one limits.
    let [high_percent, repair_percent, relieved_percent, balance_percent] =
        [DiskWatermark::High, DiskWatermark::Repair, DiskWatermark::Relieved, DiskWatermark::Balance]
            .map(|watermark| watermark.percent(settings.disk_high_percent));
    let disks = format!(
        "{high_percent}: above this usage, replicas move off a disk until it is at {relieved_percent}%. Balancing \
         fills a disk to {balance_percent}%, re-replication and drains to {repair_percent}%"
    );
    args.output.print(&settings, format!("rereplicate-after {rereplication}\ndisk-high {disks}"))?;
    Ok(Exit::Success)
}
