//! Parsing and validation of a configuration's text, in this order: profiles, keys, the environment, missing keys,
//! relations. Every diagnostic has its position in the text.

use super::error::{ConfigError, Diagnostic, TextPosition};
use super::relation::RELATIONS;
use super::{Config, Environment, Origin, keys, profile, table};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use tidelog_types::Address;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Maximum characters of a wrong value that a diagnostic quotes.
const VALUE_CHARS_MAX: usize = 60;

/// Parses and validates `text`. The paths of profile files begin at `dir`. `listen` overrides `node.listen`.
pub(super) fn read(
    text: &str,
    origin: &str,
    dir: &Path,
    listen: Option<Address>,
    environment: &Environment,
) -> Result<Config, ConfigError> {
    let mut reading = DocumentParser::new(text, origin, DocumentKind::Configuration);
    let Some(root) = reading.syntax() else { return Err(reading.refusal()) };
    let mut config = Config::defaults();
    reading.profiles(&mut config, root.get_ref(), dir);
    for (name, value) in root.get_ref() {
        if name.get_ref() != "profile" {
            reading.section(&mut config, name.get_ref(), name.span(), value);
        }
    }
    for (key, diagnostic) in environment.apply(&mut config) {
        reading.wrong.extend(key);
        reading.diagnostics.push(diagnostic);
    }
    reading.missing(&config, root.get_ref());
    config.derive_rest();
    config.node.listen = listen.or(config.node.listen);
    reading.relations(&mut config);
    profile::report_conflicts(&mut config);
    if reading.diagnostics.is_empty() { Ok(config) } else { Err(reading.refusal()) }
}

/// Sets the keys of the profile file `text`, which the configuration calls `name`.
pub(super) fn read_profile(config: &mut Config, text: &str, name: &str) -> Result<(), ConfigError> {
    let mut reading = DocumentParser::new(text, name, DocumentKind::Profile);
    let Some(root) = reading.syntax() else { return Err(reading.refusal()) };
    for (section, value) in root.get_ref() {
        if section.get_ref() == "profile" {
            reading.add_diagnostic("profile", section.span(), false, "a profile cannot name profiles".into());
        } else {
            reading.section(config, section.get_ref(), section.span(), value);
        }
    }
    if reading.diagnostics.is_empty() { Ok(()) } else { Err(reading.refusal()) }
}

/// The kind of a text.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DocumentKind {
    Configuration,
    Profile,
}

struct DocumentParser<'t> {
    text: &'t str,
    origin: &'t str,
    role: DocumentKind,
    diagnostics: Vec<Diagnostic>,
    /// Keys with a diagnostic. Relations that involve them are not checked.
    wrong: BTreeSet<&'static str>,
}

impl<'t> DocumentParser<'t> {
    fn new(text: &'t str, origin: &'t str, role: DocumentKind) -> DocumentParser<'t> {
        DocumentParser { text, origin, role, diagnostics: Vec::new(), wrong: BTreeSet::new() }
    }

    /// Parses the text. After a syntax error its meaning is a guess, so the result is `None`.
    fn syntax(&mut self) -> Option<Spanned<DeTable<'t>>> {
        let (root, errors) = DeTable::parse_recoverable(self.text);
        for error in &errors {
            self.diagnostics.push(Diagnostic {
                at: error.span().map(|span| self.at(span.start)),
                key: String::new(),
                value: String::new(),
                problem: format!("not TOML: {}", error.message().replace('\n', ", ")),
            });
        }
        errors.is_empty().then_some(root)
    }

    fn refusal(mut self) -> ConfigError {
        self.diagnostics.sort();
        ConfigError::Invalid { origin: self.origin.into(), diagnostics: self.diagnostics }
    }

    fn at(&self, offset: usize) -> TextPosition {
        let before = self.text.get(..offset).unwrap_or(self.text);
        let line_start = before.rfind('\n').map_or(0, |at| at + 1);
        TextPosition {
            line: before.matches('\n').count() + 1,
            column: before.get(line_start..).map_or(0, |line| line.chars().count()) + 1,
        }
    }

    fn add_diagnostic(&mut self, key: impl Into<String>, span: Range<usize>, value: bool, problem: String) {
        let written = if value { self.text.get(span.clone()).unwrap_or("") } else { "" };
        let line = written.lines().next().unwrap_or("");
        let mut shown: String = line.chars().take(VALUE_CHARS_MAX).collect();
        if shown.len() < written.len() {
            shown.push_str(" ...");
        }
        let at = Some(self.at(span.start));
        self.diagnostics.push(Diagnostic { at, key: key.into(), value: shown, problem });
    }

    /// Applies the profiles that the text names.
    fn profiles(&mut self, config: &mut Config, root: &DeTable<'_>, dir: &Path) {
        let Some(value) = root.get("profile") else { return };
        let names: Vec<(&str, Range<usize>)> = match value.get_ref() {
            DeValue::String(name) => vec![(name, value.span())],
            DeValue::Array(list) if list.iter().all(|v| v.get_ref().is_str()) => {
                list.iter().map(|v| (v.get_ref().as_str().unwrap_or(""), v.span())).collect()
            }
            _ => {
                let problem = "must be a list of names such as [\"nvme\", \"tuned.toml\"]".into();
                return self.add_diagnostic("profile", value.span(), true, problem);
            }
        };
        for (name, span) in names {
            for problem in profile::apply(config, name, dir).err().unwrap_or_default() {
                self.add_diagnostic("profile", span.clone(), true, problem);
            }
        }
    }

    fn section(
        &mut self,
        config: &mut Config,
        section: &str,
        span: Range<usize>,
        value: &Spanned<DeValue<'_>>,
    ) {
        let sections: BTreeSet<&str> = keys().iter().map(|k| k.section()).collect();
        if !sections.contains(section) {
            let mut problem = format!("unknown section [{}]", shortened(section));
            if let Some(key) = keys().iter().find(|k| k.short() == section) {
                problem = format!("unknown key at the top: {section} stands in [{}]", key.section());
            } else if let Some(near) = nearest(section, sections.iter().copied().chain(["profile"])) {
                problem = format!("{problem}; is [{near}] meant?");
            } else {
                let all = sections.into_iter().collect::<Vec<_>>().join(", ");
                problem = format!("{problem}; there are {all}");
            }
            self.add_diagnostic("", span, false, problem);
            return;
        }
        let Some(table) = value.get_ref().as_table() else {
            self.add_diagnostic(
                section,
                value.span(),
                true,
                format!("must be a table: write [{section}] on a line"),
            );
            self.wrong.extend(keys().iter().filter(|k| k.section() == section).map(|k| k.name));
            return;
        };
        for (name, value) in table {
            let full = format!("{section}.{}", name.get_ref());
            match table::find(&full) {
                Some(key) if self.role == DocumentKind::Profile && !key.tunes() => {
                    let problem = "does not tune: only the configuration itself can set it".into();
                    self.add_diagnostic(key.name, name.span(), false, problem);
                }
                Some(key) => {
                    let mut problems = Vec::new();
                    key.read(config, value, &mut |span, problem| problems.push((span, problem)));
                    if problems.is_empty() {
                        let (origin, at) = (self.origin.into(), self.at(value.span().start));
                        let origin = match self.role {
                            DocumentKind::Configuration => Origin::Text { origin, at },
                            DocumentKind::Profile => Origin::ProfileFile { file: origin, at },
                        };
                        config.origins.insert(key.name, origin);
                    } else {
                        self.wrong.insert(key.name);
                    }
                    for (span, problem) in problems {
                        self.add_diagnostic(key.name, span, true, problem);
                    }
                }
                None => {
                    let mut problem = format!("unknown key {:?} in [{section}]", shortened(name.get_ref()));
                    let here = keys().iter().filter(|k| k.section() == section).map(|k| k.short());
                    if let Some(elsewhere) = keys().iter().find(|k| k.short() == name.get_ref()) {
                        problem = format!("{problem}; it stands in [{}]", elsewhere.section());
                    } else if let Some(near) = nearest(name.get_ref(), here.clone()) {
                        problem = format!("{problem}; is {near:?} meant?");
                    } else {
                        problem = format!("{problem}; there are {}", here.collect::<Vec<_>>().join(", "));
                    }
                    self.add_diagnostic("", name.span(), false, problem);
                }
            }
        }
    }

    /// Reports missing required keys at the position of their section.
    fn missing(&mut self, config: &Config, root: &DeTable<'_>) {
        for key in keys().iter().filter(|k| k.required()) {
            if self.wrong.contains(key.name) || config.origins.contains_key(key.name) {
                continue;
            }
            self.wrong.insert(key.name);
            let section = root.get_key_value(key.section()).map(|(name, _)| self.at(name.span().start));
            self.diagnostics.push(Diagnostic {
                at: section,
                key: key.name.into(),
                value: String::new(),
                problem: format!("is missing: set {} in [{}], {}", key.short(), key.section(), key.unit()),
            });
        }
    }

    fn relations(&mut self, config: &mut Config) {
        for relation in RELATIONS {
            if relation.keys.iter().any(|key| self.wrong.contains(key)) {
                continue;
            }
            let Some(mut problem) = (relation.check)(config) else { continue };
            let Some(blamed) = relation.keys.first().copied() else { continue };
            // Report the position of the relation's first key that the text sets. The others may come from a profile.
            let at = relation.keys.iter().find_map(|key| match config.origin(key) {
                Origin::Text { at, .. } => Some(*at),
                _ => None,
            });
            let value = table::find(blamed).and_then(|key| key.value(config)).unwrap_or_default();
            let value = if value.contains('\n') { String::new() } else { value };
            for key in relation.keys {
                if let origin @ (Origin::Profile(_) | Origin::ProfileFile { .. }) = config.origin(key) {
                    problem = format!("{problem}; {key} comes from {origin}");
                }
            }
            let diagnostic = Diagnostic { at, key: blamed.into(), value, problem };
            if relation.warning {
                config.warnings.push(diagnostic);
            } else {
                self.diagnostics.push(diagnostic);
            }
        }
    }
}

/// The error message for a full name that is no key.
pub(super) fn unknown_key(name: &str) -> String {
    let elsewhere = keys().iter().find(|key| key.short() == name).map(|key| key.name);
    match elsewhere.or_else(|| nearest(name, keys().iter().map(|key| key.name))) {
        Some(near) => format!("unknown key; is {near} meant?"),
        None => "unknown key; `tidelog config reference` lists all keys".into(),
    }
}

fn shortened(name: &str) -> String {
    name.chars().take(VALUE_CHARS_MAX).collect()
}

/// Returns the closest name within an edit distance of two from `wrong`.
fn nearest<'n>(wrong: &str, names: impl Iterator<Item = &'n str>) -> Option<&'n str> {
    if wrong.len() > VALUE_CHARS_MAX {
        return None;
    }
    names.map(|name| (distance(wrong, name), name)).filter(|(d, _)| *d <= 2).min().map(|(_, name)| name)
}

/// Returns the Levenshtein distance.
fn distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.chars().count()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut next = vec![i + 1];
        for ((y, above), above_left) in b.chars().zip(row.iter().skip(1)).zip(row.iter()) {
            let left = next.last().copied().unwrap_or(0);
            next.push((above_left + usize::from(x != y)).min(above + 1).min(left + 1));
        }
        row = next;
    }
    row.last().copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_between_words() {
        assert_eq!(distance("heartbeat", "heartbeat"), 0);
        assert_eq!(distance("hartbeat", "heartbeat"), 1);
        assert_eq!(distance("segmentsize", "segment_size"), 1);
        assert_eq!(distance("", "sync"), 4);
        assert_eq!(nearest("hartbeet", ["heartbeat", "sync"].into_iter()), Some("heartbeat"));
        assert_eq!(nearest("zzzzzz", ["heartbeat", "sync"].into_iter()), None);
    }
}
