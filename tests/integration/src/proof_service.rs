//! A relay or a consumer of [`synod_integration::proof`], which runs in its own process so that the test can kill it.
//!
//! Usage: `proof_service relay|consumer DATABASE ANNOUNCEMENTS BROKER ARGUMENT...`. A relay reads `SYNOD_ENDPOINTS`.

use synod::BoxError;
use synod_integration::proof::service::Service;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<(), BoxError> {
    synod_rigs::log_to_stderr();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [role, database, announcements, broker @ ..] = &arguments[..] else {
        return Err("usage: proof_service relay|consumer DATABASE ANNOUNCEMENTS BROKER ARGUMENT...".into());
    };
    let service = Service::open(database, announcements).await?;
    match (*role, broker) {
        #[cfg(feature = "kafka")]
        ("relay", ["kafka", address]) => {
            service
                .relay(synod::kafka::KafkaSink::new(&kafka_config(address))?)
                .await
        }
        #[cfg(feature = "kafka")]
        ("consumer", ["kafka", address]) => {
            let (config, topics) = (kafka_config(address), [synod_integration::proof::TOPIC]);
            service
                .consume(async |inbox| synod::kafka::KafkaSource::open(&config, inbox, &topics).await)
                .await
        }
        #[cfg(feature = "rabbitmq")]
        ("relay", ["rabbitmq", uri, exchange, _]) => {
            let options = synod::rabbitmq::ConnectOptions::new(uri)?;
            service
                .relay(synod::rabbitmq::RabbitMqSink::new(&options, exchange))
                .await
        }
        #[cfg(feature = "rabbitmq")]
        ("consumer", ["rabbitmq", uri, _, queue]) => {
            let options = synod::rabbitmq::ConnectOptions::new(uri)?;
            let by_topic = synod::cloudevents::SourceOptions::default().route_by_message_topic();
            service
                .consume(async |inbox| {
                    synod::rabbitmq::RabbitMqSource::open_with(&options, inbox, queue, by_topic).await
                })
                .await
        }
        _ => Err(format!("unknown role or broker: {role} {broker:?}").into()),
    }
}

/// The timeouts are short, so that the test does not spend its time waiting for a killed consumer or a reconnection.
#[cfg(feature = "kafka")]
fn kafka_config(address: &str) -> synod::kafka::ClientConfig {
    let settings = [
        ("bootstrap.servers", address),
        ("session.timeout.ms", "3000"),
        ("heartbeat.interval.ms", "300"),
        ("auto.commit.interval.ms", "500"),
        ("reconnect.backoff.max.ms", "500"),
    ];
    settings
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into_iter()
        .collect()
}
