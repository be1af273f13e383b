//! [`Confirmation`] guards the commands that discard data.
//!
//! Such a command says on stderr what will be lost and in which cluster, and asks before it continues if it runs on a
//! terminal. Without a terminal it asks nothing, because nobody could answer, but it then rejects the default address and
//! the current context: a script whose `TIDELOG_CLUSTER` is unset must not destroy the data of whichever cluster runs on
//! its host, or was last selected there.

use super::connection::ClusterArgs;
use crate::failure::Failure;
use crate::logging;
use crate::output::OutputArgs;
use std::io::{IsTerminal, Write};

// The flag of a destructive command that has its own dry run.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct YesArgs {
    /// Do not ask for confirmation before discarding data. Scripts are never asked: without a terminal, the command
    /// proceeds even without this flag, unless it relies on the current context or the default address
    #[arg(short, long)]
    yes: bool,
}

// The flags of a destructive command whose dry run only describes the loss.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct DestructiveArgs {
    #[command(flatten)]
    yes: YesArgs,
    /// Show what would be lost, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl YesArgs {
    /// Begins the confirmation of a change to `cluster`. Call this before connecting.
    pub(crate) fn begin(self, cluster: &ClusterArgs, is_dry_run: bool) -> Result<Confirmation<'_>, Failure> {
        if let Some(fallback) = cluster.fallback()
            && !(self.yes || is_dry_run || has_terminal())
        {
            return Err(Failure::usage(format!(
                "this command discards data, so without a terminal it does not use {fallback}"
            ))
            .advise("select the cluster with --cluster or --context, or pass --yes"));
        }
        Ok(Confirmation { place: cluster, should_ask: !self.yes && has_terminal(), is_dry_run })
    }

    /// Begins the confirmation of a change to something that the user has named explicitly, such as a backup
    /// destination.
    pub(crate) fn begin_in(self, place: &dyn std::fmt::Display, is_dry_run: bool) -> Confirmation<'_> {
        Confirmation { place, should_ask: !self.yes && has_terminal(), is_dry_run }
    }
}

impl DestructiveArgs {
    /// See [`YesArgs::begin`].
    pub(crate) fn begin(self, cluster: &ClusterArgs) -> Result<Confirmation<'_>, Failure> {
        self.yes.begin(cluster, self.dry_run)
    }
}

/// The pending confirmation of one destructive command.
#[must_use]
pub(crate) struct Confirmation<'a> {
    /// The cluster or the backup destination that is changed.
    place: &'a dyn std::fmt::Display,
    should_ask: bool,
    is_dry_run: bool,
}

impl Confirmation<'_> {
    /// Announces `action`, such as "delete log …", and fails unless the user agrees. Does nothing in a dry run.
    pub(crate) fn confirm(self, action: &str) -> Result<(), Failure> {
        if self.is_dry_run {
            return Ok(());
        }
        logging::eprint_line(&format!("In {}, this will {action}.", self.place));
        if !self.should_ask {
            return Ok(());
        }
        // The announcement is queued, but the question is written directly.
        logging::flush();
        let mut answer = String::new();
        let result = write!(std::io::stderr(), "Continue? [y/N] ");
        result.and_then(|()| std::io::stdin().read_line(&mut answer)).map_err(Failure::failed)?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(Failure::failed("cancelled; nothing was changed")),
        }
    }

    /// Like [`Self::confirm`], but a dry run prints `action` as its result. Returns whether to carry out the action.
    pub(crate) fn should_proceed(self, action: &str, output: OutputArgs) -> Result<bool, Failure> {
        if !self.is_dry_run {
            return self.confirm(action).map(|()| true);
        }
        let json = serde_json::json!({ "dry_run": true, "action": action });
        output.print(&json, format!("dry run: in {}, this would {action}", self.place))?;
        Ok(false)
    }
}

/// Whether a user can see a question and answer it.
fn has_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}
