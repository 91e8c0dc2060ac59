//! Steps on MySQL and MariaDB.

use std::sync::Arc;

use bytes::Bytes;
use synod_participant_core::step::{Intent, StepId};
use synod_proto::ids::Gtid;

use super::{Isolation, MySqlDatabase, MySqlTransaction};
use crate::outbox::Message;
use crate::resource::{Connection, ResourceError};
use crate::steps::store::StepStore;
use crate::stores::sql;

impl StepStore for MySqlDatabase {
    sql::shared_methods!(StepStore);

    fn confirm_at_prepare(&self, tx: &mut MySqlTransaction, steps: &[(StepId, Option<Message>)]) -> bool {
        // A stricter level would lock gaps, and its snapshot may be older than the subscription.
        let is_suitable = tx.isolation == Isolation::ReadCommitted && Arc::ptr_eq(&tx.store, &self.inner);
        if is_suitable {
            tx.steps.extend_from_slice(steps);
        }
        is_suitable
    }
}
