//! Reads the queues, messages and open tries of a service's database.
//!
//! A page must not wait for a database that is frozen, but it must wait for one that needs seconds to count a large backlog. The
//! background checks tell them apart: a page waits only a few times as long as the database's last check took.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use synod_proto::environment::WallClock;
use synod_proto::ids::Gtid;
use synod_proto::limits::MAX_PAGE_SIZE;
use synod_proto::v1;
use synod_proto::v1::message_admin_client::MessageAdminClient;
use synod_proto::v1::message_admin_server::MessageAdmin;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::commands::ConnectionFlags;
use crate::problem::OVERDUE_MS;
use crate::text::format_status;

/// Timeout of a query. Counting a large backlog takes seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A page's query may take this many times as long as a check, and at least [`MIN_PAGE_TIMEOUT`].
const PAGE_TIMEOUT_FACTOR: u32 = 3;
const MIN_PAGE_TIMEOUT: Duration = Duration::from_millis(300);

/// A database whose outbox and parked messages the console shows.
pub struct OutboxSource {
    pub(crate) name: String,
    pub(crate) flags: ConnectionFlags,
    backend: Arc<OutboxBackend>,
    /// How long a background check takes, or why the last one failed. `None` if queries get the whole [`QUERY_TIMEOUT`].
    last_check: watch::Sender<Option<Result<Duration, String>>>,
}

type AdminFuture = BoxFuture<'static, Result<Box<dyn MessageAdmin>, Status>>;

enum OutboxBackend {
    Database(Box<dyn Fn() -> AdminFuture + Send + Sync>),
    Service(Channel),
}

/// Calls a method of the source's admin service.
macro_rules! call {
    ($source:expr, $method:ident, $request:expr) => {{
        let request = Request::new($request);
        let query = async {
            match &*$source.backend {
                OutboxBackend::Database(open) => open().await?.$method(request).await,
                OutboxBackend::Service(channel) => {
                    MessageAdminClient::new(channel.clone()).$method(request).await
                }
            }
        };
        $source.await_response(query).await
    }};
}

impl OutboxSource {
    /// Reads a database through an admin service in this process. `name` is shown, so it must contain no password.
    ///
    /// `open` is called for each query, and its error is shown on the page. The console therefore also starts during
    /// an outage of the database.
    #[must_use]
    pub fn database<S: MessageAdmin, F: Future<Output = Result<S, String>> + Send + 'static>(
        name: String,
        flags: ConnectionFlags,
        open: impl Fn() -> F + Send + Sync + 'static,
    ) -> Self {
        let backend = OutboxBackend::Database(Box::new(move || {
            let opening = open();
            Box::pin(async { Ok(Box::new(opening.await.map_err(Status::unavailable)?) as _) })
        }));
        Self::new(name, flags, Arc::new(backend))
    }

    /// Reads a database through the admin service of the process that has it open.
    #[must_use]
    pub fn service(name: String, flags: ConnectionFlags, channel: Channel) -> Self {
        Self::new(name, flags, Arc::new(OutboxBackend::Service(channel)))
    }

    fn new(name: String, flags: ConnectionFlags, backend: Arc<OutboxBackend>) -> Self {
        let last_check = watch::Sender::new(None);
        Self {
            name,
            flags,
            backend,
            last_check,
        }
    }

    /// Returns a source for the same database, whose queries get the whole timeout.
    pub(crate) fn for_checks(&self) -> Self {
        Self::new(self.name.clone(), self.flags.clone(), self.backend.clone())
    }

    /// Records how long a background check took or why it failed, which limits the time of the following queries.
    pub(crate) fn record_check(&self, result: Result<Duration, String>) {
        self.last_check.send_replace(Some(result));
    }

    pub(crate) async fn queues(&self, is_inbox: bool) -> Result<Vec<v1::QueueStatus>, String> {
        Ok(call!(self, list_queues, v1::ListQueuesRequest { is_inbox })?.queues)
    }

    /// Returns the oldest dead letters.
    pub(crate) async fn dead_letters(
        &self,
        is_inbox: bool,
        max_count: u32,
    ) -> Result<Vec<v1::StoredMessage>, String> {
        let request = v1::ListMessagesRequest {
            selector: Some(v1::MessageSelector {
                is_inbox,
                ..v1::MessageSelector::default()
            }),
            state: Some("dead".to_owned()),
            max_count,
            ..v1::ListMessagesRequest::default()
        };
        Ok(call!(self, list_messages, request)?.messages)
    }

    /// Returns the largest possible page of the outbox's messages in one state, after a sequence number.
    pub(crate) async fn messages_in(
        &self,
        state: &str,
        after: u64,
    ) -> Result<v1::ListMessagesResponse, String> {
        let request = v1::ListMessagesRequest {
            state: Some(state.to_owned()),
            after,
            max_count: MAX_PAGE_SIZE,
            ..v1::ListMessagesRequest::default()
        };
        call!(self, list_messages, request)
    }

    pub(crate) async fn audit_log(
        &self,
        request: v1::ListAuditRecordsRequest,
    ) -> Result<v1::ListAuditRecordsResponse, String> {
        call!(self, list_audit_records, request)
    }

    /// Returns the first page of the undelivered messages that a transaction has published.
    pub(crate) async fn messages_of(&self, gtid: Gtid) -> Result<v1::ListMessagesResponse, String> {
        let request = v1::ListMessagesRequest {
            gtid: Some(gtid.into()),
            ..v1::ListMessagesRequest::default()
        };
        call!(self, list_messages, request)
    }

    pub(crate) async fn open_tries(&self, gtid: Option<Gtid>) -> Result<v1::ListOpenTriesResponse, String> {
        let gtid = gtid.map(Into::into);
        call!(self, list_open_tries, v1::ListOpenTriesRequest { gtid })
    }

    pub(crate) async fn content(
        &self,
        is_inbox: bool,
        message: &v1::StoredMessage,
    ) -> Result<v1::MessageContent, String> {
        let selector = v1::MessageSelector {
            is_inbox,
            id: Some(message.id.clone()),
            sequence: Some(message.sequence),
            ..v1::MessageSelector::default()
        };
        call!(self, get_content, selector)
    }

    async fn await_response<T>(
        &self,
        query: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, String> {
        let last_check = self.last_check.borrow().clone();
        let limit = match last_check {
            None => QUERY_TIMEOUT,
            Some(Ok(duration)) => (duration * PAGE_TIMEOUT_FACTOR).clamp(MIN_PAGE_TIMEOUT, QUERY_TIMEOUT),
            Some(Err(_)) => MIN_PAGE_TIMEOUT,
        };
        match (timeout(limit, query).await, last_check) {
            (Ok(response), _) => response
                .map(Response::into_inner)
                .map_err(|status| format_status(&status)),
            // The check has waited long enough to learn the reason.
            (Err(_), Some(Err(error))) => Err(error),
            (Err(_), _) => Err(format!("no response within {:.1} s", limit.as_secs_f64())),
        }
    }
}

/// Returns whether something that was due at this time should have happened by now.
pub(crate) fn is_overdue(due_unix_ms: u64) -> bool {
    WallClock::system().now().0 >= due_unix_ms.saturating_add(OVERDUE_MS)
}

pub(crate) fn parse_gtid(bytes: &[u8]) -> Option<Gtid> {
    Gtid::from_bytes(bytes.try_into().ok()?).ok()
}

impl fmt::Debug for OutboxSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutboxSource")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
