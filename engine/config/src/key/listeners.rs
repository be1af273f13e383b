//! Parses and formats the value of `kafka.listeners`, which lists the additional ports for Kafka clients.

use super::{DiagnosticSink, Key, is_name, toml_string};
use crate::{Config, KafkaListener};
use toml::Spanned;
use toml::de::DeValue;

/// Maximum number of items of `kafka.listeners`.
pub(super) const LISTENERS_MAX: usize = 8;
/// The keys of the section `[kafka]` that each item of `kafka.listeners` has too.
const LISTENER_KEYS: [&str; 7] =
    ["listen", "advertise", "protocol", "tls_certificate", "tls_key", "tls_client_ca", "allow_tls12"];

fn listener_keys() -> impl Iterator<Item = &'static Key> {
    crate::keys().iter().filter(|key| key.section() == "kafka" && LISTENER_KEYS.contains(&key.short_name()))
}

/// Parses the items of `kafka.listeners`. Returns `None` if anything in them is invalid.
pub(super) fn parse_listeners(
    value: &Spanned<DeValue<'_>>,
    report: DiagnosticSink<'_>,
) -> Option<Vec<KafkaListener>> {
    let Some(list) = value.get_ref().as_array().filter(|list| list.len() <= LISTENERS_MAX) else {
        let example = "{ name = \"external\", listen = \"0.0.0.0:9094\" }";
        report(value.span(), format!("must be a list of at most {LISTENERS_MAX} tables such as {example}"));
        return None;
    };
    let listeners = Vec::from_iter(list.iter().map(|item| parse_listener(item, report)));
    listeners.into_iter().collect()
}

/// Parses an item as the section `[kafka]` of a separate configuration, so that it has the same syntax and defaults.
fn parse_listener(item: &Spanned<DeValue<'_>>, report: DiagnosticSink<'_>) -> Option<KafkaListener> {
    let mut config = Config::defaults();
    let mut name = None;
    let mut problems = Vec::new();
    for (key_name, value) in item.get_ref().as_table().into_iter().flatten() {
        let span = key_name.span();
        let key_name: &str = key_name.get_ref().as_ref();
        if key_name == "name" {
            name = value.get_ref().as_str().filter(|name| is_name(name));
        } else if let Some(key) = listener_keys().find(|key| key.short_name() == key_name) {
            key.set_toml(&mut config, value, &mut |span, problem| {
                problems.push((span, format!("{key_name} {problem}")))
            });
        } else {
            problems.push((span, format!("unknown key; valid keys: name, {}", LISTENER_KEYS.join(", "))));
        }
    }
    if name.is_none() {
        problems.push((item.span(), "a listener needs a name of letters, digits, '-', '_' and '.'".into()));
    } else if problems.is_empty() && config.kafka.listen.is_none() {
        problems.push((item.span(), "a listener needs listen, an address such as \"0.0.0.0:9094\"".into()));
    }
    let is_valid = problems.is_empty();
    for (span, problem) in problems {
        report(span, problem);
    }
    config.kafka.to_listener(name?).filter(|_| is_valid)
}

pub(super) fn format_listeners(listeners: &[KafkaListener]) -> String {
    let items = listeners.iter().map(|listener| {
        let mut config = Config::blank();
        config.kafka.set_listener(listener.clone());
        let keys = listener_keys()
            .filter_map(|key| Some(format!(", {} = {}", key.short_name(), key.value(&config)?)));
        format!("  {{ name = {}{} }},\n", toml_string(&listener.name), keys.collect::<String>())
    });
    if listeners.is_empty() { "[]".into() } else { format!("[\n{}]", items.collect::<String>()) }
}
