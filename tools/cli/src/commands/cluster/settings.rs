//! `tidelog cluster set`: shows or changes the settings that the consistent core stores.

use crate::commands::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::OutputArgs;
use std::time::Duration;
use tidelog::config::unit::format_duration;
use tidelog_metadata::{ClusterSettings, DiskWatermark};

pub(super) const EXAMPLES: &str = "Examples:
  tidelog cluster set --cluster 127.0.0.1:7101
  tidelog cluster set --heal-after 15min --disk-high 85 --cluster 127.0.0.1:7101

Without a setting, the command shows the present ones. The second example has the defaults.";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// How long a node may be offline before its replicas are re-replicated to other nodes: 15s to 7d, or 0s for never
    #[arg(long, value_name = "D", value_parser = flag::duration)]
    heal_after: Option<Duration>,
    /// Disk usage in percent above which replicas are moved off a disk. Re-replication stops 5 points below it, and
    /// balancing 15
    #[arg(long, value_name = "PERCENT")]
    disk_high: Option<u8>,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let defaults = ClusterSettings::default();
    let millis =
        |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max((!time.is_zero()).into());
    let heal_after_ms = args.heal_after.map_or(defaults.heal_after_ms, millis);
    let requested = ClusterSettings {
        heal_after_ms,
        disk_high_percent: args.disk_high.unwrap_or(defaults.disk_high_percent),
    };
    requested.check().map_err(Failure::usage)?;
    let core = args.cluster.connect()?.consistent_core();
    if args.heal_after.is_some() || args.disk_high.is_some() {
        core.update_settings(args.heal_after, args.disk_high).wait().map_err(Failure::failed)?;
    }
    let settings = core.settings().wait().map_err(Failure::failed)?;
    let rereplication = match Duration::from_millis(settings.heal_after_ms) {
        Duration::ZERO => "0s: the replicas of an absent node stay until an operator drains it".to_owned(),
        time => format!(
            "{}: the replicas of a node that is away for so long move to other nodes",
            format_duration(time)
        ),
    };
    let [high, repair, relieved, balance] =
        [DiskWatermark::High, DiskWatermark::Repair, DiskWatermark::Relieved, DiskWatermark::Balance]
            .map(|watermark| watermark.percent(settings.disk_high_percent));
    let disks = format!(
        "{high}: replicas leave a fuller disk down to {relieved} %. Balancing fills a disk to {balance} %, healing and drains to {repair} %"
    );
    args.output.print(&settings, format!("heal-after {rereplication}\ndisk-high {disks}"))?;
    Ok(Exit::Success)
}
