//! A TCP proxy that stands for a database's host name and for the network on the way to it.

use std::io;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

pub(crate) struct Gateway {
    /// The URL of the database through this gateway.
    pub(crate) url: String,
    target: watch::Sender<String>,
    silenced: watch::Sender<()>,
}

fn address_of(url: &str) -> &str {
    let rest = url.rsplit_once('@').unwrap().1;
    rest.split_once('/').map_or(rest, |(address, _)| address)
}

impl Gateway {
    pub(crate) async fn to(url: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gateway = Self {
            url: url.replace(address_of(url), &listener.local_addr().unwrap().to_string()),
            target: watch::Sender::new(address_of(url).to_owned()),
            silenced: watch::Sender::new(()),
        };
        let (target, silenced) = (gateway.target.subscribe(), gateway.silenced.clone());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, target.borrow().clone(), silenced.subscribe()));
            }
        });
        gateway
    }

    /// Sends new connections to the server at `url`. Existing connections stay where they are.
    pub(crate) fn move_to(&self, url: &str) {
        self.target.send_replace(address_of(url).to_owned());
    }

    /// Stops forwarding on the existing connections, and closes neither end. New connections work.
    pub(crate) fn silence(&self) {
        self.silenced.send_replace(());
    }
}

async fn forward(mut client: TcpStream, target: String, mut silenced: watch::Receiver<()>) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::select! {
        biased;
        _ = silenced.changed() => std::future::pending().await,
        copied = tokio::io::copy_bidirectional(&mut client, &mut server) => copied.map(drop),
    }
}
