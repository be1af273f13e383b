//! Tips for the usage errors that habits from other tools cause. They replace clap's guesses from similar spellings.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};

/// Returns the tip for a word that `command` does not accept.
fn tip_for(command: &Command, word: &str) -> Option<String> {
    let has_flag = |name| command.get_arguments().any(|arg| arg.get_long() == Some(name));
    let is_flag = word.starts_with('-');
    Some(match (command.get_name(), word) {
        (_, "--bootstrap-server" | "--brokers" | "--endpoints") if has_flag("cluster") => {
            "pass the addresses of the nodes with --cluster".into()
        }
        ("append" | "read" | "tail" | "create" | "describe" | "alter" | "delete", "--topic") => {
            "the name of the log is an argument, so omit --topic".into()
        }
        ("append", _) if !is_flag => {
            "records come from standard input, as in `echo hello | tidelog append LOG`".into()
        }
        ("read" | "tail", _) if is_flag && word.parse::<i64>().is_ok() => {
            "to start N records before the end, use --last N".into()
        }
        ("tidelog", "put" | "get") => format!("for keys in the metadata store, use `tidelog kv {word}`"),
        ("tidelog", "completion" | "completions") => {
            "for shell completions, use `tidelog generate bash`".into()
        }
        ("serve" | "init", _) if !is_flag => format!("pass the configuration file with --config {word}"),
        ("create" | "alter", "--topic-config" | "--add-config" | "--set") => {
            "pass a topic config with --config KEY=VALUE".into()
        }
        ("log", "alter-config" | "add-partitions") => "to change a log, use `tidelog log alter`".into(),
        ("log", "produce") => "to write records, use `tidelog append`".into(),
        ("log", "consume") => "to read records, use `tidelog read` or `tidelog tail`".into(),
        ("group", "reset" | "reset-offsets") => "to move a group's offsets, use `tidelog group seek`".into(),
        ("seek", "--topic" | "--topics") => "name the logs after the group, without a flag".into(),
        ("set" | "delete" | "explain", "--key") if has_flag("routing-key") => {
            "to select a partition by its routing key, use --routing-key".into()
        }
        ("tidelog", "snapshot") => "to back up the cluster, use `tidelog backup create --to DIR`".into(),
        ("config", "new" | "create" | "generate") => "to write a new file, use `tidelog config init`".into(),
        ("health", "--timeout") => "to wait until the cluster is healthy, use --wait".into(),
        _ => return None,
    })
}

/// Adds a tip, if there is one, to the error that `program` has returned for `args`, the words after its name.
pub(super) fn add_tip(
    mut error: Error,
    program: &Command,
    args: impl Iterator<Item = std::ffi::OsString>,
) -> Error {
    let context = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => return error,
    };
    let command = args.fold(program, |command, word| command.find_subcommand(word).unwrap_or(command));
    if let Some(tip) = error.get(context).and_then(|word| tip_for(command, &word.to_string())) {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::SuggestedSubcommand);
        // The usage line would include the flag that clap has guessed.
        error.remove(ContextKind::Usage);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}
