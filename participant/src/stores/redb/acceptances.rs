//! Reads a file's usages and accepted risks, and derives those of a file that an earlier release has written (T36).

use ::redb::{Database, ReadableDatabase as _, ReadableTable, TableError, WriteTransaction};
use synod_participant_core::risk::{EARLIER_QUEUE, HANDLER};

use super::format::{ACCEPTANCES, ACCEPTANCES_NAME, AccessError, read_row};
use super::outbox::tables::QueueWriter;
use super::system_tables::insert_acceptance;
use super::{RedbDatabase, RedbOptions, inbox};
use crate::resource::ResourceError;
use crate::risk::{Acceptance, AcceptanceTable, Acceptances, RiskMonitor};

pub(super) struct RedbAcceptances(pub(super) RedbDatabase);

#[tonic::async_trait]
impl AcceptanceTable for RedbAcceptances {
    fn monitor(&self) -> &RiskMonitor {
        &self.0.inner.risks
    }

    async fn read(&self) -> Result<Acceptances, ResourceError> {
        let table = self.0.snapshot()?.tx().open_table(ACCEPTANCES);
        Ok(read_all(&table.map_err(AccessError::from)?)?)
    }

    async fn record_first(&self, row: Acceptance) -> Result<(), ResourceError> {
        let recording = self.0.write_system_tables(move |tx, _| {
            let Acceptances(rows) = read_all(&tx.open_table(ACCEPTANCES)?)?;
            if !rows
                .iter()
                .any(|other| other.kind == row.kind && other.topic == row.topic)
            {
                insert_acceptance(tx, &row)?;
            }
            Ok(())
        });
        recording.await
    }
}

/// Creates the table, with the usages of a file that an earlier release has written.
pub(super) fn create(tx: &WriteTransaction) -> Result<(), AccessError> {
    tx.open_table(ACCEPTANCES)?;
    for queue in QueueWriter::for_writing(tx)?.subscriptions()? {
        insert_acceptance(tx, &Acceptance::new(EARLIER_QUEUE, &queue.topic, &queue.consumer))?;
    }
    for (consumer, topic) in inbox::handled_topics(tx)? {
        insert_acceptance(tx, &Acceptance::new(HANDLER, &topic, &consumer))?;
    }
    Ok(())
}

/// Adds the table to a file of an earlier release, which ignores it.
pub(super) fn create_if_missing(database: &Database, options: &RedbOptions) -> Result<(), AccessError> {
    match database.begin_read()?.open_table(ACCEPTANCES) {
        Err(TableError::TableDoesNotExist(_)) => {}
        opened => return Ok(opened.map(drop)?),
    }
    let tx = options.begin_write(database)?;
    create(&tx)?;
    Ok(tx.commit()?)
}

fn read_all(table: &impl ReadableTable<&'static [u8], &'static [u8]>) -> Result<Acceptances, AccessError> {
    let mut rows = Acceptances::default();
    for entry in table.iter()? {
        let (kind, topic, consumer) = read_row(ACCEPTANCES_NAME, entry?.0.value())?;
        rows.0.insert(Acceptance {
            kind,
            topic,
            consumer,
        });
    }
    Ok(rows)
}
