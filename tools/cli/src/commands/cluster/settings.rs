//! `tidelog cluster set`: shows or changes the settings that the consistent core stores.

use crate::commands::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::OutputArgs;
use std::time::Duration;
use tidelog::config::unit::duration_text;
use tidelog_metadata::{ClusterSettings, DiskMark};

pub(super) const EXAMPLES: &str = "Examples:
  tidelog cluster set --cluster 127.0.0.1:7101
  tidelog cluster set --heal-after 15min --disk-high 85 --cluster 127.0.0.1:7101

Without a setting, the command shows the present ones. The second example has the defaults.";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// The absence after which a node's replicas move to other nodes: 15s to 7d, or 0s for never
    #[arg(long, value_name = "D", value_parser = flag::duration)]
    heal_after: Option<Duration>,
    /// The usage above which replicas leave a disk, in percent. Healing stops 5 points below it, and balancing 15
    #[arg(long, value_name = "PERCENT")]
    disk_high: Option<u8>,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let usual = ClusterSettings::default();
    let millis =
        |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max((!time.is_zero()).into());
    let heal_after_ms = args.heal_after.map_or(usual.heal_after_ms, millis);
    let wanted = ClusterSettings {
        heal_after_ms,
        disk_high_percent: args.disk_high.unwrap_or(usual.disk_high_percent),
    };
    wanted.check().map_err(Failure::usage)?;
    let core = args.cluster.connect()?.consistent_core();
    if args.heal_after.is_some() || args.disk_high.is_some() {
        core.set(args.heal_after, args.disk_high).wait().map_err(Failure::failed)?;
    }
    let settings = core.settings().wait().map_err(Failure::failed)?;
    let healing = match Duration::from_millis(settings.heal_after_ms) {
        Duration::ZERO => "0s: the replicas of an absent node stay until an operator drains it".to_owned(),
        time => format!(
            "{}: the replicas of a node that is away for so long move to other nodes",
            duration_text(time)
        ),
    };
    let [high, refill, relieved, balance] =
        [DiskMark::High, DiskMark::Refill, DiskMark::Relieved, DiskMark::Balance]
            .map(|mark| mark.percent(settings.disk_high_percent));
    let disks = format!(
        "{high}: replicas leave a fuller disk down to {relieved} %. Balancing fills a disk to {balance} %, healing and drains to {refill} %"
    );
    args.output.print(&settings, format!("heal-after {healing}\ndisk-high {disks}"))?;
    Ok(Exit::Done)
}
