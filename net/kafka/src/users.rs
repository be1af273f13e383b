//! The DescribeUserScramCredentials and AlterUserScramCredentials APIs, which manage the same users as `tidelog user`.
//! Both require the `admin` permission.

use crate::catalog::Catalog;
use crate::client::Client;
use crate::sasl::verifier_of_salted_password;
use crate::wire::messages::{
    alter_user_scram_credentials as alter, describe_user_scram_credentials as describe,
};
use crate::wire::{Code, Rejection};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_metadata::{Command, DecoyKey, Outcome, Query, ScramMechanism, User, UserChange};
use tidelog_node::{ConsistencyLevel, Error, PartitionId, RequestError};
use tidelog_protocol::{Read, Reply, Request, WaitPolicy, Write};
use tidelog_types::{Monotonic, Principal, PrincipalId};

/// The time for all changes of one request, which has no timeout of its own. Kafka's admin client waits 30 seconds.
const ALTER_TIMEOUT: Duration = Duration::from_secs(20);

/// Kafka's number for a mechanism.
fn number_of(mechanism: ScramMechanism) -> i8 {
    match mechanism {
        ScramMechanism::Sha256 => 1,
        ScramMechanism::Sha512 => 2,
    }
}

fn mechanism_with(number: i8) -> Result<ScramMechanism, Rejection> {
    let mechanism = ScramMechanism::ALL.into_iter().find(|mechanism| number_of(*mechanism) == number);
    mechanism.ok_or_else(|| Code::UNSUPPORTED_SASL_MECHANISM.with_message("unknown SCRAM mechanism"))
}

fn duplicate() -> Rejection {
    Code::DUPLICATE_RESOURCE.with_message("the request names this user more than once")
}

fn not_found() -> Rejection {
    Code::RESOURCE_NOT_FOUND.with_message("the user has no such credential")
}

/// Groups the items of a request by their users. A user that is named more than once gets `None`.
fn by_user<T>(items: impl Iterator<Item = (String, T)>) -> BTreeMap<String, Option<T>> {
    let mut users = BTreeMap::new();
    for (name, item) in items {
        users.entry(name).and_modify(|earlier| *earlier = None).or_insert(Some(item));
    }
    users
}

pub(crate) async fn describe(client: &Client<'_>, request: describe::Request) -> describe::Response {
    if let Err(Rejection { code, message }) = authorize_listing(client).await {
        return describe::Response { code, message, ..Default::default() };
    }
    let catalog = client.gateway.node.fresh_catalog().await;
    let users = catalog.map.access().users();
    let mut names = Vec::from_iter(request.users.into_iter().flatten().map(|user| user.name));
    if names.is_empty() {
        names.extend(users.iter().map(|user| user.name.clone()));
    }
    let results =
        by_user(names.into_iter().map(|name| (name, ()))).into_iter().map(|(name, once)| {
            match once.ok_or_else(duplicate).and_then(|()| users.get(&name).ok_or_else(not_found)) {
                Ok(user) => {
                    describe::UserResult { name, credentials: credentials_of(user), ..Default::default() }
                }
                Err(Rejection { code, message }) => {
                    describe::UserResult { name, code, message, credentials: Vec::new() }
                }
            }
        });
    describe::Response { users: results.collect(), ..Default::default() }
}

/// Authorizes and audits the request as the query with which a native client lists the users.
async fn authorize_listing(client: &Client<'_>) -> Result<(), Rejection> {
    client.require_admin()?;
    let query = Read::Query {
        partition: PartitionId::CORE,
        consistency: ConsistencyLevel::Linearizable,
        wait_policy: WaitPolicy::default(),
        query: Query::Users(PrincipalId::NONE).encode().into(),
    };
    client.authorize(Request::Read(query)).await.map(drop)
}

fn credentials_of(user: &User) -> Vec<describe::Credential> {
    let credentials = user.verifiers.iter().map(|verifier| describe::Credential {
        mechanism: number_of(verifier.mechanism),
        iterations: verifier.iterations.cast_signed(),
    });
    credentials.collect()
}

enum Alteration {
    Deletion(alter::Deletion),
    Upsertion(alter::Upsertion),
}

pub(crate) async fn alter(client: &Client<'_>, request: alter::Request) -> alter::Response {
    let node = &client.gateway.node;
    let deletions = request.deletions.into_iter().map(|it| (it.name.clone(), Alteration::Deletion(it)));
    let upsertions = request.upsertions.into_iter().map(|it| (it.name.clone(), Alteration::Upsertion(it)));
    let catalog = match client.require_admin() {
        Ok(()) => Ok(node.fresh_catalog().await),
        Err(code) => Err(Rejection::from(code)),
    };
    let deadline = node.now().after(ALTER_TIMEOUT);
    let mut users = Vec::new();
    for (name, alteration) in by_user(deletions.chain(upsertions)) {
        let apply = async {
            let catalog = catalog.as_ref().map_err(Rejection::clone)?;
            let change = to_change(client, catalog, &name, alteration.ok_or_else(duplicate)?)?;
            execute(client, &Command::User { name: name.clone(), change }, deadline).await
        };
        let Rejection { code, message } = apply.await.err().unwrap_or_default();
        users.push(alter::UserResult { name, code, message });
    }
    if users.iter().any(|user| user.code == Code::NONE) {
        // A login at this broker must find the new password.
        node.fresh_catalog().await;
    }
    alter::Response { users, throttle_ms: 0 }
}

fn to_change(
    client: &Client<'_>,
    catalog: &Catalog,
    name: &str,
    alteration: Alteration,
) -> Result<UserChange, Rejection> {
    let unacceptable = |reason: String| Code::UNACCEPTABLE_CREDENTIAL.with_message(reason);
    Principal::check_name(name).map_err(unacceptable)?;
    match alteration {
        Alteration::Deletion(deletion) => {
            let mechanism = mechanism_with(deletion.mechanism)?;
            let verifier = catalog.map.access().users().get(name).and_then(|user| user.verifier(mechanism));
            // An outdated catalog may only be missing the verifier, so the core decides in that case.
            if verifier.is_none() && catalog.is_fresh {
                Err(not_found())
            } else {
                Ok(UserChange::RemoveVerifier(mechanism))
            }
        }
        Alteration::Upsertion(alter::Upsertion { mechanism, iterations, salt, salted_password, .. }) => {
            let mechanism = mechanism_with(mechanism)?;
            let iterations = iterations.try_into().unwrap_or(0);
            if salted_password.is_empty() {
                return Err(unacceptable("the salted password is empty".into()));
            }
            let verifier =
                verifier_of_salted_password(mechanism, &salted_password, salt.to_vec(), iterations);
            verifier.check().map_err(unacceptable)?;
            let mut decoy_key = DecoyKey::default();
            for half in decoy_key.0.chunks_mut(size_of::<u128>()) {
                half.copy_from_slice(&client.gateway.node.random().to_le_bytes());
            }
            Ok(UserChange::Set(vec![verifier], decoy_key))
        }
    }
}

/// Audits a command, and sends it to the consistent core. It is not retried after an unknown outcome, because a
/// duplicate could undo a later change.
async fn execute(client: &Client<'_>, command: &Command, deadline: Monotonic) -> Result<(), Rejection> {
    let node = &client.gateway.node;
    let timeout = deadline.since(node.now());
    if timeout.is_zero() {
        return Err(Code::REQUEST_TIMED_OUT.into());
    }
    let request =
        client.authorize(Request::Write(Write::Command { command: command.encode().into() })).await?;
    let outcome = node.cluster.partition_by_id(PartitionId::CORE).within(timeout).request(request, |reply| {
        let Reply::Appended { results, .. } = reply else { return Err(Error::unexpected_reply()) };
        let result = results.last();
        Ok(result.ok().and_then(|result| Outcome::decode(&result)))
    });
    match outcome.await {
        Ok(Some(Outcome::Done { .. })) => Ok(()),
        Ok(Some(Outcome::Rejected(reason))) => Err(Code::UNACCEPTABLE_CREDENTIAL.with_message(reason)),
        Ok(_) => {
            Err(Code::REQUEST_TIMED_OUT.with_message("the change was committed, but its result is unknown"))
        }
        // The core's leader does not support the command, or does not permit it now.
        Err(error @ Error::Rejected(RequestError::Invalid { .. })) => {
            Err(Code::UNSUPPORTED_VERSION.with_message(error))
        }
        Err(error) => Err(Code::REQUEST_TIMED_OUT.with_message(error)),
    }
}
