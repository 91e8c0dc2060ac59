//! A TCP proxy that adds a fixed time to each round trip. It uses threads, because Tokio's timers round up to the next
//! millisecond.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

const BUFFER_BYTES: usize = 1 << 16;

/// Returns a URL that leads to the same database, and delays each request. The proxy runs until the process exits.
pub(crate) fn delayed_url(url: &str, delay: Duration) -> io::Result<String> {
    let (address, _) = url
        .rsplit_once('@')
        .and_then(|(_, rest)| rest.split_once('/'))
        .ok_or_else(|| io::Error::other(format!("{url} lacks a user or a database")))?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let delayed = url.replace(address, &listener.local_addr()?.to_string());
    let address = address.to_owned();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let address = address.clone();
            thread::spawn(move || serve(&client, &address, delay));
        }
    });
    Ok(delayed)
}

fn serve(client: &TcpStream, address: &str, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect(address)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (in_flight, requests) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(|| forward_responses(&server, client));
        scope.spawn(|| deliver_requests(requests, &server));
        read_requests(client, delay, &in_flight);
        drop(in_flight);
    });
    Ok(())
}

/// Continues to read while earlier data is delayed, so that a request of several writes is delayed only once.
fn read_requests(mut client: &TcpStream, delay: Duration, in_flight: &mpsc::Sender<(Instant, Vec<u8>)>) {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(count @ 1..) = client.read(&mut buffer) {
        _ = in_flight.send((Instant::now() + delay, buffer[..count].to_vec()));
    }
}

fn deliver_requests(requests: mpsc::Receiver<(Instant, Vec<u8>)>, mut server: &TcpStream) -> io::Result<()> {
    for (due_at, data) in requests {
        thread::sleep(due_at.saturating_duration_since(Instant::now()));
        server.write_all(&data)?;
    }
    server.shutdown(Shutdown::Both)
}

fn forward_responses(mut server: &TcpStream, mut client: &TcpStream) -> io::Result<()> {
    _ = io::copy(&mut server, &mut client);
    client.shutdown(Shutdown::Both)
}
