//! Stub for [`kafka`](self) in builds without the Kafka client, in which [`RunOptions::check`] rejects `--kafka`.
//!
//! [`RunOptions::check`]: crate::cli::RunOptions::check

use synod::BoxError;
use synod::inbox::{Inbox, InboxError};
use synod::outbox::{Consumer, OutboxError};

use crate::cli::KafkaTopic;

const ABSENT: &str = "this binary was built without the Kafka client";

pub(crate) fn consumer(_topic: &KafkaTopic) -> Result<Consumer, OutboxError> {
    Err(OutboxError::Invalid(ABSENT.into()))
}

pub(crate) async fn open_source(_topic: &KafkaTopic, _inbox: &Inbox) -> Result<(), InboxError> {
    Err(InboxError::Invalid(ABSENT.into()))
}

pub(crate) async fn create_topic(_address: &str) -> Result<KafkaTopic, BoxError> {
    Err(ABSENT.into())
}

pub(crate) async fn await_consumed(_topic: &KafkaTopic, _service: &str) -> Result<(), BoxError> {
    Err(ABSENT.into())
}
