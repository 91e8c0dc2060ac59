//! `synod database set-owner`: assigns a database to another service identity.

use crate::client::{self, OperatorArgs};
use crate::exit::{CliError, ExitKind};
use serde_json::json;
use synod_proto::auth::Identity;
use synod_proto::ids::ResourceId;
use synod_proto::v1;

#[derive(Debug, clap::Args)]
pub(crate) struct SetOwnerArgs {
    /// The database's id, as shown in the denied service's error message and by `synod status --json`. A name is
    /// not accepted, because any service can choose the same one.
    database: ResourceId,
    /// The new owner: the SPIFFE ID or DNS name in the service's certificate.
    owner: Identity,
    #[command(flatten)]
    operator: OperatorArgs,
}

pub(super) async fn run(args: SetOwnerArgs) -> Result<ExitKind, CliError> {
    let SetOwnerArgs {
        database,
        owner,
        operator,
    } = args;
    let request = v1::SetOwnerRequest {
        resource: database.into(),
        owner: owner.to_string(),
        author: operator.author()?,
        reason: operator.audit.reason,
    };
    client::call_leader(&operator.client.endpoints, async |client| {
        client.admin.set_owner(request.clone()).await
    })
    .await?;
    let found = json!({ "resource": database, "owner": owner });
    operator
        .client
        .show(&found, &format!("database {database} now belongs to {owner}\n"))
}
