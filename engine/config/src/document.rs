//! The parser of TOML documents. A document is either a configuration or a profile file, which is a reusable set of
//! performance settings that a configuration names. The parser copies the document's values into a `Config`, and
//! collects a diagnostic for every problem, with its position in the document.

use super::constraint::CONSTRAINTS;
use super::error::{ConfigError, Diagnostic, TextPosition};
use super::{Config, Environment, Origin, keys, table};
use std::collections::BTreeSet;
use std::ops::Range;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Maximum number of characters of an invalid value that a diagnostic quotes.
const VALUE_CHARS_MAX: usize = 60;

/// The largest edit distance at which a known name is suggested for a misspelled name.
const SUGGESTION_DISTANCE_MAX: usize = 2;

/// Parses the profile file `text` and sets its keys in `config`. `name` is the file's name as written in the
/// configuration.
pub(super) fn parse_profile(config: &mut Config, text: &str, name: &str) -> Result<(), ConfigError> {
    let mut parser = DocumentParser::new(text, name, DocumentKind::Profile);
    let Some(root) = parser.parse_toml() else { return Err(parser.into_error()) };
    for (section, value) in root.get_ref() {
        if section.get_ref() == "profile" {
            parser.add_diagnostic(
                "profile",
                section.span(),
                false,
                "a profile file cannot include other profiles".into(),
            );
        } else {
            parser.apply_section(config, section.get_ref(), section.span(), value);
        }
    }
    parser.finish()
}

/// Whether a document is a configuration or a profile file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DocumentKind {
    Configuration,
    Profile,
}

/// Parses one TOML document and collects its diagnostics.
pub(super) struct DocumentParser<'t> {
    text: &'t str,
    source_name: &'t str,
    kind: DocumentKind,
    diagnostics: Vec<Diagnostic>,
    /// Keys that already have a diagnostic. Constraints that involve these keys are not checked, because the check
    /// would use a value that the user did not write.
    invalid_keys: BTreeSet<&'static str>,
}

impl<'t> DocumentParser<'t> {
    pub(super) fn new(text: &'t str, source_name: &'t str, kind: DocumentKind) -> DocumentParser<'t> {
        DocumentParser { text, source_name, kind, diagnostics: Vec::new(), invalid_keys: BTreeSet::new() }
    }

    /// Parses the text as TOML. Returns `None` after a syntax error, because the meaning of the document would be a
    /// guess.
    pub(super) fn parse_toml(&mut self) -> Option<Spanned<DeTable<'t>>> {
        let (root, errors) = DeTable::parse_recoverable(self.text);
        for error in &errors {
            self.diagnostics.push(Diagnostic {
                at: error.span().map(|span| self.position(span.start)),
                key: String::new(),
                value: String::new(),
                problem: format!("invalid TOML: {}", error.message().replace('\n', ", ")),
            });
        }
        errors.is_empty().then_some(root)
    }

    /// Returns the diagnostics as an error, if there are any.
    pub(super) fn finish(self) -> Result<(), ConfigError> {
        if self.diagnostics.is_empty() { Ok(()) } else { Err(self.into_error()) }
    }

    pub(super) fn into_error(mut self) -> ConfigError {
        self.diagnostics.sort();
        ConfigError::Invalid { source_name: self.source_name.into(), diagnostics: self.diagnostics }
    }

    fn position(&self, offset: usize) -> TextPosition {
        let text_before = self.text.get(..offset).unwrap_or(self.text);
        let line_start = text_before.rfind('\n').map_or(0, |newline| newline + 1);
        TextPosition {
            line: text_before.matches('\n').count() + 1,
            column: text_before.get(line_start..).map_or(0, |line| line.chars().count()) + 1,
        }
    }

    /// Records a problem at the byte range `span` of the document. With `quote_value`, the diagnostic also quotes the
    /// beginning of the text in that range.
    pub(super) fn add_diagnostic(
        &mut self,
        key: impl Into<String>,
        span: Range<usize>,
        quote_value: bool,
        problem: String,
    ) {
        let value_text = if quote_value { self.text.get(span.clone()).unwrap_or("") } else { "" };
        let line = value_text.lines().next().unwrap_or("");
        let mut excerpt: String = line.chars().take(VALUE_CHARS_MAX).collect();
        if excerpt.len() < value_text.len() {
            excerpt.push_str(" ...");
        }
        let at = Some(self.position(span.start));
        self.diagnostics.push(Diagnostic { at, key: key.into(), value: excerpt, problem });
    }

    /// Sets the keys that environment variables override.
    pub(super) fn apply_environment(&mut self, config: &mut Config, environment: &Environment) {
        for (key, diagnostic) in environment.apply(config) {
            self.invalid_keys.extend(key);
            self.diagnostics.push(diagnostic);
        }
    }

    /// Sets the keys of one section in `config`. `span` is the byte range of the section's name, and `value` is the
    /// section's content.
    pub(super) fn apply_section(
        &mut self,
        config: &mut Config,
        section: &str,
        span: Range<usize>,
        value: &Spanned<DeValue<'_>>,
    ) {
        let sections: BTreeSet<&str> = keys().iter().map(|key| key.section()).collect();
        if !sections.contains(section) {
            let mut problem = format!("unknown section [{}]", truncated(section));
            if let Some(key) = keys().iter().find(|key| key.short_name() == section) {
                problem = format!("unknown top-level key: {section} belongs in [{}]", key.section());
            } else if let Some(suggestion) =
                closest_name(section, sections.iter().copied().chain(["profile"]))
            {
                problem = format!("{problem}; did you mean [{suggestion}]?");
            } else {
                let known_sections = sections.into_iter().collect::<Vec<_>>().join(", ");
                problem = format!("{problem}; valid sections: {known_sections}");
            }
            self.add_diagnostic("", span, false, problem);
            return;
        }
        let Some(table) = value.get_ref().as_table() else {
            self.add_diagnostic(
                section,
                value.span(),
                true,
                format!("must be a table: write [{section}] on a line of its own"),
            );
            self.invalid_keys
                .extend(keys().iter().filter(|key| key.section() == section).map(|key| key.name));
            return;
        };
        for (name, value) in table {
            let full_name = format!("{section}.{}", name.get_ref());
            match table::find(&full_name) {
                Some(key) if self.kind == DocumentKind::Profile && !key.is_tunable() => {
                    let problem = "cannot be set in a profile: set it in the configuration file".into();
                    self.add_diagnostic(key.name, name.span(), false, problem);
                }
                Some(key) => {
                    let mut problems = Vec::new();
                    key.set_toml(config, value, &mut |span, problem| problems.push((span, problem)));
                    if problems.is_empty() {
                        let source_name = self.source_name.into();
                        let at = self.position(value.span().start);
                        let origin = match self.kind {
                            DocumentKind::Configuration => Origin::Document { source_name, at },
                            DocumentKind::Profile => Origin::ProfileFile { file: source_name, at },
                        };
                        config.origins.insert(key.name, origin);
                    } else {
                        self.invalid_keys.insert(key.name);
                    }
                    for (span, problem) in problems {
                        self.add_diagnostic(key.name, span, true, problem);
                    }
                }
                None => {
                    let mut problem = format!("unknown key {:?} in [{section}]", truncated(name.get_ref()));
                    let section_keys =
                        keys().iter().filter(|key| key.section() == section).map(|key| key.short_name());
                    if let Some(misplaced) = keys().iter().find(|key| key.short_name() == name.get_ref()) {
                        problem = format!("{problem}; it belongs in [{}]", misplaced.section());
                    } else if let Some(suggestion) = closest_name(name.get_ref(), section_keys.clone()) {
                        problem = format!("{problem}; did you mean {suggestion:?}?");
                    } else {
                        problem =
                            format!("{problem}; valid keys: {}", section_keys.collect::<Vec<_>>().join(", "));
                    }
                    self.add_diagnostic("", name.span(), false, problem);
                }
            }
        }
    }

    /// Reports each missing required key, at the position of its section.
    pub(super) fn check_required_keys(&mut self, config: &Config, root: &DeTable<'_>) {
        for key in keys().iter().filter(|key| key.is_required()) {
            if self.invalid_keys.contains(key.name) || config.origins.contains_key(key.name) {
                continue;
            }
            self.invalid_keys.insert(key.name);
            let section_position =
                root.get_key_value(key.section()).map(|(name, _)| self.position(name.span().start));
            self.diagnostics.push(Diagnostic {
                at: section_position,
                key: key.name.into(),
                value: String::new(),
                problem: format!(
                    "is missing: set {} in [{}] to {}",
                    key.short_name(),
                    key.section(),
                    key.type_description()
                ),
            });
        }
    }

    /// Checks the constraints between keys. Errors become diagnostics of this parser, and warnings go to `config`.
    pub(super) fn check_constraints(&mut self, config: &mut Config) {
        for constraint in CONSTRAINTS {
            if constraint.keys.iter().any(|key| self.invalid_keys.contains(key)) {
                continue;
            }
            let Some(mut problem) = (constraint.check)(config) else { continue };
            let Some(primary_key) = constraint.keys.first().copied() else { continue };
            // Report the position of the first of the constraint's keys that the document sets, because the others may
            // come from a profile.
            let at = constraint.keys.iter().find_map(|key| match config.origin(key) {
                Origin::Document { at, .. } => Some(*at),
                _ => None,
            });
            let value = table::find(primary_key).and_then(|key| key.value(config)).unwrap_or_default();
            // A diagnostic is a single line, so a multi-line value (the list of initial members) is not quoted.
            let value = if value.contains('\n') { String::new() } else { value };
            for key in constraint.keys {
                if let origin @ (Origin::Profile(_) | Origin::ProfileFile { .. }) = config.origin(key) {
                    problem = format!("{problem}; {key} comes from {origin}");
                }
            }
            let diagnostic = Diagnostic { at, key: primary_key.into(), value, problem };
            if constraint.is_warning {
                config.warnings.push(diagnostic);
            } else {
                self.diagnostics.push(diagnostic);
            }
        }
    }
}

/// Returns the error message for an unknown `section.key` name, with a suggestion if a similar key exists.
pub(super) fn unknown_key_message(name: &str) -> String {
    let same_short_name = keys().iter().find(|key| key.short_name() == name).map(|key| key.name);
    match same_short_name.or_else(|| closest_name(name, keys().iter().map(|key| key.name))) {
        Some(suggestion) => format!("unknown key; did you mean {suggestion}?"),
        None => "unknown key; the configuration reference lists all keys".into(),
    }
}

fn truncated(name: &str) -> String {
    name.chars().take(VALUE_CHARS_MAX).collect()
}

/// Returns the name that is closest to `misspelled`, if its edit distance is at most [`SUGGESTION_DISTANCE_MAX`].
fn closest_name<'n>(misspelled: &str, names: impl Iterator<Item = &'n str>) -> Option<&'n str> {
    if misspelled.len() > VALUE_CHARS_MAX {
        return None;
    }
    names
        .map(|name| (edit_distance(misspelled, name), name))
        .filter(|(distance, _)| *distance <= SUGGESTION_DISTANCE_MAX)
        .min()
        .map(|(_, name)| name)
}

/// Returns the Levenshtein distance.
fn edit_distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.chars().count()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut next_row = vec![i + 1];
        for ((y, above), above_left) in b.chars().zip(row.iter().skip(1)).zip(row.iter()) {
            let left = next_row.last().copied().unwrap_or(0);
            next_row.push((above_left + usize::from(x != y)).min(above + 1).min(left + 1));
        }
        row = next_row;
    }
    row.last().copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_distance_finds_closest_name() {
        assert_eq!(edit_distance("heartbeat", "heartbeat"), 0);
        assert_eq!(edit_distance("hartbeat", "heartbeat"), 1);
        assert_eq!(edit_distance("segmentsize", "segment_size"), 1);
        assert_eq!(edit_distance("", "sync"), 4);
        assert_eq!(closest_name("hartbeet", ["heartbeat", "sync"].into_iter()), Some("heartbeat"));
        assert_eq!(closest_name("zzzzzz", ["heartbeat", "sync"].into_iter()), None);
    }
}
