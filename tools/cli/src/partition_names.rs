//! Replaces the ids of partitions in messages with their logs and numbers: `partition 2443737733915014` becomes
//! `partition orders/2`.
//!
//! Raft and the WAL know a partition only by its id, so the names are filled in when a line is printed. An id stays if
//! its name is unknown, as after the deletion of its log. The ids of the default log's partitions stay too, because
//! they equal their numbers.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock, PoisonError};
use tidelog::Engine;
use tidelog::logs::LogInfo;
use tidelog_types::PartitionId;
use tidelog_types::limits::PARTITIONS_MAX;

/// What may stand between the word `partition` and an id: in a sentence, in a field of a log line without and with
/// colours, and in a field of a log line in JSON.
const SEPARATORS: [&str; 4] = [" ", "=", "\x1b[0m\x1b[2m=\x1b[0m", "\":\""];

type Lookup = Box<dyn Fn(PartitionId) -> Option<String> + Send + Sync>;

/// The names of the partitions of the logs that the command has looked up.
static REMEMBERED: Mutex<BTreeMap<PartitionId, String>> = Mutex::new(BTreeMap::new());
/// Looks up a name in the catalog of the node that this process runs.
static NODE_CATALOG: OnceLock<Lookup> = OnceLock::new();

/// Makes the names of a log's partitions known.
pub(crate) fn remember(log: &LogInfo) {
    let names = log.partitions.iter().enumerate().map(|(number, id)| (id, format!("{}/{number}", log.name)));
    REMEMBERED.lock().unwrap_or_else(PoisonError::into_inner).extend(names);
}

/// Makes all names in a node's catalog known, including those that it gains later.
pub(crate) fn follow(engine: &Engine) {
    let handles = engine.handles();
    _ = NODE_CATALOG.set(Box::new(move |id| {
        let map = handles.catalog().map?;
        let entry = map.entry(id)?;
        Some(format!("{}/{}", map.log(entry.log)?.name, entry.number))
    }));
}

/// Returns `text` with the known names in place of the ids.
pub(crate) fn fill_in(text: &str) -> String {
    replace_ids(text, |id| {
        let remembered = REMEMBERED.lock().unwrap_or_else(PoisonError::into_inner).get(&id).cloned();
        remembered.or_else(|| NODE_CATALOG.get()?(id))
    })
}

fn replace_ids(text: &str, name_of: impl Fn(PartitionId) -> Option<String>) -> String {
    let mut out = String::with_capacity(text.len());
    for mut part in text.split_inclusive("partition") {
        // The offline commands take the id in their flag `--partition`.
        if !out.is_empty()
            && !out.ends_with("--partition")
            && let Some(separator) = SEPARATORS.iter().find(|separator| part.starts_with(**separator))
            && let after_separator = &part[separator.len()..]
            && let rest = after_separator.trim_start_matches(|c: char| c.is_ascii_digit())
            && let Ok(id @ PARTITIONS_MAX..) = after_separator[..after_separator.len() - rest.len()].parse()
            && let Some(name) = name_of(PartitionId(id))
        {
            out.extend([separator, name.as_str()]);
            part = rest;
        }
        out.push_str(part);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_ids_after_the_word_partition_are_replaced() {
        let fill_in = |text| replace_ids(text, |id| (id.get() <= 70_000).then(|| "orders/2".into()));
        for (text, expected) in [
            ("partition 70000: see partition 70000", "partition orders/2: see partition orders/2"),
            ("elected partition=70000 generation=70000", "elected partition=orders/2 generation=70000"),
            (r#"{"partition":"70000"}"#, r#"{"partition":"orders/2"}"#),
        ] {
            assert_eq!(fill_in(text), expected);
        }
        for text in
            ["partition 3", "partition 70001", "--partition 70000", " 70000", r#"{"partition":70000}"#]
        {
            assert_eq!(fill_in(text), text);
        }
    }
}
