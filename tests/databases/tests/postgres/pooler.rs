//! A pooler between the library and the server.

use std::io;
use std::sync::Arc;

use synod::stores::postgres::PostgresResource;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

use super::SERVER;

/// Reads the first packet of a client, which has a length, a number and parameters.
async fn greeting(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    const ASKS_FOR_TLS: [u8; 4] = 80_877_103u32.to_be_bytes();
    loop {
        let length = client.read_u32().await?;
        let mut rest = vec![0; length as usize - 4];
        client.read_exact(&mut rest).await?;
        if !rest.starts_with(&ASKS_FOR_TLS) {
            return Ok([&length.to_be_bytes()[..], &rest].concat());
        }
        client.write_all(b"N").await?;
    }
}

/// Reads a message: a letter, a length, and the content.
async fn message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let (kind, length) = (stream.read_u8().await?, stream.read_u32().await?);
    let mut rest = vec![0; length as usize - 4];
    stream.read_exact(&mut rest).await?;
    Ok([&[kind][..], &length.to_be_bytes(), &rest].concat())
}

/// Sends a message to the server, and reads until the server is ready for the next.
async fn ask(server: &mut TcpStream, question: &[u8]) -> io::Result<Vec<u8>> {
    server.write_all(question).await?;
    let mut answer = Vec::new();
    loop {
        let next = message(server).await?;
        answer.extend_from_slice(&next);
        if next[0] == b'Z' {
            return Ok(answer);
        }
    }
}

/// A pooler: all clients share one connection to the server, query by query.
async fn pool(clients: TcpListener, mut server: TcpStream) -> io::Result<()> {
    let (mut client, _) = clients.accept().await?;
    let welcome = ask(&mut server, &greeting(&mut client).await?).await?;
    let server = Arc::new(Mutex::new(server));
    loop {
        client.write_all(&welcome).await?;
        let server = server.clone();
        tokio::spawn(async move {
            while let Ok(query) = message(&mut client).await
                && query[0] == b'Q'
            {
                let answer = ask(&mut *server.lock().await, &query).await?;
                client.write_all(&answer).await?;
            }
            io::Result::Ok(())
        });
        (client, _) = clients.accept().await?;
        greeting(&mut client).await?;
    }
}

/// D10: such a pooler shares one connection among several branches.
#[tokio::test(flavor = "multi_thread")]
async fn a_pooler_in_transaction_mode_is_refused() {
    let address = SERVER.url().rsplit_once('@').unwrap().1;
    let server = TcpStream::connect(address).await.unwrap();
    let clients = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("postgres://postgres@{}/postgres", clients.local_addr().unwrap());
    tokio::spawn(pool(clients, server));
    for _ in 0..2 {
        let refusal = PostgresResource::open(&url)
            .await
            .expect_err("refused")
            .to_string();
        assert!(refusal.contains("pooler in transaction mode"), "{refusal}");
    }
}
