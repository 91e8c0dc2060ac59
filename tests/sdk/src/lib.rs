//! The harness that every SDK passes: two instances of an *adapter* service, two agents, a cluster and real databases.
//! `README.md` specifies the adapter.

mod commits;
pub mod faults;
pub mod grpc;
pub mod logins;
pub mod outages;
mod peer;
pub mod relay;
pub mod round_trips;
pub mod rules;
mod safety;
pub mod sql;
mod tap;
pub mod tutorial;
pub mod wire;
pub mod worker;
mod world;

pub use world::{Adapter, Engine, World};

/// Defines the tests of an SDK: the rules for each integration, and faults for those with a list, whose
/// parties also fail at each point.
#[macro_export]
macro_rules! sdk_tests {
    ($command:expr; $($name:ident: $engine:ident $integration:literal $([$($party:ident),*])?,)*) => {$(
        mod $name {
            use super::*;

            async fn world() -> $crate::World {
                let (engine, integration) = ($crate::Engine::$engine, $integration);
                $crate::World::start($crate::Adapter { engine, integration, command: $command }).await
            }

            #[tokio::test]
            async fn follows_the_rules() {
                $crate::rules::check_all(&world().await).await;
            }

            $(#[tokio::test]
            async fn survives_faults() {
                let mut world = world().await;
                $($crate::faults::check_each_point(&mut world, $crate::faults::Party::$party).await;)*
                $crate::faults::check_at_random(&mut world, 5).await;
                $crate::faults::check_rows_are_freed(&mut world).await;
                $crate::faults::check_rollout(&mut world).await;
                $crate::outages::check_end_of_drain(&mut world).await;
            })?
        }
    )*};
}
