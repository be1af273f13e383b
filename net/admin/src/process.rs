//! Resource usage of the node's process. A value is `None` if the operating system does not provide it.

use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::TimeValLike;
use std::path::Path;

#[derive(Debug, Default)]
pub(crate) struct ProcessUsage {
    pub(crate) cpu_seconds: Option<f64>,
    pub(crate) resident_bytes: Option<f64>,
    /// The number of open file descriptors.
    pub(crate) descriptors: Option<f64>,
    /// The soft limit on open file descriptors (`RLIMIT_NOFILE`).
    pub(crate) descriptors_max: Option<f64>,
    /// The total size of the file system that holds the data directory.
    pub(crate) disk_bytes: Option<f64>,
}

impl ProcessUsage {
    pub(crate) fn read(data_dir: &Path) -> ProcessUsage {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let resident_kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
        let usage = getrusage(UsageWho::RUSAGE_SELF).ok();
        ProcessUsage {
            cpu_seconds: usage
                .map(|usage| (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6),
            resident_bytes: resident_kib.and_then(|kib| kib.trim().parse().ok()).map(|kib: f64| kib * 1024.0),
            descriptors: std::fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as f64),
            descriptors_max: getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft_limit, _)| soft_limit as f64),
            disk_bytes: tidelog_io::space(data_dir).ok().map(|space| space.total_bytes as f64),
        }
    }
}
