//! A service of this release, or of a later one that has one more migration. Usage:
//! `upgrade_service current|next LISTEN DATABASE COORDINATORS`.
//!
//! A call to `/order` records its body in the table `effects`, and publishes it. Two consumers record it there too:
//! `shipping` at once, and `billing` only after a request to `/bill`.

use axum::Router;
use axum::http::StatusCode;
use axum::routing::post;
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Message, Outbox};
use synod::stores::mysql::MySqlOptions;
use synod::stores::postgres::PostgresOptions;
use synod::{BoxError, IncomingCall, Participant};
use tokio::net::TcpListener;

/// Opens the database and returns the routes. A macro, because sqlx's connection types share no suitable trait.
macro_rules! routes {
    ($participant:expr, $store:expr, $record:literal, $publish:literal) => {{
        let store = $store;
        let database = $participant.attach(store.clone()).await?;
        let outbox_for = async |name: &'static str| {
            let inbox = Inbox::builder(&store, name).handle(name, move |message, mut tx| async move {
                let order = String::from_utf8(message.body.to_vec())?;
                sqlx::query($record)
                    .bind(name)
                    .bind(order)
                    .execute(&mut *tx)
                    .await?;
                Ok(())
            });
            let consumer = Consumer::new(name, inbox.open().await?).topic(name);
            Ok::<_, BoxError>(Outbox::builder(&store).consumer(consumer))
        };
        let shipping = outbox_for("shipping").await?.open().await?;
        let billing = outbox_for("billing").await?.open_without_relay().await?;

        let place_order = move |txn: IncomingCall, order: String| async move {
            let work = async {
                let mut tx = txn.begin(&database).await?;
                sqlx::query($record)
                    .bind("orders")
                    .bind(&order)
                    .execute(&mut *tx)
                    .await?;
                shipping
                    .publish(&mut tx, Message::new("shipping", order.clone()))
                    .await?;
                sqlx::query($publish)
                    .bind("billing")
                    .bind(&order)
                    .execute(&mut *tx)
                    .await?;
                tx.end();
                Ok::<_, BoxError>(())
            };
            work.await
                .map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
        };
        let start_billing = move || async move {
            tokio::spawn(billing.run_relay());
        };
        Router::new()
            .route("/order", post(place_order))
            .route_layer($participant.axum_layer())
            .route("/bill", post(start_billing))
    }};
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    synod_rigs::log_to_stderr();
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [release, listen, url, coordinators] = &arguments[..] else {
        return Err("usage: upgrade_service current|next LISTEN DATABASE COORDINATORS".into());
    };
    let participant = Participant::builder()
        .coordinators(coordinators.split(','))
        .connect()
        .await?;
    let (mut postgres, mut mysql) = (PostgresOptions::default(), MySqlOptions::default());
    if release == "next" {
        postgres = postgres.next_migration(include_str!("next_migration/postgres.sql"));
        mysql = mysql.next_migration(include_str!("next_migration/mysql.sql"));
    }
    let routes: Router = match url.starts_with("postgres:") {
        true => routes!(
            participant,
            postgres.open(url).await?,
            "INSERT INTO effects VALUES ($1, $2)",
            "SELECT synod.publish($1, $2)"
        ),
        false => routes!(
            participant,
            mysql.open(url).await?,
            "INSERT INTO effects VALUES (?, ?)",
            "CALL synod_publish(?, ?, NULL, NULL, NULL)"
        ),
    };
    Ok(axum::serve(TcpListener::bind(listen).await?, routes).await?)
}
