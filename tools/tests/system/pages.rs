//! The commands of the user pages, run as they stand.
//!
//! A block `sh` has commands. A block `console` has commands behind `$ `, each followed by its output, in which `…`
//! stands for any text. A page runs in one shell, which stops at the first failure. It has its own network and process
//! namespaces, so the ports are free and no node outlives the shell.

use crate::command::PROGRAM;
use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

const START: &str = include_str!("../../../docs/start-here.md");
const CONCEPTS: &str = include_str!("../../../docs/concepts.md");
const OPERATIONS: &str = include_str!("../../../docs/operations.md");

/// Shell text, and the output that the page shows for it. An empty output is not compared.
struct Example {
    command: String,
    output: String,
}

fn examples(page: &str) -> Vec<Example> {
    let (mut all, mut lines) = (Vec::<Example>::new(), page.lines());
    while let Some(line) = lines.next() {
        let Some((indent, language)) = line.split_once("```") else { continue };
        let block = lines.by_ref().take_while(|line| line.trim() != "```");
        let block: Vec<&str> = block.map(|line| line.strip_prefix(indent).unwrap_or(line)).collect();
        if language == "sh" {
            all.push(Example { command: block.join("\n"), output: String::new() });
        }
        for line in block.into_iter().filter(|_| language == "console") {
            match line.strip_prefix("$ ") {
                Some(command) => all.push(Example { command: command.into(), output: String::new() }),
                None => all.last_mut().expect("a command comes first").output.extend([line, "\n"]),
            }
        }
    }
    assert!(!all.is_empty(), "the page has no commands");
    all
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('…') else { return pattern == text };
    let Some(text) = text.strip_prefix(head) else { return false };
    (0..=text.len()).filter_map(|at| text.get(at..)).any(|tail| matches(rest, tail))
}

fn run(examples: impl IntoIterator<Item = Example>) {
    let (examples, dir) = (Vec::from_iter(examples), tempfile::tempdir().expect("a directory"));
    let bin = Path::new(PROGRAM).parent().expect("a directory").display();
    let mut script = format!("set -ev\nip link set lo up\nPATH={bin}:$PATH\nmkdir work\ncd work\n");
    for (number, example) in examples.iter().enumerate() {
        writeln!(script, "{{ {}\n}} >../{number}.out", example.command).expect("a string");
    }
    let mut shell = Command::new("timeout");
    shell.args(["--signal=KILL", "300", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]);
    shell.args(["bash", "-c", &script]).current_dir(dir.path()).stdin(Stdio::null());
    let ended = shell.output().expect("the shell starts");
    assert!(ended.status.success(), "{}:\n{}", ended.status, String::from_utf8_lossy(&ended.stderr));
    for (number, Example { command, output }) in examples.iter().enumerate() {
        let printed = std::fs::read_to_string(dir.path().join(format!("{number}.out"))).expect("the output");
        assert!(
            output.is_empty() || matches(output, &printed),
            "`{command}` prints:\n{printed}\nnot:\n{output}"
        );
    }
}

/// The examples from "Three nodes" on: the configuration files, the start of the nodes, and the first append.
fn three_nodes() -> impl Iterator<Item = Example> {
    examples(START.split_once("## Three nodes").expect("the section").1).into_iter()
}

#[test]
fn an_ellipsis_stands_for_any_text() {
    assert!(matches("a…c\n…\n", "abc\nd\ne\n") && matches("a…", "a"));
    assert!(!matches("a…c", "abcd") && !matches("a…c", "bac") && !matches("a", "ab"));
}

#[test]
fn the_commands_of_start_here_print_what_the_page_shows() {
    run(examples(START));
}

#[test]
fn the_commands_of_concepts_work() {
    run(three_nodes().take(3).chain(examples(CONCEPTS)));
}

#[test]
fn the_procedures_of_operations_work() {
    run(three_nodes().take(1).chain(examples(OPERATIONS)));
}
