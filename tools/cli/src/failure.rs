//! The results of a command: exit codes, error messages, and advice.

use crate::logging;
use std::fmt;
use std::process::ExitCode;

/// How a command ended, for scripts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exit {
    /// The command succeeded.
    Done,
    /// The command ran and failed, or found a fault.
    Failed,
    /// The flags or the configuration are wrong.
    Usage,
    /// Another program was run, and ended with this code.
    Passed(u8),
}

impl Exit {
    pub(crate) fn number(self) -> u8 {
        match self {
            Exit::Done => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::Passed(code) => code,
        }
    }

    pub(crate) fn code(self) -> ExitCode {
        ExitCode::from(self.number())
    }
}

/// Why a command did not do what it was asked.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// The error message, or `None` if the reader of stdout is gone.
    message: Option<String>,
    /// The suggested next step.
    advice: Option<String>,
}

impl Failure {
    /// A failure at run time: exit code 1.
    pub(crate) fn failed(message: impl fmt::Display) -> Failure {
        Failure { exit: Exit::Failed, message: Some(message.to_string()), advice: None }
    }

    /// Flags or configuration are wrong: exit code 2.
    pub(crate) fn usage(message: impl fmt::Display) -> Failure {
        Failure { exit: Exit::Usage, message: Some(message.to_string()), advice: None }
    }

    /// Says what to do next.
    #[must_use]
    pub(crate) fn advise(mut self, advice: impl Into<String>) -> Failure {
        self.advice = Some(advice.into());
        self
    }

    /// Prints the failure on stderr, after the lines logged so far. It is lost if stderr is closed.
    pub(crate) fn report(&self) {
        if let Some(message) = &self.message {
            logging::say(&format!("error: {message}"));
        }
        if let Some(advice) = &self.advice {
            logging::say(&format!("  next: {advice}"));
        }
    }
}

impl From<tidelog::config::ConfigError> for Failure {
    fn from(error: tidelog::config::ConfigError) -> Failure {
        let advice = match &error {
            tidelog::config::ConfigError::Read { .. } => "give the path of a node's configuration file",
            _ => "change what is named above; `tidelog config reference` lists every key",
        };
        Failure::usage(error).advise(advice)
    }
}

/// Turns a broken stdout pipe into success, for commands whose reader may leave early (`| head`).
pub(crate) fn allow_closed_stdout(ended: Result<Exit, Failure>) -> Result<Exit, Failure> {
    match ended {
        Err(failure) if failure.message.is_none() => Ok(Exit::Done),
        ended => ended,
    }
}

/// Converts an error of stdout. A broken pipe (`| head`) gets no message.
impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        if error.kind() == std::io::ErrorKind::BrokenPipe {
            return Failure { exit: Exit::Failed, message: None, advice: None };
        }
        Failure::failed(format!("cannot write to stdout: {error}"))
    }
}
