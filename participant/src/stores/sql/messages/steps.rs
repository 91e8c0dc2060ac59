//! The [storage contract of steps](crate::steps::store) in an SQL database.

use bytes::Bytes;
use synod_participant_core::step::{Intent, StepId};
use synod_proto::ids::{Gtid, UnixMillis};

use crate::outbox::store::MAX_OPEN_TRIES;
use crate::resource::ResourceError;
use crate::stores::sql::connection::{SqlConnection, SqlValue};
use crate::stores::sql::database::SystemDatabase;
use crate::stores::sql::statement::{Statement, statement};
use crate::stores::sql::tables::SystemTables;

pub(in crate::stores) async fn insert_intent(
    database: &dyn SystemDatabase,
    topic: &str,
    intent: Intent,
    cancel: &[u8],
) -> Result<(), ResourceError> {
    let insert = statement!(
        "INSERT INTO synod_step_intent (id, topic, deadline_ms, cancel) VALUES (?, ?, ?, ?)",
        &*intent.id.to_string(),
        topic,
        intent.deadline.0,
        cancel
    );
    database.run_confirmed(insert).await.map(drop)
}

pub(in crate::stores) async fn list_intents(
    database: &dyn SystemDatabase,
    topic: &str,
    gtid: Option<Gtid>,
) -> Result<Vec<Intent>, ResourceError> {
    select_intents(
        database,
        gtid,
        statement!("AND topic = ? ORDER BY sequence", topic),
    )
    .await
}

/// Returns the oldest intents of all topics.
pub(in crate::stores) async fn open_tries(
    database: &dyn SystemDatabase,
    gtid: Option<Gtid>,
) -> Result<Vec<Intent>, ResourceError> {
    let oldest = statement!(format!("ORDER BY id LIMIT {MAX_OPEN_TRIES}"));
    select_intents(database, gtid, oldest).await
}

/// `rest` continues the query's condition.
async fn select_intents(
    database: &dyn SystemDatabase,
    gtid: Option<Gtid>,
    rest: Statement,
) -> Result<Vec<Intent>, ResourceError> {
    let is_wanted = match gtid {
        // An id starts with its gtid and `/`, and `0` is the next character.
        Some(gtid) => statement!("id > ? AND id < ?", &*format!("{gtid}/"), &*format!("{gtid}0")),
        None => statement!("TRUE"),
    };
    let select = statement!(
        "SELECT id, deadline_ms FROM synod_step_intent WHERE ? ?",
        is_wanted,
        rest
    );
    let rows = database.run_messaging(vec![select]).await?.into_arrays();
    rows.map(|[id, deadline]| {
        let invalid = |_| ResourceError::Invalid(format!("invalid id {:?} in synod_step_intent", id.text()));
        Ok(Intent {
            id: id.text().parse().map_err(invalid)?,
            deadline: UnixMillis(deadline.integer()),
        })
    })
    .collect()
}

pub(in crate::stores) async fn take_intent(
    tables: &SystemTables,
    tx: &mut dyn SqlConnection,
    id: StepId,
) -> Result<Option<Bytes>, ResourceError> {
    let id = || vec![SqlValue::from(&*id.to_string())];
    let select = "SELECT cancel FROM synod_step_intent WHERE id = ? FOR UPDATE SKIP LOCKED";
    let Some([cancel]) = tables.run(tx, select, id()).await?.into_arrays().next() else {
        return Ok(None);
    };
    let deleted = tables
        .run(tx, "DELETE FROM synod_step_intent WHERE id = ?", id())
        .await?;
    Ok((deleted.rows_affected == 1).then(|| cancel.into_bytes().into()))
}
