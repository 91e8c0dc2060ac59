//! The Rust library with SeaORM, tokio-postgres, diesel-async and actix-web.
//!
//! The SDKs' harness drives an adapter through its agent, which a Rust service does not have. So [`rules`] restates those of the
//! SDKs' rules that concern a database library, and [`actix`] those that concern a server.

mod actix;
mod diesel_async;
mod differential;
mod fixture;
mod guide;
mod library;
mod rules;
mod sea_orm;
mod sqlx_test;
mod tokio_postgres;

/// Defines the tests of each library and server.
macro_rules! library_tests {
    ($($name:ident: $library:ty, $server:ident;)*) => {$(
        mod $name {
            use synod_conformance::PrivateServer;

            #[tokio::test(flavor = "multi_thread")]
            async fn follows_the_rules() {
                crate::rules::check_all::<$library>(PrivateServer::$server().unwrap()).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn programs_behave_as_in_a_plain_transaction() {
                crate::differential::check::<$library>(PrivateServer::$server().unwrap()).await;
            }
        }
    )*};
}

library_tests! {
    sea_orm_on_postgres: crate::sea_orm::OnPostgres, postgres;
    sea_orm_on_mariadb: crate::sea_orm::OnMySql, mariadb;
    tokio_postgres_with_deadpool: crate::tokio_postgres::WithDeadpool, postgres;
    diesel_on_postgres: crate::diesel_async::OnPostgres, postgres;
    diesel_on_mariadb: crate::diesel_async::OnMySqlWithBb8, mariadb;
    diesel_on_mysql: crate::diesel_async::OnMySql, mysql;
}
