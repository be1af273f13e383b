//! The temporary log that a benchmark run creates on a cluster. A run never writes to any other log.

use crate::clock;
use crate::error::{BenchError, cannot};
use core::time::Duration;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog::{Cluster, Error, Log, LogOptions};
use tidelog_net::{Client, ClientOptions};
use tidelog_types::Address;

/// How long to wait for any of the cluster's addresses to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of requests that set up or tear down a run. It leaves time for an election.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The retention age of the log, so that the log of a killed run eventually frees its space.
const RECORD_AGE_MAX: Duration = Duration::from_secs(2 * 86_400);

/// A uniquely named log on a cluster. Clones share the log, so that another thread can [close](BenchLog::close) it.
#[derive(Clone, Debug)]
pub struct BenchLog {
    name: String,
    pub(crate) options: ClientOptions,
    client: Client,
    cluster: Cluster,
    /// Stays locked while the log is being created, so that a creation cannot race with the deletion.
    state: Arc<Mutex<BenchLogState>>,
}

#[derive(Debug, Default)]
struct BenchLogState {
    /// Set before the creation is requested, because a request that fails may still have created the log.
    may_exist: bool,
    is_closed: bool,
}

impl BenchLog {
    /// Connects to a cluster, without creating the log yet.
    ///
    /// # Errors
    /// If nothing listens at any of the addresses within five seconds.
    pub fn connect(options: ClientOptions) -> Result<BenchLog, BenchError> {
        check_reachable(&options.addresses)?;
        let name = format!("bench-{}-{:x}", std::process::id(), clock::wall().as_micros());
        let client = connect(&options)?;
        Ok(BenchLog { name, cluster: client.cluster(), client, options, state: Arc::default() })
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

    /// Creates the log, replacing the log of an earlier run.
    pub(crate) fn create(&self, options: LogOptions) -> Result<Log, BenchError> {
        let mut state = self.lock();
        if state.is_closed {
            return Err(BenchError::Target("the run was interrupted".into()));
        }
        self.delete(&mut state)?;
        // Check for a quorum first, because a creation that times out could still succeed later and leave a log that
        // nobody deletes.
        self.cluster.list_logs().wait().map_err(cannot("reach a majority of the cluster's nodes"))?;
        state.may_exist = true;
        let create_result = self.cluster.create_log(&self.name, options.retention_age(RECORD_AGE_MAX)).wait();
        create_result.map_err(cannot("create the benchmark's log"))
    }

    /// Deletes the log if it exists, and rejects any later attempt to create it.
    ///
    /// # Errors
    /// If the cluster does not confirm the deletion. The log may then still exist.
    pub fn close(&self) -> Result<(), BenchError> {
        let mut state = self.lock();
        state.is_closed = true;
        self.delete(&mut state)
    }

    fn delete(&self, state: &mut BenchLogState) -> Result<(), BenchError> {
        if state.may_exist {
            match self.cluster.delete_log(&self.name).wait() {
                Ok(()) | Err(Error::NoSuchLog { .. }) => state.may_exist = false,
                Err(error) => return Err(cannot("delete the benchmark's log")(error)),
            }
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, BenchLogState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts a client whose in-flight limits are high enough for any load.
pub(crate) fn connect(options: &ClientOptions) -> Result<Client, BenchError> {
    let options = options.clone().timeout(ADMIN_TIMEOUT);
    Ok(Client::connect(options.in_flight_max(1 << 17).in_flight_bytes_max(1 << 30))?)
}

/// Fails fast if nothing listens at any of the addresses, but waits briefly in case the cluster is still starting.
fn check_reachable(addresses: &[Address]) -> Result<(), BenchError> {
    let deadline = clock::now().after(CONNECT_TIMEOUT);
    let resolve = |address: &Address| address.to_string().to_socket_addrs().unwrap_or_default();
    let is_listening = |socket| TcpStream::connect_timeout(&socket, CONNECT_TIMEOUT / 5).is_ok();
    while !addresses.iter().flat_map(resolve).any(is_listening) {
        if clock::now() >= deadline {
            let addresses: Vec<String> = addresses.iter().map(Address::to_string).collect();
            let addresses = addresses.join(", ");
            return Err(BenchError::Target(format!(
                "no node is listening at {addresses}: start the cluster, or correct the addresses"
            )));
        }
        clock::sleep(CONNECT_TIMEOUT / 100);
    }
    Ok(())
}
