//! Complaints about a configuration, reported all at once.

use std::fmt;
use std::path::PathBuf;

/// A position in a configuration's text, counted from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TextPosition {
    /// Line.
    pub line: usize,
    /// Column, in characters.
    pub column: usize,
}

/// One error or warning about a configuration.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Diagnostic {
    /// The position in the text, or `None` if the key's whole section is missing.
    pub at: Option<TextPosition>,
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
    #[error("{} in the configuration{}", counted(.diagnostics.len()), listed(.origin, .diagnostics))]
    Invalid {
        /// The name of the text: usually its file.
        origin: String,
        /// All problems, in the order of the text.
        diagnostics: Vec<Diagnostic>,
    },
}

impl ConfigError {
    /// The diagnostics about the text; empty if the file could not be read.
    pub fn diagnostics(&self) -> &[Diagnostic] {
        match self {
            ConfigError::Read { .. } => &[],
            ConfigError::Invalid { diagnostics, .. } => diagnostics,
        }
    }
}

fn counted(diagnostics: usize) -> String {
    if diagnostics == 1 { "1 error".into() } else { format!("{diagnostics} errors") }
}

fn listed(origin: &str, diagnostics: &[Diagnostic]) -> String {
    diagnostics.iter().map(|c| format!("\n  {origin}:{c}")).collect()
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(TextPosition { line, column }) = self.at {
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
