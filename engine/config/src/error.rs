//! Errors and warnings about a configuration. All problems are reported at once.

use std::fmt;
use std::path::PathBuf;

/// A position in a configuration document. Lines and columns start at 1.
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
    /// The position in the document, or `None` if there is none, for example because the key's entire section is
    /// missing.
    pub at: Option<TextPosition>,
    /// The key, such as `wal.segment_size`; empty for the document as a whole.
    pub key: String,
    /// The value as written; empty if there is none.
    pub value: String,
    /// A description of the problem and of what would be valid.
    pub problem: String,
}

/// The reason why a configuration could not be loaded. In every case an operator has to fix it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {}: {reason}", std::path::absolute(.path).as_ref().unwrap_or(.path).display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The error message.
        reason: String,
    },
    /// The document is invalid.
    #[error("{} in the configuration{}", format_error_count(.diagnostics.len()), format_diagnostics(.source_name, .diagnostics))]
    Invalid {
        /// The name of the document, usually its file name.
        source_name: String,
        /// All problems, in document order.
        diagnostics: Vec<Diagnostic>,
    },
}

impl ConfigError {
    /// Returns the diagnostics about the document, which are empty if the file could not be read.
    pub fn diagnostics(&self) -> &[Diagnostic] {
        match self {
            ConfigError::Read { .. } => &[],
            ConfigError::Invalid { diagnostics, .. } => diagnostics,
        }
    }
}

fn format_error_count(count: usize) -> String {
    if count == 1 { "1 error".into() } else { format!("{count} errors") }
}

fn format_diagnostics(source_name: &str, diagnostics: &[Diagnostic]) -> String {
    diagnostics.iter().map(|diagnostic| format!("\n  {source_name}:{diagnostic}")).collect()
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
