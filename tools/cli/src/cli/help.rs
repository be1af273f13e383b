//! The layout of the help: commands in groups, common flags before the others, and examples that can be pasted.
//!
//! The texts themselves are the doc comments of the commands and flags.

use clap::Command;
use std::fmt::Write;

/// A heading, and the names of the commands under it.
type Group = (&'static str, &'static [&'static str]);

pub(super) const TOP_LEVEL_GROUPS: &[Group] = &[
    ("Get started", &["dev", "demo", "health", "context"]),
    ("Records", &["append", "read", "tail"]),
    ("Logs", &["log", "cursor", "group"]),
    ("Coordination", &["kv", "lease", "task"]),
    ("Cluster", &["config", "init", "serve", "status", "top", "node", "partition", "cluster"]),
    ("Backup", &["backup", "restore"]),
    ("Security", &["pki", "user", "acl", "quota"]),
    ("Performance", &["doctor", "bench"]),
    ("Shell", &["generate"]),
    ("Expert", &["debug", "wal", "recover"]),
];

const PARTITION_GROUPS: &[Group] = &[
    ("Inspect", &["list", "explain"]),
    ("Move", &["transfer-leader", "move"]),
    ("Expert", &["reconfigure", "forget", "forget-state"]),
];

/// The flags under these headings appear in `--help`, but not in `-h`.
const LONG_HELP_HEADINGS: [&str; 2] = ["Advanced", "TLS"];

/// Returns the groups of a command that has too many subcommands for a plain list.
fn groups_of(command: &Command) -> Option<&'static [Group]> {
    match command.get_name() {
        "tidelog" => Some(TOP_LEVEL_GROUPS),
        "partition" => Some(PARTITION_GROUPS),
        _ => None,
    }
}

/// Applies the layout to a command and to all its subcommands.
pub(super) fn lay_out(command: Command) -> Command {
    // The examples go into the template, where lines are not wrapped. A wrapped example would fail when pasted into a
    // shell.
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let (examples, notes) = help.split_once("\n\n").unwrap_or((&help, ""));
    let body = groups_of(&command).map_or("{all-args}".into(), |groups| command_table(&command, groups));
    command
        .help_template(format!(
            "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{body}\n\n{examples}{{after-help}}"
        ))
        .after_help(notes.to_owned())
        .mut_args(|arg| {
            let is_uncommon = arg.get_help_heading().is_some_and(|name| LONG_HELP_HEADINGS.contains(&name));
            if is_uncommon { arg.hide_short_help(true) } else { arg }
        })
        .mut_subcommands(lay_out)
}

/// Renders one line for each subcommand. The headings are a column, because lines of their own would not fit on a
/// screen.
fn command_table(command: &Command, groups: &[Group]) -> String {
    let heading_width = groups.iter().map(|(heading, _)| heading.len()).max().unwrap_or(0);
    let name_width = groups.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let mut table = String::new();
    for (heading, names) in groups {
        for (row, subcommand) in names.iter().filter_map(|name| command.find_subcommand(name)).enumerate() {
            let heading = if row == 0 { *heading } else { "" };
            let name = subcommand.get_name();
            let padding = " ".repeat(heading_width - heading.len());
            let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(
                table,
                "{header}{heading}{header:#}{padding}  {literal}{name:name_width$}{literal:#}  {about}"
            );
        }
    }
    table.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;
    use std::collections::BTreeSet;

    #[test]
    fn every_command_is_in_a_group() {
        let program = Cli::command();
        for command in [&program, program.find_subcommand("partition").unwrap()] {
            let grouped = groups_of(command).unwrap().iter().flat_map(|(_, names)| *names).copied();
            assert_eq!(
                BTreeSet::from_iter(grouped),
                command.get_subcommands().map(Command::get_name).collect()
            );
        }
    }

    #[test]
    fn top_level_help_fits_on_one_screen() {
        let help = lay_out(Cli::command()).term_width(80).render_long_help().to_string();
        assert!(help.lines().count() <= 50 && help.lines().all(|line| line.len() <= 80), "{help}");
    }

    #[test]
    fn short_help_omits_tls_and_advanced_flags() {
        let mut append = lay_out(Cli::command()).find_subcommand("append").unwrap().clone();
        let short = append.render_help().to_string();
        let long = append.render_long_help().to_string();
        for (flag, is_common) in [("--key <", true), ("--tls-ca <", false), ("--in-flight <", false)] {
            assert_eq!((short.contains(flag), long.contains(flag)), (is_common, true), "{flag}");
        }
    }
}
