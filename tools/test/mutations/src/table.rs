//! Loads the table of seeded bugs. The header comment of `bugs.toml` explains the fields.

use crate::Result;
use crate::source::Source;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::path::Path;

/// One seeded bug: an entry of `bugs.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Bug {
    pub(crate) name: String,
    /// The rule that the bug breaks.
    pub(crate) rule: String,
    /// The numbers, in `docs/internals/invariants.md`, of the invariants that the bug violates.
    pub(crate) invariants: Vec<u8>,
    pub(crate) edits: Vec<Edit>,
    /// The name of a test, or `"seeds"` for the simulator's seed search.
    caught_by: String,
    /// The simulator's switches that each seed must have, because the bug is in code that does not run without them.
    #[serde(default)]
    pub(crate) switches: Vec<String>,
}

/// A snippet of production code (`text`), and its replacement (`faulty`). `before` and `after` are the code around the
/// snippet, which is needed if the snippet alone is not unique.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Edit {
    #[serde(default)]
    pub(crate) before: String,
    pub(crate) text: String,
    #[serde(default)]
    pub(crate) after: String,
    pub(crate) faulty: String,
}

impl Bug {
    /// Returns the name of the test that catches the bug, or `None` if the simulator's seed search catches it.
    pub(crate) fn test(&self) -> Option<&str> {
        Some(self.caught_by.as_str()).filter(|name| *name != "seeds")
    }

    /// Returns the directory of the crate that has the bug's first edit, such as `engine/wal`.
    pub(crate) fn crate_dir(&self, source: &Source) -> Result<String> {
        let (path, _) =
            source.find(&self.edits[0]).map_err(|error| format!("bugs.toml: {}: {error}", self.name))?;
        Ok(source.package_of(path)?.display().to_string())
    }
}

pub(crate) fn read(repository: &Path) -> Result<Vec<Bug>> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Table {
        bug: Vec<Bug>,
    }
    let text = std::fs::read_to_string(repository.join("tools/test/mutations/bugs.toml"))?;
    let table: Table = toml::from_str(&text).map_err(|error| format!("bugs.toml: {error}"))?;
    let mut names = BTreeSet::new();
    for Bug { name, invariants, edits, .. } in &table.bug {
        if name.is_empty() || !names.insert(name) || invariants.is_empty() || edits.is_empty() {
            return Err(
                format!("bugs.toml: `{name}` needs a name of its own, an invariant and an edit").into()
            );
        }
    }
    Ok(table.bug)
}

#[cfg(test)]
mod tests {
    use crate::source::Source;

    #[test]
    fn each_snippet_occurs_once_and_each_named_test_exists() {
        let source = Source::read(crate::repository()).unwrap();
        let mut errors = Vec::new();
        for bug in super::read(crate::repository()).unwrap() {
            let snippet_errors = bug.edits.iter().filter_map(|edit| source.find(edit).err());
            let test_error = bug.test().and_then(|test| source.package_of_test(test).err());
            errors.extend(snippet_errors.chain(test_error).map(|error| format!("{}: {error}", bug.name)));
        }
        assert!(
            errors.is_empty(),
            "fix these entries of tools/test/mutations/bugs.toml:\n{}",
            errors.join("\n")
        );
    }
}
