//! Real disks: one that is full, and one whose flushes are counted.
//!
//! Both need a file system of their own, and so root and a loop device.

use crate::cluster::{Cluster, Shape};
use crate::history::{ReportedRecord, judge, judge_all, read_local};
use crate::node::ProcessExt;
use crate::rig::{NEEDS_ROOT, done, mount};
use serde_json::Value;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// A small file system of its own: an ext4 in a file, or a tmpfs.
pub(crate) struct Disk {
    pub(crate) at: PathBuf,
    _dir: TempDir,
}

impl Disk {
    pub(crate) fn new(bytes: u64) -> Result<Disk, String> {
        let dir = TempDir::new().map_err(|e| e.to_string())?;
        let (image, at) = (dir.path().join("image"), dir.path().join("disk"));
        std::fs::create_dir(&at).map_err(|e| e.to_string())?;
        let file = std::fs::File::create(&image).map_err(|e| e.to_string())?;
        file.set_len(bytes).map_err(|e| e.to_string())?;
        done(Command::new("mkfs.ext4").arg("-q").arg(&image))?;
        mount(&image, &at)?;
        Ok(Disk { at, _dir: dir })
    }

    /// Mounts a tmpfs. A write there can run out of space even within the file's length.
    pub(crate) fn tmpfs(bytes: u64) -> Result<Disk, String> {
        let dir = TempDir::new().map_err(|e| e.to_string())?;
        let at = dir.path().join("disk");
        std::fs::create_dir(&at).map_err(|e| e.to_string())?;
        let size = format!("size={bytes}");
        done(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&at))?;
        Ok(Disk { at, _dir: dir })
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = done(Command::new("umount").arg("--lazy").arg(&self.at));
    }
}

/// Returns how many flushes the device under a path has done, or `None` if it does not count them.
fn flushes(path: &Path) -> Option<u64> {
    let device = std::fs::metadata(path).ok()?.dev();
    // Split the device number as the kernel's own macros do.
    let (major, minor) = ((device >> 8) & 0xfff, (device & 0xff) | ((device >> 12) & 0xf_ff00));
    let stats = std::fs::read_to_string("/proc/diskstats").ok()?;
    let words = stats.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let mut words =
        words.filter(|w| w.first() == Some(&&*major.to_string()) && w.get(1) == Some(&&*minor.to_string()));
    words.next()?.get(18)?.parse().ok()
}

/// A full disk refuses appends with a message, and accepts them again when there is space. Acknowledged records stay.
#[test]
fn a_full_disk() {
    filled_and_freed(&Disk::new(150 << 20).expect(NEEDS_ROOT));
}

/// Like `a_full_disk`, without an underlying device.
#[test]
fn a_full_tmpfs() {
    filled_and_freed(&Disk::tmpfs(150 << 20).expect(NEEDS_ROOT));
}

fn filled_and_freed(disk: &Disk) {
    let filler = disk.at.join("filler");
    std::fs::write(&filler, vec![1; 40 << 20]).expect("room for it");
    let mut cluster = Cluster::prepare_in(&disk.at, &Shape { nodes: 1, ..Shape::default() });
    cluster.start_until_led();

    // Append more than fits.
    let mut told = Vec::new();
    let mut append = |cluster: &Cluster, round: usize, records: usize, timeout: &str| {
        let line = |n| format!("{round}:{n}:{}", "z".repeat(500_000));
        let lines: Vec<String> = (0..records).map(line).collect();
        let said = cluster.append(&lines.join("\n"), &["--in-flight", "16", "--timeout", timeout]);
        let outcomes = said.json();
        assert_eq!(outcomes.len(), records);
        told.extend(outcomes.iter().zip(lines).map(|(line, payload)| ReportedRecord::of(payload, line)));
        outcomes
    };
    let outcomes = append(&cluster, 0, 250, "1s");
    let count =
        |outcomes: &[Value], outcome: &str| outcomes.iter().filter(|line| line["outcome"] == outcome).count();
    assert!(count(&outcomes, "acked") > 50, "most of it fits");
    let refused = outcomes.iter().find(|line| line["outcome"] == "refused").expect("the disk is full");
    assert!(refused["error"].as_str().is_some_and(|why| why.contains("busy: the disk is full")), "{refused}");
    cluster.node(1).wait_logged(&["appends are refused until there is"]);
    assert!(cluster.node(1).ended().is_none() && cluster.status(1).is_some(), "it stays up");
    assert!(!read_local(&cluster, 1).is_empty(), "and is read from");

    // A new process on the full disk also refuses appends, and loses nothing.
    cluster.kill_and_start(1);
    assert_eq!(count(&append(&cluster, 1, 1, "1s"), "acked"), 0);

    // When space returns, appends resume by themselves.
    std::fs::remove_file(&filler).expect("it is removed");
    let said = cluster.append("small\n", &[]).succeeded();
    assert!(count(&append(&cluster, 2, 10, "10s"), "acked") > 5);
    told.push(ReportedRecord::of("small", &said.json()[0]));
    judge_all(&cluster, &told);
    cluster.kill_and_start(1);
    judge(&read_local(&cluster, 1), &told);
    cluster.stop();
}

/// An acknowledgement waits for the disk. A writer with one record in flight causes one flush per record.
#[test]
fn each_acknowledgement_costs_a_flush() {
    const RECORDS: u64 = 60;
    // Nobody else writes to this device. A loop device has a volatile cache: the page cache of its file.
    let disk = Disk::new(100 << 20).expect(NEEDS_ROOT);
    let at = disk.at.as_path();
    let mut cluster = Cluster::prepare_in(at, &Shape { nodes: 1, ..Shape::default() });
    cluster.start_until_led();
    let lines: String = (0..RECORDS).map(|n| format!("{n}\n")).collect();
    let before = flushes(at).expect("/proc/diskstats counts the flushes of a loop device");
    cluster.append_all(&lines, &["--in-flight", "1"]);
    let done = flushes(at).expect("it counted before") - before;
    assert!(done >= RECORDS, "{done} flushes for {RECORDS} records, one at a time");
    cluster.stop();
}
