//! One configuration key: its type and bounds, and how its value is read into a [`Config`] and written back.

use super::unit;
use super::{BackEnd, Config, InitialMember, PlaceCheck, SecurityMode, Switch, SyncMethod};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_types::limits::{SHARDS_MAX, ZONE_BYTES_MAX};
use tidelog_types::{Address, NodeId};
use toml::Spanned;
use toml::de::DeValue;

/// Maximum number of initial members.
pub(super) const INITIAL_MEMBERS_MAX: usize = 64;
/// Longest name of a cluster, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// A key of the configuration.
pub struct Key {
    /// Section and name, such as `wal.segment_size`.
    pub name: &'static str,
    /// The nodes that have to agree on its value.
    pub scope: Scope,
    /// A human-readable description of the effect.
    pub effect: &'static str,
    pub(super) kind: ValueKind,
    pub(super) default: KeyDefault,
}

/// The nodes that have to agree on a key's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// The key identifies this node.
    Identity,
    /// The value is the same on every node, and fixed when the cluster is created.
    Cluster,
    /// The value shapes the log `default`. It is the same on all initial members at the bootstrap, and is ignored
    /// afterwards.
    Bootstrap,
    /// The value may differ from node to node and change at a restart.
    Node,
}

/// A key's value when neither a profile nor the configuration sets it.
#[derive(Clone, Copy)]
pub(super) enum KeyDefault {
    /// There is no default: the configuration has to set the key.
    Required,
    /// The default, as a user would write it.
    Given(&'static str),
    /// The default follows from other keys.
    Derived { rule: &'static str, derive: fn(&mut Config) },
}

impl KeyDefault {
    pub(super) fn given(&self) -> Option<&'static str> {
        if let KeyDefault::Given(text) = self { Some(text) } else { None }
    }
}

/// A whole number in a [`Config`], whatever its type there.
pub(super) struct Number {
    pub(super) get: fn(&Config) -> u64,
    pub(super) set: fn(&mut Config, u64),
}

/// Any other field of a [`Config`].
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
        step: u64,
    },
    Time {
        field: Field<Duration>,
        min: Duration,
        max: Duration,
    },
    NodeId(Field<NodeId>),
    Shards(Field<u32>),
    Cores(Field<Vec<u16>>),
    Name(Field<String>),
    /// With the word that stands for no address.
    Address(Field<Option<Address>>, &'static str),
    Zone(Field<String>),
    /// An address with placeholders.
    Pattern(Field<String>),
    Path(Field<PathBuf>),
    /// A path, or "none".
    File(Field<Option<PathBuf>>),
    Clients(Field<Vec<String>>),
    Security(Field<SecurityMode>),
    BackEnd(Field<BackEnd>),
    Sync(Field<SyncMethod>),
    Place(Field<PlaceCheck>),
    Switch(Field<Switch>),
    Flag(Field<bool>),
    InitialMembers(Field<Vec<InitialMember>>),
}

/// The value of `node.shards = "auto"`: one shard for each core that the process may use when the data directory is
/// created.
const AUTO: u32 = 0;
/// The keyword for an empty list of cores.
const ANY: &str = "any";
/// The keyword for an address that is derived from other keys.
const DERIVED: &str = "auto";
/// The keyword for a node without a zone.
const NO_ZONE: &str = "none";
/// The highest core number that fits into the system's CPU set.
const CORE_MAX: u16 = 1023;

const BACK_ENDS: [(&str, BackEnd); 3] =
    [("auto", BackEnd::Auto), ("uring", BackEnd::Uring), ("blocking", BackEnd::Blocking)];
const PLACES: [(&str, PlaceCheck); 2] =
    [("checked", PlaceCheck::Checked), ("unchecked", PlaceCheck::Unchecked)];
const MODES: [(&str, SecurityMode); 3] =
    [("auto", SecurityMode::Auto), ("tls", SecurityMode::Tls), ("open", SecurityMode::Open)];
const SWITCHES: [(&str, Switch); 2] = [("off", Switch::Off), ("on", Switch::On)];
const SYNCS: [(&str, SyncMethod); 3] =
    [("auto", SyncMethod::Auto), ("fdatasync", SyncMethod::Fdatasync), ("dsync", SyncMethod::Dsync)];

/// Receives a diagnostic about a range of the text.
pub(super) type DiagnosticSink<'a> = &'a mut dyn FnMut(Range<usize>, String);

impl Key {
    /// The section's name.
    pub fn section(&self) -> &'static str {
        self.name.split_once('.').map_or("", |(section, _)| section)
    }

    /// The name within its section.
    pub fn short(&self) -> &'static str {
        self.name.split_once('.').map_or(self.name, |(_, short)| short)
    }

    /// Describes the type and unit of the value.
    pub fn unit(&self) -> &'static str {
        match self.kind {
            ValueKind::Count { .. } | ValueKind::NodeId(_) => "a whole number",
            ValueKind::Size { .. } => "a size with its unit, such as 16MiB or 1.5GB",
            ValueKind::Time { .. } => "a duration with its unit, such as 50ms, 1.5s or 7d",
            ValueKind::Shards(_) => "a whole number, or \"auto\"",
            ValueKind::Cores(_) => "a list of cores such as \"0-3,8\", or \"any\"",
            ValueKind::Name(_) => "a name: letters, digits, '-', '_' and '.'",
            ValueKind::Address(_, DERIVED) => "IP:port or host:port, or \"auto\"",
            ValueKind::Address(..) => "IP:port or host:port, or \"none\"",
            ValueKind::Zone(_) => "a name, or \"none\"",
            ValueKind::Pattern(_) => "host:port, with placeholders",
            ValueKind::Path(_) => "a path",
            ValueKind::File(_) => "a path, or \"none\"",
            ValueKind::Clients(_) => "names in one text, separated by commas",
            ValueKind::Flag(_) => "true or false",
            ValueKind::BackEnd(_)
            | ValueKind::Sync(_)
            | ValueKind::Place(_)
            | ValueKind::Switch(_)
            | ValueKind::Security(_) => "a word",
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
                let range = format!("{} to {}", unit::size_text(*min), unit::size_text(*max));
                if *step == 1 { range } else { format!("{range}, a multiple of {}", unit::size_text(*step)) }
            }
            ValueKind::Time { min, max, .. } => {
                format!("{} to {}", unit::duration_text(*min), unit::duration_text(*max))
            }
            ValueKind::NodeId(_) => format!("1 to {}", NodeId::MAX),
            ValueKind::Shards(_) => format!("1 to {SHARDS_MAX}, or \"auto\""),
            ValueKind::Cores(_) => format!("numbers up to {CORE_MAX}, each once"),
            ValueKind::Name(_) => format!("1 to {NAME_BYTES_MAX} characters"),
            ValueKind::Pattern(_) | ValueKind::Address(..) => {
                format!("at most {} characters", Address::TEXT_BYTES_MAX)
            }
            ValueKind::Zone(_) => format!("1 to {ZONE_BYTES_MAX} bytes, without control characters"),
            ValueKind::Path(_) | ValueKind::File(_) => "not empty".into(),
            ValueKind::Clients(_) => "any number".into(),
            ValueKind::Security(_) => words(&MODES),
            ValueKind::BackEnd(_) => words(&BACK_ENDS),
            ValueKind::Sync(_) => words(&SYNCS),
            ValueKind::Place(_) => words(&PLACES),
            ValueKind::Switch(_) => words(&SWITCHES),
            ValueKind::Flag(_) => "false, true".into(),
            ValueKind::InitialMembers(_) => {
                format!("1 to {INITIAL_MEMBERS_MAX} nodes, each id and each address once")
            }
        }
    }

    /// Describes the default.
    pub fn default_text(&self) -> String {
        match self.default {
            KeyDefault::Required => "none; the key must be set".into(),
            KeyDefault::Given(text) => text.into(),
            KeyDefault::Derived { rule, .. } => rule.into(),
        }
    }

    /// Whether the configuration must set this key.
    pub fn required(&self) -> bool {
        matches!(self.default, KeyDefault::Required)
    }

    /// Whether the key only tunes speed and the use of resources. Profiles set only such keys.
    pub fn tunes(&self) -> bool {
        match self.section() {
            "io" | "wal" | "snapshot" => true,
            "node" => matches!(self.short(), "shards" | "cores"),
            "replication" => {
                !matches!(self.short(), "leader_first" | "lease_reads" | "clock_drift" | "time_step")
            }
            "limits" => self.short() != "session_expiry",
            _ => false,
        }
    }

    /// Returns the key's value in `config` as TOML, or `None` if it is unset.
    pub fn value(&self, config: &Config) -> Option<String> {
        Some(match &self.kind {
            ValueKind::Count { field, .. } => (field.get)(config).to_string(),
            ValueKind::Size { field, .. } => quoted(&unit::size_text((field.get)(config))),
            ValueKind::Time { field, .. } => quoted(&unit::duration_text(*(field.get)(config))),
            ValueKind::NodeId(field) => (field.get)(config).to_string(),
            ValueKind::Shards(field) => match (field.get)(config) {
                &AUTO => quoted("auto"),
                shards => shards.to_string(),
            },
            ValueKind::Cores(field) => quoted(&core_list((field.get)(config))),
            ValueKind::Name(field) => quoted((field.get)(config)),
            ValueKind::Address(field, unset) => {
                quoted(&(field.get)(config).as_ref().map_or(unset.to_string(), Address::to_string))
            }
            ValueKind::Zone(field) => match (field.get)(config).as_str() {
                "" => quoted(NO_ZONE),
                zone => quoted(zone),
            },
            ValueKind::Pattern(field) => quoted((field.get)(config)),
            ValueKind::Path(field) => quoted(&(field.get)(config).to_string_lossy()),
            ValueKind::File(field) => {
                quoted(&(field.get)(config).as_ref().map_or("none".into(), |it| it.to_string_lossy()))
            }
            ValueKind::Clients(field) => quoted(&(field.get)(config).join(",")),
            ValueKind::Security(field) => quoted(word(&MODES, (field.get)(config))),
            ValueKind::BackEnd(field) => quoted(word(&BACK_ENDS, (field.get)(config))),
            ValueKind::Sync(field) => quoted(word(&SYNCS, (field.get)(config))),
            ValueKind::Place(field) => quoted(word(&PLACES, (field.get)(config))),
            ValueKind::Flag(field) => (field.get)(config).to_string(),
            ValueKind::Switch(field) => quoted(word(&SWITCHES, (field.get)(config))),
            ValueKind::InitialMembers(field) => {
                let initial_members = (field.get)(config).iter().map(|initial_member| {
                    match initial_member.addresses.as_slice() {
                        [address] => {
                            format!("  {{ id = {}, address = \"{address}\" }},\n", initial_member.id)
                        }
                        many => {
                            let many: Vec<String> = many.iter().map(|a| quoted(&a.to_string())).collect();
                            format!(
                                "  {{ id = {}, addresses = [{}] }},\n",
                                initial_member.id,
                                many.join(", ")
                            )
                        }
                    }
                });
                format!("[\n{}]", initial_members.collect::<String>())
            }
        })
    }

    /// Sets a value from the text that the table and profiles use, which has no quotes.
    pub(super) fn set_text(&self, config: &mut Config, text: &str) -> Result<(), String> {
        match (&self.kind, text.parse::<u64>()) {
            (ValueKind::Count { .. } | ValueKind::Shards(_) | ValueKind::NodeId(_), Ok(number)) => {
                self.set_number(config, number)
            }
            _ => self.set_string(config, text),
        }
    }

    /// Reads a TOML value.
    pub(super) fn read(
        &self,
        config: &mut Config,
        value: &Spanned<DeValue<'_>>,
        complain: DiagnosticSink<'_>,
    ) {
        let result = match (value.get_ref(), &self.kind) {
            (_, ValueKind::InitialMembers(field)) => {
                if let Some(initial_members) = initial_members(value, complain) {
                    *(field.set)(config) = initial_members;
                }
                return;
            }
            (DeValue::Boolean(flag), ValueKind::Flag(_)) => self.set_string(config, &flag.to_string()),
            (DeValue::String(text), _) => self.set_string(config, text),
            (DeValue::Integer(number), _) => match u64::from_str_radix(number.as_str(), number.radix()) {
                Ok(number) => self.set_number(config, number),
                Err(_) => Err(format!("must be {} within {}", self.unit(), self.bounds())),
            },
            (other, _) => Err(format!("must be {}, not {}", self.unit(), named(other))),
        };
        if let Err(problem) = result {
            complain(value.span(), problem);
        }
    }

    fn set_number(&self, config: &mut Config, number: u64) -> Result<(), String> {
        match &self.kind {
            ValueKind::Count { field, min, max } => {
                self.within(number, *min, *max)?;
                (field.set)(config, number);
            }
            ValueKind::NodeId(field) => {
                self.within(number, 1, NodeId::MAX.0)?;
                *(field.set)(config) = NodeId(number);
            }
            ValueKind::Shards(field) => {
                self.within(number, 1, u64::from(SHARDS_MAX))?;
                *(field.set)(config) = u32::try_from(number).unwrap_or(SHARDS_MAX);
            }
            ValueKind::Size { .. } | ValueKind::Time { .. } => {
                return Err(format!("needs its unit: must be {}, in quotes", self.unit()));
            }
            _ => return Err(format!("must be {}, not a number", self.unit())),
        }
        Ok(())
    }

    fn set_string(&self, config: &mut Config, text: &str) -> Result<(), String> {
        match &self.kind {
            ValueKind::Size { field, min, max, step } => {
                let bytes = unit::size(text).map_err(|e| e.to_string())?;
                self.within(bytes, *min, *max)?;
                // Hardly any size in powers of 1000 is a multiple, so those are rounded down.
                if !bytes.is_multiple_of(*step) && (bytes < *step || !unit::is_decimal(text)) {
                    return Err(format!("must be a multiple of {}", unit::size_text(*step)));
                }
                (field.set)(config, bytes - bytes % step);
            }
            ValueKind::Time { field, min, max } => {
                let duration = unit::duration(text).map_err(|e| e.to_string())?;
                self.within(duration, *min, *max)?;
                *(field.set)(config) = duration;
            }
            ValueKind::Shards(field) if text == "auto" => *(field.set)(config) = AUTO,
            ValueKind::Cores(field) => {
                let cores = if text == ANY { Some(Vec::new()) } else { cores(text) };
                let problem = || format!("must be {}; {}", self.unit(), self.bounds());
                *(field.set)(config) = cores.ok_or_else(problem)?;
            }
            ValueKind::Name(field) => {
                let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
                if text.is_empty() || text.len() > NAME_BYTES_MAX || !text.chars().all(allowed) {
                    return Err(format!("must be {}, {}", self.unit(), self.bounds()));
                }
                *(field.set)(config) = text.into();
            }
            ValueKind::Address(field, unset) if text == *unset => *(field.set)(config) = None,
            ValueKind::Address(field, _) => *(field.set)(config) = Some(address(text)?),
            ValueKind::Pattern(field) => {
                address(
                    &crate::expand_pattern(text, 1, "host", 9092)
                        .ok_or("has another placeholder than {host}, {port}, {id} and {NUMBER+id}")?,
                )?;
                *(field.set)(config) = text.into();
            }
            ValueKind::Zone(field) => {
                if text.is_empty() || text.len() > ZONE_BYTES_MAX || text.chars().any(char::is_control) {
                    return Err(format!("must be {}; {}", self.unit(), self.bounds()));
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
                    .map_err(|why| format!("must be {}: {why}", self.unit()))?;
            }
            ValueKind::Security(field) => *(field.set)(config) = chosen(&MODES, text)?,
            ValueKind::BackEnd(field) => *(field.set)(config) = chosen(&BACK_ENDS, text)?,
            ValueKind::Sync(field) => *(field.set)(config) = chosen(&SYNCS, text)?,
            ValueKind::Place(field) => *(field.set)(config) = chosen(&PLACES, text)?,
            ValueKind::Flag(field) => {
                *(field.set)(config) =
                    text.parse().map_err(|_| format!("must be one of {}", self.bounds()))?
            }
            ValueKind::Switch(field) => *(field.set)(config) = chosen(&SWITCHES, text)?,
            ValueKind::Count { .. }
            | ValueKind::NodeId(_)
            | ValueKind::Shards(_)
            | ValueKind::InitialMembers(_) => {
                return Err(format!("must be {}, not text", self.unit()));
            }
        }
        Ok(())
    }

    fn within<T: PartialOrd>(&self, value: T, min: T, max: T) -> Result<(), String> {
        if value < min || value > max { Err(format!("must be within {}", self.bounds())) } else { Ok(()) }
    }
}

/// Parses a list of cores such as `0-3,8`, keeping its order. Returns `None` if it is malformed or has a duplicate.
fn cores(text: &str) -> Option<Vec<u16>> {
    let number = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse().ok().filter(|core| digits && *core <= CORE_MAX)
    };
    let mut cores = Vec::new();
    for part in text.split(',').map(str::trim) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last): (u16, u16) = (number(first)?, number(last)?);
        for core in first..=last {
            if cores.contains(&core) {
                return None;
            }
            cores.push(core);
        }
        if first > last {
            return None;
        }
    }
    Some(cores)
}

/// Formats cores as the shortest list that keeps their order.
fn core_list(cores: &[u16]) -> String {
    let runs = cores.chunk_by(|core, next| core.checked_add(1) == Some(*next));
    let runs: Vec<String> = runs
        .filter_map(|run| match run {
            [only] => Some(only.to_string()),
            [first, .., last] => Some(format!("{first}-{last}")),
            [] => None,
        })
        .collect();
    if runs.is_empty() { ANY.into() } else { runs.join(",") }
}

/// Parses and sorts the list of initial members. Returns `None` if anything in it is invalid.
fn initial_members(value: &Spanned<DeValue<'_>>, complain: DiagnosticSink<'_>) -> Option<Vec<InitialMember>> {
    let Some(list) = value.get_ref().as_array() else {
        complain(value.span(), "must be a list such as [{ id = 1, address = \"10.0.0.1:7101\" }]".into());
        return None;
    };
    if list.is_empty() || list.len() > INITIAL_MEMBERS_MAX {
        complain(value.span(), format!("must have 1 to {INITIAL_MEMBERS_MAX} nodes, has {}", list.len()));
        return None;
    }
    let mut found: Vec<InitialMember> = Vec::new();
    let mut sound = true;
    let mut complain = |span: Range<usize>, problem: String| {
        sound = false;
        complain(span, problem);
    };
    for item in list {
        let Some(initial_member) = initial_member(item, &mut complain) else { continue };
        if found.iter().any(|f| f.id == initial_member.id) {
            complain(item.span(), format!("id {} is there twice", initial_member.id));
        }
        for (at, address) in initial_member.addresses.iter().enumerate() {
            let twice = address.port() != 0 && initial_member.addresses[..at].contains(address);
            if twice || found.iter().any(|f| f.addresses.contains(address)) {
                complain(item.span(), format!("address {address} is there twice"));
            }
            if list.len() > 1 && (address.port() == 0 || address.is_wildcard()) {
                let problem =
                    format!("{address} cannot be dialled by the other nodes: it needs a host and a port");
                complain(item.span(), problem);
            }
        }
        found.push(initial_member);
    }
    found.sort_by_key(|f| f.id);
    sound.then_some(found)
}

fn initial_member(item: &Spanned<DeValue<'_>>, complain: DiagnosticSink<'_>) -> Option<InitialMember> {
    let Some(table) = item.get_ref().as_table() else {
        complain(item.span(), "must be a table such as { id = 1, address = \"10.0.0.1:7101\" }".into());
        return None;
    };
    let (mut id, mut addresses, mut sound) = (None, None, true);
    for (name, value) in table {
        let read = match (name.get_ref().as_ref(), value.get_ref()) {
            ("id", DeValue::Integer(n)) => match u64::from_str_radix(n.as_str(), n.radix()) {
                Ok(n) if n > NodeId::MAX.0 => Err(format!("id must be at most {}", NodeId::MAX)),
                Ok(n) if n > 0 => {
                    id = Some(NodeId(n));
                    Ok(())
                }
                _ => Err("id must be a whole number, 1 or more".into()),
            },
            ("id", _) => Err("id must be a whole number, 1 or more".into()),
            ("address", DeValue::String(text)) => address(text).map(|a| addresses = Some(vec![a])),
            ("addresses", DeValue::Array(list)) if !list.is_empty() => {
                let list: Result<Vec<Address>, String> = list
                    .iter()
                    .map(|a| match a.get_ref() {
                        DeValue::String(text) => address(text),
                        other => Err(format!(
                            "an address is a text such as \"10.0.0.1:7101\", not {}",
                            named(other)
                        )),
                    })
                    .collect();
                list.map(|list| addresses = Some(list))
            }
            ("address", _) => Err("address must be a text such as \"10.0.0.1:7101\"".into()),
            ("addresses", _) => Err("addresses must be a list of texts, one for each shard".into()),
            (other, _) => Err(format!("unknown key {other:?}; a node has id and address or addresses")),
        };
        if let Err(problem) = read {
            sound = false;
            complain(value.span(), problem);
        }
    }
    if sound && table.contains_key("address") && table.contains_key("addresses") {
        sound = false;
        complain(item.span(), "has both address and addresses: one of them says it".into());
    }
    if !sound {
        return None;
    }
    let missing = if id.is_none() { "id" } else { "address" };
    match (id, addresses) {
        (Some(id), Some(addresses)) => Some(InitialMember { id, addresses }),
        _ => {
            complain(item.span(), format!("{missing} is missing"));
            None
        }
    }
}

fn address(text: &str) -> Result<Address, String> {
    text.parse().map_err(|error| format!("{text:?} is not an address: {error}"))
}

fn quoted(text: &str) -> String {
    toml::Value::String(text.into()).to_string()
}

fn words<T>(all: &[(&str, T)]) -> String {
    all.iter().map(|(name, _)| format!("{name:?}")).collect::<Vec<_>>().join(", ")
}

fn word<T: PartialEq>(all: &[(&'static str, T)], value: &T) -> &'static str {
    all.iter().find(|(_, v)| v == value).map_or("", |(name, _)| name)
}

fn chosen<T: Copy>(all: &[(&str, T)], text: &str) -> Result<T, String> {
    let found = all.iter().find(|(name, _)| *name == text);
    found.map(|(_, value)| *value).ok_or_else(|| format!("must be one of {}", words(all)))
}

/// The name of a TOML value's type, for error messages.
fn named(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "text",
        DeValue::Integer(_) => "a whole number",
        DeValue::Float(_) => "a number with a point",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}
