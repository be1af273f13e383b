//! A report on the host: machine, device, io_uring, direct I/O, limits, and the latency of durable writes.

use crate::advice::Advice;
use crate::disk_space::DiskSpace;
use crate::output::count;
use serde::Serialize;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;
use tidelog::config::Config;
use tidelog::config::unit::size_text;
use tidelog::internal::space::about;
use tidelog_io::{
    BackEndError, Capabilities, Device, IoError, IoPlan, Latency, Limit, Machine, Storage, SyncMode,
    TaskWork, measure_sync, probe,
};

/// The size of a measured write, which is that of the smallest batch.
const WRITE_BYTES: usize = 4096;
/// The number of measured writes for each sync method.
const WRITES: usize = 200;

/// The findings, as they are shown and reported.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Preflight {
    machine: Machine,
    storage: Storage,
    io: AutoSettings,
    io_uring: Ring,
    file_system: FileSystem,
    locked_memory: Bound,
    descriptors: Bound,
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
struct Ring {
    usable: bool,
    features: Vec<&'static str>,
    registered_bytes: usize,
    /// The missing features, with reasons. For an unusable ring, the setting to change.
    without: Vec<String>,
}

#[derive(Clone, Debug, Serialize)]
struct FileSystem {
    name: String,
    direct: bool,
    suits: bool,
    alignment_bytes: Option<u32>,
}

/// A soft and a hard resource limit. Null means unlimited.
#[derive(Clone, Copy, Debug, Serialize)]
struct Bound {
    now: Option<u64>,
    most: Option<u64>,
}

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
    /// Looks at the host, at the space that `config` needs in `dir`, and measures the disk that it lies on:
    /// 400 small durable writes, in a file that is removed again.
    ///
    /// # Errors
    /// If `dir` is not there or cannot be written to.
    pub(crate) fn measure(dir: &Path, config: &Config) -> Result<Preflight, IoError> {
        let plan = tidelog::hosting::io_plan(config);
        let found = probe(dir, &plan.options)?;
        let sync = measure_sync(dir, WRITE_BYTES, WRITES)?;
        let (machine, storage, space) = (Machine::read(), Storage::of(dir), DiskSpace::of(config).ok());
        let used = if plan.options.sync == SyncMode::Fdatasync { sync.fdatasync } else { sync.dsync };
        let mut advice = Advice::of(&machine, &storage, used.p50);
        let trouble = space.as_ref().and_then(|space| space.trouble.as_ref());
        advice.warnings.extend(trouble.map(|text| format!("the disk is {text}")));
        let missing = plan.switched_off.iter();
        advice.warnings.extend(missing.map(|off| format!("the node runs without {}: {}", off.what, off.why)));
        advice.warnings.extend(config.warnings.iter().map(|warning| format!("configuration:{warning}")));
        Ok(Preflight {
            machine,
            storage,
            io: AutoSettings::from(&plan),
            advice,
            io_uring: Ring::from(&found.io_uring),
            file_system: FileSystem {
                suits: found.file_system.suits(),
                name: found.file_system.name,
                direct: found.file_system.direct,
                alignment_bytes: found.file_system.alignment.map(|(memory, offset)| memory.max(offset)),
            },
            locked_memory: found.locked_bytes.into(),
            descriptors: found.descriptors.into(),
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
        let Machine { cpu, cores, memory_bytes, kernel, cpu_governor } = &self.machine;
        let governor = cpu_governor.as_ref().map_or(String::new(), |name| format!(", governor {name}"));
        let mut lines = vec![
            row(
                "machine",
                format!(
                    "{cpu}, {}{governor}, {} of memory",
                    count(*cores as u64, "core"),
                    about(*memory_bytes)
                ),
            ),
            row("kernel", kernel),
        ];
        let ring = if !self.io_uring.usable {
            "no".into()
        } else if self.io_uring.registered_bytes == 0 {
            format!("yes ({})", self.io_uring.features.join(", "))
        } else {
            let registered = size_text(self.io_uring.registered_bytes as u64);
            format!("yes ({}, {registered} registered)", self.io_uring.features.join(", "))
        };
        lines.push(row("io_uring", ring));
        lines.extend(self.io_uring.without.iter().map(|text| row("", text)));
        let system = &self.file_system;
        let direct = match (system.direct, system.alignment_bytes) {
            (false, _) => "no: writes go through the page cache and are synced".into(),
            (true, Some(bytes)) if system.suits => format!("yes, in units of {bytes} bytes"),
            (true, Some(bytes)) => format!("no: it wants units of {bytes} bytes, larger than 4096"),
            (true, None) => "yes".into(),
        };
        lines.push(row("file system", format!("{}; direct I/O: {direct}", system.name)));
        lines.extend(
            self.storage.mount.iter().map(|it| row("", format!("{} with {}", it.source, it.options))),
        );
        lines
            .push(row("device", self.storage.device.as_ref().map_or("none found".into(), Device::to_string)));
        lines.extend(self.storage.device.iter().flat_map(Device::leaves).map(|leaf| row("", facts(leaf))));
        lines.extend(self.space.iter().map(|space| row("disk space", space.line())));
        lines.push(row("locked memory", self.locked_memory.text(size_text)));
        lines.push(row("descriptors", self.descriptors.text(|n| n.to_string())));
        let took = |p: &Percentiles| format!("p50 {} us, p99 {} us, max {} us", p.p50_us, p.p99_us, p.max_us);
        let bytes = size_text(self.sync.bytes as u64);
        lines.push(row("durable write", format!("{bytes}, RWF_DSYNC: {}", took(&self.sync.dsync))));
        lines.push(row("", format!("{bytes}, write + fdatasync: {}", took(&self.sync.fdatasync))));
        let AutoSettings { backend, sync, sync_reason, polled } = &self.io;
        let polled = if *polled { ", polled" } else { "" };
        lines.push(row("the node uses", format!("{backend}{polled}, and {sync}: {sync_reason}")));
        lines.extend(self.advice.warnings.iter().map(|warning| row("warning", warning)));
        lines
    }
}

/// Returns a line with a name and a text, in two columns.
pub(crate) fn row(name: &str, text: impl Display) -> String {
    format!("{name:<15} {text}")
}

/// Lists the attributes that the kernel reports of a device.
fn facts(device: &Device) -> String {
    let either =
        |flag: Option<bool>, yes: &str, no: &str| flag.map(|is| if is { yes } else { no }.to_owned());
    let facts = [
        either(device.volatile_cache, "volatile write cache", "no volatile write cache"),
        either(device.fua, "FUA", "no FUA"),
        device.logical_block_bytes.map(|bytes| format!("logical blocks of {bytes} bytes")),
        device.physical_block_bytes.map(|bytes| format!("physical blocks of {bytes} bytes")),
        device.queue_depth.map(|depth| format!("queue depth {depth}")),
        device.scheduler.as_ref().map(|name| format!("scheduler {name}")),
        either(device.poll_queues, "poll queues", "no poll queues"),
        device.numa_node.map(|node| format!("NUMA node {node}")),
    ];
    format!("{}: {}", device.name, facts.into_iter().flatten().collect::<Vec<_>>().join(", "))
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

impl From<&Result<Capabilities, BackEndError>> for Ring {
    fn from(found: &Result<Capabilities, BackEndError>) -> Ring {
        match found {
            Err(error) => Ring {
                usable: false,
                features: Vec::new(),
                registered_bytes: 0,
                without: vec![error.to_string()],
            },
            Ok(found) => {
                let task_work = found.ring.map(|ring| match ring.task_work {
                    TaskWork::Deferred => "deferred completions",
                    TaskWork::Cooperative => "cooperative completions",
                    TaskWork::Interrupting => "interrupting completions",
                });
                let registered_files = found.ring.is_some_and(|ring| ring.registered_files);
                let zero_copy_sends = found.ring.is_some_and(|ring| ring.zero_copy_sends);
                Ring {
                    usable: true,
                    features: task_work
                        .into_iter()
                        .chain(registered_files.then_some("registered files"))
                        .chain(zero_copy_sends.then_some("zero-copy sends"))
                        .collect(),
                    registered_bytes: found.ring.map_or(0, |ring| ring.registered_bytes),
                    without: found
                        .switched_off
                        .iter()
                        .map(|off| format!("without {}: {}", off.what, off.why))
                        .collect(),
                }
            }
        }
    }
}

impl From<Limit> for Bound {
    fn from(limit: Limit) -> Bound {
        let finite = |n: u64| (n != u64::MAX).then_some(n);
        Bound { now: finite(limit.now), most: finite(limit.most) }
    }
}

impl Bound {
    fn text(self, number: impl Fn(u64) -> String) -> String {
        let text = |n: Option<u64>| n.map_or("no limit".into(), &number);
        if self.now == self.most {
            text(self.now)
        } else {
            format!("{} (may be raised to {})", text(self.now), text(self.most))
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
    fn what_is_missing_is_said() {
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
            io_uring: Ring::from(&Err(BackEndError::Forbidden { reason: "seccomp" })),
            file_system: FileSystem {
                name: "tmpfs".into(),
                direct: false,
                suits: false,
                alignment_bytes: None,
            },
            locked_memory: Limit { now: 8 << 20, most: u64::MAX }.into(),
            descriptors: Limit { now: 1024, most: 1024 }.into(),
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
            "8MiB (may be raised to no limit)",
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
            (&json["locked_memory"]["now"], &json["locked_memory"]["most"]),
            (&8388608.into(), &().into())
        );
        assert_eq!(json["sync"]["dsync"]["p50_us"], 200);
    }
}
