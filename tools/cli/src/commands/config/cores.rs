//! The division of a host's cores among its drives.
//!
//! A shard keeps a core busy, so it gets a physical one: of the threads of one core only the first is used. The facts come
//! from `sys`, as Linux's `Documentation/admin-guide/cputopology.rst` describes it.

use std::collections::BTreeSet;
use std::path::Path;
use tidelog::config::SHARDS_MAX;

/// A physical core, by the number of one of its threads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Core {
    number: usize,
    numa_node: Option<u32>,
}

/// Returns the physical cores that have one of the `permitted` threads, on the machine whose `sys` is in `root`.
pub(super) fn physical(root: &Path, permitted: &[usize]) -> Vec<Core> {
    let mut seen = BTreeSet::new();
    let core = |&number: &usize| {
        let dir = root.join(format!("sys/devices/system/cpu/cpu{number}"));
        let threads = std::fs::read_to_string(dir.join("topology/thread_siblings_list"));
        let mut names = dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.file_name());
        let numa_node = names.find_map(|name| name.to_str()?.strip_prefix("node")?.parse().ok());
        threads.map_or(true, |threads| seen.insert(threads)).then_some(Core { number, numa_node })
    };
    permitted.iter().filter_map(core).collect()
}

/// Gives each drive equally many cores, those of its own NUMA node first. The lists are empty if there are fewer cores than
/// drives.
pub(super) fn divide(mut cores: Vec<Core>, numa_nodes: &[Option<u32>]) -> Vec<Vec<usize>> {
    let each = (cores.len() / numa_nodes.len().max(1)).min(SHARDS_MAX as usize);
    let mut lists = vec![Vec::new(); numa_nodes.len()];
    for only_local in [true, false] {
        for (list, numa_node) in lists.iter_mut().zip(numa_nodes) {
            let fits = |core: &mut Core| !only_local || numa_node.is_some() && core.numa_node == *numa_node;
            let wanted = each - list.len();
            list.extend(cores.extract_if(.., fits).take(wanted).map(|core| core.number));
        }
    }
    lists
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 64 cores with two threads each. Core c has the threads c and c + 64, and lies in the NUMA node c % 2.
    fn machine(has_numa: bool) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for thread in 0..128 {
            let (dir, core) = (root.path().join(format!("sys/devices/system/cpu/cpu{thread}")), thread % 64);
            std::fs::create_dir_all(dir.join("topology")).unwrap();
            std::fs::write(dir.join("topology/thread_siblings_list"), format!("{core},{}\n", core + 64))
                .unwrap();
            if has_numa {
                std::fs::create_dir(dir.join(format!("node{}", core % 2))).unwrap();
            }
        }
        root
    }

    /// Checks that the lists are disjoint and equally long. Returns that length, and the number of local cores.
    fn divided(root: &Path, permitted: &[usize], drives: &[Option<u32>]) -> (usize, usize) {
        let lists = divide(physical(root, permitted), drives);
        let all = lists.concat();
        assert_eq!(BTreeSet::from_iter(all.iter().map(|thread| thread % 64)).len(), all.len());
        assert!(
            lists.iter().all(|list| list.len() == lists[0].len())
                && all.iter().all(|it| permitted.contains(it))
        );
        let local = |(list, numa): (&Vec<usize>, &Option<u32>)| {
            list.iter().filter(|it| Some(**it as u32 % 2) == *numa).count()
        };
        (lists[0].len(), lists.iter().zip(drives).map(local).sum())
    }

    #[test]
    fn cores_are_disjoint_equally_divided_and_local_where_possible() {
        let (numa, plain, all) = (machine(true), machine(false), Vec::from_iter(0..128));
        let both_sides = [0, 0, 0, 0, 1, 1, 1, 1].map(Some);
        assert_eq!(divided(numa.path(), &all, &both_sides), (8, 64));
        assert_eq!(divided(numa.path(), &all, &[Some(1); 8]), (8, 32), "one side has all drives");
        assert_eq!(
            divided(numa.path(), &all, &[None, None, Some(0), Some(0)]),
            (16, 32),
            "unknown drives come last"
        );
        assert_eq!(divided(plain.path(), &all, &both_sides).0, 8);
        assert_eq!(
            divided(numa.path(), &Vec::from_iter((4..22).chain(80..88)), &both_sides),
            (2, 16),
            "a cpuset"
        );
        assert_eq!(divided(numa.path(), &[3, 67], &both_sides), (0, 0));
    }
}
