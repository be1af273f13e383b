//! Follows the tutorial with its own program and configuration file, with all three nodes in this process.

use crate::{http_get, three_configs};
use tidelog::{ConsistencyLevel, Offset};

#[allow(dead_code, reason = "the test calls the functions of the program, but not its `main`")]
#[path = "../../examples/kv.rs"]
mod kv;

#[test]
fn store_survives_restart_and_replacement_after_truncation() {
    let dir = tempfile::tempdir().unwrap();
    let configs = three_configs(&dir, "127.83.1");
    assert!(kv::start(configs[0].clone()).is_err(), "a node must be initialized first");
    configs.iter().for_each(|config| tidelog::init(config).unwrap());
    let [first, second, third] = configs.clone().map(|config| kv::start(config).unwrap());
    [&first, &second, &third].iter().for_each(|node| node.wait_serving(|_| {}).wait().unwrap());
    let store = kv::open_store(&configs[0]).unwrap();
    let put = |key: &str, value: &str| {
        kv::change(store.clone(), kv::Command::Put { key: key.into(), value: value.into() }).unwrap()
    };
    assert_eq!([put("colour", "red"), put("shape", "round"), put("shape", "square")], [false, false, true]);
    assert!(kv::change(store.clone(), kv::Command::Delete { key: "shape".into() }).unwrap());
    let partition = store.log().partition(0);
    assert!(
        http_get(second.ready().admin_address.unwrap(), "/metrics").contains("tidelog_wal_records_total")
    );

    // Overwrite one key until the record of the other has been removed from the log.
    for round in 0.. {
        if partition.describe().wait().unwrap().bounds.start > Offset(0) {
            break;
        }
        assert!(round < 1000, "the log is never truncated");
        put("large", &"x".repeat(100_000));
    }

    drop(first);
    assert_eq!(kv::get(&store, "colour").unwrap().as_deref(), Some("red"));
    let _first = kv::start(configs[0].clone()).unwrap();

    drop(third);
    std::fs::remove_dir_all(&configs[2].node.data_dir).unwrap();
    drop(kv::replace(configs[2].clone()).unwrap());
    let third = kv::start(configs[2].clone()).unwrap();
    third.wait_serving(|_| {}).wait().unwrap();
    let own_replica = third.replica(partition.id());
    let colour =
        own_replica.read_state(ConsistencyLevel::Linearizable, |store: &kv::Store| store.0["colour"].clone());
    assert_eq!(colour.wait().unwrap(), "red");
    assert_eq!(tidelog::admin(&third).unwrap().statuses(1..=3).wait().unwrap().len(), 3);
    assert_eq!(kv::get(&store, "shape").unwrap(), None);
}
