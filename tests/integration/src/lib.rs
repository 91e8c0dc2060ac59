//! Code that the members of `./tests/run --integration` share.

pub mod kafka_broker;
pub mod nginx_server;
#[cfg(feature = "proof")]
pub mod proof;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq_server;
#[cfg(any(feature = "mixed-shop", feature = "opentelemetry"))]
pub mod trace_receiver;
