//! Posts an outbox's messages to a webhook.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use http::header::{AUTHORIZATION, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use jiff::fmt::rfc2822::DateTimeParser;
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Client, ClientBuilder, Url, redirect};
use synod_proto::secrets;
use tokio::time::Instant;

use super::route::{ATTEMPT_HEADER, FORCED_HEADER, PERMANENT_HEADER, TIMEOUT_HEADER, TRANSPORT_HEADERS};
use super::wire;
use crate::error::BoxError;
use crate::error::text::error_message;
use crate::outbox::{DEFAULT_CONCURRENT_RUNS, Delivery, OutboxError, SendError, SendErrorKind, Sink};

/// The pause after `410 Gone`, and the longest that `Retry-After` can ask for.
const MAX_PAUSE: Duration = Duration::from_secs(60 * 60);

/// The ASCII characters that the HTTP binding percent-encodes (section 3.1.3.2), and all but RFC 3986's unreserved ones.
const ESCAPED_IN_ATTRIBUTE: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');
const ESCAPED_IN_URL: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A [`Sink`] that posts each message as a [CloudEvent](super) in binary mode, following the HTTP binding and the webhook
/// specification 1.0.
///
/// ```
/// use synod::{cloudevents::HttpSink, outbox::Consumer};
///
/// # fn main() -> Result<(), synod::BoxError> {
/// let sink = HttpSink::new("http://shipping/events")?.bearer_token("secret")?;
/// let consumer = Consumer::new("shipping", sink).topic("orders.placed");
/// # Ok(())
/// # }
/// ```
/// | response | the message |
/// |---|---|
/// | 2xx | is delivered. That is all a sink can know: some frameworks respond so even if their handler failed |
/// | none, 3xx, 401, 403, 404, 405, 408, 410, 429, 502 to 504, Cloudflare's 520 to 526 and 530 | is retried without limit. Redirects are not followed |
/// | 422 from an [`InboxRoute`](super::InboxRoute), which adds the header `synod-permanent` | becomes a dead letter at once |
/// | any other | uses up its attempts, and becomes a dead letter |
///
/// After a response of the second kind with `Retry-After`, this process sends nothing to the URL for that long, at most
/// an hour. After 410, it waits an hour. A message with a header that HTTP cannot carry, or that belongs to the
/// transport, such as `host` or `authorization`, becomes a dead letter.
///
/// The URL and the token can each be `@FILE`, which is read for each request. Messages wait while it is missing or invalid.
pub struct HttpSink {
    client: Client,
    url_template: String,
    token: Option<String>,
    max_requests: usize,
    /// The end of each URL's pause, and the status that asked for it.
    pauses: Mutex<BTreeMap<String, (Instant, StatusCode)>>,
}

impl HttpSink {
    /// Creates a sink for a URL, in which `{topic}` stands for the message's topic. For `https`, enable one of reqwest's
    /// TLS features in your own dependencies.
    ///
    /// # Errors
    /// [`OutboxError::Invalid`] if the URL is invalid.
    pub fn new(url: impl Into<String>) -> Result<Self, OutboxError> {
        Self::with_client(url, Client::builder())
    }

    /// Like [`new`](Self::new), with the client's settings, such as its `identity` for mutual TLS.
    ///
    /// # Errors
    /// [`OutboxError::Invalid`] if the URL or a setting is invalid.
    pub fn with_client(url: impl Into<String>, client: ClientBuilder) -> Result<Self, OutboxError> {
        let url_template = url.into();
        if !secrets::is_file(&url_template) {
            read_url(&url_template).map_err(OutboxError::Invalid)?;
        }
        // A redirect could turn the POST into a GET, whose success would lose the message.
        let client = client.redirect(redirect::Policy::none()).build();
        let invalid = |error| {
            OutboxError::Invalid(format!(
                "cannot create the HTTP client: {}",
                error_message(&error)
            ))
        };
        Ok(Self {
            client: client.map_err(invalid)?,
            url_template,
            token: None,
            max_requests: DEFAULT_CONCURRENT_RUNS,
            pauses: Mutex::default(),
        })
    }

    /// Sends this token in the header `Authorization`.
    ///
    /// # Errors
    /// [`OutboxError::Invalid`] if it contains a control character.
    pub fn bearer_token(mut self, token: &str) -> Result<Self, OutboxError> {
        if !secrets::is_file(token) {
            read_authorization(token).map_err(OutboxError::Invalid)?;
        }
        self.token = Some(token.to_owned());
        Ok(self)
    }

    /// Sets how many requests per topic may be open at once, each for another key. Defaults to 16.
    #[must_use]
    pub fn max_requests(mut self, count: usize) -> Self {
        self.max_requests = count;
        self
    }

    async fn post(&self, message: Delivery) -> Result<(), SendError> {
        let url = self.url(&message.topic).map_err(SendError::unavailable)?;
        let mut headers = headers(&message)?;
        if let Some(token) = &self.token {
            headers.insert(
                AUTHORIZATION,
                read_authorization(token).map_err(SendError::unavailable)?,
            );
        }
        let sent = self
            .client
            .post(&url)
            .headers(headers)
            .body(message.body)
            .send()
            .await;
        let mut response = sent.map_err(|error| {
            let kind = match error.is_connect() || error.is_timeout() || error.is_builder() {
                true => SendErrorKind::Unavailable,
                false => SendErrorKind::Interrupted,
            };
            // A webhook's path is often its secret.
            SendError::new(kind, error_message(&error.without_url()))
        })?;
        let status = response.status();
        let kind = match status.as_u16() {
            200..=299 => return Ok(()),
            300..=399 | 401 | 403..=405 | 408 | 410 | 429 | 502..=504 | 520..=526 | 530 => {
                SendErrorKind::Unavailable
            }
            422 if response.headers().contains_key(PERMANENT_HEADER) => SendErrorKind::Permanent,
            _ => SendErrorKind::Rejected,
        };
        let pause = retry_after(response.headers()).or((status == StatusCode::GONE).then_some(MAX_PAUSE));
        if let Some(pause) = pause.filter(|_| kind == SendErrorKind::Unavailable) {
            let pause = (Instant::now() + pause.min(MAX_PAUSE), status);
            let mut pauses = self.pauses();
            let longest = pauses.entry(url).or_insert(pause);
            *longest = pause.max(*longest);
        }
        let text = response.chunk().await.ok().flatten().unwrap_or_default();
        let reason = format!(
            "the webhook responded with {status} {}",
            String::from_utf8_lossy(&text)
        );
        let mut error = SendError::new(kind, reason.trim_end());
        error.is_timeout = response.headers().contains_key(TIMEOUT_HEADER);
        Err(error)
    }

    /// Returns the URL of a topic, unless it is paused.
    fn url(&self, topic: &str) -> Result<String, String> {
        let url = read_url(&self.url_template)?
            .replace("{topic}", &utf8_percent_encode(topic, ESCAPED_IN_URL).to_string());
        match self.pauses().get(&url) {
            Some((end, status)) if Instant::now() < *end => Err(format!(
                "the webhook responded with {status}, and asked for a pause"
            )),
            _ => Ok(url),
        }
    }

    fn pauses(&self) -> MutexGuard<'_, BTreeMap<String, (Instant, StatusCode)>> {
        self.pauses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Sink for HttpSink {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        for (index, message) in run.into_iter().enumerate() {
            self.post(message).await.map_err(|error| error.after(index))?;
        }
        Ok(())
    }

    fn max_concurrent_runs(&self) -> usize {
        self.max_requests
    }

    async fn ready(&self, topic: &str) -> Result<(), BoxError> {
        Ok(self.url(topic).map(drop)?)
    }
}

impl fmt::Debug for HttpSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpSink").finish_non_exhaustive()
    }
}

fn read_url(setting: &str) -> Result<String, String> {
    let url = secrets::read("the webhook's URL", setting)?;
    match Url::parse(&url).is_ok_and(|url| ["http", "https"].contains(&url.scheme())) {
        true => Ok(url),
        false => Err("the webhook's URL must have the form `https://host/path`".into()),
    }
}

fn read_authorization(setting: &str) -> Result<HeaderValue, String> {
    let token = secrets::read("the bearer token", setting)?;
    let mut value = HeaderValue::try_from(format!("Bearer {token}"))
        .map_err(|_| "the bearer token contains a control character, such as a newline, or is not ASCII")?;
    value.set_sensitive(true);
    Ok(value)
}

fn headers(message: &Delivery) -> Result<HeaderMap, SendError> {
    let mut headers = HeaderMap::new();
    let mut encoded = Vec::new();
    wire::encode("ce-", message, |name, value| {
        encoded.push((name.to_owned(), value.to_owned()));
    });
    for (name, mut value) in encoded {
        if name.starts_with("ce-") {
            value = utf8_percent_encode(&value, ESCAPED_IN_ATTRIBUTE).to_string();
        }
        // A value that is not ASCII is accepted only as bytes.
        match (
            HeaderName::try_from(&name),
            HeaderValue::try_from(value.into_bytes()),
        ) {
            (Ok(name), Ok(value)) if !TRANSPORT_HEADERS.contains(&name.as_str()) => {
                headers.append(name, value)
            }
            _ => {
                return Err(SendError::permanent(format!(
                    "cannot send the header {name:?} over HTTP"
                )));
            }
        };
    }
    headers.insert(ATTEMPT_HEADER, message.attempt.into());
    if message.is_forced {
        headers.insert(FORCED_HEADER, HeaderValue::from_static("true"));
    }
    Ok(headers)
}

/// Parses a number of seconds, or a date (RFC 9110, section 10.2.3).
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    text.parse().map(Duration::from_secs).ok().or_else(|| {
        let at = DateTimeParser::new().parse_timestamp(text).ok()?;
        let at = Duration::from_secs(at.as_second().try_into().ok()?);
        Some(at.saturating_sub(SystemTime::UNIX_EPOCH.elapsed().ok()?))
    })
}
