//! The preflight report on a host: machine, device, io_uring, direct I/O, resource limits, and the latency of durable
//! writes.

use crate::advice::Advice;
use crate::disk_space::DiskSpace;
use crate::output::count;
use serde::Serialize;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;
use tidelog::config::Config;
use tidelog::config::unit::format_size;
use tidelog::internal::space::format_rounded_size;
use tidelog_io::{
    BackEndError, Capabilities, Device, IoError, IoPlan, Latency, Limit, Machine, Storage, SyncMode,
    TaskWork, measure_sync, probe,
};

/// The size of each measured write, which equals the size of the smallest WAL batch.
const WRITE_BYTES: usize = 4096;
/// The number of measured writes for each sync method.
const WRITES: usize = 200;

/// The results of the preflight checks, for text and JSON output.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Preflight {
    machine: Machine,
    storage: Storage,
    io: AutoSettings,
    io_uring: IoUringSupport,
    file_system: FileSystem,
    locked_memory: ResourceLimit,
    descriptors: ResourceLimit,
    space: Option<DiskSpace>,
    sync: SyncTiming,
    #[serde(flatten)]
    pub(crate) advice: Advice,
}

/// The values that the node's `auto` settings take on this host.
#[derive(Clone, Debug, Serialize)]
struct AutoSettings {
    backend: String,
    sync: String,
    sync_reason: &'static str,
    polled: bool,
}

#[derive(Clone, Debug, Serialize)]
struct IoUringSupport {
    usable: bool,
    features: Vec<&'static str>,
    /// Always 0, because no buffers are registered with the ring. The field remains because JSON output is stable.
    registered_bytes: usize,
    /// The missing features, each with its reason. If io_uring is unusable, the error that names the setting to change.
    missing: Vec<String>,
}

#[derive(Clone, Debug, Serialize)]
struct FileSystem {
    name: String,
    /// Whether the file system accepts `O_DIRECT`.
    direct: bool,
    /// Whether direct I/O works in units of 4096-byte pages.
    supports_page_direct_io: bool,
    alignment_bytes: Option<u32>,
}

/// A soft and a hard resource limit. Null means unlimited.
#[derive(Clone, Copy, Debug, Serialize)]
struct ResourceLimit {
    soft: Option<u64>,
    hard: Option<u64>,
}

/// The latency of a durable write of `bytes` bytes with each sync method: a write with `RWF_DSYNC`, or a write followed
/// by `fdatasync`.
#[derive(Clone, Debug, Serialize)]
struct SyncTiming {
    bytes: usize,
    dsync: Percentiles,
    fdatasync: Percentiles,
    faster: &'static str,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Percentiles {
    pub(crate) p50_us: u128,
    pub(crate) p99_us: u128,
    max_us: u128,
}

impl Preflight {
    /// Inspects the host, checks the space that `config` needs in `dir`, and measures the disk under `dir` with 400
    /// small durable writes to a temporary file.
    ///
    /// # Errors
    /// If `dir` does not exist or is not writable.
    pub(crate) fn measure(dir: &Path, config: &Config) -> Result<Preflight, IoError> {
        let plan = tidelog::hosting::io_plan(config);
        let probed = probe(dir, &plan.options)?;
        let sync = measure_sync(dir, WRITE_BYTES, WRITES)?;
        let machine = Machine::read();
        let storage = Storage::of(dir);
        let space = DiskSpace::measure(config).ok();
        let latency = if plan.options.sync == SyncMode::Fdatasync { sync.fdatasync } else { sync.dsync };
        let mut advice = Advice::for_host(&machine, &storage, latency.p50);
        let space_problem = space.as_ref().and_then(|space| space.shortfall.as_ref());
        advice.warnings.extend(space_problem.map(|text| format!("the disk is {text}")));
        let disabled_features = plan.disabled_features.iter();
        advice.warnings.extend(
            disabled_features
                .map(|feature| format!("the node runs without {}: {}", feature.name, feature.reason)),
        );
        advice.warnings.extend(config.warning_lines());
        Ok(Preflight {
            machine,
            storage,
            io: AutoSettings::from(&plan),
            advice,
            io_uring: IoUringSupport::from(&probed.io_uring),
            file_system: FileSystem {
                supports_page_direct_io: probed.file_system.supports_page_direct_io(),
                name: probed.file_system.name,
                direct: probed.file_system.direct,
                alignment_bytes: probed.file_system.alignment.map(|(memory, offset)| memory.max(offset)),
            },
            locked_memory: probed.locked_bytes.into(),
            descriptors: probed.descriptors.into(),
            space,
            sync: SyncTiming {
                bytes: WRITE_BYTES,
                dsync: sync.dsync.into(),
                fdatasync: sync.fdatasync.into(),
                faster: if sync.faster() == SyncMode::Fdatasync { "fdatasync" } else { "dsync" },
            },
        })
    }

    /// Returns the name of the faster sync method, and the latency of one small durable write with it.
    pub(crate) fn faster_sync(&self) -> (&'static str, Percentiles) {
        (
            self.sync.faster,
            if self.sync.faster == "fdatasync" { self.sync.fdatasync } else { self.sync.dsync },
        )
    }

    /// Returns the human-readable lines.
    pub(crate) fn lines(&self) -> Vec<String> {
        let Machine { cpu, cores, memory_bytes, memory_limit_bytes, kernel, cpu_governor } = &self.machine;
        let limit = memory_limit_bytes.map_or(String::new(), |bytes| {
            format!(", limited to {} by the cgroup", format_rounded_size(bytes))
        });
        let governor = cpu_governor.as_ref().map_or(String::new(), |name| format!(", governor {name}"));
        let mut lines = vec![
            row(
                "machine",
                format!(
                    "{cpu}, {}{governor}, {} of memory{limit}",
                    count(*cores as u64, "core"),
                    format_rounded_size(*memory_bytes)
                ),
            ),
            row("kernel", kernel),
        ];
        let io_uring = if self.io_uring.usable {
            format!("yes ({})", self.io_uring.features.join(", "))
        } else {
            "no".into()
        };
        lines.push(row("io_uring", io_uring));
        lines.extend(self.io_uring.missing.iter().map(|text| row("", text)));
        let file_system = &self.file_system;
        let direct = match (file_system.direct, file_system.alignment_bytes) {
            (false, _) => "no: writes go through the page cache and are then fsynced".into(),
            (true, Some(bytes)) if file_system.supports_page_direct_io => {
                format!("yes, with {bytes}-byte alignment")
            }
            (true, Some(bytes)) => {
                format!("no: it requires {bytes}-byte alignment, but Tidelog writes 4096-byte pages")
            }
            (true, None) => "yes".into(),
        };
        lines.push(row("file system", format!("{}; direct I/O: {direct}", file_system.name)));
        lines.extend(
            self.storage
                .mount
                .iter()
                .map(|mount| row("", format!("{} with {}", mount.source, mount.options))),
        );
        lines
            .push(row("device", self.storage.device.as_ref().map_or("none found".into(), Device::to_string)));
        lines.extend(
            self.storage.device.iter().flat_map(Device::leaves).map(|leaf| row("", describe_device(leaf))),
        );
        lines.extend(self.space.iter().map(|space| row("disk space", space.summary_line())));
        lines.push(row("locked memory", self.locked_memory.describe(format_size)));
        lines.push(row("descriptors", self.descriptors.describe(|n| n.to_string())));
        let format_latency = |percentiles: &Percentiles| {
            format!(
                "p50 {} us, p99 {} us, max {} us",
                percentiles.p50_us, percentiles.p99_us, percentiles.max_us
            )
        };
        let bytes = format_size(self.sync.bytes as u64);
        lines.push(row("durable write", format!("{bytes}, RWF_DSYNC: {}", format_latency(&self.sync.dsync))));
        lines.push(row("", format!("{bytes}, write + fdatasync: {}", format_latency(&self.sync.fdatasync))));
        let AutoSettings { backend, sync, sync_reason, polled } = &self.io;
        let polled = if *polled { ", polled" } else { "" };
        lines.push(row("the node uses", format!("{backend}{polled}, and {sync}: {sync_reason}")));
        lines.extend(self.advice.warnings.iter().map(|warning| row("warning", warning)));
        lines
    }
}

/// Formats a label and its text as two aligned columns.
pub(crate) fn row(name: &str, text: impl Display) -> String {
    format!("{name:<15} {text}")
}

/// Lists the attributes that the kernel reports for a device.
fn describe_device(device: &Device) -> String {
    let describe_flag =
        |flag: Option<bool>, yes: &str, no: &str| flag.map(|is_set| if is_set { yes } else { no }.to_owned());
    let attributes = [
        describe_flag(device.volatile_cache, "volatile write cache", "no volatile write cache"),
        describe_flag(device.fua, "FUA", "no FUA"),
        device.logical_block_bytes.map(|bytes| format!("logical blocks of {bytes} bytes")),
        device.physical_block_bytes.map(|bytes| format!("physical blocks of {bytes} bytes")),
        device.queue_depth.map(|depth| format!("queue depth {depth}")),
        device.scheduler.as_ref().map(|name| format!("scheduler {name}")),
        describe_flag(device.poll_queues, "poll queues", "no poll queues"),
        device.numa_node.map(|node| format!("NUMA node {node}")),
    ];
    format!("{}: {}", device.name, attributes.into_iter().flatten().collect::<Vec<_>>().join(", "))
}

impl From<&IoPlan> for AutoSettings {
    fn from(plan: &IoPlan) -> AutoSettings {
        AutoSettings {
            backend: plan.back_end.to_string(),
            sync: plan.options.sync.to_string(),
            sync_reason: plan.sync_reason,
            polled: plan.options.polled,
        }
    }
}

impl From<&Result<Capabilities, BackEndError>> for IoUringSupport {
    fn from(capabilities: &Result<Capabilities, BackEndError>) -> IoUringSupport {
        match capabilities {
            Err(error) => IoUringSupport {
                usable: false,
                features: Vec::new(),
                registered_bytes: 0,
                missing: vec![error.to_string()],
            },
            Ok(capabilities) => {
                let task_work = capabilities.ring.map(|ring| match ring.task_work {
                    TaskWork::Deferred => "deferred completions",
                    TaskWork::Cooperative => "cooperative completions",
                    TaskWork::Interrupting => "interrupting completions",
                });
                let zero_copy_sends = capabilities.ring.is_some_and(|ring| ring.zero_copy_sends);
                IoUringSupport {
                    usable: true,
                    features: task_work
                        .into_iter()
                        .chain(zero_copy_sends.then_some("zero-copy sends"))
                        .collect(),
                    registered_bytes: 0,
                    missing: capabilities
                        .disabled_features
                        .iter()
                        .map(|feature| format!("without {}: {}", feature.name, feature.reason))
                        .collect(),
                }
            }
        }
    }
}

impl From<Limit> for ResourceLimit {
    fn from(limit: Limit) -> ResourceLimit {
        let finite = |n: u64| (n != u64::MAX).then_some(n);
        ResourceLimit { soft: finite(limit.soft), hard: finite(limit.hard) }
    }
}

impl ResourceLimit {
    fn describe(self, format_number: impl Fn(u64) -> String) -> String {
        let format_limit = |n: Option<u64>| n.map_or("no limit".into(), &format_number);
        if self.soft == self.hard {
            format_limit(self.soft)
        } else {
            format!("{} (hard limit: {})", format_limit(self.soft), format_limit(self.hard))
        }
    }
}

impl From<Latency> for Percentiles {
    fn from(latency: Latency) -> Percentiles {
        let micros = |d: Duration| d.as_micros();
        Percentiles { p50_us: micros(latency.p50), p99_us: micros(latency.p99), max_us: micros(latency.max) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn latency(micros: u64) -> Percentiles {
        let time = Duration::from_micros(micros);
        Latency { p50: time, p99: time, max: time }.into()
    }

    #[test]
    fn report_lists_missing_features_and_warnings() {
        let preflight = Preflight {
            machine: Machine::default(),
            storage: Storage {
                mount: None,
                device: Some(Device {
                    name: "sdq".into(),
                    fua: Some(false),
                    numa_node: Some(1),
                    ..Device::default()
                }),
            },
            io: AutoSettings {
                backend: "blocking".into(),
                sync: "dsync".into(),
                sync_reason: "why",
                polled: false,
            },
            advice: Advice { warnings: vec!["doubt".into()], recommended_profile: None },
            io_uring: IoUringSupport::from(&Err(BackEndError::Forbidden { reason: "seccomp" })),
            file_system: FileSystem {
                name: "tmpfs".into(),
                direct: false,
                supports_page_direct_io: false,
                alignment_bytes: None,
            },
            locked_memory: Limit { soft: 8 << 20, hard: u64::MAX }.into(),
            descriptors: Limit { soft: 1024, hard: 1024 }.into(),
            space: None,
            sync: SyncTiming {
                bytes: 4096,
                dsync: latency(200),
                fdatasync: latency(100),
                faster: "fdatasync",
            },
        };
        let text = preflight.lines().join("\n");
        for part in [
            "io_uring        no\n",
            "seccomp",
            "backend = \"blocking\"",
            "tmpfs; direct I/O: no",
            "8MiB (hard limit: no limit)",
            "descriptors     1024\n",
            "4KiB, RWF_DSYNC: p50 200 us",
            "sdq: no FUA, NUMA node 1\n",
            "blocking, and dsync: why\n",
            "warning         doubt",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        let json = serde_json::to_value(&preflight).expect("JSON");
        assert_eq!(
            (&json["locked_memory"]["soft"], &json["locked_memory"]["hard"]),
            (&8388608.into(), &().into())
        );
        assert_eq!(json["sync"]["dsync"]["p50_us"], 200);
    }
}
