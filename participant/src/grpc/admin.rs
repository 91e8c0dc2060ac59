//! The gRPC form of [`Admin`].

use std::sync::Arc;

use synod_proto::ids::{Gtid, Sequence};
use synod_proto::limits::{DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE};
use synod_proto::v1;
use synod_proto::v1::message_admin_server::MessageAdmin;
use tonic::{Code, Request, Response, Status};

use super::AdminAccess;
use crate::error::status::resource_status;
use crate::error::text::error_message;
use crate::outbox::store::{
    MessageFilter, MessageState, OutboxStore, OutboxTables, QueueStatus, Side, StoredMessage,
};
use crate::outbox::{Admin, AdminError};
use crate::steps::Phase;
use crate::transaction::AsDatabase;

/// The service behind `synod outbox` and `synod inbox`. Only a service with a redb store needs to serve it: see
/// [`RedbDatabase::admin_server`](crate::stores::redb::RedbDatabase::admin_server). For a SQL database, `synod` runs it
/// in its own process.
#[derive(Clone)]
pub struct AdminService {
    tables: Arc<dyn OutboxTables>,
    access: AdminAccess,
}

impl AdminService {
    /// Creates the service for a store's outbox and inboxes.
    #[must_use]
    pub fn new(database: &impl AsDatabase<Database: OutboxStore>, access: AdminAccess) -> Self {
        Self {
            tables: database.as_database().outbox_tables(),
            access,
        }
    }

    /// Returns the message of a request that is allowed.
    fn authorize<T>(&self, request: Request<T>, action: &'static str) -> Result<T, Status> {
        self.access.authorize(request.extensions(), action)?;
        Ok(request.into_inner())
    }

    /// Like [`authorize`](Self::authorize), and replaces the claimed author with the authenticated one.
    fn authorize_change(
        &self,
        mut request: Request<v1::ChangeMessagesRequest>,
        action: &'static str,
    ) -> Result<v1::ChangeMessagesRequest, Status> {
        if let Some(operator) = self.access.authorize(request.extensions(), action)? {
            request.get_mut().author = operator.to_string();
        }
        Ok(request.into_inner())
    }

    fn admin(&self, is_inbox: bool) -> Admin {
        let side = if is_inbox { Side::Inbox } else { Side::Outbox };
        Admin::new(self.tables.clone(), side)
    }

    fn select(&self, selector: Option<v1::MessageSelector>) -> (Admin, MessageFilter) {
        let selector = selector.unwrap_or_default();
        let mut admin = self.admin(selector.is_inbox);
        if let Some(sequence) = selector.sequence {
            admin = admin.with_sequence(Sequence(sequence));
        }
        let filter = MessageFilter {
            consumer: selector.consumer,
            topic: selector.topic,
            id: selector.id,
            ..MessageFilter::default()
        };
        (admin, filter)
    }
}

impl std::fmt::Debug for AdminService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AdminService").finish_non_exhaustive()
    }
}

#[tonic::async_trait]
impl MessageAdmin for AdminService {
    async fn list_queues(
        &self,
        request: Request<v1::ListQueuesRequest>,
    ) -> Result<Response<v1::ListQueuesResponse>, Status> {
        let request = self.authorize(request, "list queues")?;
        let queues = self.admin(request.is_inbox).status().await?;
        let queues = queues.into_iter().map(encode_queue).collect();
        Ok(Response::new(v1::ListQueuesResponse { queues }))
    }

    async fn list_messages(
        &self,
        request: Request<v1::ListMessagesRequest>,
    ) -> Result<Response<v1::ListMessagesResponse>, Status> {
        let request = self.authorize(request, "list messages")?;
        let (admin, mut filter) = self.select(request.selector);
        filter.state = request.state.as_deref().map(parse_state).transpose()?;
        filter.gtid = parse_gtid(request.gtid.as_deref())?;
        filter.after = Sequence(request.after);
        filter.max_count = page_size(request.max_count);
        let messages = admin.list(&filter).await?;
        Ok(Response::new(v1::ListMessagesResponse {
            next_after: messages.get(filter.max_count - 1).map(|last| last.sequence.0),
            messages: messages.into_iter().map(encode_message).collect(),
        }))
    }

    async fn list_open_tries(
        &self,
        request: Request<v1::ListOpenTriesRequest>,
    ) -> Result<Response<v1::ListOpenTriesResponse>, Status> {
        let request = self.authorize(request, "list open tries")?;
        let tries = self.tables.open_tries(parse_gtid(request.gtid.as_deref())?).await;
        let tries = tries
            .map_err(resource_status)?
            .into_iter()
            .map(|intent| v1::OpenTry {
                gtid: intent.id.branch.gtid.into(),
                deadline_unix_ms: intent.deadline.0,
                key: intent.id.message_id(Phase::Try).into(),
            });
        Ok(Response::new(v1::ListOpenTriesResponse {
            resource: self.tables.resource().await.map_err(resource_status)?.into(),
            tries: tries.collect(),
        }))
    }

    async fn get_content(
        &self,
        request: Request<v1::MessageSelector>,
    ) -> Result<Response<v1::MessageContent>, Status> {
        let selector = self.authorize(request, "read a message")?;
        let (admin, filter) = self.select(Some(selector));
        let id = required("id", filter.id)?;
        let content = admin.content(&id).await?;
        let content = content.ok_or_else(|| AdminError::unknown_message(&id))?;
        Ok(Response::new(v1::MessageContent {
            headers: content.headers.into_iter().collect(),
            body: content.body,
        }))
    }

    async fn requeue(
        &self,
        request: Request<v1::ChangeMessagesRequest>,
    ) -> Result<Response<v1::ChangeMessagesResponse>, Status> {
        let request = self.authorize_change(request, "requeue messages")?;
        let (admin, filter) = self.select(request.selector);
        let requeued = admin.requeue(&filter, request.force, &request.author, &request.reason);
        Ok(counted(requeued.await?))
    }

    async fn discard(
        &self,
        request: Request<v1::ChangeMessagesRequest>,
    ) -> Result<Response<v1::ChangeMessagesResponse>, Status> {
        let request = self.authorize_change(request, "discard a message")?;
        let (admin, filter) = self.select(request.selector);
        let id = required("id", filter.id)?;
        let discarded = admin.discard(&id, filter.consumer.as_deref(), &request.author, &request.reason);
        Ok(counted(discarded.await?))
    }

    async fn discard_dead_letters(
        &self,
        request: Request<v1::ChangeMessagesRequest>,
    ) -> Result<Response<v1::ChangeMessagesResponse>, Status> {
        let request = self.authorize_change(request, "discard dead letters")?;
        let (admin, filter) = self.select(request.selector);
        let (consumer, topic) = (required("consumer", filter.consumer)?, filter.topic.as_deref());
        let discarded = admin.discard_dead_letters(&consumer, topic, &request.author, &request.reason);
        Ok(counted(discarded.await?))
    }

    async fn cancel(
        &self,
        request: Request<v1::ChangeMessagesRequest>,
    ) -> Result<Response<v1::ChangeMessagesResponse>, Status> {
        let request = self.authorize_change(request, "cancel a message")?;
        let (admin, filter) = self.select(request.selector);
        let id = required("id", filter.id)?;
        Ok(counted(
            admin.cancel(&id, &request.author, &request.reason).await?,
        ))
    }

    async fn subscribe(
        &self,
        request: Request<v1::ChangeMessagesRequest>,
    ) -> Result<Response<v1::ChangeMessagesResponse>, Status> {
        let request = self.authorize_change(request, "subscribe a consumer")?;
        let (admin, filter) = self.select(request.selector);
        let consumer = required("consumer", filter.consumer)?;
        let topic = required("topic", filter.topic)?;
        let is_new = admin.subscribe(&consumer, &topic, &request.author, &request.reason);
        Ok(counted(is_new.await?.into()))
    }

    async fn unsubscribe(
        &self,
        request: Request<v1::ChangeMessagesRequest>,
    ) -> Result<Response<v1::ChangeMessagesResponse>, Status> {
        let request = self.authorize_change(request, "unsubscribe a consumer")?;
        let (admin, filter) = self.select(request.selector);
        let consumer = required("consumer", filter.consumer)?;
        let deleted = admin.unsubscribe(
            &consumer,
            filter.topic.as_deref(),
            &request.author,
            &request.reason,
        );
        Ok(counted(deleted.await?))
    }

    async fn count_undelivered(
        &self,
        request: Request<v1::MessageSelector>,
    ) -> Result<Response<v1::ChangeMessagesResponse>, Status> {
        let selector = self.authorize(request, "count messages")?;
        let (admin, filter) = self.select(Some(selector));
        let consumer = required("consumer", filter.consumer)?;
        Ok(counted(
            admin
                .undelivered_count(&consumer, filter.topic.as_deref())
                .await?,
        ))
    }

    async fn list_audit_records(
        &self,
        request: Request<v1::ListAuditRecordsRequest>,
    ) -> Result<Response<v1::ListAuditRecordsResponse>, Status> {
        let request = self.authorize(request, "list audit records")?;
        let max_count = page_size(request.max_count);
        let gtid = parse_gtid(request.gtid.as_deref())?;
        let records = self
            .tables
            .audit_log(gtid, request.before, max_count)
            .await
            .map_err(resource_status)?;
        let next_before = records.get(max_count - 1).map(|last| last.number);
        let records = records.into_iter().map(|record| v1::AuditRecord {
            number: record.number,
            recorded_at_unix_ms: record.recorded_at.0,
            text: record.text,
            deleted: record.deleted.into_iter().map(Into::into).collect(),
        });
        Ok(Response::new(v1::ListAuditRecordsResponse {
            records: records.collect(),
            next_before,
        }))
    }
}

impl From<AdminError> for Status {
    fn from(error: AdminError) -> Self {
        let code = match error {
            AdminError::Invalid(_) => Code::InvalidArgument,
            AdminError::NotFound(_) => Code::NotFound,
            AdminError::Rejected(_) => Code::FailedPrecondition,
            AdminError::Resource(error) => return resource_status(error),
        };
        Self::new(code, error_message(&error))
    }
}

fn required(field: &str, value: Option<String>) -> Result<String, AdminError> {
    value.ok_or_else(|| AdminError::Invalid(format!("`MessageSelector.{field}` is required")))
}

fn parse_gtid(bytes: Option<&[u8]>) -> Result<Option<Gtid>, AdminError> {
    let parse = |bytes: &[u8]| Gtid::from_bytes(bytes.try_into().ok()?).ok();
    let invalid = || AdminError::Invalid("`gtid` must be the 16 bytes of a UUID version 7".into());
    bytes.map(|bytes| parse(bytes).ok_or_else(invalid)).transpose()
}

fn parse_state(name: &str) -> Result<MessageState, AdminError> {
    let mut states = [MessageState::Scheduled, MessageState::Pending, MessageState::Dead].into_iter();
    let state = states.find(|state| state.name() == name);
    state.ok_or_else(|| AdminError::Invalid("the state must be `scheduled`, `pending` or `dead`".into()))
}

/// Returns the page size for a client's limit. A listed message has about 2 KiB at most, so a full page stays below the
/// 4 MiB that gRPC clients accept by default.
fn page_size(max_count: u32) -> usize {
    match max_count {
        0 => DEFAULT_PAGE_SIZE as usize,
        count => count.min(MAX_PAGE_SIZE) as usize,
    }
}

fn counted(count: u64) -> Response<v1::ChangeMessagesResponse> {
    Response::new(v1::ChangeMessagesResponse { count })
}

fn encode_queue(status: QueueStatus) -> v1::QueueStatus {
    let age_ms = status.oldest_pending_age.map(|age| age.as_millis());
    v1::QueueStatus {
        consumer: status.queue.consumer,
        topic: status.queue.topic,
        is_subscribed: status.is_subscribed,
        relay: status.relay,
        pending_count: status.pending_count,
        scheduled_count: status.scheduled_count,
        dead_count: status.dead_count,
        oldest_pending_age_ms: age_ms.map(|age_ms| u64::try_from(age_ms).unwrap_or(u64::MAX)),
        relay_error: status.relay_error,
        first_failure: status
            .first_failure
            .map(|(id, reason)| v1::MessageFailure { id, reason }),
    }
}

fn encode_message(message: StoredMessage) -> v1::StoredMessage {
    let step = message
        .queue
        .step_phase(&message.key)
        .map(|(name, phase)| v1::StepPhase {
            name: name.to_owned(),
            phase: if phase == Phase::Confirm {
                "confirm"
            } else {
                "cancel"
            }
            .to_owned(),
        });
    v1::StoredMessage {
        step,
        gtid: message.gtid.map(Into::into),
        sequence: message.sequence.0,
        consumer: message.queue.consumer,
        topic: message.queue.topic,
        source: message.source,
        id: message.id,
        key: message.key,
        time_unix_ms: message.time.map(|time| time.0),
        body_bytes: message.body_bytes,
        state: message.state.name().to_owned(),
        attempt_count: message.attempt_count,
        reason: message.reason,
    }
}
