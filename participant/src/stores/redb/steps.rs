//! The [storage contract of steps](crate::steps::store) on a redb file. The table `synod:step_intent` maps the text form
//! of a step's id to an [`IntentRow`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_participant_core::step::{Intent, StepId};
use synod_proto::codec;
use synod_proto::ids::{Gtid, UnixMillis};

use super::format::{INTENTS, WriteIntent, read_row};
use super::snapshot::corrupt;
use super::{RedbDatabase, RedbTransaction};
use crate::outbox::store::MAX_OPEN_TRIES;
use crate::resource::ResourceError;
use crate::steps::store::StepStore;

#[derive(Serialize, Deserialize)]
struct IntentRow<'a> {
    /// Greater than that of the transaction's earlier rows.
    position: u64,
    id: StepId,
    topic: &'a str,
    deadline: UnixMillis,
    cancel: &'a [u8],
}

impl<'a> IntentRow<'a> {
    fn decode(value: &'a [u8]) -> Result<Self, ResourceError> {
        read_row(INTENTS, value).map_err(corrupt)
    }
}

impl RedbDatabase {
    pub(super) fn open_tries(&self, gtid: Option<Gtid>) -> Result<Vec<Intent>, ResourceError> {
        let (snapshot, prefix) = (self.snapshot()?, key_prefix(gtid));
        let rows = snapshot
            .rows(INTENTS, prefix.as_bytes(), None)?
            .take(MAX_OPEN_TRIES);
        rows.map(|row| {
            IntentRow::decode(&row?.1).map(|IntentRow { id, deadline, .. }| Intent { id, deadline })
        })
        .collect()
    }
}

fn key_prefix(gtid: Option<Gtid>) -> String {
    gtid.map(|gtid| format!("{gtid}/")).unwrap_or_default()
}

impl StepStore for RedbDatabase {
    async fn insert_intent(&self, topic: &str, intent: Intent, cancel: Bytes) -> Result<(), ResourceError> {
        let Intent { id, deadline } = intent;
        let mut position = 0;
        for row in self
            .snapshot()?
            .rows(INTENTS, id.branch.gtid.to_string().as_bytes(), None)?
        {
            position = position.max(IntentRow::decode(&row?.1)?.position + 1);
        }
        let row = codec::encode(&IntentRow {
            position,
            id,
            topic,
            deadline,
            cancel: &cancel,
        });
        let mut tx = self.begin_local()?;
        tx.put_system_row(INTENTS, id.to_string().as_bytes(), row).await?;
        tx.commit().await
    }

    async fn list_intents(&self, topic: &str, gtid: Option<Gtid>) -> Result<Vec<Intent>, ResourceError> {
        let (mut intents, prefix) = (Vec::new(), key_prefix(gtid));
        for row in self.snapshot()?.rows(INTENTS, prefix.as_bytes(), None)? {
            let (_, value) = row?;
            let IntentRow {
                position,
                id,
                topic: row_topic,
                deadline,
                ..
            } = IntentRow::decode(&value)?;
            if row_topic == topic {
                intents.push((position, Intent { id, deadline }));
            }
        }
        intents.sort_by_key(|&(position, _)| position);
        Ok(intents.into_iter().map(|(_, intent)| intent).collect())
    }

    async fn take_intent(
        &self,
        tx: &mut RedbTransaction,
        id: StepId,
    ) -> Result<Option<Bytes>, ResourceError> {
        let Some(key) = tx.lock_system_row_if_free(INTENTS, id.to_string().as_bytes())? else {
            return Ok(None);
        };
        let Some(value) = tx.get_system_row(INTENTS, &key.key).await? else {
            return Ok(None);
        };
        tx.write(key, WriteIntent::Delete)?;
        Ok(Some(value.slice_ref(IntentRow::decode(&value)?.cancel)))
    }
}
