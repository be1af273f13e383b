//! Black-box tests of the command line: exit codes, which stream the output goes to, and its format. Exit code 1 means
//! that the operation failed, and 2 that the usage or the configuration is invalid. An error's hint is printed on a
//! line that begins with `next: `.

use std::path::PathBuf;
use std::process::Command;

/// Runs the `tidelog` binary, and returns only its exit code.
pub(crate) fn exit_code(args: &[&str]) -> i32 {
    let (code, _, _) = tidelog(args);
    code
}

/// Runs the `tidelog` binary, and returns its exit code, stdout and stderr.
pub(crate) fn tidelog(args: &[&str]) -> (i32, String, String) {
    let output = Command::new(crate::command::TIDELOG_BIN).args(args).output().expect("the program starts");
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
    (output.status.code().expect("an exit code"), text(&output.stdout), text(&output.stderr))
}

/// A file in a temporary directory that is deleted on drop.
struct ConfigFile {
    _dir: tempfile::TempDir,
    path: PathBuf,
}

impl ConfigFile {
    fn new(content: &str) -> ConfigFile {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("node.toml");
        std::fs::write(&path, content).expect("a file");
        ConfigFile { _dir: dir, path }
    }
    fn path_str(&self) -> &str {
        self.path.to_str().expect("UTF-8")
    }
}

const VALID_CONFIG: &str = r#"
profile = ["laptop", "balanced"]
[node]
id = 1
data_dir = "data/n1"
[cluster]
name = "demo"
nodes = [{ id = 1, address = "127.0.0.1:7101" }, { id = 2, address = "127.0.0.1:7102" }]
partitions = 8
"#;

#[test]
fn config_check_rejects_exposed_kafka_port() {
    // The Kafka port may listen only on a loopback address here, because this configuration has no TLS.
    for (host, expected_code) in [("127.0.0.1", 0), ("0.0.0.0", 2)] {
        let kafka = format!("[kafka]\nlisten = '{host}:9092'\nadvertise = '{{host}}:{{9091+id}}'");
        let (code, _, stderr) =
            tidelog(&["config", "check", ConfigFile::new(&format!("{VALID_CONFIG}{kafka}")).path_str()]);
        assert_eq!((code, stderr.contains("only loopback")), (expected_code, expected_code == 2), "{stderr}");
    }
}

#[test]
fn config_check_accepts_valid_config_with_warnings() {
    let file = ConfigFile::new(VALID_CONFIG);
    let (code, stdout, stderr) = tidelog(&["config", "check", file.path_str()]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    // Two nodes imply two replicas, and an even number of replicas is valid but causes a warning.
    assert!(stdout.contains("warning: ") && stdout.contains("cluster.replication = 2: is even"), "{stdout}");
    assert!(stdout.contains("is valid: node 1 of cluster \"demo\""), "{stdout}");

    let (code, stdout, _) = tidelog(&["config", "check", file.path_str(), "--output", "json"]);
    let response: serde_json::Value = serde_json::from_str(&stdout).expect("one JSON object");
    assert_eq!(code, 0);
    assert_eq!(response["outcome"], "ok");
    assert_eq!(response["warnings"][0]["key"], "cluster.replication");
}

#[test]
fn invalid_config_exits_2_and_lists_every_error() {
    // The segment size is too small (line 11 of the file), and `sync` is misspelled (line 12).
    let file = ConfigFile::new(&format!("{VALID_CONFIG}[wal]\nsegment_size = \"1MiB\"\nsinc = \"auto\"\n"));
    for command in [["config", "check"], ["config", "show"]] {
        let (code, stdout, stderr) = tidelog(&[command[0], command[1], file.path_str()]);
        assert_eq!((code, stdout.as_str()), (2, ""));
        assert!(stderr.starts_with("error: 2 errors in the configuration"), "{stderr}");
        for part in [
            "node.toml:11:16: wal.segment_size = \"1MiB\"",
            "node.toml:12:1:",
            "did you mean \"sync\"?",
            "next: ",
        ] {
            assert!(stderr.contains(part), "{part}: {stderr}");
        }
    }
    let (code, stdout, _) = tidelog(&["config", "check", file.path_str(), "--output", "json"]);
    let response: serde_json::Value = serde_json::from_str(&stdout).expect("one JSON object");
    assert_eq!((code, &response["outcome"]), (2, &"invalid".into()));
    assert_eq!((&response["errors"][0]["line"], &response["errors"][0]["column"]), (&11.into(), &16.into()));
    assert_eq!(response["errors"].as_array().map(Vec::len), Some(2));
}

#[test]
fn missing_config_exits_2() {
    for format in ["text", "json"] {
        let (code, stdout, stderr) =
            tidelog(&["config", "check", "/nonexistent/node.toml", "--output", format]);
        assert_eq!((code, stdout.as_str()), (2, ""));
        assert!(stderr.contains("/nonexistent/node.toml"), "{stderr}");
    }
}

#[test]
fn config_show_output_round_trips() {
    let file = ConfigFile::new(VALID_CONFIG);
    let (code, first_output, _) = tidelog(&["config", "show", file.path_str()]);
    assert_eq!(code, 0);
    assert!(first_output.contains("segment_size = \"16MiB\" # profile laptop"), "{first_output}");
    let (code, second_output, stderr) =
        tidelog(&["config", "show", ConfigFile::new(&first_output).path_str()]);
    assert_eq!(code, 0, "{stderr}");
    let without_comments = |text: &str| -> Vec<String> {
        text.lines().map(|line| line.split(" # ").next().unwrap_or("").to_owned()).collect()
    };
    assert_eq!(without_comments(&first_output), without_comments(&second_output));

    let (_, json, _) = tidelog(&["config", "show", file.path_str(), "--output", "json"]);
    let response: serde_json::Value = serde_json::from_str(&json).expect("one JSON object");
    assert_eq!(response["profile"], serde_json::json!(["laptop", "balanced"]));
    assert_eq!(response["keys"][0]["key"], "node.id");
}

#[test]
fn config_init_writes_valid_config_and_overwrites_only_with_force() {
    let file = ConfigFile::new(VALID_CONFIG);
    let init_args =
        ["config", "init", file.path_str(), "--id=2", "--nodes=a:1,b:1,c:1", "--set=wal.budget=10GB"];
    let read_config = || std::fs::read_to_string(&file.path).expect("the file");
    // The file exists, so the command fails and leaves it alone.
    assert_eq!((exit_code(&init_args), read_config().as_str()), (1, VALID_CONFIG));
    let (code, _, stderr) = tidelog(&[&init_args[..], &["--set=wal.none=1"]].concat());
    assert!(code == 2 && stderr.contains("the command line: unknown key"), "{stderr}");
    assert_eq!(exit_code(&[&init_args[..], &["--force"]].concat()), 0);
    // The file has only the required keys and the chosen values.
    let text = read_config();
    assert!(text.lines().count() < 30 && !text.contains("replication"), "{text}");
    let config =
        tidelog::config::Config::parse(&text, "written").expect("the written configuration is valid");
    // The budget is rounded down to a multiple of 4096 bytes.
    assert_eq!(
        (config.node.id.get(), config.cluster.replication, config.wal.budget),
        (2, 3, 10_000_000_000 / 4096 * 4096)
    );
    assert!(!config.node.create);
}

#[test]
fn config_show_explains_keys() {
    let file = ConfigFile::new(VALID_CONFIG);
    let (code, stdout, _) = tidelog(&["config", "show", file.path_str(), "wal.sync"]);
    assert_eq!(code, 0);
    assert!(stdout.starts_with("wal.sync = \"auto\"\n") && stdout.contains("origin   default"), "{stdout}");
    let (_, stdout, _) = tidelog(&["config", "show", file.path_str(), "node.shards", "--output", "json"]);
    let response: serde_json::Value = serde_json::from_str(&stdout).expect("one JSON object");
    assert!(response["effect"].as_str().is_some_and(|text| text.contains("its own thread")), "{stdout}");
    let (_, stdout, _) = tidelog(&["config", "show", file.path_str(), "wal", "--output", "json"]);
    assert!(stdout.lines().all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok()));
    let (code, _, stderr) = tidelog(&["config", "show", file.path_str(), "wal.magic"]);
    assert_eq!(code, 2);
    assert!(stderr.contains("wal.magic"), "{stderr}");
}

#[test]
fn usage_errors_exit_2_with_hint() {
    for (line, expected_text) in [
        ("", "Usage:"),
        ("frobnicate", "unrecognized subcommand"),
        ("config check", "<FILE>"),
        ("append --cluster nowhere --output json", "IP:port"),
        ("append --cluster 127.0.0.1:1 --timeout 5", "no unit"),
        ("append --cluster 127.0.0.1:1 --session s", "--first-sequence"),
        (
            "append --cluster 127.0.0.1:1 --session s --first-sequence 18446744073709551615",
            "--first-sequence",
        ),
        ("read --cluster 127.0.0.1:1 --from later", "--from"),
        ("serve", "--config"),
        ("serve --dev", "--dir"),
        ("serve --config a --dev --dir b", "cannot be used with"),
        ("node add 0 --cluster 127.0.0.1:1", "0 is not in 1.."),
        ("partition reconfigure 0 --expect 0 --voters 1,1,2 --cluster 127.0.0.1:1", "node 1 is listed twice"),
        ("bench append", "--cluster"),
        ("demo --nodes 0", "--nodes"),
        ("wal verify", "<DIR>"),
        // A script with an unset variable passes an empty argument.
        ("wal verify ''", "a value is required for '<DIR>"),
        ("wal dump ''", "a value is required for '<DIR>"),
        ("wal repair ''", "a value is required for '<DIR>"),
        ("wal verify a ''", "a value is required for '<DIR>"),
    ] {
        let args = Vec::from_iter(line.split_whitespace().map(|word| word.trim_matches('\'')));
        let (code, stdout, stderr) = tidelog(&args);
        assert_eq!((code, stdout.as_str()), (2, ""), "{args:?}: {stderr}");
        assert!(stderr.contains(expected_text), "{args:?}: {stderr}");
    }
}

#[test]
fn unknown_command_is_usage_error() {
    let (code, stdout, stderr) = tidelog(&["polish"]);
    assert_eq!((code, stdout.as_str()), (2, ""));
    assert!(stderr.starts_with("error: unrecognized subcommand"), "{stderr}");
}

/// If no node responds, the command does nothing and exits with code 1.
#[test]
fn unreachable_cluster_exits_1() {
    // Nothing listens on port 1.
    for args in [
        &["node", "add", "4", "--timeout", "1s"][..],
        &["partition", "transfer-leader", "--all"],
        &["node", "drain", "2", "--timeout", "1s"],
        &["node", "undrain", "2", "--timeout", "1s"],
    ] {
        let (code, stdout, stderr) = tidelog(&[args, &["--cluster", "127.0.0.1:1"]].concat());
        assert_eq!((code, stdout.as_str()), (1, ""), "{args:?}");
        assert!(stderr.lines().any(|line| line.starts_with("error: ")), "{args:?}: {stderr}");
    }
}

#[test]
fn doctor_measures_disk_and_leaves_no_files() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let dir_arg = dir.path().to_str().expect("UTF-8");
    let (code, stdout, stderr) = tidelog(&["doctor", "--dir", dir_arg, "--output", "json"]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    let response: serde_json::Value = serde_json::from_str(&stdout).expect("one JSON object");
    assert!(response["sync"]["dsync"]["p50_us"].as_u64().is_some_and(|us| us > 0), "{response}");
    assert_eq!(std::fs::read_dir(dir.path()).expect("the directory").count(), 0, "nothing is left behind");

    let (code, stdout, stderr) = tidelog(&["doctor", "--dir", "/nonexistent"]);
    assert_eq!((code, stdout.as_str()), (1, ""));
    assert!(stderr.contains("/nonexistent") && stderr.contains("next: "), "{stderr}");
}

#[test]
fn version_is_printed() {
    let (code, stdout, _) = tidelog(&["--version"]);
    assert_eq!((code, stdout), (0, format!("tidelog {}\n", env!("CARGO_PKG_VERSION"))));
}

#[test]
fn generate_accepts_a_directory_only_for_man_pages() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let dir = temp_dir.path().to_str().expect("UTF-8");
    for shell in ["bash", "zsh", "fish"] {
        let (code, stdout, stderr) = tidelog(&["generate", shell, "--dir", dir]);
        assert_eq!((code, stdout.as_str()), (2, ""), "{shell}");
        assert!(stderr.contains("--dir applies only to man pages"), "{stderr}");
    }
    assert_eq!(exit_code(&["generate", "bash"]), 0);
    assert_eq!(exit_code(&["generate", "man", "--dir", dir]), 0);
    assert!(temp_dir.path().join("tidelog-append.1").exists());
}
