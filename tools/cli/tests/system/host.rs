//! Hosts that allow less: io_uring is forbidden, or the user may not write.

use crate::cluster::{Cluster, Shape};
use crate::command::{PROGRAM, run, tidelog};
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
        let filtered = scope.spawn(|| {
            // The filter applies to this thread and its children, and ends with the thread.
            forbid(IO_URING_SETUP, EPERM);
            work()
        });
        filtered.join().expect("no panic")
    })
}

/// A node of two shards says once that it uses blocking calls. A node that demands io_uring names the setting to change.
#[test]
fn io_uring_forbidden() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    cluster.place(1).edit("[node]\n", "[node]\nshards = 2\n");
    let (first, second) = (cluster.address(1), free_address());
    cluster
        .place(1)
        .edit(&format!("address = \"{first}\""), &format!("addresses = [\"{first}\", \"{second}\"]"));
    let config = cluster.place(1).config_name().to_owned();
    let serve = || {
        let mut command = Command::new(PROGRAM);
        command.args(["serve", "--config", &config]);
        command
    };
    let said = without_io_uring(|| run(serve().env("TIDELOG_IO_BACKEND", "uring"), Vec::new()));
    said.refused(1, &["io_uring is forbidden here", "seccomp", "backend = \"blocking\"", "[io]"]);
    assert!(!cluster.place(1).data.join("shard-0000").exists());

    let mut node = without_io_uring(|| node::spawn(serve()));
    node.wait_ready();
    let index = cluster.append_all("by blocking calls\n", &[])[0];
    node.signal(Signal::SIGKILL);
    let (_, log) = node.wait_end();
    assert_eq!(log.matches("io_uring is not available: a seccomp filter").count(), 1, "{log}");
    cluster.start_node(1);
    assert!(cluster.append_all("and again\n", &[])[0] > index);
    assert_eq!(crate::history::read_local(&cluster, 1).len(), 2);
    cluster.stop();
}

/// The demo runs nodes as processes, and the benchmark embeds one.
#[test]
fn the_demo_and_a_benchmark_run_where_io_uring_is_forbidden() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().to_str().expect("a name");
    let demo = ["demo", "--seconds", "4", "--rate", "200", "--dir", "data", "--report", "."];
    let demo = || {
        let mut command = Command::new(PROGRAM);
        run(command.current_dir(dir).args(demo).args(["--profile", "laptop,polled.toml"]), Vec::new())
    };
    demo().refused(2, &["polled.toml"]);
    std::fs::write(scratch.path().join("polled.toml"), "[io]\npolled = true\n").expect("a file");
    let demo = without_io_uring(demo);
    assert!(demo.code == 0 && demo.stdout.contains("seccomp"), "{demo:?}");
    let log = std::fs::read_to_string(scratch.path().join("data/n1.log")).expect("a log");
    assert!(log.contains("runs without polled I/O: it needs io_uring"), "{log}");
    let bench = ["bench", "append", "--dir", dir, "--closed", "4", "--seconds", "0.2", "--warmup", "0"];
    let bench = without_io_uring(|| tidelog(&[&bench[..], &["--rounds", "2", "--output", "json"]].concat()))
        .succeeded();
    let report = &bench.json()[0];
    assert!(report["records"].as_u64() > Some(0), "{report}");
    assert!(report["settings"].to_string().contains("blocking"), "{report}");
}

/// Files are limited to 4 MiB, and segments have 16. A new WAL waits and says why. An existing one serves its records
/// and accepts no more than fit. By default the kernel would end the process with a signal.
#[test]
fn a_limit_on_the_size_of_files() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    let limited = |cluster: &Cluster| {
        let mut command = Command::new("sh");
        command.args(["-c", "ulimit -f 8192; exec \"$0\" serve --config \"$1\"", PROGRAM]);
        command.arg(cluster.place(1).config_name());
        node::spawn(command)
    };
    let busy = |cluster: &Cluster, line: &str| {
        let why = crate::full::refusal(cluster, line);
        assert!(why.contains("the disk is full"), "{why}");
    };
    let mut node = limited(&cluster);
    node.wait_waiting(&["for lack of disk space", "ulimit -f"]);
    busy(&cluster, "too early\n");
    node.signal(Signal::SIGTERM);
    let ended = node.ready_or_ended().expect_err("it never was ready");
    assert_eq!(ended.0, Some(0), "{}", ended.1);

    cluster.start_all();
    let index = cluster.append_all("here\n", &[])[0];
    cluster.stop();
    let mut node = limited(&cluster);
    node.wait_ready();
    busy(&cluster, &format!("{}\n", "x".repeat(5 << 20 >> 2)).repeat(4));
    assert_eq!(crate::history::read_local(&cluster, 1).len(), 1, "what is there is read");
    node.signal(Signal::SIGTERM);
    assert_eq!(node.wait_end().0, Some(0));
    cluster.start_all();
    assert!(cluster.append_all("and on\n", &[])[0] > index);
    assert_eq!(crate::history::read_local(&cluster, 1).len(), 2);
    cluster.stop();
}

fn may(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).expect("permissions");
}

/// A copy of the program in a directory, where every user may run it.
fn program_for_nobody(dir: &Path) -> PathBuf {
    let program = dir.join("tidelog");
    // A child of another test would inherit the open file, and the copy could not be run meanwhile.
    assert_eq!(run(Command::new("cp").arg(PROGRAM).arg(&program), Vec::new()).code, 0);
    may(dir, 0o755);
    program
}

/// Returns a command that runs the program as an unprivileged user, because root may read and write anywhere.
fn as_nobody(program: &Path) -> Command {
    let mut command = Command::new(program);
    if std::fs::metadata(program).expect("it is there").uid() == 0 {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

/// A directory that this user may not write to, and one in a place where nobody can make any.
#[test]
fn a_directory_that_cannot_be_written() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let index = cluster.append_all("here\n", &[])[0];
    cluster.stop();
    let place = cluster.place(1).clone();
    let top = place.config.parent().expect("the cluster's directory").to_owned();
    let program = program_for_nobody(&top);
    let serve = || run(as_nobody(&program).args(["serve", "--config"]).arg(&place.config), Vec::new());
    for file in [place.data.join("LOCK"), place.data.join("identity")] {
        may(&file, 0o444);
    }
    may(&place.data, 0o555);
    serve().refused(1, &[place.data_name(), "Permission denied", "this user may write"]);
    may(&place.data, 0o755);
    may(&place.data.join("LOCK"), 0o644);
    // Now only the WAL's files are closed to this user.
    for (path, mode) in [
        (place.data.clone(), 0o777),
        (place.data.join("LOCK"), 0o666),
        (place.data.join("identity"), 0o666),
        (place.data.join("shard-0000"), 0o777),
    ] {
        may(&path, mode);
    }
    serve().refused(1, &[".wal", "Permission denied"]);
    let doctor = run(as_nobody(&program).args(["doctor", "--config"]).arg(&place.config), Vec::new());
    assert!(doctor.code == 1 && doctor.stdout.contains(".wal"), "{doctor:?}");
    cluster.start_node(1);
    cluster.wait_high_water(1, 0, index);
    cluster.stop();

    for dir in ["/proc/tidelog", "/dev/null/tidelog"] {
        place.edit(place.data_name(), dir);
        serve().refused(1, &[dir, "this user may write"]);
        place.edit(dir, place.data_name());
    }
}

/// A log that this user may not read is not called damaged.
#[test]
fn a_log_that_cannot_be_read_is_not_judged() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    cluster.append_all("here\n", &[]);
    cluster.stop();
    let place = cluster.place(1).clone();
    let program = program_for_nobody(place.config.parent().expect("the cluster's directory"));
    let verify = || run(as_nobody(&program).args(["wal", "verify"]).arg(&place.data), Vec::new());
    let log = place.data.join("shard-0000");
    may(&place.data, 0o755);
    may(&log, 0o755);
    let files = || std::fs::read_dir(&log).expect("the log").map(|file| file.expect("a file").path());
    files().for_each(|file| may(&file, 0o000));
    let said = verify();
    said.refused(
        1,
        &["cannot be read, so its state is unknown", "Permission denied", "as the user of the node"],
    );
    assert!(!said.stdout.contains("damaged") && !said.stderr.contains("damaged"), "{said:?}");
    files().for_each(|file| may(&file, 0o644));
    // A node creates its identity file readable only by its own user.
    verify().refused(1, &["identity", "cannot be read, so its state is unknown", "Permission denied"]);
    may(&place.data.join("identity"), 0o644);
    // The same holds for the small files, which a start reads too.
    verify().refused(1, &["cannot be read, so its state is unknown", "Permission denied"]);
    let small = ["peers", "addresses", "time"].map(|name| place.data.join(name));
    small.iter().filter(|file| file.exists()).for_each(|file| may(file, 0o644));
    assert_eq!(verify().code, 0, "it is sound for those who may read it");
    may(&log, 0o000);
    verify().refused(1, &["cannot be read, so its state is unknown", "Permission denied"]);
    may(&log, 0o755);
    may(&place.data, 0o000);
    verify().refused(2, &[place.data_name(), "Permission denied", "as a user who may read it"]);
    may(&place.data, 0o755);
}

/// Regression: `sudo tidelog node adopt` left an identity file that the service could not read.
#[test]
fn root_leaves_no_files_in_the_directory_of_another_user() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    let place = cluster.place(1).clone();
    let as_root = |script: &str| {
        let script = format!("set -e; {{ {script}; }} >&2; find $1 ! -uid {NOBODY}");
        let said = run(
            Command::new("sh").args(["-c", &script, PROGRAM, place.data_name(), place.config_name()]),
            Vec::new(),
        );
        assert_eq!((said.code, said.stdout.as_str()), (0, ""), "{said:?}");
    };
    as_root(&format!("install -d -o {NOBODY} $1; chmod 755 $1/..; $0 init --config $2"));
    cluster.start_all();
    cluster.stop();
    as_root("mv $1 $1.old; cp -a $1.old $1; $0 node adopt $1");
    as_root("rm $1/LOCK; $0 wal repair $1 --apply");
}
