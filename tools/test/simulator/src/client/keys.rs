//! Clients that get, set and delete keys of the consistent core, one operation after the other.

use super::{Client, SentRequest};
use crate::checkers::{Checkers, Verdict, broken};
use crate::key_history::{self, Call, KeyOutcome, Value};
use tidelog::internal::request::Reply;
use tidelog_metadata::{Answer, Command, Outcome, Query};
use tidelog_net::client::Outcome as Effect;
use tidelog_net::reads::Target;
use tidelog_net::{ClientRequest, Error};
use tidelog_types::{NodeId, PartitionId};

/// An operation on a key that has no answer yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingKeyRequest {
    call: Call,
    /// Whether the operation deletes the key.
    deletes: bool,
}

impl Client {
    /// Submits a random operation on the current key, unless the previous one is still pending.
    pub(super) fn ask_key(&mut self, nodes: &[u64], checkers: &mut Checkers) {
        let busy = self.asked.values().any(|asked| matches!(asked, SentRequest::Key(_)));
        if busy {
            return;
        }
        let (key, version) = checkers.keys.key();
        let name = format!("key {key}").into_bytes();
        let (mut asked, mut deletes) = (key_history::KeyRequest::Get, false);
        let mut request = if self.random.coin() {
            ClientRequest::query(PartitionId::CORE, Query::Get(name).encode(), self.linearizable())
        } else {
            deletes = self.random.below(4) == 0;
            let to: Value = if deletes { 0 } else { self.id << 32 | (self.tag + 1) };
            // Expect the newest version that any client has seen, or an absent key.
            let expected = match self.random.below(4) {
                0 => Some(0),
                1 | 2 => version,
                _ => None,
            };
            asked = key_history::KeyRequest::Change { to, expected };
            let command = match deletes {
                true => Command::Delete { key: name, expected },
                false => Command::Put { key: name, value: to.to_le_bytes().into(), expected, lease: 0 },
            };
            ClientRequest::command(&command)
        };
        if self.random.coin()
            && let Some(node) = self.random.pick(nodes).copied()
        {
            request = request.at(Target::Node(NodeId(node)));
        }
        let call = checkers.keys.call(key, asked);
        if !self.submit(request, SentRequest::Key(PendingKeyRequest { call, deletes })) {
            checkers.keys.answer(call, KeyOutcome::Failed);
        }
    }
}

/// Records the answer to a key operation.
pub(super) fn answered(
    asked: PendingKeyRequest,
    result: Result<Reply, Error>,
    checkers: &mut Checkers,
) -> Verdict {
    match told(&result, asked.deletes) {
        Some(told) => checkers.keys.answer(asked.call, told),
        None => return broken(17, format!("{asked:?} was answered with {result:?}")),
    }
    Ok(())
}

/// Interprets the answer to a key operation. Returns `None` if it is of another kind.
fn told(result: &Result<Reply, Error>, deletes: bool) -> Option<KeyOutcome> {
    let result = match result {
        Ok(Reply::Appended { result, .. }) => result.as_ref().ok().map(|result| Outcome::decode(result)),
        Ok(Reply::Answer { answer }) => {
            let Answer::Keys { keys, .. } = Answer::decode(answer)? else { return None };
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
    match result {
        None => Some(KeyOutcome::Unknown),
        Some(Some(Outcome::Done { version })) => Some(KeyOutcome::Changed((!deletes).then_some(version))),
        Some(Some(Outcome::Conflict { version })) => Some(KeyOutcome::Conflict(version)),
        Some(Some(Outcome::Refused(_))) => Some(KeyOutcome::Failed),
        Some(_) => None,
    }
}
