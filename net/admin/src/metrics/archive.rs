//! Exports the report of the node's archive. A cluster without a bucket has none of these series.

use super::{Labels, MetricRow, family};
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType::{Counter, Gauge};
use std::fmt::Result;
use std::sync::Arc;
use tidelog_node::status::{ArchiveReport, ShardReport};

#[rustfmt::skip]
const ARCHIVE_METRICS: [MetricRow<ArchiveReport>; 8] = [
    ("tidelog_archive_archived_bytes", Gauge, "Size of the records in the bucket, before compression, in the partitions that this node leads.", |a| a.archived_bytes as f64),
    ("tidelog_archive_local_bytes", Gauge, "Size of the records on the disks, in the tiered partitions that this node leads.", |a| a.local_bytes as f64),
    ("tidelog_archive_backlog_bytes", Gauge, "Size of the records that exceed their local retention, in the partitions that this node leads.", |a| a.backlog_bytes as f64),
    ("tidelog_archive_uploaded_bytes_total", Counter, "Bytes written to the bucket.", |a| a.uploaded_bytes as f64),
    ("tidelog_archive_downloaded_bytes_total", Counter, "Bytes downloaded from the bucket for readers.", |a| a.downloaded_bytes as f64),
    ("tidelog_archive_read_bytes_total", Counter, "Bytes of archived records returned to readers.", |a| a.read_bytes as f64),
    ("tidelog_archive_requests_total", Counter, "Requests to the bucket.", |a| a.requests as f64),
    ("tidelog_archive_request_failures_total", Counter, "Requests to the bucket that have failed or timed out.", |a| a.failures as f64),
];

pub(super) fn encode(out: &mut DescriptorEncoder<'_>, reports: &[Arc<ShardReport>]) -> Result {
    let Some(archive) = reports.iter().find_map(|report| report.archive.as_ref()) else { return Ok(()) };
    ARCHIVE_METRICS.into_iter().try_for_each(|(name, kind, help, value)| {
        family(out, (name, kind, help), [(Labels::new(), value(archive))])
    })
}
