//! Tests of the key table, the profiles, diagnostics and their positions, and round trips through TOML.

use super::key::ValueKind;
use super::*;
use proptest::prelude::*;
use std::time::Duration;

/// A configuration with three initial members, followed by `extra_toml`.
fn config_text(extra_toml: &str) -> String {
    format!(
        "[node]\nid = 1\ndata_dir = \"data/n1\"\n[cluster]\nname = \"demo\"\nnodes = [\n  \
         {{ id = 1, address = \"127.0.0.1:7101\" }},\n  {{ id = 2, address = \"127.0.0.1:7102\" }},\n  \
         {{ id = 3, address = \"127.0.0.1:7103\" }},\n]\npartitions = 8\n{extra_toml}"
    )
}

/// The number of lines that [`config_text`] generates before `extra_toml`.
const BASE_LINES: usize = 11;

fn diagnostics(text: &str) -> Vec<Diagnostic> {
    Config::parse(text, "node.toml").expect_err("should be rejected").diagnostics().to_vec()
}

/// Sets `key = value` in the base text and returns the single resulting diagnostic.
fn single_diagnostic(key: &Key, value: &str) -> Diagnostic {
    let base_text = config_text("");
    let assignment_prefix = format!("{} = ", key.short_name());
    // An optional key is added to its section. A required key is already set, so its value is replaced.
    let modified_text =
        if matches!(key.scope, Scope::Node | Scope::Bootstrap) && key.name != "cluster.partitions" {
            if key.section() == "cluster" {
                format!("{base_text}{assignment_prefix}{value}\n")
            } else if key.section() == "node" {
                base_text.replacen("[node]\n", &format!("[node]\n{assignment_prefix}{value}\n"), 1)
            } else {
                format!("{base_text}[{}]\n{assignment_prefix}{value}\n", key.section())
            }
        } else {
            let start = base_text.find(&assignment_prefix).expect("the base text sets every required key");
            let end = if key.short_name() == "nodes" {
                base_text.find("\n]").map(|at| at + 2)
            } else {
                base_text[start..].find('\n').map(|at| start + at)
            };
            format!("{}{assignment_prefix}{value}{}", &base_text[..start], &base_text[end.unwrap()..])
        };
    let errors = diagnostics(&modified_text);
    let line_number =
        modified_text.lines().position(|l| l.starts_with(&format!("{assignment_prefix}{value}"))).unwrap()
            + 1;
    let key_errors: Vec<&Diagnostic> =
        errors.iter().filter(|diagnostic| diagnostic.key == key.name).collect();
    assert_eq!(key_errors.len(), 1, "{} = {value}: {errors:?}", key.name);
    assert_eq!(errors.len(), 1, "no other key should have an error: {errors:?}");
    let at = key_errors[0].at.expect("the diagnostic has a position");
    assert_eq!((at.line, at.column), (line_number, assignment_prefix.len() + 1), "{} = {value}", key.name);
    assert!(value.starts_with(key_errors[0].value.trim_end_matches(" ...")), "{}", key_errors[0].value);
    assert!(!key_errors[0].value.is_empty());
    key_errors[0].clone()
}

#[test]
fn every_key_rejects_wrong_type() {
    for key in keys() {
        for invalid in ["1.5", "{ a = 1 }", "1979-05-27"] {
            single_diagnostic(key, invalid);
        }
        if !matches!(key.kind, ValueKind::Flag(_)) {
            single_diagnostic(key, "true");
        }
        if !matches!(key.kind, ValueKind::InitialMembers(_) | ValueKind::Listeners(_)) {
            single_diagnostic(key, "[]");
        }
        match key.kind {
            ValueKind::Count { .. } | ValueKind::NodeId(_) | ValueKind::Shards(_) => {
                drop(single_diagnostic(key, "\"many\""))
            }
            ValueKind::Size { .. } | ValueKind::Time { .. } => {
                assert!(single_diagnostic(key, "5").problem.contains("unit"));
                assert!(single_diagnostic(key, "\"5\"").problem.contains("unit"));
                assert!(single_diagnostic(key, "\"5 parsecs\"").problem.contains("unit"));
            }
            _ => drop(single_diagnostic(key, "5")),
        }
    }
}

#[test]
fn every_key_rejects_out_of_bounds_value_and_reports_bounds() {
    let size = |bytes: u64| format!("\"{}\"", unit::format_size(bytes));
    let time = |d: Duration| format!("\"{}\"", unit::format_duration(d));
    let millisecond = Duration::from_millis(1);
    for key in keys() {
        let invalid_values = match &key.kind {
            ValueKind::Count { min, max, .. } => {
                vec![
                    (i128::from(*min) - 1).to_string(),
                    (max + 1).to_string(),
                    "-1".into(),
                    u128::MAX.to_string(),
                ]
            }
            ValueKind::Size { min, max, step, .. } => {
                let mut invalid_values = vec![size(max + step)];
                invalid_values.extend(min.checked_sub(*step).map(size));
                if *step > 1 {
                    assert!(single_diagnostic(key, &size(min + 1)).problem.contains("multiple"));
                }
                invalid_values
            }
            ValueKind::Time { min, max, .. } => {
                let below_min = min.checked_sub(millisecond).map(time);
                below_min.into_iter().chain([time(*max + millisecond)]).collect()
            }
            ValueKind::NodeId(_) => vec!["0".into(), "-1".into()],
            ValueKind::Shards(_) => vec!["0".into(), "65".into(), "-1".into()],
            ValueKind::Cpus(_) => vec!["\"1024\"".into(), "\"0,0\"".into()],
            ValueKind::Name(_) => vec!["\"\"".into(), format!("\"{}\"", "n".repeat(65)), "\"a b\"".into()],
            ValueKind::Zone(_) => vec!["\"\"".into(), format!("\"{}\"", "z".repeat(65))],
            ValueKind::Pattern(_) | ValueKind::Address(..) => {
                assert!(single_diagnostic(key, "\"db\"").problem.contains("host:port"));
                vec![]
            }
            ValueKind::Clients(_) => {
                assert!(single_diagnostic(key, "\"a,b c\"").problem.contains("characters from A-Z"));
                vec![]
            }
            ValueKind::Path(_) | ValueKind::File(_) => {
                assert!(single_diagnostic(key, "\"\"").problem.contains("not empty"));
                vec![]
            }
            ValueKind::BackEnd(_)
            | ValueKind::Sync(_)
            | ValueKind::Switch(_)
            | ValueKind::KafkaProtocol(_)
            | ValueKind::Security(_) => {
                vec!["\"magic\"".into()]
            }
            ValueKind::Flag(_) => vec!["\"yes\"".into()],
            ValueKind::Listeners(_) => {
                let too_many = format!("[{}]", "{}, ".repeat(9));
                assert!(single_diagnostic(key, &too_many).problem.contains("at most 8"));
                vec![]
            }
            ValueKind::InitialMembers(_) => {
                single_diagnostic(key, "[]");
                vec![]
            }
        };
        for value in invalid_values {
            if value.len() > 30 && !value.starts_with('"') {
                // A value beyond TOML's integers still gives one diagnostic with its position.
                single_diagnostic(key, &value);
            } else {
                let diagnostic = single_diagnostic(key, &value);
                assert!(diagnostic.problem.contains(&key.bounds()), "{}: {}", key.name, diagnostic.problem);
            }
        }
    }
}

#[test]
fn missing_required_keys_are_reported() {
    let errors = diagnostics("");
    let required_keys: Vec<&str> = keys().iter().filter(|k| k.is_required()).map(|k| k.name).collect();
    let mut reported_keys: Vec<&str> = errors.iter().map(|diagnostic| diagnostic.key.as_str()).collect();
    reported_keys.sort_by_key(|name| keys().iter().position(|k| k.name == *name));
    assert_eq!(reported_keys, required_keys);
    let errors = diagnostics(&config_text("").replace("id = 1\ndata_dir", "data_dir"));
    assert_eq!(errors.len(), 1);
    assert_eq!(
        (errors[0].key.as_str(), errors[0].at),
        ("node.id", Some(TextPosition { line: 1, column: 2 }))
    );
}

#[test]
fn unknown_names_are_rejected_with_suggestion() {
    for (extra_toml, line, column, expected) in [
        ("[wal]\nsegmentsize = \"16MiB\"\n", 2, 1, "did you mean \"segment_size\"?"),
        ("[wal]\nheartbeat = \"50ms\"\n", 2, 1, "it belongs in [replication]"),
        ("[wal]\nfsync = \"off\"\n", 2, 1, "did you mean \"sync\"?"),
        ("[wal]\nwhatever = 1\n", 2, 1, "valid keys: segment_size, sync"),
        // Nothing implements this section, so accepting it would mislead.
        ("[trust]\nmode = \"tls\"\n", 1, 2, "valid sections: admin, cluster, io"),
        ("[wall]\n", 1, 2, "did you mean [wal]?"),
        ("[whatever]\n", 1, 2, "valid sections: admin, cluster, io"),
    ] {
        let errors = diagnostics(&config_text(extra_toml));
        assert_eq!(errors.len(), 1, "{extra_toml}: {errors:?}");
        assert_eq!(errors[0].at, Some(TextPosition { line: BASE_LINES + line, column }), "{extra_toml}");
        assert!(
            errors[0].problem.contains("unknown") && errors[0].problem.contains(expected),
            "{}",
            errors[0]
        );
    }
    let errors = diagnostics(&format!("heartbeat = \"50ms\"\n{}", config_text("")));
    assert!(errors[0].problem.contains("belongs in [replication]"), "{}", errors[0]);
}

#[test]
fn all_errors_are_reported_at_once_in_document_order() {
    let errors = diagnostics(&config_text(
        "replication = 12\n[wal]\nsegment_size = \"1MiB\"\nsync = \"never\"\n[replication]\nheartbeat = 50\nelection = 1\n",
    ));
    let positions: Vec<(usize, &str)> = errors
        .iter()
        .map(|diagnostic| (diagnostic.at.unwrap().line - BASE_LINES, diagnostic.key.as_str()))
        .collect();
    assert_eq!(
        positions,
        [
            (1, "cluster.replication"),
            (3, "wal.segment_size"),
            (4, "wal.sync"),
            (6, "replication.heartbeat"),
            (7, "")
        ]
    );
    let message =
        Config::parse(&config_text("[wal]\nsegment_size = \"1MiB\"\n"), "node.toml").unwrap_err().to_string();
    assert_eq!(
        message,
        "1 error in the configuration\n  node.toml:13:16: wal.segment_size = \"1MiB\": must be within 16MiB to 4GiB, a multiple of 1MiB"
    );
}

#[test]
fn invalid_toml_is_rejected_with_its_position() {
    for (invalid_toml, line) in
        [("[node\nid = 1\n", 1), ("[node]\nid = \n", 2), ("[node]\nid = 1\nid = 2\n", 3)]
    {
        let errors = diagnostics(invalid_toml);
        assert!(
            errors.iter().any(|diagnostic| diagnostic.at.is_some_and(|at| at.line == line)),
            "{invalid_toml}: {errors:?}"
        );
    }
    // This nesting would overflow the stack if the parser followed it.
    diagnostics(&format!("a = {}", "[".repeat(200_000)));
}

#[test]
fn each_initial_member_is_validated() {
    let with_nodes = |nodes: &str| {
        format!(
            "[node]\nid = 1\ndata_dir = \"d\"\n[cluster]\nname = \"demo\"\npartitions = 8\nnodes = [\n{nodes}\n]\n"
        )
    };
    let first_node = "{ id = 1, address = \"127.0.0.1:7101\" }";
    for (nodes, expected) in [
        ("7".to_string(), "must be a table"),
        ("{ id = 1 }".into(), "address is missing"),
        ("{ address = \"127.0.0.1:7101\" }".into(), "id is missing"),
        ("{ id = 0, address = \"127.0.0.1:7101\" }".into(), "1 or more"),
        ("{ id = 1, address = \"node1\" }".into(), "IP:port or host:port"),
        ("{ id = 1, address = 7101 }".into(), "must be a string"),
        ("{ id = 1, addresses = [] }".into(), "must be a list of strings"),
        ("{ id = 1, port = 7101, address = \"127.0.0.1:7101\" }".into(), "unknown key \"port\""),
        (
            "{ id = 1, address = \"127.0.0.1:7101\", addresses = [\"127.0.0.1:7101\"] }".into(),
            "both address and addresses",
        ),
        (format!("{first_node}, {{ id = 1, address = \"127.0.0.1:7102\" }}"), "id 1 is listed twice"),
        (
            format!("{first_node}, {{ id = 2, address = \"127.0.0.1:7101\" }}"),
            "127.0.0.1:7101 is listed twice",
        ),
        (format!("{first_node}, {{ id = 2, address = \"0.0.0.0:7102\" }}"), "not reachable by other nodes"),
        (format!("{first_node}, {{ id = 2, address = \"127.0.0.1:0\" }}"), "not reachable by other nodes"),
    ] {
        let errors = diagnostics(&with_nodes(&nodes));
        assert_eq!(errors.len(), 1, "{nodes}: {errors:?}");
        assert_eq!(errors[0].at.unwrap().line, 8, "{nodes}");
        assert!(errors[0].problem.contains(expected), "{nodes}: {}", errors[0]);
    }
    let too_many_nodes: Vec<String> =
        (1..=65).map(|n| format!("{{ id = {n}, address = \"127.0.0.1:{}\" }}", 7100 + n)).collect();
    assert!(diagnostics(&with_nodes(&too_many_nodes.join(",")))[0].problem.contains("has 65"));

    // A single node may listen on any free port, and on all interfaces.
    let single_node = Config::parse(&with_nodes("{ id = 1, address = \"0.0.0.0:0\" }"), "alone").unwrap();
    assert_eq!(single_node.local_member().unwrap().address(ShardId(0)), "0.0.0.0:0".parse().ok());
}

#[test]
fn constraints_between_keys_are_enforced() {
    // Each case replaces `old_text` in the base text with `new_text` and appends `extra_toml`. The only error must be
    // reported for `key` and contain `expected`.
    for (old_text, new_text, extra_toml, key, expected) in [
        (
            "id = 1\ndata_dir",
            "id = 9\nlisten = \"0.0.0.0:9\"\ndata_dir",
            "",
            "node.listen",
            "set node.advertise",
        ),
        ("", "", "replication = 5\n", "cluster.replication", "number of nodes, which is 3"),
        (
            "",
            "",
            "[replication]\nheartbeat = \"200ms\"\n",
            "replication.election_timeout",
            "at least 3 x replication.heartbeat = 600ms",
        ),
        (
            "{ id = 1, address = \"127.0.0.1:7101\" }",
            "{ id = 1, addresses = [\"127.0.0.1:1\", \"127.0.0.1:2\"] }",
            "",
            "cluster.nodes",
            "lists 2 addresses for node 1",
        ),
    ] {
        let errors = diagnostics(&config_text(extra_toml).replacen(old_text, new_text, 1));
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_eq!(errors[0].key, key);
        assert!(errors[0].at.is_some() && errors[0].problem.contains(expected), "{}", errors[0]);
    }
    // A constraint is not checked if one of its keys is invalid by itself.
    let errors =
        diagnostics(&config_text("[replication]\nheartbeat = \"1h\"\nelection_timeout = \"20ms\"\n"));
    assert_eq!(errors.len(), 1, "{errors:?}");
}

#[test]
fn questionable_values_are_accepted_with_warning() {
    for (extra_toml, key, expected) in [
        ("replication = 2\n", "cluster.replication", "no more node failures than 1"),
        (
            "[security]\nmode = 'prefer_tls'\nca = 'a'\ncertificate = 'c'\nkey = 'k'\n",
            "security.mode",
            "without TLS",
        ),
    ] {
        let config = Config::parse(&config_text(extra_toml), "node.toml").unwrap();
        assert_eq!(config.warnings.len(), 1, "{:?}", config.warnings);
        assert_eq!(config.warnings[0].key, key);
        assert!(config.warnings[0].problem.contains(expected), "{}", config.warnings[0]);
    }
}

#[test]
fn warning_begins_with_its_position() {
    let config = Config::parse(&config_text("replication = 2\n"), "node.toml").unwrap();
    let lines = config.warning_lines();
    assert!(lines[0].starts_with("node.toml:12:15: cluster.replication = 2: is even"), "{lines:?}");
}

#[test]
fn security_mode_decides_on_outgoing_and_incoming_connections() {
    for (mode, dials_tls, accepts_plaintext) in
        [("plaintext", false, true), ("prefer_tls", true, true), ("tls", true, false), ("auto", true, false)]
    {
        let section = format!("[security]\nmode = '{mode}'\nca = 'a'\ncertificate = 'c'\nkey = 'k'\n");
        let security = Config::parse(&config_text(&section), "node.toml").unwrap().security;
        assert_eq!(
            (security.dials_tls(), security.accepts_plaintext()),
            (dials_tls, accepts_plaintext),
            "{mode}"
        );
    }
}

#[test]
fn keys_override_profiles() {
    let config = Config::parse(
        &format!("profile = [\"tiny\", \"nvme\"]\n{}", config_text("[wal]\nspare_segments = 7\n")),
        "node.toml",
    )
    .unwrap();
    assert_eq!(config.profile, ["nvme", "tiny"], "the device profile is listed first");
    assert_eq!(config.wal.segment_size, 256 << 20, "the device profile overrides the goal profile");
    assert_eq!(config.wal.spare_segments, 7, "the key overrides both profiles");
    assert_eq!(config.origin("wal.segment_size").to_string(), "profile nvme");
    assert_eq!(config.origin("limits.client_connections").to_string(), "profile tiny");
    assert_eq!(config.limits.inbox, 256, "the profile also lowers constants");
    assert_eq!(config.origin("wal.spare_segments").to_string(), "node.toml:14:18");
    assert_eq!(config.origin("wal.budget").to_string(), "default");
    assert_eq!(
        config.origin("cluster.replication").to_string(),
        "default, 3, or the number of nodes if there are fewer"
    );

    // Derived values also follow a key that a profile sets.
    let config = Config::parse(&format!("profile = \"latency\"\n{}", config_text("")), "node.toml").unwrap();
    assert_eq!(config.replication.channel_timeout(), Duration::from_millis(200));
    assert_eq!(config.replication.stall_timeout(), Duration::from_millis(400));
    assert_eq!(config.cluster.replication, 3);
}

#[test]
fn invalid_profile_lists_are_rejected() {
    for (profile, column, expected) in [
        ("[\"laptop\", \"hdd\"]", 22, "second device profile, in addition to \"laptop\""),
        ("[\"tiny\", \"latency\"]", 20, "second goal profile"),
        (
            "[\"turbo\"]",
            12,
            "device profiles: laptop, cloud-ssd, network-volume, nvme, hdd; goal profiles: balanced",
        ),
        ("7", 11, "must be a list of names"),
        ("[7]", 11, "must be a list of names"),
    ] {
        let errors = diagnostics(&format!("profile = {profile}\n{}", config_text("")));
        assert_eq!(errors.len(), 1, "{profile}: {errors:?}");
        assert_eq!(errors[0].at, Some(TextPosition { line: 1, column }), "{profile}");
        assert!(errors[0].problem.contains(expected), "{}", errors[0]);
    }
}

/// Every pair of a device and a goal profile is valid, warns only about conflicts between the two, and sets nothing
/// that nodes must agree on. No key at all changes the meaning of an acknowledgement (R12 in
/// `docs/internals/requirements.md`).
#[test]
fn every_profile_combination_is_valid() {
    for profile in PROFILES {
        for (name, _) in profile.settings {
            assert!(table::find(name).unwrap().is_tunable(), "{}: {name}", profile.name);
        }
    }
    assert!(keys().iter().filter(|key| key.is_tunable()).all(|key| key.scope == Scope::Node));
    for device in PROFILES.iter().filter(|p| p.kind == ProfileKind::Device) {
        for goal in PROFILES.iter().filter(|p| p.kind == ProfileKind::Goal) {
            let text = format!("profile = [{:?}, {:?}]\n{}", device.name, goal.name, config_text(""));
            let config = Config::parse(&text, "node.toml").unwrap();
            assert!(
                config.warnings.iter().all(|diagnostic| diagnostic.key == "profile"),
                "{:?}",
                config.warnings
            );
            assert!(device.settings.iter().all(|(key, value)| config.get(key).unwrap() == *value), "{text}");
            assert_same(&config, &Config::parse(&config.to_toml(), "again").unwrap());
        }
    }
}

/// Regression test: these profiles gave a rotating disk an election timeout of 200 ms, without a warning.
#[test]
fn device_profile_overrides_goal_profile_with_warning() {
    let parsed = |profile: &str, extra_toml: &str| {
        Config::parse(&format!("profile = {profile}\n{}", config_text(extra_toml)), "node.toml").unwrap()
    };
    let election_warning = |config: &Config| {
        config
            .warnings
            .iter()
            .map(|diagnostic| diagnostic.problem.clone())
            .find(|diagnostic| diagnostic.contains("election_timeout"))
    };
    for profile in [r#"["hdd", "latency"]"#, r#"["latency", "hdd"]"#] {
        let config = parsed(profile, "");
        assert_eq!(config.replication.election_timeout, Duration::from_secs(3));
        let warning = election_warning(&config).unwrap();
        assert!(["hdd", "latency", "3s", "200ms"].iter().all(|part| warning.contains(part)), "{warning}");
        assert_eq!(election_warning(&parsed(profile, "[replication]\nelection_timeout = \"1s\"\n")), None);
    }
}

#[test]
fn profile_values_differ_from_defaults() {
    for profile in PROFILES.iter().filter(|profile| profile.name != "tiny") {
        let config =
            Config::parse(&format!("profile = {:?}\n{}", profile.name, config_text("")), "node.toml")
                .unwrap();
        assert_eq!(
            config.changed_tunables().len(),
            profile.settings.len(),
            "{}: {:?}",
            profile.name,
            config.changed_tunables()
        );
    }
}

/// Loads a configuration that names `profile`, from a temporary directory that also contains `files`.
fn load_with_files(profile: &str, extra_toml: &str, files: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let dir = tempfile::tempdir().unwrap();
    let main_file = format!("profile = {profile}\n{}", config_text(extra_toml));
    for (name, content) in files.iter().chain([&("node.toml", main_file.as_str())]) {
        std::fs::write(dir.path().join(name), content).unwrap();
    }
    Config::load(dir.path().join("node.toml"))
}

#[test]
fn profile_files_override_built_in_profiles_and_earlier_files() {
    let first_profile = "[wal]\ncache = \"24MiB\"\nin_flight = 2\n[io]\npolled = true\n";
    let files = [("a.toml", first_profile), ("b", "[wal]\nin_flight = 3\nspare_segments = 5\n")];
    let config =
        load_with_files(r#"["a.toml", "./b", "laptop"]"#, "[wal]\nspare_segments = 6\n", &files).unwrap();
    assert_eq!(config.profile, ["laptop", "a.toml", "./b"]);
    let wal = &config.wal;
    assert_eq!((wal.segment_size, wal.cache, wal.in_flight, wal.spare_segments), (16 << 20, 24 << 20, 3, 6));
    assert_eq!(config.origin("wal.in_flight").to_string(), "profile ./b:2:13");
    // The files were deleted by now, so this shows that validating again does not need them.
    assert!(config.io.polled && config.validated().unwrap().changed_tunables() == config.changed_tunables());
}

#[test]
fn profile_file_accepts_only_valid_tunable_keys() {
    for (content, expected) in [
        ("[node]\nid = 2\n", "p.toml:2:1: node.id: cannot be set in a profile"),
        ("[node]\nreject_copied_dir = false\n", "cannot be set in a profile"),
        ("[retention]\nbytes = \"1GiB\"\n", "cannot be set in a profile"),
        ("[replication]\nlease_reads = \"on\"\n", "cannot be set in a profile"),
        ("profile = \"p.toml\"\n", "cannot include other profiles"),
        ("[wal]\nin_flight = 9\n", "p.toml:2:13: wal.in_flight = 9: must be within 1 to 4"),
        ("[wal\n", "invalid TOML"),
        ("[replication]\nheartbeat = \"1s\"\n", "replication.heartbeat comes from profile p.toml:2:13"),
    ] {
        let message = load_with_files("\"p.toml\"", "", &[("p.toml", content)]).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
    for (name, expected) in
        [("absent.toml", "cannot read"), ("/dev/zero", "regular file"), ("/", "regular file")]
    {
        let message = load_with_files(&format!("{name:?}"), "", &[]).unwrap_err().to_string();
        assert!(message.contains(name) && message.contains(expected), "{message}");
    }
}

#[test]
fn keys_are_set_and_read_by_name() {
    let mut config = Config::single("it's \"here\"");
    let original_config = config.clone();
    for key in keys() {
        config.clone().set(key.name, &config.get(key.name).unwrap()).unwrap();
    }
    assert_eq!(
        (config.get("node.data_dir").unwrap().as_str(), config.changed_tunables()),
        ("it's \"here\"", vec![])
    );
    assert!(config.set("wal.inflight", "2").unwrap_err().to_string().contains("did you mean wal.in_flight?"));
    assert!(config.set("wal.in_flight", "5").unwrap_err().to_string().contains("1 to 4"));
    assert_same(&config, &original_config);
    config.set("replication.heartbeat", "20ms").unwrap();
    assert_eq!(config.replication.channel_timeout(), Duration::from_millis(200));
    assert_eq!(config.changed_tunables(), [("replication.heartbeat", "20ms".to_owned())]);
}

fn assert_same(a: &Config, b: &Config) {
    for key in keys() {
        assert_eq!(key.value(a), key.value(b), "{}", key.name);
    }
    assert_eq!((&a.profile, &a.node, &a.cluster, &a.io), (&b.profile, &b.node, &b.cluster, &b.io));
    assert_eq!((&a.wal, &a.replication, &a.limits), (&b.wal, &b.replication, &b.limits));
    assert_eq!((&a.snapshot, &a.retention), (&b.snapshot, &b.retention));
    assert_eq!(a.scrub, b.scrub);
}

#[test]
fn effective_config_lists_every_key_with_its_origin() {
    let config = Config::parse(&config_text("[snapshot]\nevery = \"128MiB\"\n"), "a\n\"b\".toml").unwrap();
    let effective = config.to_toml();
    for key in keys() {
        assert!(effective.contains(&format!("\n{} = ", key.short_name())), "{}", key.name);
    }
    assert!(effective.contains("segment_size = \"64MiB\" # default\n"), "{effective}");
    assert_same(&config, &Config::parse(&effective, "again").unwrap());
}

#[test]
fn minimal_config_lists_only_keys_that_were_set() {
    let files = [("p.toml", "[wal]\nin_flight = 2\n")];
    let config = load_with_files(r#"["nvme", "p.toml"]"#, "[scrub]\nrate = \"16MiB\"\n", &files).unwrap();
    let minimal = config.to_minimal_toml();
    let written = Config::parse(&minimal, "again").unwrap();
    let is_written = |name: &&str| matches!(written.origin(name), Origin::Document { .. });
    let written_keys: Vec<&str> = keys().iter().map(|key| key.name).filter(is_written).collect();
    assert_eq!(
        written_keys,
        [
            "node.id",
            "node.data_dir",
            "cluster.name",
            "cluster.nodes",
            "cluster.partitions",
            "wal.in_flight",
            "scrub.rate"
        ]
    );
    assert!(keys().iter().all(|key| key.value(&written) == key.value(&config)), "{minimal}");
}

#[test]
fn config_modified_in_code_is_validated() {
    let mut config = Config::single("some \"where\\ else");
    assert_same(&config, &config.validated().unwrap());
    config.apply_profile("hdd").unwrap();
    config.apply_profile("latency").unwrap();
    assert_eq!(config.replication.channel_timeout(), Duration::from_secs(2));
    assert!(config.apply_profile("laptop").unwrap_err().to_string().contains("second device profile"));
    assert_eq!(config.profile, ["hdd", "latency"]);
    assert!(config.apply_profile("turbo").unwrap_err().to_string().contains("turbo"));

    config.wal.segment_size = 1;
    config.cluster.partitions = 0;
    let error = config.validated().unwrap_err();
    let invalid_keys: Vec<&str> =
        error.diagnostics().iter().map(|diagnostic| diagnostic.key.as_str()).collect();
    assert_eq!(invalid_keys, ["cluster.partitions", "wal.segment_size"]);
}

#[test]
fn all_toml_integer_notations_are_accepted() {
    for eight in ["8", "+8", "0x8", "0o10", "0b1000"] {
        let text = config_text("").replace("partitions = 8", &format!("partitions = {eight}"));
        assert_eq!(Config::parse(&text, "node.toml").unwrap().cluster.partitions, 8, "{eight}");
    }
    let with_underscore = config_text("").replace("partitions = 8", "partitions = 1_024");
    assert_eq!(Config::parse(&with_underscore, "node.toml").unwrap().cluster.partitions, 1024);
}

#[test]
fn shard_address_is_derived_from_port_or_list() {
    let address = |text: &str| text.parse::<Address>().ok();
    let one_address = InitialMember { id: NodeId(1), addresses: vec![address("10.0.0.1:65535").unwrap()] };
    assert_eq!(one_address.address(ShardId(0)), address("10.0.0.1:65535"));
    assert_eq!(one_address.address(ShardId(1)), None);
    let per_shard = ["10.0.0.1:5", "10.0.0.1:9"].map(|a| address(a).unwrap());
    let per_shard = InitialMember { id: NodeId(1), addresses: per_shard.to_vec() };
    assert_eq!(per_shard.address(ShardId(1)), address("10.0.0.1:9"));
    assert_eq!(per_shard.address(ShardId(2)), None);
}

#[test]
fn shard_ports_must_not_collide_or_overflow() {
    // In the base text the nodes have consecutive ports, so a second shard of node 1 would take the port of node 2.
    let with_shards =
        |shards: &str| config_text("").replacen("[node]\n", &format!("[node]\nshards = {shards}\n"), 1);
    let with_spaced_ports =
        |shards: &str| with_shards(shards).replace("7102", "7201").replace("7103", "7301");
    assert_eq!(Config::parse(&with_spaced_ports("4"), "node.toml").unwrap().node.shards, 4);
    assert_eq!(Config::parse(&with_shards("\"auto\""), "node.toml").unwrap().node.shards, 0);
    let auto_config = Config::parse(&with_shards("\"auto\""), "node.toml").unwrap();
    assert!(auto_config.check_shards(1).is_ok() && auto_config.check_shards(2).is_err());
    let overlap = &diagnostics(&with_shards("2"))[0];
    assert!(overlap.key == "cluster.nodes" && overlap.problem.contains("127.0.0.1:7102"), "{overlap:?}");
    let overflow = &diagnostics(&with_spaced_ports("3").replace("7101", "65534"))[0];
    assert!(overflow.problem.contains("no port for shard 2"), "{overflow:?}");
}

#[test]
fn cpu_list_is_parsed_and_validated() {
    let with_cpus =
        |cpus: &str| config_text("").replacen("[node]\n", &format!("[node]\nshards = 4\ncpus = {cpus}\n"), 1);
    let with_spaced_ports = |cpus: &str| with_cpus(cpus).replace("7102", "7201").replace("7103", "7301");
    let parsed = |cpus: &str| Config::parse(&with_spaced_ports(cpus), "node.toml").unwrap();
    for (input, cpus, formatted) in [
        ("\"any\"", vec![], "any"),
        ("\"8, 0-2\"", vec![8, 0, 1, 2], "8,0-2"),
        ("\"5,4,3,2\"", vec![5, 4, 3, 2], "5,4,3,2"),
    ] {
        let config = parsed(input);
        assert_eq!((&config.node.cpus, config.warnings.len()), (&cpus, 0));
        assert!(config.to_toml().contains(&format!("cpus = \"{formatted}\"")), "{}", config.to_toml());
    }
    assert!(parsed("\"0\"").warnings[0].problem.contains("some shards share a CPU"));
    assert!(parsed("\"0-7\"").warnings[0].problem.contains("not used"));
    for invalid in [
        "\"\"",
        "\"0,\"",
        "\"3-1\"",
        "\"0,0\"",
        "\"0-2,1\"",
        "\"1024\"",
        "\"0-70000\"",
        "\"+1\"",
        "\"all\"",
        "2",
    ] {
        assert_eq!(diagnostics(&with_spaced_ports(invalid))[0].key, "node.cpus", "{invalid}");
    }
}

#[test]
fn duplicate_shard_address_is_rejected() {
    let with_addresses = |addresses: &str| {
        let single_address = "address = \"127.0.0.1:7101\"";
        assert!(config_text("").contains(single_address));
        let text = config_text("").replacen("[node]\n", "[node]\nshards = 2\n", 1);
        text.replacen(single_address, &format!("addresses = [{addresses}]"), 1)
    };
    let duplicate = &diagnostics(&with_addresses("\"127.0.0.1:7001\", \"127.0.0.1:7001\""))[0];
    assert!(duplicate.key == "cluster.nodes" && duplicate.problem.contains("listed twice"), "{duplicate:?}");
    assert!(Config::parse(&with_addresses("\"127.0.0.1:7001\", \"127.0.0.1:7002\""), "node.toml").is_ok());
}

#[test]
fn load_reports_unreadable_and_oversized_files() {
    let error = Config::load("/nonexistent/node.toml").unwrap_err().to_string();
    assert!(error.contains("/nonexistent/node.toml"), "{error}");
    assert!(Config::load("/dev/zero").unwrap_err().to_string().contains("larger than 1MiB"));
    let directory_error = Config::load("/").unwrap_err().to_string();
    assert!(directory_error.contains("cannot read"), "{directory_error}");
}

#[test]
fn explain_shows_value_origin_default_and_scope() {
    let config = Config::parse(&config_text("[snapshot]\nevery = \"128MiB\"\n"), "node.toml").unwrap();
    let message = config.explain("snapshot.every").unwrap().to_string();
    for part in
        ["snapshot.every = \"128MiB\"", "origin   node.toml:13:9", "default  64MiB", "scope    may differ"]
    {
        assert!(message.contains(part), "{message}");
    }
    assert!(config.explain("snapshot").is_none());
    for key in keys() {
        assert!(key.effect.ends_with('.') && !config.explain(key.name).unwrap().to_string().is_empty());
    }
}

/// `docs/reference/configuration.md` matches the key table. To regenerate it, run `cargo xtask pages`.
#[test]
fn reference_page_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/configuration.md");
    if std::env::var_os("TIDELOG_WRITE_PAGES").is_some() {
        std::fs::write(&path, reference()).unwrap();
    }
    let page = std::fs::read_to_string(&path).unwrap();
    assert!(page == reference(), "{} is stale: run `cargo xtask pages`", path.display());
}

proptest! {
    #[test]
    fn parse_never_panics_on_arbitrary_text(text: String) {
        let _ = Config::parse(&text, "any");
    }

    /// A valid document with one part replaced never causes a panic, and the position of each diagnostic lies within
    /// the document.
    #[test]
    fn parse_never_panics_on_mutated_config(
        from in 0usize..400, len in 0usize..12, replacement in "[ -~\n]{0,12}", truncate in proptest::bool::ANY,
    ) {
        let mut mutated: Vec<char> = config_text("[wal]\nsegment_size = \"16MiB\"\n[replication]\nheartbeat = \"50ms\"\n").chars().collect();
        let from = from.min(mutated.len());
        let to = if truncate { mutated.len() } else { (from + len).min(mutated.len()) };
        mutated.splice(from..to, replacement.chars());
        let mutated: String = mutated.into_iter().collect();
        match Config::parse(&mutated, "corrupt") {
            Ok(config) => assert_same(&config, &Config::parse(&config.to_toml(), "again").unwrap()),
            Err(error) => {
                prop_assert!(!error.diagnostics().is_empty());
                for at in error.diagnostics().iter().filter_map(|diagnostic| diagnostic.at) {
                    prop_assert!(at.line <= mutated.matches('\n').count() + 1, "{error}");
                }
            }
        }
    }
}

/// The file of a joining node may be a copy of an initial member's file, so the listen address can be given separately.
#[test]
fn listen_address_can_be_overridden_at_load() {
    let dir = std::env::temp_dir().join(format!("tidelog-config-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join("node.toml");
    let text = "[node]\nid = 4\ndata_dir = \"d\"\n[cluster]\nname = \"c\"\npartitions = 1\nnodes = [\n{ id = 1, address = \"127.0.0.1:1\" },\n{ id = 9, address = \"127.0.0.1:9\" }]\n";
    std::fs::write(&path, text).unwrap();
    assert!(Config::load(&path).unwrap().warnings[0].to_string().contains("is not among cluster.nodes"));
    let listen: Address = "127.0.0.1:4".parse().unwrap();
    let config = Config::load_with_listen(&path, listen.clone()).unwrap();
    assert_eq!(config.advertised_address(), Some(listen));
    assert!(config.warnings.iter().all(|warning| warning.key != "node.id"), "{:?}", config.warnings);
    assert_eq!(config.cluster.replication, 2, "the default is derived from the nodes in the file");
    std::fs::remove_dir_all(&dir).unwrap();
}

/// Regression test: nodes that listened on 0.0.0.0 advertised that address to clients.
#[test]
fn wildcard_listen_address_is_never_advertised() {
    // Returns "<listen address of shard 1> <advertised address>" for node `id` with the additional `keys` in `[node]`.
    // Node 1 is listed in `cluster.nodes` as db1:10, and node 2 is not listed.
    let addresses = |id: u64, keys: &str| {
        let text = format!(
            "[node]\nid = {id}\ndata_dir = \"d\"\n{keys}\n[cluster]\nname = \"c\"\npartitions = 1\nnodes = [{{ id = 1, address = \"db1:10\" }}]\n"
        );
        let config = Config::parse(&text, "node.toml").map_err(|error| error.to_string())?;
        let listen = config.listen_address(ShardId(1)).unwrap();
        let advertised = config.advertised_address().unwrap();
        Ok::<_, String>(format!("{listen} {advertised}"))
    };
    assert_eq!(addresses(1, "").unwrap(), "db1:11 db1:10");
    assert_eq!(addresses(1, "listen = '0.0.0.0:10'").unwrap(), "0.0.0.0:11 db1:10");
    assert_eq!(addresses(1, "listen = '10.0.0.1:20'").unwrap(), "10.0.0.1:21 10.0.0.1:20");
    assert_eq!(addresses(2, "advertise = 'db2:20'").unwrap(), "db2:21 db2:20");
    assert_eq!(addresses(2, "listen = '[::]:5'\nadvertise = 'db2:20'").unwrap(), "[::]:6 db2:20");
    assert!(addresses(2, "listen = '0.0.0.0:10'").unwrap_err().contains("set node.advertise"));
    assert!(addresses(1, "listen = '0.0.0.0:20'").unwrap_err().contains("set node.advertise"));
    assert!(addresses(1, "advertise = '0.0.0.0:10'").unwrap_err().contains("not reachable by other nodes"));
}
