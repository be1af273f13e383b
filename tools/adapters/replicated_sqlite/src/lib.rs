//! SQLite as a state machine on disk. Each record of the log is one SQL statement.

use rusqlite::hooks::{AuthContext, Authorization};
use rusqlite::{Connection, Error, ErrorCode, OpenFlags, OptionalExtension, types::Value};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, atomic::AtomicBool, atomic::Ordering::Relaxed};
use std::time::Duration;
use tidelog_net::state_machine::{
    Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored,
};
use tidelog_net::state_machine::{files, unpack};

/// A commit needs no sync, because the log has its entries until the next flush.
const SET_UP: &str = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA foreign_keys = OFF;
    CREATE TABLE IF NOT EXISTS _tidelog (id INTEGER PRIMARY KEY, applied BLOB)";
/// These functions would give each replica another value.
const FORBIDDEN: &str = "random randomblob changes total_changes last_insert_rowid date time datetime julianday \
    strftime unixepoch timediff current_date current_time current_timestamp";

/// One replica of the database.
pub struct Database {
    dir: PathBuf,
    db: Option<Connection>,
    /// Whether the current statement is a client's.
    is_foreign: Arc<AtomicBool>,
}

impl Database {
    /// The database in `dir`. It is opened later, on an apply thread.
    pub fn new(dir: &Path) -> Database {
        Database { dir: dir.into(), db: None, is_foreign: Arc::default() }
    }

    /// The connection of the open database.
    pub fn db(&self) -> &Connection {
        self.db.as_ref().expect("`open` is the first call")
    }

    fn connect(&mut self) -> rusqlite::Result<Option<Vec<u8>>> {
        let db = self.db.insert(Connection::open(self.dir.join("db"))?);
        db.busy_timeout(Duration::ZERO)?;
        db.execute_batch(SET_UP)?;
        for name in FORBIDDEN.split_whitespace() {
            let error = move || Error::UserFunctionError(format!("{name} is not deterministic").into());
            db.create_scalar_function(name, -1, Default::default(), move |_| Err::<i64, _>(error()))?;
        }
        let is_foreign = Arc::clone(&self.is_foreign);
        db.authorizer(Some(move |asked: AuthContext<'_>| judge(asked, is_foreign.load(Relaxed))))?;
        db.query_row("SELECT applied FROM _tidelog", [], |row| row.get(0)).optional()
    }

    /// Runs a client's statement. Returns its rows, or for a write the number of rows that it has changed.
    pub fn run(&self, sql: &[u8], writes: bool) -> rusqlite::Result<String> {
        let (db, before) = (self.db(), self.db().total_changes());
        self.is_foreign.store(true, Relaxed);
        let rows = db.prepare(&String::from_utf8_lossy(sql)).and_then(|mut statement| {
            if statement.readonly() == writes {
                return Err(Error::InvalidQuery);
            }
            let columns = if writes { 0 } else { statement.column_count() };
            let values = |row: &rusqlite::Row| (0..columns).map(|at| row.get(at).map(text)).collect();
            statement.query_map([], values)?.map(|row| row.map(|row: Vec<_>| row.join("|"))).collect()
        });
        self.is_foreign.store(false, Relaxed);
        let rows: Vec<_> = rows?;
        Ok(if writes { (db.total_changes() - before).to_string() } else { rows.join(" ; ") })
    }
}

/// A client must not control the connection, nor keep anything outside of the replicated tables.
fn judge(asked: AuthContext<'_>, is_foreign: bool) -> Authorization {
    let action = format!("{:?}", asked.action);
    let controls = ["Transaction", "Savepoint", "Pragma", "Attach", "Analyze", "CreateVtable"];
    let is_off_limits = controls.iter().any(|name| action.starts_with(name))
        || action.starts_with("Create") && asked.database_name == Some("temp")
        || ["\"_tidelog\"", "\"sqlite_sequence\""].iter().any(|table| action.contains(table));
    if is_foreign && is_off_limits { Authorization::Deny } else { Authorization::Allow }
}

fn text(value: Value) -> String {
    match value {
        Value::Integer(number) => number.to_string(),
        Value::Text(text) => text.escape_debug().to_string(),
        other => format!("{other:?}"),
    }
}

/// Returns the failure of this node behind an error. Any other error is the statement's, and the same on every replica.
fn failure(error: &Error) -> Option<MachineError> {
    use ErrorCode::*;
    match error.sqlite_error_code()? {
        DatabaseCorrupt | NotADatabase => Some(MachineError::Rebuild(error.to_string())),
        DiskFull | DatabaseBusy | OutOfMemory => Some(MachineError::RetryAfter(Duration::from_secs(1))),
        SystemIoFailure | CannotOpen | ReadOnly => Some(MachineError::StopNode(error.to_string())),
        _ => None,
    }
}

fn fatal(error: Error) -> MachineError {
    failure(&error).unwrap_or_else(|| error.into())
}

impl StateMachine for Database {
    fn open(&mut self) -> Result<Stored> {
        std::fs::create_dir_all(&self.dir)?;
        let Some(at) = self.connect().map_err(fatal)? else { return Ok(Stored::Empty) };
        Applied::from_bytes(&at).map(Stored::At)
    }

    /// One transaction has the whole batch and its position.
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        let mut skipped = Vec::new();
        'again: loop {
            let transaction = self.db().unchecked_transaction().map_err(fatal)?;
            let statements = batch.iter().flat_map(|entry| entry.records().map(move |sql| (entry, sql)));
            for (at, (entry, sql)) in statements.enumerate().filter(|(at, _)| !skipped.contains(at)) {
                match self.run(sql, true) {
                    Ok(changes) => results.set(entry, format!("OK {changes}")),
                    Err(error) if failure(&error).is_some() => return Err(fatal(error)),
                    Err(error) => results.set(entry, format!("ERROR {error}")),
                }
                // A conflict with `OR ROLLBACK` has also undone the earlier statements.
                if transaction.is_autocommit() {
                    skipped.push(at);
                    continue 'again;
                }
            }
            let applied = batch[batch.len() - 1].applied().to_bytes();
            transaction.execute("REPLACE INTO _tidelog VALUES (1, ?)", [&applied[..]]).map_err(fatal)?;
            return transaction.commit().map_err(fatal);
        }
    }

    /// A commit with a sync makes all earlier commits durable.
    fn flush(&mut self) -> Result<()> {
        let sql = "PRAGMA synchronous = FULL; PRAGMA user_version = 1; PRAGMA synchronous = NORMAL";
        self.db().execute_batch(sql).map_err(fatal)
    }

    /// After a checkpoint the database's file has everything. A reader keeps further checkpoints from changing it.
    fn snapshot(&mut self) -> io::Result<Snapshot> {
        let checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)";
        let freeze = || {
            let is_busy: bool = self.db().query_row(checkpoint, [], |row| row.get(0))?;
            let reader = Connection::open_with_flags(self.dir.join("db"), OpenFlags::SQLITE_OPEN_READ_ONLY)?;
            reader.execute_batch("BEGIN; SELECT 1 FROM _tidelog LIMIT 0")?;
            Ok::<_, Error>((!is_busy).then_some(reader))
        };
        let reader = freeze().map_err(io::Error::other)?.ok_or(io::ErrorKind::ResourceBusy)?;
        Ok(Box::new(Frozen(files([self.dir.join("db")])?, reader)))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        unpack(snapshot, &self.dir.join("incoming"))?;
        // The snapshot of a backup has the position in another cluster.
        let incoming = Connection::open(self.dir.join("incoming/db"))?;
        incoming.execute("REPLACE INTO _tidelog VALUES (1, ?)", [&at.to_bytes()[..]])?;
        incoming.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")?;
        drop(incoming);
        self.db = None;
        for name in ["db-wal", "db-shm"].map(|name| self.dir.join(name)).iter().filter(|path| path.exists()) {
            std::fs::remove_file(name)?;
        }
        // The old database's WAL must be gone for good before the new database takes its name.
        std::fs::File::open(&self.dir)?.sync_all()?;
        std::fs::rename(self.dir.join("incoming/db"), self.dir.join("db"))?;
        std::fs::File::open(&self.dir)?.sync_all()?;
        Ok(self.connect().map(drop)?)
    }

    fn query(&self, sql: &[u8], answer: &mut Vec<u8>) -> bool {
        let rows = self.run(sql, false);
        answer.extend(rows.map_or_else(|error| format!("ERROR {error}"), |it| format!("OK {it}")).bytes());
        true
    }

    fn removed(mut self: Box<Self>) {
        self.db = None;
        drop(std::fs::remove_dir_all(&self.dir));
    }
}

struct Frozen(Snapshot, #[expect(dead_code, reason = "its transaction keeps the file unchanged")] Connection);

impl Read for Frozen {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out)
    }
}
