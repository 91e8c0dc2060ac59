//! Tests of `examples/shop`: its README, and its consistency under kills.

mod story;

use synod_rigs::markdown::blocks;
use synod_rigs::process::{ChildProcess, command};
use synod_rigs::shop::deployment::ShopDeployment;
use synod_rigs::shop::kills;
use synod_rigs::shop::transcript::{self, README};
use synod_rigs::wait_for_listener;

use crate::tutorial::build;

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn launcher_matches_the_transcript_and_stops_on_ctrl_c() {
    // The launcher uses this server, and starts PostgreSQL itself.
    let mysql = crate::start_mysql().unwrap();
    let mut launcher = command("shop");
    let host = transcript::host();
    launcher.args(["--host", &host, "--mysql", mysql.url()]);
    let mut launcher = ChildProcess::spawn("shop", launcher);
    // The last service. Starting all the processes before it can take long on a busy machine.
    wait_for_listener(&mut launcher, &format!("{host}:7483")).await;
    launcher.line("The shop is running.").await;
    transcript::follow(&mut launcher).await;
    transcript::stop(launcher).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn shop_adds_up_after_every_process_is_killed() {
    kills::run(
        ShopDeployment::start(false, crate::start_mysql().unwrap()).await,
        1,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn shop_adds_up_in_long_run() {
    kills::run(
        ShopDeployment::start(false, crate::start_mysql().unwrap()).await,
        10,
    )
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn shop_services_build_alone_with_the_documented_dependencies() {
    let sources = [
        (
            "bin/inventory.rs",
            include_str!("../../../../examples/shop/services/inventory.rs"),
        ),
        (
            "bin/orders.rs",
            include_str!("../../../../examples/shop/services/orders.rs"),
        ),
        (
            "bin/payments.rs",
            include_str!("../../../../examples/shop/services/payments.rs"),
        ),
        (
            "bin/shipping.rs",
            include_str!("../../../../examples/shop/services/shipping.rs"),
        ),
    ];
    build("shop", blocks(README, "toml").next().unwrap(), sources).await;
}
