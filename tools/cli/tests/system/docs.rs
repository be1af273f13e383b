//! Runs the commands of the user documentation verbatim.
//!
//! An `sh` code block contains commands. A `console` block contains commands after `$ `, each followed by its output,
//! in which `…` stands for any text. A page runs in one shell, which stops at the first failure. The shell has its own
//! network and process namespaces, so the ports are free and no node outlives it.
//!
//! A page that is run says so in a comment. With `<!-- ci: run -->` it starts from nothing. With
//! `<!-- ci: run with three nodes -->` the cluster of the page "Getting started" is already running. With
//! `<!-- ci: run after security.md -->`, so is the cluster of that page's section "Set up mTLS".

use crate::command::TIDELOG_BIN;
use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

/// Shell text, and the output that the page shows for it. An empty output is not compared.
struct Example {
    command: String,
    output: String,
}

/// Extracts the examples from the `sh` and `console` blocks of a Markdown page.
fn examples(page: &str) -> Vec<Example> {
    let mut examples = Vec::<Example>::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let Some((indent, language)) = line.split_once("```") else { continue };
        let block = lines.by_ref().take_while(|line| line.trim() != "```");
        let block: Vec<&str> = block.map(|line| line.strip_prefix(indent).unwrap_or(line)).collect();
        if language == "sh" {
            examples.push(Example { command: block.join("\n"), output: String::new() });
        }
        for line in block.into_iter().filter(|_| language == "console") {
            match line.strip_prefix("$ ") {
                Some(command) => examples.push(Example { command: command.into(), output: String::new() }),
                None => examples.last_mut().expect("a command comes first").output.extend([line, "\n"]),
            }
        }
    }
    assert!(!examples.is_empty(), "the page has no commands");
    examples
}

/// Whether `text` matches `pattern`, in which `…` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('…') else { return pattern == text };
    let Some(text) = text.strip_prefix(head) else { return false };
    (0..=text.len()).filter_map(|start| text.get(start..)).any(|tail| matches(rest, tail))
}

/// Runs the examples in one shell, and asserts that each succeeds and prints its documented output.
fn run(examples: impl IntoIterator<Item = Example>) {
    let examples = Vec::from_iter(examples);
    let dir = tempfile::tempdir().expect("a directory");
    let bin = Path::new(TIDELOG_BIN).parent().expect("a directory").display();
    let mut script = format!("set -ev\nip link set lo up\nPATH={bin}:$PATH\nmkdir work\ncd work\n");
    for (number, example) in examples.iter().enumerate() {
        writeln!(script, "{{ {}\n}} >../{number}.out", example.command)
            .expect("writing to a string succeeds");
    }
    let mut shell = Command::new("timeout");
    shell.args(["--signal=KILL", "300", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]);
    shell.args(["bash", "-c", &script]).current_dir(dir.path()).stdin(Stdio::null());
    shell.env("XDG_CONFIG_HOME", dir.path());
    let result = shell.output().expect("the shell starts");
    assert!(result.status.success(), "{}:\n{}", result.status, String::from_utf8_lossy(&result.stderr));
    for (number, Example { command, output }) in examples.iter().enumerate() {
        let printed = std::fs::read_to_string(dir.path().join(format!("{number}.out"))).expect("the output");
        assert!(
            output.is_empty() || matches(output, &printed),
            "`{command}` prints:\n{printed}\nnot:\n{output}"
        );
    }
}

fn read_page(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)).expect(path)
}

fn run_page(path: &str) {
    let page = read_page(path);
    let mut setup = Vec::new();
    if page.contains("<!-- ci: run with three nodes -->") {
        let getting_started = read_page("docs/guide/getting-started.md");
        setup = examples(getting_started.split_once("## Three nodes").expect("the section").1);
        setup.truncate(3); // write the configuration files, start the nodes, append records
    } else if page.contains("<!-- ci: run after security.md -->") {
        let security = read_page("docs/operations/security.md");
        setup = examples(security.split_once("### Connect an application").expect("the section").0);
    } else {
        assert!(page.contains("<!-- ci: run -->"), "{path} does not say how it is run");
    }
    run(setup.into_iter().chain(examples(&page)));
}

/// Defines a test for each page, so that the pages run in parallel.
macro_rules! page_tests {
    ($($name:ident: $path:literal,)*) => {$(
        #[test]
        fn $name() {
            run_page($path);
        }
    )*};
}

page_tests! {
    readme_page_works: "README.md",
    concepts_page_works: "docs/guide/concepts.md",
    coordination_page_works: "docs/guide/coordination.md",
    getting_started_page_works: "docs/guide/getting-started.md",
    kafka_clients_page_works: "docs/guide/kafka-clients.md",
    add_node_page_works: "docs/operations/add-node.md",
    backup_page_works: "docs/operations/backup.md",
    deploy_page_works: "docs/operations/deploy.md",
    disaster_recovery_page_works: "docs/operations/disaster-recovery.md",
    disk_space_page_works: "docs/operations/disk-space.md",
    kafka_security_page_works: "docs/operations/kafka-security.md",
    logs_page_works: "docs/operations/logs.md",
    monitoring_page_works: "docs/operations/monitoring.md",
    partitions_page_works: "docs/operations/partitions.md",
    remove_node_page_works: "docs/operations/remove-node.md",
    replace_node_page_works: "docs/operations/replace-node.md",
    rolling_upgrade_page_works: "docs/operations/rolling-upgrade.md",
    security_page_works: "docs/operations/security.md",
    troubleshooting_page_works: "docs/operations/troubleshooting.md",
}

#[test]
fn ellipsis_matches_any_text() {
    assert!(matches("a…c\n…\n", "abc\nd\ne\n") && matches("a…", "a"));
    assert!(!matches("a…c", "abcd") && !matches("a…c", "bac") && !matches("a", "ab"));
}

/// The shell function `up` starts `tidelog dev` in the background, and sets `DEV` to its process id and `READY` to its
/// ready line. A cluster with `--dir` keeps its records across a restart, and a cluster without it leaves no files.
#[test]
fn dev_cluster_survives_node_loss_and_restarts_with_its_records() {
    run(examples(
        r#"```console
$ up() { exec 3< <(TMPDIR=$PWD exec tidelog dev -o json "$@"); DEV=$!; read -ru 3 READY; }
$ up --dir kept; export TIDELOG_CLUSTER=$(jq -r .addresses <<<$READY)
$ (exec 4<>/dev/tcp/$(jq -r .nodes[2].admin <<<$READY | tr : /); printf 'GET /metrics HTTP/1.0\r\n\r\n' >&4; cat <&4)
HTTP/1.1 200…tidelog_…
$ kill -9 $(jq .nodes[0].pid <<<$READY); echo hello | tidelog append --timeout 30s
$ tidelog dev 2>&1 || echo $?
error: cannot listen on 127.0.0.1:7102…
1
$ kill $DEV; wait $DEV; tidelog dev -n 5 --dir kept 2>&1 || tidelog dev --dir . 2>&1 || echo $?
error: … already contains a cluster of 3 nodes…did not write it…
2
$ up --dir kept; tidelog read
hello
$ kill $DEV; wait $DEV; up -n 1; kill $DEV; wait $DEV; ls
kept
```"#,
    ));
}

/// Checks that binary data is escaped on a terminal (which `script` provides) but not in a pipe, that thousands of
/// equal rejections are summarized, and that a dry run of an impossible request fails.
#[test]
fn text_output_is_escaped_and_brief_and_dry_runs_validate() {
    run(examples(
        r#"```console
$ exec 3< <(exec tidelog dev -n 1 --dir data); read -ru 3; export TIDELOG_CLUSTER=127.0.0.1:7101
$ printf '\e[2J\xff' | tidelog append --timeout 30s; printf '\e[2J' | tidelog kv put key -
$ script -qec 'tidelog read; tidelog kv get key' /dev/null | tr -d '\r'; tidelog read | wc -c
\x1b[2J\xff
\x1b[2J
6
$ tidelog read --partition 0 --from $(tidelog read --partition 0 -n 1 --timestamps | cut -d' ' -f1) --timestamps
2…T…Z 0 \x1b[2J\xff
$ tidelog log seal default >&2; seq 5661 | tidelog append | tail -n +2
  same error for 5660 more, up to record 5661
5661 records to partition 0: 0 acknowledged, 0 unknown, 5661 rejected
$ tidelog recover plan
2 partitions: 2 working, …
$ for order in 'node remove 1' 'node drain 1' 'node replace 2 --address a:1' 'partition transfer-leader 0 --to 2'; do tidelog $order --dry-run || echo $?; done | xargs
1 1 1 1
```"#,
    ));
}
