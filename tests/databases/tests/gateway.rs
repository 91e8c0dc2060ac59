//! A TCP proxy that stands for a database's host name and for the network on the way to it.

use std::io;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

pub(crate) struct Gateway {
    /// The URL of the database through this gateway.
    pub(crate) url: String,
    target: watch::Sender<String>,
    silenced: watch::Sender<()>,
    trigger: Trigger,
}

/// The text of the request at which a connection goes silent.
type Trigger = Arc<Mutex<Option<String>>>;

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
            trigger: Trigger::default(),
        };
        let (target, silenced) = (gateway.target.subscribe(), gateway.silenced.clone());
        let trigger = gateway.trigger.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(
                    client,
                    target.borrow().clone(),
                    silenced.subscribe(),
                    trigger.clone(),
                ));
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

    /// Silences the first connection that sends a request with this text.
    pub(crate) fn silence_at(&self, text: &str) {
        *self.trigger.lock().unwrap() = Some(text.to_owned());
    }

    pub(crate) fn is_triggered(&self) -> bool {
        self.trigger.lock().unwrap().is_none()
    }
}

async fn forward(
    mut client: TcpStream,
    target: String,
    mut silenced: watch::Receiver<()>,
    trigger: Trigger,
) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let requests = async {
        let mut buffer = vec![0; 1 << 16];
        while let count @ 1.. = from_client.read(&mut buffer).await? {
            let is_match = |text: &mut String| String::from_utf8_lossy(&buffer[..count]).contains(&**text);
            if trigger.lock().unwrap().take_if(is_match).is_some() {
                std::future::pending::<()>().await;
            }
            to_server.write_all(&buffer[..count]).await?;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        _ = silenced.changed() => std::future::pending().await,
        ended = requests => ended,
        copied = tokio::io::copy(&mut from_server, &mut to_client) => copied.map(drop),
    }
}
