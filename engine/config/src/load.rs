//! Builds a configuration from a document. The steps are, in this order: apply the profiles, the keys and the
//! environment variables, then check for missing keys, and finally check the constraints between keys.

use super::document::{DocumentKind, DocumentParser};
use super::{Config, ConfigError, Environment, profile};
use std::ops::Range;
use std::path::Path;
use tidelog_types::Address;
use toml::de::{DeTable, DeValue};

/// Parses and validates `text`. The paths of profile files are relative to `dir`, and `listen` overrides `node.listen`.
pub(super) fn parse(
    text: &str,
    source_name: &str,
    dir: &Path,
    listen: Option<Address>,
    environment: &Environment,
) -> Result<Config, ConfigError> {
    let mut parser = DocumentParser::new(text, source_name, DocumentKind::Configuration);
    let Some(root) = parser.parse_toml() else { return Err(parser.into_error()) };
    let mut config = Config::defaults();
    apply_profiles(&mut parser, &mut config, root.get_ref(), dir);
    for (name, value) in root.get_ref() {
        if name.get_ref() != "profile" {
            parser.apply_section(&mut config, name.get_ref(), name.span(), value);
        }
    }
    parser.apply_environment(&mut config, environment);
    parser.check_required_keys(&config, root.get_ref());
    config.derive_defaults();
    config.node.listen = listen.or(config.node.listen);
    parser.check_constraints(&mut config);
    profile::update_conflict_warnings(&mut config);
    parser.finish().map(|()| config)
}

/// Applies the profiles that the document names in its top-level key `profile`.
fn apply_profiles(parser: &mut DocumentParser<'_>, config: &mut Config, root: &DeTable<'_>, dir: &Path) {
    let Some(value) = root.get("profile") else { return };
    let names: Vec<(&str, Range<usize>)> = match value.get_ref() {
        DeValue::String(name) => vec![(name, value.span())],
        DeValue::Array(list) if list.iter().all(|item| item.get_ref().is_str()) => {
            list.iter().map(|item| (item.get_ref().as_str().unwrap_or(""), item.span())).collect()
        }
        _ => {
            let problem = "must be a list of names such as [\"nvme\", \"own.toml\"]".into();
            return parser.add_diagnostic("profile", value.span(), true, problem);
        }
    };
    for (name, span) in names {
        for problem in profile::apply(config, name, dir).err().unwrap_or_default() {
            parser.add_diagnostic("profile", span.clone(), true, problem);
        }
    }
}
