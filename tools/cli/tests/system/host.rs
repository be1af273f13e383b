//! Restricted hosts: io_uring is forbidden, file sizes are limited, or the user may not read or write the data
//! directory.

use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{TIDELOG_BIN, run, tidelog};
use crate::node::{self, ProcessExt, free_address};
use nix::sys::signal::Signal;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use tidelog_io::testing::{IO_URING_SETUP, forbid};

const EPERM: i32 = 1;
/// The id of the user `nobody`, who owns no files.
const NOBODY: u32 = 65534;

/// Runs `work` where io_uring is forbidden, as in container runtimes.
fn without_io_uring<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let restricted_thread = scope.spawn(|| {
            // The seccomp filter applies to this thread and its children, and ends with the thread.
            forbid(IO_URING_SETUP, EPERM);
            work()
        });
        restricted_thread.join().expect("no panic")
    })
}

/// A node with two shards logs once that it falls back to blocking I/O. A node that is configured to require io_uring
/// fails, and names the setting to change.
#[test]
fn node_falls_back_to_blocking_io_without_io_uring() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.paths(1).edit_config("[node]\n", "[node]\nshards = 2\n");
    let first_address = cluster.address(1);
    let second_address = free_address();
    cluster.paths(1).edit_config(
        &format!("address = \"{first_address}\""),
        &format!("addresses = [\"{first_address}\", \"{second_address}\"]"),
    );
    let config = cluster.paths(1).config_str().to_owned();
    let serve = || {
        let mut command = Command::new(TIDELOG_BIN);
        command.args(["serve", "--config", &config]);
        command
    };
    let output = without_io_uring(|| run(serve().env("TIDELOG_IO_BACKEND", "uring"), Vec::new()));
    output.assert_failure(1, &["io_uring is forbidden here", "seccomp", "backend = \"blocking\"", "[io]"]);
    assert!(!cluster.paths(1).data.join("shard-0000").exists());

    let mut node = without_io_uring(|| node::spawn(serve()));
    node.wait_ready();
    let index = cluster.append_acked("by blocking calls\n", &[])[0];
    node.signal(Signal::SIGKILL);
    let (_, log) = node.wait_exit();
    assert_eq!(log.matches("io_uring is not available: a seccomp filter").count(), 1, "{log}");
    cluster.start_node(1);
    assert!(cluster.append_acked("and again\n", &[])[0] > index);
    assert_eq!(crate::history::read_local(&cluster, 1).len(), 2);
    cluster.stop();
}

/// Covers both ways to run a node: the demo starts node processes, and the benchmark embeds a node in its own process.
#[test]
fn demo_and_bench_run_without_io_uring() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().to_str().expect("a name");
    let demo_args = ["demo", "--seconds", "4", "--rate", "200", "--dir", "data", "--report", "."];
    let run_demo = || {
        let mut command = Command::new(TIDELOG_BIN);
        run(command.current_dir(dir).args(demo_args).args(["--profile", "laptop,polled.toml"]), Vec::new())
    };
    // The profile file does not exist yet.
    run_demo().assert_failure(2, &["polled.toml"]);
    std::fs::write(scratch.path().join("polled.toml"), "[io]\npolled = true\n").expect("a file");
    let demo = without_io_uring(run_demo);
    assert!(demo.code == 0 && demo.stdout.contains("seccomp"), "{demo:?}");
    let log = std::fs::read_to_string(scratch.path().join("data/n1.log")).expect("a log");
    assert!(log.contains("runs without polled I/O: it needs io_uring"), "{log}");
    let bench_args = ["bench", "append", "--dir", dir, "--closed", "4", "--seconds", "0.2", "--warmup", "0"];
    let bench =
        without_io_uring(|| tidelog(&[&bench_args[..], &["--rounds", "2", "--output", "json"]].concat()))
            .assert_success();
    let report = &bench.json()[0];
    assert!(report["records"].as_u64() > Some(0), "{report}");
    assert!(report["settings"].to_string().contains("blocking"), "{report}");
}

/// Files are limited to 4 MiB (`ulimit -f` counts blocks of 512 bytes), and segments are 16 MiB. A node with a new WAL
/// waits and reports why. A node with an existing WAL serves its records, and rejects appends that do not fit. The node
/// must not die of SIGXFSZ, which by default kills a process that exceeds the limit.
#[test]
fn file_size_limit_is_treated_as_full_disk() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let spawn_limited = |cluster: &Cluster| {
        let mut command = Command::new("sh");
        command.args(["-c", "ulimit -f 8192; exec \"$0\" serve --config \"$1\"", TIDELOG_BIN]);
        command.arg(cluster.paths(1).config_str());
        node::spawn(command)
    };
    let assert_disk_full = |cluster: &Cluster, line: &str| {
        let reason = crate::full_disk::rejection_reason(cluster, line);
        assert!(reason.contains("the disk is full"), "{reason}");
    };
    let mut node = spawn_limited(&cluster);
    node.wait_not_ready_because(&["for lack of disk space", "ulimit -f"]);
    assert_disk_full(&cluster, "too early\n");
    node.signal(Signal::SIGTERM);
    let (code, log) = node.wait_ready_or_exit().expect_err("the node never becomes ready");
    assert_eq!(code, Some(0), "{log}");

    cluster.start_all();
    let index = cluster.append_acked("here\n", &[])[0];
    cluster.stop();
    let mut node = spawn_limited(&cluster);
    node.wait_ready();
    // Four records of 1.25 MiB each.
    assert_disk_full(&cluster, &format!("{}\n", "x".repeat(5 << 20 >> 2)).repeat(4));
    assert_eq!(crate::history::read_local(&cluster, 1).len(), 1, "the existing record is readable");
    node.signal(Signal::SIGTERM);
    assert_eq!(node.wait_exit().0, Some(0));
    cluster.start_all();
    assert!(cluster.append_acked("and on\n", &[])[0] > index);
    assert_eq!(crate::history::read_local(&cluster, 1).len(), 2);
    cluster.stop();
}

fn chmod(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).expect("permissions");
}

/// Copies the `tidelog` binary into `dir`, where every user may run it, and returns the path of the copy.
fn program_for_nobody(dir: &Path) -> PathBuf {
    let program = dir.join("tidelog");
    // Copy with `cp`, because a child of another test would inherit a file that this process has open, and the copy
    // could not be executed in the meantime.
    assert_eq!(run(Command::new("cp").arg(TIDELOG_BIN).arg(&program), Vec::new()).code, 0);
    chmod(dir, 0o755);
    program
}

/// Returns a command that runs `program` as an unprivileged user, because root may read and write anywhere.
fn as_nobody(program: &Path) -> Command {
    let mut command = Command::new(program);
    if std::fs::metadata(program).expect("it exists").uid() == 0 {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

/// Covers a directory that this user may not write to, and paths at which no user can create a directory.
#[test]
fn serve_rejects_unwritable_directory() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let index = cluster.append_acked("here\n", &[])[0];
    cluster.stop();
    let paths = cluster.paths(1).clone();
    let cluster_dir = paths.config.parent().expect("the cluster's directory").to_owned();
    let program = program_for_nobody(&cluster_dir);
    let serve = || run(as_nobody(&program).args(["serve", "--config"]).arg(&paths.config), Vec::new());
    for file in [paths.data.join("LOCK"), paths.data.join("identity")] {
        chmod(&file, 0o444);
    }
    chmod(&paths.data, 0o555);
    serve().assert_failure(1, &[paths.data_str(), "Permission denied", "this user can write"]);
    chmod(&paths.data, 0o755);
    chmod(&paths.data.join("LOCK"), 0o644);
    // Now only the WAL's files are inaccessible to this user.
    for (path, mode) in [
        (paths.data.clone(), 0o777),
        (paths.data.join("LOCK"), 0o666),
        (paths.data.join("identity"), 0o666),
        (paths.data.join("shard-0000"), 0o777),
    ] {
        chmod(&path, mode);
    }
    serve().assert_failure(1, &[".wal", "Permission denied"]);
    let doctor = run(as_nobody(&program).args(["doctor", "--config"]).arg(&paths.config), Vec::new());
    assert!(doctor.code == 1 && doctor.stdout.contains(".wal"), "{doctor:?}");
    cluster.start_node(1);
    cluster.wait_high_water(1, 0, index);
    cluster.stop();

    for dir in ["/proc/tidelog", "/dev/null/tidelog"] {
        paths.edit_config(paths.data_str(), dir);
        serve().assert_failure(1, &[dir, "this user can write"]);
        paths.edit_config(dir, paths.data_str());
    }
}

/// A WAL that this user may not read is not reported as corrupt.
#[test]
fn unreadable_wal_is_not_reported_as_corrupt() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.append_acked("here\n", &[]);
    cluster.stop();
    let paths = cluster.paths(1).clone();
    let program = program_for_nobody(paths.config.parent().expect("the cluster's directory"));
    let verify = || run(as_nobody(&program).args(["wal", "verify"]).arg(&paths.data), Vec::new());
    let wal_dir = paths.data.join("shard-0000");
    chmod(&paths.data, 0o755);
    chmod(&wal_dir, 0o755);
    let files = || std::fs::read_dir(&wal_dir).expect("the log").map(|file| file.expect("a file").path());
    files().for_each(|file| chmod(&file, 0o000));
    let output = verify();
    output.assert_failure(
        1,
        &["cannot be read, so its state is unknown", "Permission denied", "as the user that runs the node"],
    );
    assert!(!output.stdout.contains("corrupt") && !output.stderr.contains("corrupt"), "{output:?}");
    files().for_each(|file| chmod(&file, 0o644));
    // A node creates its identity file readable only by its own user.
    verify().assert_failure(1, &["identity", "cannot be read, so its state is unknown", "Permission denied"]);
    chmod(&paths.data.join("identity"), 0o644);
    // The same holds for the small files in which a node stores what it knows about its peers and the time, and which
    // it also reads at startup.
    verify().assert_failure(1, &["cannot be read, so its state is unknown", "Permission denied"]);
    let auxiliary_files = ["peers", "addresses", "time"].map(|name| paths.data.join(name));
    auxiliary_files.iter().filter(|file| file.exists()).for_each(|file| chmod(file, 0o644));
    assert_eq!(verify().code, 0, "the WAL is intact for a user who may read it");
    chmod(&wal_dir, 0o000);
    verify().assert_failure(1, &["cannot be read, so its state is unknown", "Permission denied"]);
    chmod(&wal_dir, 0o755);
    chmod(&paths.data, 0o000);
    verify().assert_failure(2, &[paths.data_str(), "Permission denied", "as a user who may read it"]);
    chmod(&paths.data, 0o755);
}

/// Regression: `sudo tidelog node adopt`, which accepts a data directory that was moved or copied, left a root-owned
/// identity file that the node's own user could not read.
#[test]
fn root_leaves_no_root_owned_files_in_data_directory() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let paths = cluster.paths(1).clone();
    // Runs a script, and asserts that `nobody` still owns everything in the data directory. In the script, `$0` is the
    // `tidelog` binary, `$1` the data directory, and `$2` the configuration file.
    let as_root = |script: &str| {
        let script = format!("set -e; {{ {script}; }} >&2; find $1 ! -uid {NOBODY}");
        let output = run(
            Command::new("sh").args(["-c", &script, TIDELOG_BIN, paths.data_str(), paths.config_str()]),
            Vec::new(),
        );
        assert_eq!((output.code, output.stdout.as_str()), (0, ""), "{output:?}");
    };
    as_root(&format!("install -d -o {NOBODY} $1; chmod 755 $1/..; $0 init --config $2"));
    cluster.start_all();
    cluster.stop();
    as_root("mv $1 $1.old; cp -a $1.old $1; $0 node adopt $1");
    as_root("rm $1/LOCK; $0 wal repair $1 --apply");
}
