//! A connection to an agent's Unix socket.

use std::io;
use std::path::Path;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

#[derive(Debug)]
pub struct Wire(BufReader<UnixStream>);

impl Wire {
    pub fn new(stream: UnixStream) -> Self {
        Self(BufReader::new(stream))
    }

    pub async fn connect(path: &Path) -> io::Result<Self> {
        let mut wire = Self::new(UnixStream::connect(path).await?);
        wire.request(&json!({ "op": "hello", "version": 1 })).await?;
        Ok(wire)
    }

    pub async fn request(&mut self, request: &Value) -> io::Result<Value> {
        // An agent that has shut down may have sent its reply in advance.
        _ = self.write(&request.to_string()).await;
        self.read().await
    }

    pub async fn write(&mut self, line: &str) -> io::Result<()> {
        self.0.write_all(format!("{line}\n").as_bytes()).await
    }

    pub async fn read(&mut self) -> io::Result<Value> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Returns when the other side has closed the connection or sent something.
    pub(crate) async fn interrupted(&mut self) {
        _ = self.0.fill_buf().await;
    }
}
