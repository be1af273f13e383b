//! Divides a host's CPU cores among its drives, each of which runs one node.
//!
//! A shard keeps a core busy, so it gets a physical core to itself: only the first hardware thread of each core is
//! used. The topology is read from sysfs, as described in Linux's `Documentation/admin-guide/cputopology.rst`.

use std::collections::BTreeSet;
use std::path::Path;
use tidelog::config::SHARDS_MAX;

/// A physical core, identified by the CPU number of one of its hardware threads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PhysicalCore {
    cpu: usize,
    numa_node: Option<u32>,
}

/// Returns the physical cores that have at least one of the `allowed_cpus`. `root` is the directory that contains
/// `sys`.
pub(super) fn physical_cores(root: &Path, allowed_cpus: &[usize]) -> Vec<PhysicalCore> {
    // All hardware threads of a core have the same list of siblings, so the list identifies the core.
    let mut seen_sibling_lists = BTreeSet::new();
    let core_if_new = |&cpu: &usize| {
        let dir = root.join(format!("sys/devices/system/cpu/cpu{cpu}"));
        let siblings = std::fs::read_to_string(dir.join("topology/thread_siblings_list"));
        let mut names = dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.file_name());
        let numa_node = names.find_map(|name| name.to_str()?.strip_prefix("node")?.parse().ok());
        siblings
            .map_or(true, |siblings| seen_sibling_lists.insert(siblings))
            .then_some(PhysicalCore { cpu, numa_node })
    };
    allowed_cpus.iter().filter_map(core_if_new).collect()
}

/// Gives each drive the same number of cores, preferring cores on the drive's NUMA node. `numa_nodes` has one element
/// for each drive. Returns a list of CPU numbers for each drive. The lists are empty if there are fewer cores than
/// drives.
pub(super) fn divide(mut cores: Vec<PhysicalCore>, numa_nodes: &[Option<u32>]) -> Vec<Vec<usize>> {
    let cores_per_drive = (cores.len() / numa_nodes.len().max(1)).min(SHARDS_MAX as usize);
    let mut lists = vec![Vec::new(); numa_nodes.len()];
    for only_local in [true, false] {
        for (list, numa_node) in lists.iter_mut().zip(numa_nodes) {
            let is_eligible =
                |core: &mut PhysicalCore| !only_local || numa_node.is_some() && core.numa_node == *numa_node;
            let needed = cores_per_drive - list.len();
            list.extend(cores.extract_if(.., is_eligible).take(needed).map(|core| core.cpu));
        }
    }
    lists
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a fake sysfs with 64 cores of two threads each. Core c has the threads c and c + 64, and is on NUMA node
    /// c % 2.
    fn fake_sysfs(has_numa: bool) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for thread in 0..128 {
            let dir = root.path().join(format!("sys/devices/system/cpu/cpu{thread}"));
            let core = thread % 64;
            std::fs::create_dir_all(dir.join("topology")).unwrap();
            std::fs::write(dir.join("topology/thread_siblings_list"), format!("{core},{}\n", core + 64))
                .unwrap();
            if has_numa {
                std::fs::create_dir(dir.join(format!("node{}", core % 2))).unwrap();
            }
        }
        root
    }

    /// Divides the cores, and checks that the lists are disjoint and equally long. Returns that length, and the number
    /// of cores that are on their drive's NUMA node.
    fn divide_and_check(root: &Path, allowed_cpus: &[usize], drives: &[Option<u32>]) -> (usize, usize) {
        let lists = divide(physical_cores(root, allowed_cpus), drives);
        let assigned_cpus = lists.concat();
        assert_eq!(
            BTreeSet::from_iter(assigned_cpus.iter().map(|thread| thread % 64)).len(),
            assigned_cpus.len()
        );
        assert!(
            lists.iter().all(|list| list.len() == lists[0].len())
                && assigned_cpus.iter().all(|cpu| allowed_cpus.contains(cpu))
        );
        let count_local = |(list, numa): (&Vec<usize>, &Option<u32>)| {
            list.iter().filter(|cpu| Some(**cpu as u32 % 2) == *numa).count()
        };
        (lists[0].len(), lists.iter().zip(drives).map(count_local).sum())
    }

    #[test]
    fn cores_are_disjoint_equally_divided_and_local_where_possible() {
        let numa = fake_sysfs(true);
        let no_numa = fake_sysfs(false);
        let all_cpus = Vec::from_iter(0..128);
        let balanced_drives = [0, 0, 0, 0, 1, 1, 1, 1].map(Some);
        // Each expected pair is (cores per drive, total number of cores on their drive's NUMA node).
        assert_eq!(divide_and_check(numa.path(), &all_cpus, &balanced_drives), (8, 64));
        assert_eq!(
            divide_and_check(numa.path(), &all_cpus, &[Some(1); 8]),
            (8, 32),
            "all drives are on one NUMA node"
        );
        assert_eq!(
            divide_and_check(numa.path(), &all_cpus, &[None, None, Some(0), Some(0)]),
            (16, 32),
            "drives without a NUMA node get their cores last"
        );
        let (cores_per_drive, _) = divide_and_check(no_numa.path(), &all_cpus, &balanced_drives);
        assert_eq!(cores_per_drive, 8);
        assert_eq!(
            divide_and_check(numa.path(), &Vec::from_iter((4..22).chain(80..88)), &balanced_drives),
            (2, 16),
            "a cpuset allows threads of only 20 cores"
        );
        // CPUs 3 and 67 are the two threads of one core, which is too little for eight drives.
        assert_eq!(divide_and_check(numa.path(), &[3, 67], &balanced_drives), (0, 0));
    }
}
