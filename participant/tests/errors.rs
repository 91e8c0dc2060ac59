//! Tests of errors as new users see them: returned from `main`, which prints their `Debug` output.

use synod::grpc::InboxSink;
use synod::inbox::InboxError;
use synod::outbox::{OutboxError, PublishError};
use synod::resource::ResourceError;
use synod::{AttachError, BoxError, CallId, ConnectError, Error, Gtid, Participant, UnixMillis};

/// An `https` address must never fall back to plaintext.
#[tokio::test]
async fn https_addresses_are_rejected() {
    let connecting = Participant::builder().coordinators(["https://synod-1.example:7401"]);
    let rejected = connecting.connect().await.expect_err("TLS is not configured");
    assert!(
        matches!(rejected, ConnectError::Invalid { .. }) && rejected.to_string().contains("TLS"),
        "{rejected}"
    );

    let rejected = InboxSink::new("https://mail.example:9100", "mail").expect_err("TLS is not configured");
    assert!(
        matches!(rejected, OutboxError::Invalid { .. }) && rejected.to_string().contains("TLS"),
        "{rejected}"
    );
}

#[test]
fn unavailable_cause_is_printed_once() {
    let error = anyhow::Error::from(Error::Unavailable("no replica leads".into()));
    let expected = "the coordinator is unavailable: no replica leads: a new transaction may succeed";
    assert_eq!(format!("{error:#}"), expected);
}

#[test]
fn errors_returned_from_main_are_readable() {
    let gtid = Gtid::new(UnixMillis(0), [0; 10]);
    let missing = || ResourceError::Open {
        what: "orders.redb".to_owned(),
        source: "no such directory".into(),
    };
    let errors: [(BoxError, &str); 10] = [
        (missing().into(), "cannot open orders.redb: no such directory"),
        (
            AttachError::from(missing()).into(),
            "the resource manager failed: cannot open orders.redb: no such directory",
        ),
        (
            Error::Unavailable("no replica leads".into()).into(),
            "the coordinator is unavailable: no replica leads",
        ),
        (
            Error::Mismatch { gtid }.into(),
            "00000000-0000-7000-8000-000000000000 is committed with a different set of branches: the transaction may have committed",
        ),
        (
            Error::from(missing()).into(),
            "cannot open orders.redb: no such directory",
        ),
        (
            Error::CallFailed {
                call: CallId(7),
                target: "/bank.Bank/Debit".to_owned(),
                message: "ada has only 5 cents".to_owned(),
                is_retryable: false,
            }
            .into(),
            "/bank.Bank/Debit failed: ada has only 5 cents",
        ),
        (
            "none".parse::<Gtid>().expect_err("invalid gtid").into(),
            "`none` is not a gtid (UUID version 7)",
        ),
        (
            OutboxError::Resource(ResourceError::Closed).into(),
            "the store is closed",
        ),
        (
            InboxError::Invalid("invalid inbox name".into()).into(),
            "invalid inbox name",
        ),
        (
            PublishError::Resource(ResourceError::Closed).into(),
            "cannot write the message: the store is closed",
        ),
    ];
    for (error, expected) in errors {
        assert_eq!(format!("{error:?}"), expected);
    }
}
