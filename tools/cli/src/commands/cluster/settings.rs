//! `tidelog cluster set`: shows or changes the cluster-wide settings, which the consistent core stores. They control
//! when the replicas of an offline node are re-replicated to other nodes, the disk watermarks, and the
//! bucket for tiered storage.

use crate::commands::ClusterArgs;
use crate::commands::member::{MembersClient, forecast};
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::OutputArgs;
use std::time::Duration;
use tidelog::config::unit::format_duration;
use tidelog_metadata::{ArchiveBucket, ClusterSettings, Command, DiskWatermark};

pub(super) const EXAMPLES: &str = "Examples:
  tidelog cluster set --cluster 127.0.0.1:7101
  tidelog cluster set --rereplicate-after 15min --disk-high 85 --balancing on --cluster 127.0.0.1:7101
  tidelog cluster set --balancing off --cluster 127.0.0.1:7101
  tidelog cluster set --archive none --cluster 127.0.0.1:7101

The command changes the settings that you give, and then prints the current values. The second example shows the \
defaults. These settings apply to the whole cluster and take effect without a restart. The settings of a single node \
are in its configuration file (see `tidelog config`).

While balancing is off, replicas move automatically only when a node is drained, removed or replaced. New nodes get \
no replicas, and missing replicas are not re-created, so you must add them yourself with \
`tidelog partition reconfigure`.

A log moves its old records to the archive if it has the topic configs remote.storage.enable=true, and \
local.retention.ms or local.retention.bytes. Each node reads the credentials for S3 from its own AWS_* environment \
variables. Run `tidelog health` to see whether all nodes can use the bucket.";

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Balancing {
    /// Move replicas automatically to balance the load
    On,
    /// Move replicas only off nodes that are drained, removed or replaced
    Off,
}

#[derive(serde::Serialize)]
struct SettingsLine {
    #[serde(flatten)]
    settings: ClusterSettings,
    balancing: bool,
    archive: Option<String>,
}

#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("placement").multiple(true))]
pub(crate) struct Args {
    /// How long a node may be offline before its replicas are re-replicated to other nodes: 15s to 7d, or 0s for never
    #[arg(long = "rereplicate-after", value_name = "DURATION", value_parser = flag::duration, group = "placement")]
    rereplicate_after: Option<Duration>,
    /// Disk usage above which replicas are moved off a disk: 30 to 100 percent. Re-replication fills a disk to 5
    /// percentage points below this value, and balancing to 15 points below
    #[arg(long, value_name = "PERCENT", group = "placement")]
    disk_high: Option<u8>,
    /// Whether the cluster balances the replicas over its nodes
    #[arg(long, value_enum, value_name = "SWITCH")]
    balancing: Option<Balancing>,
    /// The bucket to which tiered logs move their old records: s3://BUCKET/PREFIX, or the absolute path of a directory
    /// that all nodes share. With `none`, archived records are unavailable until you set the bucket again
    #[arg(long, value_name = "URL|none", group = "placement")]
    archive: Option<String>,
    /// With --balancing alone: show which partitions would move, and change nothing
    #[arg(long, requires = "balancing", conflicts_with = "placement")]
    dry_run: bool,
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
    let rereplicate_after_ms = args.rereplicate_after.map_or(defaults.rereplicate_after_ms, to_millis);
    // Validate the flags before connecting. The defaults only stand in for flags that were not given.
    let requested = ClusterSettings {
        rereplicate_after_ms,
        disk_high_percent: args.disk_high.unwrap_or(defaults.disk_high_percent),
    };
    requested.check().map_err(Failure::usage)?;
    let archive = args.archive.as_deref().map(|url| Some(url).filter(|url| *url != "none"));
    archive.flatten().map_or(Ok(()), ArchiveBucket::check_url).map_err(Failure::usage)?;
    let cluster = MembersClient::connect(&args.cluster)?;
    let should_balance = args.balancing.map(|balancing| balancing == Balancing::On);
    if args.dry_run {
        return forecast::print_dry_run(
            &cluster,
            &args.output,
            should_balance.map(|is_on| Command::Freeze(!is_on)),
        );
    }
    let core = cluster.client.consistent_core();
    if let Some(is_on) = should_balance {
        core.set_balancing(is_on).wait().map_err(Failure::failed)?;
    }
    if args.rereplicate_after.is_some() || args.disk_high.is_some() {
        core.update_settings(args.rereplicate_after, args.disk_high).wait().map_err(Failure::failed)?;
    }
    if let Some(url) = archive {
        cluster.client.cluster().set_archive(url).wait().map_err(Failure::failed)?;
    }
    let archive = cluster.client.cluster().archive().wait().map_err(Failure::failed)?;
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
    let balancing = core.is_balancing().wait().map_err(Failure::failed)?;
    let moves = match balancing {
        true => "on: partitions move to balance the load",
        false => "off: partitions move only off drained nodes",
    };
    let bucket = archive.as_ref().map_or(
        "none: no record is archived, and records that were archived earlier are unavailable".into(),
        |url| format!("{url}: tiered logs move their old records to this bucket"),
    );
    let text =
        format!("rereplicate-after {rereplication}\ndisk-high {disks}\nbalancing {moves}\narchive {bucket}");
    args.output.print(&SettingsLine { settings, balancing, archive }, text)?;
    Ok(Exit::Success)
}
