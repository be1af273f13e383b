//! The outcome of a command: exit codes, error messages and advice.

use crate::logging;
use std::fmt;
use std::process::ExitCode;

/// How a command ended, which determines the exit code that scripts see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exit {
    /// The command succeeded.
    Success,
    /// The command ran and failed, or found a problem.
    Failed,
    /// The flags or the configuration are invalid.
    Usage,
    /// The command ran another program, and passes on its exit code.
    ChildCode(u8),
}

impl Exit {
    pub(crate) fn number(self) -> u8 {
        match self {
            Exit::Success => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::ChildCode(code) => code,
        }
    }

    pub(crate) fn code(self) -> ExitCode {
        ExitCode::from(self.number())
    }
}

/// The reason why a command failed.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// The error message, or `None` if the reader has closed stdout.
    message: Option<String>,
    /// The suggested next step.
    advice: Option<String>,
}

impl Failure {
    /// Creates a runtime failure, which has exit code 1.
    pub(crate) fn failed(message: impl fmt::Display) -> Failure {
        Failure { exit: Exit::Failed, message: Some(message.to_string()), advice: None }
    }

    /// Creates a failure for invalid flags or configuration, which has exit code 2.
    pub(crate) fn usage(message: impl fmt::Display) -> Failure {
        Failure { exit: Exit::Usage, message: Some(message.to_string()), advice: None }
    }

    /// Adds a suggestion for what to do next.
    #[must_use]
    pub(crate) fn advise(mut self, advice: impl Into<String>) -> Failure {
        self.advice = Some(advice.into());
        self
    }

    /// Converts a failure that occurs while the command line is parsed.
    pub(crate) fn into_usage_error(self) -> clap::Error {
        let advice = self.advice.map_or(String::new(), |advice| format!("  next: {advice}\n"));
        let text = format!("{}\n{advice}", self.message.unwrap_or_default());
        clap::Error::raw(clap::error::ErrorKind::ValueValidation, text)
    }

    /// Prints the failure to stderr, after the lines that have been logged so far. The message is lost if stderr is
    /// closed.
    pub(crate) fn report(&self) {
        if let Some(message) = &self.message {
            logging::eprint_line(&format!("error: {message}"));
        }
        if let Some(advice) = &self.advice {
            logging::eprint_line(&format!("  next: {advice}"));
        }
    }
}

impl From<tidelog::config::ConfigError> for Failure {
    fn from(error: tidelog::config::ConfigError) -> Failure {
        let advice = match &error {
            tidelog::config::ConfigError::Read { .. } => "pass the path of a node's configuration file",
            _ => "fix the settings listed above; docs/reference/configuration.md describes every key",
        };
        Failure::usage(error).advise(advice)
    }
}

/// Treats a broken stdout pipe as success, for commands whose reader may exit early (`| head`).
pub(crate) fn allow_closed_stdout(result: Result<Exit, Failure>) -> Result<Exit, Failure> {
    match result {
        Err(failure) if failure.message.is_none() => Ok(Exit::Success),
        result => result,
    }
}

/// Converts an error from writing to stdout. A broken pipe (`| head`) gets no message.
impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        if error.kind() == std::io::ErrorKind::BrokenPipe {
            return Failure { exit: Exit::Failed, message: None, advice: None };
        }
        Failure::failed(format!("cannot write to stdout: {error}"))
    }
}
