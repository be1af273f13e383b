//! [`ConfigEdit`] changes topic configs for a client of the native protocol, by the same rules as the gateway.

use super::settings::{CLEANUP_POLICY, Effect, Setting};
use super::{TopicConfig, value_in};
use futures_util::{StreamExt, TryStreamExt, stream};
use tidelog_metadata::{LogInfo, Properties};
use tidelog_node::Cluster;
use tidelog_types::LogSettings;

/// The maximum number of partitions that are described at once.
const DESCRIPTIONS_MAX: usize = 64;

/// The names of topic configs, each with its new value, or with `None` to restore Kafka's default.
#[derive(Clone, Debug, Default)]
pub struct ConfigEdit(pub Vec<(String, Option<String>)>);

impl ConfigEdit {
    /// Returns the settings and properties that a log with this many `replicas` has after the edit.
    ///
    /// # Errors
    /// The reason why a name or a value is invalid.
    pub fn applied_to(
        &self,
        settings: LogSettings,
        properties: Properties,
        replicas: u32,
    ) -> Result<(LogSettings, Properties), String> {
        // The gateway ignores the reset of an unknown config, but here it is a typing mistake.
        if let Some((name, _)) = self.0.iter().find(|(name, _)| Setting::named(name).is_none()) {
            return Err(format!("{name} is not a topic config"));
        }
        let mut config = TopicConfig::from_stored(settings, properties, replicas);
        let result = self.0.iter().try_for_each(|(name, value)| config.set(name, value.as_deref()));
        result
            .and_then(|()| config.check_combinations())
            .map_err(|rejection| rejection.message.unwrap_or_default())?;
        Ok(config.to_log_settings(settings))
    }

    /// Checks that a log may get these properties. It cannot be compacted while it has archived records.
    ///
    /// # Errors
    /// The reason why it may not, or why that is unknown.
    pub async fn check_change(
        cluster: &Cluster,
        log: &LogInfo,
        properties: &Properties,
    ) -> Result<(), String> {
        let is_compacted = |properties: &Properties| value_in(properties, CLEANUP_POLICY).contains("compact");
        if is_compacted(&log.properties) || !is_compacted(properties) {
            return Ok(());
        }
        let has_archived_records = async {
            // Without a bucket, the change must not depend on the partitions' leaders.
            if cluster.archive().await?.is_none() {
                return Ok(false);
            }
            let descriptions = stream::iter(Vec::from_iter(log.partitions.iter()))
                .map(|id| cluster.partition_by_id(id).describe());
            descriptions
                .buffer_unordered(DESCRIPTIONS_MAX)
                .try_any(|it| std::future::ready(it.archived.is_some()))
                .await
        };
        match has_archived_records.await {
            Ok(false) => Ok(()),
            Ok(true) => {
                Err("a log cannot be compacted until its archived records have expired or are trimmed".into())
            }
            Err(error) => Err(format!("cannot tell whether the log has archived records: {error}")),
        }
    }

    /// Returns the configs that this edit sets, but that do not change Tidelog's behaviour.
    pub fn without_effect(&self) -> impl Iterator<Item = &str> {
        let set_names = self.0.iter().filter(|(_, value)| value.is_some()).map(|(name, _)| name.as_str());
        set_names.filter(|name| Setting::named(name).is_some_and(|setting| setting.effect != Effect::Applied))
    }
}
