//! Tests against fake hosts, whose `proc` and `sys` are files in a temporary directory.

use super::*;

/// A fake root with `proc` and `sys`. Its mount points are under `/fake`, which does not exist. Device numbers in these
/// tests are made up, so that they match no real device.
struct FakeRoot(tempfile::TempDir);

impl FakeRoot {
    /// Creates a root whose `mountinfo` has these lines.
    fn new(mounts: &[&str]) -> FakeRoot {
        let root = FakeRoot(tempfile::tempdir().unwrap());
        root.write_files("proc/self", &[("mountinfo", &mounts.join("\n"))]);
        root
    }

    /// Writes files, given as name and contents, into `dir` under the root.
    fn write_files(&self, dir: &str, files: &[(&str, &str)]) {
        for (name, text) in files {
            let path = self.0.path().join(dir).join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
    }

    fn symlink(&self, link_path: &str, target: &str) {
        let link_path = self.0.path().join(link_path);
        std::fs::create_dir_all(link_path.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(self.0.path().join(target), link_path).unwrap();
    }

    /// Creates a device or partition in the directory `dir` under `sys/devices`.
    fn add_device(&self, dir: &str, major_minor: &str, files: &[(&str, &str)]) {
        let dir = format!("sys/devices/{dir}");
        self.write_files(&dir, &[("dev", major_minor)]);
        self.write_files(&dir, files);
        self.symlink(&format!("sys/dev/block/{major_minor}"), &dir);
        self.symlink(&format!("sys/class/block/{}", dir.rsplit('/').next().unwrap()), &dir);
    }

    fn storage(&self, dir: &str) -> Storage {
        Storage::under(self.0.path(), Path::new(dir))
    }
}

#[test]
fn storage_describes_nvme_partition() {
    let root = FakeRoot::new(&[
        "1 0 0:9002 / /fake rw - tmpfs none rw",
        "nonsense",
        r"2 1 4000:2 / /fake/my\040disk rw,noatime shared:1 - xfs /dev/nvme0n1p2 rw,inode64",
    ]);
    root.write_files("sys/devices/pci", &[("numa_node", "1"), ("nvme0/numa_node", "-1")]);
    root.write_files("sys/devices/pci/nvme0", &[("model", "Some Model    "), ("transport", "pcie")]);
    root.symlink("sys/devices/pci/nvme0/nvme0n1/device", "sys/devices/pci/nvme0");
    let attributes = [
        ("queue/write_cache", "write back"),
        ("queue/fua", "1"),
        ("queue/logical_block_size", "512"),
        ("queue/physical_block_size", "4096"),
        ("queue/nr_requests", "1023"),
        ("queue/scheduler", "none [mq-deadline] kyber "),
        ("queue/io_poll", "1"),
        ("queue/rotational", "0"),
    ];
    root.add_device("pci/nvme0/nvme0n1", "4000:0", &attributes);
    root.add_device("pci/nvme0/nvme0n1/nvme0n1p2", "4000:2", &[("partition", "2")]);
    let device = Device {
        name: "nvme0n1".into(),
        partition: Some("nvme0n1p2".into()),
        kind: DeviceKind::Nvme,
        model: Some("Some Model".into()),
        volatile_cache: Some(true),
        fua: Some(true),
        logical_block_bytes: Some(512),
        physical_block_bytes: Some(4096),
        queue_depth: Some(1023),
        scheduler: Some("mq-deadline".into()),
        poll_queues: Some(true),
        rotational: Some(false),
        numa_node: Some(1),
        below: Vec::new(),
    };
    let mount = Mount {
        file_system: "xfs".into(),
        source: "/dev/nvme0n1p2".into(),
        options: "rw,noatime,inode64".into(),
    };
    assert_eq!(root.storage("/fake/my disk/data"), Storage { mount: Some(mount), device: Some(device) });
    // This path only shares a string prefix with the mount point, so it belongs to the enclosing tmpfs.
    let sibling = root.storage("/fake/my disks");
    assert_eq!((sibling.mount.unwrap().file_system.as_str(), sibling.device), ("tmpfs", None));
    assert_eq!(root.storage("/elsewhere"), Storage::default());
}

#[test]
fn storage_follows_loop_btrfs_and_mapper_stack() {
    let root = FakeRoot::new(&[
        "1 0 0:9033 / /fake rw - btrfs /dev/mapper/data rw",
        "2 1 4007:0 / /fake/loop rw - ext4 /dev/loop0 rw",
    ]);
    // The stack is a loop device, whose backing file is on btrfs, on a device-mapper volume over two disks.
    root.add_device("virtual/loop0", "4007:0", &[("loop/backing_file", "/fake/image (deleted)")]);
    root.add_device("virtual/dm-0", "4053:0", &[("queue/scheduler", "none")]);
    root.write_files("dev", &[("dm-0", "")]);
    root.symlink("dev/mapper/data", "dev/dm-0");
    for (name, major_minor, rotational) in [("sdb", "4008:16", "0"), ("sda", "4008:0", "1")] {
        root.add_device(name, major_minor, &[("queue/rotational", rotational)]);
        root.symlink(&format!("sys/devices/virtual/dm-0/slaves/{name}"), &format!("sys/devices/{name}"));
    }
    let device = root.storage("/fake/loop/data").device.unwrap();
    assert_eq!(
        device.to_string(),
        "loop0 (loop) on dm-0 (device mapper) on sda (rotating disk) and sdb (SSD)"
    );
    assert_eq!(device.leaves().iter().map(|leaf| leaf.name.as_str()).collect::<Vec<_>>(), ["sda", "sdb"]);
    assert_eq!(device.below[0].scheduler.as_deref(), Some("none"));
}

#[test]
fn self_referential_loop_device_does_not_recurse_forever() {
    let root = FakeRoot::new(&["1 0 4007:0 / /fake rw - ext4 /dev/loop0 rw"]);
    // The backing file appears to be on the loop device's own file system.
    root.add_device("virtual/loop0", "4007:0", &[("loop/backing_file", "/fake/image")]);
    assert_eq!(root.storage("/fake").device.unwrap().leaves()[0].kind, DeviceKind::Loop);
}

#[test]
fn virtual_and_network_disks_are_not_classified_as_local() {
    for (name, attribute, kind) in [
        ("vda", ("queue/rotational", "1"), DeviceKind::Virtual),
        ("sda", ("device/vendor", "Google  "), DeviceKind::Virtual),
        ("nvme1n1", ("device/model", "Amazon Elastic Block Store"), DeviceKind::Virtual),
        ("nvme1n1", ("device/model", "Amazon EC2 NVMe Instance Storage"), DeviceKind::Nvme),
        ("nvme1n1", ("device/transport", "tcp"), DeviceKind::Network),
        ("nvme1n1", ("device/nvme1/transport", "rdma"), DeviceKind::Network),
        ("bcache0", ("queue/rotational", "0"), DeviceKind::Unknown),
    ] {
        let root = FakeRoot::new(&["1 0 4001:0 / /fake rw - ext4 /dev/root rw"]);
        root.add_device(name, "4001:0", &[attribute]);
        assert_eq!(root.storage("/fake").device.unwrap().kind, kind, "{name}: {attribute:?}");
    }
}

#[test]
fn machine_parses_proc_and_tolerates_missing_files() {
    let root = FakeRoot::new(&[]);
    let empty = Machine::under(root.0.path());
    assert_eq!(empty, Machine { cores: empty.cores, ..Machine::default() });
    let cpuinfo = "processor\t: 0\nmodel\t\t: 85\nmodel name\t: Some CPU @ 2GHz";
    root.write_files(
        "proc",
        &[("cpuinfo", cpuinfo), ("meminfo", "MemTotal:    8 kB"), ("sys/kernel/osrelease", "6.1.0")],
    );
    root.write_files("sys/devices/system/cpu/cpu0/cpufreq", &[("scaling_governor", "powersave")]);
    let Machine { cpu, memory_bytes, kernel, cpu_governor, .. } = Machine::under(root.0.path());
    assert_eq!((cpu.as_str(), memory_bytes, kernel.as_str()), ("Some CPU @ 2GHz", 8192, "6.1.0"));
    assert_eq!(cpu_governor.as_deref(), Some("powersave"));
}

#[test]
fn counters_are_in_sectors_of_512_bytes() {
    // A sysfs `stat` file. Counting from 0, the columns are: 2 sectors read, 4 writes, 6 sectors written, 9 busy
    // milliseconds, 15 flushes.
    let stat = "  1 2 3 4   2901 14774 1228160 2732 0 7120 39316 4002 59 96920 356 146 7";
    let counters = DeviceCounters {
        writes: 2901,
        bytes_written: 1_228_160 * 512,
        bytes_read: 3 * 512,
        flushes: 146,
        busy_ms: 7_120,
    };
    assert_eq!((DeviceCounters::parse(stat), DeviceCounters::parse("1 2")), (Some(counters), None));
}

#[test]
fn real_proc_and_sys_files_parse() {
    let machine = Machine::read();
    assert!(machine.cores > 0 && machine.memory_bytes > 1 << 20 && !machine.kernel.is_empty(), "{machine:?}");
    assert_eq!(Storage::of(Path::new("/proc/self")).mount.unwrap().file_system, "proc");
    if let Some(device) = Storage::of(Path::new("not/there/yet")).device {
        assert!(device.counters().is_some() && device.logical_block_bytes.is_some(), "{device:?}");
    }
}

/// Creates a root with 8 GiB of memory, whose process is in these control groups.
fn root_with_cgroups(mounts: &[&str], groups: &str) -> FakeRoot {
    let root = FakeRoot::new(mounts);
    root.write_files("proc", &[("meminfo", "MemTotal: 8388608 kB"), ("self/cgroup", groups)]);
    root
}

#[test]
fn memory_limit_is_lowest_of_cgroup_v2_and_its_ancestors() {
    let root = root_with_cgroups(&["1 0 0:9 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw"], "0::/pod/node");
    let limit_after_writing = |file, text| {
        root.write_files("sys/fs/cgroup", &[(file, text)]);
        Machine::under(root.0.path()).memory_limit_bytes
    };
    assert_eq!(limit_after_writing("pod/node/memory.max", "max"), None);
    assert_eq!(limit_after_writing("pod/other/memory.max", "1000"), None);
    assert_eq!(limit_after_writing("pod/node/memory.max", "5000"), Some(5000));
    assert_eq!(limit_after_writing("pod/memory.max", "4000"), Some(4000));
    // With a cgroup namespace, the container's own limits are at the root of the mount.
    assert_eq!(limit_after_writing("memory.high", "3000"), Some(3000));
    assert_eq!(Machine::under(root.0.path()).usable_memory_bytes(), 3000);
}

#[test]
fn memory_limit_of_cgroup_v1_is_found_in_partly_mounted_hierarchy() {
    let mounts = [
        "1 0 0:8 /docker/a /sys/fs/cgroup/cpu ro - cgroup cgroup rw,cpu,cpuacct",
        "2 0 0:9 /docker/a /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory",
    ];
    let root = root_with_cgroups(&mounts, "5:cpu,cpuacct:/docker/a/other\n4:memory:/docker/a/node\n0::/");
    let limit_after_writing = |file, text| {
        root.write_files("sys/fs/cgroup/memory/node", &[(file, text)]);
        Machine::under(root.0.path()).memory_limit_bytes
    };
    assert_eq!(limit_after_writing("memory.limit_in_bytes", "9223372036854771712"), None);
    assert_eq!(Machine::under(root.0.path()).usable_memory_bytes(), 8 << 30);
    assert_eq!(limit_after_writing("memory.limit_in_bytes", "5000"), Some(5000));
    assert_eq!(limit_after_writing("memory.stat", "cache 1\nhierarchical_memory_limit 4000"), Some(4000));
}
