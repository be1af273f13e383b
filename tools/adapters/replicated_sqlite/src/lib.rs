//! SQLite as an on-disk replicated state machine. Each record of the log is one SQL statement, and an entry holds one
//! or more records.
//!
//! The table `_tidelog` stores the *applied position*, which identifies the last applied entry. It changes in the same
//! transaction as the data, so after a crash Tidelog knows from which entry to replay.

use rusqlite::hooks::{AuthContext, Authorization};
use rusqlite::{Connection, Error, ErrorCode, OpenFlags, OptionalExtension, types::Value};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, atomic::AtomicBool, atomic::Ordering::Relaxed};
use std::time::Duration;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};
use tidelog::state_machine::{files, unpack};

/// `synchronous = NORMAL` makes commits skip the fsync. That is safe, because the log retains their entries until
/// Tidelog has called `flush`.
const SETUP_SQL: &str = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA foreign_keys = OFF;
    CREATE TABLE IF NOT EXISTS _tidelog (id INTEGER PRIMARY KEY, applied BLOB)";
/// These SQL functions are forbidden because they would return a different value on each replica.
const NONDETERMINISTIC_FUNCTIONS: &str = "random randomblob changes total_changes last_insert_rowid date time datetime julianday \
    strftime unixepoch timediff current_date current_time current_timestamp";

/// One replica of the database.
pub struct Database {
    dir: PathBuf,
    db: Option<Connection>,
    /// Whether the statement being executed came from a client.
    is_client_statement: Arc<AtomicBool>,
}

impl Database {
    /// Creates the replica in `dir`. The database is opened later, when Tidelog calls `open` on the thread that applies
    /// entries.
    pub fn new(dir: &Path) -> Database {
        Database { dir: dir.into(), db: None, is_client_statement: Arc::default() }
    }

    /// The connection of the open database.
    pub fn db(&self) -> &Connection {
        self.db.as_ref().expect("Tidelog calls `open` before any other method")
    }

    /// Opens and sets up the database file. Returns the encoded applied position, if one is stored.
    fn connect(&mut self) -> rusqlite::Result<Option<Vec<u8>>> {
        let db = self.db.insert(Connection::open(self.dir.join("db"))?);
        db.busy_timeout(Duration::ZERO)?;
        db.execute_batch(SETUP_SQL)?;
        for name in NONDETERMINISTIC_FUNCTIONS.split_whitespace() {
            let error = move || Error::UserFunctionError(format!("{name} is not deterministic").into());
            // Override the built-in function with one that fails. -1 stands for any number of arguments.
            db.create_scalar_function(name, -1, Default::default(), move |_| Err::<i64, _>(error()))?;
        }
        let is_client_statement = Arc::clone(&self.is_client_statement);
        db.authorizer(Some(move |context: AuthContext<'_>| {
            authorize(context, is_client_statement.load(Relaxed))
        }))?;
        db.query_row("SELECT applied FROM _tidelog", [], |row| row.get(0)).optional()
    }

    /// Executes a client's statement. Returns the rows of a query, or the number of rows that a write changed.
    pub fn run(&self, sql: &[u8], is_write: bool) -> rusqlite::Result<String> {
        let db = self.db();
        let changes_before = self.db().total_changes();
        self.is_client_statement.store(true, Relaxed);
        let rows = db.prepare(&String::from_utf8_lossy(sql)).and_then(|mut statement| {
            // Reject a write that was sent as a query, and a query that was sent as a write.
            if statement.readonly() == is_write {
                return Err(Error::InvalidQuery);
            }
            let column_count = if is_write { 0 } else { statement.column_count() };
            let format_row = |row: &rusqlite::Row| {
                (0..column_count).map(|column| row.get(column).map(format_value)).collect()
            };
            statement.query_map([], format_row)?.map(|row| row.map(|row: Vec<_>| row.join("|"))).collect()
        });
        self.is_client_statement.store(false, Relaxed);
        let rows: Vec<_> = rows?;
        Ok(if is_write { (db.total_changes() - changes_before).to_string() } else { rows.join(" ; ") })
    }
}

/// Denies client statements that would control the connection, or store anything outside the replicated tables.
fn authorize(context: AuthContext<'_>, is_client_statement: bool) -> Authorization {
    // The `Debug` text begins with the name of the action, and contains the quoted name of its table.
    let action = format!("{:?}", context.action);
    let control_actions = ["Transaction", "Savepoint", "Pragma", "Attach", "Analyze", "CreateVtable"];
    let is_restricted = control_actions.iter().any(|name| action.starts_with(name))
        || action.starts_with("Create") && context.database_name == Some("temp")
        || ["\"_tidelog\"", "\"sqlite_sequence\""].iter().any(|table| action.contains(table));
    if is_client_statement && is_restricted { Authorization::Deny } else { Authorization::Allow }
}

fn format_value(value: Value) -> String {
    match value {
        Value::Integer(number) => number.to_string(),
        Value::Text(text) => text.escape_debug().to_string(),
        other => format!("{other:?}"),
    }
}

/// If `error` is a local failure of this node, returns how Tidelog should react to it. Any other error is caused by the
/// statement, so it is the same on every replica and yields `None`.
fn local_failure(error: &Error) -> Option<MachineError> {
    use ErrorCode::*;
    match error.sqlite_error_code()? {
        DatabaseCorrupt | NotADatabase => Some(MachineError::Rebuild(error.to_string())),
        DiskFull | DatabaseBusy | OutOfMemory => Some(MachineError::RetryAfter(Duration::from_secs(1))),
        SystemIoFailure | CannotOpen | ReadOnly => Some(MachineError::StopNode(error.to_string())),
        _ => None,
    }
}

fn to_machine_error(error: Error) -> MachineError {
    local_failure(&error).unwrap_or_else(|| error.into())
}

impl StateMachine for Database {
    fn open(&mut self) -> Result<Stored> {
        std::fs::create_dir_all(&self.dir)?;
        let Some(applied) = self.connect().map_err(to_machine_error)? else { return Ok(Stored::Empty) };
        Applied::from_bytes(&applied).map(Stored::At)
    }

    /// Commits the entire batch and its applied position in one transaction.
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        // The indexes of the statements that have rolled the transaction back.
        let mut skipped_statements = Vec::new();
        'redo_batch: loop {
            let transaction = self.db().unchecked_transaction().map_err(to_machine_error)?;
            let statements = batch.iter().flat_map(Entry::records_with_offsets);
            for (index, (offset, sql)) in
                statements.enumerate().filter(|(index, _)| !skipped_statements.contains(index))
            {
                match self.run(sql, /* is_write */ true) {
                    Ok(changes) => results.set(offset, format!("OK {changes}")),
                    Err(error) if local_failure(&error).is_some() => return Err(to_machine_error(error)),
                    Err(error) => results.set(offset, format!("ERROR {error}")),
                }
                // The connection is back in autocommit mode if a conflict with `OR ROLLBACK` has ended the transaction.
                // That has also undone the earlier statements, so redo the batch without this statement.
                if transaction.is_autocommit() {
                    skipped_statements.push(index);
                    continue 'redo_batch;
                }
            }
            let applied = batch[batch.len() - 1].applied().to_bytes();
            transaction
                .execute("REPLACE INTO _tidelog VALUES (1, ?)", [&applied[..]])
                .map_err(to_machine_error)?;
            return transaction.commit().map_err(to_machine_error);
        }
    }

    /// One commit with an fsync makes all earlier commits durable. Setting `user_version` only serves to cause that
    /// commit.
    fn flush(&mut self) -> Result<()> {
        let sql = "PRAGMA synchronous = FULL; PRAGMA user_version = 1; PRAGMA synchronous = NORMAL";
        self.db().execute_batch(sql).map_err(to_machine_error)
    }

    /// After a SQLite checkpoint, the database file contains all data. An open read transaction then prevents later
    /// checkpoints from changing the file.
    fn snapshot(&mut self) -> Result<Snapshot> {
        let checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)";
        let checkpoint_and_pin = || {
            let is_busy: bool = self.db().query_row(checkpoint, [], |row| row.get(0))?;
            let reader = Connection::open_with_flags(self.dir.join("db"), OpenFlags::SQLITE_OPEN_READ_ONLY)?;
            reader.execute_batch("BEGIN; SELECT 1 FROM _tidelog LIMIT 0")?;
            Ok::<_, Error>((!is_busy).then_some(reader))
        };
        let reader = checkpoint_and_pin()?.ok_or(io::Error::from(io::ErrorKind::ResourceBusy))?;
        Ok(Box::new(PinnedSnapshot(files([self.dir.join("db")])?, reader)))
    }

    fn install(&mut self, applied: Applied, snapshot: &mut dyn Read) -> Result<()> {
        unpack(snapshot, &self.dir.join("incoming"))?;
        // A snapshot from a backup contains the applied position of another cluster, so overwrite that position.
        let incoming = Connection::open(self.dir.join("incoming/db"))?;
        incoming.execute("REPLACE INTO _tidelog VALUES (1, ?)", [&applied.to_bytes()[..]])?;
        incoming.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")?;
        drop(incoming);
        self.db = None;
        for wal_file in
            ["db-wal", "db-shm"].map(|name| self.dir.join(name)).iter().filter(|path| path.exists())
        {
            std::fs::remove_file(wal_file)?;
        }
        // The removal of the old database's WAL must be durable before the new database takes over its file name.
        std::fs::File::open(&self.dir)?.sync_all()?;
        std::fs::rename(self.dir.join("incoming/db"), self.dir.join("db"))?;
        std::fs::File::open(&self.dir)?.sync_all()?;
        Ok(self.connect().map(drop)?)
    }

    fn query(&self, sql: &[u8]) -> Result<Vec<u8>> {
        let rows = self.run(sql, /* is_write */ false);
        Ok(rows.map_or_else(|error| format!("ERROR {error}"), |it| format!("OK {it}")).into())
    }

    /// Deletes the database, because this node no longer has a replica of the partition.
    fn removed(mut self: Box<Self>) {
        self.db = None;
        drop(std::fs::remove_dir_all(&self.dir));
    }
}

/// A snapshot of the database file, and the connection whose read transaction keeps that file unchanged.
struct PinnedSnapshot(
    Snapshot,
    #[expect(dead_code, reason = "its transaction keeps the file unchanged")] Connection,
);

impl Read for PinnedSnapshot {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out)
    }
}
