//! Profiles, which are named sets of values. A built-in profile suits either a kind of device or an optimization goal,
//! such as low latency. Further profiles can be loaded from files.
//!
//! A configuration names at most one built-in profile of each kind, and may name several files. From highest to lowest,
//! the precedence is: the configuration's own keys, profile files (the last one first), the device profile, the goal
//! profile. No profile changes durability (R12 in `docs/internals/requirements.md`), because profiles set only
//! [tunable](crate::Key::is_tunable) keys, which affect nothing but performance and resource usage.

use super::table::IN_FLIGHT_BYTES_MIN;
use super::{Config, ConfigError, Diagnostic, Origin, document, table};
use std::path::Path;

/// Maximum number of profiles in one configuration.
const PROFILES_MAX: usize = 16;

/// The kind of a profile.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ProfileKind {
    /// For a kind of disk and host.
    Device,
    /// For an optimization goal, such as low latency.
    Goal,
}

/// A named set of values.
#[derive(Debug)]
pub struct Profile {
    /// The profile's name.
    pub name: &'static str,
    /// The profile's kind.
    pub kind: ProfileKind,
    /// Advice on when to choose the profile, and the reason for its values.
    pub summary: &'static str,
    /// The keys that the profile sets, with their values as a user would write them.
    pub settings: &'static [(&'static str, &'static str)],
}

/// All built-in profiles.
pub static PROFILES: &[Profile] = &[
    Profile {
        name: "laptop",
        kind: ProfileKind::Device,
        summary: "A workstation or a laptop, perhaps with several nodes on one disk. The minimum size of each \
                  node's WAL, once it has grown, is 64 MiB instead of 256 MiB.",
        settings: &[("wal.segment_size", "16MiB"), ("wal.cache", "16MiB")],
    },
    Profile {
        name: "cloud-ssd",
        kind: ProfileKind::Device,
        summary: "A virtual machine with a network or virtio disk. Such hosts pause now and then, so the heartbeat \
                  interval and the election timeout match etcd's defaults.",
        settings: &[("replication.heartbeat", "100ms"), ("replication.election_timeout", "1s")],
    },
    Profile {
        name: "network-volume",
        kind: ProfileKind::Device,
        summary: "A cloud volume that takes about a millisecond for a write, and serves several at once. A shard keeps \
                  four writes in flight, which lowers the latency and costs CPU time. It also lets a crash \
                  tear more writes, as the tuning page explains. The timeouts are those of `cloud-ssd`.",
        settings: &[
            ("wal.in_flight", "4"),
            ("replication.heartbeat", "100ms"),
            ("replication.election_timeout", "1s"),
        ],
    },
    Profile {
        name: "nvme",
        kind: ProfileKind::Device,
        summary: "A local NVMe disk. At 1 GB/s the default segment and cache fill in 67 ms, and these larger ones in \
                  a quarter of a second. While several writers are active, a batch that would be mostly padding waits \
                  up to 120 µs for more records, which reduces wear. The default of `replication.catch_up_rate` is \
                  higher too. The values follow from the speed of such a disk, and were not measured on one.",
        settings: &[("wal.segment_size", "256MiB"), ("wal.cache", "256MiB"), ("wal.padding_delay", "120us")],
    },
    Profile {
        name: "hdd",
        kind: ProfileKind::Device,
        summary: "A rotating disk, or any disk with slow fsyncs. At 7,200 rpm an fsync takes 8 ms, in which the disk \
                  could write 1 MiB, so batches wait longer for more records (group commit). The election timeout \
                  leaves room for a queue of a few hundred seeks.",
        settings: &[
            ("wal.batch_delay", "2ms"),
            ("wal.batch_target", "1MiB"),
            ("replication.heartbeat", "200ms"),
            ("replication.election_timeout", "3s"),
        ],
    },
    Profile {
        name: "balanced",
        kind: ProfileKind::Goal,
        summary: "The defaults of all keys.",
        settings: &[],
    },
    Profile {
        name: "latency",
        kind: ProfileKind::Goal,
        summary: "The lowest append latency, and fast failover. Busy shards start their own writes, so a hung disk can \
                  freeze one. The timeouts need a quiet network; the Raft paper recommends 150 to 300 ms.",
        settings: &[
            ("io.inline_writes", "true"),
            ("replication.heartbeat", "20ms"),
            ("replication.election_timeout", "200ms"),
        ],
    },
    Profile {
        name: "endurance",
        kind: ProfileKind::Goal,
        summary: "Reduces the wear that many small records cause on a fast SSD. A shard writes a small batch at most \
                  once a millisecond, so an append waits up to that long on each node.",
        settings: &[("wal.write_interval", "1ms"), ("wal.batch_target", "64KiB")],
    },
    Profile {
        name: "tiny",
        kind: ProfileKind::Goal,
        summary: "For tests. Every limit is as low as is sensible, including those of the queues that have no key, so \
                  that events that are rare elsewhere (a full queue, a new segment, a read from disk) happen all the \
                  time.",
        settings: &[
            ("wal.segment_size", "16MiB"),
            ("wal.spare_segments", "1"),
            ("wal.cache", "8MiB"),
            ("limits.client_connections", "32"),
            ("snapshot.every", "1MiB"),
        ],
    },
];

pub(super) fn find_built_in(name: &str) -> Option<&'static Profile> {
    PROFILES.iter().find(|profile| profile.name == name)
}

/// Returns the error message for an unknown profile name.
fn unknown_profile_message(name: &str) -> String {
    let names_of = |kind: ProfileKind| {
        PROFILES
            .iter()
            .filter(|profile| profile.kind == kind)
            .map(|profile| profile.name)
            .collect::<Vec<_>>()
            .join(", ")
    };
    let excerpt: String = name.chars().take(40).collect();
    format!(
        "unknown profile {excerpt:?}; device profiles: {}; goal profiles: {}; the path of a profile file must contain \
         a / or end with .toml",
        names_of(ProfileKind::Device),
        names_of(ProfileKind::Goal)
    )
}

/// Applies the profile `name`, which is either built in or a file path relative to `dir`. On failure, returns all
/// problems.
pub(super) fn apply(config: &mut Config, name: &str, dir: &Path) -> Result<(), Vec<String>> {
    if config.profile.len() >= PROFILES_MAX {
        return Err(vec![format!("a configuration can list at most {PROFILES_MAX} profiles")]);
    }
    if name.contains('/') || name.ends_with(".toml") {
        apply_file(config, name, &dir.join(name))?;
    } else {
        apply_built_in(config, name).map_err(|problem| vec![problem])?;
    }
    config.profile.push(name.to_owned());
    // Lists the device profile, then the goal profile, then the files. The sort is stable, so files keep their order.
    config
        .profile
        .sort_by_key(|name| find_built_in(name).map_or((true, None), |profile| (false, Some(profile.kind))));
    Ok(())
}

fn apply_file(config: &mut Config, name: &str, path: &Path) -> Result<(), Vec<String>> {
    // Opening a pipe or reading from a terminal could block forever.
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(vec![format!("{} is not a regular file", path.display())]);
    }
    Config::read_text(path).and_then(|text| document::parse_profile(config, &text, name)).map_err(|error| {
        match error {
            ConfigError::Read { reason, .. } => vec![format!("cannot read {}: {reason}", path.display())],
            ConfigError::Invalid { diagnostics, .. } => {
                diagnostics.iter().map(|diagnostic| format!("{}:{diagnostic}", path.display())).collect()
            }
        }
    })
}

fn apply_built_in(config: &mut Config, name: &str) -> Result<(), String> {
    let profile = find_built_in(name).ok_or_else(|| unknown_profile_message(name))?;
    if let Some(other) = applied_profile(config, profile.kind) {
        let kind = if profile.kind == ProfileKind::Device { "device" } else { "goal" };
        return Err(format!(
            "is a second {kind} profile, in addition to {:?}: use only one of each kind",
            other.name
        ));
    }
    for (name, text) in profile.settings {
        let key = table::find(name).expect("built-in profiles set only declared keys");
        // The precedence must not depend on the order in which profiles are named. A value from a file therefore stays,
        // and so does the device profile's value when the goal profile is applied after it.
        let is_overridden = match config.origin(name) {
            Origin::ProfileFile { .. } => true,
            Origin::Profile(_) => profile.kind == ProfileKind::Goal,
            _ => false,
        };
        if !is_overridden {
            key.set_text(config, text).expect("the values of built-in profiles are within bounds");
            config.origins.insert(key.name, Origin::Profile(profile.name));
        }
    }
    if profile.name == "tiny" {
        shorten_queues(config);
    }
    Ok(())
}

/// Lowers the limits that are constants, for the profile `tiny`.
fn shorten_queues(config: &mut Config) {
    config.io.ring_entries = 64;
    config.replication.in_flight_messages = 4;
    config.replication.in_flight_bytes = IN_FLIGHT_BYTES_MIN;
    config.replication.uncommitted_entries = 256;
    config.replication.uncommitted_bytes = IN_FLIGHT_BYTES_MIN;
    config.limits.peer_bytes = IN_FLIGHT_BYTES_MIN as usize;
    config.limits.requests_in_flight = 64;
    config.limits.request_bytes_in_flight = IN_FLIGHT_BYTES_MIN as usize;
    config.limits.inbox = 256;
}

fn applied_profile(config: &Config, kind: ProfileKind) -> Option<&'static Profile> {
    config.profile.iter().filter_map(|name| find_built_in(name)).find(|profile| profile.kind == kind)
}

/// Recomputes the warnings about profiles. There is one for each key in which the device profile overrides the goal
/// profile.
pub(super) fn update_conflict_warnings(config: &mut Config) {
    config.warnings.retain(|warning| warning.key != "profile");
    let Some(device) = applied_profile(config, ProfileKind::Device) else { return };
    let Some(goal) = applied_profile(config, ProfileKind::Goal) else { return };
    for (key, goal_value) in goal.settings {
        let Some((_, device_value)) =
            device.settings.iter().find(|(name, value)| name == key && value != goal_value)
        else {
            continue;
        };
        if *config.origin(key) == Origin::Profile(device.name) {
            let problem = format!(
                "{:?} and {:?} conflict: {key} is {device_value}, not {goal_value}, because the device profile takes \
                 precedence. Set the key explicitly to choose",
                device.name, goal.name
            );
            config.warnings.push(Diagnostic {
                at: None,
                key: "profile".into(),
                value: String::new(),
                problem,
            });
        }
    }
}

/// Replaces control characters with spaces, because a file name can contain them but a TOML comment cannot.
pub(super) fn one_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}
