//! The commands of version 0.2 that now belong to another noun. They are hidden from the help, and keep working.
//!
//! A command or flag that only changed its name has a clap `alias` instead.

use super::Command;
use crate::commands::member::{self, partitions, requests};
use crate::commands::{cluster, leader, node};

#[derive(clap::Subcommand, Debug)]
pub(crate) enum MemberCommand {
    /// The same as `tidelog partition members`
    List(member::ListArgs),
    /// The same as `tidelog node add`
    Add(requests::AddArgs),
    /// The same as `tidelog node remove`
    Remove(requests::RemoveArgs),
    /// The same as `tidelog node replace`
    Replace(requests::ReplaceArgs),
}

#[derive(clap::Subcommand, Debug)]
pub(crate) enum LeaderCommand {
    /// The same as `tidelog partition transfer-leader`
    Transfer(leader::Args),
}

/// Translates a command of version 0.2 into the one that replaces it. Returns any other command unchanged.
pub(super) fn translate(command: Command) -> Command {
    match command {
        Command::Member(MemberCommand::List(args)) => Command::Partition(partitions::Command::Members(args)),
        Command::Member(MemberCommand::Add(args)) => Command::Node(node::Command::Add(args)),
        Command::Member(MemberCommand::Remove(args)) => Command::Node(node::Command::Remove(args)),
        Command::Member(MemberCommand::Replace(args)) => Command::Node(node::Command::Replace(args)),
        Command::Leader(LeaderCommand::Transfer(args)) => {
            Command::Partition(partitions::Command::TransferLeader(args))
        }
        Command::Cluster(cluster::Command::Health(args)) => Command::Health(args),
        command => command,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::Parser;
    use tidelog::positions::ReadToken;
    use tidelog_types::{Generation, Index, PartitionId, Position};

    /// Parses a line of `command-lines.txt`, and returns a description of the command that would run.
    fn meaning(line: &str) -> String {
        let token = ReadToken::new(1, PartitionId(0), Position::new(Index(7), Generation(2))).to_string();
        // A build without encryption rejects every key.
        let encrypt_to = match cfg!(feature = "encryption") {
            true => "--encrypt-to age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p",
            false => "",
        };
        let line = format!("tidelog {line}")
            .replace("$TLS", "--tls-ca ca --tls-cert cert --tls-key key")
            .replace("$TOKEN", &token)
            .replace("$ENCRYPT_TO", encrypt_to);
        let cli = Cli::try_parse_from(shlex::split(&line).unwrap())
            .unwrap_or_else(|error| panic!("{line}\n{error}"));
        let description = format!("{:?}", translate(cli.command));
        // Leave out the field `patience`, because an explicit --timeout deliberately retries the first connection.
        match description.split_once("patience: ") {
            Some((before, rest)) => format!("{before}{}", rest.split_once(')').unwrap().1),
            None => description,
        }
    }

    #[test]
    fn command_lines_of_version_0_2_keep_their_meaning() {
        let lines = include_str!("../../tests/command-lines-0.2.txt").lines();
        for line in lines.filter(|line| !line.starts_with('#')) {
            match line.split_once("=>") {
                Some((old, new)) => assert_eq!(meaning(old), meaning(new), "{line}"),
                None => _ = meaning(line),
            }
        }
    }

    #[test]
    fn kafka_words_are_aliases() {
        for (alias, command) in [("topic create", "log create"), ("produce", "append"), ("consume", "tail")] {
            let [alias, command] = [alias, command].map(|words| meaning(&format!("{words} x --cluster a:1")));
            assert_eq!(alias, command);
        }
    }
}
