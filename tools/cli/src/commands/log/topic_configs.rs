//! [`TopicConfigArgs`]: the flag `--config` of `log create` and `log alter`, which takes Kafka's topic configs.

use crate::failure::Failure;
use crate::{flag, logging};
use std::collections::BTreeSet;
use tidelog::Cluster;
use tidelog::logs::{LogChange, LogInfo};
use tidelog_kafka::ConfigEdit;
use tidelog_metadata::{LogSpec, Properties};
use tidelog_types::LogName;

#[derive(clap::Args, Debug)]
pub(super) struct TopicConfigArgs {
    /// Set one of Kafka's topic configs, such as cleanup.policy=compact. The flag can be repeated. These configs have
    /// an effect: cleanup.policy, retention.ms, retention.bytes, max.message.bytes, message.timestamp.type,
    /// delete.retention.ms, min.compaction.lag.ms, max.compaction.lag.ms, min.cleanable.dirty.ratio, segment.bytes,
    /// segment.ms, remote.storage.enable, remote.log.copy.disable, local.retention.ms and local.retention.bytes
    #[arg(short = 'c', long = "config", value_name = "KEY=VALUE", value_parser = flag::assignment)]
    configs: Vec<(String, String)>,
}

impl TopicConfigArgs {
    /// Returns the edit that first resets the configs in `resets`, or `None` if it would be empty.
    pub(super) fn edit(&self, log: &LogName, resets: &[String]) -> Result<Option<ConfigEdit>, Failure> {
        let mut names = BTreeSet::new();
        if let Some((name, _)) = self.configs.iter().find(|(name, _)| !names.insert(name)) {
            return Err(Failure::usage(format!("the topic config {name} is given twice")));
        }
        let resets = resets.iter().map(|name| (name.clone(), None));
        let configs = self.configs.iter().map(|(name, value)| (name.clone(), Some(value.clone())));
        let edit = ConfigEdit(resets.chain(configs).collect());
        if edit.0.is_empty() {
            return Ok(None);
        } else if log.as_str() == LogName::GROUPS {
            return Err(Failure::usage(format!("the log {log} is internal, so its topic configs are fixed")));
        }
        for name in edit.without_effect() {
            logging::eprint_line(&format!("warning: the topic config {name} has no effect in Tidelog"));
        }
        Ok(Some(edit))
    }
}

/// Warns if a log is tiered, but has nowhere to move its records.
pub(super) fn warn_of_missing_bucket(cluster: &Cluster, log: &LogInfo) {
    if log.local_retention().is_some() && matches!(cluster.archive().wait(), Ok(None)) {
        logging::eprint_line(&format!(
            "warning: log {} is tiered, but the cluster has no bucket. Set one with `tidelog cluster set --archive`",
            log.name
        ));
    }
}

/// Returns the options and the properties of a log after both the flags in `change` and the topic configs in `edit`.
/// `current` is the log, unless it is new.
pub(super) fn combine(
    current: Option<&LogInfo>,
    change: &LogChange,
    edit: &ConfigEdit,
) -> Result<(LogSpec, Properties), Failure> {
    let apply_flags = |spec| change.applied_to(spec).map_err(Failure::usage);
    let spec = apply_flags(current.map(LogInfo::spec).unwrap_or_default())?;
    let replicas = spec.replicas.or(current.map(|log| log.replicas));
    if replicas.is_none() && edit.0.iter().any(|(name, _)| name == "min.insync.replicas") {
        return Err(Failure::usage("min.insync.replicas cannot be checked without the number of replicas")
            .advise("pass --replicas too"));
    }
    let properties = current.map(|log| log.properties.clone()).unwrap_or_default();
    let (settings, properties) =
        edit.applied_to(spec.settings, properties, replicas.unwrap_or(1)).map_err(Failure::usage)?;
    let spec = LogSpec { settings, ..spec };
    if !apply_flags(spec).is_ok_and(|reapplied| reapplied.settings == settings) {
        return Err(Failure::usage("the log's topic configs contradict one of the flags").advise(
            "give each limit only once. To combine compaction with a retention, pass --config \
             cleanup.policy=compact,delete",
        ));
    }
    Ok((spec, properties))
}
