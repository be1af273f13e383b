//! Simulated clients that get, put and delete keys of the consistent core, one operation at a time.

use super::{Client, SentRequest};
use crate::checkers::{CheckResult, Checkers, violated};
use crate::key_history::{self, Call, KeyOutcome, Value};
use tidelog::internal::request::Reply;
use tidelog_metadata::{Command, Outcome, Query, QueryResponse};
use tidelog_net::client::Outcome as Effect;
use tidelog_net::reads::Target;
use tidelog_net::{ClientRequest, Error};
use tidelog_types::{NodeId, PartitionId};

/// An operation on a key that has no response yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingKeyRequest {
    call: Call,
    /// Whether the operation deletes the key.
    is_delete: bool,
}

impl Client {
    /// Submits a random operation on the key that all clients currently use, unless this client's previous operation is
    /// still pending.
    pub(super) fn submit_key_request(&mut self, nodes: &[u64], checkers: &mut Checkers) {
        let has_pending_operation =
            self.pending.values().any(|operation| matches!(operation, SentRequest::Key(_)));
        if has_pending_operation {
            return;
        }
        let (key, version) = checkers.keys.key();
        let name = format!("key {key}").into_bytes();
        let mut operation = key_history::KeyRequest::Get;
        let mut is_delete = false;
        let mut request = if self.random.coin() {
            ClientRequest::query(
                PartitionId::CORE,
                Query::Get(name).encode(),
                self.linearizable_consistency(),
            )
        } else {
            is_delete = self.random.below(4) == 0;
            // The client's ID and the request's tag make the value unique. The value 0 stands for an absent key.
            let new_value: Value = if is_delete { 0 } else { self.id << 32 | (self.last_tag + 1) };
            // Expect the newest version that any client has seen, or an absent key.
            let expected = match self.random.below(4) {
                0 => Some(0),
                1 | 2 => version,
                _ => None,
            };
            operation = key_history::KeyRequest::Change { to: new_value, expected };
            let command = match is_delete {
                true => Command::Delete { key: name, expected },
                false => {
                    Command::Put { key: name, value: new_value.to_le_bytes().into(), expected, lease: 0 }
                }
            };
            ClientRequest::command(&command)
        };
        if self.random.coin()
            && let Some(node) = self.random.pick(nodes).copied()
        {
            request = request.at(Target::Node(NodeId(node)));
        }
        let call = checkers.keys.call(key, operation);
        if !self.submit(request, SentRequest::Key(PendingKeyRequest { call, is_delete })) {
            checkers.keys.respond(call, KeyOutcome::Failed);
        }
    }
}

/// Records the response to a key operation.
pub(super) fn on_response(
    pending: PendingKeyRequest,
    result: Result<Reply, Error>,
    checkers: &mut Checkers,
) -> CheckResult {
    match decode_outcome(&result, pending.is_delete) {
        Some(outcome) => checkers.keys.respond(pending.call, outcome),
        None => return violated(17, format!("{pending:?} got the unexpected response {result:?}")),
    }
    Ok(())
}

/// Interprets the response to a key operation. Returns `None` if it is not a valid response to such an operation.
fn decode_outcome(result: &Result<Reply, Error>, is_delete: bool) -> Option<KeyOutcome> {
    let result = match result {
        Ok(Reply::Appended { results, .. }) => results.last().ok().map(|result| Outcome::decode(&result)),
        Ok(Reply::QueryResult { result: response }) => {
            let QueryResponse::Keys { keys, .. } = QueryResponse::decode(response)? else { return None };
            return match keys.first() {
                Some(key) => {
                    let value = key.value.as_slice().try_into().ok()?;
                    Some(KeyOutcome::Found(Value::from_le_bytes(value), key.version))
                }
                None => Some(KeyOutcome::Found(0, 0)),
            };
        }
        Ok(_) => return None,
        Err(error) if error.outcome() == Effect::NotDone => return Some(KeyOutcome::Failed),
        Err(_) => None,
    };
    // The outer `Option` is `None` if no result arrived, and the inner one if the result could not be decoded.
    match result {
        None => Some(KeyOutcome::Unknown),
        Some(Some(Outcome::Done { version })) => Some(KeyOutcome::Changed((!is_delete).then_some(version))),
        Some(Some(Outcome::Conflict { version })) => Some(KeyOutcome::Conflict(version)),
        Some(Some(Outcome::Rejected(_))) => Some(KeyOutcome::Failed),
        Some(_) => None,
    }
}
