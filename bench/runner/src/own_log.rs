//! The log that a run creates on a cluster. A run writes into no other.

use crate::clock;
use crate::error::{BenchError, cannot};
use core::time::Duration;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog::{Cluster, Error, Log, LogOptions};
use tidelog_net::{Client, ClientOptions};
use tidelog_types::Address;

/// A cluster has to listen somewhere within this time.
const LISTENS_WITHIN: Duration = Duration::from_secs(5);
/// The time-out of a request that prepares or ends a run. An election may come before its answer.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The age at which records go, so that the log of a killed run does not keep its space.
const RECORD_AGE_MAX: Duration = Duration::from_secs(2 * 86_400);

/// A log with a name of its own on a cluster. Clones share it, so that another thread can [close](OwnLog::close) it.
#[derive(Clone, Debug)]
pub struct OwnLog {
    name: String,
    pub(crate) options: ClientOptions,
    client: Client,
    cluster: Cluster,
    /// Locked during a creation, so that no creation overtakes the deletion.
    state: Arc<Mutex<OwnLogState>>,
}

#[derive(Debug, Default)]
struct OwnLogState {
    may_exist: bool,
    is_closed: bool,
}

impl OwnLog {
    /// Connects to a cluster, and creates nothing yet.
    ///
    /// # Errors
    /// If nothing listens at any of the addresses within five seconds.
    pub fn connect(options: ClientOptions) -> Result<OwnLog, BenchError> {
        check_reachable(&options.addresses)?;
        let name = format!("bench-{}-{:x}", std::process::id(), clock::wall().as_micros());
        let client = connect(&options)?;
        Ok(OwnLog { name, cluster: client.cluster(), client, options, state: Arc::default() })
    }

    /// Returns the log's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the addresses of the cluster.
    pub fn addresses(&self) -> &[Address] {
        &self.options.addresses
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Creates the log. It replaces that of an earlier run.
    pub(crate) fn create(&self, options: LogOptions) -> Result<Log, BenchError> {
        let mut state = self.lock();
        if state.is_closed {
            return Err(BenchError::Target("the run was interrupted".into()));
        }
        self.delete(&mut state)?;
        // A cluster without a majority fails here, where the outcome cannot be a log that nobody deletes.
        self.cluster.list_logs().wait().map_err(cannot("reach a majority of the cluster's nodes"))?;
        state.may_exist = true;
        let created = self.cluster.create_log(&self.name, options.retention_age(RECORD_AGE_MAX)).wait();
        created.map_err(cannot("create the log of the run"))
    }

    /// Deletes the log if there is one, and refuses to create another.
    ///
    /// # Errors
    /// If the cluster does not confirm the deletion. The log may then still exist.
    pub fn close(&self) -> Result<(), BenchError> {
        let mut state = self.lock();
        state.is_closed = true;
        self.delete(&mut state)
    }

    fn delete(&self, state: &mut OwnLogState) -> Result<(), BenchError> {
        if state.may_exist {
            match self.cluster.delete_log(&self.name).wait() {
                Ok(()) | Err(Error::NoSuchLog { .. }) => state.may_exist = false,
                Err(error) => return Err(cannot("delete the log of the run")(error)),
            }
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, OwnLogState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts a client that has room for every load.
pub(crate) fn connect(options: &ClientOptions) -> Result<Client, BenchError> {
    let options = options.clone().timeout(TIMEOUT);
    Ok(Client::connect(options.in_flight_max(1 << 17).in_flight_bytes_max(1 << 30))?)
}

/// Fails soon if nothing listens at any of the addresses. It waits briefly for a cluster that is starting.
fn check_reachable(addresses: &[Address]) -> Result<(), BenchError> {
    let limit = clock::now().after(LISTENS_WITHIN);
    let sockets = |address: &Address| address.to_string().to_socket_addrs().unwrap_or_default();
    let listens = |socket| TcpStream::connect_timeout(&socket, LISTENS_WITHIN / 5).is_ok();
    while !addresses.iter().flat_map(sockets).any(listens) {
        if clock::now() >= limit {
            let addresses: Vec<String> = addresses.iter().map(Address::to_string).collect();
            let addresses = addresses.join(", ");
            return Err(BenchError::Target(format!(
                "nobody listens at {addresses}: start the cluster, or correct the addresses"
            )));
        }
        clock::pause(LISTENS_WITHIN / 100);
    }
    Ok(())
}
