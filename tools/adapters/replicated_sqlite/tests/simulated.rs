//! Runs the database in Tidelog's simulator for state machines, both unmodified and with five injected bugs that the
//! simulator must detect.
//!
//! For each seed, the simulator replicates random statements while it injects faults such as power losses, and compares
//! the states of the replicas. The *applied position* identifies the last log entry that a database has applied.
#![allow(clippy::disallowed_types)] // one injected bug depends on hash map iteration order

use replicated_sqlite::Database;
use rusqlite::functions::FunctionFlags;
use std::collections::HashSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use tidelog::state_machine::{self, Applied, Entry, Result, Results, Snapshot, StateMachine, Stored};
use tidelog_testing::{Random, Subject, simulate};

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    /// A statement's effect depends on the iteration order of a hash set.
    HashOrder,
    /// A statement's effect depends on the wall clock.
    WallClock,
    /// Snapshots omit the table `notes`.
    SnapshotMissingTable,
    /// The applied position is not stored atomically with the data.
    PositionOutsideTransaction,
    /// `flush` does nothing.
    FlushNotDurable,
}

// A `Subject` tells the simulator how to create the state machine, generate records for it, and describe and check its
// state.
impl Subject for Bug {
    type Machine = BuggyDatabase;

    fn machine(&self, dir: &Path) -> BuggyDatabase {
        BuggyDatabase { database: Database::new(dir), bug: *self, dir: dir.into() }
    }

    /// Returns a random statement. Some violate constraints, and those of the last two arms must always be rejected.
    fn record(&self, random: &mut Random) -> Vec<u8> {
        let id = random.below(12);
        let amount = random.below(100);
        match random.below(12) {
            0 => "CREATE TABLE IF NOT EXISTS accounts (id INTEGER PRIMARY KEY, balance CHECK (balance >= 0))"
                .into(),
            1 => "CREATE TABLE IF NOT EXISTS notes (id INTEGER PRIMARY KEY, note)".into(),
            2 | 3 => format!("INSERT OR ROLLBACK INTO accounts VALUES ({id}, {amount})"),
            4..=6 => format!("UPDATE accounts SET balance = balance + {amount} - 50 WHERE id >= {id}"),
            7 => format!("DELETE FROM accounts WHERE id = {id}"),
            8 | 9 => format!("REPLACE INTO notes VALUES ({id}, abs({amount}))"),
            10 => format!(
                "REPLACE INTO notes VALUES ({id}, {})",
                random.pick(&["random()", "CURRENT_TIME"]).unwrap()
            ),
            _ => random
                .pick(&["COMMIT", "DELETE FROM _tidelog", "CREATE TEMP TABLE notes (a)", "no SQL"])
                .unwrap()
                .to_string(),
        }
        .into()
    }

    fn describe(&self, machine: &BuggyDatabase) -> String {
        let describe_table = |table| {
            let rows =
                machine.database.run(format!("SELECT * FROM {table}").as_bytes(), /* is_write */ false);
            let rows = rows.unwrap_or_else(|error| error.to_string());
            rows.split(" ; ").map(|row| format!("{table}: {row}\n")).collect::<String>()
        };
        describe_table("accounts") + &describe_table("notes")
    }

    /// The state must equal that of a standalone database that executes the statements one by one.
    fn check(&self, machine: &BuggyDatabase, records: &[&[u8]]) -> std::result::Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let mut standalone = Bug::None.machine(dir.path());
        standalone.open().unwrap();
        records.iter().for_each(|sql| drop(standalone.database.run(sql, /* is_write */ true)));
        // A database with an injected bug is exempt, because the simulator's own checks must find the bug.
        let is_accepted = *self != Bug::None || self.describe(&standalone) == self.describe(machine);
        if is_accepted { Ok(()) } else { Err("it differs from a database without replication".into()) }
    }
}

struct BuggyDatabase {
    database: Database,
    bug: Bug,
    dir: PathBuf,
}

impl BuggyDatabase {
    /// Injects nondeterminism by replacing the SQL function `abs`.
    fn inject_nondeterminism(&self) -> Result<()> {
        let abs: fn(i64) -> i64 = match self.bug {
            Bug::HashOrder => |number| HashSet::from([number, number + 1]).into_iter().next().unwrap(),
            Bug::WallClock => |_| SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64,
            _ => return Ok(()),
        };
        let flags = FunctionFlags::SQLITE_UTF8;
        Ok(self.database.db().create_scalar_function("abs", 1, flags, move |call| call.get(0).map(abs))?)
    }

    /// Stores the applied position in a separate transaction, in the table `apart`, if that is the injected bug.
    fn store_position_separately(&self, applied: Applied) -> Result<()> {
        if self.bug == Bug::PositionOutsideTransaction {
            self.database.db().execute("REPLACE INTO apart VALUES (1, ?)", [&applied.to_bytes()[..]])?;
        }
        Ok(())
    }
}

impl StateMachine for BuggyDatabase {
    fn open(&mut self) -> Result<Stored> {
        let stored = self.database.open()?;
        self.inject_nondeterminism()?;
        if self.bug != Bug::PositionOutsideTransaction {
            return Ok(stored);
        }
        self.database
            .db()
            .execute_batch("CREATE TABLE IF NOT EXISTS apart (id INTEGER PRIMARY KEY, applied)")?;
        let position =
            self.database.db().query_row("SELECT applied FROM apart", [], |row| row.get::<_, Vec<u8>>(0));
        position.map_or(Ok(Stored::Empty), |bytes| Applied::from_bytes(&bytes).map(Stored::At))
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        self.database.apply(batch, results)?;
        self.store_position_separately(batch[batch.len() - 1].applied())
    }

    fn flush(&mut self) -> Result<()> {
        if self.bug == Bug::FlushNotDurable { Ok(()) } else { self.database.flush() }
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        if self.bug != Bug::SnapshotMissingTable {
            return self.database.snapshot();
        }
        let copy = self.dir.join("copy");
        drop(std::fs::remove_dir_all(&copy));
        state_machine::unpack(&mut self.database.snapshot()?, &copy)?;
        let db = rusqlite::Connection::open(copy.join("db")).unwrap();
        db.execute_batch("DROP TABLE IF EXISTS notes").unwrap();
        drop(db);
        Ok(state_machine::files([copy.join("db")])?)
    }

    fn install(&mut self, applied: Applied, snapshot: &mut dyn Read) -> Result<()> {
        self.database.install(applied, snapshot)?;
        self.store_position_separately(applied)?;
        self.inject_nondeterminism()
    }
}

#[test]
fn replicas_stay_identical_through_100_power_losses() {
    let report = simulate(Bug::None, /* seeds */ 0..12).unwrap();
    println!("{report:#?}");
    // The runs must have included enough power losses and snapshot installs to prove something.
    assert!(report.faults["power cuts"] >= 100 && report.installs > 12, "{report:?}");
}

/// Asserts that the simulator fails within 20 seeds, with a description that contains `expected_text`. When two states
/// differ, the description lists the lines that only the later state has after "only now: ".
fn assert_detected(bug: Bug, expected_text: &str) {
    let failure = simulate(bug, 0..20).unwrap_err();
    println!("{failure}");
    assert!(failure.description.contains(expected_text), "{failure}");
}

#[test]
fn simulator_detects_hash_map_order_dependence() {
    assert_detected(Bug::HashOrder, "only now: notes: ");
}

#[test]
fn simulator_detects_wall_clock_dependence() {
    assert_detected(Bug::WallClock, "only now: notes: ");
}

#[test]
fn simulator_detects_snapshot_missing_table() {
    assert_detected(Bug::SnapshotMissingTable, "no such table: notes");
}

#[test]
fn simulator_detects_position_stored_outside_transaction() {
    assert_detected(Bug::PositionOutsideTransaction, "must store the position of the last entry atomically");
}

#[test]
fn simulator_detects_non_durable_flush() {
    assert_detected(Bug::FlushNotDurable, "`flush` must make everything durable");
}

#[test]
fn every_record_in_entry_is_executed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let mut cluster = tidelog_testing::TestCluster::new(1, move |_| {
        let path = path.clone();
        Box::new(move |_| Some(Box::new(Database::new(&path))))
    });
    let log = cluster.client().partition_by_id(tidelog::PartitionId(0));
    let statements = tidelog::Batch::from_iter(["CREATE TABLE t (a)", "INSERT INTO t VALUES (1), (2)"]);
    assert_eq!(cluster.run(log.append(statements)).unwrap().result().unwrap(), "OK 2");
}
