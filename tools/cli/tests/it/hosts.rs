//! Tests of `tidelog config init` for a host with several drives. Such a host runs one node per drive, so the command
//! writes one configuration file for each data directory.

use crate::command::{ProgramOutput, tidelog};
use std::path::Path;
use tidelog::config::Config;

/// Runs `config init` with `dir` as its output directory. `DIR` in the flags stands for that directory.
fn config_init(dir: &Path, flags: &str) -> ProgramOutput {
    let line = format!("config init DIR --id 11 --nodes 11=127.0.0.1:7101 {flags}");
    tidelog(&Vec::from_iter(line.replace("DIR", dir.to_str().unwrap()).split(' ')))
}

#[test]
fn each_drive_gets_node_with_own_ports_and_shards_of_profile() {
    let dir = tempfile::tempdir().unwrap();
    // This profile sets the number of shards.
    std::fs::write(dir.path().join("own.toml"), "[node]\nshards = 1\n").unwrap();
    // `--shared-drive` allows both directories to be on the same drive, as they are in this test.
    config_init(dir.path(), "--host db1 --data-dir DIR/a,DIR/b --shared-drive --profile DIR/own.toml")
        .assert_success();
    // The ids count up from `--id`, and the ports are 100 apart.
    for (id, drive, port) in [(11, "a", 7101), (12, "b", 7201)] {
        let config = Config::load(dir.path().join(format!("{id}.toml"))).unwrap();
        assert_eq!((&*config.node.host, config.node.shards), ("db1", 1));
        // The admin (metrics) port is 79 above the node's port.
        assert_eq!(
            (config.advertised_address().unwrap().port(), config.admin.listen.unwrap().port()),
            (port, port + 79)
        );
        assert_eq!(config.node.data_dir, dir.path().join(drive));
    }
}

#[test]
fn invalid_layout_is_rejected_before_anything_is_written() {
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(".", dir.path().join("link")).unwrap();
    for (flags, reason) in [
        ("--data-dir DIR/a,DIR/b", "require --host"),
        ("--host db1 --data-dir DIR/a,DIR/b", "on the same drive"),
        ("--host db1 --data-dir DIR/a,DIR/link/a --shared-drive", "overlap"),
        ("--host db1 --data-dir DIR/a,DIR/b/../a --shared-drive", "overlap"),
        ("--host none --data-dir DIR/a", "must not be a number"),
        ("--host 7 --data-dir DIR/a", "must not be a number"),
        (
            "--host db1 --data-dir DIR/a,DIR/b --shared-drive --set node.data_dir=DIR/c",
            "cannot change node.data_dir",
        ),
        ("--host db1 --data-dir DIR/a --set node.host=db{id}", "cannot change node.host"),
    ] {
        // Exit code 2 means invalid usage. The symlink must remain the directory's only entry.
        config_init(dir.path(), flags).assert_failure(2, &[reason]);
        assert_eq!(
            dir.path().read_dir().unwrap().count(),
            1,
            "files were written despite the error: {flags}"
        );
    }
}
