//! The operator's gRPC service of an outbox.

use synod_proto::ids::{MessageId, Position, Sequence, UnixMillis};
use synod_proto::limits::MAX_MESSAGE_BYTES;
use synod_proto::v1;
use synod_proto::v1::outbox_admin_server::OutboxAdminServer;
use tonic::{Request, Response, Status};

use super::admin::{check_name, page_size, records};
use crate::outbox::{AdminAction, DeadLetter, DeliveryAttempts, MessageHead, OutboxHandle};

/// The admin service of one outbox: status, list, dead letters, a message's content, requeue, discard, scheduled
/// messages, cancel, readmit, unsubscribe, audit log. It has no authentication, so expose it only to
/// operators.
#[derive(Clone)]
pub struct OutboxAdmin {
    handle: OutboxHandle,
}

impl std::fmt::Debug for OutboxAdmin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OutboxAdmin")
    }
}

impl OutboxHandle {
    /// The operator's service, to be added to the service's server.
    #[must_use]
    pub fn admin_server(&self) -> OutboxAdminServer<OutboxAdmin> {
        OutboxAdminServer::new(OutboxAdmin { handle: self.clone() })
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
    }
}

/// A page ends at this many bytes, however many rows were asked for: with one row more it stays below 4 MiB, gRPC
/// clients' default limit.
const PAGE_BYTES_TARGET: usize = 3 << 20;

/// Cuts a page that is too large, and returns where the next one begins. Rows of one position stay together.
fn truncate_page<T: prost::Message>(rows: &mut Vec<T>, position: impl Fn(&T) -> u64) -> Option<u64> {
    let mut byte_count = 0;
    let mut last = None;
    let end = rows.iter().position(|row| {
        let is_next = last.replace(position(row)) != Some(position(row));
        if is_next && byte_count >= PAGE_BYTES_TARGET {
            return true;
        }
        byte_count += row.encoded_len();
        false
    });
    rows.truncate(end?);
    rows.last().map(position)
}

fn position_of(letter: &v1::DeadLetterEntry) -> u64 {
    letter.entry.as_ref().map_or(0, |entry| entry.position)
}

/// Some consumer may have more dead letters than were asked for. Then the page is complete only up to this position.
fn complete_up_to(letters: &[DeadLetter], max_count: usize) -> Option<Position> {
    let of_consumers = letters.chunk_by(|one, next| one.consumer == next.consumer);
    let full = of_consumers.filter(|of_consumer| of_consumer.len() >= max_count);
    full.filter_map(|of_consumer| of_consumer.last())
        .map(|last| last.position)
        .min()
}

fn non_empty(consumer: &str) -> Option<&str> {
    (!consumer.is_empty()).then_some(consumer)
}

fn entry(
    position: Position,
    message: MessageHead,
    states: Vec<(String, DeliveryAttempts)>,
) -> v1::OutboxEntry {
    let state = |(consumer, attempts): (String, DeliveryAttempts)| v1::EntryState {
        consumer,
        state: if attempts.is_dead { "dead" } else { "pending" }.to_owned(),
        attempt_count: attempts.failed_count,
        reason: attempts.reason,
    };
    v1::OutboxEntry {
        id: message.id.0.to_vec().into(),
        position: position.0,
        topic: message.topic,
        key: message.key,
        sequence: message.sequence.0,
        published_at_unix_ms: message.published_at.0,
        body_bytes: u32::try_from(message.body_bytes).unwrap_or(u32::MAX),
        states: states.into_iter().map(state).collect(),
    }
}

fn scheduled(scheduled: MessageHead) -> v1::ScheduledEntry {
    v1::ScheduledEntry {
        id: scheduled.id.0.to_vec().into(),
        deliver_at_unix_ms: scheduled.deliver_at.0,
        topic: scheduled.topic,
        key: scheduled.key,
        published_at_unix_ms: scheduled.published_at.0,
        body_bytes: u32::try_from(scheduled.body_bytes).unwrap_or(u32::MAX),
        sequence: scheduled.sequence.0,
    }
}

fn letter(letter: DeadLetter) -> v1::DeadLetterEntry {
    v1::DeadLetterEntry {
        consumer: letter.consumer,
        entry: Some(entry(letter.position, letter.message, Vec::new())),
        attempt_count: letter.failed_count,
        reason: letter.reason,
        dead_lettered_at_unix_ms: letter.dead_lettered_at.0,
    }
}

/// An absent name is empty.
#[allow(clippy::result_large_err, reason = "gRPC's own error type")]
fn check_names(consumer: &str, topic: &str) -> Result<(), Status> {
    check_name("consumer", consumer)?;
    check_name("topic", topic)
}

#[allow(clippy::result_large_err, reason = "gRPC's own error type")]
fn message_id(field: &str, bytes: &[u8]) -> Result<MessageId, Status> {
    let id = bytes.try_into().map(MessageId);
    id.map_err(|_| Status::invalid_argument(format!("`{field}` is not a message id of 16 bytes")))
}

impl OutboxAdmin {
    async fn settle(
        &self,
        action: AdminAction,
        request: v1::DeadLetterRequest,
    ) -> Result<Response<v1::DeadLetterResponse>, Status> {
        check_names(&request.consumer, "")?;
        let id = message_id("DeadLetterRequest.id", &request.id)?;
        let audit_info = (&*request.author, &*request.reason);
        let settled = self
            .handle
            .settle_dead_letter(action, id, non_empty(&request.consumer), audit_info);
        let consumers = settled.await?;
        Ok(Response::new(v1::DeadLetterResponse { consumers }))
    }
}

#[tonic::async_trait]
impl v1::outbox_admin_server::OutboxAdmin for OutboxAdmin {
    async fn status(
        &self,
        _: Request<v1::OutboxStatusRequest>,
    ) -> Result<Response<v1::OutboxStatusResponse>, Status> {
        let status = self.handle.status().await?;
        let consumers = status.consumers.into_iter().map(|consumer| v1::ConsumerStatus {
            consumer: consumer.consumer,
            endpoint: consumer.address,
            topics: consumer.topics,
            watermark: consumer.watermark.0,
            undelivered_count: consumer.undelivered_count,
            dead_count: consumer.dead_count,
            last_error: consumer.last_error,
        });
        Ok(Response::new(v1::OutboxStatusResponse {
            source: status.source.id.0.to_vec().into(),
            source_name: status.source.name.to_string(),
            next_position: status.next_position.0,
            stored_count: status.stored_count,
            scheduled_count: status.scheduled_count,
            consumers: consumers.collect(),
        }))
    }

    async fn list(
        &self,
        request: Request<v1::OutboxListRequest>,
    ) -> Result<Response<v1::OutboxListResponse>, Status> {
        let request = request.into_inner();
        check_names(&request.consumer, "")?;
        let max_count = page_size(request.max_count);
        let entries = self
            .handle
            .list(non_empty(&request.consumer), Position(request.after), max_count)
            .await?;
        let last = entries.last().map(|entry| entry.position.0);
        let last = last.filter(|_| entries.len() == max_count);
        let entries = entries.into_iter();
        let entries = entries.map(|found| entry(found.position, found.message, found.states));
        let mut entries: Vec<_> = entries.collect();
        Ok(Response::new(v1::OutboxListResponse {
            next_after: truncate_page(&mut entries, |entry| entry.position).or(last),
            entries,
        }))
    }

    async fn list_dead_letters(
        &self,
        request: Request<v1::ListDeadLettersRequest>,
    ) -> Result<Response<v1::ListDeadLettersResponse>, Status> {
        let request = request.into_inner();
        check_names(&request.consumer, "")?;
        let max_count = page_size(request.max_count);
        let mut dead_letters = self
            .handle
            .dead_letters(non_empty(&request.consumer), Position(request.after), max_count)
            .await?;
        let last = complete_up_to(&dead_letters, max_count);
        dead_letters.retain(|letter| last.is_none_or(|last| letter.position <= last));
        dead_letters.sort_by_key(|letter| letter.position);
        let mut dead_letters: Vec<v1::DeadLetterEntry> = dead_letters.into_iter().map(letter).collect();
        Ok(Response::new(v1::ListDeadLettersResponse {
            next_after: truncate_page(&mut dead_letters, position_of).or(last.map(|last| last.0)),
            dead_letters,
        }))
    }

    async fn get_content(
        &self,
        request: Request<v1::OutboxContentRequest>,
    ) -> Result<Response<v1::OutboxContentResponse>, Status> {
        let id = message_id("OutboxContentRequest.id", &request.into_inner().id)?;
        let Some(content) = self.handle.content(id).await? else {
            return Err(Status::not_found(format!(
                "the outbox holds no message {id}: it was delivered or given up, or its transaction has not committed"
            )));
        };
        Ok(Response::new(v1::OutboxContentResponse {
            headers: content.headers.into_iter().collect(),
            body: content.body,
        }))
    }

    async fn requeue(
        &self,
        request: Request<v1::DeadLetterRequest>,
    ) -> Result<Response<v1::DeadLetterResponse>, Status> {
        self.settle(AdminAction::Requeue, request.into_inner()).await
    }

    async fn discard(
        &self,
        request: Request<v1::DeadLetterRequest>,
    ) -> Result<Response<v1::DeadLetterResponse>, Status> {
        self.settle(AdminAction::Discard, request.into_inner()).await
    }

    async fn requeue_all(
        &self,
        request: Request<v1::OutboxRequeueAllRequest>,
    ) -> Result<Response<v1::OutboxRequeueAllResponse>, Status> {
        let request = request.into_inner();
        check_names(&request.consumer, &request.topic)?;
        let requeued = self.handle.requeue_all(
            &request.consumer,
            non_empty(&request.topic),
            &request.author,
            &request.reason,
        );
        let count = requeued.await?;
        Ok(Response::new(v1::OutboxRequeueAllResponse { count }))
    }

    async fn list_scheduled(
        &self,
        request: Request<v1::OutboxScheduledRequest>,
    ) -> Result<Response<v1::OutboxScheduledResponse>, Status> {
        let request = request.into_inner();
        let (at, sequence) = (
            UnixMillis(request.after_deliver_at_unix_ms),
            Sequence(request.after_sequence),
        );
        let after = request.after_id.map(|_| (at, sequence));
        let tables = self.handle.tables();
        let entries = tables.scheduled(after, page_size(request.max_count)).await?;
        Ok(Response::new(v1::OutboxScheduledResponse {
            entries: entries.into_iter().map(scheduled).collect(),
        }))
    }

    async fn cancel(
        &self,
        request: Request<v1::OutboxCancelRequest>,
    ) -> Result<Response<v1::OutboxCancelResponse>, Status> {
        let request = request.into_inner();
        let id = message_id("OutboxCancelRequest.id", &request.id)?;
        self.handle.cancel(id, &request.author, &request.reason).await?;
        Ok(Response::new(v1::OutboxCancelResponse {}))
    }

    async fn readmit(
        &self,
        request: Request<v1::OutboxReadmitRequest>,
    ) -> Result<Response<v1::OutboxReadmitResponse>, Status> {
        let request = request.into_inner();
        check_names(&request.consumer, "")?;
        self.handle
            .readmit(&request.consumer, &request.author, &request.reason)
            .await?;
        Ok(Response::new(v1::OutboxReadmitResponse {}))
    }

    async fn unsubscribe(
        &self,
        request: Request<v1::OutboxUnsubscribeRequest>,
    ) -> Result<Response<v1::OutboxUnsubscribeResponse>, Status> {
        let v1::OutboxUnsubscribeRequest {
            consumer,
            topic,
            author,
            reason,
        } = request.into_inner();
        check_names(&consumer, &topic)?;
        let dropped = self
            .handle
            .unsubscribe(&consumer, non_empty(&topic), &author, &reason);
        let count = dropped.await?;
        Ok(Response::new(v1::OutboxUnsubscribeResponse { count }))
    }

    async fn count_undelivered(
        &self,
        request: Request<v1::OutboxUndeliveredCountRequest>,
    ) -> Result<Response<v1::OutboxUndeliveredCountResponse>, Status> {
        let v1::OutboxUndeliveredCountRequest { consumer, topic } = request.into_inner();
        check_names(&consumer, &topic)?;
        let count = self
            .handle
            .undelivered_count(&consumer, non_empty(&topic))
            .await?;
        Ok(Response::new(v1::OutboxUndeliveredCountResponse { count }))
    }

    async fn list_audit_records(
        &self,
        request: Request<v1::ListAuditRecordsRequest>,
    ) -> Result<Response<v1::ListAuditRecordsResponse>, Status> {
        let request = request.into_inner();
        let max_count = page_size(request.max_count);
        let found = self.handle.tables().audit_log(request.before, max_count).await?;
        Ok(Response::new(records(found, max_count)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A20: however long names and reasons are, clients take each page, and the pages together have all rows.
    #[test]
    fn page_of_long_rows_is_truncated() {
        let letter = |(position, consumer): (u64, usize)| v1::DeadLetterEntry {
            consumer: format!("{consumer:0128}"),
            entry: Some(v1::OutboxEntry {
                position,
                key: vec![0; 512].into(),
                ..v1::OutboxEntry::default()
            }),
            reason: "x".repeat(512),
            ..v1::DeadLetterEntry::default()
        };
        let positions = (1..=1000).flat_map(|position| (0..20).map(move |consumer| (position, consumer)));
        let mut left: Vec<_> = positions.map(letter).collect();
        let (count, mut seen, mut page_count) = (left.len(), 0, 0);
        loop {
            let mut page = left.clone();
            let next_after = truncate_page(&mut page, position_of);
            assert!(page.iter().map(prost::Message::encoded_len).sum::<usize>() < 4_000_000);
            seen += page.len();
            page_count += 1;
            let Some(next_after) = next_after else { break };
            left.retain(|letter| position_of(letter) > next_after);
        }
        assert_eq!(seen, count);
        assert!(page_count > 5, "{page_count}");
    }
}
