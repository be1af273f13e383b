//! The definition of one configuration key: its type and bounds, how its value is parsed into a [`Config`], and how it
//! is formatted again.

mod initial_members;
mod listeners;

use super::kafka::{KafkaListener, KafkaProtocol, expand_pattern};
use super::unit;
use super::{BackEnd, Config, InitialMember, SecurityMode, Switch, SyncMethod};
use initial_members::{format_initial_members, parse_initial_members};
use listeners::{LISTENERS_MAX, format_listeners, parse_listeners};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_types::limits::{SHARDS_MAX, ZONE_BYTES_MAX};
use tidelog_types::{Address, NodeId};
use toml::Spanned;
use toml::de::DeValue;

/// Maximum number of initial members (`cluster.nodes`).
pub(super) const INITIAL_MEMBERS_MAX: usize = 64;
/// Maximum length of a cluster name, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// The definition of a configuration key.
pub struct Key {
    /// Section and name, such as `wal.segment_size`.
    pub name: &'static str,
    /// Which nodes have to agree on the key's value.
    pub scope: Scope,
    /// The help text, which describes what the key does.
    pub effect: &'static str,
    pub(super) kind: ValueKind,
    pub(super) default: KeyDefault,
}

/// Which nodes have to agree on a key's value, and when the value may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// The key identifies this node.
    Identity,
    /// The value is the same on every node, and fixed when the cluster is created.
    Cluster,
    /// The value configures the log named `default` when the cluster is bootstrapped. It is the same on all initial
    /// members at that time, and is ignored afterwards.
    Bootstrap,
    /// The value may differ from node to node, and may change across restarts.
    Node,
}

/// A key's value when neither the configuration nor a profile sets it.
#[derive(Clone, Copy)]
pub(super) enum KeyDefault {
    /// There is no default: the configuration has to set the key.
    Required,
    /// A fixed default, written as a user would write it.
    Literal(&'static str),
    /// The default is derived from other keys: `derive` computes it, and `rule` describes it to users.
    Derived { rule: &'static str, derive: fn(&mut Config) },
}

impl KeyDefault {
    pub(super) fn literal(&self) -> Option<&'static str> {
        if let KeyDefault::Literal(text) = self { Some(text) } else { None }
    }
}

/// Accessors for an integer field of a [`Config`]. They convert between `u64` and the field's own type.
pub(super) struct Number {
    pub(super) get: fn(&Config) -> u64,
    pub(super) set: fn(&mut Config, u64),
}

/// Accessors for any other field of a [`Config`]. `set` returns a mutable reference, through which the caller assigns.
pub(super) struct Field<T: 'static> {
    pub(super) get: fn(&Config) -> &T,
    pub(super) set: fn(&mut Config) -> &mut T,
}

/// The type and bounds of a key's value.
pub(super) enum ValueKind {
    Count {
        field: Number,
        min: u64,
        max: u64,
    },
    Size {
        field: Number,
        min: u64,
        max: u64,
        /// The size must be a multiple of this number of bytes.
        step: u64,
    },
    Time {
        field: Field<Duration>,
        min: Duration,
        max: Duration,
    },
    NodeId(Field<NodeId>),
    Shards(Field<u32>),
    Cpus(Field<Vec<u16>>),
    Name(Field<String>),
    /// An optional address. The string is the keyword that stands for `None`, such as "auto".
    Address(Field<Option<Address>>, &'static str),
    /// The name of a failure domain (a zone or a host). The keyword "none" is stored as an empty string.
    Zone(Field<String>),
    /// An address with placeholders such as `{host}` and `{id}`.
    Pattern(Field<String>),
    Path(Field<PathBuf>),
    /// A path, or "none".
    File(Field<Option<PathBuf>>),
    /// A comma-separated list of client names.
    Clients(Field<Vec<String>>),
    Security(Field<SecurityMode>),
    BackEnd(Field<BackEnd>),
    Sync(Field<SyncMethod>),
    /// "on" or "off".
    Switch(Field<Switch>),
    /// `true` or `false`.
    Flag(Field<bool>),
    InitialMembers(Field<Vec<InitialMember>>),
    KafkaProtocol(Field<KafkaProtocol>),
    Listeners(Field<Vec<KafkaListener>>),
}

/// The value of `node.shards = "auto"`: one shard for each CPU that the process may use when the data directory is
/// created.
const AUTO_SHARDS: u32 = 0;
/// The keyword for an empty list of CPUs, which means that shards are not pinned.
const ANY_CPU: &str = "any";
/// The keyword for an address that is derived from other keys.
const AUTO_ADDRESS: &str = "auto";
/// The keyword for a node without a zone.
const NO_ZONE: &str = "none";
/// The highest CPU number that fits into the system's CPU affinity mask (`cpu_set_t`).
const CPU_MAX: u16 = 1023;

const BACKENDS: [(&str, BackEnd); 3] =
    [("auto", BackEnd::Auto), ("uring", BackEnd::Uring), ("blocking", BackEnd::Blocking)];
const SECURITY_MODES: [(&str, SecurityMode); 4] = [
    ("auto", SecurityMode::Auto),
    ("tls", SecurityMode::Tls),
    ("prefer_tls", SecurityMode::PreferTls),
    ("plaintext", SecurityMode::Plaintext),
];
const KAFKA_PROTOCOLS: [(&str, KafkaProtocol); 6] = [
    ("auto", KafkaProtocol::Auto),
    ("plaintext", KafkaProtocol::Plaintext),
    ("ssl", KafkaProtocol::Ssl),
    ("ssl_anonymous", KafkaProtocol::SslAnonymous),
    ("sasl_plaintext", KafkaProtocol::SaslPlaintext),
    ("sasl_ssl", KafkaProtocol::SaslSsl),
];
const SWITCHES: [(&str, Switch); 2] = [("off", Switch::Off), ("on", Switch::On)];
const SYNC_METHODS: [(&str, SyncMethod); 3] =
    [("auto", SyncMethod::Auto), ("fdatasync", SyncMethod::Fdatasync), ("dsync", SyncMethod::Dsync)];

/// A callback that receives each problem, together with the byte range of the document that it concerns.
pub(super) type DiagnosticSink<'a> = &'a mut dyn FnMut(Range<usize>, String);

impl Key {
    /// The section's name.
    pub fn section(&self) -> &'static str {
        self.name.split_once('.').map_or("", |(section, _)| section)
    }

    /// The name without its section, such as `segment_size`.
    pub fn short_name(&self) -> &'static str {
        self.name.split_once('.').map_or(self.name, |(_, short_name)| short_name)
    }

    /// Describes the type and unit of the value.
    pub fn type_description(&self) -> &'static str {
        match self.kind {
            ValueKind::Count { .. } | ValueKind::NodeId(_) => "a whole number",
            ValueKind::Size { .. } => "a size with its unit, such as 16MiB or 1.5GB",
            ValueKind::Time { .. } => "a duration with its unit, such as 50ms, 1.5s or 7d",
            ValueKind::Shards(_) => "a whole number, or \"auto\"",
            ValueKind::Cpus(_) => "a list of CPUs such as \"0-3,8\", or \"any\"",
            ValueKind::Name(_) => "a name: letters, digits, '-', '_' and '.'",
            ValueKind::Address(_, AUTO_ADDRESS) => "IP:port or host:port, or \"auto\"",
            ValueKind::Address(..) => "IP:port or host:port, or \"none\"",
            ValueKind::Zone(_) => "a name, or \"none\"",
            ValueKind::Pattern(_) => "host:port, with placeholders",
            ValueKind::Path(_) => "a path",
            ValueKind::File(_) => "a path, or \"none\"",
            ValueKind::Clients(_) => "a string of comma-separated names",
            ValueKind::Flag(_) => "true or false",
            ValueKind::BackEnd(_)
            | ValueKind::Sync(_)
            | ValueKind::Switch(_)
            | ValueKind::KafkaProtocol(_)
            | ValueKind::Security(_) => "a word",
            ValueKind::Listeners(_) => "a list of tables such as { name, listen, advertise, protocol }",
            ValueKind::InitialMembers(_) => {
                "a list of { id, address } or { id, addresses = [one for each shard] }"
            }
        }
    }

    /// Describes the allowed values.
    pub fn bounds(&self) -> String {
        match &self.kind {
            ValueKind::Count { min, max, .. } => format!("{min} to {max}"),
            ValueKind::Size { min, max, step, .. } => {
                let range = format!("{} to {}", unit::format_size(*min), unit::format_size(*max));
                if *step == 1 {
                    range
                } else {
                    format!("{range}, a multiple of {}", unit::format_size(*step))
                }
            }
            ValueKind::Time { min, max, .. } => {
                format!("{} to {}", unit::format_duration(*min), unit::format_duration(*max))
            }
            ValueKind::NodeId(_) => format!("1 to {}", NodeId::MAX),
            ValueKind::Shards(_) => format!("1 to {SHARDS_MAX}, or \"auto\""),
            ValueKind::Cpus(_) => format!("numbers up to {CPU_MAX}, without duplicates"),
            ValueKind::Name(_) => format!("1 to {NAME_BYTES_MAX} characters"),
            ValueKind::Pattern(_) | ValueKind::Address(..) => {
                format!("at most {} characters", Address::TEXT_BYTES_MAX)
            }
            ValueKind::Zone(_) => format!("1 to {ZONE_BYTES_MAX} bytes, without control characters"),
            ValueKind::Path(_) | ValueKind::File(_) => "not empty".into(),
            ValueKind::Clients(_) => "any number".into(),
            ValueKind::Security(_) => list_keywords(&SECURITY_MODES),
            ValueKind::KafkaProtocol(_) => list_keywords(&KAFKA_PROTOCOLS),
            ValueKind::Listeners(_) => format!("at most {LISTENERS_MAX} listeners"),
            ValueKind::BackEnd(_) => list_keywords(&BACKENDS),
            ValueKind::Sync(_) => list_keywords(&SYNC_METHODS),
            ValueKind::Switch(_) => list_keywords(&SWITCHES),
            ValueKind::Flag(_) => "false, true".into(),
            ValueKind::InitialMembers(_) => {
                format!("1 to {INITIAL_MEMBERS_MAX} nodes, with unique ids and addresses")
            }
        }
    }

    /// Describes the default.
    pub fn default_text(&self) -> String {
        match self.default {
            KeyDefault::Required => "none; the key must be set".into(),
            KeyDefault::Literal(text) => text.into(),
            KeyDefault::Derived { rule, .. } => rule.into(),
        }
    }

    /// Whether the configuration must set this key.
    pub fn is_required(&self) -> bool {
        matches!(self.default, KeyDefault::Required)
    }

    /// Whether the key affects only performance and resource usage. Profiles may set only tunable keys.
    pub fn is_tunable(&self) -> bool {
        match self.section() {
            "io" | "wal" | "snapshot" => true,
            "node" => matches!(self.short_name(), "shards" | "cpus"),
            "replication" => !matches!(self.short_name(), "leader_first" | "lease_reads"),
            "limits" => self.short_name() != "session_expiry",
            _ => false,
        }
    }

    /// Returns the key's value in `config` as TOML, or `None` if it is unset.
    pub fn value(&self, config: &Config) -> Option<String> {
        Some(match &self.kind {
            ValueKind::Count { field, .. } => (field.get)(config).to_string(),
            ValueKind::Size { field, .. } => toml_string(&unit::format_size((field.get)(config))),
            ValueKind::Time { field, .. } => toml_string(&unit::format_duration(*(field.get)(config))),
            ValueKind::NodeId(field) => (field.get)(config).to_string(),
            ValueKind::Shards(field) => match (field.get)(config) {
                &AUTO_SHARDS => toml_string("auto"),
                shards => shards.to_string(),
            },
            ValueKind::Cpus(field) => toml_string(&format_cpus((field.get)(config))),
            ValueKind::Name(field) => toml_string((field.get)(config)),
            ValueKind::Address(field, none_keyword) => toml_string(
                &(field.get)(config).as_ref().map_or(none_keyword.to_string(), Address::to_string),
            ),
            ValueKind::Zone(field) => match (field.get)(config).as_str() {
                "" => toml_string(NO_ZONE),
                zone => toml_string(zone),
            },
            ValueKind::Pattern(field) => toml_string((field.get)(config)),
            ValueKind::Path(field) => toml_string(&(field.get)(config).to_string_lossy()),
            ValueKind::File(field) => toml_string(
                &(field.get)(config).as_ref().map_or("none".into(), |path| path.to_string_lossy()),
            ),
            ValueKind::Clients(field) => toml_string(&(field.get)(config).join(",")),
            ValueKind::Security(field) => toml_string(keyword_of(&SECURITY_MODES, (field.get)(config))),
            ValueKind::KafkaProtocol(field) => toml_string(keyword_of(&KAFKA_PROTOCOLS, (field.get)(config))),
            ValueKind::Listeners(field) => format_listeners((field.get)(config)),
            ValueKind::BackEnd(field) => toml_string(keyword_of(&BACKENDS, (field.get)(config))),
            ValueKind::Sync(field) => toml_string(keyword_of(&SYNC_METHODS, (field.get)(config))),
            ValueKind::Flag(field) => (field.get)(config).to_string(),
            ValueKind::Switch(field) => toml_string(keyword_of(&SWITCHES, (field.get)(config))),
            ValueKind::InitialMembers(field) => format_initial_members((field.get)(config)),
        })
    }

    /// Sets the value from an unquoted string, the form that defaults and built-in profiles use.
    pub(super) fn set_text(&self, config: &mut Config, text: &str) -> Result<(), String> {
        match (&self.kind, text.parse::<u64>()) {
            (ValueKind::Count { .. } | ValueKind::Shards(_) | ValueKind::NodeId(_), Ok(number)) => {
                self.set_number(config, number)
            }
            _ => self.set_string(config, text),
        }
    }

    /// Sets the value from TOML, and passes any problems to `report`.
    pub(super) fn set_toml(
        &self,
        config: &mut Config,
        value: &Spanned<DeValue<'_>>,
        report: DiagnosticSink<'_>,
    ) {
        let result = match (value.get_ref(), &self.kind) {
            (_, ValueKind::InitialMembers(field)) => {
                if let Some(initial_members) = parse_initial_members(value, report) {
                    *(field.set)(config) = initial_members;
                }
                return;
            }
            // The builder passes the list as TOML text inside a string, which `set_string` parses below.
            (list, ValueKind::Listeners(field)) if !list.is_str() => {
                if let Some(listeners) = parse_listeners(value, report) {
                    *(field.set)(config) = listeners;
                }
                return;
            }
            (DeValue::Boolean(flag), ValueKind::Flag(_)) => self.set_string(config, &flag.to_string()),
            (DeValue::String(text), _) => self.set_string(config, text),
            (DeValue::Integer(number), _) => match u64::from_str_radix(number.as_str(), number.radix()) {
                Ok(number) => self.set_number(config, number),
                Err(_) => Err(format!("must be {} within {}", self.type_description(), self.bounds())),
            },
            (other, _) => Err(format!("must be {}, not {}", self.type_description(), toml_type_name(other))),
        };
        if let Err(problem) = result {
            report(value.span(), problem);
        }
    }

    fn set_number(&self, config: &mut Config, number: u64) -> Result<(), String> {
        match &self.kind {
            ValueKind::Count { field, min, max } => {
                self.check_bounds(number, *min, *max)?;
                (field.set)(config, number);
            }
            ValueKind::NodeId(field) => {
                self.check_bounds(number, 1, NodeId::MAX.0)?;
                *(field.set)(config) = NodeId(number);
            }
            ValueKind::Shards(field) => {
                self.check_bounds(number, 1, u64::from(SHARDS_MAX))?;
                *(field.set)(config) = u32::try_from(number).unwrap_or(SHARDS_MAX);
            }
            ValueKind::Size { .. } | ValueKind::Time { .. } => {
                return Err(format!("has no unit: must be {}, in quotes", self.type_description()));
            }
            _ => return Err(format!("must be {}, not a number", self.type_description())),
        }
        Ok(())
    }

    fn set_string(&self, config: &mut Config, text: &str) -> Result<(), String> {
        match &self.kind {
            ValueKind::Size { field, min, max, step } => {
                let bytes = unit::parse_size(text).map_err(|e| e.to_string())?;
                self.check_bounds(bytes, *min, *max)?;
                // A size in decimal units (powers of 1000) is hardly ever a multiple of the step, so it is rounded down
                // instead of rejected.
                if !bytes.is_multiple_of(*step) && (bytes < *step || !unit::is_decimal(text)) {
                    return Err(format!("must be a multiple of {}", unit::format_size(*step)));
                }
                (field.set)(config, bytes - bytes % step);
            }
            ValueKind::Time { field, min, max } => {
                let duration = unit::parse_duration(text).map_err(|e| e.to_string())?;
                self.check_bounds(duration, *min, *max)?;
                *(field.set)(config) = duration;
            }
            ValueKind::Shards(field) if text == "auto" => *(field.set)(config) = AUTO_SHARDS,
            ValueKind::Cpus(field) => {
                let cpus = if text == ANY_CPU { Some(Vec::new()) } else { parse_cpus(text) };
                let problem = || format!("must be {}; {}", self.type_description(), self.bounds());
                *(field.set)(config) = cpus.ok_or_else(problem)?;
            }
            ValueKind::Name(field) => {
                if !is_name(text) {
                    return Err(format!("must be {}, {}", self.type_description(), self.bounds()));
                }
                *(field.set)(config) = text.into();
            }
            ValueKind::Address(field, none_keyword) if text == *none_keyword => *(field.set)(config) = None,
            ValueKind::Address(field, _) => *(field.set)(config) = Some(parse_address(text)?),
            ValueKind::Pattern(field) => {
                // Validates the pattern by expanding it with a sample node ID, host and port.
                parse_address(&expand_pattern(text, 1, "host", 9092).ok_or(
                    "has an unknown placeholder; valid placeholders: {host}, {port}, {id} and {NUMBER+id}",
                )?)?;
                *(field.set)(config) = text.into();
            }
            ValueKind::Zone(field) => {
                if text.is_empty() || text.len() > ZONE_BYTES_MAX || text.chars().any(char::is_control) {
                    return Err(format!("must be {}; {}", self.type_description(), self.bounds()));
                }
                *(field.set)(config) = if text == NO_ZONE { String::new() } else { text.into() };
            }
            ValueKind::Path(_) | ValueKind::File(_) if text.is_empty() || text.contains('\0') => {
                return Err("must be a path that is not empty and has no NUL in it".into());
            }
            ValueKind::Path(field) => *(field.set)(config) = text.into(),
            ValueKind::File(field) => *(field.set)(config) = (text != "none").then(|| text.into()),
            ValueKind::Clients(field) => {
                let names = text.split_terminator(',').map(str::trim);
                let names =
                    names.map(|name| tidelog_types::Principal::check_name(name).map(|()| name.to_owned()));
                *(field.set)(config) = names
                    .collect::<Result<_, _>>()
                    .map_err(|reason| format!("must be {}: {reason}", self.type_description()))?;
            }
            ValueKind::Security(field) => *(field.set)(config) = parse_keyword(&SECURITY_MODES, text)?,
            ValueKind::KafkaProtocol(field) => *(field.set)(config) = parse_keyword(&KAFKA_PROTOCOLS, text)?,
            ValueKind::Listeners(field) => {
                let value =
                    DeValue::parse(text).map_err(|error| format!("invalid TOML: {}", error.message()))?;
                let mut problems = Vec::new();
                let listeners = parse_listeners(&value, &mut |_, problem| problems.push(problem));
                *(field.set)(config) = listeners.ok_or_else(|| problems.join("; "))?;
            }
            ValueKind::BackEnd(field) => *(field.set)(config) = parse_keyword(&BACKENDS, text)?,
            ValueKind::Sync(field) => *(field.set)(config) = parse_keyword(&SYNC_METHODS, text)?,
            ValueKind::Flag(field) => {
                *(field.set)(config) =
                    text.parse().map_err(|_| format!("must be one of {}", self.bounds()))?
            }
            ValueKind::Switch(field) => *(field.set)(config) = parse_keyword(&SWITCHES, text)?,
            ValueKind::Count { .. }
            | ValueKind::NodeId(_)
            | ValueKind::Shards(_)
            | ValueKind::InitialMembers(_) => {
                return Err(format!("must be {}, not a string", self.type_description()));
            }
        }
        Ok(())
    }

    fn check_bounds<T: PartialOrd>(&self, value: T, min: T, max: T) -> Result<(), String> {
        if value < min || value > max { Err(format!("must be within {}", self.bounds())) } else { Ok(()) }
    }
}

/// Parses a list of CPUs such as `0-3,8`, keeping its order. Returns `None` if it is malformed or has a duplicate.
fn parse_cpus(text: &str) -> Option<Vec<u16>> {
    let parse_cpu = |text: &str| {
        let all_digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse().ok().filter(|cpu| all_digits && *cpu <= CPU_MAX)
    };
    let mut cpus = Vec::new();
    for part in text.split(',').map(str::trim) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: u16 = parse_cpu(first)?;
        let last: u16 = parse_cpu(last)?;
        for cpu in first..=last {
            if cpus.contains(&cpu) {
                return None;
            }
            cpus.push(cpu);
        }
        if first > last {
            return None;
        }
    }
    Some(cpus)
}

/// Formats CPUs as the shortest list that keeps their order.
fn format_cpus(cpus: &[u16]) -> String {
    let ranges = cpus.chunk_by(|cpu, next| cpu.checked_add(1) == Some(*next));
    let ranges: Vec<String> = ranges
        .filter_map(|range| match range {
            [only] => Some(only.to_string()),
            [first, .., last] => Some(format!("{first}-{last}")),
            [] => None,
        })
        .collect();
    if ranges.is_empty() { ANY_CPU.into() } else { ranges.join(",") }
}

fn is_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.chars().all(is_allowed)
}

fn parse_address(text: &str) -> Result<Address, String> {
    text.parse().map_err(|error| format!("{text:?} is not an address: {error}"))
}

fn toml_string(text: &str) -> String {
    toml::Value::String(text.into()).to_string()
}

fn list_keywords<T>(choices: &[(&str, T)]) -> String {
    choices.iter().map(|(name, _)| format!("{name:?}")).collect::<Vec<_>>().join(", ")
}

fn keyword_of<T: PartialEq>(choices: &[(&'static str, T)], value: &T) -> &'static str {
    choices.iter().find(|(_, choice)| choice == value).map_or("", |(name, _)| name)
}

fn parse_keyword<T: Copy>(choices: &[(&str, T)], text: &str) -> Result<T, String> {
    let found = choices.iter().find(|(name, _)| *name == text);
    found.map(|(_, value)| *value).ok_or_else(|| format!("must be one of {}", list_keywords(choices)))
}

/// The name of a TOML value's type, for error messages.
fn toml_type_name(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "a whole number",
        DeValue::Float(_) => "a floating-point number",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}
