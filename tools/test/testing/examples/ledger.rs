//! A sharded ledger whose accounts are stored in redb, with its tests. The guide's page about state machines explains
//! it.
//!
//! Run a single node with `cargo run -p tidelog-testing --example ledger -- DIRECTORY ACCOUNT AMOUNT`.

use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::path::PathBuf;
use tidelog::embedded::MachineFactory;
use tidelog::state_machine::{Applied, Result, Snapshot, Stored, create_file, write_snapshot};
use tidelog::typed::{Codec, Commands, Postcard, Schema, TypedLog, TypedStateMachine};
use tidelog::{Config, ConsistencyLevel, Engine, Error, LogOptions};

const BALANCES: TableDefinition<&str, u64> = TableDefinition::new("balances");
/// Its only row is the position of the last applied entry.
const APPLIED: TableDefinition<(), &[u8]> = TableDefinition::new("applied");

#[derive(Serialize, Deserialize)]
enum Command {
    Deposit { account: String, amount: u64 },
    Withdraw { account: String, amount: u64 },
}

/// The accounts of one partition.
struct Accounts {
    path: PathBuf,
    /// `None` until the node opens the state.
    db: Option<Database>,
}

impl Schema for Accounts {
    const NAME: &str = "ledger";
    type Command = Command;
    type Reply = Option<u64>; // the new balance, or `None` if it would be out of range
    type Query = String;
    type Answer = u64;
    type Codec = Postcard;
}

impl Accounts {
    fn db(&self) -> &Database {
        self.db.as_ref().expect("`open` is the first call")
    }

    /// Commits changes together with their position, without an fsync.
    fn commit(mut transaction: WriteTransaction, at: Applied) -> Result<()> {
        transaction.open_table(APPLIED)?.insert((), &at.to_bytes()[..])?;
        transaction.set_durability(Durability::None)?;
        Ok(transaction.commit()?)
    }
}

impl TypedStateMachine for Accounts {
    fn open(&mut self) -> Result<Stored> {
        create_file(&self.path, Database::create)?;
        let transaction = self.db.insert(Database::open(&self.path)?).begin_write()?;
        transaction.open_table(BALANCES)?;
        let at = transaction.open_table(APPLIED)?.get(())?.map(|row| Applied::from_bytes(row.value()));
        transaction.commit()?;
        Ok(at.transpose()?.map_or(Stored::Empty, Stored::At))
    }

    fn apply(&mut self, commands: Commands<'_, Self>) -> Result<()> {
        let at = commands.applied();
        let transaction = self.db().begin_write()?;
        let mut balances = transaction.open_table(BALANCES)?;
        commands.apply_each(|command, _| {
            let (Command::Deposit { account, .. } | Command::Withdraw { account, .. }) = &command;
            let balance = balances.get(account.as_str())?.map_or(0, |row| row.value());
            let new_balance = match command {
                Command::Deposit { amount, .. } => balance.checked_add(amount),
                Command::Withdraw { amount, .. } => balance.checked_sub(amount),
            };
            if let Some(new_balance) = new_balance {
                balances.insert(account.as_str(), new_balance)?;
            }
            Ok(new_balance)
        })?;
        drop(balances);
        Accounts::commit(transaction, at)
    }

    fn query(&self, account: String) -> Result<u64> {
        let balances = self.db().begin_read()?.open_table(BALANCES)?;
        Ok(balances.get(account.as_str())?.map_or(0, |row| row.value()))
    }

    fn flush(&mut self) -> Result<()> {
        // A durable commit also makes the earlier commits durable.
        Ok(self.db().begin_write()?.commit()?)
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        // The read transaction must begin now, so that it does not see later commands.
        let balances = self.db().begin_read()?.open_table(BALANCES)?;
        Ok(write_snapshot(move |out| {
            for row in balances.iter()? {
                let (account, balance) = row?;
                Postcard::write_row(&(account.value(), balance.value()), out)?;
            }
            Ok(())
        }))
    }

    fn install(&mut self, at: Applied, _version: u16, snapshot: &mut dyn Read) -> Result<()> {
        let transaction = self.db().begin_write()?;
        transaction.delete_table(BALANCES)?;
        let mut balances = transaction.open_table(BALANCES)?;
        while let Some((account, balance)) = Postcard::read_row::<(String, u64)>(snapshot)? {
            balances.insert(account.as_str(), balance)?;
        }
        drop(balances);
        Accounts::commit(transaction, at)
    }

    fn removed(self) {
        drop(self.db);
        drop(std::fs::remove_file(self.path));
    }
}

/// Gives each partition of the ledger a database file in `dir`.
fn machines(dir: PathBuf) -> MachineFactory {
    tidelog::machines(move |partition| {
        let path = dir.join(format!("{}.redb", partition.id));
        (partition.log.as_str() == "ledger").then_some(Accounts { path, db: None })
    })
}

/// The service that runs on every node.
#[derive(Clone)]
struct Ledger(TypedLog<Accounts>);

impl Ledger {
    async fn start(engine: Engine) -> std::result::Result<Ledger, Error> {
        let options = LogOptions::until_snapshotted().partitions(8);
        Ok(Ledger(engine.cluster().create_log("ledger", options).await?.typed()))
    }

    async fn deposit(&self, account: &str, amount: u64) -> std::result::Result<Option<u64>, Error> {
        self.0.partition_for(account).propose(&Command::Deposit { account: account.into(), amount }).await
    }

    async fn balance(&self, account: &str) -> std::result::Result<u64, Error> {
        self.0.partition_for(account).query(&account.into(), ConsistencyLevel::Linearizable).await
    }
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let [dir, account, amount] = &Vec::from_iter(std::env::args().skip(1))[..] else {
        return Err("usage: ledger DIRECTORY ACCOUNT AMOUNT".into());
    };
    let dir = PathBuf::from(dir);
    std::fs::create_dir_all(&dir)?;
    let engine = tidelog::open_with(Config::single(dir.join("log")), machines(dir)).wait()?;
    futures_executor::block_on(async {
        let ledger = Ledger::start(engine.clone()).await?;
        ledger.deposit(account, amount.parse()?).await?.ok_or("the balance would be too large")?;
        println!("{}", ledger.balance(account).await?);
        Ok(engine.close().await?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tidelog::NodeId;
    use tidelog_testing::{Random, Subject, TestCluster, simulate};

    #[test]
    fn deposits_survive_a_power_loss_and_a_new_node() -> std::result::Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let mut cluster = TestCluster::new(3, move |node| {
            let dir = dir.path().join(node.to_string());
            std::fs::create_dir_all(&dir).expect("the directory is writable");
            machines(dir)
        });
        let engine = cluster.engine(NodeId(1));
        let ledger = cluster.run(Ledger::start(engine.clone()))?;

        let sleep = cluster.sleep();
        let load = cluster.spawn(async move {
            for round in 0..160 {
                ledger.deposit(&format!("account {}", round % 16), 1).await?;
                sleep(Duration::from_millis(100)).await?;
            }
            Ok::<(), Error>(())
        });
        cluster.run_for(Duration::from_secs(1));
        cluster.cut_power(NodeId(2));
        cluster.run_for(Duration::from_secs(2));
        cluster.start(NodeId(2));
        let address = cluster.start_joining(NodeId(4));
        cluster.run(tidelog::admin(&engine)?.add(NodeId(4), address))?;
        cluster.run(load)?;

        let engine = cluster.engine(NodeId(4));
        let ledger = cluster.run(Ledger::start(engine.clone()))?;
        for number in 0..16 {
            assert_eq!(cluster.run(ledger.balance(&format!("account {number}")))?, 10);
        }
        let has_replica =
            |partition: tidelog::Partition| engine.replica(partition.id()).leadership().is_some();
        assert!(ledger.0.log().partitions().any(has_replica), "no replica has moved to the new node");
        Ok(())
    }

    struct RandomTransactions;

    impl Subject for RandomTransactions {
        type Machine = Accounts;

        fn machine(&self, dir: &std::path::Path) -> Accounts {
            Accounts { path: dir.join("accounts.redb"), db: None }
        }

        fn record(&self, random: &mut Random) -> Vec<u8> {
            let account = format!("account {}", random.below(4));
            let amount = random.below(100);
            let command = match random.coin() {
                true => Command::Deposit { account, amount },
                false => Command::Withdraw { account, amount },
            };
            Accounts::to_record(&command).expect("postcard can encode a command")
        }

        fn describe(&self, accounts: &Accounts) -> String {
            (0..4).map(|number| format!("{:?}\n", accounts.query(format!("account {number}")))).collect()
        }
    }

    #[test]
    fn accounts_survive_random_faults() -> std::result::Result<(), tidelog_testing::Failure> {
        assert!(simulate(RandomTransactions, 0..1)?.installs > 0);
        Ok(())
    }
}
