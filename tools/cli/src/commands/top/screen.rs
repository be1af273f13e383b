//! The tables of `top`, on a terminal of at least 80 × 24 or as plain lines.

use super::sample::{Load, Sample};
use crate::output::{Printer, about};
use ratatui::Frame;
use ratatui::layout::{
    Constraint::{Fill, Length},
    Layout,
};
use ratatui::style::Stylize;
use ratatui::text::{Line, Text};
use ratatui::widgets::{Row, Table};

/// The titles of the columns, and their widths.
const NODES: [(&str, u16); 11] = [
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
const LOGS: [(&str, u16); 4] = [("log", 44), ("partitions", 11), ("records/s", 11), ("size", 11)];
const FINDINGS_SHOWN: usize = 3;
/// The rows that the logs keep beside many nodes or shards.
const LOG_ROWS_MIN: u16 = 5;

/// The choices of the person who watches.
#[derive(Clone, Copy)]
pub(super) struct View {
    pub(super) shards: bool,
    pub(super) first_row: usize,
}

impl View {
    pub(super) fn print(self, sample: &Sample, out: &mut Printer) -> std::io::Result<()> {
        out.line(format!("{} is {}", sample.cluster, sample.health.summary()))?;
        out.table(&NODES.map(|(title, _)| title), self.nodes(sample))?;
        out.table(&LOGS.map(|(title, _)| title), logs(sample))
    }

    pub(super) fn draw(&mut self, sample: &Sample, frame: &mut Frame<'_>) {
        let summary = Line::from(sample.health.summary());
        let mut head = vec![
            Line::from(sample.cluster.to_string()).bold(),
            if sample.health.healthy { summary.green() } else { summary.red() },
        ];
        head.extend(
            sample
                .health
                .findings
                .iter()
                .take(FINDINGS_SHOWN)
                .map(|finding| Line::from(finding.to_string()).yellow()),
        );
        let (nodes, head_rows) = (self.nodes(sample), head.len() as u16);
        // Three empty lines, two lines of titles and the keys.
        let room = frame.area().height.saturating_sub(head_rows + 6 + LOG_ROWS_MIN).max(1);
        let shown = nodes.len().min(room.into());
        self.first_row = self.first_row.min(nodes.len() - shown);
        let keys = format!(
            "q ends   s shards   ↑↓ rows {} to {} of {}",
            self.first_row + 1,
            self.first_row + shown,
            nodes.len()
        );
        let layout = Layout::vertical([Length(head_rows), Length(shown as u16 + 1), Fill(1), Length(1)]);
        let [top, middle, bottom, foot] = layout.spacing(1).areas(frame.area());
        frame.render_widget(Text::from(head), top);
        frame.render_widget(table(&NODES, nodes.into_iter().skip(self.first_row)), middle);
        frame.render_widget(table(&LOGS, logs(sample)), bottom);
        frame.render_widget(keys.dim(), foot);
    }

    fn nodes(self, sample: &Sample) -> Vec<Vec<String>> {
        let mut rows = Vec::new();
        for node in &sample.nodes {
            let mut row = cells(node.node.to_string(), &node.load);
            row.push(node.free_bytes.map_or("-".into(), about));
            rows.push(if node.reachable { row } else { vec![node.node.to_string(), "down".into()] });
            rows.extend(
                node.shards
                    .iter()
                    .filter(|_| self.shards)
                    .map(|(shard, load)| cells(format!(" /{shard}"), load)),
            );
        }
        rows
    }
}

fn cells(name: String, load: &Load) -> Vec<String> {
    vec![
        name,
        short(load.leads as f64),
        short(load.appends_per_s),
        time(load.append_p50_us),
        time(load.append_p99_us),
        short(load.written_bytes_per_s) + "B",
        time(load.write_p99_us),
        format!("{:.0}%", load.busy_percent),
        short(load.lag_entries as f64),
        about(load.wal_bytes),
    ]
}

fn logs(sample: &Sample) -> impl Iterator<Item = Vec<String>> {
    sample
        .logs
        .iter()
        .map(|it| vec![it.log.clone(), it.partitions.to_string(), short(it.records_per_s), about(it.bytes)])
}

fn table(columns: &[(&str, u16)], rows: impl Iterator<Item = Vec<String>>) -> Table<'static> {
    let cell = |(at, text): (usize, String)| {
        if at == 0 { Line::from(text) } else { Line::from(text).right_aligned() }
    };
    let row = |cells: Vec<String>| Row::new(cells.into_iter().enumerate().map(cell));
    let titles = row(columns.iter().map(|(title, _)| title.to_string()).collect());
    Table::new(rows.map(row), columns.iter().map(|(_, width)| *width)).header(titles.reversed())
}

/// A number in at most five characters: `950`, `12.3k`, `456M`.
fn short(number: f64) -> String {
    match [(1e9, 'G'), (1e6, 'M'), (1e3, 'k')].into_iter().find(|(size, _)| number >= *size) {
        Some((size, prefix)) => format!("{:.*}{prefix}", usize::from(number / size < 99.9), number / size),
        None => format!("{number:.0}"),
    }
}

fn time(us: Option<u64>) -> String {
    match us {
        None => "-".into(),
        Some(u64::MAX) => ">8s".into(),
        Some(us @ ..1000) => format!("{us}µs"),
        Some(us) => format!("{:.*}ms", usize::from(us < 10_000), us as f64 / 1e3),
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample::Sampler;
    use super::*;
    use crate::health::tests::cluster;
    use ratatui::{Terminal, backend::TestBackend};
    use std::time::Duration;

    #[test]
    fn rates_and_latencies_are_those_between_two_samples_and_fit_80_columns() {
        let (mut sampler, start, mut lines) =
            (Sampler::default(), tidelog_runner::clock::now(), [cluster(), cluster()]);
        lines.iter_mut().for_each(|lines| lines[0].status.reports[0].traffic.append_us.add(900_000, 50_000));
        let [first, mut second] = lines;
        let node = &mut second[0].status;
        (node.reports[0].uptime_ms, node.partitions[0].end.0, node.disk_free_bytes) =
            (2000, 600, Some(1023 << 29));
        node.reports[0].traffic.append_us.add(700, 24_600);
        sampler.next(start, first);
        let sample = sampler.next(start.after(Duration::from_secs(2)), second);
        let screen = |width, height| {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            terminal.draw(|frame| View { shards: true, first_row: 99 }.draw(&sample, frame)).unwrap();
            Vec::from_iter(terminal.backend().to_string().split_whitespace()).join(" ")
        };
        for part in ["1 0 12.3k 768µs 768µs 0B - 0% 0 0B 511.5GiB", "orders 1 300 0B", "rows 1 to 8 of 8"] {
            assert!(screen(80, 24).contains(part), "{part} in {}", screen(80, 24));
        }
        assert!(screen(60, 12).contains("rows 8 to 8 of 8"));
    }
}
