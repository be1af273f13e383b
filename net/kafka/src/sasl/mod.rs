//! [`Login`] is the SASL exchange of one connection: it turns each frame of a client that has not logged in yet into a
//! response. It does no I/O, reads no clock and generates no random numbers.
//!
//! - **Guarantees.** Only a client that knows a user's password logs in. The responses do not reveal whether a user
//!   exists. No bytes cause a panic, and the number of frames is bounded.
//! - **Out of scope.** TLS, timeouts, and the budget for the CPU time that the steps take.
//!
//! `docs/internals/design/kafka-login.md` explains the design.

mod candidate;
mod conversation;
mod scram;

pub use scram::{verifier_of_password, verifier_of_salted_password};

use crate::wire::messages::{api_versions, sasl_authenticate, sasl_handshake};
use crate::wire::{self, Api, ApiRequest, Code, Decoder, Encoder, Wire};
use bytes::Bytes;
use conversation::{Conversation, mechanism_names};
use std::sync::Arc;
use tidelog_metadata::{Access, User};

/// The maximum size of a frame before the login is complete.
pub(crate) const FRAME_BYTES_MAX: usize = 4096;
/// The maximum number of such frames. A login needs three, and the negotiation of versions one or two.
const FRAMES_MAX: u32 = 8;

/// The state of a login after a frame.
#[derive(Debug)]
pub enum Progress {
    /// The login needs another frame.
    Incomplete,
    /// The client has logged in as this user.
    LoggedIn(Arc<User>),
    /// The connection must be closed. The reason is for the audit log, and must not be sent to the client.
    Rejected(String),
}

/// The result of one frame.
#[derive(Debug)]
pub struct Step {
    /// The bytes to send, including their length. There may be none after a rejection.
    pub response: Vec<Bytes>,
    /// The state of the login.
    pub progress: Progress,
    /// The iterations of PBKDF2 that the frame has cost.
    pub(crate) hash_iterations: u32,
}

impl Step {
    fn new(response: Vec<Bytes>, progress: Progress) -> Step {
        Step { response, progress, hash_iterations: 0 }
    }

    fn silent_rejection(reason: impl Into<String>) -> Step {
        Step::new(Vec::new(), Progress::Rejected(reason.into()))
    }
}

enum Stage {
    /// The client has not chosen a mechanism yet.
    Negotiation,
    /// Each token is in a SaslAuthenticate request.
    Requests(Conversation),
    /// Each frame carries a bare token, because the client has used version 0 of SaslHandshake.
    BareTokens(Conversation),
    Ended,
}

/// The server's side of a login.
pub struct Login {
    server_nonce: u128,
    stage: Stage,
    frame_count: u32,
}

impl Login {
    /// Begins a login. `server_nonce` must be unpredictable, or a recorded SCRAM login could be replayed.
    pub fn new(server_nonce: u128) -> Login {
        Login { server_nonce, stage: Stage::Negotiation, frame_count: 0 }
    }

    /// Handles the next frame, without its length. `access` has the current users. Once a step is not
    /// [incomplete](Progress::Incomplete), every further frame is rejected.
    pub fn receive(&mut self, frame: Bytes, access: &Access) -> Step {
        self.frame_count = self.frame_count.saturating_add(1);
        let step = match &mut self.stage {
            _ if self.frame_count > FRAMES_MAX => {
                Step::silent_rejection("a Kafka client sends too many requests before its login")
            }
            Stage::BareTokens(conversation) => answer(conversation, &frame, access, |token| match token {
                Some(token) => vec![Bytes::copy_from_slice(&(token.len() as u32).to_be_bytes()), token],
                // This form has no error response.
                None => Vec::new(),
            }),
            _ => self.receive_request(frame, access).unwrap_or_else(|| {
                Step::silent_rejection("a Kafka request is malformed, or is not a step of a login")
            }),
        };
        if !matches!(step.progress, Progress::Incomplete) {
            self.stage = Stage::Ended;
        }
        step
    }

    /// Returns `None` if the request is malformed.
    fn receive_request(&mut self, frame: Bytes, access: &Access) -> Option<Step> {
        let mut request = Request::parse(frame)?;
        Some(match (&mut self.stage, request.key) {
            (Stage::Negotiation, api_versions::KEY) => {
                let (version, response) = wire::supported_versions(request.version);
                request.version = version;
                Step::new(request.respond(&api_versions::Request::API, &response), Progress::Incomplete)
            }
            (Stage::Negotiation, sasl_handshake::KEY) => self.choose_mechanism(request)?,
            (Stage::Negotiation, key) => Step::silent_rejection(format!(
                "a Kafka client sends a request (API key {key}) before its login: set its security.protocol to SASL_SSL \
                 or SASL_PLAINTEXT"
            )),
            (Stage::Requests(conversation), sasl_authenticate::KEY) => {
                let token = request.body::<sasl_authenticate::Request>()?.token;
                let failure = format!(
                    "Authentication failed: invalid credentials with SASL mechanism {}",
                    conversation.mechanism_name()
                );
                answer(conversation, &token, access, |token| {
                    let response = match token {
                        Some(token) => sasl_authenticate::Response { token, ..Default::default() },
                        None => sasl_authenticate::Response {
                            code: Code::SASL_AUTHENTICATION_FAILED,
                            message: Some(failure),
                            ..Default::default()
                        },
                    };
                    request.respond(&sasl_authenticate::Request::API, &response)
                })
            }
            _ => return None,
        })
    }

    fn choose_mechanism(&mut self, mut request: Request) -> Option<Step> {
        let mechanism = request.body::<sasl_handshake::Request>()?.mechanism;
        let (code, progress) = match Conversation::new(&mechanism, self.server_nonce) {
            Some(conversation) => {
                self.stage = if request.version == 0 {
                    Stage::BareTokens(conversation)
                } else {
                    Stage::Requests(conversation)
                };
                (Code::NONE, Progress::Incomplete)
            }
            None => {
                let mechanism = String::from_iter(mechanism.chars().take(64));
                let reason = format!("a Kafka client asks for the unsupported SASL mechanism {mechanism:?}");
                (Code::UNSUPPORTED_SASL_MECHANISM, Progress::Rejected(reason))
            }
        };
        let response = sasl_handshake::Response { code, mechanisms: mechanism_names() };
        Some(Step::new(request.respond(&sasl_handshake::Request::API, &response), progress))
    }
}

/// Passes a token to the conversation. `encode` gets the token to send, or `None` after a failure of any kind.
fn answer(
    conversation: &mut Conversation,
    token: &[u8],
    access: &Access,
    encode: impl FnOnce(Option<Bytes>) -> Vec<Bytes>,
) -> Step {
    let (token, progress) = match conversation.answer(token, access) {
        Ok((token, user)) => {
            (Some(Bytes::from(token)), user.map_or(Progress::Incomplete, Progress::LoggedIn))
        }
        Err(reason) => (None, Progress::Rejected(conversation.describe_failure(reason))),
    };
    Step { response: encode(token), progress, hash_iterations: conversation.hash_iterations }
}

/// A request whose header is decoded.
struct Request {
    key: i16,
    version: i16,
    correlation_id: i32,
    rest: Decoder,
}

impl Request {
    fn parse(frame: Bytes) -> Option<Request> {
        let mut rest = Decoder::new(frame);
        let key = i16::read(&mut rest)?;
        let version = i16::read(&mut rest)?;
        let correlation_id = i32::read(&mut rest)?;
        let _client_id = Option::<String>::read(&mut rest)?;
        Some(Request { key, version, correlation_id, rest })
    }

    fn body<C: ApiRequest>(&mut self) -> Option<C> {
        if C::API.versions.contains(&self.version) { self.rest.body(&C::API, self.version) } else { None }
    }

    fn respond(&self, api: &Api, response: &impl Wire) -> Vec<Bytes> {
        let mut out = Encoder::default();
        self.correlation_id.write(&mut out);
        out.frame(api, self.version, response)
    }
}
