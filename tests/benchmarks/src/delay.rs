//! A TCP proxy that adds a fixed time to each round trip. It uses threads, because Tokio's timers round up to the next
//! millisecond.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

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
    thread::scope(|scope| {
        scope.spawn(|| forward(&server, client, Duration::ZERO));
        forward(client, &server, delay)
    })
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 1 << 16];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        thread::sleep(delay);
        to.write_all(&buffer[..count])?;
    }
    to.shutdown(Shutdown::Both)
}
