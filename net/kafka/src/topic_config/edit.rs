//! [`ConfigEdit`] changes topic configs for a client of the native protocol, by the same rules as the gateway.

use super::TopicConfig;
use super::settings::{Effect, Setting};
use tidelog_metadata::Properties;
use tidelog_types::LogSettings;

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
            .and_then(|()| config.check_lags())
            .map_err(|rejection| rejection.message.unwrap_or_default())?;
        Ok(config.to_log_settings(settings))
    }

    /// Returns the configs that this edit sets, but that do not change Tidelog's behaviour.
    pub fn without_effect(&self) -> impl Iterator<Item = &str> {
        let set_names = self.0.iter().filter(|(_, value)| value.is_some()).map(|(name, _)| name.as_str());
        set_names.filter(|name| Setting::named(name).is_some_and(|setting| setting.effect != Effect::Applied))
    }
}
