//! [`KeyArgs`]: the flags with which `tidelog append` writes Kafka records, which have keys and headers.

use super::lookup::NamedPartition;
use crate::failure::Failure;
use tidelog::Batch;
use tidelog_kafka::RecordTemplate;

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct KeyArgs {
    /// Give every record this key. Unless --partition is given, the records go to the partition that Kafka's Java
    /// client and rpk choose for the key
    #[arg(short, long, value_name = "KEY", conflicts_with_all = ["routing_key", "session"])]
    pub(super) key: Option<String>,
    /// Give every record this header. The flag can be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = crate::flag::assignment, conflicts_with = "session")]
    headers: Vec<(String, String)>,
    /// Write each empty record as a tombstone, which deletes the key from a compacted log
    #[arg(short = 'Z', long, requires = "key")]
    tombstone: bool,
}

impl KeyArgs {
    /// Fails if the log is compacted and the records have no key, because compaction would never remove them.
    pub(super) fn check(&self, target: &NamedPartition) -> Result<(), Failure> {
        if target.is_compacted && self.key.is_none() {
            let reason = format!("the log {} is compacted, so its records need a key", target.log);
            return Err(Failure::usage(reason).advise("pass --key KEY"));
        }
        Ok(())
    }

    /// Returns the batch with these values, which are native records unless they have a key or headers.
    pub(super) fn batch(&self, mut values: Vec<Vec<u8>>) -> Batch {
        if self.key.is_none() && self.headers.is_empty() {
            return if values.len() == 1 { values.remove(0).into() } else { Batch::from_iter(values) };
        }
        let template = RecordTemplate {
            key: self.key.clone().map(String::into_bytes),
            headers: self.headers.iter().map(|(name, value)| (name.clone(), value.clone().into())).collect(),
        };
        let values = values.iter().map(|value| (!self.tombstone || !value.is_empty()).then_some(&value[..]));
        template.batch(&Vec::from_iter(values))
    }
}
