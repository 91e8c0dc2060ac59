// An in-process single-replica coordinator, so that doctests can run and not only compile.

const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

type ServerTask = tokio::task::JoinHandle<Result<(), synod_coordinator::server::RunError>>;

async fn serve(
    data: std::path::PathBuf,
    shutdown: tokio_util::sync::CancellationToken,
) -> Result<(Vec<String>, ServerTask), synod::BoxError> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let replica = synod_proto::ids::ReplicaId(1);
    let peers = std::collections::BTreeMap::from([(replica, address.clone())]);
    let settings = synod_coordinator::config::ReplicaSettings::new("example".parse()?, replica, peers, data);
    let serving = synod_coordinator::server::run(settings, listener, shutdown);
    Ok((vec![format!("http://{address}")], tokio::spawn(serving)))
}

/// Runs `example` against a new coordinator. Its arguments are the coordinator's addresses and an empty
/// directory for its own files.
pub fn run<F, Fut>(example: F)
where
    F: FnOnce(Vec<String>, std::path::PathBuf) -> Fut,
    Fut: std::future::Future<Output = Result<(), synod::BoxError>>,
{
    let directory = tempfile::tempdir().expect("a directory");
    let (data, own) = (directory.path().join("replica-1"), directory.path().join("own"));
    std::fs::create_dir(&own).expect("a directory");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let done = async {
        let shutdown = tokio_util::sync::CancellationToken::new();
        let (coordinators, serving) = serve(data, shutdown.clone()).await?;
        example(coordinators, own).await?;
        shutdown.cancel();
        serving.await??;
        Ok::<_, synod::BoxError>(())
    };
    runtime
        .block_on(async { tokio::time::timeout(TIMEOUT, done).await })
        .expect("the example finishes before the timeout")
        .expect("the example succeeds");
}
