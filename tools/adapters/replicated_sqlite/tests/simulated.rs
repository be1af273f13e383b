//! The database in the simulator: as it is, and with five planted mistakes.
#![allow(clippy::disallowed_types)] // one mistake is the order of a hash map

use replicated_sqlite::Database;
use rusqlite::functions::FunctionFlags;
use std::collections::HashSet;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use tidelog_net::state_machine::{self, Applied, Entry, Result, Results, Snapshot, StateMachine, Stored};
use tidelog_testing::{Random, Subject, simulate};

#[derive(Clone, Copy, PartialEq)]
enum Mistake {
    None,
    HashOrder,
    WallClock,
    SnapshotMissesATable,
    PositionOutsideTheTransaction,
    FlushLies,
}

impl Subject for Mistake {
    type Machine = Planted;

    fn machine(&self, dir: &Path) -> Planted {
        Planted { database: Database::new(dir), mistake: *self, dir: dir.into() }
    }

    fn record(&self, random: &mut Random) -> Vec<u8> {
        let (id, amount) = (random.below(12), random.below(100));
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

    fn describe(&self, machine: &Planted) -> String {
        let rows = |table| {
            let rows = machine.database.run(format!("SELECT * FROM {table}").as_bytes(), false);
            let rows = rows.unwrap_or_else(|error| error.to_string());
            rows.split(" ; ").map(|row| format!("{table}: {row}\n")).collect::<String>()
        };
        rows("accounts") + &rows("notes")
    }

    /// A database that gets the statements one by one must be the same.
    fn check(&self, machine: &Planted, records: &[&[u8]]) -> std::result::Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let mut alone = Mistake::None.machine(dir.path());
        alone.open().unwrap();
        records.iter().for_each(|sql| drop(alone.database.run(sql, true)));
        let is_same = *self != Mistake::None || self.describe(&alone) == self.describe(machine);
        if is_same { Ok(()) } else { Err("it differs from a database without replication".into()) }
    }
}

struct Planted {
    database: Database,
    mistake: Mistake,
    dir: PathBuf,
}

impl Planted {
    /// Replaces the SQL function `abs`.
    fn plant(&self) -> Result<()> {
        let abs: fn(i64) -> i64 = match self.mistake {
            Mistake::HashOrder => |number| HashSet::from([number, number + 1]).into_iter().next().unwrap(),
            Mistake::WallClock => |_| SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64,
            _ => return Ok(()),
        };
        let flags = FunctionFlags::SQLITE_UTF8;
        Ok(self.database.db().create_scalar_function("abs", 1, flags, move |call| call.get(0).map(abs))?)
    }

    /// Stores the position in a transaction of its own.
    fn store_apart(&self, at: Applied) -> Result<()> {
        if self.mistake == Mistake::PositionOutsideTheTransaction {
            self.database.db().execute("REPLACE INTO apart VALUES (1, ?)", [&at.to_bytes()[..]])?;
        }
        Ok(())
    }
}

impl StateMachine for Planted {
    fn open(&mut self) -> Result<Stored> {
        let stored = self.database.open()?;
        self.plant()?;
        if self.mistake != Mistake::PositionOutsideTheTransaction {
            return Ok(stored);
        }
        self.database
            .db()
            .execute_batch("CREATE TABLE IF NOT EXISTS apart (id INTEGER PRIMARY KEY, applied)")?;
        let apart =
            self.database.db().query_row("SELECT applied FROM apart", [], |row| row.get::<_, Vec<u8>>(0));
        apart.map_or(Ok(Stored::Empty), |at| Applied::from_bytes(&at).map(Stored::At))
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        self.database.apply(batch, results)?;
        self.store_apart(batch[batch.len() - 1].applied())
    }

    fn flush(&mut self) -> Result<()> {
        if self.mistake == Mistake::FlushLies { Ok(()) } else { self.database.flush() }
    }

    fn snapshot(&mut self) -> io::Result<Snapshot> {
        if self.mistake != Mistake::SnapshotMissesATable {
            return self.database.snapshot();
        }
        let copy = self.dir.join("copy");
        drop(std::fs::remove_dir_all(&copy));
        state_machine::unpack(&mut self.database.snapshot()?, &copy)?;
        let db = rusqlite::Connection::open(copy.join("db")).unwrap();
        db.execute_batch("DROP TABLE IF EXISTS notes").unwrap();
        drop(db);
        state_machine::files([copy.join("db")])
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        self.database.install(at, snapshot)?;
        self.store_apart(at)?;
        self.plant()
    }
}

#[test]
fn three_databases_stay_equal_through_a_hundred_power_cuts() {
    let report = simulate(Mistake::None, 0..12).unwrap();
    println!("{report:#?}");
    assert!(report.faults["power cuts"] >= 100 && report.installs > 12, "{report:?}");
}

fn is_found(mistake: Mistake, words: &str) {
    let failure = simulate(mistake, 0..20).unwrap_err();
    println!("{failure}");
    assert!(failure.what.contains(words), "{failure}");
}

#[test]
fn the_order_of_a_hash_map_is_found() {
    is_found(Mistake::HashOrder, "only now: notes: ");
}

#[test]
fn the_wall_clock_is_found() {
    is_found(Mistake::WallClock, "only now: notes: ");
}

#[test]
fn a_snapshot_that_misses_a_table_is_found() {
    is_found(Mistake::SnapshotMissesATable, "no such table: notes");
}

#[test]
fn a_position_outside_the_transaction_is_found() {
    is_found(Mistake::PositionOutsideTheTransaction, "must store the position of the last entry atomically");
}

#[test]
fn a_flush_that_lies_is_found() {
    is_found(Mistake::FlushLies, "`flush` must make everything durable");
}

#[test]
fn every_record_of_an_entry_is_a_statement() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let mut cluster = tidelog_testing::TestCluster::new(1, move |_| {
        let path = path.clone();
        Box::new(move |_| Some(Box::new(Database::new(&path))))
    });
    let log = cluster.client().partition_by_id(tidelog_net::PartitionId(0));
    let statements = tidelog_net::Batch::from_iter(["CREATE TABLE t (a)", "INSERT INTO t VALUES (1), (2)"]);
    assert_eq!(cluster.run(log.append(statements)).unwrap().result.unwrap(), "OK 2");
}
