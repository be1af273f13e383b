//! The log or the partition that an operator's command applies to, written as `orders`, `orders/2`, `17` or `core`.

use super::lookup::{CACHED_CATALOG_TIMEOUT, look_up_partition, open_log, partition_label};
use crate::failure::Failure;
use crate::flag;
use std::collections::BTreeSet;
use tidelog::Log;
use tidelog_net::Client;
use tidelog_types::{LogName, PartitionId};

/// The value of the positional argument.
#[derive(Clone, PartialEq, Debug)]
struct Scope {
    log: Option<LogName>,
    /// The partition's number if there is a log, and otherwise its id.
    partition: Option<u64>,
}

fn parse_scope(text: &str) -> Result<Scope, String> {
    let log = |name: &str| name.parse::<LogName>().map(Some).map_err(|error| error.to_string());
    match (text.split_once('/'), flag::partition(text)) {
        (Some((name, "all")), _) => Ok(Scope { log: log(name)?, partition: None }),
        (Some((name, number)), _) => {
            let number =
                number.parse().map_err(|_| format!("expected a partition number, as in {name}/0"))?;
            Ok(Scope { log: log(name)?, partition: Some(number) })
        }
        (None, Ok(id)) => Ok(Scope { log: None, partition: Some(id) }),
        (None, Err(_)) => Ok(Scope { log: log(text)?, partition: None }),
    }
}

/// Selects the whole cluster (the default), a log, or one partition.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ScopeArgs {
    /// A log (`orders`), one of its partitions (`orders/2`), a partition id, or `core`. If the name of a log looks like
    /// an id, write `7/all`
    #[arg(value_name = "LOG[/P]", value_parser = parse_scope)]
    scope: Option<Scope>,
}

/// Makes the positional argument of [`ScopeArgs`] mandatory. It is for `mut_arg("scope", …)` on commands that change
/// exactly one partition.
pub(crate) fn one_partition(scope: clap::Arg) -> clap::Arg {
    scope
        .required(true)
        .value_name("LOG/P")
        .help("The partition: LOG/NUMBER such as `orders/2`, an id, or `core`")
}

impl ScopeArgs {
    pub(crate) fn log(&self) -> Option<&LogName> {
        self.scope.as_ref().and_then(|scope| scope.log.as_ref())
    }

    pub(crate) fn partition(&self) -> Option<u64> {
        self.scope.as_ref().and_then(|scope| scope.partition)
    }

    /// Labels the selected partition, whose id is `id`, with its log and number if the user has given them.
    pub(crate) fn label(&self, id: u64) -> String {
        let number = self.partition().and_then(|number| u32::try_from(number).ok()).unwrap_or(0);
        partition_label(id, self.log().map_or("", LogName::as_str), number)
    }

    /// Returns the usage error for a command that needs one partition and has none.
    pub(crate) fn missing_partition(&self) -> Failure {
        let log = self.log().map_or("LOG", LogName::as_str);
        Failure::usage("this command needs one partition").advise(format!("name it as in {log}/0"))
    }

    /// Opens the log, if one is named.
    pub(crate) fn open(&self, client: &Client) -> Result<Option<Log>, Failure> {
        let open = |name| {
            let log = open_log(&client.cluster(), name, CACHED_CATALOG_TIMEOUT);
            log.map_err(|error| Failure::failed(format!("cannot open the log {name}: {error}")))
        };
        self.log().map(open).transpose()
    }

    /// Returns the id of the selected partition, which must have been named.
    pub(crate) fn id(&self, client: &Client) -> Result<u64, Failure> {
        self.id_or(client, self.partition().ok_or_else(|| self.missing_partition())?)
    }

    /// Returns the id of the selected partition, or of the partition `default` if none is named.
    pub(crate) fn id_or(&self, client: &Client, default: u64) -> Result<u64, Failure> {
        let partition = self.partition().unwrap_or(default);
        let Some((log, name)) = self.open(client)?.zip(self.log()) else { return Ok(partition) };
        let found = look_up_partition(&client.cluster(), &log, name, partition, CACHED_CATALOG_TIMEOUT)?;
        Ok(found.partition.id().get())
    }

    /// Returns the id of the selected partition, or the ids of all partitions of the log. `None` stands for all
    /// partitions of the cluster.
    pub(crate) fn ids(&self, client: &Client) -> Result<Option<BTreeSet<u64>>, Failure> {
        if self.partition().is_some() {
            return Ok(Some([self.id(client)?].into()));
        }
        Ok(self.open(client)?.map(|log| log.info().partitions.iter().map(PartitionId::get).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_is_a_log_a_partition_of_a_log_or_an_id() {
        for (text, log, partition) in [
            ("orders", Some("orders"), None),
            ("orders/2", Some("orders"), Some(2)),
            ("7/0", Some("7"), Some(0)),
            ("7/all", Some("7"), None),
            ("7", None, Some(7)),
            ("core", None, Some(PartitionId::CORE.get())),
        ] {
            assert_eq!(parse_scope(text), Ok(Scope { log: log.map(|log| log.parse().unwrap()), partition }));
        }
        for invalid in ["", "orders/", "/2", "orders/core", "a/b/2"] {
            assert!(parse_scope(invalid).is_err(), "{invalid}");
        }
    }
}
