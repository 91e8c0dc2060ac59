//! A custom [`Sink`] that posts each message to an HTTP webhook, as a CloudEvent in binary mode:
//!
//! ```text
//! cargo run -p synod-examples --features webhook --bin webhook
//! ```
//!
//! The example runs its own endpoint, which fails once and then prints the event. Delivery is at least once, so a
//! real endpoint deduplicates by `ce-source` and `ce-id`.

use axum::http::{HeaderMap, StatusCode};
use synod::BoxError;
use synod::outbox::{Consumer, Delivery, Message, Outbox, SendError, Sink};
use synod::stores::redb::RedbDatabase;

struct WebhookSink {
    client: reqwest::Client,
    url: String,
}

impl WebhookSink {
    async fn post(&self, message: Delivery) -> Result<(), SendError> {
        let mut request = (self.client.post(&self.url))
            .header("ce-specversion", "1.0")
            .header("ce-source", message.source)
            .header("ce-id", message.id)
            .header("ce-type", message.topic);
        for (name, value) in message.headers {
            request = request.header(name, value);
        }
        // HTTP does not allow every header name and value.
        let request = request.body(message.body).build().map_err(SendError::permanent)?;
        let response = self
            .client
            .execute(request)
            .await
            .map_err(SendError::unavailable)?;
        match response.status().as_u16() {
            200..300 => Ok(()),
            408 | 429 | 502..=504 => Err(SendError::unavailable(response.status())),
            _ => Err(SendError::rejected(response.status())),
        }
    }
}

impl Sink for WebhookSink {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        // The messages of a run have the same key, so each one waits for its predecessor.
        for (index, message) in run.into_iter().enumerate() {
            self.post(message).await.map_err(|error| error.after(index))?;
        }
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", listener.local_addr()?);
    // Following a redirect could turn the POST into a GET, whose success would lose the message.
    let client = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
    let client = client.no_proxy().build()?;

    let directory = tempfile::tempdir()?;
    let store = RedbDatabase::open(directory.path().join("orders.redb"))?;
    let consumer = Consumer::new("webhook", WebhookSink { client, url }).topic("orders.placed");
    let outbox = Outbox::builder(&store).consumer(consumer).open().await?;

    let mut tx = store.begin_local()?;
    tx.put("orders", "order-1", "2 bolts").await?;
    let message = Message::new("orders.placed", "2 bolts")
        .key("ada")
        .header("content-type", "text/plain");
    outbox.publish(&mut tx, message).await?;
    tx.commit().await?;

    serve_endpoint(listener).await
}

/// Responds to the first request with 503, and shuts down after the second.
async fn serve_endpoint(listener: tokio::net::TcpListener) -> Result<(), BoxError> {
    let (requests, mut count) = tokio::sync::watch::channel(0);
    let endpoint = axum::routing::post(async move |headers: HeaderMap, body: String| {
        requests.send_modify(|count| *count += 1);
        let status = match *requests.borrow() {
            1 => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::OK,
        };
        println!("{status}: {:?} {:?} {body}", headers["ce-id"], headers["ce-type"]);
        status
    });
    let is_done = async move { drop(count.wait_for(|&count| count > 1).await) };
    let server = axum::serve(listener, axum::Router::new().route("/", endpoint));
    Ok(server.with_graceful_shutdown(is_done).await?)
}
