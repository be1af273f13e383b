//! `tidelog user`: manage the users that log in to the Kafka gateway with a password (SASL).
//!
//! The command hashes the password itself, so only the salted verifiers leave the host.

use super::ClusterArgs;
use super::enforcement::EnforcementArgs;
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::flag;
use crate::output::OutputArgs;
use serde::Serialize;
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use tidelog_kafka::sasl::verifier_of_password;
use tidelog_metadata::{DecoyKey, ScramMechanism, UserChange, UserView, Verifier};
use tidelog_net::Client;

pub(crate) const EXAMPLES: &str = "Examples:
  echo 'correct horse' | tidelog user set shop --cluster 127.0.0.1:7101
  tidelog user list --cluster 127.0.0.1:7101

A user logs in to a Kafka listener whose protocol is sasl_ssl or sasl_plaintext, with PLAIN, SCRAM-SHA-256 or \
SCRAM-SHA-512. It has the permissions and quotas of the client with the same name (see `tidelog acl`).

Each change waits until all nodes enforce it. The exit code is 1 if a node has not confirmed the change within \
--wait.";
const SET_EXAMPLES: &str = "Example:
  echo 'correct horse' | tidelog user set shop --cluster 127.0.0.1:7101

The password is one line on standard input or in --password-file. It is valid for all three mechanisms, and the cluster \
stores only salted hashes of it.

A new password does not close the user's connections. If a password has leaked, remove the user first.";
const REMOVE_EXAMPLES: &str = "Examples:
  echo 'correct horse' | tidelog user set intern --cluster 127.0.0.1:7101
  tidelog user remove intern --cluster 127.0.0.1:7101

The nodes close the connections that have logged in as this user. The name keeps its permissions and quotas, and a \
certificate with this name stays valid, so also run `tidelog acl revoke` to block the client entirely.";
const LIST_EXAMPLES: &str = "Example:
  tidelog user list --cluster 127.0.0.1:7101 --output json";

/// The maximum length of a password. It ensures that a PLAIN login fits into the gateway's limit on frame size.
const PASSWORD_BYTES_MAX: usize = 1024;

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Add a user, or change its password
    #[command(after_help = SET_EXAMPLES)]
    Set(SetArgs),
    /// Remove a user, and close its connections
    #[command(after_help = REMOVE_EXAMPLES)]
    Remove(ChangeArgs),
    /// List the users and their mechanisms
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ChangeArgs {
    /// The name with which the client logs in
    #[arg(value_name = "USER", value_parser = flag::principal)]
    name: String,
    #[command(flatten)]
    enforcement: EnforcementArgs,
    #[command(flatten)]
    common: ListArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    change: ChangeArgs,
    /// Read the password from this file instead of standard input
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// How often the password is hashed, from 4096 to 16384. More iterations slow down both guessing and logins
    #[arg(long, value_name = "N", default_value_t = *Verifier::ITERATIONS.start(), value_parser = iterations)]
    iterations: u32,
}

fn iterations(text: &str) -> Result<u32, String> {
    let allowed = Verifier::ITERATIONS;
    let iterations = text.parse().ok().filter(|iterations| allowed.contains(iterations));
    iterations.ok_or_else(|| format!("expected a number from {} to {}", allowed.start(), allowed.end()))
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Set(SetArgs { change, password_file, iterations }) => {
            let password = read_password(password_file.as_deref())?;
            let verifiers = ScramMechanism::ALL.map(|mechanism| {
                verifier_of_password(mechanism, password.as_bytes(), random_bytes().into(), iterations)
            });
            let client = change.common.cluster.connect()?;
            change.apply(
                &client,
                UserChange::Set(verifiers.into(), DecoyKey(random_bytes())),
                "has its password set",
            )
        }
        Command::Remove(args) => {
            let client = args.common.cluster.connect()?;
            // Removing an unknown user succeeds, so that the command can be repeated until all nodes have confirmed the
            // removal.
            let exists = users(&client)?.iter().any(|user| user.name == args.name);
            args.apply(&client, UserChange::Remove, if exists { "is removed" } else { "does not exist" })
        }
        Command::List(ListArgs { cluster, output }) => {
            let users = users(&cluster.connect()?)?;
            let lines = Vec::from_iter(users.iter().map(UserLine::of));
            let printed = output.print_table(&["user", "mechanisms"], &lines, |line| {
                let mechanisms =
                    Vec::from_iter(line.credentials.iter().map(|credential| credential.mechanism));
                vec![line.name.into(), mechanisms.join(", ")]
            });
            allow_closed_stdout(printed.map(|()| Exit::Success).map_err(Failure::from))
        }
    }
}

/// One line of `tidelog user list`.
#[derive(Serialize)]
struct UserLine<'a> {
    name: &'a str,
    credentials: Vec<CredentialLine>,
}

#[derive(Serialize)]
struct CredentialLine {
    mechanism: &'static str,
    iterations: u32,
}

impl UserLine<'_> {
    fn of(user: &UserView) -> UserLine<'_> {
        let credentials = user
            .mechanisms
            .iter()
            .map(|&(mechanism, iterations)| CredentialLine { mechanism: mechanism.name(), iterations });
        UserLine { name: &user.name, credentials: credentials.collect() }
    }
}

impl ChangeArgs {
    /// Applies a change, and waits until every node enforces it. `outcome` is printed after the user's name.
    fn apply(&self, client: &Client, change: UserChange, outcome: &str) -> Result<Exit, Failure> {
        let ChangeArgs { name, enforcement, common: ListArgs { cluster, output } } = self;
        let version = client.consistent_core().change_user(name, change).wait().map_err(Failure::failed)?;
        enforcement.await_version(
            client,
            cluster,
            *output,
            (name, version),
            &format!("user {name} {outcome}"),
        )
    }
}

fn users(client: &Client) -> Result<Vec<UserView>, Failure> {
    let mut users = client.consistent_core().users().wait().map_err(Failure::failed)?;
    users.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(users)
}

fn random_bytes() -> [u8; 32] {
    std::array::from_fn(|_| tidelog_io::random() as u8)
}

/// Reads the password. It is never an argument, because other users of the host could see that.
fn read_password(file: Option<&Path>) -> Result<String, Failure> {
    // The limit leaves room for the line ending, and for one byte that shows that the password is too long.
    let mut text = String::new();
    let limit = PASSWORD_BYTES_MAX as u64 + 3;
    let read = match file {
        Some(path) => std::fs::File::open(path).and_then(|file| file.take(limit).read_to_string(&mut text)),
        None if std::io::stdin().is_terminal() => {
            return Err(Failure::usage("the password is not read from a terminal, which would display it")
                .advise("pipe it into the command, or pass --password-file"));
        }
        None => std::io::stdin().take(limit).read_to_string(&mut text),
    };
    let source = file.map_or("standard input".into(), |path| path.display().to_string());
    read.map_err(|error| Failure::usage(format!("cannot read the password from {source}: {error}")))?;
    let password = text.strip_suffix("\r\n").or(text.strip_suffix('\n')).unwrap_or(&text);
    if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) || password.contains(['\0', '\n']) {
        return Err(Failure::usage(format!(
            "{source} must have one line with a password of 1 to {PASSWORD_BYTES_MAX} bytes"
        )));
    }
    Ok(password.into())
}
