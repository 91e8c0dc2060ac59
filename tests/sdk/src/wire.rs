//! A connection to an agent's Unix socket.

use std::io;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

/// The version of the protocol that the harness implements.
pub const VERSION: u32 = 6;

#[derive(Debug)]
pub struct Wire {
    stream: BufReader<UnixStream>,
    request_count: u64,
}

impl Wire {
    pub fn new(stream: UnixStream) -> Self {
        Self {
            stream: BufReader::new(stream),
            request_count: 0,
        }
    }

    pub async fn connect(path: &Path) -> io::Result<Self> {
        let mut wire = Self::new(UnixStream::connect(path).await?);
        wire.request(&json!({ "op": "hello", "version": VERSION }))
            .await?;
        Ok(wire)
    }

    /// Numbers a request, and returns its reply without the number. Fails if the reply has another one.
    pub async fn request(&mut self, request: &Value) -> io::Result<Value> {
        let request = self.numbered(request);
        let mut reply = self.exchange(&request).await?;
        if reply["seq"] != request["seq"] {
            self.stream.shutdown().await?;
            return Err(io::Error::other(format!("{reply} is not the reply to {request}")));
        }
        reply.as_object_mut().expect("it has a field").remove("seq");
        Ok(reply)
    }

    /// Gives a request the connection's next number.
    pub fn numbered(&mut self, request: &Value) -> Value {
        self.request_count += 1;
        let mut request = request.clone();
        request["seq"] = self.request_count.into();
        request
    }

    /// Sends a request as it is, and returns the next line.
    pub async fn exchange(&mut self, request: &Value) -> io::Result<Value> {
        // An agent that has shut down may have sent its reply in advance.
        _ = self.write(&request.to_string()).await;
        self.read().await
    }

    pub async fn write(&mut self, line: &str) -> io::Result<()> {
        self.stream.write_all(format!("{line}\n").as_bytes()).await
    }

    /// Forwards a reply that [`read`](Self::read) has returned.
    pub(crate) async fn write_reply(&mut self, mut reply: Value) -> io::Result<()> {
        let mut bodies = Vec::new();
        for message in messages_mut(&mut reply) {
            bodies.extend(body(message));
            message.as_object_mut().unwrap().remove("body");
        }
        self.write(&reply.to_string()).await?;
        self.stream.write_all(&bodies).await
    }

    /// Reads a line, and gives each of its messages the field `body`, in base64.
    pub async fn read(&mut self) -> io::Result<Value> {
        let mut line = String::new();
        self.stream.read_line(&mut line).await?;
        let mut line = serde_json::from_str(&line)?;
        for message in messages_mut(&mut line) {
            let mut body = vec![0; serde_json::from_value(message["body_bytes"].clone())?];
            self.stream.read_exact(&mut body).await?;
            message["body"] = BASE64.encode(body).into();
        }
        Ok(line)
    }

    /// Returns when the other side has closed the connection or sent something.
    pub(crate) async fn interrupted(&mut self) {
        _ = self.stream.fill_buf().await;
    }
}

/// Returns the body of a message that [`Wire::read`] has returned.
#[must_use]
pub fn body(message: &Value) -> Vec<u8> {
    BASE64.decode(message["body"].as_str().unwrap()).unwrap()
}

fn messages_mut(reply: &mut Value) -> impl Iterator<Item = &mut Value> {
    reply
        .get_mut("messages")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}
