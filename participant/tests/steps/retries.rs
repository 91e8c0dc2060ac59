//! Every attempt of `Participant::transaction` runs its steps again.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use axum::{Router, extract::Path, routing::post};
use http::{HeaderMap, Method, StatusCode};
use synod::{BoxError, Error, IncomingCall, RetryOptions, TransactionHandle};
use tokio::net::TcpListener;

use super::{Orders, Provider};
use crate::support::{call_in_process, deadlock};

/// Retries work that always ends in a conflict, and returns the intervals between its attempts.
async fn intervals(
    options: RetryOptions,
    work: impl AsyncFn(&Orders, &TransactionHandle, usize),
) -> Vec<Duration> {
    let (orders, starts) = (Orders::start().await, Mutex::new(Vec::new()));
    let retrying = orders.participant.transaction_with(options, async |txn| {
        let earlier_count = starts.lock().unwrap().len();
        starts.lock().unwrap().push(Instant::now());
        work(&orders, &txn, earlier_count).await;
        Err::<(), BoxError>(deadlock().into())
    });
    let error = retrying.await.unwrap_err();
    assert_eq!(
        (synod::http_status(&error).as_u16(), synod::is_retryable(&error)),
        (500, true)
    );
    let starts = starts.into_inner().unwrap();
    starts.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

#[tokio::test]
async fn attempts_are_few_and_far_apart_once_a_step_has_run() {
    let defaults = RetryOptions::default();
    let pay = async |orders: &Orders, txn: &TransactionHandle, _| drop(orders.pay(txn, "a").await.unwrap());
    let (own, first_only, nested, behind_gateway, configured) = tokio::join!(
        intervals(defaults, pay),
        intervals(defaults, async |orders, txn, earlier_count| {
            if earlier_count == 0 {
                orders.pay(txn, "a").await.unwrap();
            }
        }),
        intervals(defaults, async |orders, txn, _| {
            let calling = call_in_process(txn, &orders.participant, async |call| {
                orders.pay_in_call(&call, "a").await;
                Err::<(), _>(deadlock().into())
            });
            calling.await.unwrap_err();
        }),
        intervals(defaults, async |_, txn, _| {
            let call = txn.start_call(&Method::POST, "an error page").unwrap();
            call.complete(StatusCode::SERVICE_UNAVAILABLE, &HeaderMap::new())
                .unwrap_err();
        }),
        intervals(
            defaults.max_attempts(5).backoff(Duration::ZERO, Duration::ZERO),
            pay
        ),
    );
    for intervals in [own, first_only, nested, behind_gateway] {
        let are_long = intervals.iter().map(|&one| one >= Duration::from_secs(1));
        assert_eq!(Vec::from_iter(are_long), [true; 2], "{intervals:?}");
    }
    assert_eq!(configured.len(), 4);
}

#[tokio::test]
async fn callee_that_has_run_a_step_asks_only_its_initiator_for_a_retry() {
    let orders = Orders::start().await;
    let steps = orders.steps.clone();
    let handler = async move |call: IncomingCall, Path((pays, status)): Path<(bool, u16)>| {
        if pays {
            steps.run::<Provider>(&call, &"a".to_owned()).await.unwrap();
        }
        StatusCode::from_u16(status).unwrap()
    };
    let routes = Router::new()
        .route("/{pays}/{status}", post(handler))
        .layer(orders.participant.axum_layer());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, routes).into_future());
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    for (path, expected) in [
        ("false/503", (503, true)),
        ("true/502", (500, true)),
        ("true/503", (500, true)),
        ("true/504", (500, false)),
        ("true/409", (409, false)),
    ] {
        let txn = orders.begin();
        let response = txn
            .send(http.post(format!("http://{address}/{path}")))
            .await
            .unwrap();
        let is_retryable = synod::is_retryable(&txn.commit().await.unwrap_err());
        assert_eq!((response.status().as_u16(), is_retryable), expected, "{path}");
    }

    // A request that was never sent has run nothing.
    let once = RetryOptions::default().max_attempts(1);
    let refused = orders
        .participant
        .transaction_with(once, async |txn| txn.send(http.post("http://127.0.0.1:1")).await);
    let error: Error = refused.await.unwrap_err();
    assert_eq!(synod::http_status(&error), 503, "{error}");
}
