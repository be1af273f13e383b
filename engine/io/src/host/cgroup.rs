//! The memory limit of this process's control group, which is how containers and systemd units limit memory.
//!
//! Both versions of the interface are read, because a host may mount some controllers in each. They are documented in
//! Linux's `Documentation/admin-guide/cgroup-v2.rst` and `cgroup-v1/memory.rst`.

use super::mount::MountLine;
use super::read;
use std::path::Path;

/// Returns the lowest memory limit of this process's cgroup and its ancestors. `root` contains the `proc` and `sys`
/// directories. Version 1 reports a huge number if there is no limit.
pub(super) fn memory_limit(root: &Path) -> Option<u64> {
    let groups = read(&root.join("proc/self/cgroup"))?;
    let mounts = read(&root.join("proc/self/mountinfo"))?;
    let limits = mounts.lines().filter_map(MountLine::parse).filter_map(|line| {
        // The line of version 2 names no controller.
        let controller = match line.mount.file_system.as_str() {
            "cgroup2" => "",
            "cgroup" if line.mount.options.split(',').any(|option| option == "memory") => "memory",
            _ => return None,
        };
        // A container may have mounted only its own part of the hierarchy.
        let group = group_of(&groups, controller)?.strip_prefix(&line.mounted_dir).ok()?;
        let mount_point = root.join(line.mount_point.trim_start_matches('/'));
        group.ancestors().filter_map(|group| limit_of(&mount_point.join(group))).min()
    });
    limits.min()
}

/// Finds the process's group for a controller, in lines of the form `id:controller,controller:/path`.
fn group_of<'a>(groups: &'a str, controller: &str) -> Option<&'a Path> {
    groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers.split(',').any(|name| name == controller).then_some(Path::new(path))
    })
}

/// Returns the lowest limit that the files of one group give.
fn limit_of(dir: &Path) -> Option<u64> {
    // Above `memory.high`, the kernel throttles the process so heavily that it makes almost no progress. The value
    // `max`, which means no limit, does not parse.
    let limits = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|name| read(&dir.join(name)));
    // Version 1 also reports the limits of ancestors that are outside the mounted part.
    let inherited_limit = read(&dir.join("memory.stat")).and_then(|stat| {
        stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ").map(str::to_owned))
    });
    limits.into_iter().chain([inherited_limit]).filter_map(|limit| limit?.parse().ok()).min()
}
