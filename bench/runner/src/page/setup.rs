//! The parts of the page that describe the test environment: hosts, builds, settings and the raw device.

use super::html::{Cell, Html};
use super::metric::spread_cell;
use super::table::other_cores;
use super::{distinct, group_by};
use crate::host::Host;
use crate::plot::Unit;
use crate::report::{Report, Spread};
use crate::rounds::OTHER_CORES_MAX;

/// Returns one line with the time and the host.
pub(super) fn summary(reports: &[Report]) -> String {
    let start_times_ms = reports.iter().flat_map(|report| &report.rounds).map(|round| round.started_ms);
    let mut parts = Vec::from_iter(start_times_ms.filter(|ms| *ms > 0).min().map(format_date));
    if let Some(host) = hosts(reports).first() {
        parts.extend([format!("{} × {}", host.cores, host.cpu), format!("Linux {}", host.kernel)]);
    }
    let disks = hosts(reports).into_iter().filter_map(|host| {
        Some(format!(
            "{} on {}",
            host.filesystem.as_ref()?,
            host.device_model.as_ref().or(host.device.as_ref())?
        ))
    });
    parts.extend(distinct(disks));
    parts.join(" · ")
}

/// Returns the reasons to distrust the results.
pub(super) fn caveats(reports: &[Report]) -> Vec<String> {
    let mut caveats = Vec::new();
    if reports.iter().any(|report| report.build.optimised == Some(false)) {
        caveats.push(
            "A build is not optimised, so its results are not representative. Build with --release."
                .to_owned(),
        );
    }
    if distinct(hosts(reports).iter().map(|host| (&host.cpu, host.cores, &host.kernel))).len() > 1 {
        caveats.push("The runs come from different hosts.".to_owned());
    }
    let noisy_runs = reports.iter().filter(|report| other_cores(report) > OTHER_CORES_MAX).count();
    if noisy_runs > 0 {
        caveats.push(format!(
            "Other processes kept more than {OTHER_CORES_MAX} cores busy during {noisy_runs} of {} runs. Measure those \
             again on a quiet host.",
            reports.len()
        ));
    }
    caveats
}

/// Writes the closing sections of the page.
pub(super) fn write(html: &mut Html, reports: &[Report]) {
    write_device(html, reports);
    html.element("h2", "", "Host, build and settings");
    write_hosts(html, reports);
    write_builds(html, reports);
    if reports.iter().any(|report| report.rounds.len() > 1) {
        let text = "A number in a table is the median of the rounds, and its small print is the lowest and the \
                    highest round. Each group of bars has its own scale, which starts at 0. A whisker that ends in an \
                    arrow extends beyond the scale. Percentile curves cover all rounds. Timelines leave out the \
                    pauses between rounds. The dashed line is the median latency of a durable 4 KiB write to the same \
                    device, without a storage engine.";
        html.element("h2", "", "How to read this page");
        html.element("p", "dim", text);
    }
}

fn hosts(reports: &[Report]) -> Vec<&Host> {
    distinct(reports.iter().map(|report| &report.host).filter(|host| host.cores > 0))
}

fn write_device(html: &mut Html, reports: &[Report]) {
    let devices = || reports.iter().filter_map(|report| report.device.as_ref());
    let appends = || devices().flat_map(|device| &device.sync_append);
    if appends().next().is_none() {
        return;
    }
    html.element("h2", "", "The raw device");
    let text = "Durable writes without a storage engine, one at a time, measured between the rounds. The small print \
                is the range over the runs.";
    html.element("p", "dim", text);
    let sizes = distinct(appends().map(|append| append.bytes));
    let titles = |size: &usize| {
        ["writes/s", "p50"].map(|title| format!("{}\n{title}", Unit::Bytes.format(*size as f64)))
    };
    let mut rows =
        vec![[String::new()].into_iter().chain(sizes.iter().flat_map(titles)).map(Cell::new).collect()];
    for (variant, appends) in group_by(appends(), |append| format!("{}, {}", append.back_end, append.sync)) {
        let cells = sizes.iter().flat_map(|size| {
            let appends = || appends.iter().filter(|append| append.bytes == *size);
            let (rates, medians): (Vec<f64>, Vec<f64>) =
                appends().map(|append| (append.per_s, append.p50_us)).unzip();
            [spread_cell(Unit::Count, Spread::of(&rates)), spread_cell(Unit::Micros, Spread::of(&medians))]
        });
        rows.push([Cell::new(variant)].into_iter().chain(cells).collect());
    }
    html.table("numbers", rows);
    for (depth, reads) in group_by(devices().flat_map(|device| &device.read), |read| read.depth) {
        let rate = spread_cell(
            Unit::BytesPerSecond,
            Spread::of(&Vec::from_iter(reads.iter().map(|r| r.bytes_per_s))),
        );
        html.element("p", "dim", &format!("Direct sequential reads, {depth} in flight: {}.", rate.text));
    }
    for note in distinct(devices().flat_map(|device| &device.notes)) {
        html.element("p", "dim", &format!("Note: {note}"));
    }
}

fn write_hosts(html: &mut Html, reports: &[Report]) {
    let hosts = hosts(reports);
    // A run over the network knows its host but not the disk, so omit that entry if another run describes the same host
    // in full.
    let is_redundant = |host: &Host| {
        host.filesystem.is_none()
            && hosts.iter().any(|other| other.filesystem.is_some() && other.cpu == host.cpu)
    };
    let mut rows =
        vec![["CPU", "memory", "kernel", "device", "write cache", "file system"].map(Cell::new).to_vec()];
    for host in hosts.iter().filter(|host| !is_redundant(host)) {
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        rows.push(vec![
            Cell { detail: text(&host.cpu_governor), ..Cell::new(format!("{} × {}", host.cores, host.cpu)) },
            Cell::new(Unit::Bytes.format(host.memory_bytes as f64)),
            Cell::new(&host.kernel),
            Cell { detail: text(&host.device_model), ..Cell::new(text(&host.device)) },
            Cell::new(text(&host.write_cache)),
            Cell {
                detail: text(&host.mount_options).replace(',', ", "),
                ..Cell::new(text(&host.filesystem))
            },
        ]);
    }
    html.table("hosts", rows);
}

fn write_builds(html: &mut Html, reports: &[Report]) {
    let mut rows = vec![["subject", "workloads", "build", "profile", "settings"].map(Cell::new).to_vec()];
    for ((name, build, profile, settings), runs) in
        group_by(reports, |r| (&r.name, &r.build, &r.profile, &r.settings))
    {
        let settings: Vec<String> = settings.iter().map(|(key, value)| format!("{key} = {value}")).collect();
        let is_debug_build = build.optimised == Some(false);
        rows.push(vec![
            Cell::new(name),
            Cell::new(distinct(runs.iter().map(|run| run.workload.name())).join(", ")),
            Cell {
                text: format!("{}{}", build.version, if is_debug_build { ", not optimised" } else { "" }),
                detail: build.id.clone(),
                highlighted: is_debug_build,
            },
            Cell::new(profile),
            Cell::new(settings.join("\n")),
        ]);
    }
    html.table("builds", rows);
}

/// Formats milliseconds since the Unix epoch as a UTC date and time, using Howard Hinnant's `civil_from_days`
/// algorithm.
pub(super) fn format_date(millis: u64) -> String {
    // The algorithm counts days from 0000-03-01, which is 719,468 days before the Unix epoch, so that the leap day ends
    // a year. An era is the 400-year cycle of the Gregorian calendar, which has 146,097 days.
    let days = millis / 86_400_000 + 719_468;
    let minutes = millis / 60_000 % 1440;
    let era = days / 146_097;
    let day_of_era = days % 146_097;
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let months_since_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;
    let month = (months_since_march + 2) % 12 + 1;
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    format!("{year}-{month:02}-{day:02} {:02}:{:02} UTC", minutes / 60, minutes % 60)
}
