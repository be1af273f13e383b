//! Complaints about a configuration, reported all at once.

use std::fmt;
use std::path::PathBuf;

/// A position in a configuration's text, counted from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct At {
    /// Line.
    pub line: usize,
    /// Column, in characters.
    pub column: usize,
}

/// One error or warning about a configuration.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Complaint {
    /// The position in the text, or `None` if the key's whole section is missing.
    pub at: Option<At>,
    /// The key, such as `wal.segment_size`; empty for the document as a whole.
    pub key: String,
    /// The value as written; empty if there is none.
    pub value: String,
    /// The problem, and a value that would be right.
    pub problem: String,
}

/// The reason why a configuration could not be loaded. Every case needs a fix by an operator.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {}: {why}", .path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The error message.
        why: String,
    },
    /// The text is invalid.
    #[error("{} in the configuration{}", counted(.complaints.len()), listed(.origin, .complaints))]
    Invalid {
        /// The name of the text: usually its file.
        origin: String,
        /// All problems, in the order of the text.
        complaints: Vec<Complaint>,
    },
}

impl ConfigError {
    /// The complaints about the text; empty if the file could not be read.
    pub fn complaints(&self) -> &[Complaint] {
        match self {
            ConfigError::Read { .. } => &[],
            ConfigError::Invalid { complaints, .. } => complaints,
        }
    }
}

fn counted(complaints: usize) -> String {
    if complaints == 1 { "1 error".into() } else { format!("{complaints} errors") }
}

fn listed(origin: &str, complaints: &[Complaint]) -> String {
    complaints.iter().map(|c| format!("\n  {origin}:{c}")).collect()
}

impl fmt::Display for Complaint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(At { line, column }) = self.at {
            write!(f, "{line}:{column}:")?;
        }
        if !self.key.is_empty() {
            write!(f, " {}", self.key)?;
            if !self.value.is_empty() {
                write!(f, " = {}", self.value)?;
            }
            f.write_str(":")?;
        }
        write!(f, " {}", self.problem)
    }
}
