//! A client's connection: one JSON object per line, and one request at a time.

use std::time::Duration;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use synod_proto::limits::MAX_MESSAGE_BODY_BYTES;
use synod_proto::net::Io;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::{Instant, timeout, timeout_at};

use super::failure::FailureReply;
use super::protocol::{NumberedRequest, Request, VERSION};
use super::reply::{self, Reply, ScopeReport};
use crate::random::random_id;

/// Leaves space for the largest value of a step, as a string with escapes.
const MAX_LINE_BYTES: usize = 4 * MAX_MESSAGE_BODY_BYTES;

/// The limit until the client is authenticated.
const MAX_HANDSHAKE_LINE_BYTES: usize = 1024;

/// A client that does not read its reply for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client may continue to write a request that is too long. It is an SDK's timeout for most requests.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// The connection is of no further use. Its scope, if it has one, fails.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionClosed;

/// A client that has completed its handshake.
pub struct Client {
    io: BufReader<Box<dyn Io>>,
    line: Vec<u8>,
    max_line_bytes: usize,
    retire_at: Option<Instant>,
    /// The number of the latest request.
    seq: u64,
    /// Whether that request has had no reply yet.
    is_reply_due: bool,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// Checks the client's version. With a token, each side then proves that it knows it, because the client runs whatever
    /// SQL it is given. The caller must apply a timeout.
    pub async fn accept(io: Box<dyn Io>, token: Option<&str>) -> Option<Self> {
        let mut client = Self {
            io: BufReader::new(io),
            line: Vec::new(),
            max_line_bytes: MAX_HANDSHAKE_LINE_BYTES,
            retire_at: None,
            seq: 0,
            is_reply_due: false,
        };
        client.handshake(token).await.ok()?;
        client.max_line_bytes = MAX_LINE_BYTES;
        Some(client)
    }

    /// Closes the connection after this time, as soon as it is outside a scope. The SDK then opens another with the current
    /// certificates, so that the expiry of the previous ones interrupts no scope.
    #[must_use]
    pub fn retire_after(mut self, max_age: Duration) -> Self {
        self.retire_at = Instant::now().checked_add(max_age);
        self
    }

    async fn handshake(&mut self, token: Option<&str>) -> Result<(), ConnectionClosed> {
        let Request::Hello { version, nonce } = self.receive().await? else {
            return Err(self.reject("the first request must be `hello`").await);
        };
        if version != VERSION {
            return Err(self.reject(&version_mismatch(version)).await);
        }
        let Some(token) = token else {
            return self.send(Ok(Reply::Hello { version, nonce: None })).await;
        };
        let own = format!("{:032x}", u128::from_be_bytes(random_id()));
        let challenge = Reply::Hello {
            version,
            nonce: Some(own.clone()),
        };
        self.send(Ok(challenge)).await?;
        let expected = |side| proof(token, side, &nonce, &own);
        match self.receive().await? {
            Request::Authenticate { proof } if is_equal(&proof, &expected("sdk")) => {
                let proof = expected("agent");
                self.send(Ok(Reply::Authenticated { proof })).await
            }
            _ => Err(self.reject("wrong token; check SYNOD_AGENT").await),
        }
    }

    /// Returns the next request. Malformed input gets an error, and closes the connection. Cancel safe.
    pub(super) async fn receive(&mut self) -> Result<Request, ConnectionClosed> {
        let left = self.max_line_bytes.saturating_sub(self.line.len()) as u64;
        let read = (&mut self.io).take(left).read_until(b'\n', &mut self.line).await;
        let line = std::mem::take(&mut self.line);
        let problem = match (read, line.last()) {
            (Ok(_), Some(b'\n')) => match serde_json::from_slice(&line) {
                Ok(NumberedRequest { seq, request }) => {
                    self.seq = seq;
                    self.is_reply_due = true;
                    return Ok(request);
                }
                Err(error) => format!("malformed request: {error}"),
            },
            _ if line.len() == self.max_line_bytes => return Err(self.reject_long_line().await),
            _ => return Err(ConnectionClosed),
        };
        Err(self.reject(&problem).await)
    }

    /// Like [`receive`](Self::receive), outside a scope. An SDK repeats such a request if the connection closes.
    pub(super) async fn receive_unless_retired(&mut self) -> Result<Request, ConnectionClosed> {
        match self.retire_at {
            None => self.receive().await,
            Some(_) if self.is_retired() => Err(ConnectionClosed),
            Some(at) => timeout_at(at, self.receive())
                .await
                .map_err(|_| ConnectionClosed)?,
        }
    }

    /// Returns whether the connection is to be closed as soon as it is outside a scope.
    pub(super) fn is_retired(&self) -> bool {
        self.retire_at.is_some_and(|at| at <= Instant::now())
    }

    /// Awaits the work of a request, unless the client disconnects or sends another one.
    pub(super) async fn attend<T>(&mut self, work: impl Future<Output = T>) -> Result<T, ConnectionClosed> {
        tokio::select! {
            biased;
            done = work => return Ok(done),
            _ = self.io.fill_buf() => {}
        }
        Err(self
            .reject("a request arrived before the reply to the previous one")
            .await)
    }

    pub(super) async fn send(&mut self, result: Result<Reply, FailureReply>) -> Result<(), ConnectionClosed> {
        self.reply(&result, None).await
    }

    /// Sends the reply to a transaction's `end`.
    pub(super) async fn send_end(
        &mut self,
        result: Result<Reply, FailureReply>,
        report: ScopeReport,
    ) -> Result<(), ConnectionClosed> {
        self.reply(&result, Some(&report)).await
    }

    /// A reply that is not due belongs to the next request: a malformed one, or one that a shutdown cannot wait for. It is
    /// the connection's last, so no request ever gets two.
    async fn reply(
        &mut self,
        result: &Result<Reply, FailureReply>,
        report: Option<&ScopeReport>,
    ) -> Result<(), ConnectionClosed> {
        if std::mem::take(&mut self.is_reply_due) {
            return self.write(&reply::encode(self.seq, result, report)).await;
        }
        self.write(&reply::encode(self.seq.wrapping_add(1), result, report))
            .await?;
        Err(ConnectionClosed)
    }

    async fn write(&mut self, line: &[u8]) -> Result<(), ConnectionClosed> {
        let writing = async {
            self.io.write_all(line).await?;
            self.io.flush().await
        };
        timeout(WRITE_TIMEOUT, writing)
            .await
            .map_err(|_| ConnectionClosed)?
            .map_err(|_| ConnectionClosed)
    }

    /// Tells the client that the agent is at its limit, and disconnects.
    pub async fn turn_away(mut self, max_clients: usize) {
        let text = format!("the agent has {max_clients} connections already; raise its `max_clients`");
        // Closing before the request has arrived would make the client's write fail, and hide the reason.
        _ = timeout(Duration::from_secs(1), self.receive()).await;
        _ = self.send(Err(FailureReply::retry(text))).await;
    }

    /// Lets an authenticated client finish its write. Otherwise that would fail, and hide the reason.
    async fn reject_long_line(&mut self) -> ConnectionClosed {
        let problem = format!("a request has at most {} bytes", self.max_line_bytes);
        let closed = self.reject(&problem).await;
        if self.max_line_bytes == MAX_LINE_BYTES {
            _ = timeout(DISCARD_TIMEOUT, self.discard_line()).await;
        }
        closed
    }

    async fn discard_line(&mut self) -> std::io::Result<()> {
        loop {
            let bytes = self.io.fill_buf().await?;
            if bytes.is_empty() || bytes.contains(&b'\n') {
                return Ok(());
            }
            let count = bytes.len();
            self.io.consume(count);
        }
    }

    /// Reports a violation of the protocol.
    pub(super) async fn reject(&mut self, problem: &str) -> ConnectionClosed {
        _ = self.send(Err(FailureReply::invalid(problem))).await;
        ConnectionClosed
    }
}

fn version_mismatch(version: u32) -> String {
    format!(
        "the SDK implements version {version} of the protocol, but the agent (synod {}) version {VERSION}; \
         upgrade the older one",
        env!("CARGO_PKG_VERSION")
    )
}

/// Returns the HMAC-SHA-256 of `SIDE:SDK_NONCE:AGENT_NONCE`, in hexadecimal.
fn proof(token: &str, side: &str, sdk_nonce: &str, agent_nonce: &str) -> String {
    let mac = Hmac::<Sha256>::new_from_slice(token.as_bytes()).expect("a key may have any length");
    let mac = mac.chain_update(format!("{side}:{sdk_nonce}:{agent_nonce}"));
    hex::encode(mac.finalize().into_bytes())
}

/// Compares in a time that does not depend on the position of a difference.
fn is_equal(one: &str, other: &str) -> bool {
    let differences = one
        .bytes()
        .zip(other.bytes())
        .fold(0, |all, (a, b)| all | (a ^ b));
    one.len() == other.len() && differences == 0
}
