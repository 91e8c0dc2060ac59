//! The confirm and cancel messages, and the sink that passes them to their steps.

use std::any::{Any, type_name};
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synod_proto::environment::WallClock;
use synod_proto::limits::MAX_MESSAGE_BODY_BYTES;
use tracing::Span;

use super::{Phase, Step, StepContext, StepId, json};
use crate::error::text::error_message;
use crate::error::{BoxError, caused_by};
use crate::outbox::{Delivery, Message, SendError, Sink, sink_fn};
use crate::trace::{self, PendingSpan, spans};
use crate::transaction::Error;

/// For this long, a message that cannot be decoded is taken to be from another version of the service.
const ROLLOUT_MS: u64 = 60 * 60 * 1000;

/// The steps of a service, by name.
pub(super) type Registry = BTreeMap<&'static str, Arc<dyn DynStep>>;

pub(super) struct RegisteredStep<T: Step> {
    pub(super) step: T,
    /// Taken at the registration, where the marker of [`AsError`](crate::AsError) is inferred. An associated type cannot
    /// have a bound with an unknown marker.
    pub(super) as_error: fn(&T::Error) -> &(dyn std::error::Error + 'static),
}

/// The body of a message, as JSON, so that an operator can read it. It is stored, so its format must stay readable.
#[derive(Serialize)]
pub(super) struct Body<'a, I, O> {
    pub(super) step: &'a str,
    pub(super) id: StepId,
    pub(super) phase: Phase,
    pub(super) input: &'a I,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) output: Option<&'a O>,
    /// The trace context of the try. It is in the body because an intent has no headers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) headers: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct StoredHeaders {
    headers: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Envelope {
    step: String,
    id: StepId,
    phase: Phase,
}

#[derive(Deserialize)]
struct ConfirmArguments<I, O> {
    input: I,
    output: O,
}

#[derive(Deserialize)]
struct CancelArguments<I> {
    input: I,
}

pub(super) fn encode_confirm<T: Step>(
    id: StepId,
    input: &T::Input,
    output: &T::Output,
) -> Result<Bytes, Error> {
    let is_restored =
        |decoded: ConfirmArguments<T::Input, T::Output>| decoded.input == *input && decoded.output == *output;
    encode::<T, _>(id, Phase::Confirm, input, Some(output), is_restored)
}

pub(super) fn encode_cancel<T: Step>(id: StepId, input: &T::Input) -> Result<Bytes, Error> {
    let is_restored = |decoded: CancelArguments<T::Input>| decoded.input == *input;
    encode::<T, _>(id, Phase::Cancel, input, None, is_restored)
}

fn encode<T: Step, Arguments: DeserializeOwned>(
    id: StepId,
    phase: Phase,
    input: &T::Input,
    output: Option<&T::Output>,
    is_restored: impl FnOnce(Arguments) -> bool,
) -> Result<Bytes, Error> {
    let step = T::NAME;
    let mut headers = BTreeMap::new();
    trace::headers::write_to_message(&Span::current(), &mut headers);
    let body = Body {
        step,
        id,
        phase,
        input,
        output,
        headers,
    };
    checked_body(step, json::encode(&body, is_restored))
}

/// Explains why a body could not be encoded, or is too large.
pub(super) fn checked_body(step: &str, encoded: serde_json::Result<String>) -> Result<Bytes, Error> {
    let invalid = |cause: &dyn std::fmt::Display| {
        Error::Invalid(format!(
            "cannot store the input or output of the step `{step}` as JSON: {cause}"
        ))
    };
    let body = encoded.map_err(|error| invalid(&error))?;
    if body.len() > MAX_MESSAGE_BODY_BYTES {
        return Err(invalid(&format_args!(
            "{} bytes, but the limit is {MAX_MESSAGE_BODY_BYTES}",
            body.len()
        )));
    }
    Ok(body.into())
}

/// Gives a confirm or cancel message the headers that are stored in its body.
pub(super) fn with_headers(mut message: Message) -> Message {
    if let Ok(StoredHeaders { headers }) = serde_json::from_slice(&message.body) {
        message.headers = headers;
    }
    message
}

/// Returns the name of a message's step, or an empty one, which has no queue.
pub(super) fn step_name(body: &[u8]) -> String {
    serde_json::from_slice(body).map_or_else(|_| String::new(), |Envelope { step, .. }| step)
}

pub(super) fn sink(steps: Arc<Registry>) -> impl Sink {
    sink_fn(move |message: Delivery| {
        let steps = steps.clone();
        async move {
            let Envelope { step, id, phase } = decode(&message)?;
            let Some(registered) = steps.get(&*step) else {
                return Err(undecodable(
                    &message,
                    &format_args!("this process has no step `{step}`"),
                ));
            };
            let finishing = registered
                .finish(id, phase, &message)
                .map_err(|error| classify(&error));
            PendingSpan::new(spans::step(id, &step, phase))
                .run(finishing)
                .await
        }
    })
}

/// The future of the default [`Step::on_confirm`].
pub(super) struct NoConfirm<T: ?Sized>(pub(super) PhantomData<fn(&T)>);

impl<T: ?Sized> Future for NoConfirm<T> {
    type Output = Result<(), BoxError>;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(Ok(()))
    }
}

/// Returns whether a step has its own `on_confirm`. A flag could contradict the method, and skip a real confirm. The names
/// are compared because `TypeId` requires `'static`; should they differ for the same type, an empty confirm is harmless.
pub(super) fn has_confirm<T: Step>() -> bool {
    fn future_name<'a, T: Step, F>(_: fn(&'a T, StepContext, T::Input, T::Output) -> F) -> &'static str {
        type_name::<F>()
    }
    future_name(T::on_confirm) != type_name::<NoConfirm<T>>()
}

/// The object-safe form of [`Step`].
pub(super) trait DynStep: Any + Send + Sync {
    fn finish<'a>(
        &'a self,
        id: StepId,
        phase: Phase,
        message: &'a Delivery,
    ) -> BoxFuture<'a, Result<(), BoxError>>;
}

impl<T: Step> DynStep for RegisteredStep<T> {
    fn finish<'a>(
        &'a self,
        id: StepId,
        phase: Phase,
        message: &'a Delivery,
    ) -> BoxFuture<'a, Result<(), BoxError>> {
        Box::pin(async move {
            let context = StepContext::new(id, phase);
            match phase {
                Phase::Confirm => {
                    let ConfirmArguments { input, output } = decode(message)?;
                    self.step.on_confirm(context, input, output).await
                }
                Phase::Cancel => {
                    let CancelArguments { input } = decode(message)?;
                    self.step.on_cancel(context, input).await
                }
                Phase::Try => Err(SendError::permanent("a try cannot be delivered as a message").into()),
            }
        })
    }
}

fn decode<T: DeserializeOwned>(message: &Delivery) -> Result<T, SendError> {
    serde_json::from_slice(&message.body).map_err(|error| undecodable(message, &error))
}

/// An unavailable message makes this process offer its lease, so that another version of the service gets to try.
fn undecodable(message: &Delivery, cause: &dyn std::fmt::Display) -> SendError {
    let reason = format!("cannot decode the step's message: {cause}");
    let mut error = match message
        .time
        .is_some_and(|time| WallClock::system().now() < time.plus(ROLLOUT_MS))
    {
        true => SendError::unavailable(format!(
            "{reason}; waiting up to an hour for a version of the service that can"
        )),
        false => SendError::rejected(reason),
    };
    // The next holder of the lease must find the message due.
    error.max_backoff = Some(std::time::Duration::from_secs(2));
    error
}

/// Only the step can tell a final rejection from an outage, a rate limit or a proxy's error page.
fn classify(error: &BoxError) -> SendError {
    let explicit = caused_by::<SendError>(&**error).cloned();
    explicit.unwrap_or_else(|| SendError::unavailable(error_message(&**error)))
}
