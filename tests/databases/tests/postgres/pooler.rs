//! Tests with a connection pooler between the library and the server.

use std::io;
use std::sync::Arc;

use synod::stores::postgres::PostgresDatabase;
use synod_snapshots::assert_snapshot;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

use super::SERVER;

/// Reads a client's startup packet: a length, a protocol version and parameters.
async fn read_startup_packet(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    const SSL_REQUEST: [u8; 4] = 80_877_103u32.to_be_bytes();
    loop {
        let length = client.read_u32().await?;
        let mut rest = vec![0; length as usize - 4];
        client.read_exact(&mut rest).await?;
        if !rest.starts_with(&SSL_REQUEST) {
            return Ok([&length.to_be_bytes()[..], &rest].concat());
        }
        client.write_all(b"N").await?;
    }
}

/// Reads one message: a type byte, a length and the payload.
async fn message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let (kind, length) = (stream.read_u8().await?, stream.read_u32().await?);
    let mut rest = vec![0; length as usize - 4];
    stream.read_exact(&mut rest).await?;
    Ok([&[kind][..], &length.to_be_bytes(), &rest].concat())
}

/// Sends a message to the server and reads its responses up to `ReadyForQuery`.
async fn round_trip(server: &mut TcpStream, request: &[u8]) -> io::Result<Vec<u8>> {
    server.write_all(request).await?;
    let mut response = Vec::new();
    loop {
        let next = message(server).await?;
        response.extend_from_slice(&next);
        if next[0] == b'Z' {
            return Ok(response);
        }
    }
}

/// A minimal pooler that multiplexes all clients, query by query, over one server connection.
async fn pool(clients: TcpListener, mut server: TcpStream) -> io::Result<()> {
    let (mut client, _) = clients.accept().await?;
    let welcome = round_trip(&mut server, &read_startup_packet(&mut client).await?).await?;
    let server = Arc::new(Mutex::new(server));
    loop {
        client.write_all(&welcome).await?;
        let server = server.clone();
        tokio::spawn(async move {
            while let Ok(query) = message(&mut client).await
                && query[0] == b'Q'
            {
                let response = round_trip(&mut *server.lock().await, &query).await?;
                client.write_all(&response).await?;
            }
            io::Result::Ok(())
        });
        (client, _) = clients.accept().await?;
        read_startup_packet(&mut client).await?;
    }
}

/// D10: a transaction-mode pooler would share one connection among several branches.
#[tokio::test(flavor = "multi_thread")] // Covers D10.
async fn transaction_mode_pooler_is_rejected() {
    let address = SERVER.url().rsplit_once('@').unwrap().1;
    let server = TcpStream::connect(address).await.unwrap();
    let clients = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("postgres://postgres@{}/postgres", clients.local_addr().unwrap());
    tokio::spawn(pool(clients, server));
    for _ in 0..2 {
        assert_snapshot!(PostgresDatabase::open(&url).await.expect_err("rejected"));
    }
}
