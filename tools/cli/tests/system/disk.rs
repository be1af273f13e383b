//! Tests on real disks: a disk that is full, and a disk whose flushes are counted.
//!
//! Both need a dedicated file system, and therefore root and a loop device.

use crate::cluster::{Cluster, ClusterSpec};
use crate::faulty_disk::{NEEDS_ROOT, mount, run_checked};
use crate::history::{ReportedRecord, check_all_logs, check_log, read_local};
use crate::node::ProcessExt;
use serde_json::Value;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// A small, dedicated file system: an ext4 image in a file, or a tmpfs.
pub(crate) struct Disk {
    pub(crate) mount_point: PathBuf,
    _dir: TempDir,
}

impl Disk {
    /// Creates and mounts an ext4 image of `bytes` bytes.
    pub(crate) fn new(bytes: u64) -> Result<Disk, String> {
        let dir = TempDir::new().map_err(|e| e.to_string())?;
        let image = dir.path().join("image");
        let mount_point = dir.path().join("disk");
        std::fs::create_dir(&mount_point).map_err(|e| e.to_string())?;
        let file = std::fs::File::create(&image).map_err(|e| e.to_string())?;
        file.set_len(bytes).map_err(|e| e.to_string())?;
        run_checked(Command::new("mkfs.ext4").arg("-q").arg(&image))?;
        mount(&image, &mount_point)?;
        Ok(Disk { mount_point, _dir: dir })
    }

    /// Mounts a tmpfs. A write there can run out of space even within the file's length.
    pub(crate) fn tmpfs(bytes: u64) -> Result<Disk, String> {
        let dir = TempDir::new().map_err(|e| e.to_string())?;
        let mount_point = dir.path().join("disk");
        std::fs::create_dir(&mount_point).map_err(|e| e.to_string())?;
        let size = format!("size={bytes}");
        run_checked(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&mount_point))?;
        Ok(Disk { mount_point, _dir: dir })
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = run_checked(Command::new("umount").arg("--lazy").arg(&self.mount_point));
    }
}

/// Returns how many flushes the block device under a path has completed, or `None` if it does not count them.
fn flush_count(path: &Path) -> Option<u64> {
    let device = std::fs::metadata(path).ok()?.dev();
    // Split the device number as the kernel's own macros do.
    let major = (device >> 8) & 0xfff;
    let minor = (device & 0xff) | ((device >> 12) & 0xf_ff00);
    let stats = std::fs::read_to_string("/proc/diskstats").ok()?;
    let rows = stats.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let mut rows = rows.filter(|columns| {
        columns.first() == Some(&&*major.to_string()) && columns.get(1) == Some(&&*minor.to_string())
    });
    // Column 18, counted from 0, is the number of completed flush requests.
    rows.next()?.get(18)?.parse().ok()
}

/// A full disk rejects appends with a message, and accepts them again when there is space. No acknowledged record is
/// lost.
#[test]
fn full_disk_rejects_appends_until_space_is_freed() {
    fill_and_free(&Disk::new(150 << 20).expect(NEEDS_ROOT));
}

/// Like `full_disk_rejects_appends_until_space_is_freed`, but without an underlying block device.
#[test]
fn full_tmpfs_rejects_appends_until_space_is_freed() {
    fill_and_free(&Disk::tmpfs(150 << 20).expect(NEEDS_ROOT));
}

/// Runs a node on `disk` until the disk is full, and then frees space by deleting a filler file.
fn fill_and_free(disk: &Disk) {
    let filler = disk.mount_point.join("filler");
    std::fs::write(&filler, vec![1; 40 << 20]).expect("space for the filler");
    let mut cluster =
        Cluster::prepare_in(&disk.mount_point, &ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.start_and_wait_leader();

    // Append more than fits.
    let mut history = Vec::new();
    let mut append = |cluster: &Cluster, round: usize, records: usize, timeout: &str| {
        let line = |n| format!("{round}:{n}:{}", "z".repeat(500_000));
        let lines: Vec<String> = (0..records).map(line).collect();
        let output = cluster.append(&lines.join("\n"), &["--in-flight", "16", "--timeout", timeout]);
        let outcomes = output.json();
        assert_eq!(outcomes.len(), records);
        history.extend(outcomes.iter().zip(lines).map(|(line, payload)| ReportedRecord::new(payload, line)));
        outcomes
    };
    let outcomes = append(&cluster, 0, 250, "1s");
    let count =
        |outcomes: &[Value], outcome: &str| outcomes.iter().filter(|line| line["outcome"] == outcome).count();
    assert!(count(&outcomes, "acked") > 50, "many records are acknowledged before the disk is full");
    let rejected = outcomes.iter().find(|line| line["outcome"] == "rejected").expect("the disk is full");
    assert!(
        rejected["error"].as_str().is_some_and(|reason| reason.contains("busy: the disk is full")),
        "{rejected}"
    );
    cluster.node(1).wait_logged(&["appends are rejected until space is freed"]);
    assert!(cluster.node(1).exit_status().is_none() && cluster.status(1).is_some(), "the node stays up");
    assert!(!read_local(&cluster, 1).is_empty(), "the node still serves reads");

    // A node that restarts on the full disk also rejects appends, and loses nothing.
    cluster.kill_and_restart(1);
    assert_eq!(count(&append(&cluster, 1, 1, "1s"), "acked"), 0);

    // When space is freed, appends resume automatically.
    std::fs::remove_file(&filler).expect("the removal succeeds");
    let output = cluster.append("small\n", &[]).assert_success();
    assert!(count(&append(&cluster, 2, 10, "10s"), "acked") > 5);
    history.push(ReportedRecord::new("small", &output.json()[0]));
    check_all_logs(&cluster, &history);
    cluster.kill_and_restart(1);
    check_log(&read_local(&cluster, 1), &history);
    cluster.stop();
}

/// An acknowledgement waits for the fsync, so a writer with one record in flight causes one device flush per record.
#[test]
fn each_acknowledgement_requires_device_flush() {
    const RECORDS: u64 = 60;
    // Nobody else writes to this device. A loop device has a volatile cache: the page cache of its file.
    let disk = Disk::new(100 << 20).expect(NEEDS_ROOT);
    let mount_point = disk.mount_point.as_path();
    let mut cluster = Cluster::prepare_in(mount_point, &ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.start_and_wait_leader();
    let lines: String = (0..RECORDS).map(|n| format!("{n}\n")).collect();
    let flushes_before =
        flush_count(mount_point).expect("/proc/diskstats counts the flushes of a loop device");
    cluster.append_acked(&lines, &["--in-flight", "1"]);
    let flushes = flush_count(mount_point).expect("the flush count is still available") - flushes_before;
    assert!(flushes >= RECORDS, "{flushes} flushes for {RECORDS} records, one at a time");
    cluster.stop();
}
