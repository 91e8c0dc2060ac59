//! Integration tests of this package's public API. They form one binary, because each additional binary would
//! compile and link the shared code again.

mod calls;
mod conformance_broken;
mod conformance_instances;
mod coordinator_unavailable;
mod embedded;
mod errors;
mod executions;
mod grpc_inbox;
mod guards;
mod http;
mod layers;
mod messages;
mod metrics;
mod nested;
mod rebind;
mod redb_contract;
mod redb_crash;
mod redb_in_doubt;
mod redb_isolation;
mod redb_store;
mod redb_support;
mod rejections;
mod retry;
mod routes;
mod server_support;
mod shared_branches;
mod shutdown;
mod spans;
mod steps;
mod support;
mod test_helpers;
mod tls;
mod transactions;
