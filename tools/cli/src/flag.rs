//! Parsers for the values of command-line flags, such as durations, sizes, addresses and partitions.

use crate::clock;
use chrono::DateTime;
use std::time::Duration;
use tidelog::config::unit;
use tidelog::reads::Address;
use tidelog::reads::Start;
use tidelog_types::{Offset, OffsetAndEpoch, PartitionId, RecoveryEpoch, ReplicatedMs};

/// Parses a duration with a unit, such as `5s` or `50ms`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    unit::parse_duration(text).map_err(|e| e.to_string())
}

/// Parses a number of bytes, with or without a unit, such as `1024` or `16KiB`.
pub(crate) fn bytes(text: &str) -> Result<u64, String> {
    text.parse::<u64>().or_else(|_| unit::parse_size(text).map_err(|e| e.to_string()))
}

/// Parses a duration of at least one millisecond.
pub(crate) fn positive_duration(text: &str) -> Result<Duration, String> {
    Some(duration(text)?)
        .filter(|time| time.as_millis() > 0)
        .ok_or_else(|| "the duration must be at least 1ms".into())
}

/// An optional limit, where `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Limit<T>(pub(crate) Option<T>);

/// Parses a duration of at least one millisecond, or `none`.
pub(crate) fn duration_limit(text: &str) -> Result<Limit<Duration>, String> {
    (text != "none").then(|| positive_duration(text)).transpose().map(Limit)
}

/// Parses a size of at least one byte, or `none`.
pub(crate) fn bytes_limit(text: &str) -> Result<Limit<u64>, String> {
    match (text != "none").then(|| bytes(text)).transpose()? {
        Some(0) => Err("the size must be at least 1 byte; use `none` for no limit".into()),
        limit => Ok(Limit(limit)),
    }
}

/// Parses an offset, optionally with the recovery epoch in which the records below it were seen, such as `17` or
/// `17@2`. Each forced recovery from a lost quorum begins a new recovery epoch, and may reuse offsets.
pub(crate) fn offset_and_epoch(text: &str) -> Result<OffsetAndEpoch, String> {
    let (offset, recovery_epoch) =
        text.split_once('@').map_or((text, None), |(offset, recovery_epoch)| (offset, Some(recovery_epoch)));
    let number = |text: &str| {
        text.parse().map_err(|_| {
            "expected an offset such as 17, or an offset with its recovery epoch such as 17@0".to_owned()
        })
    };
    Ok(OffsetAndEpoch {
        offset: Offset(number(offset)?),
        recovery_epoch: recovery_epoch.map(number).transpose()?.map(RecoveryEpoch),
    })
}

/// Parses a point in time: an RFC 3339 timestamp, a date (meaning midnight UTC), a duration before now, or `@` followed
/// by milliseconds since the Unix epoch.
pub(crate) fn time(text: &str) -> Result<ReplicatedMs, String> {
    let rfc3339_time = DateTime::parse_from_rfc3339(text)
        .or_else(|_| DateTime::parse_from_rfc3339(&format!("{text}T00:00:00Z")));
    let ms = match (text.strip_prefix('@'), rfc3339_time) {
        (Some(unix_ms), _) => unix_ms.parse().ok(),
        (_, Ok(time)) => u64::try_from(time.timestamp_millis()).ok(),
        _ => duration(text)
            .ok()
            .and_then(|ago| u64::try_from(clock::wall().saturating_sub(ago).as_millis()).ok()),
    };
    ms.map(ReplicatedMs).ok_or_else(|| {
        "use a timestamp with a time zone (2026-03-01T12:00:00Z), a UTC date (2026-03-01), a duration before now \
         (10min), or Unix milliseconds (@1772366400000)".into()
    })
}

/// Parses the start of a read: an [`offset_and_epoch`], `first`, `now`, or a [`time`].
pub(crate) fn start(text: &str) -> Result<Start, String> {
    match (text, offset_and_epoch(text)) {
        ("first", _) => Ok(Start::First),
        ("now", _) => Ok(Start::End),
        (_, Ok(position)) => Ok(Start::At(position)),
        _ => time(text)
            .map(Start::Time)
            .map_err(|hint| format!("expected an offset, `first`, `now` or a time; for a time, {hint}")),
    }
}

/// Parses `NAME=VALUE`. The value may be empty.
pub(crate) fn assignment(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once('=')
        .filter(|(name, _)| !name.is_empty())
        .ok_or("expected a name, `=` and a value")?;
    Ok((name.into(), value.into()))
}

/// Parses the address of a node: `IP:port` or `host:port`.
pub(crate) fn address(text: &str) -> Result<Address, String> {
    text.parse::<Address>().map_err(|e| e.to_string())
}

/// Parses a partition as an operator names it: by its number, or as `core` for the consistent core.
pub(crate) fn partition(text: &str) -> Result<u64, String> {
    match text {
        "core" => Ok(PartitionId::CORE.get()),
        _ => text.parse().map_err(|_| {
            format!(
                "{text:?} is not a partition: expected a number, or `core` for the \
            consistent core"
            )
        }),
    }
}

/// Parses a number, or `none`.
pub(crate) fn count_limit(text: &str) -> Result<Limit<u64>, String> {
    let number = (text != "none")
        .then(|| text.parse().map_err(|_| "expected a whole number, or `none` for no limit".to_owned()));
    number.transpose().map(Limit)
}

/// Parses the name of a principal, as it appears in a certificate.
pub(crate) fn principal(text: &str) -> Result<String, String> {
    tidelog_types::Principal::check_name(text).map(|()| text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_parse_with_and_without_unit() {
        assert_eq!(bytes("1024"), Ok(1024));
        assert_eq!(bytes("16KiB"), Ok(16384));
        assert!(bytes("16K").unwrap_err().contains("KiB"));
        assert!(bytes("-1").is_err());
    }

    #[test]
    fn address_parses_or_explains_expected_format() {
        assert_eq!(address("127.0.0.1:7101"), Ok("127.0.0.1:7101".parse().unwrap()));
        assert!(address("127.0.0.1").unwrap_err().contains("IP:port"));
    }

    #[test]
    fn start_parses_offsets_keywords_and_times() {
        assert_eq!((start("first"), start("now")), (Ok(Start::First), Ok(Start::End)));
        assert_eq!(
            (start("0"), start("17@2")),
            (Ok(Offset(0).into()), Ok(OffsetAndEpoch::new(Offset(17), RecoveryEpoch(2)).into()))
        );
        assert_eq!(start("@1760000000000"), Ok(Start::Time(ReplicatedMs(1_760_000_000_000))));
        assert!(matches!(start("10min"), Ok(Start::Time(ReplicatedMs(1..)))));
        for midnight in ["1970-01-02", "1970-01-02T00:00:00Z", "1970-01-02 02:00:00.000+02:00"] {
            assert_eq!(start(midnight), Ok(Start::Time(ReplicatedMs(86_400_000))), "{midnight}");
        }
        for invalid in ["", "2026-02-30", "2026-03-01T12:00:00", "later", "@noon", "-3", "3@"] {
            assert!(start(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn zero_limit_is_rejected_instead_of_meaning_unlimited() {
        assert_eq!((bytes_limit("none"), bytes_limit("1KiB")), (Ok(Limit(None)), Ok(Limit(Some(1024)))));
        assert!(bytes_limit("0").is_err() && duration_limit("0s").is_err());
    }
}
