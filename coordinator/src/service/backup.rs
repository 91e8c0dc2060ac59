//! The RPCs that read the leader's whole state: backup and audit log.

use super::{CoordinatorService, MAX_CALLS, RpcResult};
use crate::checkpoint;
use crate::sessions::SessionEvent;
use synod_coordinator_core::state_machine::audit::AuditRecord;
use synod_coordinator_core::state_machine::page_length;
use synod_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

/// Maximum size of a backup chunk. A gRPC client accepts 4 MiB by default.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// Maximum number of chunks buffered for a slow client.
const MAX_BUFFERED_CHUNKS: usize = 2;

pub(super) type BackupChunkStream = ReceiverStream<Result<v1::BackupChunk, Status>>;

impl CoordinatorService {
    pub(super) async fn audit_page(
        &self,
        page: &v1::ListAuditRecordsRequest,
    ) -> RpcResult<v1::ListAuditRecordsResponse> {
        let _permit = self.acquire_permit(&self.shared.calls, "calls", MAX_CALLS)?;
        let machine = self.query_leader(SessionEvent::State).await?;
        let mut older = machine.audit_log().page(page.before).peekable();
        let record = |(number, audited): (u64, &AuditRecord)| v1::AuditRecord {
            deleted: Vec::new(),
            number,
            recorded_at_unix_ms: audited.at.0,
            text: audited.text(),
        };
        let records: Vec<_> = older
            .by_ref()
            .take(page_length(page.max_count))
            .map(record)
            .collect();
        let next_before = older.peek().and(records.last()).map(|last| last.number);
        Ok(Response::new(v1::ListAuditRecordsResponse {
            records,
            next_before,
        }))
    }

    pub(super) async fn stream_backup(&self) -> RpcResult<BackupChunkStream> {
        let permit = self.acquire_permit(&self.shared.calls, "calls", MAX_CALLS)?;
        let machine = self.query_leader(SessionEvent::State).await?;
        let (chunks, stream) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        let cluster = self.shared.cluster.clone();
        // The thread blocks on a slow client, and exits if the client disconnects.
        tokio::task::spawn_blocking(move || {
            for mut bytes in checkpoint::encode(&cluster, &machine) {
                while !bytes.is_empty() {
                    let bytes = bytes.split_to(bytes.len().min(MAX_CHUNK_BYTES));
                    if chunks.blocking_send(Ok(v1::BackupChunk { bytes })).is_err() {
                        return;
                    }
                }
            }
            drop(permit);
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}
