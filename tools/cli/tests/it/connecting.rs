//! Tests of how the command line selects a cluster, and what it says when it cannot reach one. Nothing listens on ports
//! 1 to 4, so an error that names one of them shows which address a command has chosen.

use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{ProgramOutput, TIDELOG_BIN, run};
use crate::node::{self, ProcessExt, free_address};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

/// Builds a command that runs in `dir`, and stores its contexts there.
fn command(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(TIDELOG_BIN);
    command.args(line.split(' ')).current_dir(dir).env_clear().env("XDG_CONFIG_HOME", dir);
    command
}

fn run_in(dir: &Path, line: &str) -> ProgramOutput {
    run(&mut command(dir, line), b"record\n".to_vec())
}

/// Starts a single node with a metrics port and a Kafka port.
fn serve(dir: &Path, address: &str, settings: &[(&str, &str)]) -> node::Process {
    let mut serve = command(dir, &format!("serve --dev --dir data --listen {address}"));
    serve.envs(settings.iter().copied());
    node::spawn(serve)
}

#[test]
fn address_comes_from_flag_then_environment_then_context() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for line in ["add a --cluster 127.0.0.1:1", "add b --cluster 127.0.0.1:2", "use a"] {
        run_in(dir, &format!("context {line}")).assert_success();
    }
    for (flags, variable, port, origin) in [
        ("", None, 1, "context \"a\""),
        ("", Some("127.0.0.1:3"), 3, "TIDELOG_CLUSTER"),
        (" --context b", Some("127.0.0.1:3"), 2, "context \"b\""),
        (" --context b --cluster 127.0.0.1:4", Some("127.0.0.1:3"), 4, "--cluster"),
    ] {
        let mut command = command(dir, &format!("log list{flags}"));
        command.envs(variable.map(|address| ("TIDELOG_CLUSTER", address)));
        let error =
            format!("error: cannot connect to 127.0.0.1:{port}: connection refused (from {origin})\n");
        run(&mut command, Vec::new()).assert_failure(1, &[&error]);
    }
    run_in(dir, "log list --context c").assert_failure(2, &["context \"c\" does not exist", "a, b"]);
    run_in(dir, "context use c").assert_failure(2, &["context \"c\" does not exist"]);
    let list = || {
        let lines = run_in(dir, "context list -o json").json();
        Vec::from_iter(lines.iter().map(|line| format!("{} {}", line["name"], line["current"])))
    };
    assert_eq!(list(), ["\"a\" true", "\"b\" false"]);
    run_in(dir, "context remove a").assert_success();
    assert_eq!(list(), ["\"b\" false"]);
    // A broken file is reported, and does not affect a command that names its cluster.
    std::fs::write(dir.join("tidelog/contexts.toml"), "nonsense").unwrap();
    run_in(dir, "context list").assert_failure(2, &["cannot read the contexts", "contexts.toml"]);
    run_in(dir, "log list --cluster 127.0.0.1:1").assert_failure(1, &["connection refused"]);
}

#[test]
fn context_supplies_tls_files_only_for_its_own_addresses_unless_named() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address().to_string();
    let dir = dir.path();
    for line in ["init", "issue node 1", "issue client admin shop"] {
        run_in(dir, &format!("pki {line} --dir .")).assert_success();
    }
    let files = [
        ("TIDELOG_SECURITY_CA", "ca.pem"),
        ("TIDELOG_SECURITY_CERTIFICATE", "node-1.pem"),
        ("TIDELOG_SECURITY_KEY", "node-1.key"),
    ];
    let mut node = serve(dir, &address, &files);
    node.wait_ready();
    let add = format!("context add prod --cluster {address} --tls-ca ca.pem --tls-cert client-admin.pem");
    run_in(dir, &add).assert_failure(2, &["--tls-key is missing"]);
    run_in(dir, &format!("{add} --tls-key missing.key")).assert_failure(2, &["missing.key"]);
    run_in(dir, &format!("{add} --tls-key client-admin.key")).assert_success();
    run_in(dir, "context use prod").assert_success();
    // The saved paths work in another directory.
    run(command(dir, "acl list").current_dir("/"), Vec::new()).assert_success();
    run_in(dir, &format!("acl list --cluster {address}"))
        .assert_failure(1, &["accepts only TLS", "--context"]);
    run_in(dir, &format!("acl list --cluster {address} --context prod")).assert_success();
    // A flag replaces single files of the context.
    run_in(dir, "read --tls-cert client-shop.pem --tls-key client-shop.key").assert_failure(1, &["shop"]);
}

#[test]
fn wrong_address_is_reported_with_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let [address, metrics, kafka] = [(); 3].map(|()| free_address().to_string());
    let mut node =
        serve(dir, &address, &[("TIDELOG_ADMIN_LISTEN", &metrics), ("TIDELOG_KAFKA_LISTEN", &kafka)]);
    node.wait_ready();
    // `node add` has a default timeout of ten minutes, so the test would time out if it kept retrying.
    for line in ["node add 4", "tail", "append", "status", "health", "kv get key"] {
        let output = run_in(dir, &format!("{line} --cluster 127.0.0.1:1,127.0.0.1:2"));
        output.assert_failure(1, &["cannot connect to 127.0.0.1:1, 127.0.0.1:2: connection refused"]);
        assert_eq!((output.stdout.as_str(), output.stderr.lines().count()), ("", 2), "{output:?}");
    }
    for port in [metrics, kafka] {
        run_in(dir, &format!("log list --cluster {port}"))
            .assert_failure(1, &[&port, "Kafka or metrics port"]);
    }
    run_in(dir, &format!("log list --cluster {address} --cluster-name other"))
        .assert_failure(1, &["not \"other\"", "the cluster name"]);
    // One working address is enough.
    run_in(dir, &format!("log list --cluster 127.0.0.1:1,{address}")).assert_success();
    // Monitoring scripts still get their JSON.
    assert_eq!(run_in(dir, "status --cluster 127.0.0.1:1 -o json").json()[0]["reachable"], false);
    assert_eq!(run_in(dir, "health --cluster 127.0.0.1:1 -o json").json()[0]["healthy"], false);
}

#[test]
fn explicit_timeout_and_wait_retry_until_node_has_started() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address().to_string();
    let listener = TcpListener::bind(&address).unwrap();
    let commands = ["append --timeout 5min", "health --wait 5min"].map(|line| {
        let mut command = command(dir.path(), &format!("{line} --cluster {address}"));
        let command = std::thread::spawn(move || run(&mut command, b"record\n".to_vec()));
        // Closing a connection is a definite failure, so only a command that retries connects again.
        listener.incoming().take(2).for_each(drop);
        command
    });
    drop(listener);
    let _node = serve(dir.path(), &address, &[]);
    for command in commands {
        command.join().unwrap().assert_success();
    }
}

#[test]
fn watch_with_explicit_timeout_retries_until_node_has_started() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address().to_string();
    let listener = TcpListener::bind(&address).unwrap();
    let watch =
        node::spawn(command(dir.path(), &format!("kv watch --from 1 --timeout 5min --cluster {address}")));
    listener.incoming().take(2).for_each(drop);
    drop(listener);
    let mut node = serve(dir.path(), &address, &[]);
    node.wait_ready();
    run_in(dir.path(), &format!("kv put colour red --cluster {address}")).assert_success();
    crate::clock::wait_for("the change", || watch.stdout.text().contains("colour = red").then_some(()));
}

#[test]
fn tail_reports_outage_and_continues_after_it() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let dir = tempfile::tempdir().unwrap();
    cluster.append_acked("before\n", &[]);
    let tail =
        node::spawn(command(dir.path(), &format!("tail --from first --cluster {}", cluster.address(1))));
    let wait_printed =
        |text| crate::clock::wait_for(text, || tail.stdout.text().contains(text).then_some(()));
    wait_printed("before");
    cluster.take(1).kill();
    tail.wait_logged(&["warning: cannot connect to", "Retrying"]);
    cluster.start_all();
    cluster.append_acked("after\n", &[]);
    wait_printed("after");
    tail.wait_logged(&["reconnected"]);
}

#[test]
fn missing_files_are_reported_with_absolute_paths() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().canonicalize().unwrap();
    let path = |name: &str| dir.join(name).display().to_string();
    run_in(&dir, "serve --config node.toml").assert_failure(2, &[&path("node.toml")]);
    run_in(&dir, &format!("config init node.toml --nodes {}", free_address())).assert_success();
    let output = run_in(&dir, "serve --config node.toml");
    assert!(
        output.stderr.contains(&path("data")) && output.stderr.contains("working directory"),
        "{output:?}"
    );
}

#[test]
fn missing_tls_file_is_reported_with_its_key_and_absolute_path() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().canonicalize().unwrap();
    run_in(&dir, "pki init --dir .").assert_success();
    let files = "--set security.ca=ca.pem --set security.certificate=n.pem --set security.key=n.key";
    run_in(&dir, &format!("config init node.toml --nodes {} {files}", free_address())).assert_success();
    let path = dir.join("n.pem").display().to_string();
    run_in(&dir, "config check node.toml").assert_failure(2, &["security.certificate = ", &path]);
}

#[test]
fn tail_and_read_of_whole_log_report_lost_quorum() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let dir = tempfile::tempdir().unwrap();
    let index = cluster.append_acked("before\n", &[])[0];
    cluster.wait_high_water(3, 0, index);
    for node in [1, 2] {
        cluster.take(node).kill();
    }
    let address = cluster.address(3);
    let tail = node::spawn(command(dir.path(), &format!("tail default --cluster {address}")));
    run_in(dir.path(), &format!("read default --timeout 2s --cluster {address}"))
        .assert_failure(1, &["no quorum: nodes 1 and 2 are unreachable"]);
    tail.wait_logged(&["retrying", "no quorum: nodes 1 and 2 are unreachable"]);
    cluster.start_node(1);
    tail.wait_logged(&["is available again"]);
}
