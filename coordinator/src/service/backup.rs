//! The calls that read the leader's whole state: the backup, and the records of what operators did.

use super::{CALL_COUNT_MAX, Reply, Service, refusal};
use crate::checkpoint;
use crate::sessions::SessionEvent;
use synod_coordinator_core::machine::audit::AuditRecord;
use synod_coordinator_core::machine::{Machine, page_length};
use synod_proto::session::Refusal;
use synod_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

/// The most bytes in one part: a gRPC client takes 4 MiB by default.
const PART_BYTES_MAX: usize = 1 << 20;

/// How many parts may wait for a client that reads slowly.
const PART_COUNT_MAX: usize = 2;

pub(super) type Parts = ReceiverStream<Result<v1::BackupPart, Status>>;

impl Service {
    async fn leading_state(&self) -> Result<Machine, Status> {
        let state = self.ask_driver(SessionEvent::State).await?;
        let not_leading = |leader| refusal::status(&Refusal::NotLeader { leader }, &self.shared.addresses);
        state.map_err(not_leading)
    }

    pub(super) async fn records_page(&self, page: &v1::RecordsRequest) -> Reply<v1::RecordsReply> {
        let _place = self.enter(&self.shared.calls, "calls", CALL_COUNT_MAX)?;
        let machine = self.leading_state().await?;
        let mut older = machine.audit_log().page(page.before).peekable();
        let record = |(number, audited): (u64, &AuditRecord)| v1::OperatorRecord {
            number,
            recorded_at_unix_ms: audited.at.0,
            text: audited.text(),
        };
        let records: Vec<_> = older
            .by_ref()
            .take(page_length(page.count_max))
            .map(record)
            .collect();
        let next_before = older.peek().and(records.last()).map(|last| last.number);
        Ok(Response::new(v1::RecordsReply { records, next_before }))
    }

    pub(super) async fn backup_parts(&self) -> Reply<Parts> {
        let place = self.enter(&self.shared.calls, "calls", CALL_COUNT_MAX)?;
        let machine = self.leading_state().await?;
        let (parts, stream) = mpsc::channel(PART_COUNT_MAX);
        let cluster = self.shared.cluster.clone();
        // The thread waits for a slow client, and ends if the client goes away.
        tokio::task::spawn_blocking(move || {
            for mut bytes in checkpoint::encode(&cluster, &machine) {
                while !bytes.is_empty() {
                    let bytes = bytes.split_to(bytes.len().min(PART_BYTES_MAX));
                    if parts.blocking_send(Ok(v1::BackupPart { bytes })).is_err() {
                        return;
                    }
                }
            }
            drop(place);
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}
