//! Generates `docs/reference/cli.md` from the definitions of the commands, and checks that the page is up to date.

use super::Cli;
use super::help::TOP_LEVEL_GROUPS;
use clap::builder::StyledStr;
use clap::{Arg, Command, CommandFactory};
use std::fmt::Write;

const INTRODUCTION: &str = "\
# Command line

<!-- Generated from the help texts by `cargo xtask pages`. Do not edit. -->

This page lists every command of `tidelog` with its flags and examples. `tidelog COMMAND --help` prints the same text.
[Getting started](../guide/getting-started.md) introduces the common commands, and [errors](errors.md) explains the
exit codes.
";

/// The flags that most commands share. Each is described once, as `log list` has it.
const COMMON_FLAGS: [&str; 8] =
    ["cluster", "context", "cluster-name", "timeout", "output", "tls-ca", "tls-cert", "tls-key"];

/// Converts a help text to Markdown. Outside code spans, it escapes the characters that Markdown would interpret, and
/// sets flags as code so that no renderer turns their hyphens into a dash.
fn markdown(text: &str) -> String {
    let escape_word = |word: &str| {
        let flag = word.trim_start_matches('(').trim_end_matches([' ', '\n', '.', ',', ';', ':', ')']);
        if flag.starts_with("--") {
            word.replacen(flag, &format!("`{flag}`"), 1)
        } else {
            word.replace('<', "\\<").replace('*', "\\*").replace('[', "\\[").replace("__", "\\_\\_")
        }
    };
    let escape = |prose: &str| String::from_iter(prose.split_inclusive([' ', '\n']).map(escape_word));
    let parts =
        text.split('`').enumerate().map(|(i, part)| if i % 2 == 0 { escape(part) } else { part.into() });
    Vec::from_iter(parts).join("`")
}

fn sentence(text: Option<&StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    format!("{}.", markdown(text.trim_end_matches('.')))
}

/// Returns the list item that describes a flag or a positional argument.
fn describe(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let help = sentence(arg.get_long_help().or(arg.get_help())).replace("\n\n", " ");
    let mut item = format!("- `{short}{arg}`: {help}");
    if arg.get_action().takes_values() {
        let defaults = Vec::from_iter(arg.get_default_values().iter().map(|value| value.to_string_lossy()));
        if !defaults.is_empty() && !arg.is_hide_default_value_set() {
            write!(item, " Default: `{}`.", defaults.join(",")).unwrap();
        }
    }
    if let Some(variable) = arg.get_env() {
        write!(item, " Environment variable: `{}`.", variable.display()).unwrap();
    }
    for value in arg.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
        match (value.get_name(), value.get_help()) {
            ("true" | "false", None) => {}
            (name, None) => write!(item, "\n  - `{name}`").unwrap(),
            (name, help) => write!(item, "\n  - `{name}`: {}", sentence(help)).unwrap(),
        }
    }
    item + "\n"
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help")
}

/// Writes the section of a command, and those of its subcommands. `common` holds the descriptions of [`COMMON_FLAGS`].
fn write_command(page: &mut String, command: &Command, common: &[String]) {
    let name = command.get_bin_name().expect("the program has been built");
    let heading = "#".repeat(name.split(' ').count());
    let about = sentence(command.get_long_about().or(command.get_about()));
    writeln!(page, "\n{heading} `{name}`\n\n{about}").unwrap();
    if !command.has_subcommands() {
        writeln!(page, "\n```text\n{}\n```\n", command.clone().render_usage()).unwrap();
        let args = command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help");
        let (shared, own): (Vec<&Arg>, Vec<&Arg>) = args.partition(|arg| common.contains(&describe(arg)));
        page.extend(own.into_iter().map(describe));
        let shared = Vec::from_iter(shared.iter().filter_map(|arg| Some(format!("`--{}`", arg.get_long()?))));
        if !shared.is_empty() {
            writeln!(page, "- [Common flags](#common-flags): {}.", shared.join(", ")).unwrap();
        }
    }
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let (examples, notes) = help.split_once("\n\n").unwrap_or((&help, ""));
    let examples = Vec::from_iter(examples.lines().filter_map(|line| line.strip_prefix("  ")));
    writeln!(page, "\n```bash\n{}\n```", examples.join("\n")).unwrap();
    for paragraph in notes.split_terminator("\n\n") {
        // Indented lines are tables or commands, whose layout matters.
        if paragraph.lines().any(|line| line.starts_with(' ')) {
            writeln!(page, "\n```text\n{paragraph}\n```").unwrap();
        } else {
            writeln!(page, "\n{}", markdown(paragraph)).unwrap();
        }
    }
    visible_subcommands(command).for_each(|subcommand| write_command(page, subcommand, common));
}

fn reference() -> String {
    let mut program = Cli::command();
    program.build();
    let mut page = format!("{INTRODUCTION}\n| Group | Commands |\n|---|---|\n");
    for (heading, names) in TOP_LEVEL_GROUPS {
        let links = Vec::from_iter(names.iter().map(|name| format!("[`{name}`](#tidelog-{name})")));
        writeln!(page, "| {heading} | {} |", links.join(", ")).unwrap();
    }
    let log_list = program.find_subcommand("log").and_then(|log| log.find_subcommand("list")).unwrap();
    let common = COMMON_FLAGS
        .map(|flag| describe(log_list.get_arguments().find(|arg| arg.get_long() == Some(flag)).expect(flag)));
    write!(page, "\n## Common flags\n\n{}", common.concat()).unwrap();
    for name in TOP_LEVEL_GROUPS.iter().flat_map(|(_, names)| *names) {
        write_command(&mut page, program.find_subcommand(name).unwrap(), &common);
    }
    page
}

#[test]
fn cli_page_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
    if std::env::var_os("TIDELOG_WRITE_PAGES").is_some() {
        std::fs::write(path, reference()).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == reference(),
        "{path} is stale: run `cargo xtask pages`"
    );
}
