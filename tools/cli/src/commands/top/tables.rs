//! The table rows of `tidelog top`, and their non-interactive output as text lines.

use super::sample::{Load, Sample};
use crate::health::format_age;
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
const LOG_COLUMNS: [(&str, u16); 4] = [("log", 44), ("partitions", 11), ("records/s", 11), ("size", 11)];
const REQUEST_COLUMNS: [(&str, u16); 6] =
    [("clients", 20), ("appends/s", 11), ("reads/s", 11), ("errors/s", 11), ("p50", 11), ("p99", 11)];
const GROUP_COLUMNS: [(&str, u16); 5] =
    [("Kafka group", 32), ("state", 19), ("lag", 6), ("stalled", 8), ("rebalances", 11)];
const API_COLUMNS: [(&str, u16); 6] =
    [("Kafka API", 18), ("requests/s", 10), ("p50", 6), ("p99", 6), ("errors/s", 8), ("top error", 27)];
const BROKER_COLUMNS: [(&str, u16); 6] = [
    ("Kafka broker", 20),
    ("connections", 11),
    ("in/s", 11),
    ("out/s", 11),
    ("memory", 11),
    ("to compact", 11),
];

/// A table below that of the nodes.
pub(super) struct Section {
    /// The title and the width of each column.
    pub(super) columns: &'static [(&'static str, u16)],
    pub(super) rows: Vec<Vec<String>>,
}

/// The display options that the user has chosen.
#[derive(Clone, Copy)]
pub(super) struct View {
    pub(super) show_shards: bool,
}

impl View {
    pub(super) fn print(self, sample: &Sample, out: &mut Printer) -> std::io::Result<()> {
        out.line(format!("{} is {}", sample.cluster, sample.health.summary()))?;
        out.table(&NODE_COLUMNS.map(|(title, _)| title), self.node_rows(sample))?;
        sections(sample).into_iter().try_for_each(|Section { columns, rows }| {
            out.table(&Vec::from_iter(columns.iter().map(|(title, _)| *title)), rows)
        })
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

/// Returns the tables below that of the nodes, except those without rows.
pub(super) fn sections(sample: &Sample) -> Vec<Section> {
    let sections = [
        Section { columns: &LOG_COLUMNS, rows: log_rows(sample).collect() },
        Section { columns: &REQUEST_COLUMNS, rows: request_rows(sample).collect() },
        Section { columns: &GROUP_COLUMNS, rows: group_rows(sample).collect() },
        Section { columns: &API_COLUMNS, rows: api_rows(sample).collect() },
        Section { columns: &BROKER_COLUMNS, rows: broker_rows(sample).collect() },
    ];
    sections.into_iter().filter(|section| !section.rows.is_empty()).collect()
}

fn log_rows(sample: &Sample) -> impl Iterator<Item = Vec<String>> {
    sample.logs.iter().map(|row| {
        vec![
            row.log.clone(),
            row.partitions.to_string(),
            format_compact(row.records_per_s),
            human_size(row.bytes),
        ]
    })
}

fn request_rows(sample: &Sample) -> impl Iterator<Item = Vec<String>> {
    sample.clients.requests.iter().map(|(via, row)| {
        vec![
            via.clone(),
            format_rate(row.appends_per_s),
            format_rate(row.reads_per_s),
            format_rate(row.errors_per_s),
            format_micros(row.latencies.p50_us),
            format_micros(row.latencies.p99_us),
        ]
    })
}

fn group_rows(sample: &Sample) -> impl Iterator<Item = Vec<String>> {
    sample.clients.kafka_groups.iter().map(|row| {
        vec![
            // A client chooses the name, so it may contain control characters.
            row.group.escape_debug().to_string(),
            row.state.clone(),
            format_compact(row.lag_records as f64),
            if row.stalled_ms == 0 { "-".into() } else { format_age(row.stalled_ms) },
            row.rebalances.to_string(),
        ]
    })
}

fn api_rows(sample: &Sample) -> impl Iterator<Item = Vec<String>> {
    sample.clients.kafka_apis.iter().map(|(api, row)| {
        let top_error = row.errors_per_s.iter().max_by(|(_, a), (_, b)| a.total_cmp(b));
        vec![
            api.clone(),
            format_rate(row.requests_per_s),
            format_micros(row.latencies.p50_us),
            format_micros(row.latencies.p99_us),
            format_rate(row.errors_per_s.values().sum()),
            top_error.map_or("-".into(), |(code, _)| code.clone()),
        ]
    })
}

fn broker_rows(sample: &Sample) -> impl Iterator<Item = Vec<String>> {
    sample.clients.kafka_brokers.iter().map(|row| {
        vec![
            row.node.to_string(),
            row.connections.to_string(),
            format_compact(row.received_bytes_per_s) + "B",
            format_compact(row.sent_bytes_per_s) + "B",
            human_size(row.memory_bytes),
            human_size(row.dirty_bytes),
        ]
    })
}

/// Formats a rate so that it is shown as 0 only if nothing has happened.
fn format_rate(per_second: f64) -> String {
    format_compact(if per_second > 0.0 { per_second.max(1.0) } else { 0.0 })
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
    use tidelog::status::{ApiReport, GroupReport, KafkaReport, RequestReport};
    use tidelog_types::filled;

    /// Returns a sample that covers two seconds in which node 1 served 24,600 appends of 700 µs each, and the log
    /// `orders` grew by 600 records. Both statuses also contain 50,000 earlier, slow appends, which must not count.
    pub(in super::super) fn busy_sample() -> Sample {
        let mut sampler = Sampler::default();
        let start = crate::clock::now();
        let mut reports = [cluster(), cluster()];
        let mut earlier_requests = filled!(RequestReport { via: "kafka".into() });
        earlier_requests.append_us.add(900_000, 50_000);
        earlier_requests.requests.insert("append".into(), 50_000);
        for reports in &mut reports {
            reports[0].status.reports[0].kafka = Some(KafkaReport::default());
            reports[0].status.reports[0].traffic.requests = vec![earlier_requests.clone()];
        }
        let [first_reports, mut second_reports] = reports;
        let node = &mut second_reports[0].status;
        node.reports[0].uptime_ms = 2000;
        node.partitions[0].end.0 = 600;
        node.disk_free_bytes = Some(1023 << 29); // 511.5 GiB
        node.reports[0].traffic.requests[0].append_us.add(700, 24_600);
        node.reports[0].traffic.requests[0].errors.insert("invalid".into(), 1);
        let mut produces = filled!(ApiReport { errors: [("MESSAGE_TOO_LARGE".into(), 1)].into() });
        produces.duration_us.add(900, 400);
        let gateway = node.reports[0].kafka.insert(filled!(KafkaReport {
            uptime_ms: 2000,
            apis: [("Produce".into(), produces), ("Fetch".into(), ApiReport::default())].into(),
            connections: 3,
            received_bytes: 5000,
        }));
        let group = filled!(GroupReport {
            group: "bill\ning".into(),
            state: "Stable".into(),
            lag_records: 1500,
            stalled_ms: 9000
        });
        gateway.groups.most_lagging = [group].into();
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

    #[test]
    fn kafka_load_is_shown_with_errors_and_lag() {
        let rows = sections(&busy_sample()).into_iter().skip(1).flat_map(|section| section.rows);
        assert_eq!(
            Vec::from_iter(rows.map(|row| row.join(" "))),
            [
                "kafka 12.3k 0 1 768µs 768µs",
                "bill\\ning Stable 1.5k 9 s 0",
                "Produce 200 1.0ms 1.0ms 1 MESSAGE_TOO_LARGE",
                "1 3 2.5kB 0B 0B 0B"
            ]
        );
    }
}
