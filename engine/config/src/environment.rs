//! Overrides from environment variables: `TIDELOG_SECTION_KEY` overrides `key` in `[section]`.
//!
//! A variable that names a section but none of its keys is rejected, like an unknown key in a file. Variables that name
//! no section, such as `TIDELOG_LOG` and `TIDELOG_CLUSTER`, are ignored here.

use super::key::{Key, ValueKind};
use super::{Config, Diagnostic, Origin, keys};
use std::collections::BTreeMap;
use toml::de::DeValue;

const PREFIX: &str = "TIDELOG_";

/// The environment variables that override keys, as a map from name to value.
#[derive(Clone, Debug, Default)]
pub struct Environment(BTreeMap<String, String>);

impl Key {
    /// Returns the name of the environment variable that overrides this key, such as `TIDELOG_WAL_SEGMENT_SIZE`.
    pub fn env_var(&self) -> String {
        format!("{PREFIX}{}_{}", self.section(), self.short_name()).to_uppercase()
    }
}

impl Environment {
    /// Collects the overrides from the environment of this process.
    pub fn from_process() -> Environment {
        let to_string = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        Environment::from_vars(std::env::vars_os().map(|(name, value)| (to_string(name), to_string(value))))
    }

    pub(super) fn from_vars(variables: impl IntoIterator<Item = (String, String)>) -> Environment {
        Environment(variables.into_iter().filter(|(name, _)| section_of(name).is_some()).collect())
    }

    /// The names of the variables.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Applies the overrides to `config`. Returns a diagnostic for each invalid variable, together with its key if it
    /// names one.
    pub(super) fn apply(&self, config: &mut Config) -> Vec<(Option<&'static str>, Diagnostic)> {
        let mut diagnostics = Vec::new();
        for (name, text) in &self.0 {
            let key = keys().iter().find(|key| key.env_var() == *name);
            match key
                .ok_or_else(|| unknown_variable_message(name))
                .and_then(|key| set(key, config, text).map(|()| key))
            {
                Ok(key) => _ = config.origins.insert(key.name, Origin::Environment(name.clone())),
                Err(problem) => {
                    let diagnostic =
                        Diagnostic { at: None, key: name.clone(), value: format!("{text:?}"), problem };
                    diagnostics.push((key.map(|key| key.name), diagnostic));
                }
            }
        }
        diagnostics
    }
}

/// Returns the section that the variable `name` refers to, if any.
fn section_of(name: &str) -> Option<&'static str> {
    let (section, _) = name.strip_prefix(PREFIX)?.split_once('_')?;
    keys().iter().map(Key::section).find(|known_section| known_section.to_uppercase() == section)
}

fn unknown_variable_message(name: &str) -> String {
    let section = section_of(name);
    let known_variables: Vec<String> =
        keys().iter().filter(|key| Some(key.section()) == section).map(Key::env_var).collect();
    format!("unknown environment variable; valid variables: {}", known_variables.join(", "))
}

/// Sets `key` from an environment variable or a command-line flag. Values are unquoted, except that the list of initial
/// members is written in TOML, as in a file.
pub(super) fn set(key: &Key, config: &mut Config, text: &str) -> Result<(), String> {
    if !matches!(key.kind, ValueKind::InitialMembers(_)) {
        return key.set_text(config, text);
    }
    let value = DeValue::parse(text).map_err(|error| format!("invalid TOML: {}", error.message()))?;
    let mut problems = Vec::new();
    key.set_toml(config, &value, &mut |_, problem| problems.push(problem));
    if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConfigError, load};

    /// A configuration in which only the required key `node.id` is missing.
    const FILE: &str = "profile = \"laptop\"\n[node]\ndata_dir = \"d\"\n[cluster]\nname = \"c\"\npartitions = 1\n\
                        nodes = [{ id = 1, address = \"127.0.0.1:1\" }]\n";

    fn parse_with_env(variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let environment =
            Environment::from_vars(variables.iter().map(|(name, value)| ((*name).into(), (*value).into())));
        load::parse(FILE, "node.toml", "".as_ref(), None, &environment)
    }

    #[test]
    fn variables_override_files_and_profiles_and_supply_missing_keys() {
        let nodes = (1..=3).map(|id| format!("{{ id = {id}, address = \"10.0.0.{id}:7101\" }}"));
        let config = parse_with_env(&[
            ("TIDELOG_NODE_ID", "2"),
            ("TIDELOG_NODE_DATA_DIR", "17"),
            ("TIDELOG_WAL_SEGMENT_SIZE", "32MiB"),
            ("TIDELOG_CLUSTER_NODES", &format!("[{}]", nodes.collect::<Vec<_>>().join(", "))),
            // The remaining variables do not have the form `TIDELOG_SECTION_KEY`, so they must be ignored.
            ("TIDELOG_CLUSTER", "127.0.0.1:7101"),
            ("TIDELOG_LOG", "info"),
            ("TIDELOG_TEST_ROUNDS", "5"),
            ("TIDELOG_LONG_START", "1"),
        ]);
        let config = config.unwrap();
        assert_eq!((config.node.id.get(), config.node.data_dir.to_str()), (2, Some("17")));
        assert_eq!((config.wal.segment_size, config.cluster.replication), (32 << 20, 3));
        assert_eq!(config.origin("wal.segment_size").to_string(), "environment TIDELOG_WAL_SEGMENT_SIZE");
    }

    #[test]
    fn every_key_has_distinct_variable() {
        let config = parse_with_env(&[("TIDELOG_NODE_ID", "1")]).unwrap();
        for (key, value) in keys().iter().filter_map(|key| Some((key, key.value(&config)?))) {
            let overridden =
                parse_with_env(&[("TIDELOG_NODE_ID", "1"), (&key.env_var(), value.trim_matches('"'))]);
            let overridden = overridden.unwrap_or_else(|error| panic!("{}: {error}", key.name));
            assert_eq!(overridden.origin(key.name), &Origin::Environment(key.env_var()));
            assert_eq!(key.value(&overridden), Some(value));
        }
    }

    #[test]
    fn invalid_variables_are_reported_at_once() {
        let invalid_variables =
            [("TIDELOG_NODE_ID", "one"), ("TIDELOG_WAL_SINC", "auto"), ("TIDELOG_CLUSTER_NODES", "[")];
        let error = parse_with_env(&invalid_variables).unwrap_err();
        let reported_variables: Vec<&str> =
            error.diagnostics().iter().map(|diagnostic| diagnostic.key.as_str()).collect();
        assert_eq!(
            reported_variables,
            ["TIDELOG_CLUSTER_NODES", "TIDELOG_NODE_ID", "TIDELOG_WAL_SINC"],
            "{error}"
        );
        assert!(error.to_string().contains("TIDELOG_WAL_SYNC"), "{error}");
    }
}
