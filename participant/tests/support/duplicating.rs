//! Channels that duplicate requests.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::sync::Notify;
use tonic::Status;
use tonic::transport::Channel;

/// Sends each request twice in sequence and returns the second response, like a hedging or retrying channel.
#[derive(Clone)]
pub struct DuplicatingChannel(pub Channel);

impl tower::Service<http::Request<tonic::body::Body>> for DuplicatingChannel {
    type Response = http::Response<tonic::body::Body>;
    type Error = tonic::transport::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        tower::Service::poll_ready(&mut self.0, cx)
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let mut channel = self.0.clone();
        Box::pin(async move {
            let copies = BufferedRequest::of(request).await;
            let first = send(&mut channel, copies.next()).await?;
            collect(first.into_body()).await;
            send(&mut channel, copies.next()).await
        })
    }
}

/// Sends each request immediately, and a duplicate when the test triggers it, like a network that delays a
/// packet.
#[derive(Clone)]
pub struct DelayedDuplicateChannel {
    pub channel: Channel,
    /// Triggers sending the duplicate.
    pub send_duplicate: Arc<Notify>,
    /// Notified when the duplicate has received its response.
    pub duplicate_done: Arc<Notify>,
}

impl tower::Service<http::Request<tonic::body::Body>> for DelayedDuplicateChannel {
    type Response = http::Response<tonic::body::Body>;
    type Error = tonic::transport::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        tower::Service::poll_ready(&mut self.channel, cx)
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let mut this = self.clone();
        Box::pin(async move {
            let copies = BufferedRequest::of(request).await;
            let (first, second) = (copies.next(), copies.next());
            let mut channel = this.channel.clone();
            tokio::spawn(async move {
                this.send_duplicate.notified().await;
                let reply = send(&mut this.channel, second).await.expect("answered");
                collect(reply.into_body()).await;
                this.duplicate_done.notify_one();
            });
            send(&mut channel, first).await
        })
    }
}

struct BufferedRequest {
    parts: http::request::Parts,
    body: bytes::Bytes,
}

impl BufferedRequest {
    async fn of(request: http::Request<tonic::body::Body>) -> Self {
        let (parts, body) = request.into_parts();
        let body = collect(body).await;
        Self { parts, body }
    }

    fn next(&self) -> http::Request<tonic::body::Body> {
        let body = tonic::body::Body::new(FullBody(Some(self.body.clone())));
        http::Request::from_parts(self.parts.clone(), body)
    }
}

async fn send(
    channel: &mut Channel,
    request: http::Request<tonic::body::Body>,
) -> Result<http::Response<tonic::body::Body>, tonic::transport::Error> {
    std::future::poll_fn(|cx| tower::Service::poll_ready(channel, cx)).await?;
    tower::Service::call(channel, request).await
}

async fn collect(mut body: tonic::body::Body) -> bytes::Bytes {
    let mut whole = Vec::new();
    while let Some(frame) = std::future::poll_fn(|cx| http_body::Body::poll_frame(Pin::new(&mut body), cx))
        .await
        .transpose()
        .unwrap()
    {
        whole.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
    }
    whole.into()
}

struct FullBody(Option<bytes::Bytes>);

impl http_body::Body for FullBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<bytes::Bytes>, Status>>> {
        Poll::Ready(self.0.take().map(|data| Ok(http_body::Frame::data(data))))
    }
}
