//! Finds out who is at the other end of a new connection: through its TLS handshake, its SASL login, or both. Each step
//! waits for its turn in the budget of unauthenticated clients (see `handshakes`).

use crate::channel::{Channel, CloseReason};
use crate::gateway::Gateway;
use crate::handshakes::{HandshakeId, Turn};
use crate::listener::Listener;
use crate::lock;
use crate::sasl::{self, Login, Progress};
use bytes::{Buf, BytesMut};
use futures_util::future::{Either, select};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tidelog_connection::{VerifiedIdentity, is_tls_handshake};
use tidelog_metadata::User;
use tidelog_net::internal::PortIdentity;
use tidelog_types::Monotonic;

/// The time in which a client must authenticate.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which an open listener waits for the first bytes, which show whether the client uses TLS.
const OPEN_LISTENER_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay before a failed login is answered, as in Kafka. It slows down a client that retries in a loop.
const FAILURE_DELAY: Duration = Duration::from_millis(100);
/// The least CPU time that one iteration of PBKDF2 is charged.
const HASH_ITERATION_TIME: Duration = Duration::from_nanos(250);

/// Returns the identity of a new connection's client. Bytes that follow the authentication stay in `buffer`.
pub(crate) async fn authenticate(
    channel: &mut Channel<'_>,
    listener: &Listener,
    remote: SocketAddr,
    buffer: &mut BytesMut,
) -> Result<PortIdentity, CloseReason> {
    if listener.tls.is_none() && listener.is_open && listener.accepts_plaintext() {
        return Ok(PortIdentity::Anonymous);
    }
    let gateway = channel.gateway;
    let (id, evicted) = lock(&gateway.handshakes).begin(remote.ip(), gateway.node.now());
    let handshake = Handshake { gateway, remote, id };
    let identify = async {
        match handshake.run_tls(channel, listener, buffer).await? {
            _ if listener.settings.protocol.uses_sasl() => {
                handshake.log_in(channel, buffer).await.map(PortIdentity::User)
            }
            Some(identity) => Ok(PortIdentity::Certificate(identity)),
            None if listener.is_open => Ok(PortIdentity::Anonymous),
            None => Err(CloseReason::Rejected("a Kafka client has presented no certificate".into())),
        }
    };
    let timeout = if listener.is_open { OPEN_LISTENER_TIMEOUT } else { TIMEOUT };
    match select(evicted, pin!(gateway.node.with_timeout(timeout, identify))).await {
        Either::Left(_) => Err(CloseReason::Rejected(
            "too many Kafka clients are authenticating, and this host has the most".into(),
        )),
        Either::Right((identity, _)) => identity.unwrap_or(Err(CloseReason::Closed)),
    }
}

/// A connection's place in the budget, until this value is dropped.
struct Handshake<'a> {
    gateway: &'a Gateway,
    remote: SocketAddr,
    id: HandshakeId,
}

impl Handshake<'_> {
    /// Waits until the connection may take a step, and returns the time at which the step begins.
    async fn await_turn(&self) -> Monotonic {
        let node = &self.gateway.node;
        loop {
            let wait = poll_fn(|cx| {
                match lock(&self.gateway.handshakes).request_turn(self.id, cx.waker(), node.now()) {
                    Turn::Granted => Poll::Ready(None),
                    Turn::After(wait) => Poll::Ready(Some(wait)),
                    Turn::Queued => Poll::Pending,
                }
            });
            let Some(wait) = wait.await else { return node.now() };
            node.time.sleep(wait).await;
        }
    }

    fn charge(&self, started_at: Monotonic, estimate: Duration) {
        let cpu_time = self.gateway.node.now().since(started_at).max(estimate);
        lock(&self.gateway.handshakes).charge(cpu_time);
    }

    /// Runs the TLS handshake if the first bytes show that the client speaks TLS. Returns the identity in the client's
    /// certificate, if it has presented one.
    async fn run_tls(
        &self,
        channel: &mut Channel<'_>,
        listener: &Listener,
        buffer: &mut BytesMut,
    ) -> Result<Option<VerifiedIdentity>, CloseReason> {
        channel.fill(buffer, 2, None).await?;
        let mut tls = match (&listener.tls, is_tls_handshake(buffer)) {
            (Some(server), true) => server(),
            (_, false) if listener.accepts_plaintext() => return Ok(None),
            (None, true) => {
                return Err(CloseReason::Rejected(
                    "this Kafka port does not use TLS, but the client does".into(),
                ));
            }
            (_, false) => {
                let protocol = if listener.settings.protocol.uses_sasl() { "SASL_SSL" } else { "SSL" };
                return Err(format!("the Kafka port requires TLS: set security.protocol={protocol}").into());
            }
        };
        let mut ciphertext = buffer.split();
        loop {
            let started_at = self.await_turn().await;
            let decoded =
                tls.decode(&ciphertext.split(), &mut |plaintext| buffer.extend_from_slice(plaintext));
            self.charge(started_at, Duration::ZERO);
            // Send the TLS layer's output before checking for an error, so that the client receives the alert.
            channel.send(vec![tls.encode(&[]).into()], None).await?;
            decoded?;
            if tls.is_established() {
                let identity = tls.verified_identity().cloned();
                channel.use_tls(tls);
                return Ok(identity);
            }
            channel.fill(&mut ciphertext, 1, None).await?;
        }
    }

    async fn log_in(&self, channel: &Channel<'_>, buffer: &mut BytesMut) -> Result<Arc<User>, CloseReason> {
        // A client retries after a closed connection, but not after a failed login. So a broker whose users may be
        // outdated must close the connection instead of judging the password.
        let gateway = self.gateway;
        drop(gateway.brokers.admit(&gateway.node).await.ok_or(CloseReason::Closed)?);
        let mut login = Login::new(gateway.node.random());
        loop {
            channel.fill(buffer, size_of::<u32>(), None).await?;
            let length = buffer.get_u32() as usize;
            if length > sasl::FRAME_BYTES_MAX {
                return Err(
                    format!("a Kafka client sends a request of {length} bytes before its login").into()
                );
            }
            channel.fill(buffer, length, None).await?;
            let started_at = self.await_turn().await;
            let access = gateway.gate().current_access().ok_or(CloseReason::Closed)?;
            let step = login.receive(buffer.split_to(length).freeze(), &access);
            self.charge(started_at, HASH_ITERATION_TIME * step.hash_iterations);
            match step.progress {
                Progress::Incomplete => channel.send(step.response, None).await?,
                Progress::LoggedIn(user) => return channel.send(step.response, None).await.map(|()| user),
                Progress::Rejected(reason) => {
                    // The audit comes first, because the connection may end during the delay.
                    gateway.gate().audit_rejection(None, self.remote, &reason);
                    gateway.node.time.sleep(FAILURE_DELAY).await;
                    channel.send(step.response, None).await?;
                    return Err(CloseReason::Closed);
                }
            }
        }
    }
}

impl Drop for Handshake<'_> {
    fn drop(&mut self) {
        lock(&self.gateway.handshakes).end(self.id);
    }
}
