//! The harness that every SDK passes: two instances of an *adapter* service, two agents, a cluster and real databases.
//! `README.md` specifies the adapter.

pub mod application;
pub mod backlog;
mod calls;
pub mod deadlocks;
mod escapes;
pub mod faults;
pub mod grpc;
mod handlers;
pub mod logins;
pub mod lookups;
pub mod messages;
pub mod outages;
mod peer;
pub mod programs;
pub mod relay;
pub mod round_trips;
pub mod rules;
mod safety;
pub mod schema;
pub mod sql;
pub mod standby;
pub mod support;
mod tap;
pub mod transactional_consumers;
pub mod tutorial;
pub mod wire;
pub mod worker;
mod world;

pub use escapes::Escape;
pub use world::{Adapter, Engine, World};

/// Defines the tests of an SDK from its guide's text and a list of integrations.
///
/// Each entry is `name: Engine "INTEGRATION" command`, as in [`Adapter`], and runs the rules' cases. One that ends in a
/// list of [parties](faults::Party) also runs under faults, and those parties fail at each point of the protocol. Before
/// that list, `{Unregistered, ..}` names the [escapes](Escape) for which the integration has no hook.
#[macro_export]
macro_rules! sdk_tests {
    ($guide:expr; $($name:ident: $engine:ident $integration:literal $command:ident $({$($escape:ident),*})? $([$($party:ident),*])?,)*) => {
        #[tokio::test]
        async fn guide_lists_what_is_tested() {
            $crate::support::check_guide($guide, &[$($name::ADAPTER),*]).await;
        }

        #[tokio::test]
        async fn agent_of_another_protocol_version_is_explained() {
            let [adapter, ..] = [$($name::ADAPTER),*];
            $crate::rules::check_version_mismatch(&mut $crate::World::start(adapter).await).await;
        }

        $(mod $name {
            pub(super) const ADAPTER: $crate::Adapter = $crate::Adapter {
                engine: $crate::Engine::$engine,
                integration: $integration,
                command: super::$command,
                undetected: &[$($($crate::Escape::$escape),*)?],
            };

            #[tokio::test]
            async fn follows_the_rules() {
                let mut world = $crate::World::start(ADAPTER).await;
                $crate::rules::check_all(&world).await;
                $crate::deadlocks::check(&mut world).await;
                $crate::lookups::check(&mut world).await;
            }

            $(#[tokio::test]
            async fn survives_faults() {
                let mut world = $crate::World::start(ADAPTER).await;
                $($crate::faults::check_each_point(&mut world, $crate::faults::Party::$party).await;)*
                $crate::faults::check_at_random(&mut world, 5).await;
                $crate::messages::check_under_kills(&mut world).await;
                $crate::transactional_consumers::check_faults_around_the_commit(&mut world).await;
                $crate::faults::check_rows_are_freed(&mut world).await;
                $crate::faults::check_rollout(&mut world).await;
                $crate::outages::check_end_of_drain(&mut world).await;
            })?
        })*
    };
}
