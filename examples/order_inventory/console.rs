//! `--console`: serves the web console, and repeats the orders and the kills so that there is something to watch.

use std::convert::Infallible;
use std::io::{self, Write as _};
use std::time::Duration;

use synod_console::{ConnectionFlags, Console, ConsoleListener, OutboxSource};
use synod_examples::cluster::{Cluster, endpoint};

use crate::backlog::OutboxMonitor;
use crate::cli::RunOptions;
use crate::driver::DriverError;
use crate::input::{Order, ShopInput};
use crate::kills::{self, KillSchedule};
use crate::services::{ORDERS, Services};
use crate::workload::OrderInitiator;

/// Time between the starts of two orders. With the bundled orders, a process is killed every 13 to 25 s.
const ORDER_INTERVAL: Duration = Duration::from_millis(125);

/// Places the input's orders in rounds, and restocks after each. Returns only if a round fails.
pub(crate) async fn run(
    run: &RunOptions,
    input: &ShopInput,
    shop: &OrderInitiator,
    outbox: &OutboxMonitor,
    cluster: &mut Cluster,
    services: &mut Services,
) -> Result<Infallible, DriverError> {
    let url = serve(cluster, services).await.map_err(DriverError::Console)?;
    let _ = writeln!(io::stdout(), "console {url}");
    synod_examples::progress!("open {url} in a browser; orders keep flowing until Ctrl-C");
    let victims = run.kill_targets();
    let mut round = 0_u64;
    loop {
        round += 1;
        let with_unique_id = |order: &Order| Order {
            id: format!("{}-{round}", order.id),
            ..order.clone()
        };
        let orders: Vec<_> = input.orders.iter().map(with_unique_id).collect();
        let schedule = KillSchedule::new(orders.len(), victims.len());
        let place = async {
            Ok(shop
                .place_all(&orders, run.in_flight, ORDER_INTERVAL, &schedule)
                .await?)
        };
        let kill =
            async { Ok::<_, DriverError>(kills::run(&schedule, victims, cluster, services, outbox).await?) };
        let (workload, _) = tokio::try_join!(place, kill)?;
        // An undelivered commit still locks its row of the stock.
        shop.await_delivery(&workload).await;
        shop.fill(&input.stock).await?;
        synod_examples::progress!(
            "round {round}: placed {} of {} orders, and restocked",
            workload.placed_count(),
            orders.len()
        );
        tokio::time::sleep(ORDER_INTERVAL).await;
    }
}

/// Starts the console in the background, and returns its URL.
async fn serve(cluster: &Cluster, services: &Services) -> io::Result<String> {
    let endpoints: Vec<_> = cluster
        .processes()
        .map(|replica| replica.address.to_string())
        .collect();
    let orders = services.orders.address;
    let outbox_flags = ConnectionFlags {
        text: format!(" --service {orders}"),
        is_authenticated: false,
    };
    let outbox = OutboxSource::service(ORDERS.to_owned(), outbox_flags, endpoint(orders).connect_lazy());
    let console = Console::plaintext(endpoints, vec![outbox]);
    let listener = ConsoleListener::bind(None).await?;
    let url = listener.url();
    tokio::spawn(console.serve(listener));
    Ok(url)
}
