//! The table rows of `tidelog top`, and their non-interactive output as text lines.

use super::sample::{Load, Sample};
use crate::output::{Printer, human_size};

/// The titles and widths of the columns of the node table.
pub(super) const NODE_COLUMNS: [(&str, u16); 11] = [
    ("node", 5),
    ("leads", 5),
    ("appends/s", 9),
    ("p50", 6),
    ("p99", 6),
    ("disk/s", 6),
    ("sync p99", 8),
    ("busy", 4),
    ("lag", 5),
    ("WAL", 8),
    ("free", 8),
];
/// The titles and widths of the columns of the log table.
pub(super) const LOG_COLUMNS: [(&str, u16); 4] =
    [("log", 44), ("partitions", 11), ("records/s", 11), ("size", 11)];

/// The display options that the user has chosen.
#[derive(Clone, Copy)]
pub(super) struct View {
    pub(super) show_shards: bool,
}

impl View {
    pub(super) fn print(self, sample: &Sample, out: &mut Printer) -> std::io::Result<()> {
        out.line(format!("{} is {}", sample.cluster, sample.health.summary()))?;
        out.table(&NODE_COLUMNS.map(|(title, _)| title), self.node_rows(sample))?;
        out.table(&LOG_COLUMNS.map(|(title, _)| title), log_rows(sample))
    }

    pub(super) fn node_rows(self, sample: &Sample) -> Vec<Vec<String>> {
        let mut rows = Vec::new();
        for node in &sample.nodes {
            let mut row = load_cells(node.node.to_string(), &node.load);
            row.push(node.free_bytes.map_or("-".into(), human_size));
            rows.push(if node.reachable { row } else { vec![node.node.to_string(), "down".into()] });
            rows.extend(
                node.shards
                    .iter()
                    .filter(|_| self.show_shards)
                    .map(|(shard, load)| load_cells(format!(" /{shard}"), load)),
            );
        }
        rows
    }
}

fn load_cells(name: String, load: &Load) -> Vec<String> {
    vec![
        name,
        format_compact(load.leaderships as f64),
        format_compact(load.appends_per_s),
        format_micros(load.append_p50_us),
        format_micros(load.append_p99_us),
        format_compact(load.written_bytes_per_s) + "B",
        format_micros(load.write_p99_us),
        format!("{:.0}%", load.busy_percent),
        format_compact(load.lag_entries as f64),
        human_size(load.wal_bytes),
    ]
}

pub(super) fn log_rows(sample: &Sample) -> impl Iterator<Item = Vec<String>> {
    sample.logs.iter().map(|row| {
        vec![
            row.log.clone(),
            row.partitions.to_string(),
            format_compact(row.records_per_s),
            human_size(row.bytes),
        ]
    })
}

/// Formats a number in at most five characters: `950`, `12.3k`, `456M`.
fn format_compact(number: f64) -> String {
    match [(1e9, 'G'), (1e6, 'M'), (1e3, 'k')].into_iter().find(|(size, _)| number >= *size) {
        Some((size, prefix)) => format!("{:.*}{prefix}", usize::from(number / size < 99.9), number / size),
        None => format!("{number:.0}"),
    }
}

fn format_micros(us: Option<u64>) -> String {
    match us {
        None => "-".into(),
        // The histogram's last bucket has no upper bound.
        Some(u64::MAX) => ">8s".into(),
        Some(us @ ..1000) => format!("{us}µs"),
        Some(us) => format!("{:.*}ms", usize::from(us < 10_000), us as f64 / 1e3),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::sample::Sampler;
    use super::*;
    use crate::health::tests::cluster;
    use std::time::Duration;
    use tidelog::status::RequestReport;
    use tidelog_types::filled;

    /// Returns a sample that covers two seconds in which node 1 served 24,600 appends of 700 µs each, and the log
    /// `orders` grew by 600 records. Both statuses also contain 50,000 earlier, slow appends, which must not count.
    pub(in super::super) fn busy_sample() -> Sample {
        let mut sampler = Sampler::default();
        let start = crate::clock::now();
        let mut reports = [cluster(), cluster()];
        let mut earlier_requests = filled!(RequestReport { via: "kafka".into() });
        earlier_requests.append_us.add(900_000, 50_000);
        for reports in &mut reports {
            reports[0].status.reports[0].traffic.requests = vec![earlier_requests.clone()];
        }
        let [first_reports, mut second_reports] = reports;
        let node = &mut second_reports[0].status;
        node.reports[0].uptime_ms = 2000;
        node.partitions[0].end.0 = 600;
        node.disk_free_bytes = Some(1023 << 29); // 511.5 GiB
        node.reports[0].traffic.requests[0].append_us.add(700, 24_600);
        sampler.next(start, first_reports);
        sampler.next(start.after(Duration::from_secs(2)), second_reports)
    }

    #[test]
    fn rates_and_latencies_cover_interval_between_samples() {
        let sample = busy_sample();
        assert_eq!(
            View { show_shards: true }.node_rows(&sample)[0].join(" "),
            "1 0 12.3k 768µs 768µs 0B - 0% 0 0B 511.5GiB"
        );
        assert!(log_rows(&sample).any(|row| row.join(" ") == "orders 1 300 0B"));
    }
}
