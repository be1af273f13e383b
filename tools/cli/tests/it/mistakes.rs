//! Tests that mistakes which are easy to make do not succeed silently.

use crate::command::{ProgramOutput, TIDELOG_BIN, run};
use std::path::Path;
use std::process::Command;

fn run_in(dir: &Path, line: &str, variables: &[(&str, &str)]) -> ProgramOutput {
    let mut command = Command::new(TIDELOG_BIN);
    command.args(line.split(' ')).current_dir(dir).env_clear().envs(variables.iter().copied());
    run(&mut command, Vec::new())
}

#[test]
fn grant_rejects_a_prefix_that_no_log_can_have() {
    let dir = tempfile::tempdir().unwrap();
    // Nothing listens on port 1, so a grant that passes the check fails to connect.
    let grant = |flag| run_in(dir.path(), &format!("acl grant shop read {flag} --cluster 127.0.0.1:1"), &[]);
    grant("--logs=shop-*").assert_failure(2, &["--logs 'shop-'"]);
    grant("--logs=*").assert_failure(2, &["--logs ''"]);
    grant("--logs=shop/").assert_failure(2, &["cannot begin with"]);
    grant("--logs=").assert_failure(1, &["connection refused"]);
    grant("--resources=shop-*")
        .assert_failure(1, &["warning: ", "--resources 'shop-'", "connection refused"]);
}

#[test]
fn init_rejects_a_variable_that_names_another_cluster_than_the_file() {
    let dir = tempfile::tempdir().unwrap();
    run_in(dir.path(), "config init node.toml --name staging", &[]).assert_success();
    let init = |name| run_in(dir.path(), "init --config node.toml", &[("TIDELOG_CLUSTER_NAME", name)]);
    init("prod").assert_failure(2, &["TIDELOG_CLUSTER_NAME", "\"prod\"", "\"staging\""]);
    assert!(!dir.path().join("data").exists());
    init("staging").assert_success();
}

#[test]
fn config_init_says_when_it_pins_the_shards() {
    let dir = tempfile::tempdir().unwrap();
    let line = "config init --force --nodes 192.0.2.1:7101 --set node.shards=1 --set security.mode=plaintext";
    for (flags, is_pinned) in [("", true), (" --set node.cpus=any", false)] {
        let output = run_in(dir.path(), &format!("{line}{flags}"), &[]).assert_success();
        assert_eq!(output.stdout.contains("pins the shards to the CPU cores"), is_pinned, "{output:?}");
    }
}
