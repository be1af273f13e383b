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
