//! Checks that the names of the metrics follow Prometheus's conventions, and that the alert rules, the dashboard and
//! the documentation name only metrics, labels and alarms that exist.

use super::exposition::{self, Family};
use super::{GroupMetrics, render};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use tidelog_node::config::Config;
use tidelog_node::status::{AlarmKind, GroupReport, ShardReport};
use tidelog_types::filled;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// The labels that Prometheus adds to every series.
const TARGET_LABELS: [&str; 2] = ["job", "instance"];
/// The metrics that have the same name in all of Prometheus's client libraries.
const STANDARD_METRICS: [&str; 4] =
    ["process_cpu_seconds_total", "process_resident_memory_bytes", "process_open_fds", "process_max_fds"];
const BASE_UNITS: [&str; 3] = ["seconds", "bytes", "ratio"];
const OTHER_UNITS: &str = "ns us ms sec nanoseconds microseconds milliseconds minutes hours days \
                           bits kb kib mb mib gb gib kilobytes megabytes gigabytes percent";

fn families() -> Vec<Family> {
    exposition::endpoints().into_iter().flatten().collect()
}

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

fn is_snake_case(name: &str) -> bool {
    name.split('_').all(|word| !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase()))
}

/// Returns the first convention that a metric breaks.
fn broken_convention(name: &str, kind: &str) -> Option<&'static str> {
    let words = Vec::from_iter(name.trim_end_matches("_total").split('_'));
    let (last_word, other_words) = words.split_last().expect("a word");
    let has_any = |forbidden: &str| forbidden.split(' ').any(|word| words.contains(&word));
    let is_timestamp = kind == "gauge" && name.ends_with("_timestamp_seconds");
    let conventions = [
        (is_snake_case(name), "names are in snake case"),
        (name.starts_with("tidelog_") || STANDARD_METRICS.contains(&name), "names have the prefix"),
        (name.ends_with("_total") == (kind == "counter"), "counters, and only they, end with _total"),
        (!has_any("total count sum bucket created"), "the reserved suffixes are not part of a name"),
        (!has_any("counter gauge histogram summary"), "the type is not part of a name"),
        (!has_any(OTHER_UNITS), "units are base units"),
        (!other_words.iter().any(|word| BASE_UNITS.contains(word)), "the unit comes last"),
        (kind != "histogram" || BASE_UNITS.contains(last_word), "histograms have a unit"),
        (!has_any("timestamp") || is_timestamp, "timestamps are gauges in seconds"),
        (*last_word != "info" || kind == "gauge", "only gauges end with _info"),
    ];
    conventions.into_iter().find(|(is_followed, _)| !is_followed).map(|(_, convention)| convention)
}

#[test]
fn names_follow_prometheus_conventions() {
    let mut names = BTreeSet::new();
    for Family { name, kind, labels, .. } in families() {
        assert_eq!(broken_convention(&name, &kind), None, "{name}");
        for label in labels {
            let is_reserved = ["le", "quantile"].contains(&&*label) || TARGET_LABELS.contains(&&*label);
            assert!(is_snake_case(&label) && !is_reserved, "{name} has the label {label}");
        }
        assert!(names.insert(name.clone()), "{name} is exported twice");
    }
}

/// Any Kafka client can choose the name of a group.
#[test]
fn name_of_group_cannot_inject_series() {
    let mut report = ShardReport::default();
    let group = filled!(GroupReport { group: "a\"} 1\ntidelog_live 0\\".into() });
    report.kafka.get_or_insert_default().groups.most_lagging = [group].into();
    let page = render(&Config::single(""), GroupMetrics(vec![report.into()])).body;
    assert!(page.contains(r#"group="a\"} 1\ntidelog_live 0\\"} 0"#), "{page}");
}

#[test]
fn unconventional_names_are_detected() {
    for (name, kind) in [
        ("tidelog_walWrites_total", "counter"),
        ("writes_total", "counter"),
        ("tidelog_writes", "counter"),
        ("tidelog_replicas_total", "gauge"),
        ("tidelog_replica_count", "gauge"),
        ("tidelog_replicas_gauge", "gauge"),
        ("tidelog_uptime_ms", "gauge"),
        ("tidelog_bytes_written_total", "counter"),
        ("tidelog_append_latency", "histogram"),
        ("tidelog_expiry_timestamp", "gauge"),
        ("tidelog_build_info_total", "counter"),
    ] {
        assert!(broken_convention(name, kind).is_some(), "{name}");
    }
}

/// The names that a query can select, each with its labels. A histogram is listed under its own name too, because the
/// documentation uses that.
struct ExportedSeries(BTreeMap<String, BTreeSet<String>>);

impl ExportedSeries {
    fn new() -> ExportedSeries {
        let target_labels = TARGET_LABELS.map(String::from);
        let mut series = BTreeMap::from([("up".to_owned(), BTreeSet::from(target_labels.clone()))]);
        for Family { name, kind, labels, .. } in families() {
            let labels = BTreeSet::from_iter(labels.into_iter().chain(target_labels.clone()));
            if kind == "histogram" {
                series.insert(format!("{name}_sum"), labels.clone());
                series.insert(format!("{name}_count"), labels.clone());
                series.insert(format!("{name}_bucket"), &labels | &["le".to_owned()].into());
            }
            series.insert(name, labels);
        }
        ExportedSeries(series)
    }

    /// Returns the metrics, labels and alarms that `query` names, but that are not exported. The query may be
    /// surrounded by other text, such as a legend or the summary of an alert.
    fn unknown_names<'a>(&self, query: &'a str) -> Vec<&'a str> {
        let mut unknown = Vec::new();
        let mut available_labels = BTreeSet::new();
        for (metric, selector) in selectors(query) {
            let Some(labels) = self.0.get(metric) else {
                unknown.push(metric);
                continue;
            };
            available_labels.extend(labels.iter().map(String::as_str));
            for (label, values) in selector.split(',').filter_map(|matcher| matcher.split_once('=')) {
                let label = label.trim_matches([' ', '!']);
                if !labels.contains(label) {
                    unknown.push(label);
                } else if metric == "tidelog_alarm_active" && label == "kind" {
                    let kinds = values.trim_matches(['~', '"', '\'']).split('|');
                    unknown.extend(kinds.filter(|kind| *kind != "…" && !is_alarm(kind)));
                }
            }
        }
        let groupings = ["by (", "on (", "without (", "ignoring ("];
        let groupings = groupings.into_iter().flat_map(|keyword| between(query, keyword, ")"));
        let templates = between(query, "{{", "}}").map(|label| label.trim().trim_start_matches("$labels."));
        let variables = between(query, "label_values(", ")").filter_map(|list| list.rsplit(' ').next());
        let labels = groupings.flat_map(|list| list.split(',')).chain(templates).chain(variables);
        let labels = labels.map(str::trim).filter(|label| !label.is_empty());
        unknown.extend(labels.filter(|label| !available_labels.contains(label)));
        unknown
    }
}

/// Returns the words in `text` that look like the name of a metric, each with the text in the braces after it.
fn selectors(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let prefixes = ["tidelog_", "up{"].into_iter().chain(STANDARD_METRICS);
    let starts = prefixes.flat_map(|prefix| text.match_indices(prefix));
    starts.filter(|(start, _)| !text[..*start].ends_with(is_name_character)).map(|(start, _)| {
        let after_name = text[start..].trim_start_matches(is_name_character);
        let name = &text[start..text.len() - after_name.len()];
        let selector = after_name.strip_prefix('{').and_then(|rest| rest.split('}').next());
        (name, selector.unwrap_or_default())
    })
}

/// Returns each part of `text` that follows `start`, up to the next `end`.
fn between<'a>(text: &'a str, start: &'a str, end: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(start).skip(1).filter_map(move |rest| rest.split(end).next())
}

fn is_alarm(name: &str) -> bool {
    AlarmKind::NAMES.iter().any(|(_, known)| *known == name)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(ROOT).join(path)).expect(path)
}

/// Returns the path and the text of each Markdown file in `folder` and below it.
fn pages(folder: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(Path::new(ROOT).join(folder)).expect(folder) {
        let entry = entry.unwrap();
        let path = format!("{folder}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            found.extend(pages(&path));
        } else if entry.path().extension().is_some_and(|extension| extension == "md") {
            found.push((path.clone(), read(&path)));
        }
    }
    found
}

/// Returns the text of each alert rule, by the name of the alert.
fn alert_rules() -> BTreeMap<String, String> {
    let file = read("tools/monitoring/alerts.yml");
    let rules = file.split("- alert: ").skip(1).map(|rule| rule.split_once('\n').expect("a name"));
    let rules = BTreeMap::from_iter(rules.map(|(name, rule)| (name.to_owned(), rule.to_owned())));
    assert!(rules.len() > 10, "too few rules were found: {rules:?}");
    rules
}

#[test]
fn unknown_names_in_query_are_detected() {
    let series = ExportedSeries::new();
    for (query, unknown) in [
        ("rate(tidelog_missing_total[5m])", "tidelog_missing_total"),
        ("tidelog_live_bucket", "tidelog_live_bucket"),
        ("tidelog_live{node='1', shard!='0'}", "shard"),
        ("tidelog_alarm_active{kind=~\"disk_full|missing\"}", "missing"),
        ("sum by (node, peer) (tidelog_replicas)", "peer"),
        ("sum by (le) (tidelog_tick_duration_seconds_sum)", "le"),
        ("up{job='a'} {{ $labels.node }}", "node"),
        ("label_values(tidelog_live, zone)", "zone"),
    ] {
        assert_eq!(series.unknown_names(query), [unknown], "{query}");
    }
}

#[test]
fn alert_rules_query_exported_series() {
    let series = ExportedSeries::new();
    for (alert, rule) in alert_rules() {
        assert!(selectors(&rule).next().is_some(), "{alert} queries no metric");
        let unknown = series.unknown_names(&rule);
        assert!(unknown.is_empty(), "{alert} names {unknown:?}");
    }
    for input in between(&read("tools/monitoring/alerts.test.yml"), "{series: '", "'") {
        let unknown = series.unknown_names(input);
        assert!(unknown.is_empty(), "a test of the rules names {unknown:?}");
    }
}

#[test]
fn dashboard_queries_exported_series() {
    let dashboard: serde_json::Value = read("tools/monitoring/dashboard.json").parse().unwrap();
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let variables = dashboard["templating"]["list"].as_array().unwrap().iter();
    let variables = variables.filter(|variable| variable["type"] == "query");
    let mut queries = Vec::from_iter(variables.map(|variable| text(&variable["query"])));
    for panel in dashboard["panels"].as_array().unwrap() {
        let targets = panel["targets"].as_array().unwrap().iter();
        queries.extend(targets.map(|target| text(&target["expr"]) + " " + &text(&target["legendFormat"])));
    }
    assert!(queries.len() > 20, "too few queries were found: {queries:?}");
    let series = ExportedSeries::new();
    for query in queries {
        assert!(selectors(&query).next().is_some(), "`{query}` queries no metric");
        let unknown = series.unknown_names(&query);
        assert!(unknown.is_empty(), "`{query}` names {unknown:?}");
    }
}

#[test]
fn documentation_names_exported_series_and_existing_alarms() {
    let series = ExportedSeries::new();
    let is_label = |name: &str| series.0.values().any(|labels| labels.contains(name));
    // The names of crates, and the pattern `tidelog_*.deb`, have the same prefix as those of metrics.
    let lock_files = read("Cargo.lock") + &read("tools/adapters/Cargo.lock");
    let is_crate = |name: &str| lock_files.contains(&format!("name = \"{}\"", name.replace('_', "-")));
    let is_package = |name: &str| name == "tidelog_" || is_crate(name);
    let mut checked_lines = 0;
    for (path, page) in pages("docs") {
        let mut unknown = Vec::new();
        for line in page.lines().filter(|line| selectors(line).any(|(name, _)| !is_package(name))) {
            unknown.extend(series.unknown_names(line).into_iter().filter(|name| !is_package(name)));
            checked_lines += 1;
        }
        let prose = page.replace('\n', " ").replace("[`", "`");
        unknown.extend(between(&prose, "alarm `", "`").filter(|name| !is_alarm(name)));
        let labels = between(&prose, "label `", "`").chain(between(&prose, "alert's `", "`"));
        unknown.extend(labels.filter(|name| !is_label(name)));
        assert!(unknown.is_empty(), "{path} names {unknown:?}");
    }
    assert!(checked_lines > 80, "too few lines with metrics were found: {checked_lines}");
}

#[test]
fn monitoring_page_lists_every_alarm() {
    let page = read("docs/operations/monitoring.md");
    let section = between(&page, "\n## Alarms\n", "\n## ").next().expect("the section");
    let documented = BTreeSet::from_iter(between(section, "\n| `", "`"));
    assert_eq!(documented, AlarmKind::NAMES.map(|(_, name)| name).into());
}

#[test]
fn each_alert_has_its_own_runbook() {
    let monitoring_page = read("docs/operations/monitoring.md");
    let mut runbooks = BTreeMap::from_iter(pages("docs/operations/runbooks"));
    let rules = alert_rules();
    for (alert, rule) in &rules {
        let path = between(rule, "runbook: ", "\n").next().expect("a runbook");
        let runbook = runbooks.remove(path).unwrap_or_else(|| panic!("{alert} has no runbook of its own"));
        assert!(runbook.contains(&format!("The alert `{alert}`")), "{path} does not name {alert}");
        let row = format!("| [{alert}]({})", path.trim_start_matches("docs/operations/"));
        assert!(monitoring_page.contains(&row), "the table of alerts has no row `{row}`");
    }
    assert!(runbooks.is_empty(), "no alert names {:?}", runbooks.keys());
    assert_eq!(monitoring_page.matches("| [Tidelog").count(), rules.len(), "the table has other alerts");
}
