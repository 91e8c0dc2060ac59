//! A client for a replica's metrics port.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Returns the status code and the body of a GET request, or `None` if there is no response.
pub async fn get(address: &str, path: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}

/// The text of `/metrics`.
#[derive(Debug)]
pub struct Scrape(pub String);

impl Scrape {
    /// Returns `None` if there is no response.
    pub async fn take(address: &str) -> Option<Self> {
        let (code, text) = get(address, "/metrics").await?;
        assert_eq!(code, 200, "{text}");
        Some(Self(text))
    }

    /// Returns the value of a series, given with its labels as they are exported, apart from `cluster_name`. Panics if it
    /// occurs twice.
    pub fn value(&self, series: &str) -> Option<f64> {
        let lines = Vec::from_iter(self.0.lines().map(without_cluster_name));
        let mut values = lines
            .iter()
            .filter_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        let value = values.next()?.parse().expect("a number");
        assert_eq!(values.next(), None, "{series} occurs twice");
        Some(value)
    }
}

fn without_cluster_name(line: &str) -> String {
    let split = line
        .split_once("{cluster_name=\"")
        .and_then(|(name, rest)| Some((name, rest.split_once('"')?.1)));
    match split.map(|(name, rest)| (name, rest.split_at(1))) {
        Some((name, (",", rest))) => format!("{name}{{{rest}"),
        Some((name, (_, rest))) => format!("{name}{rest}"),
        None => line.to_owned(),
    }
}
