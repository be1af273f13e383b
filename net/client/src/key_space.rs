//! The key-value store of the consistent core, for small values that the applications of a cluster must agree on. As in
//! etcd, each change gets a new version from one increasing sequence, and a key's version is that of its last change.

use crate::consistent_core::{ConsistentCore, unknown_outcome_error};
use crate::{ConsistencyLevel, Error, Pending};
use tidelog_metadata::{Command, KeyView, Outcome, Query, QueryResponse};

/// A conditional change failed, because the key does not have the expected version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("version conflict: {}", match .version { 0 => "the key does not exist".into(), version => format!("the key has version {version}") })]
#[non_exhaustive]
pub struct Conflict {
    /// The key's version, or 0 if the key does not exist.
    pub version: u64,
}

impl ConsistentCore {
    /// Returns a key with its value and version, or `None` if it does not exist. The read is linearizable: it reflects
    /// every change that was acknowledged before the call.
    pub fn get(&self, key: impl Into<Vec<u8>>) -> Pending<Option<KeyView>> {
        self.query(Query::Get(key.into()), ConsistencyLevel::Linearizable, |response| match response {
            QueryResponse::Keys { keys, .. } => Some(keys.into_iter().next()),
            _ => None,
        })
    }

    /// Returns every key with this prefix, in byte order. A long list is fetched in pages, so a key that changes
    /// meanwhile may appear in its old or its new state.
    pub fn list(&self, prefix: impl Into<Vec<u8>>) -> Pending<Vec<KeyView>> {
        let prefix = prefix.into();
        self.query_all(Query::List { prefix: prefix.clone(), after: None }, move |response| match response {
            QueryResponse::Keys { keys, more, .. } => {
                let last_key = keys.last().filter(|_| more).map(|view| view.key.clone());
                let next_query =
                    last_key.map(|last_key| Query::List { prefix: prefix.clone(), after: Some(last_key) });
                Some((keys, next_query))
            }
            _ => None,
        })
    }

    /// Returns the version of the latest change to any key. The read is linearizable: it reflects every change that was
    /// acknowledged before the call.
    pub fn version(&self) -> Pending<u64> {
        // Every response carries the current version, so it does not matter which key is requested.
        self.query(Query::Get(Vec::new()), ConsistencyLevel::Linearizable, |response| match response {
            QueryResponse::Keys { version, .. } => Some(version),
            _ => None,
        })
    }

    /// Sets a key unconditionally. Returns its new version, which is higher than that of every earlier change.
    ///
    /// The change is applied at most once. After [`Error::Unknown`], it may already have been applied, or may still be
    /// applied later. Use [`ConsistentCore::put_if`] for keys that several applications change.
    pub fn put(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Pending<u64> {
        // A `lease` of 0 attaches the key to no lease.
        self.command(Command::Put { key: key.into(), value: value.into(), expected: None, lease: 0 })
    }

    /// Sets a key that is deleted when the lease with the token `lease` ends. See [`ConsistentCore::put`].
    pub fn put_leased(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>, lease: u64) -> Pending<u64> {
        self.command(Command::Put { key: key.into(), value: value.into(), expected: None, lease })
    }

    /// Sets a key if it has the `expected` version, where 0 means that it must not exist. Returns its new version.
    ///
    /// The command is sent only once. After [`Error::Unknown`], use [`ConsistentCore::get`] to find out whether it took
    /// effect.
    ///
    /// # Examples
    /// ```no_run
    /// use tidelog_client::{Client, ClientOptions};
    /// let client = Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?;
    /// let core = client.consistent_core();
    /// loop {
    ///     let current = core.get("jobs/next").wait()?;
    ///     let version = current.as_ref().map_or(0, |key| key.version);
    ///     let next = current.map_or(1, |key| key.value[0] + 1);
    ///     match core.put_if("jobs/next", [next], version).wait()? {
    ///         Ok(_) => break println!("job {next} is ours"),
    ///         Err(_) => continue, // somebody else was faster
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn put_if(
        &self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        expected: u64,
    ) -> Pending<Result<u64, Conflict>> {
        self.conditional_change(Command::Put {
            key: key.into(),
            value: value.into(),
            expected: Some(expected),
            lease: 0,
        })
    }

    /// Deletes a key unconditionally. Returns the version of the last change of the key space.
    pub fn delete(&self, key: impl Into<Vec<u8>>) -> Pending<u64> {
        self.command(Command::Delete { key: key.into(), expected: None })
    }

    /// Deletes a key if it has the `expected` version. See [`ConsistentCore::put_if`].
    pub fn delete_if(&self, key: impl Into<Vec<u8>>, expected: u64) -> Pending<Result<u64, Conflict>> {
        self.conditional_change(Command::Delete { key: key.into(), expected: Some(expected) })
    }

    fn conditional_change(&self, command: Command) -> Pending<Result<u64, Conflict>> {
        let outcome = self.execute_once(command);
        Pending::from_future(async move {
            match outcome.await? {
                Some(Outcome::Done { version }) => Ok(Ok(version)),
                Some(Outcome::Conflict { version }) => Ok(Err(Conflict { version })),
                Some(Outcome::Rejected(reason)) => Err(crate::consistent_core::rejection_error(reason)),
                Some(_) => Err(Error::unexpected_reply()),
                None => Err(unknown_outcome_error()),
            }
        })
    }
}
